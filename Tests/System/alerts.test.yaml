# For `promtool test rules`. Each case lists all alerts that fire.
rule_files: [../../deploy/alerts.yaml]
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
  - name: trouble on two shards is one alert
    interval: 1m
    input_series:
      - {series: 'needletail_log_trouble{instance="a", shard="0"}', values: 0 1 1 1}
      - {series: 'needletail_log_trouble{instance="a", shard="1"}', values: 0 3 3 3}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 0m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="NeedletailDiskTrouble", instance="a"}', value: 1}
  - name: memory is low on a store, but not on a cache that evicts
    interval: 1m
    input_series:
      - {series: 'needletail_keyspace_bytes{instance="a", shard="0"}', values: 46+0x15}
      - {series: 'needletail_keyspace_bytes{instance="a", shard="1"}', values: 46+0x15}
      - {series: 'needletail_memory_limit_bytes{instance="a"}', values: 100+0x15}
      - {series: 'needletail_records_evicted_total{instance="a", shard="0"}', values: 0+0x15}
      - {series: 'needletail_keyspace_bytes{instance="b", shard="0"}', values: 46+0x15}
      - {series: 'needletail_keyspace_bytes{instance="b", shard="1"}', values: 46+0x15}
      - {series: 'needletail_memory_limit_bytes{instance="b"}', values: 100+0x15}
      - {series: 'needletail_records_evicted_total{instance="b", shard="0"}', values: 1+1x15}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="NeedletailMemoryLow", instance="a"}', value: 1}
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
      - {series: 'needletail_cluster_members{instance="a"}', values: 3+0x5}
      - {series: 'needletail_cluster_members_alive{instance="a"}', values: 2+0x5}
      - {series: 'needletail_cluster_lag_seconds{instance="a"}', values: 60+60x5}
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="NeedletailMemberDown", instance="a"}', value: 1}
