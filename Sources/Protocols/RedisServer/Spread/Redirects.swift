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
    /// Whether the node presents itself as a part of a Redis Cluster.
    static func isEnabled(on shard: borrowing Shard) -> Bool {
        guard let mapView = shard.store.mapView, shard.nodeState.options.redirects else {
            return false
        }
        return mapView.map.isSpread(.shared, table: "default".utf8)
    }

    static func usesRedirects(for table: TableNumber, on shard: inout Shard) -> Bool {
        isEnabled(on: shard) && table == shard.store.tables.number(ofDatabase: 0)
    }

    /// The error MOVED, if the client has to ask another node.
    static func movedError(
        for slot: TableSlot, session: RESPSessionID, metadata: CommandMetadata,
        on shard: inout Shard
    ) -> [UInt8]? {
        guard metadata.command != .publish, usesRedirects(for: slot.table, on: &shard),
            let mapView = shard.store.mapView,
            let primary = mapView.firstReplica(of: slot.group), primary != mapView.me
        else { return nil }
        if shard[.redis].spread.hasJustMoved(group: slot.group, at: shard.turn.nowMs) { return nil }
        if shard[.redis].sessions[session].readsLocally, mapView.served.has(slot.group),
            !shard[.redis].sessions[session].multi.mayWrite(metadata)
        {
            return nil
        }
        guard let node = shard.clusterNodes.first(where: { $0.origin == primary }) else {
            return nil
        }
        let address = ClusterAddress(node.address)
        return RESPText.error("MOVED \(slot.slot) \(address.host):\(address.port)")
    }

    /// The nodes as CLUSTER SLOTS, SHARDS and NODES show them. Only primaries are named,
    /// because clients expect a node to be either a master or a replica.
    static func masters(on shard: inout Shard) -> [Master] {
        guard isEnabled(on: shard), let mapView = shard.store.mapView else {
            let nodeInfo = shard.nodeState.info
            return [Master(nodeInfo.nodeID, nodeInfo.address, slots: [0...Slot.count - 1])]
        }
        return shard.clusterNodes.map { node in
            var master = Master(
                node.nodeID, node.address, slots: [], isMe: node.isMe, isAlive: node.isAlive)
            for group in 0..<Slot.groups
            where mapView.firstReplica(of: group) ?? mapView.map.groups[group].primary
                == node.origin
            {
                master.addSlots(ofGroup: group)
            }
            return master
        }
    }
}

/// A node and its slots, for clients of Redis Cluster.
struct Master {
    let id: String
    let address: ClusterAddress
    private(set) var slots: [ClosedRange<Int>]
    let isMe: Bool
    let isAlive: Bool

    init(
        _ nodeID: String, _ address: String, slots: [ClosedRange<Int>], isMe: Bool = true,
        isAlive: Bool = true
    ) {
        id = Shard.redisClusterID(of: nodeID)
        self.address = ClusterAddress(address)
        self.slots = slots
        self.isMe = isMe
        self.isAlive = isAlive
    }

    /// Its line in CLUSTER NODES.
    func clusterNodesLine(epoch: UInt64) -> String {
        var flags = isAlive ? "master" : "master,fail"
        if isMe { flags = "myself,master" }
        let ranges = slots.map { " \($0.lowerBound)-\($0.upperBound)" }.joined()
        return "\(id) \(address.host):\(address.port)@\(address.port) \(flags) - 0 0 \(epoch) "
            + "\(isAlive ? "connected" : "disconnected")\(ranges)\n"
    }

    fileprivate mutating func addSlots(ofGroup group: Int) {
        var first = group * Slot.slotsPerGroup
        if slots.last?.upperBound == first - 1 { first = slots.removeLast().lowerBound }
        slots.append(first...(group + 1) * Slot.slotsPerGroup - 1)
    }
}
