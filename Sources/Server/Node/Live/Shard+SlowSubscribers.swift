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
        _ event: TopicQueue.Event, to listener: UInt32, _ number: UInt32
    ) {
        if let translator = translator(of: number) { return translator.miss(in: &self) }
        let stream = unsafe live.subscribers.slots.place(number)
        unsafe stream.pointee.skipped &+= event.changeCount
        unsafe stream.pointee.flags.insert(.lagging)
        metrics.counters.eventsConflated &+= 1
        if unsafe !hasExpired(stream) {
            let isSlow =
                unsafe stream.pointee.heldBytes > 0 && !event.isLost
                && !FramePool.text(event.frame).isEmpty
            recordLag(
                of: number, subscription: listener,
                because: isSlow ? Self.clientFellBehind : Self.nodeFellBehind)
        }
        unsafe requestLater(event.frame, to: listener, number)
    }

    /// Tells a stream how many events it has missed since the last report.
    @inline(never)
    mutating func reportLag(_ number: UInt32) {
        let stream = unsafe live.subscribers.slots.place(number)
        unsafe sendLagged(number, UInt64(stream.pointee.skipped))
        unsafe stream.pointee.skipped = 0
        unsafe stream.pointee.flags.remove(.lagging)
    }

    /// Makes the event's key stale: the stream asks for it when it has room.
    mutating func requestLater(
        _ frame: UnsafeMutablePointer<Frame>, to listener: UInt32, _ number: UInt32
    ) {
        let stream = unsafe live.subscribers.slots.place(number)
        let subscription = unsafe live.subscribers.topics.subscription(listener)
        // Stale keys are requested when a send completes. An empty stream has no send in flight,
        // so schedule a flush.
        if unsafe stream.pointee.heldBytes == 0 {
            unsafe makeDirty(transport.line(stream.pointee.connection))
        }
        // A message that is not stored is lost, and leaves the record as the client knows it.
        if unsafe frame.pointee.isMessage { return }
        unsafe stream.pointee.flags.remove(.isCurrent)
        if live.subscribers.topics.topic(of: listener).isKey {
            let state = unsafe SubscriptionState(rawValue: subscription.pointee.state)
            if state.isAsked { unsafe stream.pointee.asked -= 1 }
            if state.isLive { unsafe stream.pointee.pending += 1 }
            unsafe subscription.pointee.state = SubscriptionState(waitingFor: .stale).rawValue
            return
        }
        var catchUp: CatchUp
        if let note = unsafe CatchUp.of(subscription) {
            // The subscription was in a listing or a replay, which has to restart as well.
            guard note.missing == .stale else { return restart(number) }
            catchUp = note
        } else {
            catchUp = CatchUp(.stale, shards: 0)
            unsafe catchUp.attach(to: subscription)
            unsafe subscription.pointee.state = SubscriptionState(waitingFor: .stale).rawValue
            unsafe stream.pointee.pending += 1
        }
        let key = unsafe Array(FramePool.key(frame))
        guard catchUp.stale.updateValue(0, forKey: key) == nil else { return }
        let held = catchUp.held ?? memory(for: number)
        catchUp.held = held
        guard held.grow(by: CatchUp.staleKeyBytes + key.count, isNeeded: true),
            catchUp.stale.count <= CatchUp.staleKeysMax, held.count <= CatchUp.staleBytesMax
        else { return restart(number) }
    }

    /// Restarts a stream from the present state, and notifies its client. `keepsMessages`: only the
    /// source of records has changed. Messages reach every node by themselves.
    mutating func restart(_ number: UInt32, keepsMessages: Bool = false) {
        let translator = translator(of: number)
        if let translator, !keepsMessages { return translator.miss(in: &self) }
        translator?.beginListing()
        let stream = unsafe live.subscribers.slots.place(number)
        unsafe stream.pointee.logs?.places.removeAll { !$0.isNamed }
        var listener = unsafe stream.pointee.firstSubscription
        var count: UInt16 = 0
        while listener != TopicIndex.none {
            let subscription = unsafe live.subscribers.topics.subscription(listener)
            unsafe subscription.pointee.state = SubscriptionState(waitingFor: .records).rawValue
            unsafe CatchUp.release(subscription)
            if !live.subscribers.topics.topic(of: listener).isKey {
                let shards = nodeState.shardCount
                unsafe CatchUp(.records, shards: shards).attach(to: subscription)
            } else if translator != nil {
                unsafe subscription.pointee.state = SubscriptionState(waitingFor: .fromNow).rawValue
            }
            count += 1
            listener = unsafe subscription.pointee.nextOfStream
        }
        if unsafe stream.pointee.skipped > 0 { translator?.miss(in: &self) }
        unsafe stream.pointee.pending = count
        unsafe stream.pointee.asked = 0
        unsafe stream.pointee.skipped = 0
        unsafe stream.pointee.flags.subtract([.lagging, .isCurrent])
        // Logs that are named by key go on from their offsets.
        guard unsafe stream.pointee.logs?.places.count != Int(count),
            unsafe !stream.pointee.flags.contains(.headWaits)
        else { return }
        metrics.counters.streamsReset &+= 1
        sendControl(number, "reset")
    }
}
