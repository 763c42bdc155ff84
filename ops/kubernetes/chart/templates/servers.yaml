{{- if not .Values.existingSecret }}
{{- $servers := .Values.servers }}
{{- if and $servers.storageClass (eq $servers.storageClass .Values.storageClass.name) }}
{{- fail "servers.storageClass: the servers cannot keep their data in Cairn; name a class of local disks" }}
{{- end }}
{{- range $kind := list "master" "chunkserver" }}
{{- $name := printf "%s-%s" $.Release.Name $kind }}
{{- $own := mergeOverwrite (deepCopy (pick $servers "nodeSelector" "tolerations" "affinity" "priorityClassName")) (deepCopy (get $servers $kind)) }}
{{- $isMaster := eq $kind "master" }}
{{- $password := and $isMaster ($.Values.dashboard).passwordSecret }}
{{- $server := list (printf "--masters=%s" (include "cairn.masters" $)) (printf "/data/%s/credential.toml" $kind) }}
{{- if and $isMaster (not (dig "resources" "requests" "cpu" "" $own)) }}
{{- $cpu := ternary "500m" "100m" (and $servers.onePerNode (not (dig "resources" "limits" "cpu" "" $own))) }}
{{- $own = mergeOverwrite $own (dict "resources" (dict "requests" (dict "cpu" $cpu))) }}
{{- end }}
{{- if $servers.onePerNode }}
{{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (dict "app.kubernetes.io/name" $name)) }}
{{- $terms := append (dig "affinity" "podAntiAffinity" $required list $own) $apart }}
{{- $own = mergeOverwrite $own (dict "affinity" (dict "podAntiAffinity" (dict $required $terms))) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  clusterIP: None
  # Masters become ready by reaching each other.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: http, port: 7200}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
spec:
  serviceName: {{ $name }}
  replicas: {{ $own.count }}
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      {{- include "cairn.monitored" (dict "root" $ "name" $name) | nindent 6 }}
    spec:
      serviceAccountName: {{ $name }}
      # Only the init container gets this account's token. The stop hook has that of stops.yaml.
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
      {{- include "cairn.placement" (dict "own" $own "priority" "system-cluster-critical") | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {{ $own.seccompProfile | default (dict "type" (ternary "RuntimeDefault" "Unconfined" $isMaster)) | toJson }}
      terminationGracePeriodSeconds: {{ $own.stopWithin | default 604800 | int }}
      initContainers:
        - name: prepare
          {{- include "cairn.image" $ | nindent 10 }}
          command:
            - cairn-csi
            - server
            - prepare
            - {{ $kind }}
            - --config=/config/server.toml
            - --dir=/data/{{ $kind }}
            - --pod=$(POD)
            - --address=$(ADDRESS)
            - --masters={{ include "cairn.masters" $ }}
            - --token-secret={{ $name }}-join
            {{- if $isMaster }}
            - --admin-secret={{ include "cairn.secret" $ }}
            - {{ printf "--settings=%s%s" (ternary "" "http_token_file = \"/dashboard/password\"\n" (empty $password)) $own.settings | quote }}
            {{- else }}
            - --capacity={{ $own.size }}
            - {{ printf "--settings=rack = \"$(NODE)\"\nport = 7100\n%s" $own.settings | quote }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          resources: {{ toJson $own.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /config}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      containers:
        - name: {{ $kind }}
          {{- include "cairn.image" $ | nindent 10 }}
          command: [cairn, {{ $kind }}, --config=/config/server.toml]
          workingDir: /tmp
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
            {{- if $isMaster }}
            # For `kubectl exec POD -- cairn admin`.
            - {name: CAIRN_CLUSTER, value: /data/master/credential.toml}
            {{- end }}
          # A rollout ignores disruption budgets, and pods with lower numbers that are down. So each server asks the cluster.
          lifecycle:
            preStop:
              exec:
                command: {{ concat (list "cairn-csi" "server" "leave" (printf "--away-for=%d" ($own.awayFor | default 1800 | int))) $server | toJson }}
          startupProbe:
            exec:
              command: {{ concat (list "cairn-csi" "server" "return") $server | toJson }}
            periodSeconds: 2
            timeoutSeconds: 20
            failureThreshold: 1000000
          {{- include "cairn.httpProbes" $ | nindent 10 }}
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          resources: {{ toJson $own.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /config, readOnly: true}
            - {name: tmp, mountPath: /tmp}
            - {name: stops, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- if $password }}
            - {name: dashboard, mountPath: /dashboard, readOnly: true}
            {{- end }}
      volumes:
        # No server depends on these two for its start.
        - {name: stops, secret: {secretName: {{ $.Release.Name }}-stops, optional: true}}
        {{- if $password }}
        - {name: dashboard, secret: {secretName: {{ quote $password }}, optional: true}}
        {{- end }}
        - {name: config, emptyDir: {medium: Memory}}
        - {name: tmp, emptyDir: {medium: Memory}}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
              - downwardAPI:
                  items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $servers.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $own.size }}}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
rules:
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-join], verbs: [get]}
  {{- if $isMaster }}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ include "cairn.secret" $ }}], verbs: [get]}
  # Kubernetes cannot limit this to a name.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}, namespace: {{ quote $.Release.Namespace }}}]
{{- end }}
{{- end }}
