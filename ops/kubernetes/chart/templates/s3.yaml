{{- if (.Values.s3).secret }}
{{- $own := .Values.s3 }}
{{- $name := printf "%s-s3" .Release.Name }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
spec:
  type: {{ $own.serviceType | default "ClusterIP" }}
  selector: {app.kubernetes.io/name: {{ $name }}}
  ports:
    - {name: s3, port: 9000}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}
spec:
  replicas: {{ $own.replicas | default 2 }}
  selector:
    matchLabels: {app.kubernetes.io/name: {{ $name }}}
  template:
    metadata:
      {{- include "cairn.monitored" (dict "root" $ "name" $name) | nindent 6 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      {{- include "cairn.placement" (dict "own" $own "priority" "") | nindent 6 }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      # The hook waits until the Service sends no new requests, and running ones then have 30 s.
      terminationGracePeriodSeconds: 40
      containers:
        - name: s3
          {{- include "cairn.image" . | nindent 10 }}
          # The gateway renews its credential, so it needs a copy that it can change. But a rotation of the certificates can end as
          # soon as the controller has renewed the Secret, and the copy is then refused. So a changed Secret restarts the gateway.
          command:
            - sh
            - -ec
            - |
              umask 077
              copied=$(cat /credential/credential.toml)
              printf '%s\n' "$copied" > /tmp/own.toml
              { while [ "$(cat /credential/credential.toml)" = "$copied" ]; do sleep 2; done; kill 1; } &
              exec cairn --cluster /tmp/own.toml s3 "$@"
            - s3
          {{- $tls := ternary (list "--plain") (list "--cert=/tls/tls.crt" "--key=/tls/tls.key") (empty $own.tlsSecret) }}
          args: {{ concat (list "--listen=0.0.0.0:9000" "--http=0.0.0.0:7200") $tls ($own.options | default list) | toJson }}
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          {{- include "cairn.httpProbes" . | nindent 10 }}
          {{- include "cairn.unprivileged" . | nindent 10 }}
          resources: {{ $own.resources | default dict | toJson }}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
            - {name: credential, mountPath: /credential, readOnly: true}
            {{- if $own.tlsSecret }}
            - {name: tls, mountPath: /tls, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {medium: Memory}}
        - {name: credential, secret: {secretName: {{ quote $own.secret }}}}
        {{- with $own.tlsSecret }}
        - {name: tls, secret: {secretName: {{ quote . }}}}
        {{- end }}
{{- end }}
