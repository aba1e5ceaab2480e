import Storage
import Glibc
import Keyspace
import Machine
import Synchronization
import Wire

/// INFO: figures under the names that Redis' tools expect. A figure that does not exist here is
/// left out, not invented.
extension Shard {
    private static var sections: [String] {
        [
            "server", "clients", "memory", "persistence", "stats", "replication", "cpu",
            "commandstats", "cluster", "keyspace",
        ]
    }
    /// The default sections of INFO: all except `commandstats`.
    private static var usualSections: [String] { sections.filter { $0 != "commandstats" } }

    private mutating func sections(_ words: RESPWords) -> [String] {
        var wanted: [String] = []
        for place in 1..<max(1, words.count) {
            let name = unsafe String(decoding: words[place], as: UTF8.self).lowercased()
            if ["all", "everything"].contains(name) { return Self.sections }
            wanted += name == "default" ? Self.usualSections : [name]
        }
        return wanted.isEmpty ? Self.usualSections : Self.sections.filter(wanted.contains)
    }

    /// Whether INFO needs the figures of the other shards' databases.
    mutating func asksForDatabases(_ words: RESPWords) -> Bool {
        sections(words).contains("keyspace")
    }

    mutating func info(
        _ words: RESPWords, _ databases: [DatabaseMetrics], into out: inout RESPWriter
    ) {
        var text = ""
        for section in sections(words) {
            if !text.isEmpty { text += "\r\n" }
            let title =
                section == "cpu" ? "CPU" : section.prefix(1).uppercased() + section.dropFirst()
            text += "# \(title)\r\n"
            for (name, value) in metrics(section, databases) { text += "\(name):\(value)\r\n" }
        }
        out.verbatim("txt", text)
    }

    private mutating func metrics(
        _ section: String, _ databases: [DatabaseMetrics]
    ) -> [(String, String)] {
        switch section {
        case "server": serverMetrics()
        case "clients":
            [
                ("connected_clients", "\(unsafe state.pointee.sockets.count)"),
                ("maxclients", "\(settings.connectionsMax)"),
                (
                    "blocked_clients",
                    "\(unsafe state.pointee.blockedClients.load(ordering: .relaxed))"
                ),
                (
                    "tracking_clients",
                    "\(unsafe store.shared.pointee.trackers.load(ordering: .relaxed))"
                ),
            ]
        case "memory": memoryMetrics()
        case "persistence": persistenceMetrics()
        case "stats": statsMetrics()
        case "replication":
            [
                ("role", "master"), ("connected_slaves", "0"),
                ("master_replid", unsafe state.pointee.facts.nodeID),
                ("master_repl_offset", "\(store.keyspace.position)"),
            ]
        case "cpu": processorMetrics()
        case "commandstats": commandMetrics()
        case "cluster": [("cluster_enabled", redirects ? "1" : "0")]
        default:
            databases.map { one in
                (
                    "db\(one.database)",
                    "keys=\(one.keys),expires=\(one.expiring),avg_ttl=\(one.meanTTLMs(at: turn.wallMs))"
                )
            }
        }
    }

    private mutating func serverMetrics() -> [(String, String)] {
        let facts = unsafe state.pointee.facts
        let seconds = max(0, (turn.wallMs - facts.startedMs) / 1000)
        return [
            ("redis_version", ServerFacts.redisVersion), ("redis_mode", mode),
            ("needletail_version", facts.version), ("os", ProcessFacts.system),
            ("arch_bits", "\(Int.bitWidth)"),
            ("multiplexing_api", facts.driver), ("process_id", "\(getpid())"),
            ("run_id", facts.nodeID),
            ("tcp_port", "\(facts.address.split(separator: ":").last ?? "0")"),
            ("server_time_usec", "\(turn.wallMs * 1000)"), ("uptime_in_seconds", "\(seconds)"),
            ("uptime_in_days", "\(seconds / 86400)"),
            ("shards", "\(unsafe state.pointee.shardCount)"),
            ("executable", ProcessFacts.executable), ("config_file", ""),
        ]
    }

    mutating func memoryMetrics() -> [(String, String)] {
        let used = totals().keyspaceBytes
        let resident = ProcessFacts.residentBytes
        let machine = Memory.available() ?? 0
        let most = store.limits.memoryBytesMax
        return [
            ("used_memory", "\(used)"), ("used_memory_human", ByteText.human(Int(used))),
            ("used_memory_rss", "\(resident)"),
            ("used_memory_rss_human", ByteText.human(resident)),
            ("total_system_memory", "\(machine)"),
            ("total_system_memory_human", ByteText.human(machine)),
            ("maxmemory", "\(most)"), ("maxmemory_human", ByteText.human(most)),
            ("maxmemory_policy", store.limits.evicts ? "allkeys-lru" : "noeviction"),
        ]
    }

    /// INFO reports the log as Redis' append-only file, and a snapshot as a rewrite of that file.
    private mutating func persistenceMetrics() -> [(String, String)] {
        let dumps =
            store.durability.dumper?.metrics
            ?? Dumper.Metrics(lastSaveS: unsafe state.pointee.facts.startedMs / 1000)
        let snapshots = store.durability.snapshotter?.metrics ?? Snapshotter.Metrics()
        let isRewriting = unsafe store.durability.signals.pointee.isRunning
        let base = unsafe store.durability.signals.pointee.bytes.load(ordering: .relaxed)
        let log = unsafe store.durability.signals.pointee.journalBytes.load(ordering: .relaxed)
        let total = totals()
        let runningS = dumps.beganMs.map { "\((turn.nowMs &- min($0, turn.nowMs)) / 1000)" }
        let tookS = dumps.lastTookMs.map { "\($0 / 1000)" }
        let hasSnapshot = snapshots.taken + snapshots.failed > 0
        return [
            ("loading", isLoading ? "1" : "0"), ("async_loading", "0"),
            (
                "rdb_changes_since_last_save",
                "\(total.changes &- min(dumps.changesSaved, total.changes))"
            ),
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
            ("aof_last_write_status", total.diskTrouble == 0 ? "ok" : "err"),
            ("aof_current_size", "\(base + log)"), ("aof_base_size", "\(base)"),
        ]
    }

    private mutating func statsMetrics() -> [(String, String)] {
        let total = totals()
        let before = unsafe state.pointee.countedBefore.withLock { $0.total }
        func since(_ value: (ShardCounters) -> UInt64) -> String {
            "\(value(total) &- min(value(before), value(total)))"
        }
        return [
            ("total_connections_received", since(\.connectionsAccepted)),
            ("total_commands_processed", since(\.commands)),
            ("instantaneous_ops_per_sec", "\(total.commandsPerSecond)"),
            ("total_net_input_bytes", since(\.receivedBytes)),
            ("total_net_output_bytes", since(\.sentBytes)),
            ("rejected_connections", since(\.connectionsRefused)),
            ("expired_keys", since(\.expired)), ("evicted_keys", since(\.evicted)),
            ("keyspace_hits", since(\.keyspaceHits)),
            ("keyspace_misses", since(\.keyspaceMisses)),
        ]
    }

    /// How often each command was executed. The time it took is not measured.
    private mutating func commandMetrics() -> [(String, String)] {
        let before = unsafe state.pointee.countedBefore.withLock { $0.commands }
        return zip(CommandTable.rows, commandCounts()).enumerated().compactMap { number, counted in
            let calls = counted.1 &- (before.isEmpty ? 0 : before[number])
            guard calls > 0 else { return nil }
            return (
                "cmdstat_\(counted.0.name)",
                "calls=\(calls),usec=0,usec_per_call=0.00,rejected_calls=0,failed_calls=0"
            )
        }
    }

    private mutating func commandCounts() -> [UInt64] {
        var counts = [UInt64](repeating: 0, count: CommandTable.rows.count)
        for shard in unsafe 0..<state.pointee.shardCount {
            unsafe state.pointee.metrics[shard].addCommands(to: &counts)
        }
        return counts
    }

    /// CONFIG RESETSTAT: INFO counts from now on. The metrics are not reset, because there a
    /// counter that goes back means that the node was restarted.
    mutating func resetStatistics() {
        let before = CountedBefore(total: totals(), commands: commandCounts())
        unsafe state.pointee.countedBefore.withLock { $0 = before }
    }

    // MARK: Counting

    /// Counts a RESP command that is executed on this shard.
    @inline(__always)
    mutating func countCommand(_ facts: CommandFacts) {
        metrics.counters.commands &+= 1
        metrics.shown.countCommand(facts)
    }

    /// Computes the rate of commands when a new second begins. `seconds` have passed since the last
    /// second in which this shard was awake.
    mutating func rateCommands(overS seconds: Int64, atS second: Int64) {
        let count = unsafe metrics.counters.commands &- resp.pointee.ratedCommands
        unsafe resp.pointee.ratedCommands = metrics.counters.commands
        metrics.counters.commandsPerSecond = count / UInt64(max(1, seconds))
        metrics.counters.ratedS = UInt64(max(0, second))
    }

    private mutating func processorMetrics() -> [(String, String)] {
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

    /// The sum of all shards' counters, as of their last turns.
    private mutating func totals() -> ShardCounters {
        var total = ShardCounters()
        for shard in unsafe 0..<state.pointee.shardCount {
            let one = unsafe state.pointee.metrics[shard].counters
            total.keyspaceBytes &+= one.keyspaceBytes
            total.commands &+= one.commands
            total.keyspaceHits &+= one.keyspaceHits
            total.keyspaceMisses &+= one.keyspaceMisses
            // A sleeping shard still shows its rate from before it fell asleep, so an old rate does
            // not count.
            if one.ratedS &+ 1 >= UInt64(max(0, turn.wallMs / 1000)) {
                total.commandsPerSecond &+= one.commandsPerSecond
            }
            total.connectionsAccepted &+= one.connectionsAccepted
            total.connectionsRefused &+= one.connectionsRefused
            total.receivedBytes &+= one.receivedBytes
            total.sentBytes &+= one.sentBytes
            total.changes &+= one.changes
            total.expired &+= one.expired
            total.evicted &+= one.evicted
            total.diskTrouble |= one.diskTrouble
        }
        return total
    }

    // MARK: Databases

    /// This shard's figures for each database that is not empty here.
    mutating func databaseMetrics() -> [DatabaseMetrics] {
        var all: [DatabaseMetrics] = []
        for database in 0..<Int64(RESPDatabases.count) {
            guard let table = store.tables.number(ofDatabase: database) else { continue }
            let keys = store.keyspace.count(of: table)
            guard keys > 0 else { continue }
            let ends = store.keyspace.ends(of: table)
            all.append(
                DatabaseMetrics(
                    database: Int(database), keys: keys, expiring: ends.count,
                    endsS: ends.secondsSum))
        }
        return all
    }
}

/// The counters as they were at the last CONFIG RESETSTAT.
struct CountedBefore {
    var total = ShardCounters()
    /// In the order of the command table's rows; empty: all are 0.
    var commands: [UInt64] = []
}

/// The figures that INFO shows for a database.
struct DatabaseMetrics: Equatable {
    var database: Int
    var keys: Int
    /// Keys with an expiry, and the sum of their expiry times in seconds since 1970.
    var expiring: Int
    var endsS: Int64

    /// 0 if nothing expires, as in Redis.
    func meanTTLMs(at nowMs: Int64) -> Int64 {
        guard expiring > 0 else { return 0 }
        return max(0, endsS / Int64(expiring) * 1000 - nowMs)
    }

    /// The form in which shards send figures to each other: a line for each database.
    static func text(_ all: [DatabaseMetrics]) -> String {
        all.map { "\($0.database) \($0.keys) \($0.expiring) \($0.endsS)\n" }.joined()
    }

    /// Adds up the figures of several shards.
    static func sum(_ texts: [[UInt8]]) -> [DatabaseMetrics] {
        var all: [DatabaseMetrics] = []
        for text in texts {
            for line in String(decoding: text, as: UTF8.self).split(separator: "\n") {
                let words = line.split(separator: " ").compactMap { Int64($0) }
                guard words.count == 4 else { continue }
                let one = DatabaseMetrics(
                    database: Int(words[0]), keys: Int(words[1]), expiring: Int(words[2]),
                    endsS: words[3])
                if let place = all.firstIndex(where: { $0.database == one.database }) {
                    all[place].keys += one.keys
                    all[place].expiring += one.expiring
                    all[place].endsS &+= one.endsS
                } else {
                    all.append(one)
                }
            }
        }
        return all.sorted { $0.database < $1.database }
    }
}

enum ByteText {
    /// A size as Redis writes it for people: `512B`, `1.50K`, `2.00G`.
    static func human(_ bytes: Int) -> String {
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

/// Facts about this process and about the operating system.
enum ProcessFacts {
    /// The memory that the process has resident, from /proc.
    static var residentBytes: Int {
        guard let file = unsafe fopen("/proc/self/statm", "r") else { return 0 }
        defer { unsafe fclose(file) }
        var text = [CChar](repeating: 0, count: 128)
        guard unsafe fgets(&text, 128, file) != nil else { return 0 }
        let words = text.prefix { $0 != 0 }.split(separator: 0x20)
        guard words.count > 1 else { return 0 }
        var pages = 0
        for digit in words[1] { pages = pages * 10 + Int(digit) - 0x30 }
        return pages * 4096
    }

    static var executable: String {
        var path = [CChar](repeating: 0, count: 4096)
        let count = unsafe readlink("/proc/self/exe", &path, path.count)
        return String(
            decoding: path.prefix(max(0, count)).map { UInt8(bitPattern: $0) }, as: UTF8.self)
    }

    /// `Linux 6.1.0 x86_64`
    static var system: String {
        var names = utsname()
        guard unsafe uname(&names) == 0 else { return "Linux" }
        let parts = [
            text(&names.sysname), text(&names.release), text(&names.machine),
        ]
        return parts.joined(separator: " ")
    }

    private static func text<Chars>(_ chars: inout Chars) -> String {
        unsafe withUnsafeBytes(of: &chars) { bytes in
            unsafe String(decoding: bytes.prefix { $0 != 0 }, as: UTF8.self)
        }
    }
}
