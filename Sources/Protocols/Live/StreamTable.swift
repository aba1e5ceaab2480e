import Buffers
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// This shard's streams and their subscriptions. It decides when a subscription is live, what it has
/// to request, and what a page that comes back means.
struct StreamTable: ~Copyable {
    /// What is to be done with a catch-up page.
    enum PageVerdict {
        /// Nobody waits for it any more.
        case ignore
        /// No node that has the records has answered.
        case endUnavailable
        /// A new rule denies the stream its key.
        case endDenied
        /// The changes that the client has missed are gone.
        case restart
        /// The reply's head has waited, and the client may not read the key.
        case refuse
        /// The reply's head has waited, and the client may read the key.
        case confirmAccess
        /// `isSingleReplay`: the page has missed changes of the stream's only topic, on its only shard.
        case send(isSingleReplay: Bool)
    }

    /// An atomic cannot move, so this is passed by address. See docs/internals/compiler-workarounds.md.
    private let pinned = Atomic(false)
    private let shardCount: Int
    private var slots: Slab<Subscriber>
    private(set) var topics: TopicIndex
    /// The progress of the subscriptions that become live in several steps.
    private(set) var catchUps = SplitMap<CatchUp>()
    /// Each subscription of a stream but its first.
    private(set) var extraTopics: Pool
    var topicMemory: StreamMemory
    /// It is empty between two events, and keeps its memory.
    private var matchedTopics: [TopicID] = []
    private var streamSerial: UInt32 = 0
    private var requestSerial: UInt32 = 0

    init(
        streamsMax: Int, extraTopicsMax: Int, shardCount: Int, hasher: KeyHash,
        countedIn memory: ClientMemory
    ) {
        self.shardCount = shardCount
        slots = Slab(countMax: streamsMax)
        topics = TopicIndex(hasher: hasher, subscriptionsMax: streamsMax + extraTopicsMax)
        extraTopics = Pool(.subscriptions, capacity: extraTopicsMax)
        topicMemory = StreamMemory(countedIn: memory, shardCount: shardCount)
    }

    // MARK: Streams

    var count: Int { slots.count }

    subscript(stream: SubscriberID) -> Subscriber {
        @inline(__always) _read { yield slots[SlotID(rawValue: stream.rawValue)] }
        @inline(__always) _modify { yield &slots[SlotID(rawValue: stream.rawValue)] }
    }

    mutating func nextSerial() -> UInt32 {
        streamSerial &+= 1
        return streamSerial
    }

    /// nil: there are too many.
    mutating func insert(_ subscriber: Subscriber) -> SubscriberID? {
        slots.insert(subscriber).map { SubscriberID(rawValue: $0.rawValue) }
    }

    mutating func remove(_ stream: SubscriberID) -> Subscriber {
        let removed = slots.remove(SlotID(rawValue: stream.rawValue))
        invariant(removed.subscriptionCount == 0, "a stream ends before its subscriptions")
        invariant(removed.output.isEmpty, "a stream ends with output in its queue")
        return removed
    }

    /// The streams of a topic, in the order in which a round visits them.
    func streams(of topic: TopicID) -> [SubscriberID] {
        var all: [SubscriberID] = []
        var next = topics.firstSubscription(ofTopic: topic)
        while next != .null {
            all.append(topics[next].stream)
            next = topics[next].next
        }
        return all
    }

    /// Finds the topics of an event, for `nextMatchedTopic`. Returns their number.
    @inline(__always)
    mutating func matchTopics(of frame: EventFrame) -> Int {
        let key = frame.key
        topics.addMatchingTopics(
            in: frame.change.table, hash: frame.change.hash, key: key.bytes, to: &matchedTopics)
        matchedTopics.reverse()
        return matchedTopics.count
    }

    @inline(__always)
    mutating func nextMatchedTopic() -> TopicID? { matchedTopics.popLast() }

    // MARK: Subscriptions

    /// A stream's subscriptions, in the order in which they were made.
    func subscriptions(of stream: SubscriberID) -> [SubscriptionID] {
        var all: [SubscriptionID] = []
        all.reserveCapacity(Int(self[stream].subscriptionCount))
        var next = self[stream].firstSubscription
        while next != .null {
            invariant(topics[next].stream == stream, "a stream lists another's subscription")
            all.append(next)
            next = topics[next].nextOfStream
        }
        return all
    }

    /// Adds a topic to a stream; nil at a limit. No event of the topic is sent before its shards have
    /// answered. `payer` is the connection's present tenant.
    mutating func subscribe(
        _ stream: SubscriberID, to topic: Topic, resumingAt resume: [EventID.Position]?,
        skipsInitial: Bool, payer: Tenant, in store: inout Store
    ) -> SubscriptionID? {
        let tenant = self[stream].tenant
        // Behind a proxy, all clients have one address. So a short first topic needs no share.
        let isFirst = self[stream].subscriptionCount == 0
        guard isFirst || extraTopics.tryAcquire(1, for: tenant) else { return nil }
        let hasMemory = topicMemory.reserve(
            topic, of: stream, isFirst: isFirst, keptBy: payer, replies: &store.replyMemory)
        guard hasMemory, let added = topics.subscribe(to: topic, streamNumber: stream.rawValue)
        else {
            if hasMemory { topicMemory.release(topic, of: stream, isLast: isFirst) }
            if !isFirst { extraTopics.release(1, from: tenant) }
            return nil
        }
        if let last = subscriptions(of: stream).last { topics[last].nextOfStream = added }
        self[stream].didSubscribe(added)
        var missing: SubscriptionState.Missing = skipsInitial ? .fromNow : .records
        if resume != nil { missing = .replay }
        topics[added].state = SubscriptionState(waitingFor: missing)
        if !topic.isKey || resume != nil {
            catchUps[added] = CatchUp(
                missing, shards: shardCount,
                onlyShard: topic.isKey ? store.shard(of: topic.key.bytes, in: topic.table) : nil,
                replayingAfter: resume?.map { ($0.shard, $0.seq) } ?? [])
        }
        return added
    }

    /// Drops a subscription, and returns its topic. Replies to its pending requests will be ignored.
    mutating func unsubscribe(_ subscription: SubscriptionID) -> Topic {
        let removed = topics[subscription]
        let stream = removed.stream
        let topic = topics.topic(of: subscription)
        var previous = self[stream].firstSubscription
        if previous != subscription {
            while topics[previous].nextOfStream != subscription {
                previous = topics[previous].nextOfStream
            }
            topics[previous].nextOfStream = removed.nextOfStream
        }
        self[stream].endRequests(
            catchUps[subscription]?.requestsInFlight ?? (removed.state.isRequested ? 1 : 0))
        self[stream].didUnsubscribe(
            subscription, next: removed.nextOfStream, wasLive: removed.state.isLive)
        self[stream].logs?.remove(topic)
        catchUps[subscription] = nil
        let isLast = self[stream].subscriptionCount == 0
        if !isLast { extraTopics.release(1, from: self[stream].tenant) }
        topicMemory.release(topic, of: stream, isLast: isLast)
        topics.unsubscribe(subscription)
        return topic
    }

    // MARK: Falling behind

    /// Makes a key stale: the stream requests it when its buffer has space. False: the stream has
    /// to restart instead.
    mutating func markStale(
        _ key: [UInt8], for subscription: SubscriptionID, heldBy makeReservation: () -> HeldBytes
    ) -> Bool {
        let stream = topics[subscription].stream
        let state = topics[subscription].state
        if let catchUp = catchUps[subscription], !topics.isSingleKey(subscription) {
            // A subscription in a listing or a replay has to restart that as well.
            return catchUp.missing == .stale && catchUp.markStale(key)
        }
        if state.isRequested { self[stream].endRequests(1) }
        if state.isLive { self[stream].beginCatchUp() }
        topics[subscription].state = SubscriptionState(waitingFor: .stale)
        if topics.isSingleKey(subscription) { return true }
        let catchUp = CatchUp(staleKeysHeldBy: makeReservation())
        catchUps[subscription] = catchUp
        return catchUp.markStale(key)
    }

    /// Lets all subscriptions of a stream begin again with the present state.
    mutating func restart(_ stream: SubscriberID) {
        for subscription in subscriptions(of: stream) {
            let isKey = topics.isSingleKey(subscription)
            let wantsRecords = !isKey || !self[stream].isTranslated
            topics[subscription].state = .init(waitingFor: wantsRecords ? .records : .fromNow)
            catchUps[subscription] = isKey ? nil : CatchUp(.records, shards: shardCount)
        }
        self[stream].restart()
    }

    /// What a subscription that is not live does with an event. A skipped event is counted.
    mutating func interest(
        of subscription: SubscriptionID, in event: TopicQueue.Event, store: inout Store
    ) -> CatchUp.Interest {
        let frame: EventFrame = event.frame
        let change = frame.change
        let stream = topics[subscription].stream
        let state = topics[subscription].state
        // The client takes "now" to be the reply's head. A page may come much later, as from
        // another node or behind the pages of other topics.
        if state.missing == .fromNow,
            store.isSpread(change.table) || self[stream].isTranslated
                || self[stream].beginsAtHead && topics.isSingleKey(subscription)
        {
            return self[stream].headWaits ? .unwanted : .wanted
        }
        let key = frame.key
        var interest = CatchUp.Interest.unwanted
        if let catchUp = catchUps[subscription] {
            interest = catchUp.interest(
                inEventOf: key, from: frame.shard, isMessage: change.isMessage
            ) { store.group(of: key.bytes, in: change.table) }
        } else if state.missing == .stale, state.isWaiting || change.isMessage {
            interest = .skipped
        }
        if interest == .skipped { self[stream].skip(event.changeCount) }
        return interest
    }

    // MARK: Catching up

    /// The next request of a subscription, which the caller sends. nil: it has none.
    mutating func nextRequest(of subscription: SubscriptionID) -> CatchUps.Request? {
        let stream = topics[subscription].stream
        let state = topics[subscription].state
        // A serial has 24 bits, and is never 0.
        let serial = requestSerial >= 0xFF_FFFF ? 1 : requestSerial + 1
        var missing = state.missing
        var step = CatchUp.Step.key
        if let catchUp = runningCatchUp(of: subscription) {
            guard let next = catchUp.nextStep(serial: serial) else { return nil }
            (missing, step) = (catchUp.missing, next)
        } else {
            guard state.isWaiting else { return nil }
            topics[subscription].state = state.requested(serial: serial)
            // Before the head is sent, the only question is whether the client may read the record.
            if self[stream].headWaits { missing = .fromNow }
        }
        requestSerial = serial
        self[stream].beginRequest()
        return CatchUps.Request(serial: serial, missing: missing, step: step)
    }

    /// A replay begins only after the reply's head. Before it nothing is sent, so a long replay
    /// would fill the stream's buffer and never end.
    private func runningCatchUp(of subscription: SubscriptionID) -> CatchUp? {
        self[topics[subscription].stream].headWaits ? nil : catchUps[subscription]
    }

    /// Records a subscription's progress with a page.
    mutating func accept(_ page: EventPage, for stream: SubscriberID) -> PageVerdict {
        let head = page.head
        let subscription = head.subscription
        // The client may have unsubscribed while the page was on its way.
        guard self[stream].serial == head.stream, topics.contains(subscription),
            topics[subscription].stream == stream
        else { return .ignore }
        invariant(
            self[stream].catchUpCount <= self[stream].subscriptionCount,
            "more subscriptions catch up than there are")
        if head.serial == CatchUps.Request.ownerCheckSerial {
            if head.isUnavailable { return .endUnavailable }
            return head.isRefused ? .endDenied : .ignore
        }
        if let catchUp = runningCatchUp(of: subscription) {
            return accept(page, for: stream, in: catchUp)
        }
        let state = topics[subscription].state
        guard state.isRequested, state.serial == head.serial else { return .ignore }
        self[stream].endRequests(1)
        if head.isUnavailable { return .endUnavailable }
        if self[stream].headWaits, !head.wantsEntries {
            if head.isRefused { return .refuse }
            topics[subscription].state = state.checked
            return .confirmAccess
        }
        topics[subscription].state = head.isLast ? .live : SubscriptionState(waitingFor: .stale)
        if head.isLast { self[stream].endCatchUp() }
        return .send(isSingleReplay: false)
    }

    private mutating func accept(_ page: EventPage, for stream: SubscriberID, in catchUp: CatchUp)
        -> PageVerdict
    {
        let head = page.head
        let isAwaited = catchUp.awaitsPage(
            serial: head.serial, from: Int(head.from), isKeyUnderPrefix: head.isKeyUnderPrefix)
        guard isAwaited else { return .ignore }
        self[stream].endRequests(1)
        if head.isUnavailable { return .endUnavailable }
        if head.isHistoryGone { return .restart }
        catchUp.didReceivePage(
            from: Int(head.from), lastKey: page.lastKey, seq: head.seq,
            listPosition: head.listPosition, isLast: head.isLast)
        if catchUp.isDone {
            catchUps[head.subscription] = nil
            topics[head.subscription].state = .live
            self[stream].endCatchUp()
        }
        let hasOneSource = self[stream].subscriptionCount == 1 && !self[stream].spansShards
        return .send(isSingleReplay: catchUp.missing == .replay && hasOneSource)
    }

    /// True once the read access to all keys of a stream is confirmed. Their records are requested
    /// from then on.
    mutating func confirmAccess(of stream: SubscriberID) -> Bool {
        let all = subscriptions(of: stream)
        for subscription in all {
            guard topics.isSingleKey(subscription) else { break }
            guard topics[subscription].state.isChecked else { return false }
        }
        for subscription in all where topics[subscription].state.isChecked {
            topics[subscription].state = topics[subscription].state.waiting
        }
        return true
    }
}

extension TopicIndex.Subscription {
    var stream: SubscriberID { SubscriberID(rawValue: streamNumber) }

    fileprivate(set) var state: SubscriptionState {
        get { SubscriptionState(rawValue: stateBits) }
        set { stateBits = newValue.rawValue }
    }
}
