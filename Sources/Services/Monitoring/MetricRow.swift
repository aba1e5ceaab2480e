/// One metric that every shard has, with its name and help text. The Prometheus text and the
/// documentation follow this list.
struct MetricRow: Sendable {
    typealias Kind = DeclaredMetric.Kind

    /// Without `_total`, which is added to a counter's samples.
    let name: StaticString
    let kind: Kind
    let help: StaticString
    /// A label besides `shard`, and its value.
    let label: (name: StaticString, value: StaticString)?
    /// Whether the value is shown for each shard, not only as a sum.
    let isPerShard: Bool
    let value: @Sendable (ShardCounters) -> UInt64

    private init(
        _ name: StaticString, _ kind: Kind, _ help: StaticString,
        _ label: (name: StaticString, value: StaticString)? = nil, isPerShard: Bool = true,
        _ value: @escaping @Sendable (ShardCounters) -> UInt64
    ) {
        self.name = name
        self.kind = kind
        self.help = help
        self.label = label
        self.isPerShard = isPerShard
        self.value = value
    }

    /// Rows with the same name must follow each other: the exposition format wants all samples of a
    /// metric in one block.
    static let all: [MetricRow] =
        requestRows("1xx") { $0.replies1xx } + requestRows("2xx") { $0.replies2xx }
        + requestRows("3xx") { $0.replies3xx } + requestRows("4xx") { $0.replies4xx }
        + requestRows("5xx") { $0.replies5xx } + requestRows("resp") { $0.commands }
        + [
            MetricRow("needletail_received_bytes", .counter, "Bytes received from clients.") {
                $0.receivedBytes
            },
            MetricRow("needletail_sent_bytes", .counter, "Bytes sent to clients.") {
                $0.sentBytes
            },
            MetricRow("needletail_connections_open", .gauge, "Connections open now.") {
                $0.connectionsOpen
            },
            MetricRow("needletail_connections_accepted", .counter, "Connections served.") {
                $0.connectionsAccepted
            },
            MetricRow(
                "needletail_connections_refused", .counter,
                "Connections refused at --max-connections or while shutting down."
            ) { $0.connectionsRefused },
            MetricRow(
                "needletail_tls_connections", .counter, "Connections that started a TLS handshake."
            ) {
                $0.tlsConnections
            },
            MetricRow(
                "needletail_tls_failures", .counter,
                "Connections closed by a TLS error, such as a bad version or certificate."
            ) { $0.tlsFailures },
        ]
        + loginRows("accepted") { $0.loginsAccepted } + loginRows("refused") { $0.loginsRefused }
        + loginRows("throttled") { $0.loginsThrottled }
        + loginRows("turned_away") { $0.loginsTurnedAway }
        + [
            MetricRow(
                "needletail_shard_messages", .counter, "Messages received from other shards."
            ) { $0.messages },
            MetricRow(
                "needletail_shard_wakeups", .counter, "Sleeping shards woken for a message."
            ) { $0.wakeUps },
            MetricRow(
                "needletail_shard_long_steps", .counter,
                "Steps of long commands that are split across event loop turns."
            ) { $0.longSteps },
            MetricRow("needletail_journal_written_bytes", .counter, "Bytes written to the journal.")
            {
                $0.journalBytes
            },
            MetricRow("needletail_journal_syncs", .counter, "Completed journal syncs.") {
                $0.syncs
            },
            MetricRow(
                "needletail_journal_error", .gauge,
                "Why writes are refused: 0 none, 1 disk full, 2 journal stuck, 3 disk failed."
            ) { $0.diskTrouble },
            MetricRow(
                "needletail_slow_turns", .counter,
                "Event loop turns over 0.1 s of CPU time, except for admin requests."
            ) { $0.slowTurns },
            MetricRow("needletail_keys", .gauge, "Live records.", isPerShard: false) { $0.keys },
            MetricRow("needletail_shard_keys", .gauge, "Live records of a shard.") { $0.keys },
            MetricRow(
                "needletail_data_bytes", .gauge, "Memory used by the data and its index."
            ) { $0.keyspaceBytes },
            MetricRow(
                "needletail_memory_limit_reached", .gauge,
                "1 while the memory limit causes refused writes or evictions."
            ) { $0.memoryLimitReached },
            MetricRow(
                "needletail_writes_refused_for_memory", .counter,
                "Writes refused at the memory limit."
            ) { $0.refusedForMemory },
            MetricRow(
                "needletail_records_evicted", .counter, "Records evicted at the memory limit."
            ) { $0.evicted },
            MetricRow(
                "needletail_entries_lost", .counter,
                "Entries that logs have lost, other than by retention, deletion or eviction."
            ) { $0.lostEntries },
            MetricRow("needletail_records_expired", .counter, "Records that expired.") {
                $0.expired
            },
            MetricRow(
                "needletail_tombstones", .gauge, "Tombstones of deleted records.",
                isPerShard: false
            ) { $0.tombstones },
            MetricRow(
                "needletail_subscribers", .gauge, "Subscribers connected now."
            ) { $0.streamsOpen },
            MetricRow("needletail_subscribers_opened", .counter, "Subscribers that have connected.")
            {
                $0.streamsOpened
            },
            MetricRow("needletail_subscribers_closed", .counter, "Subscribers that have left.") {
                $0.streamsClosed
            },
            MetricRow(
                "needletail_subscribers_reset", .counter,
                "Subscribers that were reset to the current state."
            ) { $0.streamsReset },
            MetricRow("needletail_events_pushed", .counter, "Events sent to subscribers.") {
                $0.eventsPushed
            },
            MetricRow(
                "needletail_events_conflated", .counter,
                "Events skipped because a newer event for the same key replaced them."
            ) { $0.eventsConflated },
            MetricRow("needletail_subscriber_bytes", .counter, "Bytes sent to subscribers.") {
                $0.streamBytes
            },
        ]

    private static func requestRows(
        _ digits: StaticString, _ value: @escaping @Sendable (ShardCounters) -> UInt64
    ) -> [MetricRow] {
        [
            MetricRow(
                "needletail_requests", .counter,
                "HTTP requests by status class, and RESP commands.",
                ("class", digits), value)
        ]
    }

    private static func loginRows(
        _ outcome: StaticString, _ value: @escaping @Sendable (ShardCounters) -> UInt64
    ) -> [MetricRow] {
        [
            MetricRow(
                "needletail_logins", .counter, "Logins, by outcome.", ("outcome", outcome),
                isPerShard: false, value)
        ]
    }
}
