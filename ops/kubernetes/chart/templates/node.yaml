{{- $own := .Values.node | default dict }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-node
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ .Release.Name }}-node}
  # The new pod takes the mounts over while the old one still serves them.
  updateStrategy:
    type: {{ $own.onDelete | default false | ternary "OnDelete" "RollingUpdate" }}
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ .Release.Name }}-node}
    spec:
      {{- include "cairn.daemon" . | nindent 6 }}
      # Workers look at the processes that call them, and a new pod at the workers of the old one.
      hostPID: true
      # Half a minute to wait for a successor, and the rest to save what programs have written.
      terminationGracePeriodSeconds: 75
      containers:
        - name: node
          {{- include "cairn.image" . | nindent 10 }}
          command:
            - cairn-csi
            - node
            - --driver={{ .Values.driverName }}
            - --node=$(NODE)
            - --kubelet={{ .Values.kubeletDir }}
            - --state=/state
            - --ready-file=/tmp/ready
          env:
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          securityContext: {privileged: true, runAsUser: 0}
          resources: {{ $own.resources | default dict | toJson }}
          {{- include "cairn.daemonProbes" . | nindent 10 }}
          volumeMounts:
            - {name: kubelet, mountPath: {{ .Values.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: state, mountPath: /state}
            # To set the read-ahead of mounts.
            - {name: sys, mountPath: /sys}
      volumes:
        - {name: sys, hostPath: {path: /sys, type: Directory}}
        - {name: kubelet, hostPath: {path: {{ .Values.kubeletDir }}, type: Directory}}
        - {name: state, hostPath: {path: /run/cairn-csi/{{ .Values.driverName }}, type: DirectoryOrCreate}}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-hold
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: {{ .Release.Name }}-hold}
  # The new pod gets the connections from the old one, since `node` may be away just then.
  updateStrategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels: {app.kubernetes.io/name: {{ .Release.Name }}-hold}
    spec:
      {{- include "cairn.daemon" . | nindent 6 }}
      # The shared directory belongs to root, and SELinux lets only privileged containers use those of the host.
      securityContext: {runAsUser: 0, seLinuxOptions: {type: spc_t}, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: hold
          {{- include "cairn.image" . | nindent 10 }}
          command: [cairn-csi, hold, --state=/state, --ready-file=/tmp/ready]
          {{- include "cairn.unprivileged" . | nindent 10 }}
          resources: {{ $own.holdResources | default dict | toJson }}
          {{- include "cairn.daemonProbes" . | nindent 10 }}
          volumeMounts:
            - {name: state, mountPath: /state}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory}}
        - {name: state, hostPath: {path: /run/cairn-csi/{{ .Values.driverName }}, type: DirectoryOrCreate}}
