import Buffers
import Monitoring
import Safety
import Storage
import Keyspace

/// Subscribers that read more slowly than events come: they skip events and get the newest state later.
extension Shard {
    private static var clientFellBehind: StaticString {
        "The client read too slowly: it missed events, and gets the newest state of each key"
    }
    static var nodeFellBehind: StaticString {
        "The node could not deliver every event: the client gets the newest state of each key"
    }

    /// The stream's buffer is full. It does not get this event, but the newest state later.
    mutating func markStale(
        _ event: TopicQueue.Event, to subscription: SubscriptionID, _ stream: SubscriberID
    ) {
        if let translator = translator(of: stream) { return translator.miss(in: &self) }
        subscribers[stream].skipped &+= event.changeCount
        subscribers[stream].flags.insert(.lagging)
        metrics.counters.eventsConflated &+= 1
        if !hasExpired(stream) {
            let isSlow =
                subscribers[stream].heldBytes > 0 && !event.isLost
                && !event.frame.json.isEmpty
            recordLag(
                of: stream, subscription: subscription,
                because: isSlow ? Self.clientFellBehind : Self.nodeFellBehind)
        }
        requestLater(event.frame, to: subscription, stream)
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
        _ frame: EventFrame, to subscription: SubscriptionID, _ stream: SubscriberID
    ) {
        // Stale keys are requested when a send completes. An empty stream has no send in flight,
        // so schedule a flush.
        if subscribers[stream].heldBytes == 0 {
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
}
