# Prometheus rules. Name this file under `rule_files`, and scrape /metrics of every node as the job `needletail`.
# docs/guides/alerts.md says what to do for each.
groups:
  - name: needletail-node
    rules:
      - alert: NeedletailDown
        expr: up{job="needletail"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer. Start it, and read the end of its output."
      # A single event is a problem for one minute, so it wakes nobody.
      - alert: NeedletailProblem
        expr: needletail_problem == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has the problem {{ $labels.name }}. Run needletail status, which says what to do."
      - alert: NeedletailRestarts
        expr: changes(needletail_start_time_seconds[30m]) > 2
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} starts again and again. Read its output."
      - alert: NeedletailDiskRefusesWrites
        expr: max without (shard) (needletail_journal_error) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot write to its disk, so it refuses writes. /ready says why."
      - alert: NeedletailDiskLow
        expr: needletail_problem{name="disk_low"} == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full. Free space before it refuses writes."
      - alert: NeedletailSnapshotsFail
        expr: increase(needletail_snapshots_failed_total[30m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "A snapshot of {{ $labels.instance }} failed, so its journal grows. Free disk space."
      # One node of a cluster backs up for all. With the hour of `for`, a nightly backup may be two hours late.
      - alert: NeedletailBackupOld
        expr: time() - max by (job) (needletail_last_backup_time_seconds) > 25 * 3600
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "No node of {{ $labels.job }} has served a backup for 26 hours. Read journalctl -u needletail-backup."
      - alert: NeedletailEntriesLost
        expr: sum without (shard) (increase(needletail_entries_lost_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Logs on {{ $labels.instance }} have lost entries. Its output names them, after 'log lost entries'."
      - alert: NeedletailCertificateExpires
        expr: needletail_certificate_expiry_time_seconds - time() < 2 * 86400
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} has less than two days left. Renew it."
      - alert: NeedletailMemoryFull
        expr: sum without (shard) (increase(needletail_writes_refused_for_memory_total[5m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "The memory of {{ $labels.instance }} is full, so it refuses writes. Run needletail status, which names the largest tables."
      # The node sets the threshold, so that needletail status warns at the same moment.
      - alert: NeedletailMemoryNearlyFull
        expr: needletail_problem{name="memory_nearly_full"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has used four fifths of --max-memory. Run needletail status, which names the largest tables."
      - alert: NeedletailLinkFull
        expr: rate(needletail_bandwidth_sent_bytes_total[5m]) > 0.8 * needletail_bandwidth_limit_bytes
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The link of {{ $labels.instance }} is full, so busy topics and downloads are late."
      - alert: NeedletailConnectionsLow
        expr: sum without (shard) (needletail_connections_open) > 0.9 * needletail_connections_limit
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has few connections left. Raise --max-connections and the limit of open files."
      - alert: NeedletailServerErrors
        expr: |
          sum without (shard, class) (rate(needletail_requests_total{class="5xx"}[5m]))
          > 0.05 * sum without (shard, class) (rate(needletail_requests_total{class!="resp"}[5m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} answers more than one HTTP request in twenty with 5xx. Run needletail status."
      - alert: NeedletailSlow
        expr: histogram_quantile(0.99, rate(needletail_request_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One request in a hundred takes {{ $labels.instance }} over 0.1 s. Look at SLOWLOG GET and the processors."
      - alert: NeedletailLoginsFail
        expr: sum without (outcome) (rate(needletail_logins_total{outcome=~"refused|throttled"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Logins at {{ $labels.instance }} fail every second. Its output has the addresses."
  # A node that runs alone has none of these metrics.
  - name: needletail-cluster
    rules:
      - alert: NeedletailNodeDead
        expr: needletail_cluster_nodes_alive < needletail_cluster_nodes
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} misses a node. Start it, or remove it with CLUSTER FORGET."
      - alert: NeedletailNoMajority
        expr: needletail_cluster_has_majority == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no majority. It refuses read-modify-writes, writes to ordered and strong tables, and account changes."
      - alert: NeedletailNATSUnreachable
        expr: needletail_cluster_nats_connected == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot reach NATS. Read engine/engine.log in its --dir."
      - alert: NeedletailNATSUnhealthy
        expr: needletail_cluster_nats_healthy == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The NATS server of {{ $labels.instance }} has no leader, or is behind."
      - alert: NeedletailReplicationLags
        expr: needletail_cluster_lag_seconds > 30 and needletail_cluster_nodes_alive == needletail_cluster_nodes
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "All nodes are alive, but one is {{ $value }} s behind."
      - alert: NeedletailNodeBehind
        expr: needletail_cluster_nodes_behind > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A node cannot keep up. The output of {{ $labels.instance }} names it and says why."
      - alert: NeedletailClockWrong
        expr: needletail_cluster_clock_is_far == 1
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "The clock of {{ $labels.instance }} is wrong, so it refuses writes. Check NTP."
      - alert: NeedletailWritesLost
        expr: increase(needletail_cluster_lost_writes_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Writes of {{ $labels.instance }} lost to later writes of the same keys after a partition."
      - alert: NeedletailGroupsUnreachable
        expr: needletail_cluster_groups_unreachable > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} groups have no live replica, so requests for their keys fail."
      - alert: NeedletailCopiesMissing
        expr: needletail_cluster_groups_short_of_copies > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} groups have had too few copies for half an hour."
      - alert: NeedletailCopiesDiffered
        expr: increase(needletail_cluster_audit_differences_total[2h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "An audit found records that differed. The output of {{ $labels.instance }} names them and their node."
