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

{{/* A size in bytes. The API server writes 1024Mi as 1Gi. */}}
{{- define "cairn.bytes" -}}
{{- $units := dict "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "Mi" 1048576 "Gi" 1073741824 "Ti" 1099511627776 "Pi" 1125899906842624 -}}
{{ mul (regexFind "^[0-9]+" .) (get $units (regexFind "[A-Z]i?$" .)) }}
{{- end }}

{{/* The parameters of the StorageClass, all as text. */}}
{{- define "cairn.parameters" -}}
{{- range $name, $value := . }}
{{ $name }}: {{ toJson $value | trimAll "\"" | quote }}
{{- end }}
{{- end }}

{{- define "cairn.image" -}}
{{- if kindIs "map" .Values.image -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
{{- else -}}
image: {{ .Values.image | quote }}
{{- end }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{- define "cairn.unprivileged" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* Where a pod runs. `own` has the values of its role, and `priority` and `tolerations` have that role's defaults. */}}
{{- define "cairn.placement" -}}
priorityClassName: {{ dig "priorityClassName" .priority .own | quote }}
nodeSelector: {{ merge (deepCopy (.own.nodeSelector | default dict)) (dict "kubernetes.io/os" "linux") | toJson }}
tolerations: {{ dig "tolerations" (.tolerations | default list) .own | toJson }}
affinity: {{ .own.affinity | default dict | toJson }}
{{- end }}

{{/* The metadata of a pod with the name `name` that has metrics on its port `http`. `root` is the chart's context. */}}
{{- define "cairn.monitored" -}}
labels: {app.kubernetes.io/name: {{ .name }}, cairn/metrics: {{ quote .root.Release.Name }}}
{{- if (.root.Values.monitoring).annotations }}
annotations: {prometheus.io/scrape: "true", prometheus.io/port: "7200"}
{{- end }}
{{- end }}

{{/* The probes of a process with an HTTP port. It is alive also while it cannot reach the others. */}}
{{- define "cairn.httpProbes" -}}
ports:
  - {name: http, containerPort: 7200}
readinessProbe:
  httpGet: {path: /readyz, port: http}
  periodSeconds: 2
  timeoutSeconds: 5
livenessProbe:
  httpGet: {path: /healthz, port: http}
  periodSeconds: 20
  timeoutSeconds: 10
  failureThreshold: 6
  terminationGracePeriodSeconds: 30
{{- end }}

{{/* What the pods of both DaemonSets have in common. */}}
{{- define "cairn.daemon" -}}
{{ include "cairn.placement" (dict "own" (.Values.node | default dict) "priority" "system-node-critical" "tolerations" (list (dict "operator" "Exists"))) }}
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
{{- end }}

{{/* A restart would not help a pod that waits for the masters or for its predecessor. It does help one whose loop is stuck. */}}
{{- define "cairn.daemonProbes" -}}
startupProbe:
  exec: {command: [cairn-csi, probe, /tmp/ready, --within=60]}
  periodSeconds: 1
  timeoutSeconds: 5
  failureThreshold: 1000000
readinessProbe:
  exec: {command: [cairn-csi, probe, /tmp/ready, --within=60, --ready]}
  periodSeconds: 10
  timeoutSeconds: 10
livenessProbe:
  exec: {command: [cairn-csi, probe, /tmp/ready, --within=300]}
  periodSeconds: 60
  timeoutSeconds: 30
{{- end }}
