{{- $name := printf "%s-controller" .Release.Name }}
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
      labels: {app.kubernetes.io/name: {{ $name }}}
    spec:
      serviceAccountName: {{ $name }}
      priorityClassName: system-cluster-critical
      nodeSelector: {kubernetes.io/os: linux}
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
            {{- if .Values.snapshots.enabled }}
            - --socket=/csi/csi.sock
            {{- end }}
          {{- include "cairn.unprivileged" . | nindent 10 }}
          resources:
            requests: {cpu: 10m, memory: 64Mi}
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
