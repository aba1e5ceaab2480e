public import Keyspace
public import Safety
public import ShardRuntime
import Storage

/// Streams whose clients add and remove topics.
public enum StreamTopics {
    /// How many topics a stream has.
    public static func subscriptionCount(of stream: SubscriberID, on shard: borrowing Shard) -> Int
    {
        Int(shard[.subscribers][stream].subscriptionCount)
    }

    /// The number of a table that exists, or that a subscription waits for.
    public static func subscribedTable(_ name: RawSpan, on shard: inout Shard) -> TableNumber? {
        shard.store.registry.number(includingAwaited: name, updating: &shard.store.tables)
    }

    /// How many of this shard's streams and WebSockets subscribe to anything in each table.
    public static func countSubscribersByTable(on shard: inout Shard) -> [TableNumber: Int] {
        var counts: [TableNumber: (listeners: Int, last: UInt32?)] = [:]
        for index in shard.transport.connectionNumbers
        where shard.transport.connection(index).state == .open {
            guard case .events(let stream) = shard.transport.connection(index).stream else {
                continue
            }
            shard[.subscribers].forEachTopic(of: stream) { topic in
                let (listeners, last) = counts[topic.table] ?? (0, nil)
                if last != index { counts[topic.table] = (listeners + 1, index) }
            }
        }
        return counts.mapValues(\.listeners)
    }

    /// Adds all of these topics to an open stream, or none. `startStream` or `askNext` must follow.
    public static func addTopics(
        _ wanted: [Streams.Wanted], to stream: SubscriberID, _ listener: Streams.Listener,
        on shard: inout Shard
    ) -> Bool {
        if listener.needsToken { shard[.subscribers][stream].flags.insert(.needsToken) }
        let resume = Streams.resumption(stream, listener, on: &shard)
        let skipsInitial = listener.skipsInitial && listener.lastID == nil && !listener.hasForeignID
        var made = 0
        for topic in wanted {
            guard Streams.listen(stream, topic, resume, skipsInitial: skipsInitial, on: &shard)
            else {
                for topic in wanted[..<made] { _ = removeTopic(topic, from: stream, on: &shard) }
                return false
            }
            made += 1
        }
        return true
    }

    /// Ends a stream's subscription to a topic. False: it has none.
    public static func removeTopic(
        _ topic: Streams.Wanted, from stream: SubscriberID, on shard: inout Shard
    ) -> Bool {
        var previous = SubscriptionID.null
        var subscription = shard[.subscribers][stream].firstSubscription
        while subscription != .null {
            let next = shard[.subscribers].topics[subscription].nextOfStream
            guard isAbout(subscription, topic, on: &shard) else {
                previous = subscription
                subscription = next
                continue
            }
            if previous == .null {
                shard[.subscribers][stream].firstSubscription = next
            } else {
                shard[.subscribers].topics[previous].nextOfStream = next
            }
            forget(subscription, stream, on: &shard)
            return true
        }
        return false
    }

    private static func isAbout(
        _ subscription: SubscriptionID, _ topic: Streams.Wanted, on shard: inout Shard
    ) -> Bool {
        let known = shard[.subscribers].topics.topic(of: subscription)
        return known.table == topic.table && known.isKey == topic.isKey && known.key == topic.key
    }

    /// Drops a subscription. Answers to its pending requests will be ignored.
    private static func forget(
        _ subscription: SubscriptionID, _ stream: SubscriberID, on shard: inout Shard
    ) {
        let state = shard[.subscribers].topics[subscription].state
        if !state.isLive {
            var asked: UInt16 = state.isAsked ? 1 : 0
            if let catchUp = shard[.subscribers].catchUps[subscription] {
                asked = catchUp.askedCount
            }
            shard[.subscribers][stream].asked -= min(asked, shard[.subscribers][stream].asked)
            shard[.subscribers][stream].pending -= 1
            if shard[.subscribers][stream].pending == 0 {
                shard[.subscribers][stream].flags.insert(.isCurrent)
            }
            shard[.subscribers].topics[subscription].state = .live
        }
        shard[.subscribers][stream].logs?.remove(shard[.subscribers].topics.topic(of: subscription))
        Streams.endListening(subscription, on: &shard)
    }
}
