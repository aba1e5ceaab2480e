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
    public static func subscribedTable(named name: RawSpan, on shard: inout Shard) -> TableNumber? {
        shard.store.catalog.number(includingAwaited: name)
    }

    /// How many of this shard's streams and WebSockets subscribe to anything in each table.
    public static func countSubscribersByTable(on shard: inout Shard) -> [TableNumber: Int] {
        var counts: [TableNumber: (subscribers: Int, last: UInt32?)] = [:]
        for index in shard.transport.connectionNumbers
        where shard.transport.connection(index).state == .open {
            guard case .events(let stream) = shard.transport.connection(index).stream else {
                continue
            }
            shard[.subscribers].forEachTopic(of: stream) { topic in
                let (subscribers, last) = counts[topic.table] ?? (0, nil)
                if last != index { counts[topic.table] = (subscribers + 1, index) }
            }
        }
        return counts.mapValues(\.subscribers)
    }

    /// Adds all of these topics to an open stream, or none. `startStream` or `sendRequests` must
    /// follow.
    public static func addTopics(
        _ topics: [Streams.RequestedTopic], to stream: SubscriberID,
        options: Streams.SubscriberOptions, on shard: inout Shard
    ) -> Bool {
        if options.needsToken { shard[.subscribers][stream].flags.insert(.needsToken) }
        let resume = Streams.replayPositions(for: stream, options: options, on: &shard)
        let skipsInitial = options.skipsInitial && options.lastID == nil && !options.hasInvalidID
        var addedCount = 0
        for topic in topics {
            guard
                Streams.subscribe(
                    stream, to: topic, resumingAt: resume, skipsInitial: skipsInitial, on: &shard)
            else {
                for topic in topics[..<addedCount] {
                    _ = removeTopic(topic, from: stream, on: &shard)
                }
                return false
            }
            addedCount += 1
        }
        return true
    }

    /// Ends a stream's subscription to a topic. False: it has none.
    public static func removeTopic(
        _ topic: Streams.RequestedTopic, from stream: SubscriberID, on shard: inout Shard
    ) -> Bool {
        var previous = SubscriptionID.null
        var subscription = shard[.subscribers][stream].firstSubscription
        while subscription != .null {
            let next = shard[.subscribers].topics[subscription].nextOfStream
            guard isSubscription(subscription, to: topic, on: &shard) else {
                previous = subscription
                subscription = next
                continue
            }
            if previous == .null {
                shard[.subscribers][stream].firstSubscription = next
            } else {
                shard[.subscribers].topics[previous].nextOfStream = next
            }
            dropSubscription(subscription, of: stream, on: &shard)
            return true
        }
        return false
    }

    private static func isSubscription(
        _ subscription: SubscriptionID, to topic: Streams.RequestedTopic, on shard: inout Shard
    ) -> Bool {
        let known = shard[.subscribers].topics.topic(of: subscription)
        return known.table == topic.table && known.isKey == topic.isKey && known.key == topic.key
    }

    /// Drops a subscription. Replies to its pending requests will be ignored.
    private static func dropSubscription(
        _ subscription: SubscriptionID, of stream: SubscriberID, on shard: inout Shard
    ) {
        let state = shard[.subscribers].topics[subscription].state
        if !state.isLive {
            var inFlight: UInt16 = state.isRequested ? 1 : 0
            if let catchUp = shard[.subscribers].catchUps[subscription] {
                inFlight = catchUp.requestsInFlight
            }
            shard[.subscribers][stream].requestsInFlight -= min(
                inFlight, shard[.subscribers][stream].requestsInFlight)
            shard[.subscribers][stream].catchUpCount -= 1
            if shard[.subscribers][stream].catchUpCount == 0 {
                shard[.subscribers][stream].flags.insert(.isCurrent)
            }
            shard[.subscribers].topics[subscription].state = .live
        }
        shard[.subscribers][stream].logs?.remove(shard[.subscribers].topics.topic(of: subscription))
        Streams.endSubscription(subscription, on: &shard)
    }
}
