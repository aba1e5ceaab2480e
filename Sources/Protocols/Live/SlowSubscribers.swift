import Buffers
import Keyspace
import Monitoring
import Pools
import Safety
import ShardRuntime

/// Subscribers that read more slowly than events come: they skip events and get the newest state later.
/// The same happens to the streams of a tenant that has too many for a late topic.
enum SlowSubscribers {
    /// How many of a late topic's events are sampled, to learn who writes and who reads them.
    static var sampledEventsMax: Int { 256 }

    private static var tooManyStreams: StaticString {
        "The topic was late, and this user or address has too many streams: the client missed events"
    }
    private static var clientFellBehind: StaticString {
        "The client read too slowly: it missed events, and gets the newest state of each key"
    }
    static var nodeFellBehind: StaticString {
        "The node could not deliver every event: the client gets the newest state of each key"
    }

    /// The stream's buffer is full, or the event is withheld. The stream does not get it, but the
    /// newest state later.
    static func recordMissedEvent(
        _ event: TopicQueue.Event, for subscription: SubscriptionID, stream: SubscriberID,
        isWithheld: Bool, on shard: inout Shard
    ) {
        if let translator = Translation.translator(of: stream, on: &shard) {
            return translator.didMissEvent(in: &shard)
        }
        shard[.subscribers][stream].skipped &+= event.changeCount
        shard[.subscribers][stream].flags.insert(.lagging)
        shard.metrics.counters.eventsConflated &+= 1
        if isWithheld {
            recordLag(of: stream, subscription: subscription, because: tooManyStreams, on: &shard)
        } else if !StreamOutput.hasTokenExpired(of: stream, on: shard) {
            let isSlow =
                shard[.subscribers][stream].heldBytes > 0 && !event.isLost
                && !event.frame.json.isEmpty
            recordLag(
                of: stream, subscription: subscription,
                because: isSlow ? clientFellBehind : nodeFellBehind, on: &shard)
        }
        markKeyStale(
            of: event.frame, for: subscription, stream: stream, isWithheld: isWithheld, on: &shard)
    }

    /// Tells a stream how many events it has missed since the last report.
    @inline(never)
    static func reportLag(to stream: SubscriberID, on shard: inout Shard) {
        StreamOutput.sendLaggedEvent(
            to: stream, skipped: UInt64(shard[.subscribers][stream].skipped), on: &shard)
        shard[.subscribers][stream].skipped = 0
        shard[.subscribers][stream].flags.remove(.lagging)
    }

    /// Makes the event's key stale: the stream requests it when its buffer has space.
    static func markKeyStale(
        of frame: EventFrame, for subscription: SubscriptionID, stream: SubscriberID,
        isWithheld: Bool = false, on shard: inout Shard
    ) {
        // Stale keys are requested when a send completes. An empty stream has no send in flight,
        // so schedule a flush. For a withheld event, `scheduleWithheldStreamWake` does that.
        if shard[.subscribers][stream].heldBytes == 0, !isWithheld {
            shard.scheduleFlush(shard.transport.connection(shard[.subscribers][stream].connection))
        }
        // A message that is not stored is lost, and leaves the record as the client knows it.
        if frame.change.isMessage { return }
        shard[.subscribers][stream].flags.remove(.isCurrent)
        if shard[.subscribers].topics.isSingleKey(subscription) {
            let state = shard[.subscribers].topics[subscription].state
            if state.isRequested { shard[.subscribers][stream].requestsInFlight -= 1 }
            if state.isLive { shard[.subscribers][stream].catchUpCount += 1 }
            shard[.subscribers].topics[subscription].state = SubscriptionState(waitingFor: .stale)
            return
        }
        var catchUp: CatchUp
        if let existing = shard[.subscribers].catchUps[subscription] {
            // The subscription was in a listing or a replay, which has to restart as well.
            guard existing.missing == .stale else { return restartStream(stream, on: &shard) }
            catchUp = existing
        } else {
            catchUp = CatchUp(.stale, shards: 0)
            shard[.subscribers].catchUps[subscription] = catchUp
            shard[.subscribers].topics[subscription].state = SubscriptionState(waitingFor: .stale)
            shard[.subscribers][stream].catchUpCount += 1
        }
        let key = frame.key
        guard catchUp.stale.updateValue(0, forKey: key) == nil else { return }
        let held = catchUp.held ?? StreamMemory.makeReservation(for: stream, on: &shard)
        catchUp.held = held
        guard held.tryGrow(by: CatchUp.staleKeyBytes + key.count, isNeeded: true),
            catchUp.stale.count <= CatchUp.staleKeysMax, held.count <= CatchUp.staleBytesMax
        else { return restartStream(stream, on: &shard) }
    }

    /// Restarts a stream from the present state, and notifies its client. `keepsMessages`: only the
    /// source of records has changed. Messages reach every node by themselves.
    static func restartStream(
        _ stream: SubscriberID, keepsMessages: Bool = false, on shard: inout Shard
    ) {
        let translator = Translation.translator(of: stream, on: &shard)
        if let translator, !keepsMessages { return translator.didMissEvent(in: &shard) }
        translator?.beginResync()
        shard[.subscribers][stream].logs?.positions.removeAll { !$0.isNamed }
        var count: UInt16 = 0
        for subscription in shard[.subscribers].subscriptions(of: stream) {
            shard[.subscribers].topics[subscription].state = SubscriptionState(waitingFor: .records)
            shard[.subscribers].catchUps[subscription] = nil
            if !shard[.subscribers].topics.isSingleKey(subscription) {
                let shards = shard.shardCount
                shard[.subscribers].catchUps[subscription] = CatchUp(.records, shards: shards)
            } else if translator != nil {
                shard[.subscribers].topics[subscription].state = SubscriptionState(
                    waitingFor: .fromNow)
            }
            count += 1
        }
        // The present state does not replace the messages among the skipped events.
        if shard[.subscribers][stream].skipped > 0 { reportLag(to: stream, on: &shard) }
        shard[.subscribers][stream].catchUpCount = count
        shard[.subscribers][stream].requestsInFlight = 0
        shard[.subscribers][stream].flags.subtract([.lagging, .isCurrent])
        // Logs that are named by key go on from their offsets.
        guard shard[.subscribers][stream].logs?.positions.count != Int(count),
            !shard[.subscribers][stream].flags.contains(.headWaits)
        else { return }
        shard.metrics.counters.streamsReset &+= 1
        StreamOutput.sendControlEvent(to: stream, named: "reset", on: &shard)
    }

    // MARK: Tenants with too many streams

    /// Whether the round's next subscriber has to go without its events: see `StreamShares`.
    @inline(__always)
    static func mustWithhold(in queue: TopicQueue, on shard: inout Shard) -> Bool {
        let waitedMs = shard.turn.nowMs &- queue.oldestMs
        return StreamShares.isLate(waitedMs: waitedMs, slowsPublisher: queue.name != nil)
            && verdictForNextSubscriber(of: queue, on: &shard) == .withhold
    }

    @inline(never)
    private static func verdictForNextSubscriber(of queue: TopicQueue, on shard: inout Shard)
        -> StreamShares.Verdict
    {
        let nowMs = shard.turn.nowMs
        let tenant = Self.tenant(ofSubscription: queue.nextSubscription, on: &shard)
        var shares = queue.streamShares.take() ?? StreamShares()
        if shard.transport.isPaced, shares.isBacklogReviewDue(atMs: nowMs) {
            shares.recordBacklog(
                bytesByWriter: PacedTopics.bytesByWriter(in: queue, on: &shard), atMs: nowMs)
        }
        let verdict = shares.verdict(forStreamOf: tenant, queuedMs: queue.oldestMs, nowMs: nowMs) {
            let sockets = shard.withConnectionLimit(.connections) {
                $0.subscribers.amountHeld(by: tenant)
            }
            return sockets
                + shard.withConnectionLimit(.http2Streams) { $0.subscribers.amountHeld(by: tenant) }
        }
        let mustSearch = tenant != .backend && shares.beginTenantSearchIfDue(atMs: nowMs)
        queue.streamShares = shares
        if mustSearch { searchForOtherTenant(in: queue, besides: tenant, on: &shard) }
        if shard.transport.isPaced, verdict != .deliver {
            PoolName.bandwidth.counters.countRefusal(isUnfair: verdict == .deliverOverdue)
        }
        return verdict
    }

    /// A client may have signed in since its stream was opened, so the connection's tenant counts.
    private static func tenant(ofSubscription subscription: SubscriptionID, on shard: inout Shard)
        -> Tenant
    {
        let stream = shard[.subscribers].topics[subscription].stream
        return shard.tenant(of: shard.transport.connection(shard[.subscribers][stream].connection))
    }

    /// Looks on all shards for another tenant who subscribes to the keys of a queue's events. Such
    /// a tenant suffers too, because a full queue on one shard makes the publisher wait.
    private static func searchForOtherTenant(
        in queue: TopicQueue, besides tenant: Tenant, on shard: inout Shard
    ) {
        var byHash: [UInt64: Topic] = [:]
        for event in queue.waitingEvents.prefix(queue.isOfKey ? 1 : sampledEventsMax) {
            byHash[event.frame.change.hash] = event.frame.topic
        }
        let keys = Array(byHash.values)
        if hasSubscriber(to: keys, besides: tenant, on: &shard) {
            queue.streamShares?.recordOtherTenant(atMs: shard.turn.nowMs)
            return
        }
        let home = shard.shardIndex
        let topic = queue.topic
        for other in 0..<shard.shardCount where other != home {
            shard.run(onShard: other) { shard in
                guard hasSubscriber(to: keys, besides: tenant, on: &shard) else { return }
                shard.run(onShard: home) { shard in
                    let queue = shard[.subscribers].queues[topic]
                    queue?.streamShares?.recordOtherTenant(atMs: shard.turn.nowMs)
                }
            }
        }
    }

    /// Backends don't count. Otherwise an open console would make a crowd with one token lose events.
    private static func hasSubscriber(
        to keys: [Topic], besides tenant: Tenant, on shard: inout Shard
    )
        -> Bool
    {
        var topics = Set<TopicID>()
        for key in keys {
            let bytes = key.key
            topics.formUnion(
                shard[.subscribers].topics.matchingTopics(
                    in: key.table, hash: key.hash, key: bytes.bytes))
        }
        for topic in topics {
            var subscription = shard[.subscribers].topics.firstSubscription(ofTopic: topic)
            while subscription != .null {
                let other = Self.tenant(ofSubscription: subscription, on: &shard)
                if other != tenant, other != .backend { return true }
                subscription = shard[.subscribers].topics[subscription].next
            }
        }
        return false
    }

    /// Makes sure that a stream gets its `lagged` and its stale keys, even if no event follows.
    static func scheduleWithheldStreamWake(_ stream: SubscriberID, on shard: inout Shard) {
        guard
            shard[.live].withheldStreams.addAndCheckIfTimerIsNeeded(
                shard[.subscribers][stream].connection)
        else {
            return
        }
        shard.after(ms: WithheldStreams.pauseMs) { wakeWithheldStreams(on: &$0) }
    }

    private static func wakeWithheldStreams(on shard: inout Shard) {
        let batch = shard[.live].withheldStreams.takeBatch()
        for index in batch.connections {
            // The slot may have another stream by now, to which a flush does no harm.
            let connection = shard.transport.connection(index)
            guard connection.state == .open, case .events = connection.stream else { continue }
            shard.scheduleFlush(connection)
        }
        guard let pauseMs = batch.againAfterMs else { return }
        shard.after(ms: pauseMs) { wakeWithheldStreams(on: &$0) }
    }

    /// A stream that keeps lagging is recorded once in this time.
    private static var lagPeriodS: UInt32 { 10 }

    /// `subscription` names the topic, if only one is concerned.
    static func recordLag(
        of stream: SubscriberID, subscription: SubscriptionID? = nil, because reason: StaticString,
        on shard: inout Shard
    ) {
        let nowS = UInt32(truncatingIfNeeded: shard.turn.wallMs / 1000)
        guard nowS &- shard[.subscribers][stream].laggedS >= lagPeriodS else { return }
        shard[.subscribers][stream].laggedS = nowS
        var event = shard.streamActivityEvent(
            for: shard.transport.connection(shard[.subscribers][stream].connection))
        if let subscription {
            event.topics = [
                shard.store.displayText(of: shard[.subscribers].topics.topic(of: subscription))
            ]
        }
        shard.recordActivity(.lagged, event: event, because: "\(reason)")
    }
}
