{{/* The Secret with the controller's credential. */}}
{{- define "cairn.secret" -}}
{{ .Values.existingSecret | default (printf "%s-admin" .Release.Name) }}
{{- end }}

{{/* The addresses of the masters, with commas between them. */}}
{{- define "cairn.masters" -}}
{{- $set := printf "%s-master" .Release.Name -}}
{{- range $number := until (int .Values.servers.master.count) -}}
{{ if $number }},{{ end }}{{ $set }}-{{ $number }}.{{ $set }}.{{ $.Release.Namespace }}.svc.{{ $.Values.servers.clusterDomain }}:7000
{{- end -}}
{{- end }}

{{- define "cairn.image" -}}
image: {{ .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "cairn.unprivileged" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* What the pods of both DaemonSets have in common. Neither has a limit of memory: its end would stall all volumes. */}}
{{- define "cairn.daemon" -}}
priorityClassName: system-node-critical
tolerations: [{operator: Exists}]
nodeSelector: {kubernetes.io/os: linux}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
{{- end }}

{{/* A restart would not help a pod that waits for the masters or for its predecessor. */}}
{{- define "cairn.startupProbe" -}}
startupProbe:
  exec: {command: [test, -e, /tmp/ready]}
  periodSeconds: 1
  timeoutSeconds: 5
  failureThreshold: 1000000
{{- end }}
