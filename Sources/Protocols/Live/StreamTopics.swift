public import Keyspace
import Pools
public import Safety
public import ShardRuntime
import Storage
import Wire

/// Adds topics to streams and removes them, and tells the shards of those topics.
public enum StreamTopics {
    /// Adds all of these topics to an open stream, or none. `startStream` or `sendRequests` must
    /// follow.
    public static func addTopics(
        _ topics: [Streams.RequestedTopic], to stream: SubscriberID,
        options: Streams.SubscriberOptions, on shard: inout Shard
    ) -> Bool {
        if options.needsToken { shard[.subscribers][stream].requireToken() }
        let resume = shard[.subscribers].replayStarts(of: stream, after: options.lastID)
        // If missed changes can't be replayed, the client gets the present state, even if it asked
        // for no initial records.
        let skipsInitial = options.skipsInitial && !options.isResuming
        let payer = shard[.subscribers].presentTenant(of: stream, in: shard.transport)
        for (index, topic) in topics.enumerated() {
            let change = shard.states[.subscribers].subscribe(
                stream, to: topic, resumingAt: resume, skipsInitial: skipsInitial, payer: payer,
                in: &shard.storage.store)
            guard let change else {
                for added in topics[..<index] { _ = removeTopic(added, from: stream, on: &shard) }
                return false
            }
            change.send(on: &shard)
        }
        return true
    }

    /// Ends a stream's subscription to a topic. False: it has none.
    public static func removeTopic(
        _ topic: Streams.RequestedTopic, from stream: SubscriberID, on shard: inout Shard
    ) -> Bool {
        guard let subscription = subscription(of: stream, to: topic, on: &shard) else {
            return false
        }
        let change = shard[.subscribers].unsubscribe(subscription)
        change.send(on: &shard)
        return true
    }

    /// nil: the stream has not subscribed to exactly this topic.
    public static func subscription(
        of stream: SubscriberID, to topic: Streams.RequestedTopic, on shard: inout Shard
    ) -> SubscriptionID? {
        let named = Topic(
            topic.table, isKey: topic.isKey, topic.key, hasher: shard.store.keyspace.hasher)
        return shard[.subscribers].subscription(of: stream, to: named)
    }

    static func removeAll(from stream: SubscriberID, on shard: inout Shard) {
        if shard[.subscribers][stream].hasPresence {
            PresentClients.releasePresences(of: stream, on: &shard) { _ in true }
        }
        shard[.subscribers][stream].logs?.removeAll()
        for subscription in shard[.subscribers].streams.subscriptions(of: stream) {
            let change = shard[.subscribers].unsubscribe(subscription)
            change.send(on: &shard)
        }
    }
}

/// This shard has gained or lost a subscription.
private struct InterestChange {
    let subscription: SubscriptionID
    let topic: Topic
    let begins: Bool
    /// The shard has no other subscription of the topic.
    let isLast: Bool

    /// Notifies the topic's shards, and the registry if the topic's table does not exist yet.
    func send(on shard: inout Shard) {
        if shard.store.tables[topic.table].isAwaited {
            shard.store.registry.countSubscriber(of: topic.table, begins: begins)
        }
        var owners = 0..<shard.shardCount
        if topic.isKey {
            let owner = shard.store.shard(of: topic.key.bytes, in: topic.table)
            owners = owner..<owner + 1
        }
        let head = Message.SubscriptionChange(
            subscription: subscription, begins: begins, isLast: isLast, isKey: topic.isKey,
            table: topic.table, byteCount: UInt32(topic.key.count), hash: topic.hash)
        for owner in owners {
            if owner == shard.shardIndex {
                head.apply(to: topic, from: owner, on: &shard)
                continue
            }
            if begins { shard[.live].shared.subscriptionsInFlight.countSent(to: owner) }
            shard.postMessage(head, to: owner, bodyCount: topic.key.count) {
                $0.write(topic.key.bytes)
            }
        }
    }
}

extension Subscribers {
    /// Where the replay of each shard's changes begins for a client that resumes from `id`; nil if
    /// not all of them can be replayed.
    func replayStarts(of stream: SubscriberID, after id: EventID.Parsed?) -> [EventID.Position]? {
        let shardCount = output.positions.shardCount
        guard let id, id.origin == output.positions.origin,
            id.positions.allSatisfy({ $0.shard < shardCount })
        else { return nil }
        let named = Set(id.positions.map(\.shard))
        if self[stream].spansShards { return named.count == shardCount ? id.positions : nil }
        return named.contains(Int(self[stream].shard)) ? id.positions : nil
    }

    /// One message may ask this for a thousand long keys, so only the topics' numbers are compared.
    fileprivate func subscription(of stream: SubscriberID, to topic: Topic) -> SubscriptionID? {
        guard let id = streams.topics.id(of: topic) else { return nil }
        return streams.subscriptions(of: stream).first { self[$0].topic == id }
    }

    /// nil: a limit is reached.
    fileprivate mutating func subscribe(
        _ stream: SubscriberID, to requested: Streams.RequestedTopic,
        resumingAt resume: [EventID.Position]?, skipsInitial: Bool, payer: Tenant,
        in store: inout Store
    ) -> InterestChange? {
        let topic = Topic(
            requested.table, isKey: requested.isKey, requested.key, hasher: store.keyspace.hasher)
        let subscription = streams.subscribe(
            stream, to: topic, resumingAt: requested.from == nil ? resume : nil,
            skipsInitial: skipsInitial, payer: payer, in: &store)
        guard let subscription else { return nil }
        if requested.wantsStates { self[stream].ensureLogs(in: store).requestStates(of: topic) }
        if let from = requested.from { self[stream].followLog(topic, from: from, in: &store) }
        return InterestChange(subscription: subscription, topic: topic, begins: true, isLast: false)
    }

    fileprivate mutating func unsubscribe(_ subscription: SubscriptionID) -> InterestChange {
        let isLast = streams.topics.isOnlySubscription(subscription)
        if let queue = queues[self[subscription].topic] {
            queue.skip(subscription, next: self[subscription].next)
            if isLast { queues.abandon(queue) }
        }
        let topic = streams.unsubscribe(subscription)
        return InterestChange(
            subscription: subscription, topic: topic, begins: false, isLast: isLast)
    }
}
