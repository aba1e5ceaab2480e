# For `promtool test rules`. Each case lists all alerts that fire.
rule_files: [../../../deploy/alerts.yaml]
tests:
  - name: a restart wakes nobody, but a node that stays away does
    interval: 1m
    input_series:
      - {series: 'up{job="needletail", instance="a"}', values: 1 0 1 1 0 0 0}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="NeedletailDown", instance="a"}', value: 1}
  - name: an error on two shards is one alert
    interval: 1m
    input_series:
      - {series: 'needletail_journal_error{instance="a", shard="0"}', values: 0 1 1 1}
      - {series: 'needletail_journal_error{instance="a", shard="1"}', values: 0 3 3 3}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="NeedletailDiskRefusesWrites", instance="a"}', value: 1}
  - name: a disk that stays low becomes critical
    interval: 1m
    input_series:
      - {series: 'needletail_problem{instance="a", name="disk_low"}', values: 1+0x6}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="NeedletailProblem", instance="a"}', value: 1}
          - {labels: '{alertname="NeedletailDiskLow", instance="a"}', value: 1}
  - name: memory is low when the node's status has said so for ten minutes
    interval: 1m
    input_series:
      - {series: 'needletail_problem{instance="a", name="memory_nearly_full"}', values: 1+0x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="NeedletailProblem", instance="a"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="NeedletailProblem", instance="a"}', value: 1}
          - {labels: '{alertname="NeedletailMemoryNearlyFull", instance="a"}', value: 1}
  - name: server errors count as a share of the HTTP requests
    interval: 1m
    input_series:
      - {series: 'needletail_requests_total{instance="a", shard="0", class="2xx"}', values: 0+90x15}
      - {series: 'needletail_requests_total{instance="a", shard="0", class="5xx"}', values: 0+10x15}
      - {series: 'needletail_requests_total{instance="a", shard="0", class="resp"}', values: 0+9000x15}
      - {series: 'needletail_requests_total{instance="b", shard="0", class="2xx"}', values: 0+99x15}
      - {series: 'needletail_requests_total{instance="b", shard="0", class="5xx"}', values: 0+1x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="NeedletailServerErrors", instance="a"}', value: 1}
  - name: a dead member is not also reported as lag
    interval: 1m
    input_series:
      - {series: 'needletail_cluster_nodes{instance="a"}', values: 3+0x5}
      - {series: 'needletail_cluster_nodes_alive{instance="a"}', values: 2+0x5}
      - {series: 'needletail_cluster_lag_seconds{instance="a"}', values: 60+60x5}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="NeedletailNodeDead", instance="a"}', value: 1}
  - name: each problem that lasts is an alert, until it ends
    interval: 1m
    input_series:
      - {series: 'needletail_problem{instance="a", name="snapshot_stalled"}', values: 1 1 1 1 stale}
      - {series: 'needletail_problem{instance="a", name="backup_overdue"}', values: 1+0x5}
      - {series: 'needletail_problem{instance="a", name="slow_turn"}', values: _ 1 1 stale}
    promql_expr_test:
      - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="NeedletailProblem", name="snapshot_stalled"}', value: 1}
          - {labels: '{alertname="NeedletailProblem", name="backup_overdue"}', value: 1}
      - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="NeedletailProblem", name="backup_overdue"}', value: 1}
  - name: the newest backup of a cluster counts, and a certificate alerts in its last two days
    interval: 5m
    input_series:
      - {series: 'needletail_last_backup_time_seconds{job="needletail", instance="a"}', values: 0+0x360}
      - {series: 'needletail_last_backup_time_seconds{job="needletail", instance="b"}', values: 7200+0x360}
      - {series: 'needletail_certificate_expiry_time_seconds{instance="a"}', values: 273600+0x360}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 27h30m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 28h30m
        exp_samples:
          - {labels: '{alertname="NeedletailBackupOld"}', value: 1}
          - {labels: '{alertname="NeedletailCertificateExpires"}', value: 1}
