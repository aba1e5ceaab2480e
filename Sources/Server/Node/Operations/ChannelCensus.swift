import Cluster
import Keyspace
import Machine
import Pusher
import Replication
import Storage

/// Counts one shard's subscriptions to Pusher's channels, and lists the members in its records.
private struct ChannelCensus: ShardJob {
    /// The connections or records of one step.
    private static let stepsMax = 64

    let query: Census.Query
    var walks: [PrefixWalk]
    var nextConnection = 0
    var census = Census()

    mutating func step(on shard: inout Shard) -> JobStep<Census> {
        if census.isCut { return .done(census) }
        if var walk = walks.popLast() {
            // The records of a group that has left are no longer kept up to date.
            let groups = shard.store.isSpread(walk.table) ? shard.store.mapView?.served : nil
            let isServed = unsafe shard.store.filter(groups, in: walk.table)
            unsafe walk.advance(in: &shard.store, steps: Self.stepsMax) {
                if unsafe isServed($0) { census.add(unsafe ChannelKey(Array($0.key))) }
            }
            if !walk.isAtEnd { walks.append(walk) }
            return .more
        }
        let numbers = shard.transport.connectionNumbers.dropFirst(nextConnection).prefix(
            Self.stepsMax)
        guard query.subscriptions, !numbers.isEmpty else { return .done(census) }
        nextConnection += numbers.count
        for connection in numbers.map({ shard.transport.connection($0) })
        where connection.state == .open {
            for channel in shard.http.pusherConnection(of: connection)?.client.channels ?? []
            where query.covers(channel) {
                census.add(1, to: channel)
            }
        }
        return .more
    }
}

extension Shard {
    /// Asks all living nodes. `then` gets nil if one of them fails.
    mutating func takeCensus(_ query: Census.Query, then: @escaping (inout Shard, Census?) -> Void)
    {
        let others = clusterNodes.filter { $0.isAlive && !$0.isMe }
        var parts: [Census?] = []
        let add = { (shard: inout Shard, part: Census?) in
            parts.append(part)
            guard parts.count > others.count else { return }
            let answers = parts.compactMap(\.self)
            then(&shard, answers.count == parts.count ? Census(joining: answers) : nil)
        }
        for node in others {
            call(node.origin, shard: number, kind: .channels, query.packed) { shard, result in
                switch result {
                case .success(let bytes): add(&shard, Census(packed: bytes))
                // The node is starting or stopping, so it has no clients.
                case .failure(.refused): add(&shard, Census())
                case .failure: add(&shard, nil)
                }
            }
        }
        takeOwnCensus(query, then: add)
    }

    mutating func serveChannelCensus(_ flow: Flow, _ request: [UInt8]) {
        var read = Unpacker(request)
        let query = Census.Query(from: &read)
        guard read.isWhole else { return close(flow) }
        takeOwnCensus(query) { shard, census in
            shard.send(census.packed, on: flow)
            shard.close(flow)
        }
    }

    private mutating func takeOwnCensus(
        _ query: Census.Query, then: @escaping (inout Shard, Census) -> Void
    ) {
        var walks: [PrefixWalk] = []
        // A node that has just returned still has the members that left meanwhile.
        if !isCatchingUp,
            let table = unsafe ChannelKey.table.withUnsafeBytes({
                unsafe store.table($0.bytes, adding: false)
            })
        {
            walks = query.memberPrefixes.map { PrefixWalk(table, prefix: $0) }
        }
        runOnAllShards(ChannelCensus(query: query, walks: walks)) { then(&$0, Census(joining: $1)) }
    }
}
