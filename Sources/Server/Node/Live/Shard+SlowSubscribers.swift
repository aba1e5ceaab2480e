import Buffers
import Keyspace
import Monitoring
import Pools
import Safety

/// Subscribers that read more slowly than events come: they skip events and get the newest state later.
/// The same happens to the streams of a payer that has too many for a late topic.
extension Shard {
    /// How many of a late topic's events are looked at, to learn who writes and who reads them.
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
    mutating func markStale(
        _ event: TopicQueue.Event, to subscription: SubscriptionID, _ stream: SubscriberID,
        isWithheld: Bool
    ) {
        if let translator = translator(of: stream) { return translator.miss(in: &self) }
        subscribers[stream].skipped &+= event.changeCount
        subscribers[stream].flags.insert(.lagging)
        metrics.counters.eventsConflated &+= 1
        if isWithheld {
            recordLag(of: stream, subscription: subscription, because: Self.tooManyStreams)
        } else if !hasExpired(stream) {
            let isSlow =
                subscribers[stream].heldBytes > 0 && !event.isLost
                && !event.frame.json.isEmpty
            recordLag(
                of: stream, subscription: subscription,
                because: isSlow ? Self.clientFellBehind : Self.nodeFellBehind)
        }
        requestLater(event.frame, to: subscription, stream, isWithheld: isWithheld)
    }

    /// Tells a stream how many events it has missed since the last report.
    @inline(never)
    mutating func reportLag(_ stream: SubscriberID) {
        sendLagged(stream, UInt64(subscribers[stream].skipped))
        subscribers[stream].skipped = 0
        subscribers[stream].flags.remove(.lagging)
    }

    /// Makes the event's key stale: the stream asks for it when it has room.
    mutating func requestLater(
        _ frame: EventFrame, to subscription: SubscriptionID, _ stream: SubscriberID,
        isWithheld: Bool = false
    ) {
        // Stale keys are requested when a send completes. An empty stream has no send in flight,
        // so schedule a flush. For a withheld event, `wakeLater` does that.
        if subscribers[stream].heldBytes == 0, !isWithheld {
            makeDirty(transport.connection(subscribers[stream].connection))
        }
        // A message that is not stored is lost, and leaves the record as the client knows it.
        if frame.change.isMessage { return }
        subscribers[stream].flags.remove(.isCurrent)
        if subscribers.topics.isOfKey(subscription) {
            let state = subscribers.topics[subscription].state
            if state.isAsked { subscribers[stream].asked -= 1 }
            if state.isLive { subscribers[stream].pending += 1 }
            subscribers.topics[subscription].state = SubscriptionState(waitingFor: .stale)
            return
        }
        var catchUp: CatchUp
        if let note = subscribers.catchUps[subscription] {
            // The subscription was in a listing or a replay, which has to restart as well.
            guard note.missing == .stale else { return restart(stream) }
            catchUp = note
        } else {
            catchUp = CatchUp(.stale, shards: 0)
            subscribers.catchUps[subscription] = catchUp
            subscribers.topics[subscription].state = SubscriptionState(waitingFor: .stale)
            subscribers[stream].pending += 1
        }
        let key = frame.topic.key
        guard catchUp.stale.updateValue(0, forKey: key) == nil else { return }
        let held = catchUp.held ?? memory(for: stream)
        catchUp.held = held
        guard held.grow(by: CatchUp.staleKeyBytes + key.count, isNeeded: true),
            catchUp.stale.count <= CatchUp.staleKeysMax, held.count <= CatchUp.staleBytesMax
        else { return restart(stream) }
    }

    /// Restarts a stream from the present state, and notifies its client. `keepsMessages`: only the
    /// source of records has changed. Messages reach every node by themselves.
    mutating func restart(_ stream: SubscriberID, keepsMessages: Bool = false) {
        let translator = translator(of: stream)
        if let translator, !keepsMessages { return translator.miss(in: &self) }
        translator?.beginListing()
        subscribers[stream].logs?.places.removeAll { !$0.isNamed }
        var count: UInt16 = 0
        for subscription in subscribers.subscriptions(of: stream) {
            subscribers.topics[subscription].state = SubscriptionState(waitingFor: .records)
            subscribers.catchUps[subscription] = nil
            if !subscribers.topics.isOfKey(subscription) {
                let shards = nodeState.shardCount
                subscribers.catchUps[subscription] = CatchUp(.records, shards: shards)
            } else if translator != nil {
                subscribers.topics[subscription].state = SubscriptionState(waitingFor: .fromNow)
            }
            count += 1
        }
        // The present state does not replace the messages among the skipped events.
        if subscribers[stream].skipped > 0 { reportLag(stream) }
        subscribers[stream].pending = count
        subscribers[stream].asked = 0
        subscribers[stream].flags.subtract([.lagging, .isCurrent])
        // Logs that are named by key go on from their offsets.
        guard subscribers[stream].logs?.places.count != Int(count),
            !subscribers[stream].flags.contains(.headWaits)
        else { return }
        metrics.counters.streamsReset &+= 1
        sendControl(stream, "reset")
    }

    // MARK: Payers with too many streams

    /// Whether the round's next subscriber has to go without its events: see `StreamShares`.
    @inline(__always)
    mutating func mustWithhold(in queue: TopicQueue) -> Bool {
        let waitedMs = turn.nowMs &- queue.oldestMs
        return StreamShares.isLate(waitedMs: waitedMs, slowsPublisher: queue.name != nil)
            && judgeNextSubscriber(of: queue) == .withhold
    }

    @inline(never)
    private mutating func judgeNextSubscriber(of queue: TopicQueue) -> StreamShares.Verdict {
        let nowMs = turn.nowMs
        let payer = payer(ofSubscription: queue.nextSubscription)
        var shares = queue.streamShares.take() ?? StreamShares()
        if transport.isPaced, shares.needsBacklog(atMs: nowMs) {
            shares.noteBacklog(bytesByWriter: bytesByWriter(in: queue), atMs: nowMs)
        }
        let verdict = shares.visit(streamOf: payer, queuedMs: queue.oldestMs, nowMs: nowMs) {
            let sockets = withLimit(.connections) { $0.listeners.held(by: payer) }
            return sockets + withLimit(.http2Streams) { $0.listeners.held(by: payer) }
        }
        let mustSearch = payer != .backend && shares.beginSearch(atMs: nowMs)
        queue.streamShares = shares
        if mustSearch { searchAudience(of: queue, besides: payer) }
        if transport.isPaced, verdict != .deliver {
            PoolName.bandwidth.counters.countRefusal(isUnfair: verdict == .deliverOverdue)
        }
        return verdict
    }

    /// A client may have signed in since its stream was opened, so the connection's payer counts.
    private mutating func payer(ofSubscription subscription: SubscriptionID) -> Payer {
        let stream = subscribers.topics[subscription].stream
        return payer(of: transport.connection(subscribers[stream].connection))
    }

    /// Looks on all shards for another payer who subscribes to the keys of a queue's events. Such a
    /// payer suffers too, because a full queue on one shard makes the publisher wait.
    private mutating func searchAudience(of queue: TopicQueue, besides payer: Payer) {
        var byHash: [UInt64: Topic] = [:]
        for event in queue.waitingEvents.prefix(queue.isOfKey ? 1 : Self.sampledEventsMax) {
            byHash[event.frame.change.hash] = event.frame.topic
        }
        let keys = Array(byHash.values)
        if hasSubscriber(to: keys, besides: payer) {
            queue.streamShares?.noteOtherPayer(atMs: turn.nowMs)
            return
        }
        let home = number
        let topic = queue.topic
        for other in 0..<nodeState.shardCount where other != home {
            run(on: other) { shard in
                guard shard.hasSubscriber(to: keys, besides: payer) else { return }
                shard.run(on: home) { shard in
                    let queue = shard.subscribers.queues[topic]
                    queue?.streamShares?.noteOtherPayer(atMs: shard.turn.nowMs)
                }
            }
        }
    }

    /// Backends don't count. Otherwise an open console would make a crowd with one token lose events.
    private mutating func hasSubscriber(to keys: [Topic], besides payer: Payer) -> Bool {
        var topics = Set<TopicID>()
        for key in keys {
            let bytes = key.key
            topics.formUnion(subscribers.topics.matches(key.table, key.hash, bytes.bytes))
        }
        for topic in topics {
            var subscription = subscribers.topics.firstSubscription(ofTopic: topic)
            while subscription != .null {
                let other = self.payer(ofSubscription: subscription)
                if other != payer, other != .backend { return true }
                subscription = subscribers.topics[subscription].next
            }
        }
        return false
    }

    /// Makes sure that a stream gets its `lagged` and its stale keys, even if no event follows.
    mutating func wakeLater(_ stream: SubscriberID) {
        guard live.withheldStreams.add(subscribers[stream].connection) else { return }
        after(ms: WithheldStreams.pauseMs) { $0.wakeWithheldStreams() }
    }

    private mutating func wakeWithheldStreams() {
        let batch = live.withheldStreams.takeBatch()
        for index in batch.connections {
            // The slot may have another stream by now, to which a flush does no harm.
            let connection = transport.connection(index)
            guard connection.state == .open, case .events = connection.stream else { continue }
            makeDirty(connection)
        }
        guard let pauseMs = batch.againAfterMs else { return }
        after(ms: pauseMs) { $0.wakeWithheldStreams() }
    }
}
