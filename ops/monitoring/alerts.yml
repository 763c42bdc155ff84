# Alerts for Prometheus. The scrape job must have the name `cairn` (docs/health.md).
# Give the targets of each cluster a label `cluster`. The rules drop only the labels of single servers, so each cluster has its own alerts.
groups:
  - name: cairn
    rules:
      # The leading master reports problems at once, also those that end by themselves, such as a restart. The leader may
      # change, so the instance does not count.
      - alert: CairnProblem
        expr: max without (instance, pod, container) (cairn_health_problems{severity="warning", code!~"QUOTA_.*"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.code }} ({{ $value }})"
          description: "`cairn admin health` names the affected items and the remedy."
      - alert: CairnCriticalProblem
        expr: max without (instance, pod, container) (cairn_health_problems{severity="critical"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.code }} ({{ $value }})"
          description: "`cairn admin health` names the affected items and the remedy."
      # A quota is the problem of its tenant, so this alert has a severity that need not wake anybody.
      - alert: CairnQuota
        expr: max without (instance, pod, container) (cairn_health_problems{code=~"QUOTA_.*"}) > 0
        for: 1m
        labels:
          severity: info
        annotations:
          summary: "{{ $labels.code }} ({{ $value }})"
          description: "`cairn admin health` names the directories."

      # The others see what the leading master cannot report.
      - alert: CairnTargetDown
        expr: up{job="cairn"} == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Start the server, or correct the target if the server was removed."
      # Dead masters export nothing, so `up` says which clusters there were within a day. The last part keeps further labels, such as a rack,
      # from dividing a cluster.
      - alert: CairnNoLeader
        expr: (max without (instance, pod, container) (cairn_master_leader or 0 * up{job="cairn"} or 0 * last_over_time(up{job="cairn"}[1d]) unless on (instance) up{job="cairn"}) or on () vector(0)) == 0 unless on (cluster) cairn_master_leader{cluster!=""} == 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "No master leads, so nothing can be opened or changed"
          description: "More than half of the masters must run and reach each other: `cairn admin status` shows them."
      - alert: CairnSlowWrites
        expr: histogram_quantile(0.99, sum without (instance, pod, container, store) (rate(cairn_store_write_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "One in a hundred writes takes {{ $value | humanizeDuration }}"
          description: "Compare cairn_store_disk_seconds of the stores: a single slow disk delays all writes to its chunks."
      - alert: CairnSlowReads
        expr: histogram_quantile(0.99, sum without (instance, pod, container, store) (rate(cairn_store_read_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "One in a hundred reads takes {{ $value | humanizeDuration }}"
          description: "Compare cairn_store_disk_seconds of the stores."
      - alert: CairnFullSoon
        expr: predict_linear(max without (instance, pod, container) (cairn_cluster_usable_free_bytes)[1d:5m], 4 * 86400) < 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "At the rate of the last day, the cluster is full within four days"
          description: "Add a chunkserver, delete files, or empty the trash."
      - alert: CairnLogLinesLost
        expr: increase(cairn_log_lines_lost_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} could not write its log"
          description: "The log goes to standard error: check the disk or the service that takes it."
      # Gateways that have died export nothing, so they count as not ready for a day. A cluster without any has no alert.
      - alert: CairnNoS3Gateway
        expr: max without (instance, pod, container) (cairn_s3_ready or 0 * last_over_time(cairn_s3_ready[1d]) unless on (instance) cairn_s3_ready) == 0 unless on (cluster) cairn_s3_ready{cluster!=""} == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "No S3 gateway is ready"
          description: "Start one. If one runs, its /readyz and its log say why it is not ready."
      # 501 is the answer to clients that try a feature which Cairn does not have. `cut` is a request whose outcome is
      # unknown, or whose answer broke off.
      - alert: CairnS3Errors
        expr: sum without (instance, pod, container, op, status) (rate(cairn_s3_requests_total{status=~"5..|cut", status!="501"}[5m])) / sum without (instance, pod, container, op, status) (rate(cairn_s3_requests_total[5m])) > 0.01
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the S3 requests fail"
          description: "The logs of the gateways name the errors, and `cairn admin health` the problems of the cluster."
