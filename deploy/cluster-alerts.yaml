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
        expr: needletail_cluster_has_majority == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no majority. It refuses writes that read first, strong tables, and changes of accounts."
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
      - alert: NeedletailMemberBehind
        expr: needletail_cluster_members_behind > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A member cannot keep up. The log of {{ $labels.instance }} names it and says why."
      - alert: NeedletailClockWrong
        expr: needletail_cluster_clock_is_far == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong, so it takes no writes. Check NTP."
      - alert: NeedletailWritesLost
        expr: increase(needletail_cluster_lost_writes_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Writes of {{ $labels.instance }} lost to later writes of the same keys after a partition."
