# Prometheus rules for a cluster. Name this file under `rule_files`, and scrape /metrics of every node.
groups:
  - name: needletail-cluster
    rules:
      - alert: NeedletailMemberDown
        expr: needletail_cluster_members_alive < needletail_cluster_members
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} misses a member. Start it, or remove it with CLUSTER FORGET."
      - alert: NeedletailNoMajority
        expr: 2 * needletail_cluster_members_alive <= needletail_cluster_members
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no majority. It refuses changes of accounts and rules."
      - alert: NeedletailEngineAway
        expr: needletail_cluster_engine_connected == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not reach its engine. Read engine/engine.log in its --dir."
      - alert: NeedletailEngineSick
        expr: needletail_cluster_engine_healthy == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The engine of {{ $labels.instance }} has no leader, or is behind."
      - alert: NeedletailReplicationLags
        expr: needletail_cluster_lag_seconds > 30 and needletail_cluster_members_alive == needletail_cluster_members
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "All members are alive, but one is {{ $value }} s behind."
