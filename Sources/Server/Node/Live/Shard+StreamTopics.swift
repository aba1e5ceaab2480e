public import Keyspace
public import Safety
import Storage

/// Streams whose clients add and remove topics.
extension Shard {
    /// How many topics a stream has.
    public func subscriptionCount(of stream: SubscriberID) -> Int {
        Int(subscribers[stream].subscriptionCount)
    }

    /// The number of a table that exists, or that a subscription waits for.
    public mutating func subscribedTable(_ name: RawSpan) -> TableNumber? {
        store.registry.number(listenedTo: name, updating: &store.tables)
    }

    /// How many of this shard's streams and WebSockets subscribe to anything in each table.
    public mutating func countSubscribersByTable() -> [TableNumber: Int] {
        var counts: [TableNumber: (listeners: Int, last: UInt32?)] = [:]
        for index in transport.connectionNumbers where transport.connection(index).state == .open {
            guard case .events(let stream) = transport.connection(index).stream else { continue }
            subscribers.forEachTopic(of: stream) { topic in
                let (listeners, last) = counts[topic.table] ?? (0, nil)
                if last != index { counts[topic.table] = (listeners + 1, index) }
            }
        }
        return counts.mapValues(\.listeners)
    }

    /// Adds all of these topics to an open stream, or none. `startStream` or `askNext` must follow.
    public mutating func addTopics(
        _ wanted: [Wanted], to stream: SubscriberID, _ listener: Listener
    ) -> Bool {
        if listener.needsToken { subscribers[stream].flags.insert(.needsToken) }
        let resume = resumption(stream, listener)
        let skipsInitial = listener.skipsInitial && listener.lastID == nil && !listener.hasForeignID
        var made = 0
        for topic in wanted {
            guard listen(stream, topic, resume, skipsInitial: skipsInitial) else {
                for topic in wanted[..<made] { _ = removeTopic(topic, from: stream) }
                return false
            }
            made += 1
        }
        return true
    }

    /// Ends a stream's subscription to a topic. False: it has none.
    public mutating func removeTopic(_ topic: Wanted, from stream: SubscriberID) -> Bool {
        var previous = SubscriptionID.null
        var subscription = subscribers[stream].firstSubscription
        while subscription != .null {
            let next = subscribers.topics[subscription].nextOfStream
            guard isAbout(subscription, topic) else {
                previous = subscription
                subscription = next
                continue
            }
            if previous == .null {
                subscribers[stream].firstSubscription = next
            } else {
                subscribers.topics[previous].nextOfStream = next
            }
            forget(subscription, stream)
            return true
        }
        return false
    }

    private mutating func isAbout(_ subscription: SubscriptionID, _ topic: Wanted) -> Bool {
        let known = subscribers.topics.topic(of: subscription)
        return known.table == topic.table && known.isKey == topic.isKey && known.key == topic.key
    }

    /// Drops a subscription. Answers to its pending requests will be ignored.
    private mutating func forget(_ subscription: SubscriptionID, _ stream: SubscriberID) {
        let state = subscribers.topics[subscription].state
        if !state.isLive {
            var asked: UInt16 = state.isAsked ? 1 : 0
            if let catchUp = subscribers.catchUps[subscription] { asked = catchUp.askedCount }
            subscribers[stream].asked -= min(asked, subscribers[stream].asked)
            subscribers[stream].pending -= 1
            if subscribers[stream].pending == 0 {
                subscribers[stream].flags.insert(.isCurrent)
            }
            subscribers.topics[subscription].state = .live
        }
        subscribers[stream].logs?.remove(subscribers.topics.topic(of: subscription))
        endListening(subscription)
    }
}
