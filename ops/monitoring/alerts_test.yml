# `promtool test rules` checks the alerts with these series.
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  # A store goes down after a minute, and the leader changes meanwhile: it stays one alert. Then the store is back.
  - interval: 15s
    input_series:
      - series: 'cairn_health_problems{job="cairn", instance="m1", code="", severity=""}'
        values: '0x80'
      - series: 'cairn_health_problems{job="cairn", instance="m1", code="STORE_DOWN", severity="warning"}'
        values: '_x3 2x7 stale'
      - series: 'cairn_health_problems{job="cairn", instance="m2", code="STORE_DOWN", severity="warning"}'
        values: '_x10 2x20 stale'
      - series: 'cairn_master_leader{job="cairn", instance="m1"}'
        values: '1x80'
    alert_rule_test:
      - eval_time: 30s
        alertname: CairnProblem
      # A restart is over by then.
      - eval_time: 90s
        alertname: CairnProblem
      - eval_time: 2m
        alertname: CairnProblem
        exp_alerts: &store_down
          - exp_labels: {severity: warning, job: cairn, code: STORE_DOWN}
            exp_annotations:
              summary: "STORE_DOWN (2)"
              description: "`cairn admin health` names the affected items and the remedy."
      - eval_time: 5m
        alertname: CairnProblem
        exp_alerts: *store_down
      - eval_time: 5m
        alertname: CairnCriticalProblem
      - eval_time: 15m
        alertname: CairnProblem
      - eval_time: 15m
        alertname: CairnNoLeader

  # A tenant has used up its quota.
  - interval: 15s
    input_series:
      - series: 'cairn_health_problems{job="cairn", instance="m1", code="QUOTA_FULL", severity="warning"}'
        values: '1x20'
    alert_rule_test:
      - eval_time: 2m
        alertname: CairnProblem
      - eval_time: 2m
        alertname: CairnQuota
        exp_alerts:
          - exp_labels: {severity: info, job: cairn, code: QUOTA_FULL}
            exp_annotations:
              summary: "QUOTA_FULL (1)"
              description: "`cairn admin health` names the directories."

  # Data is at risk.
  - interval: 15s
    input_series:
      - series: 'cairn_health_problems{job="cairn", instance="m1", code="ONE_REPLICA", severity="critical"}'
        values: '7x20'
    alert_rule_test:
      - eval_time: 45s
        alertname: CairnCriticalProblem
      - eval_time: 2m
        alertname: CairnCriticalProblem
        exp_alerts:
          - exp_labels: {severity: critical, job: cairn, code: ONE_REPLICA}
            exp_annotations:
              summary: "ONE_REPLICA (7)"
              description: "`cairn admin health` names the affected items and the remedy."

  # All masters are down.
  - interval: 15s
    input_series:
      - series: 'up{job="cairn", instance="m1"}'
        values: '1x3 0x40'
      - series: 'cairn_master_leader{job="cairn", instance="m1"}'
        values: '1x3 stale'
    alert_rule_test:
      - eval_time: 45s
        alertname: CairnNoLeader
      - eval_time: 3m
        alertname: CairnNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, job: cairn}
            exp_annotations:
              summary: "No master leads, so nothing can be opened or changed"
              description: "More than half of the masters must run and reach each other: `cairn admin status` shows them."
      - eval_time: 3m
        alertname: CairnTargetDown
        exp_alerts:
          - exp_labels: {severity: warning, job: cairn, instance: m1}
            exp_annotations:
              summary: "m1 does not answer"
              description: "Start the server, or correct the target if the server was removed."

  # Every tenth write and no read takes between 1 and 3 s.
  - interval: 15s
    input_series:
      - series: 'cairn_store_write_seconds_bucket{job="cairn", instance="cs1", store="s1", le="0.001"}'
        values: '0+90x100'
      - series: 'cairn_store_write_seconds_bucket{job="cairn", instance="cs1", store="s1", le="1"}'
        values: '0+90x100'
      - series: 'cairn_store_write_seconds_bucket{job="cairn", instance="cs1", store="s1", le="3"}'
        values: '0+100x100'
      - series: 'cairn_store_write_seconds_bucket{job="cairn", instance="cs1", store="s1", le="+Inf"}'
        values: '0+100x100'
      - series: 'cairn_store_read_seconds_bucket{job="cairn", instance="cs1", store="s1", le="0.001"}'
        values: '0+100x100'
      - series: 'cairn_store_read_seconds_bucket{job="cairn", instance="cs1", store="s1", le="+Inf"}'
        values: '0+100x100'
    alert_rule_test:
      - eval_time: 5m
        alertname: CairnSlowWrites
      - eval_time: 20m
        alertname: CairnSlowWrites
        exp_alerts:
          - exp_labels: {severity: warning, job: cairn}
            exp_annotations:
              summary: "One in a hundred writes takes 2.8s"
              description: "Compare cairn_store_disk_seconds of the stores: a single slow disk delays all writes to its chunks."
      - eval_time: 20m
        alertname: CairnSlowReads

  # The free space lasts for less than three days. The leader changes in between.
  - interval: 5m
    input_series:
      - series: 'cairn_cluster_usable_free_bytes{job="cairn", instance="m1"}'
        values: '100000-100x100 stale'
      - series: 'cairn_cluster_usable_free_bytes{job="cairn", instance="m2"}'
        values: '_x100 89900-100x200'
    alert_rule_test:
      - eval_time: 20h
        alertname: CairnFullSoon
        exp_alerts:
          - exp_labels: {severity: warning, job: cairn}
            exp_annotations:
              summary: "At the rate of the last day, the cluster is full within four days"
              description: "Add a chunkserver, delete files, or empty the trash."

  # Some lines of a log are lost.
  - interval: 15s
    input_series:
      - series: 'cairn_log_lines_lost_total{job="cairn", instance="cs1"}'
        values: '0x20 5x100'
    alert_rule_test:
      - eval_time: 4m
        alertname: CairnLogLinesLost
      - eval_time: 8m
        alertname: CairnLogLinesLost
        exp_alerts:
          - exp_labels: {severity: warning, job: cairn, instance: cs1}
            exp_annotations:
              summary: "cs1 could not write its log"
              description: "The log goes to standard error: check the disk or the service that takes it."

  # There is no gateway at first. Then one of two is ready, then none, and then both have died.
  - interval: 1m
    input_series:
      - series: 'cairn_s3_ready{job="cairn", instance="gw1"}'
        values: '_x5 0x20 stale'
      - series: 'cairn_s3_ready{job="cairn", instance="gw2"}'
        values: '_x5 1x10 0x9 stale'
    alert_rule_test:
      - eval_time: 4m
        alertname: CairnNoS3Gateway
      - eval_time: 14m
        alertname: CairnNoS3Gateway
      - eval_time: 20m
        alertname: CairnNoS3Gateway
        exp_alerts: &no_gateway
          - exp_labels: {severity: critical, job: cairn}
            exp_annotations:
              summary: "No S3 gateway is ready"
              description: "Start one. If one runs, its /readyz and its log say why it is not ready."
      - eval_time: 2h
        alertname: CairnNoS3Gateway
        exp_alerts: *no_gateway

  # For half an hour, clients only ask for what does not exist. Then a fifth of the requests fails.
  - interval: 1m
    input_series:
      - series: 'cairn_s3_requests_total{job="cairn", instance="gw1", op="GetObject", status="404"}'
        values: '0+300x60'
      - series: 'cairn_s3_requests_total{job="cairn", instance="gw1", op="Other", status="501"}'
        values: '0+100x60'
      - series: 'cairn_s3_requests_total{job="cairn", instance="gw2", op="PutObject", status="503"}'
        values: '0x29 0+100x30'
    alert_rule_test:
      - eval_time: 25m
        alertname: CairnS3Errors
      - eval_time: 50m
        alertname: CairnS3Errors
        exp_alerts:
          - exp_labels: {severity: warning, job: cairn}
            exp_annotations:
              summary: "20% of the S3 requests fail"
              description: "The logs of the gateways name the errors, and `cairn admin health` the problems of the cluster."

  # One of two clusters has no leader and no ready gateway.
  - interval: 1m
    input_series:
      - series: 'cairn_master_leader{job="cairn", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'cairn_master_leader{job="cairn", cluster="mirror", instance="b"}'
        values: '0x30'
      - series: 'cairn_s3_ready{job="cairn", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'cairn_s3_ready{job="cairn", cluster="mirror", instance="b"}'
        values: '0x30'
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CairnNoLeader", cluster="mirror"}', value: 1}
          - {labels: '{alertname="CairnNoS3Gateway", cluster="mirror"}', value: 1}

  # One of two clusters is dead.
  - interval: 1m
    input_series:
      - series: 'cairn_master_leader{job="cairn", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'up{job="cairn", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'up{job="cairn", cluster="mirror", instance="b"}'
        values: '1x3 0x30'
      - series: 'cairn_s3_ready{job="cairn", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'cairn_s3_ready{job="cairn", cluster="mirror", instance="b"}'
        values: '1x3 stale'
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CairnNoLeader", cluster="mirror"}', value: 1}
          - {labels: '{alertname="CairnNoS3Gateway", cluster="mirror"}', value: 1}
          - {labels: '{alertname="CairnTargetDown", cluster="mirror"}', value: 1}

  # A busy cluster does not hide the slow and failing requests of a quiet one.
  - interval: 1m
    input_series:
      - series: 'cairn_master_leader{job="cairn", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'cairn_store_write_seconds_bucket{job="cairn", cluster="main", instance="a", store="s1", le="0.001"}'
        values: '0+9000x30'
      - series: 'cairn_store_write_seconds_bucket{job="cairn", cluster="main", instance="a", store="s1", le="3"}'
        values: '0+9000x30'
      - series: 'cairn_store_write_seconds_bucket{job="cairn", cluster="main", instance="a", store="s1", le="+Inf"}'
        values: '0+9000x30'
      - series: 'cairn_store_write_seconds_bucket{job="cairn", cluster="mirror", instance="b", store="s1", le="0.001"}'
        values: '0x30'
      - series: 'cairn_store_write_seconds_bucket{job="cairn", cluster="mirror", instance="b", store="s1", le="3"}'
        values: '0+10x30'
      - series: 'cairn_store_write_seconds_bucket{job="cairn", cluster="mirror", instance="b", store="s1", le="+Inf"}'
        values: '0+10x30'
      - series: 'cairn_store_read_seconds_bucket{job="cairn", cluster="main", instance="a", store="s1", le="0.001"}'
        values: '0+9000x30'
      - series: 'cairn_store_read_seconds_bucket{job="cairn", cluster="main", instance="a", store="s1", le="3"}'
        values: '0+9000x30'
      - series: 'cairn_store_read_seconds_bucket{job="cairn", cluster="main", instance="a", store="s1", le="+Inf"}'
        values: '0+9000x30'
      - series: 'cairn_store_read_seconds_bucket{job="cairn", cluster="mirror", instance="b", store="s1", le="0.001"}'
        values: '0x30'
      - series: 'cairn_store_read_seconds_bucket{job="cairn", cluster="mirror", instance="b", store="s1", le="3"}'
        values: '0+10x30'
      - series: 'cairn_store_read_seconds_bucket{job="cairn", cluster="mirror", instance="b", store="s1", le="+Inf"}'
        values: '0+10x30'
      - series: 'cairn_s3_requests_total{job="cairn", cluster="main", instance="a", op="GetObject", status="200"}'
        values: '0+9000x30'
      - series: 'cairn_s3_requests_total{job="cairn", cluster="mirror", instance="b", op="GetObject", status="503"}'
        values: '0+10x30'
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CairnSlowWrites", cluster="mirror"}', value: 1}
          - {labels: '{alertname="CairnSlowReads", cluster="mirror"}', value: 1}
          - {labels: '{alertname="CairnS3Errors", cluster="mirror"}', value: 1}

  # Neither racks nor a label that was added later raise an alert.
  - interval: 1m
    input_series:
      - series: 'cairn_master_leader{job="cairn", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'cairn_master_leader{job="cairn", cluster="main", instance="c", rack="r2"}'
        values: '0x30'
      - series: 'up{job="cairn", instance="a"}'
        values: '1x3 stale'
      - series: 'up{job="cairn", cluster="main", instance="a"}'
        values: '_x4 1x30'
      - series: 'cairn_s3_ready{job="cairn", instance="a"}'
        values: '1x3 stale'
      - series: 'cairn_s3_ready{job="cairn", cluster="main", instance="a"}'
        values: '_x4 1x30'
      - series: 'cairn_s3_ready{job="cairn", cluster="main", instance="c", rack="r2"}'
        values: '0x30'
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: []

  # Discovery drops all targets of one of two clusters.
  - interval: 1m
    input_series:
      - series: 'cairn_master_leader{job="cairn", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'up{job="cairn", cluster="main", instance="a"}'
        values: '1x30'
      - series: 'up{job="cairn", cluster="mirror", instance="b"}'
        values: '1x3 stale'
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CairnNoLeader", cluster="mirror"}', value: 1}

  # Nothing is scraped at all.
  - interval: 1m
    input_series: []
    promql_expr_test:
      - expr: count by (alertname, cluster) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CairnNoLeader"}', value: 1}

  # In Kubernetes, each server has labels of its own.
  - interval: 1m
    input_series:
      - series: 'cairn_master_leader{job="cairn", instance="a", pod="master-0", container="master"}'
        values: '1x30'
      - series: 'up{job="cairn", instance="b", pod="chunkserver-0", container="chunkserver"}'
        values: '1x30'
    alert_rule_test:
      - eval_time: 20m
        alertname: CairnNoLeader
