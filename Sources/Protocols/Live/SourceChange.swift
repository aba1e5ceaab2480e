import Cluster
import Keyspace
import Safety
import ShardRuntime
import Storage

/// Tells one shard's subscribers that some groups have another source from now on.
final class SourceChange {
    /// The tables that it concerns.
    enum Tables {
        case spread(under: Placement?)
        /// This one has begun or ceased to be spread.
        case table(TableNumber)
    }

    /// How many connections one turn examines.
    private static let connectionsPerTurn: UInt32 = 1024

    private let groups: GroupSet
    private let tables: Tables
    /// The shard that publishes the groups' events.
    private let publisher: Int
    private var nextConnection: UInt32 = 0

    fileprivate init(of groups: GroupSet, for tables: Tables, from publisher: Int) {
        self.groups = groups
        self.tables = tables
        self.publisher = publisher
    }

    /// Restarts the streams that have got something from the former source. False: it must go on in
    /// the next turn, before any later event.
    @inline(never)
    func restartStreams(budget: inout Int, on shard: inout Shard) -> Bool {
        let first = nextConnection
        for index in shard.transport.connectionNumbers.dropFirst(Int(first)) {
            nextConnection = index
            guard budget > 0, index - first < Self.connectionsPerTurn else { return false }
            let connection = shard.transport.connection(index)
            guard case .events(let stream) = connection.stream, connection.state == .open else {
                continue
            }
            let needsRestart = shard[.subscribers].streams.subscriptions(of: stream).contains {
                affects($0, of: &shard.states[.subscribers], in: &shard.storage.store)
            }
            guard needsRestart else { continue }
            SlowSubscribers.restart(stream, keepsMessages: true, on: &shard)
            CatchUps.sendRequests(for: stream, on: &shard)
            budget -= 1
        }
        return true
    }

    private func affects(
        _ subscription: SubscriptionID, of subscribers: inout Subscribers, in store: inout Store
    ) -> Bool {
        let topic = subscribers.streams.topics.topic(of: subscription)
        let groups = topic.groups(in: &store).intersection(groups)
        guard !groups.isEmpty else { return false }
        if case .table(let table) = tables { return topic.table == table }
        guard case .spread(let map?) = tables,
            unsafe map.isSpread(store.space(of: topic.table), table: store.tableName(topic.table))
        else { return false }
        let state = subscribers.streams.topics[subscription].state
        guard !state.isLive, state.missing == .records else { return true }
        // A request that is under way goes to the new source.
        guard let part = subscribers.streams.catchUps[subscription]?.parts[publisher] else {
            return false
        }
        return part.listPosition?.hasBegunListing(groups)
            ?? (part.state == .live || !part.after.isEmpty)
    }
}

extension Publisher<EventPage> {
    /// Tells every shard, in order with the events.
    mutating func announceNewSource(
        of groups: GroupSet, for tables: SourceChange.Tables, in store: inout Store
    ) {
        guard !store.events.interest.isEmpty else { return }
        for index in 0..<store.shardCount {
            let change = SourceChange(of: groups, for: tables, from: store.shard)
            enqueue(EventPage(announcing: change, in: store), for: index, in: &store)
        }
    }
}

extension Topic {
    /// The groups that can have keys of the topic. A prefix with a whole hash tag has only one.
    func groups(in store: inout Store) -> GroupSet {
        let tail = key.drop { $0 != UInt8(ascii: "{") }
        let end = tail.firstIndex(of: UInt8(ascii: "}"))
        guard isKey || end ?? 0 > tail.startIndex + 1 else { return .all }
        return GroupSet(group: store.group(of: key.bytes, in: table))
    }
}
