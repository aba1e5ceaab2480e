import Glibc
import Keyspace
import Machine
import Safety
public import Storage
import Synchronization
public import Wire

/// The text of INFO: metrics under the names that Redis' tools expect. A metric that does not exist
/// here is left out, not invented.
public struct RedisInfo {
    /// The counters of all shards, as of their last turns.
    public struct Counts: Sendable {
        fileprivate let shards: [ShardCounters]
        /// In the order of the command table's rows.
        fileprivate var commands = [UInt64](repeating: 0, count: CommandTable.rows.count)
        fileprivate var rejections = [UInt64](repeating: 0, count: CommandTable.rows.count)
        fileprivate var failures = [UInt64](repeating: 0, count: CommandTable.rows.count)
        fileprivate var errorReplies: UInt64 = 0
        /// The sum of each shard's own peak.
        fileprivate var peakBytes: UInt64 = 0

        public init(_ metrics: [ShardMetrics]) {
            shards = metrics.map(\.counters)
            for (shard, counters) in zip(metrics, shards) {
                shard.addCommandCounts(to: &commands)
                shard.addRejectionCounts(to: &rejections)
                shard.addFailureCounts(to: &failures)
                errorReplies &+= shard.errorReplies
                peakBytes &+= max(shard.peakBytes, counters.keyspaceBytes)
            }
        }

        fileprivate func sum(_ value: (ShardCounters) -> UInt64) -> UInt64 {
            shards.reduce(0) { $0 &+ value($1) }
        }
    }

    /// The version of Redis whose commands and replies are supported. Clients use it to decide
    /// which commands to send.
    public static let redisVersion = "7.4.0"

    private let nodeInfo: NodeInfo
    private let counts: Counts
    /// The counts at the last CONFIG RESETSTAT.
    private let before: Counts
    private let clients: (open: Int, max: Int, blocked: Int)
    private let pubsub: (channels: Int, patterns: Int)
    private let isLoading: Bool
    private let redirects: Bool
    /// How many other nodes WAIT can count now.
    private let replicaCount: Int

    public init(
        _ nodeInfo: NodeInfo, _ metrics: [ShardMetrics], since before: Counts,
        clients: (open: Int, max: Int, blocked: Int), pubsub: (channels: Int, patterns: Int),
        isLoading: Bool, redirects: Bool, replicaCount: Int
    ) {
        self.nodeInfo = nodeInfo
        counts = Counts(metrics)
        self.before = before
        self.clients = clients
        self.isLoading = isLoading
        self.redirects = redirects
        self.pubsub = pubsub
        self.replicaCount = replicaCount
    }

    private static var sections: [String] {
        [
            "server", "clients", "memory", "persistence", "stats", "replication", "cpu",
            "commandstats", "cluster", "keyspace",
        ]
    }
    /// The default sections of INFO: all except `commandstats`.
    private static var usualSections: [String] { sections.filter { $0 != "commandstats" } }

    private static func sections(requestedBy arguments: RESPArguments) -> [String] {
        var wanted: [String] = []
        for index in 1..<max(1, arguments.count) {
            let name = arguments[index].lowercasedName
            if ["all", "everything"].contains(name) { return Self.sections }
            wanted += name == "default" ? Self.usualSections : [name]
        }
        return wanted.isEmpty ? Self.usualSections : Self.sections.filter(wanted.contains)
    }

    /// Whether INFO needs the metrics of the other shards' databases.
    public static func needsDatabaseMetrics(for arguments: RESPArguments) -> Bool {
        sections(requestedBy: arguments).contains("keyspace")
    }

    public func text(
        for arguments: RESPArguments, databases: [DatabaseMetrics], in store: inout Store
    ) -> String {
        var text = ""
        for section in Self.sections(requestedBy: arguments) {
            if !text.isEmpty { text += "\r\n" }
            let title =
                section == "cpu" ? "CPU" : section.prefix(1).uppercased() + section.dropFirst()
            text += "# \(title)\r\n"
            for (name, value) in metrics(ofSection: section, databases: databases, in: &store) {
                text += "\(name):\(value)\r\n"
            }
        }
        return text
    }

    private func metrics(
        ofSection section: String, databases: [DatabaseMetrics], in store: inout Store
    ) -> [(String, String)] {
        switch section {
        case "server": serverMetrics(atMs: store.wallMs)
        case "clients":
            [
                ("connected_clients", "\(clients.open)"), ("maxclients", "\(clients.max)"),
                ("blocked_clients", "\(clients.blocked)"),
                ("tracking_clients", "\(store.shared.trackers.load(ordering: .relaxed))"),
            ]
        case "memory": Self.memoryMetrics(counts, in: &store)
        case "persistence": persistenceMetrics(&store)
        case "stats": statsMetrics(atMs: store.wallMs)
        case "replication":
            // There are no lines `slave0` and so on. Clients would send their reads to those
            // addresses, which may be private to the cluster.
            [
                ("role", "master"), ("connected_slaves", "\(replicaCount)"),
                ("master_replid", nodeInfo.nodeID),
                ("master_repl_offset", "\(store.keyspace.position)"),
            ]
        case "cpu": processorMetrics()
        case "commandstats": commandMetrics()
        case "cluster": [("cluster_enabled", redirects ? "1" : "0")]
        default:
            databases.map { one in
                (
                    "db\(one.database)",
                    "keys=\(one.keys),expires=\(one.expiring),avg_ttl=\(one.meanTTLMs(at: store.wallMs))"
                )
            }
        }
    }

    private func serverMetrics(atMs nowMs: Int64) -> [(String, String)] {
        let seconds = max(0, (nowMs - nodeInfo.startedMs) / 1000)
        return [
            ("redis_version", Self.redisVersion),
            ("redis_mode", redirects ? "cluster" : "standalone"),
            ("needletail_version", nodeInfo.version), ("os", SystemInfo.system),
            ("arch_bits", "\(Int.bitWidth)"),
            ("multiplexing_api", nodeInfo.driver), ("process_id", "\(getpid())"),
            ("run_id", nodeInfo.nodeID),
            ("tcp_port", nodeInfo.port),
            ("server_time_usec", "\(nowMs * 1000)"), ("uptime_in_seconds", "\(seconds)"),
            ("uptime_in_days", "\(seconds / 86400)"),
            ("shards", "\(counts.shards.count)"),
            ("executable", SystemInfo.executable), ("config_file", ""),
        ]
    }

    /// MEMORY STATS shows these too.
    public static func memoryMetrics(_ counts: Counts, in store: inout Store) -> [(String, String)]
    {
        let used = counts.sum(\.keyspaceBytes)
        let resident = SystemInfo.residentBytes
        let machine = Memory.availableBytes() ?? 0
        let limit = store.limits.memoryBytesMax
        return [
            ("used_memory", "\(used)"), ("used_memory_human", humanReadableSize(Int(used))),
            ("used_memory_rss", "\(resident)"),
            ("used_memory_rss_human", humanReadableSize(resident)),
            ("used_memory_peak", "\(counts.peakBytes)"),
            ("used_memory_peak_human", humanReadableSize(Int(counts.peakBytes))),
            ("total_system_memory", "\(machine)"),
            ("total_system_memory_human", humanReadableSize(machine)),
            ("maxmemory", "\(limit)"), ("maxmemory_human", humanReadableSize(limit)),
            ("maxmemory_policy", store.limits.evicts ? "allkeys-lru" : "noeviction"),
        ]
    }

    /// INFO reports the journal as Redis' append-only file, and a snapshot as a rewrite of that file.
    private func persistenceMetrics(_ store: inout Store) -> [(String, String)] {
        let dumps =
            store.durability.dumper?.metrics
            ?? Dumper.Metrics(lastSaveS: nodeInfo.startedMs / 1000)
        let snapshots = store.durability.snapshotter?.metrics ?? Snapshotter.Metrics()
        let isRewriting = store.durability.signals.isRunning
        let base = store.durability.signals.bytes.load(ordering: .relaxed)
        let log = store.durability.signals.journalBytes.load(ordering: .relaxed)
        let changes = counts.sum(\.changes)
        let runningS = dumps.beganMs.map { "\((store.nowMs &- min($0, store.nowMs)) / 1000)" }
        let tookS = dumps.lastTookMs.map { "\($0 / 1000)" }
        let hasSnapshot = snapshots.taken + snapshots.failed > 0
        return [
            ("loading", isLoading ? "1" : "0"), ("async_loading", "0"),
            ("rdb_changes_since_last_save", "\(changes &- min(dumps.changesSaved, changes))"),
            ("rdb_bgsave_in_progress", dumps.beganMs == nil ? "0" : "1"),
            ("rdb_last_save_time", "\(dumps.lastSaveS)"),
            ("rdb_last_bgsave_status", dumps.lastFailed ? "err" : "ok"),
            ("rdb_last_bgsave_time_sec", tookS ?? "-1"),
            ("rdb_current_bgsave_time_sec", runningS ?? "-1"), ("rdb_saves", "\(dumps.saves)"),
            ("aof_enabled", "1"), ("aof_rewrite_in_progress", isRewriting ? "1" : "0"),
            ("aof_rewrite_scheduled", "0"),
            ("aof_last_rewrite_time_sec", hasSnapshot ? "\(snapshots.durationMs / 1000)" : "-1"),
            ("aof_last_bgrewrite_status", snapshots.lastFailed ? "err" : "ok"),
            ("aof_rewrites", "\(snapshots.taken)"),
            ("aof_last_write_status", counts.sum(\.diskTrouble) == 0 ? "ok" : "err"),
            ("aof_current_size", "\(base + log)"), ("aof_base_size", "\(base)"),
        ]
    }

    private func statsMetrics(atMs nowMs: Int64) -> [(String, String)] {
        func since(_ value: (ShardCounters) -> UInt64) -> String {
            "\(counts.sum(value) - min(before.sum(value), counts.sum(value)))"
        }
        // A sleeping shard still shows its rate from before it fell asleep, so an old rate does
        // not count.
        let nowS = UInt64(max(0, nowMs / 1000))
        let rate = counts.sum { $0.ratedS &+ 1 >= nowS ? $0.commandsPerSecond : 0 }
        return [
            ("total_connections_received", since(\.connectionsAccepted)),
            ("total_commands_processed", since(\.commands)),
            ("instantaneous_ops_per_sec", "\(rate)"),
            ("total_net_input_bytes", since(\.receivedBytes)),
            ("total_net_output_bytes", since(\.sentBytes)),
            ("rejected_connections", since(\.connectionsRefused)),
            ("expired_keys", since(\.expired)), ("evicted_keys", since(\.evicted)),
            ("keyspace_hits", since(\.keyspaceHits)),
            ("keyspace_misses", since(\.keyspaceMisses)),
            ("pubsub_channels", "\(pubsub.channels)"), ("pubsub_patterns", "\(pubsub.patterns)"),
            ("total_error_replies", "\(counts.errorReplies &- before.errorReplies)"),
        ]
    }

    /// How often each command was executed. The time it took is not measured, but parsers need its
    /// fields.
    private func commandMetrics() -> [(String, String)] {
        CommandTable.rows.enumerated().compactMap { index, row in
            let calls = counts.commands[index] &- before.commands[index]
            let rejected = counts.rejections[index] &- before.rejections[index]
            let failed = counts.failures[index] &- before.failures[index]
            guard calls > 0 || rejected > 0 || failed > 0 else { return nil }
            return (
                "cmdstat_\(row.name)",
                "calls=\(calls),usec=0,usec_per_call=0.00,rejected_calls=\(rejected),failed_calls=\(failed)"
            )
        }
    }

    private func processorMetrics() -> [(String, String)] {
        var usage = rusage()
        unsafe getrusage(__rusage_who_t(RUSAGE_SELF.rawValue), &usage)
        func seconds(_ time: timeval) -> String {
            let micros = "\(time.tv_usec)"
            let zeros = String(repeating: "0", count: max(0, 6 - micros.count))
            return "\(time.tv_sec).\(zeros)\(micros)"
        }
        return [
            ("used_cpu_sys", seconds(usage.ru_stime)), ("used_cpu_user", seconds(usage.ru_utime)),
        ]
    }

    /// A size as Redis writes it for people: `512B`, `1.50K`, `2.00G`.
    private static func humanReadableSize(_ bytes: Int) -> String {
        guard bytes >= 1024 else { return "\(bytes)B" }
        var unit = 1024
        var letters = "KMGTP"[...]
        while letters.count > 1, bytes / unit >= 1024 {
            unit *= 1024
            letters = letters.dropFirst()
        }
        let (whole, rest) = bytes.quotientAndRemainder(dividingBy: unit)
        let hundredths = Int((Double(rest) / Double(unit) * 100).rounded())
        let value = whole * 100 + hundredths
        return "\(value / 100).\(value % 100 < 10 ? "0" : "")\(value % 100)\(letters.prefix(1))"
    }
}
