{{- if not .Values.existingSecret }}
{{- $servers := .Values.servers }}
{{- if and $servers.storageClass (eq $servers.storageClass .Values.storageClass.name) }}
{{- fail "servers.storageClass: the servers cannot keep their data in Cairn; name a class of local disks" }}
{{- end }}
{{- range $kind := list "master" "chunkserver" }}
{{- $name := printf "%s-%s" $.Release.Name $kind }}
{{- $own := get $servers $kind }}
{{- $isMaster := eq $kind "master" }}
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
      labels: {app.kubernetes.io/name: {{ $name }}}
    spec:
      serviceAccountName: {{ $name }}
      # Only the init container gets the token.
      automountServiceAccountToken: false
      enableServiceLinks: false
      priorityClassName: system-cluster-critical
      imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
      nodeSelector: {{ toJson $servers.nodeSelector }}
      tolerations: {{ toJson $servers.tolerations }}
      {{- if $servers.onePerNode }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: {{ $name }}}
      {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        # The default profile of many runtimes forbids io_uring.
        seccompProfile: {type: {{ ternary "RuntimeDefault" "Unconfined" $isMaster }}}
      {{- if not $isMaster }}
      terminationGracePeriodSeconds: {{ int $own.stopWithin }}
      {{- end }}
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
            - {{ printf "--settings=%s" $own.settings | quote }}
            {{- else }}
            - {{ printf "--settings=rack = \"$(NODE)\"\nport = 7100\n%s" $own.settings | quote }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /config}
            - {name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
      containers:
        - name: {{ $kind }}
          {{- include "cairn.image" $ | nindent 10 }}
          command: [cairn, {{ $kind }}, --config=/config/server.toml]
          workingDir: /tmp
          {{- if $isMaster }}
          # For `kubectl exec POD -- cairn admin`.
          env:
            - {name: CAIRN_CLUSTER, value: /data/master/credential.toml}
          {{- else }}
          lifecycle:
            preStop:
              exec:
                command:
                  - cairn-csi
                  - server
                  - wait-for-replicas
                  - --masters={{ include "cairn.masters" $ }}
                  - /data/chunkserver/credential.toml
          {{- end }}
          ports:
            - {name: http, containerPort: 7200}
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
          {{- include "cairn.unprivileged" $ | nindent 10 }}
          resources: {{ toJson $own.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /config, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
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
