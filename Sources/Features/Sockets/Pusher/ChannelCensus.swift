import Cluster
import Keyspace
import Pusher
import Replication
import Safety
import ShardRuntime
import Storage

/// Counts one shard's subscriptions to Pusher's channels, and lists the members in its records.
struct ChannelCensus: ShardJob {
    /// The connections or records of one step.
    private static let stepsMax = 64

    private let query: Census.Query
    private var walks: [PrefixWalk] = []
    private var nextConnection = 0
    private var census = Census()

    private init(_ query: Census.Query, on shard: inout Shard) {
        self.query = query
        // A node that has just returned still has the members that left meanwhile.
        let name = ChannelKey.table
        guard !shard.isCatchingUp, let table = shard.store.table(name.bytes, adding: false) else {
            return
        }
        walks = query.memberPrefixes.map { PrefixWalk(table, prefix: $0) }
    }

    mutating func step(on shard: inout Shard) -> JobStep<Census> {
        if census.isTruncated { return .done(census) }
        if var walk = walks.popLast() {
            // The records of a group that has left are no longer kept up to date.
            let groups = shard.store.isSpread(walk.table) ? shard.store.mapView?.served : nil
            let records = walk.copyRecords(
                in: &shard.store, steps: Self.stepsMax, groups: groups, withValues: false)
            for record in records { census.addMember(ChannelKey(record.key)) }
            if !walk.isAtEnd { walks.append(walk) }
            return .more
        }
        let numbers = shard.transport.connectionNumbers.dropFirst(nextConnection).prefix(
            Self.stepsMax)
        guard query.subscriptions, !numbers.isEmpty else { return .done(census) }
        nextConnection += numbers.count
        for connection in numbers.map({ shard.transport.connection($0) })
        where connection.isOpen {
            let session = shard.handler(of: connection) as? WebSocketSession
            for channel in session?.pusher?.channels ?? []
            where query.covers(channel) {
                census.addSubscriptions(1, to: channel)
            }
        }
        return .more
    }

    /// Asks all living nodes. `then` gets nil if one of them fails.
    static func countInCluster(
        _ query: Census.Query, on shard: inout Shard, then: @escaping (inout Shard, Census?) -> Void
    ) {
        let others = shard.clusterNodes.filter { $0.isAlive && !$0.isMe }
        var parts: [Census?] = []
        let add = { (shard: inout Shard, part: Census?) in
            parts.append(part)
            guard parts.count > others.count else { return }
            let replies = parts.compactMap(\.self)
            then(&shard, replies.count == parts.count ? Census(joining: replies) : nil)
        }
        for node in others {
            shard.callPeer(
                node.origin, shard: shard.shardIndex, kind: .channels, request: query.packed
            ) {
                shard, result in
                switch result {
                case .success(let bytes): add(&shard, Census(packed: bytes))
                // The node is starting or stopping, so it has no clients.
                case .failure(.refused): add(&shard, Census())
                case .failure: add(&shard, nil)
                }
            }
        }
        shard.runOnAllShards(ChannelCensus(query, on: &shard)) { add(&$0, Census(joining: $1)) }
    }

    static func servePeerQuery(_ flow: Flow, request: [UInt8], on shard: inout Shard) {
        var unpacker = Unpacker(request)
        let query = Census.Query(from: &unpacker)
        guard unpacker.isValid else { return shard.closeFlow(flow) }
        shard.runOnAllShards(ChannelCensus(query, on: &shard)) { shard, parts in
            shard.sendFlowMessage(Census(joining: parts).packed, on: flow)
            shard.closeFlow(flow)
        }
    }

}
