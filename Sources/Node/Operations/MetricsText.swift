import Cluster
import Files
import Keyspace
import Replication
import Storage

/// A snapshot in the text format of Prometheus 0.0.4 or of OpenMetrics 1.0.
///
/// The two differ little: OpenMetrics omits `_total` from the name of a counter's family, and adds
/// a line for the unit, a type for information, and an end marker.
struct MetricsText {
    private(set) var text = ""
    private let isOpenMetrics: Bool

    static func render(_ snapshot: NodeSnapshot, openMetrics: Bool) -> String {
        var form = MetricsText(isOpenMetrics: openMetrics)
        form.text.reserveCapacity(24 << 10)
        form.add(snapshot)
        return form.text
    }

    private init(isOpenMetrics: Bool) { self.isOpenMetrics = isOpenMetrics }

    private mutating func add(_ snapshot: NodeSnapshot) {
        addFacts(snapshot)
        addRows(snapshot)
        gauge(
            "needletail_memory_limit_bytes", "What records and their index may take at most.",
            UInt64(clamping: snapshot.memoryBytesMax))
        gauge("needletail_tables", "Tables that have a name.", UInt64(snapshot.tables))
        gauge(
            "needletail_block_pool_used_bytes", "Memory for replies and split requests in use.",
            snapshot.sum(\.blocksInUse) &* UInt64(snapshot.blockBytes))
        gauge(
            "needletail_block_pool_limit_bytes", "Memory for replies and split requests at most.",
            UInt64(snapshot.blockPoolBytes * snapshot.shards.count))
        gauge(
            "needletail_body_budget_used_bytes", "Memory for arriving bodies in use.",
            UInt64(clamping: snapshot.bodyBytes))
        gauge(
            "needletail_body_budget_limit_bytes", "Memory for arriving bodies at most.",
            UInt64(clamping: snapshot.bodyBytesMax))
        gauge(
            "needletail_client_memory_used_bytes",
            "Memory held for clients, other than for short replies.",
            UInt64(clamping: snapshot.clientBytes))
        gauge(
            "needletail_client_memory_limit_bytes",
            "Memory that may be held for clients, other than for short replies.",
            UInt64(clamping: snapshot.clientBytesMax))
        gauge(
            "needletail_connections_limit", "Connections held at once at most.",
            UInt64(clamping: snapshot.connectionsMax))
        gauge(
            "needletail_log_uncovered_bytes", "Log that the last snapshot does not cover.",
            snapshot.journalBytes)
        gauge(
            "needletail_snapshot_bytes", "Size of the last snapshot.",
            UInt64(clamping: snapshot.snapshots.bytes))
        begin(
            "needletail_snapshot_duration_seconds", "gauge", "How long the last snapshot took.",
            unit: "seconds")
        text += "needletail_snapshot_duration_seconds "
        text += "\(Decimals.text(snapshot.snapshots.durationMs, places: 3))\n"
        counter("needletail_snapshots_taken", "Snapshots taken.", snapshot.snapshots.taken)
        counter("needletail_snapshots_failed", "Snapshots that failed.", snapshot.snapshots.failed)
        histogram(
            "needletail_snapshot_slice_seconds", "A turn's share of a snapshot.", snapshot.slices,
            sumNs: snapshot.sum(\.sliceNs))
        histogram(
            "needletail_turn_duration_seconds",
            "Duration of a shard's turn, from its batch of input to the last reply.",
            snapshot.turns,
            sumNs: snapshot.sum(\.turnNs))
        histogram(
            "needletail_request_duration_seconds",
            "Duration of the turn that answered a request.", snapshot.requests,
            sumNs: snapshot.sum(\.serviceNs))
        histogram(
            "needletail_push_duration_seconds",
            "From a change to its delivery to the last of a shard's subscribers.", snapshot.pushes,
            sumNs: snapshot.sum(\.pushNs))
        let hooks = snapshot.hooks
        gauge("needletail_hooks", "Hooks that this node sends.", UInt64(hooks.count))
        gauge("needletail_hooks_owed", "Changes that hooks have still to send.", UInt64(hooks.owed))
        gauge("needletail_hooks_stopped", "Hooks that have given up.", UInt64(hooks.stopped))
        counter(
            "needletail_hook_deliveries", "Webhooks and pushes that were accepted.",
            hooks.deliveries)
        counter("needletail_hook_failures", "Webhooks and pushes that failed.", hooks.failures)
        let files = snapshot.files
        gauge(
            "needletail_files_stored_bytes", "Bytes of files on this disk.",
            UInt64(files.storedBytes))
        gauge(
            "needletail_files_missing", "Files whose bytes this node lacks.", UInt64(files.missing))
        gauge(
            "needletail_files_missing_bytes", "The size of those files.", UInt64(files.missingBytes)
        )
        gauge(
            "needletail_files_partial", "Broken-off uploads that are kept.", UInt64(files.partials))
        counter(
            "needletail_hook_gaps", "Times that retention dropped entries which a webhook owed.",
            hooks.gaps)
        if let cluster = snapshot.cluster { add(cluster) }
        if isOpenMetrics { text += "# EOF\n" }
    }

    private mutating func add(_ cluster: ClusterView) {
        gauge("needletail_cluster_members", "Members of the cluster.", UInt64(cluster.nodes.count))
        gauge(
            "needletail_cluster_members_alive", "Members that this node hears, itself included.",
            UInt64(cluster.nodes.count(where: \.isAlive)))
        gauge(
            "needletail_cluster_has_majority", "1 while this node hears most members.",
            2 * cluster.nodes.count(where: \.isAlive) > cluster.nodes.count ? 1 : 0)
        gauge(
            "needletail_cluster_members_behind", "Members that cannot keep up, or cannot write.",
            UInt64(cluster.behindCount))
        gauge(
            "needletail_cluster_clock_is_far", "1 while this node's clock stops its writes.",
            cluster.isClockFar ? 1 : 0)
        counter(
            "needletail_cluster_lost_writes",
            "Writes of this node that a member replaced while it was out of reach.",
            cluster.lostWrites)
        gauge(
            "needletail_cluster_engine_connected", "1 while the node reaches its engine.",
            cluster.hasEngine ? 1 : 0)
        gauge(
            "needletail_cluster_engine_healthy", "1 while the engine has a leader and is current.",
            cluster.engine.isHealthy ? 1 : 0)
        gauge(
            "needletail_cluster_engine_memory_bytes", "Resident memory of this node's engine.",
            UInt64(cluster.engine.memoryBytes))
        counter(
            "needletail_cluster_elections", "Times that this node has found a leader.",
            cluster.engine.leaderChanges)
        gauge(
            "needletail_cluster_pending_changes", "Changes that the engine has not stored yet.",
            UInt64(cluster.unstored))
        gauge(
            "needletail_cluster_lag_seconds", "Age of the state that all members have on disk.",
            UInt64(cluster.nodes.map(\.lagMs).max() ?? 0) / 1000)
        counter("needletail_cluster_sent_changes", "Changes sent to other nodes.", cluster.sent)
        counter(
            "needletail_cluster_sent_bytes", "Bytes of the changes sent to other nodes.",
            cluster.sentBytes)
        counter("needletail_cluster_merged_changes", "Changes of other nodes.", cluster.merged)
        counter(
            "needletail_cluster_home_moves", "Moves of the home to this node.", cluster.arrivals)
        counter(
            "needletail_cluster_audits", "Audits that this node has led.", cluster.audits.finished)
        counter(
            "needletail_cluster_audit_differences",
            "Copies of records that its audits found to differ.",
            cluster.audits.differing)
        counter(
            "needletail_cluster_moved_bytes", "Bytes that this node has copied to gain groups.",
            cluster.movedBytes)
        let share = cluster.share
        gauge(
            "needletail_cluster_map_number", "The number of the map; 0 without one.",
            share?.map.number ?? 0)
        gauge(
            "needletail_cluster_groups_held", "Groups that this node serves, of 128.",
            UInt64(share?.served.count ?? Slot.groups))
        gauge(
            "needletail_cluster_groups_moving", "Groups on their way to or from a node.",
            UInt64(share?.map.unsettled ?? 0))
        gauge(
            "needletail_cluster_groups_short_of_copies",
            "Groups with fewer living holders than --replicas.",
            UInt64(share?.shortCount ?? 0))
        gauge(
            "needletail_cluster_groups_unreachable", "Groups without a living holder.",
            UInt64(share?.orphans.count ?? 0))
    }

    private mutating func addFacts(_ snapshot: NodeSnapshot) {
        let facts = snapshot.facts
        if isOpenMetrics {
            begin("needletail_build", "info", "The running program.")
        } else {
            begin("needletail_build_info", "gauge", "The running program.")
        }
        text += "needletail_build_info{version=\"\(escaped(facts.version))\","
        text += "io_driver=\"\(facts.driver)\",node_id=\"\(escaped(facts.nodeID))\"} 1\n"
        begin("needletail_io_driver", "gauge", "1 for the I/O driver in use.")
        for driver in ["uring", "epoll"] {
            let value = driver == facts.driver ? 1 : 0
            text += "needletail_io_driver{driver=\"\(driver)\"} \(value)\n"
        }
        begin(
            "needletail_start_time_seconds", "gauge", "When the node started, since 1970.",
            unit: "seconds")
        text += "needletail_start_time_seconds "
        text += "\(Decimals.text(UInt64(clamping: facts.startedMs), places: 3))\n"
        gauge("needletail_shards", "Shards: one thread each.", UInt64(snapshot.shards.count))
    }

    private mutating func addRows(_ snapshot: NodeSnapshot) {
        var family = ""
        for row in MetricRow.all {
            let name = "\(row.name)"
            let isCounter = row.kind == .counter
            if name != family {
                family = name
                begin(
                    isOpenMetrics || !isCounter ? name : name + "_total", row.kind.rawValue,
                    "\(row.help)", unit: name.hasSuffix("_bytes") ? "bytes" : nil)
            }
            let sample = isCounter ? name + "_total" : name
            let label = row.label.map { "\($0.name)=\"\($0.value)\"" }
            if row.isPerShard {
                for (number, counters) in snapshot.shards.enumerated() {
                    text += "\(sample){shard=\"\(number)\""
                    if let label { text += ",\(label)" }
                    text += "} \(row.value(counters))\n"
                }
            } else {
                text += label.map { "\(sample){\($0)}" } ?? sample
                text += " \(snapshot.sum(row.value))\n"
            }
        }
    }

    // MARK: The format

    private mutating func begin(
        _ family: String, _ type: String, _ help: String, unit: String? = nil
    ) {
        text += "# HELP \(family) \(help)\n# TYPE \(family) \(type)\n"
        if isOpenMetrics, let unit { text += "# UNIT \(family) \(unit)\n" }
    }

    private mutating func gauge(_ name: String, _ help: String, _ value: UInt64) {
        begin(name, "gauge", help, unit: name.hasSuffix("_bytes") ? "bytes" : nil)
        text += "\(name) \(value)\n"
    }

    /// `name` comes without `_total`, as in `MetricRow`.
    private mutating func counter(_ name: String, _ help: String, _ value: UInt64) {
        begin(isOpenMetrics ? name : name + "_total", "counter", help)
        text += "\(name)_total \(value)\n"
    }

    private mutating func histogram(
        _ name: String, _ help: String, _ counts: [UInt64], sumNs: UInt64
    ) {
        begin(name, "histogram", help, unit: "seconds")
        var total: UInt64 = 0
        for (bucket, count) in counts.enumerated() {
            total &+= count
            let bound = DurationBuckets.boundNs(bucket).map { Decimals.seconds(ns: $0) } ?? "+Inf"
            text += "\(name)_bucket{le=\"\(bound)\"} \(total)\n"
        }
        text += "\(name)_sum \(Decimals.seconds(ns: sumNs))\n\(name)_count \(total)\n"
    }

    private func escaped(_ value: String) -> String {
        var text = ""
        for character in value.unicodeScalars {
            switch character {
            case "\\": text += "\\\\"
            case "\"": text += "\\\""
            case "\n": text += "\\n"
            default: text.unicodeScalars.append(character)
            }
        }
        return text
    }
}

/// Writes whole numbers of a small unit as decimals of a larger one. This is exact, where a
/// `Double` would round.
enum Decimals {
    static func seconds(ns: UInt64) -> String { text(ns, places: 9) }
    static func milliseconds(ns: UInt64) -> String { text(ns, places: 6) }

    static func text(_ value: UInt64, places: Int) -> String {
        var digits = String(value)
        if digits.utf8.count <= places {
            digits = String(repeating: "0", count: places + 1 - digits.utf8.count) + digits
        }
        let point = digits.index(digits.endIndex, offsetBy: -places)
        var fraction = digits[point...]
        while fraction.utf8.count > 1, fraction.last == "0" { fraction = fraction.dropLast() }
        return "\(digits[..<point]).\(fraction)"
    }
}
