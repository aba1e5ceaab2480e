import Cluster
import Files
import Keyspace
import Replication
import Storage
import Machine
import Wire

/// The JSON replies for operators and programs: `/metrics`, `/stats`, `/membership`.
public struct OperationsJSON {
    let snapshot: NodeSnapshot
    private var nodeInfo: NodeInfo { snapshot.nodeInfo }

    public init(_ snapshot: NodeSnapshot) { self.snapshot = snapshot }

    public var metrics: String {
        let sum = snapshot.sum
        let problems = Problems.jsonRows(snapshot.problems, node: nodeInfo.address)
        let shards = snapshot.shards.map {
            JSONText([
                "key_count": $0.keys, "requests": $0.requests, "connections": $0.connectionsOpen,
                "messages": $0.messages,
            ])
        }
        let turns: UInt64 = snapshot.turns.reduce(0, &+)
        let rest = JSONText([
            "over_limit": JSONText([
                "quota": UserLimit.quota.refusals, "rate": UserLimit.rate.refusals,
            ]),
            "problems": JSONText(unchecked: "[\(problems.dropLast())]"), "turns": turns,
            "shard_messages": sum(\.messages), "shard_wakeups": sum(\.wakeUps), "shards": shards,
        ])
        return node.addingFields(of: traffic).addingFields(of: storage).addingFields(
            of: replication
        ).addingFields(of: rest).description
    }

    private var node: JSONText {
        let sum = snapshot.sum
        let uptimeS = max(0, snapshot.nowMs - nodeInfo.startedMs) / 1000
        return JSONText([
            "node_id": nodeInfo.nodeID, "key_count": sum(\.keys), "wal_size": snapshot.journalBytes,
            "timestamp": snapshot.nowMs, "version": nodeInfo.version, "io_backend": nodeInfo.driver,
            "uptime_seconds": uptimeS, "tables": snapshot.tables,
            "data_bytes": sum(\.keyspaceBytes),
            "memory": JSONText([
                "limit_bytes": snapshot.memoryBytesMax,
                "limit_reached": sum(\.memoryLimitReached) > 0,
                "writes_refused": sum(\.refusedForMemory),
                "unexplained_bytes": snapshot.memory.unexplainedBytes,
                "records_evicted": sum(\.evicted),
            ]),
            "tombstones": sum(\.tombstones),
        ])
    }

    private var traffic: JSONText {
        let sum = snapshot.sum
        let quota = snapshot.quota.map {
            JSONText([
                "cores": JSONText(unchecked: $0.cores),
                "used_seconds": JSONText(unchecked: Decimals.seconds(ns: $0.usedNs)),
                "throttled": $0.throttling.count,
                "throttled_seconds": JSONText(unchecked: Decimals.seconds(ns: $0.throttling.ns)),
            ])
        }
        return JSONText([
            "requests": JSONText([
                "total": sum(\.requests), "1xx": sum(\.replies1xx), "2xx": sum(\.replies2xx),
                "3xx": sum(\.replies3xx), "4xx": sum(\.replies4xx), "5xx": sum(\.replies5xx),
                "resp": sum(\.commands),
            ]),
            "latency_ms": latencyJSON(
                counts: snapshot.requests, averageNs: snapshot.averageServiceNs),
            "connections": JSONText([
                "open": sum(\.connectionsOpen), "accepted": sum(\.connectionsAccepted),
                "refused": sum(\.connectionsRefused), "limit": snapshot.connectionsMax,
            ]),
            "received_bytes": sum(\.receivedBytes), "sent_bytes": sum(\.sentBytes),
            "bandwidth": snapshot.bandwidth.map {
                JSONText(["sent_bytes": $0.sentBytes, "limit_bytes": $0.bytesPerS])
            },
            "cpu_quota": quota,
            "logins": JSONText([
                "accepted": sum(\.loginsAccepted), "refused": sum(\.loginsRefused),
                "throttled": sum(\.loginsThrottled), "turned_away": sum(\.loginsTurnedAway),
            ]),
            "subscribers": JSONText([
                "open": sum(\.streamsOpen), "opened": sum(\.streamsOpened),
                "closed": sum(\.streamsClosed), "reset": sum(\.streamsReset),
                "events": sum(\.eventsPushed), "conflated": sum(\.eventsConflated),
                "bytes": sum(\.streamBytes),
            ]),
            "push_ms": latencyJSON(counts: snapshot.pushes, averageNs: snapshot.averagePushNs),
        ])
    }

    private var storage: JSONText {
        func budgetJSON(used: some JSONWritable, limit: some JSONWritable) -> JSONText {
            JSONText(["used_bytes": used, "limit_bytes": limit])
        }
        let (snapshots, files) = (snapshot.snapshots, snapshot.files)
        let poolBytes = snapshot.blockPoolBytes * snapshot.shards.count
        return JSONText([
            "body_budget": budgetJSON(used: snapshot.bodyBytes, limit: snapshot.bodyBytesMax),
            "client_memory": budgetJSON(used: snapshot.clientBytes, limit: snapshot.clientBytesMax),
            "block_pool": budgetJSON(used: snapshot.blockPoolUsedBytes, limit: poolBytes),
            "journal": JSONText([
                "written_bytes": snapshot.sum(\.journalBytes), "syncs": snapshot.sum(\.syncs),
                "error": JSONText(value: snapshot.diskTrouble.map { "\($0)" }),
            ]),
            "snapshots": JSONText([
                "taken": snapshots.taken, "failed": snapshots.failed, "bytes": snapshots.bytes,
                "records": snapshots.records, "duration_ms": snapshots.durationMs,
            ]),
            "files": JSONText([
                "stored_bytes": files.storedBytes, "missing": files.missing,
                "missing_bytes": files.missingBytes, "to_hand_over": files.foreign,
                "partial": files.partials,
            ]),
            "disk": DiskUsage(of: nodeInfo.directory).map {
                JSONText(["used_bytes": $0.usedBytes, "free_bytes": $0.freeBytes])
            },
        ])
    }

    private var replication: JSONText? {
        guard let cluster = snapshot.cluster else { return nil }
        let alive = cluster.nodes.count(where: \.isAlive)
        let lagMs = cluster.nodes.map(\.lagMs).max() ?? 0
        let strongLog = cluster.strongLog
        return JSONText([
            "total_replications": cluster.sent, "merged": cluster.merged,
            "queue_size": cluster.unstored, "successful_replicas": alive - 1,
            "failed_replicas": cluster.nodes.count - alive,
            "average_ack_time_ms": cluster.appends.averageMs,
            "retries_in_progress": cluster.appends.isRetrying ? 1 : 0,
            "max_replication_lag_ms": lagMs,
            "strong_log": JSONText([
                "rounds": strongLog.rounds, "writes": strongLog.writes, "bytes": strongLog.bytes,
                "repeated_drafts": strongLog.repeatedDrafts, "fences": strongLog.fences,
            ]),
        ])
    }

    public var stats: String {
        let nodes = snapshot.cluster?.nodes.count ?? 1
        let alive = snapshot.cluster?.nodes.filter(\.isAlive).count ?? 1
        let keys = snapshot.sum(\.keys)
        let sharedKeys = keys - min(keys, snapshot.sum(\.privateKeys))
        return JSONText([
            "tables": snapshot.tables, "total_keys": sharedKeys,
            "total_requests": snapshot.sum(\.requests),
            "average_latency_ms": milliseconds(ns: snapshot.averageServiceNs),
            "active_sse_connections": snapshot.sum(\.streamsOpen),
            "cluster": JSONText([
                "nodes": nodes, "alive": alive, "node_id": nodeInfo.nodeID,
                "address": nodeInfo.address,
                "leader": leader, "shards": snapshot.shards.count,
            ]),
        ]).description
    }

    /// Empty while the cluster has no leader.
    private var leader: String {
        guard let cluster = snapshot.cluster else { return nodeInfo.address }
        return cluster.nodes.first { $0.isLeader }?.address ?? ""
    }

    /// A single node is its whole cluster, and the leader.
    private var addresses: [String] { snapshot.cluster?.nodes.map(\.address) ?? [nodeInfo.address] }

    public var members: String { JSONText(value: addresses).description }

    public var membersInDetail: String {
        guard let cluster = snapshot.cluster else { return aloneInDetail }
        let map = cluster.mapView?.map
        let members = cluster.nodes.map { node in
            let isMe = node.nodeID == nodeInfo.nodeID
            let health = node.isAlive ? "alive" : "dead"
            let status = isMe && snapshot.isDraining ? "draining" : health
            let weight = map?.weight(of: node.origin) ?? 1
            let details = JSONText([
                "status": status, "last_heartbeat": node.lastSeenMs, "leader": node.isLeader,
                "node_id": node.nodeID, "lag_ms": node.lagMs, "zone": node.zone, "weight": weight,
                "groups": map?.groups(servedBy: node.origin).count,
                "problems": node.problems.map { JSONText(unchecked: "[\($0)]") },
            ])
            return (Array(node.address.utf8), details.addingFields(of: isMe ? ownDetails : nil))
        }
        return JSONText(fields: members).description
    }

    /// The fields that a node knows only about itself.
    private var ownDetails: JSONText? {
        guard let cluster = snapshot.cluster else { return nil }
        let map = cluster.mapView.map { view in
            let leaving = view.map.groups.count { $0.roles[view.me] == .leaves }
            return JSONText([
                "number": view.map.number, "replicas": view.map.replicas, "leaving": leaving,
                "moving": view.map.unsettled, "unreachable": view.orphans.count,
            ])
        }
        let copies = cluster.copies
        return JSONText([
            "map": map,
            "copies": JSONText([
                "short_groups": copies.shortGroups.count, "short_files": copies.shortFiles,
                "stale_nats": copies.staleEngines, "counted": copies.isCounted,
                "refusing_groups": copies.refusingGroups.count,
            ]),
            "shards": snapshot.shards.count, "version": nodeInfo.version,
            "engine": cluster.hasEngine ? "connected" : "disconnected",
            "caught_up": cluster.isCaughtUp,
        ])
    }

    /// A cluster without a map shows the number 0, and all nodes in every group.
    public var map: String {
        guard let cluster = snapshot.cluster, let map = cluster.mapView?.map else {
            let groups = Array(repeating: JSONText(value: addresses), count: Slot.groups)
            return JSONText([
                "number": 0, "replicas": max(1, addresses.count), "moving": 0, "groups": groups,
                "moves": [JSONText](),
            ]).description
        }
        let addresses = Dictionary(cluster.nodes.map { ($0.origin, $0.address) }) { $1 }
        func addressList(of origins: [Origin]) -> [String] { origins.compactMap { addresses[$0] } }
        let groups = map.groups.indices.map { addressList(of: map.replicas(of: $0)) }
        let moves = map.groups.enumerated().compactMap { index, group -> JSONText? in
            let gains = group.roles.filter { $0.value == .gains }.keys.sorted()
            let leaves = group.roles.filter { $0.value == .leaves }.keys.sorted()
            if gains.isEmpty, leaves.isEmpty { return nil }
            return JSONText([
                "group": index, "gains": addressList(of: gains), "leaves": addressList(of: leaves),
            ])
        }
        return JSONText([
            "number": map.number, "replicas": map.replicas, "moving": map.unsettled,
            "groups": groups, "moves": moves,
        ]).description
    }

    private var aloneInDetail: String {
        let details = JSONText([
            "status": snapshot.isDraining ? "draining" : "alive", "last_heartbeat": snapshot.nowMs,
            "shards": snapshot.shards.count, "leader": true, "node_id": nodeInfo.nodeID,
            "version": nodeInfo.version,
        ])
        return JSONText(fields: [(Array(nodeInfo.address.utf8), details)]).description
    }

    private func latencyJSON(counts: [UInt64], averageNs: UInt64) -> JSONText {
        func quantile(_ part: Double) -> JSONText {
            milliseconds(ns: DurationBuckets.quantileNs(part, of: counts))
        }
        return JSONText([
            "average": milliseconds(ns: averageNs), "p50": quantile(0.5), "p90": quantile(0.9),
            "p99": quantile(0.99), "p999": quantile(0.999),
        ])
    }

    private func milliseconds(ns: UInt64) -> JSONText {
        JSONText(unchecked: Decimals.milliseconds(ns: ns))
    }
}
