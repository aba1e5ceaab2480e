import Buffers
import Keyspace
import Monitoring
import ShardRuntime

/// Subscribers that read more slowly than events come: they skip events and get the newest state later.
/// The same happens to the streams of a tenant that has too many for a late topic.
enum SlowSubscribers {
    fileprivate static var tooManyStreams: StaticString {
        "The topic was late, and this user or address has too many streams: the client missed events"
    }
    fileprivate static var clientFellBehind: StaticString {
        "The client read too slowly: it missed events, and gets the newest state of each key"
    }
    fileprivate static var nodeFellBehind: StaticString {
        "The node could not deliver every event: the client gets the newest state of each key"
    }

    /// Tells a stream how many events it has missed since the last report.
    @inline(never)
    static func reportLag(to stream: SubscriberID, on shard: inout Shard) {
        let skipped = shard[.subscribers][stream].endLag()
        if let translator = shard.translator(of: shard[.subscribers][stream].connection) {
            return translator.didMissEvent(in: &shard)
        }
        shard.states[.subscribers].write(to: stream, via: &shard.transport) {
            $0.sendLagged(skipped: skipped, to: &$1)
        }
    }

    /// Records a lag for the operator. `subscription` names the topic, if only one is concerned.
    static func recordLag(
        of stream: SubscriberID, subscription: SubscriptionID? = nil, because reason: StaticString,
        on shard: inout Shard
    ) {
        let wallMs = shard.turn.wallMs
        guard shard[.subscribers][stream].claimLagRecord(atMs: wallMs) else { return }
        var event = shard.streamActivityEvent(
            for: shard.transport.connection(shard[.subscribers][stream].connection))
        if let subscription {
            let topic = shard[.subscribers].topic(of: subscription)
            event.topics = [shard.store.displayText(of: topic)]
        }
        shard.recordActivity(.lagged, event: event, because: "\(reason)")
    }

    /// Restarts a stream from the present state, and notifies its client. `keepsMessages`: only the
    /// source of records has changed. Messages reach every node by themselves.
    static func restart(_ stream: SubscriberID, keepsMessages: Bool = false, on shard: inout Shard)
    {
        let translator = shard.translator(of: shard[.subscribers][stream].connection)
        if let translator, !keepsMessages { return translator.didMissEvent(in: &shard) }
        translator?.beginResync()
        shard[.subscribers].streams.restart(stream)
        let subscriber = shard[.subscribers][stream]
        // The present state does not replace the messages among the skipped events.
        if subscriber.skipped > 0 { reportLag(to: stream, on: &shard) }
        // Logs that are named by key go on from their offsets.
        guard subscriber.logs?.positions.count != Int(subscriber.subscriptionCount) else { return }
        shard.metrics.counters.streamsReset &+= 1
        Streams.sendControlEvent(to: stream, named: "reset", on: &shard)
    }

    fileprivate static func restartAfterLoss(_ stream: SubscriberID, on shard: inout Shard) {
        recordLag(of: stream, because: nodeFellBehind, on: &shard)
        restart(stream, on: &shard)
        CatchUps.sendRequests(for: stream, on: &shard)
    }

    /// Events from a shard were lost, so the affected streams restart from the current state.
    static func restartStreams(afterLossFrom source: Int, on shard: inout Shard) {
        for index in shard.transport.connectionNumbers {
            guard let stream = shard.transport.connection(index).subscriber,
                shard[.subscribers].isOpen(stream, in: shard.transport),
                shard[.subscribers][stream].spansShards
                    || shard[.subscribers][stream].shard == source
            else { continue }
            restartAfterLoss(stream, on: &shard)
        }
    }
}

extension TopicQueue.Event {
    /// The stream's buffer is full, or the event is withheld. The stream does not get it, but the
    /// newest state later.
    @inline(never)
    func recordMiss(by subscription: SubscriptionID, isWithheld: Bool, on shard: inout Shard) {
        let stream = shard[.subscribers][subscription].stream
        let subscriber = shard[.subscribers][stream]
        if let translator = shard.translator(of: subscriber.connection) {
            return translator.didMissEvent(in: &shard)
        }
        shard[.subscribers][stream].miss(changeCount)
        shard.metrics.counters.eventsConflated &+= 1
        if isWithheld || !subscriber.hasTokenExpired(atMs: shard.turn.wallMs) {
            let isSlow = subscriber.output.heldBytes > 0 && !isLost && !frame.json.isEmpty
            var reason = isSlow ? SlowSubscribers.clientFellBehind : SlowSubscribers.nodeFellBehind
            if isWithheld { reason = SlowSubscribers.tooManyStreams }
            SlowSubscribers.recordLag(
                of: stream, subscription: subscription, because: reason, on: &shard)
        }
        frame.markStale(for: subscription, isWithheld: isWithheld, on: &shard)
    }
}

extension EventFrame {
    /// Makes the event's key stale: the stream requests it when its buffer has space.
    @inline(never)
    func markStale(
        for subscription: SubscriptionID, isWithheld: Bool = false, on shard: inout Shard
    ) {
        let stream = shard[.subscribers][subscription].stream
        let connection = shard.transport.connection(shard[.subscribers][stream].connection)
        // Stale keys are requested when a send completes. An empty stream has no send in flight,
        // so schedule a flush. For a withheld event, `WithheldStreams` does that.
        if shard[.subscribers][stream].output.heldBytes == 0, !isWithheld {
            shard.scheduleFlush(connection)
        }
        // A message that is not stored is lost, and leaves the record as the client knows it.
        if change.isMessage { return }
        let (memory, tenant) = (shard.clientMemory, shard.tenant(of: connection))
        let isMarked = shard[.subscribers].streams.markStale(key, for: subscription) {
            HeldBytes(countedIn: memory, keptBy: tenant)
        }
        if !isMarked { SlowSubscribers.restart(stream, on: &shard) }
    }
}

extension TopicQueue {
    /// Conflates a queue that is behind. If that can't bound it, its streams restart.
    @inline(never)
    func conflateOrAbandon(on shard: inout Shard) {
        conflate()
        let limit = shard[.subscribers].queues.backlogMax(
            of: self, hasMemory: shard.clientMemory.hasCapacity(for: 0),
            isCrowded: shard[.subscribers].areFramesCrowded)
        guard events.count - roundEnd > limit else { return }
        let streams = shard[.subscribers].streams.streams(of: topic)
        // The present state replaces the changes, but not the messages. Checking each of them for
        // each stream would take too long, so the count includes those that a client may not read.
        let counts = remainingMessageCounts()
        for stream in streams where shard[.subscribers][stream].receivesMessages {
            let missed = counts[index(after: shard[.subscribers][stream].lastDelivered)]
            shard[.subscribers][stream].skip(missed)
        }
        shard[.subscribers].queues.abandon(self)
        // Its frames must not wait for its turn.
        finishRound(on: &shard)
        for stream in streams { SlowSubscribers.restartAfterLoss(stream, on: &shard) }
    }
}

extension Subscribers {
    private static var crowdedBytes: Int { 32 << 20 }

    /// Whether this shard's frames take too much memory: see `TopicQueues.backlogMax`.
    var areFramesCrowded: Bool {
        output.frameBytes
            > min(Self.crowdedBytes, output.memory.backlogBytesMax / output.positions.shardCount)
    }
}
