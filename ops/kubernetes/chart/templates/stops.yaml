{{- /*
The stop hook of a server looks whether its deletion was forced, and whether its StatefulSet was scaled down. It runs in the
server's container, which must not have the rights of the init container. A pod has only one account, so this one's token comes
from a Secret.
*/}}
{{- if not .Values.existingSecret }}
{{- $name := printf "%s-stops" .Release.Name }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  annotations: {kubernetes.io/service-account.name: {{ $name }}}
type: kubernetes.io/service-account-token
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ .Release.Name }}-master, {{ .Release.Name }}-chunkserver], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote .Release.Namespace }}}]
{{- end }}
