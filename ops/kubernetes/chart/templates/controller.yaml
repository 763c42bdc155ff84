{{- $name := printf "%s-controller" .Release.Name }}
{{- $own := .Values.controller | default dict }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      {{- include "cairn.monitored" (dict "root" $ "name" $name) | nindent 6 }}
    spec:
      serviceAccountName: {{ $name }}
      {{- include "cairn.placement" (dict "own" $own "priority" "system-cluster-critical") | nindent 6 }}
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: controller
          {{- include "cairn.image" . | nindent 10 }}
          command:
            - cairn-csi
            - controller
            - --driver={{ .Values.driverName }}
            - --root={{ .Values.root }}
            - --secret={{ include "cairn.secret" . }}
            {{- if not .Values.existingSecret }}
            - --servers={{ .Release.Name }}
            {{- end }}
            - --guard-claims
            - --socket=/csi/csi.sock
            - --http=$(ADDRESS)
          env:
            - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          {{- include "cairn.httpProbes" . | nindent 10 }}
          {{- include "cairn.unprivileged" . | nindent 10 }}
          resources: {{ dig "resources" (dict "requests" (dict "cpu" "10m" "memory" "64Mi")) $own | toJson }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: socket, mountPath: /csi}
        {{- if .Values.snapshots.enabled }}
        - name: snapshotter
          image: {{ required "snapshots.image: name the image of csi-snapshotter" .Values.snapshots.image | quote }}
          args: [--csi-address=/csi/csi.sock]
          {{- include "cairn.unprivileged" . | nindent 10 }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory}}
        - {name: socket, emptyDir: {medium: Memory}}
