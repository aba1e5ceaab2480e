import Cluster
import Files
import Keyspace
import Replication
import Storage
import Machine

/// The JSON replies for operators and programs: `/metrics`, `/stats`, `/membership`.
public struct OperationsJSON {
    let snapshot: NodeSnapshot
    private var facts: NodeFacts { snapshot.facts }

    public init(_ snapshot: NodeSnapshot) { self.snapshot = snapshot }

    public var metrics: String {
        let sum = snapshot.sum
        var text = "{\"node_id\":\(quoted(facts.nodeID)),\"key_count\":\(sum(\.keys))"
        text += ",\"wal_size\":\(snapshot.journalBytes),\"timestamp\":\(snapshot.nowMs)"
        text += ",\"version\":\(quoted(facts.version)),\"io_driver\":\(quoted(facts.driver))"
        text += ",\"uptime_seconds\":\(max(0, snapshot.nowMs - facts.startedMs) / 1000)"
        text += ",\"tables\":\(snapshot.tables),\"keyspace_bytes\":\(sum(\.keyspaceBytes))"
        text += ",\"memory\":{\"limit_bytes\":\(snapshot.memoryBytesMax)"
        text += ",\"limit_reached\":\(sum(\.memoryLimitReached) > 0)"
        text += ",\"writes_refused\":\(sum(\.refusedForMemory))"
        text += ",\"unexplained_bytes\":\(snapshot.memory.unexplainedBytes)"
        text += ",\"records_evicted\":\(sum(\.evicted))}"
        text += ",\"tombstones\":\(sum(\.tombstones))"
        text += ",\"requests\":{\"total\":\(sum(\.requests))"
        text += ",\"1xx\":\(sum(\.answers1xx)),\"2xx\":\(sum(\.answers2xx))"
        text += ",\"3xx\":\(sum(\.answers3xx)),\"4xx\":\(sum(\.answers4xx))"
        text += ",\"5xx\":\(sum(\.answers5xx)),\"resp\":\(sum(\.commands))}"
        text += ",\"latency_ms\":\(latency(snapshot.requests, snapshot.averageServiceNs))"
        text += ",\"connections\":{\"open\":\(sum(\.connectionsOpen))"
        text += ",\"accepted\":\(sum(\.connectionsAccepted))"
        text += ",\"refused\":\(sum(\.connectionsRefused)),\"limit\":\(snapshot.connectionsMax)}"
        text += ",\"received_bytes\":\(sum(\.receivedBytes)),\"sent_bytes\":\(sum(\.sentBytes))"
        if let bandwidth = snapshot.bandwidth {
            text += ",\"bandwidth\":{\"sent_bytes\":\(bandwidth.sentBytes)"
            text += ",\"limit_bytes\":\(bandwidth.bytesPerS)}"
        }
        if let quota = snapshot.quota {
            text += ",\"cpu_quota\":{\"cores\":\(quota.cores)"
            text += ",\"used_seconds\":\(Decimals.seconds(ns: quota.usedNs))"
            text += ",\"throttled\":\(quota.throttling.count)"
            text += ",\"throttled_seconds\":\(Decimals.seconds(ns: quota.throttling.ns))}"
        }
        text += ",\"logins\":{\"accepted\":\(sum(\.loginsAccepted))"
        text += ",\"refused\":\(sum(\.loginsRefused)),\"throttled\":\(sum(\.loginsThrottled))"
        text += ",\"turned_away\":\(sum(\.loginsTurnedAway))}"
        text += ",\"streams\":{\"open\":\(sum(\.streamsOpen))"
        text += ",\"opened\":\(sum(\.streamsOpened)),\"closed\":\(sum(\.streamsClosed))"
        text += ",\"reset\":\(sum(\.streamsReset)),\"events\":\(sum(\.eventsPushed))"
        text += ",\"conflated\":\(sum(\.eventsConflated)),\"bytes\":\(sum(\.streamBytes))}"
        text += ",\"push_ms\":\(latency(snapshot.pushes, snapshot.averagePushNs))"
        text += ",\"body_budget\":{\"used_bytes\":\(snapshot.bodyBytes)"
        text += ",\"limit_bytes\":\(snapshot.bodyBytesMax)}"
        text += ",\"client_memory\":{\"used_bytes\":\(snapshot.clientBytes)"
        text += ",\"limit_bytes\":\(snapshot.clientBytesMax)}"
        text += ",\"block_pool\":{\"used_bytes\":\(snapshot.blockPoolUsedBytes)"
        text += ",\"limit_bytes\":\(snapshot.blockPoolBytes * snapshot.shards.count)}"
        text += ",\"log\":{\"written_bytes\":\(sum(\.journalBytes)),\"syncs\":\(sum(\.syncs))"
        text += ",\"trouble\":\(snapshot.diskTrouble.map { quoted("\($0)") } ?? "null")}"
        text += ",\"snapshots\":{\"taken\":\(snapshot.snapshots.taken)"
        text += ",\"failed\":\(snapshot.snapshots.failed),\"bytes\":\(snapshot.snapshots.bytes)"
        text += ",\"records\":\(snapshot.snapshots.records)"
        text += ",\"duration_ms\":\(snapshot.snapshots.durationMs)}"
        text += ",\"files\":{\"stored_bytes\":\(snapshot.files.storedBytes)"
        text +=
            ",\"missing\":\(snapshot.files.missing),\"missing_bytes\":\(snapshot.files.missingBytes)"
        text += ",\"to_hand_over\":\(snapshot.files.foreign)"
        text += ",\"partial\":\(snapshot.files.partials)}"
        if let disk = DiskUsage(of: facts.directory) {
            text += ",\"disk\":{\"used_bytes\":\(disk.usedBytes),\"free_bytes\":\(disk.freeBytes)}"
        }
        if let cluster = snapshot.cluster {
            text += ",\"total_replications\":\(cluster.sent),\"merged\":\(cluster.merged)"
            text += ",\"queue_size\":\(cluster.unstored)"
            text += ",\"successful_replicas\":\(cluster.nodes.filter(\.isAlive).count - 1)"
            text += ",\"failed_replicas\":\(cluster.nodes.filter { !$0.isAlive }.count)"
            text += ",\"average_ack_time_ms\":\(cluster.appends.averageMs)"
            text += ",\"retries_in_progress\":\(cluster.appends.isRetrying ? 1 : 0)"
            let lag = cluster.nodes.map(\.lagMs).max() ?? 0
            text += ",\"max_replication_lag_ms\":\(lag)"
        }
        text += ",\"over_limit\":{\"quota\":\(UserLimit.quota.refusals)"
        text += ",\"rate\":\(UserLimit.rate.refusals)}"
        let rows = Problems.rows(snapshot.problems, node: facts.address)
        text += ",\"problems\":[\(rows.dropLast())]"
        text += ",\"turns\":\(snapshot.turns.reduce(0, &+))"
        text += ",\"shard_messages\":\(sum(\.messages)),\"shard_wakeups\":\(sum(\.wakeUps))"
        text += ",\"shards\":["
        text += snapshot.shards.map {
            "{\"key_count\":\($0.keys),\"requests\":\($0.requests)"
                + ",\"connections\":\($0.connectionsOpen),\"messages\":\($0.messages)}"
        }.joined(separator: ",")
        return text + "]}"
    }

    public var stats: String {
        let nodes = snapshot.cluster?.nodes.count ?? 1
        let alive = snapshot.cluster?.nodes.filter(\.isAlive).count ?? 1
        let keys = snapshot.sum(\.keys)
        let privateKeys = snapshot.sum(\.privateKeys)
        var text = "{\"tables\":\(snapshot.tables),\"total_keys\":\(keys - min(keys, privateKeys))"
        text += ",\"total_requests\":\(snapshot.sum(\.requests)),\"average_latency_ms\":"
        text += Decimals.milliseconds(ns: snapshot.averageServiceNs)
        text += ",\"active_sse_connections\":\(snapshot.sum(\.streamsOpen))"
        text += ",\"cluster\":{\"nodes\":\(nodes),\"alive\":\(alive)"
        text += ",\"node_id\":\(quoted(facts.nodeID)),\"address\":\(quoted(facts.address))"
        return text + ",\"leader\":\(quoted(leader)),\"shards\":\(snapshot.shards.count)}}"
    }

    /// Empty while the cluster has no leader.
    private var leader: String {
        guard let cluster = snapshot.cluster else { return facts.address }
        return cluster.nodes.first { $0.isLeader }?.address ?? ""
    }

    /// A single node is its whole cluster, and the leader.
    public var members: String {
        let all = snapshot.cluster?.nodes.map(\.address) ?? [facts.address]
        return "[" + all.map(quoted).joined(separator: ",") + "]"
    }

    public var membersInDetail: String {
        guard let cluster = snapshot.cluster else { return aloneInDetail }
        let members = cluster.nodes.map { node in
            let isMe = node.nodeID == facts.nodeID
            let health = node.isAlive ? "alive" : "dead"
            let status = isMe && snapshot.isDraining ? "draining" : health
            var text = "\(quoted(node.address)):{\"status\":\"\(status)\""
            text += ",\"last_heartbeat\":\(node.lastHeardMs),\"leader\":\(node.isLeader)"
            text += ",\"node_id\":\(quoted(node.nodeID)),\"lag_ms\":\(node.lagMs)"
            text += ",\"zone\":\(quoted(node.zone))"
            text += ",\"weight\":\(cluster.mapView?.map.weight(of: node.origin) ?? 1)"
            if let map = cluster.mapView?.map {
                text += ",\"groups\":\(map.served(by: node.origin).count)"
            }
            if let rows = node.problems { text += ",\"problems\":[\(rows)]" }
            if isMe, let mapView = cluster.mapView {
                text +=
                    ",\"map\":{\"number\":\(mapView.map.number),\"replicas\":\(mapView.map.replicas)"
                text +=
                    ",\"leaving\":\(mapView.map.groups.count { $0.roles[mapView.me] == .leaves })"
                text +=
                    ",\"moving\":\(mapView.map.unsettled),\"unreachable\":\(mapView.orphans.count)}"
            }
            if isMe {
                let copies = cluster.copies
                text += ",\"copies\":{\"short_groups\":\(copies.shortGroups.count)"
                text += ",\"short_files\":\(copies.shortFiles)"
                text += ",\"stale_engines\":\(copies.staleEngines)"
                text += ",\"counted\":\(copies.isCounted)"
                text += ",\"refusing_groups\":\(copies.refusingGroups.count)}"
                text += ",\"shards\":\(snapshot.shards.count)"
                text += ",\"version\":\(quoted(facts.version))"
                text += ",\"engine\":\"\(cluster.hasEngine ? "connected" : "away")\""
                text += ",\"caught_up\":\(cluster.isCaughtUp)"
            }
            return text + "}"
        }
        return "{" + members.joined(separator: ",") + "}"
    }

    /// A cluster without a map shows the number 0, and all nodes in every group.
    public var map: String {
        guard let cluster = snapshot.cluster, let map = cluster.mapView?.map else {
            let groups = Array(repeating: members, count: Slot.groups).joined(separator: ",")
            return "{\"number\":0,\"replicas\":\(max(1, snapshot.cluster?.nodes.count ?? 1))"
                + ",\"moving\":0,\"groups\":[\(groups)],\"moves\":[]}"
        }
        let addresses = Dictionary(cluster.nodes.map { ($0.origin, quoted($0.address)) }) { $1 }
        func list(_ origins: [Origin]) -> String {
            "[" + origins.compactMap { addresses[$0] }.joined(separator: ",") + "]"
        }
        let groups = map.groups.indices.map { list(map.replicas(of: $0)) }
        let moves = map.groups.enumerated().compactMap { number, group -> String? in
            let gains = group.roles.filter { $0.value == .gains }.keys.sorted()
            let leaves = group.roles.filter { $0.value == .leaves }.keys.sorted()
            if gains.isEmpty, leaves.isEmpty { return nil }
            return "{\"group\":\(number),\"gains\":\(list(gains)),\"leaves\":\(list(leaves))}"
        }
        return "{\"number\":\(map.number),\"replicas\":\(map.replicas),\"moving\":\(map.unsettled)"
            + ",\"groups\":[\(groups.joined(separator: ","))]"
            + ",\"moves\":[\(moves.joined(separator: ","))]}"
    }

    private var aloneInDetail: String {
        let status = snapshot.isDraining ? "draining" : "alive"
        return "{\(quoted(facts.address)):{\"status\":\"\(status)\""
            + ",\"last_heartbeat\":\(snapshot.nowMs),\"shards\":\(snapshot.shards.count)"
            + ",\"leader\":true,\"node_id\":\(quoted(facts.nodeID))"
            + ",\"version\":\(quoted(facts.version))}}"
    }

    private func latency(_ counts: [UInt64], _ averageNs: UInt64) -> String {
        func quantile(_ part: Double) -> String {
            Decimals.milliseconds(ns: DurationBuckets.quantileNs(part, of: counts))
        }
        return "{\"average\":\(Decimals.milliseconds(ns: averageNs))"
            + ",\"p50\":\(quantile(0.5)),\"p90\":\(quantile(0.9)),\"p99\":\(quantile(0.99))"
            + ",\"p999\":\(quantile(0.999))}"
    }

    private func quoted(_ value: String) -> String {
        var text = "\""
        for character in value.unicodeScalars {
            switch character.value {
            case 0x22, 0x5C:
                text += "\\"
                text.unicodeScalars.append(character)
            case ..<0x20: text += " "
            default: text.unicodeScalars.append(character)
            }
        }
        return text + "\""
    }
}
