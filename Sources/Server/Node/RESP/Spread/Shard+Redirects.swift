import Cluster
import Keyspace
import Monitoring
import Replication
import Safety
import Storage
import Wire

/// `--resp-cluster redirect`: a client of Redis Cluster sends each command to the primary of its
/// key. This holds only for the table `default`, whose slots these clients can compute.
extension Shard {
    /// For this long after a group has got a new primary, its commands are passed on. Two nodes
    /// with different maps would otherwise send a client back and forth.
    private static var settlingMs: UInt64 { 1000 }

    /// Whether the node presents itself as a part of a Redis Cluster.
    var redirects: Bool {
        guard let mapView = store.mapView, nodeState.options.redirects else {
            return false
        }
        return mapView.map.isSpread(.shared, table: "default".utf8)
    }

    mutating func isRedirected(_ table: TableNumber) -> Bool {
        redirects && table == store.tables.number(ofDatabase: 0)
    }

    /// The error MOVED, if the client has to ask another node.
    mutating func redirection(
        _ slot: TableSlot, _ session: RESPSessionID, _ facts: CommandFacts
    ) -> [UInt8]? {
        guard facts.command != .publish, isRedirected(slot.table), let mapView = store.mapView,
            let primary = mapView.firstReplica(of: slot.group), primary != mapView.me
        else { return nil }
        let settling = resp.settling
        if turn.nowMs < settling.untilMs, settling.groups.has(slot.group) { return nil }
        if sessions[session].readsLocally, mapView.served.has(slot.group),
            !mayWrite(session, facts)
        {
            return nil
        }
        guard let node = clusterNodes.first(where: { $0.origin == primary }) else { return nil }
        let address = ClusterAddress(node.address)
        return RESPText.error("MOVED \(slot.slot) \(address.host):\(address.port)")
    }

    /// Redis redirects a command when it is queued, and EXEC then fails.
    mutating func redirectQueued(
        _ session: RESPSessionID, _ facts: CommandFacts, _ words: RESPWords
    ) -> HookVerdict? {
        guard redirects, !sessions[session].isGuest, facts.command != .watch,
            case .slot(let slot) = spreadUse(facts, words, sessions[session].context),
            let moved = redirection(slot, session, facts)
        else { return nil }
        breakQueue(session)
        resp.out.add(reply: moved.bytes)
        return .isAnswered
    }

    mutating func noteNewPrimaries(of groups: GroupSet) {
        let before = resp.settling
        resp.settling = (
            turn.nowMs < before.untilMs ? before.groups.union(groups) : groups,
            turn.nowMs + Self.settlingMs
        )
        if redirects { publishTopology() }
    }

    /// The nodes as CLUSTER SLOTS, SHARDS and NODES show them. Only primaries are named,
    /// because clients expect a node to be either a master or a replica.
    var masters: [Master] {
        mutating get {
            guard redirects, let mapView = store.mapView else {
                let facts = nodeState.facts
                return [Master(facts.nodeID, facts.address, slots: [0...Slot.count - 1])]
            }
            return clusterNodes.map { node in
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
}

/// A node and its slots, for clients of Redis Cluster.
struct Master {
    let id: String
    let address: ClusterAddress
    var slots: [ClosedRange<Int>]
    var isMe = true
    var isAlive = true

    init(_ nodeID: String, _ address: String, slots: [ClosedRange<Int>]) {
        id = Shard.clusterID(nodeID)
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
