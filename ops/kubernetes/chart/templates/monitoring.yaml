{{- if ((.Values.monitoring).podMonitor).enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ quote .Release.Name }}
  labels: {{ .Values.monitoring.podMonitor.labels | default dict | toJson }}
spec:
  selector:
    matchLabels: {cairn/metrics: {{ quote .Release.Name }}}
  podMetricsEndpoints:
    - port: http
      # The alerts expect these labels.
      relabelings:
        - {action: replace, targetLabel: job, replacement: cairn}
        - {action: replace, targetLabel: cluster, replacement: "{{ .Release.Namespace }}/{{ .Release.Name }}"}
{{- end }}
{{- if and (.Values.dashboard).passwordSecret (not .Values.existingSecret) }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-dashboard
spec:
  selector: {app.kubernetes.io/name: {{ .Release.Name }}-master}
  ports:
    - {name: http, port: 7200}
{{- end }}
