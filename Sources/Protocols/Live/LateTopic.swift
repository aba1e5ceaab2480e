import Keyspace
import Monitoring
import Pools
import Safety
import ShardRuntime

/// A topic whose events have waited too long, until it is idle again. Its rounds withhold their events
/// from the tenants with too many streams, as `StreamShares` decides.
final class LateTopic {
    /// How many of the topic's events are sampled, to learn who writes and who reads them.
    static var sampledEventsMax: Int { 256 }

    private var shares = StreamShares()
    /// So many visits of this round have withheld their events.
    private(set) var withheldCount = 0
    /// The last result of `uniformMessageCount` in this round.
    private var uniformMessages: (events: Range<Int>, count: UInt32?)?

    func endRound() {
        withheldCount = 0
        uniformMessages = nil
        shares.endRound()
    }

    /// Whether the round's next subscriber has to go without its events.
    private func mustWithhold(fromNextOf queue: TopicQueue, on shard: inout Shard) -> Bool {
        let nowMs = shard.turn.nowMs
        let stream = shard[.subscribers][queue.nextSubscription].stream
        let tenant = shard[.subscribers].presentTenant(of: stream, in: shard.transport)
        if shard.transport.isPaced, shares.isBacklogReviewDue(atMs: nowMs) {
            let bytes = queue.bytesByWriter(on: &shard)
            shares.recordBacklog(bytesByWriter: bytes, atMs: nowMs)
        }
        let queuedMs = queue.oldestMs
        let verdict = shares.verdict(forStreamOf: tenant, queuedMs: queuedMs, nowMs: nowMs) {
            let sockets = shard.withConnectionLimit(.connections) {
                $0.subscribers.amountHeld(by: tenant)
            }
            return sockets
                + shard.withConnectionLimit(.http2Streams) { $0.subscribers.amountHeld(by: tenant) }
        }
        if tenant != .backend, shares.beginTenantSearchIfDue(atMs: nowMs) {
            findOtherTenant(in: queue, besides: tenant, on: &shard)
        }
        if shard.transport.isPaced, verdict != .deliver {
            PoolName.bandwidth.counters.countRefusal(isUnfair: verdict == .deliverOverdue)
        }
        return verdict == .withhold
    }

    /// Looks on all shards for another tenant who subscribes to the keys of a queue's events. Such
    /// a tenant suffers too, because a full queue on one shard makes the publisher wait.
    private func findOtherTenant(
        in queue: TopicQueue, besides tenant: Tenant, on shard: inout Shard
    ) {
        var byHash: [UInt64: Topic] = [:]
        for event in queue.waitingEvents.prefix(queue.isOfKey ? 1 : Self.sampledEventsMax) {
            byHash[event.frame.change.hash] = event.frame.topic
        }
        let keys = Array(byHash.values)
        if shard[.subscribers].hasSubscriber(to: keys, besides: tenant, in: shard.transport) {
            return shares.recordOtherTenant(atMs: shard.turn.nowMs)
        }
        let home = shard.shardIndex
        let topic = queue.topic
        for other in 0..<shard.shardCount where other != home {
            shard.run(onShard: other) { shard in
                guard
                    shard[.subscribers].hasSubscriber(
                        to: keys, besides: tenant, in: shard.transport)
                else { return }
                shard.run(onShard: home) { shard in
                    let late = shard[.subscribers].queues[topic]?.late
                    late?.shares.recordOtherTenant(atMs: shard.turn.nowMs)
                }
            }
        }
    }

    /// Skips the next subscriber as if its buffer were full, if it must. Returns the cost, which has
    /// no send.
    @inline(never)
    fileprivate func withhold(fromNextOf queue: TopicQueue, on shard: inout Shard) -> Int? {
        guard mustWithhold(fromNextOf: queue, on: &shard) else { return nil }
        withheldCount += 1
        guard let visit = queue.beginVisit(in: shard[.subscribers].streams) else {
            return FanOut.cost(events: 0)
        }
        // The stream must get its `lagged` and its stale keys, even if no event follows.
        let connection = shard[.subscribers][visit.stream].connection
        if shard[.subscribers].withheld.addAndCheckIfTimerIsNeeded(connection) {
            Self.wakeStreams(afterMs: WithheldStreams.pauseMs, on: &shard)
        }
        if shard[.subscribers].mayWaitInOtherQueues(visit.stream) {
            let count = FanOut.deliverAllWaitingEvents(
                to: visit.stream, through: visit.last, except: visit.subscription, on: &shard)
            return FanOut.cost(events: count)
        }
        shard[.subscribers][visit.stream].takeEvents(through: visit.last)
        return withholdEvents(of: visit, in: queue, on: &shard)
    }

    /// Messages are counted at once where the first stands for all. Otherwise a flood would still
    /// cost time for each stream and message, and its publisher would wait. Returns the cost.
    private func withholdEvents(
        of visit: TopicQueue.Visit, in queue: TopicQueue, on shard: inout Shard
    ) -> Int {
        let (stream, subscription, events) = (visit.stream, visit.subscription, visit.events)
        let skipped = shard[.subscribers][stream].skipped
        queue.events[events.lowerBound].deliver(to: subscription, isWithheld: true, on: &shard)
        let counted = shard[.subscribers][stream].skipped &- skipped
        if counted != 0, shard[.subscribers][subscription].state.isLive,
            let count = uniformMessageCount(of: events, in: queue)
        {
            shard[.subscribers][stream].skip(count &- counted)
            shard.metrics.counters.eventsConflated &+= UInt64(events.count - 1)
            shard[.subscribers].markReceived(
                queue.events[events.upperBound - 1].frame, by: stream)
            return 2
        }
        for index in events.dropFirst() {
            queue.events[index].deliver(to: subscription, isWithheld: true, on: &shard)
        }
        return 1 + events.count
    }

    /// How many messages a subscriber misses with some of the round's events. nil: they are not all
    /// messages of one key and one owner, so each needs its own checks.
    private func uniformMessageCount(of range: Range<Int>, in queue: TopicQueue) -> UInt32? {
        if let uniformMessages, uniformMessages.events == range { return uniformMessages.count }
        let events = queue.waitingEvents[range]
        let owner = events[range.lowerBound].frame.change.owner
        let isUniform =
            queue.isOfKey
            && events.allSatisfy { $0.messageBytes > 0 && $0.frame.change.owner == owner }
        let count: UInt32? = isUniform ? events.reduce(0) { $0 &+ $1.changeCount } : nil
        uniformMessages = (range, count)
        return count
    }

    private static func wakeStreams(afterMs pauseMs: UInt64, on shard: inout Shard) {
        shard.after(ms: pauseMs) { shard in
            let batch = shard[.subscribers].withheld.takeBatch()
            for index in batch.connections {
                // The slot may have another stream by now, to which a flush does no harm.
                let connection = shard.transport.connection(index)
                guard connection.state == .open, connection.subscriber != nil else { continue }
                shard.scheduleFlush(connection)
            }
            if let pauseMs = batch.againAfterMs {
                wakeStreams(afterMs: pauseMs, on: &shard)
            }
        }
    }
}

extension TopicQueue {
    /// Withholds the round's events from its next subscriber, and returns the cost. nil: that
    /// subscriber gets them.
    @inline(__always)
    func withholdIfLate(on shard: inout Shard) -> Int? {
        isLate(atMs: shard.turn.nowMs) ? becomeLate().withhold(fromNextOf: self, on: &shard) : nil
    }
}

extension Subscribers {
    /// A client may have signed in since its stream was opened, so the connection's tenant counts.
    func presentTenant(of stream: SubscriberID, in transport: borrowing Transport) -> Tenant {
        transport.tenant(of: transport.connection(self[stream].connection))
    }

    /// Backends don't count. Otherwise an open console would make a crowd with one token lose events.
    fileprivate func hasSubscriber(
        to keys: [Topic], besides tenant: Tenant, in transport: borrowing Transport
    ) -> Bool {
        var topics = Set<TopicID>()
        for key in keys {
            let bytes = key.key
            topics.formUnion(
                streams.topics.matchingTopics(in: key.table, hash: key.hash, key: bytes.bytes))
        }
        for topic in topics {
            var subscription = streams.topics.firstSubscription(ofTopic: topic)
            while subscription != .null {
                let other = presentTenant(of: self[subscription].stream, in: transport)
                if other != tenant, other != .backend { return true }
                subscription = self[subscription].next
            }
        }
        return false
    }
}
