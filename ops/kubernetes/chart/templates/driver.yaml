{{- if gt (len .Release.Name) 40 }}{{ fail "the name of the release may have up to 40 characters" }}{{ end }}
apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ .Values.driverName | quote }}
spec:
  attachRequired: false
  fsGroupPolicy: File
  # No inline volumes: the authors of pods would choose what a privileged process connects to.
  volumeLifecycleModes: [Persistent]
{{- if .Values.snapshots.enabled }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.driverName | quote }}
  annotations: {snapshot.storage.kubernetes.io/is-default-class: "true"}
driver: {{ .Values.driverName | quote }}
deletionPolicy: Delete
{{- end }}
{{- with .Values.storageClass }}
{{- if .name }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name | quote }}
provisioner: {{ $.Values.driverName | quote }}
reclaimPolicy: {{ .reclaimPolicy }}
allowVolumeExpansion: true
{{- with .mountOptions }}
mountOptions: {{ toJson . }}
{{- end }}
{{- with .parameters }}
parameters:
  {{- include "cairn.parameters" . | indent 2 }}
{{- end }}
{{- end }}
{{- end }}
