import Cluster
import Keyspace
import Monitoring
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// `--resp-cluster redirect`: a client of Redis Cluster sends each command to the primary of its
/// key. This holds only for the table `default`, whose slots these clients can compute.
enum Redirects {
    /// For this long after a group has got a new primary, its commands are passed on. Two nodes
    /// with different maps would otherwise send a client back and forth.
    private static var settlingMs: UInt64 { 1000 }

    /// Whether the node presents itself as a part of a Redis Cluster.
    static func redirects(on shard: borrowing Shard) -> Bool {
        guard let mapView = shard.store.mapView, shard.nodeState.options.redirects else {
            return false
        }
        return mapView.map.isSpread(.shared, table: "default".utf8)
    }

    static func isRedirected(_ table: TableNumber, on shard: inout Shard) -> Bool {
        redirects(on: shard) && table == shard.store.tables.number(ofDatabase: 0)
    }

    /// The error MOVED, if the client has to ask another node.
    static func redirection(
        _ slot: SpreadKeys.TableSlot, _ session: RESPSessionID, _ facts: CommandMetadata,
        on shard: inout Shard
    ) -> [UInt8]? {
        guard facts.command != .publish, isRedirected(slot.table, on: &shard),
            let mapView = shard.store.mapView,
            let primary = mapView.firstReplica(of: slot.group), primary != mapView.me
        else { return nil }
        let settling = shard[.redis].settling
        if shard.turn.nowMs < settling.untilMs, settling.groups.has(slot.group) { return nil }
        if shard[.sessions][session].readsLocally, mapView.served.has(slot.group),
            !SpreadCommands.mayWrite(session, facts, on: shard)
        {
            return nil
        }
        guard let node = shard.clusterNodes.first(where: { $0.origin == primary }) else {
            return nil
        }
        let address = ClusterAddress(node.address)
        return RESPText.error("MOVED \(slot.slot) \(address.host):\(address.port)")
    }

    /// Redis redirects a command when it is queued, and EXEC then fails.
    static func redirectQueued(
        _ session: RESPSessionID, _ facts: CommandMetadata, _ words: RESPArguments,
        on shard: inout Shard
    ) -> Monitors.HookVerdict? {
        guard redirects(on: shard), !shard[.sessions][session].isGuest, facts.command != .watch,
            case .slot(let slot) = SpreadKeys.spreadUse(
                facts, words, shard[.sessions][session].context, on: &shard),
            let moved = redirection(slot, session, facts, on: &shard)
        else { return nil }
        Dispatch.breakQueue(session, on: &shard)
        shard[.redis].out.writeEncodedReply(moved.bytes)
        return .isAnswered
    }

    static func noteNewPrimaries(of groups: GroupSet, on shard: inout Shard) {
        let before = shard[.redis].settling
        shard[.redis].settling = (
            shard.turn.nowMs < before.untilMs ? before.groups.union(groups) : groups,
            shard.turn.nowMs + settlingMs
        )
        if redirects(on: shard) { ServerCommands.publishTopology(on: &shard) }
    }

    /// The nodes as CLUSTER SLOTS, SHARDS and NODES show them. Only primaries are named,
    /// because clients expect a node to be either a master or a replica.
    static func masters(on shard: inout Shard) -> [Master] {
        guard redirects(on: shard), let mapView = shard.store.mapView else {
            let facts = shard.nodeState.info
            return [Master(facts.nodeID, facts.address, slots: [0...Slot.count - 1])]
        }
        return shard.clusterNodes.map { node in
            var master = Master(node.nodeID, node.address, slots: [])
            master.isMe = node.isMe
            master.isAlive = node.isAlive
            for group in 0..<Slot.groups
            where mapView.firstReplica(of: group) ?? mapView.map.groups[group].primary
                == node.origin
            {
                master.add(group)
            }
            return master
        }
    }
}

/// A node and its slots, for clients of Redis Cluster.
struct Master {
    let id: String
    let address: ClusterAddress
    var slots: [ClosedRange<Int>]
    var isMe = true
    var isAlive = true

    init(_ nodeID: String, _ address: String, slots: [ClosedRange<Int>]) {
        id = Shard.redisClusterID(of: nodeID)
        self.address = ClusterAddress(address)
        self.slots = slots
    }

    /// Its line in CLUSTER NODES.
    func line(epoch: UInt64) -> String {
        var flags = isAlive ? "master" : "master,fail"
        if isMe { flags = "myself,master" }
        let ranges = slots.map { " \($0.lowerBound)-\($0.upperBound)" }.joined()
        return "\(id) \(address.host):\(address.port)@\(address.port) \(flags) - 0 0 \(epoch) "
            + "\(isAlive ? "connected" : "disconnected")\(ranges)\n"
    }

    fileprivate mutating func add(_ group: Int) {
        var first = group * Slot.slotsPerGroup
        if slots.last?.upperBound == first - 1 { first = slots.removeLast().lowerBound }
        slots.append(first...(group + 1) * Slot.slotsPerGroup - 1)
    }
}
