{{- if (.Values.backup).claim }}
{{- $own := .Values.backup }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ .Release.Name }}-backup
spec:
  # A job makes a backup only if one is due, so the next one makes up for a failure.
  schedule: {{ $own.schedule | default "17 * * * *" | quote }}
  concurrencyPolicy: Forbid
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 0
      # A volume that hangs must not prevent all later attempts.
      activeDeadlineSeconds: 21600
      template:
        metadata:
          labels: {app.kubernetes.io/name: {{ .Release.Name }}-backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
          {{- include "cairn.placement" (dict "own" $own "priority" "") | nindent 10 }}
          securityContext:
            {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, fsGroupChangePolicy: OnRootMismatch,
             seccompProfile: {type: RuntimeDefault}}
          containers:
            - name: backup
              {{- include "cairn.image" . | nindent 14 }}
              # The client renews its credential during a rotation, so it needs a copy that it can change.
              command:
                - sh
                - -ec
                - |
                  umask 077
                  cat /credential/credential.toml > /tmp/own.toml
                  exec cairn --cluster /tmp/own.toml admin backup /backup "$@"
                - backup
              args: [{{ printf "--every=%s" ($own.every | default "1d") | quote }}, "--keep={{ $own.keep | default 14 }}"]
              {{- include "cairn.unprivileged" . | nindent 14 }}
              resources: {{ $own.resources | default dict | toJson }}
              volumeMounts:
                - {name: tmp, mountPath: /tmp}
                - {name: credential, mountPath: /credential, readOnly: true}
                - {name: backup, mountPath: /backup}
          volumes:
            - {name: tmp, emptyDir: {medium: Memory}}
            - {name: credential, secret: {secretName: {{ include "cairn.secret" . | quote }}}}
            - {name: backup, persistentVolumeClaim: {claimName: {{ quote $own.claim }}}}
{{- end }}
