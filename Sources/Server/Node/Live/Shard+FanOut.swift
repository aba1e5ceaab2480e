import Accounts
import HTTPAPI
import Monitoring
import Safety
import Storage
import Buffers
import Cluster
import Keyspace
import Machine

/// Delivers events to this shard's subscribers, in a bounded share of each turn.
///
/// An event waits in the `TopicQueue` of each topic that it matches, and the queues take turns.
/// When a stream is visited, it gets the waiting events of all its topics, in the order of their
/// arrival. So every stream gets a shard's changes in order, one number in the event id says how far
/// it has come, and one send carries many events.
extension Shard {
    /// How many streams get a lone event in one turn: a millisecond of sending in the kernel. Each
    /// send is a completion in the next batch, which must have room for everybody's requests as
    /// well. If every turn made more completions than the next one can take, requests would wait
    /// longer and longer.
    private static let sendsPerTurn = 128
    /// The limit instead of `sendsPerTurn` while completions are waiting.
    private static let sendsWhenBehind = 32
    /// So many lone events of a topic are sent during a pause for the CPU quota.
    private static let sendsInPause = 32
    /// In the turn's budget, a long catch-up page counts as this many sends.
    private static let pageSends = 8
    /// So many small pages for HTTP/2 streams are free in a turn, because they need no send of their
    /// own. A turn opens hundreds of such streams, and events would wait behind their pages.
    private static let freePagesPerTurn = 2048
    private static let smallPageBytesMax = 2048
    /// The limit of `Capacities.topicEvents` while client memory is used up.
    private static let queuedWhenShortMax = 1024
    /// While a shard's frames take more, all topics share one topic's limit, down to a few events each.
    private static let crowdedBytes = 32 << 20
    private static let queuedWhenCrowdedMin = 16
    /// Other nodes do not wait for a full topic. Beyond this limit, their messages are dropped.
    private static let messageBytesMax = 8 << 20
    private static let spareQueuesMax = 16

    // MARK: Receiving

    /// Queues a change of any shard for this shard's subscribers.
    mutating func enqueue(
        _ change: RecentChanges.Entry, key: RawSpan, text: RawSpan, from shard: Int
    ) {
        let frame = EventFrame(
            change, key: key, text: text, from: shard, origin: subscribers.origin,
            in: subscribers.frames)
        subscribers.queue.append(.event(frame))
    }

    mutating func receiveEvent(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Event.self)
        var body = message.body(after: head)
        let key = body.take(head.change.keyCount)
        let text = body.take(head.change.textCount)
        enqueue(head.change, key: key, text: text, from: shard)
    }

    // MARK: Sorting by topic

    /// Whether there is more to deliver in the next turn.
    mutating func hasToFanOut() -> Bool {
        subscribers.turnCount > 0 || subscribers.queue.count > 0
    }

    /// Delivers waiting events, as many as one turn allows.
    @inline(never)
    mutating func fanOut() {
        let sends = sendsInTurn
        var left = sends
        sortArrivals(&left)
        var budget = max(left, sends / 4) * Self.cost(events: 1)
        while budget > 0, let queue = subscribers.takeTurn() {
            let share = budget / (subscribers.turnCount + 1)
            budget -=
                turn.isPaused ? advanceInPause(queue, share: share) : deliver(queue, share: share)
        }
    }

    @inline(__always)
    private mutating func deliver(_ queue: TopicQueue, share: Int) -> Int {
        transport.isPaced ? pace(queue, share: share) : advance(queue, share: share)
    }

    /// Lets a quiet topic go on while bulk work waits for the CPU quota. Returns the cost.
    @inline(never)
    private mutating func advanceInPause(_ queue: TopicQueue, share: Int) -> Int {
        let left = Self.sendsInPause * Self.cost(events: 1) - subscribers.paused.work(of: queue)
        guard left > 0 else {
            subscribers.paused.add(queue)
            return 1
        }
        let topic = queue.topic
        let work = deliver(queue, share: min(share, left))
        subscribers.paused.count(work: work, of: topic)
        return work
    }

    private var sendsInTurn: Int {
        transport.driver.isBehind ? Self.sendsWhenBehind : Self.sendsPerTurn
    }

    /// What the visits of one turn may cost.
    var fanOutBudget: Int { sendsInTurn * Self.cost(events: 1) }

    /// The work of one visit, in sixteenths of a send.
    private static func cost(events: Int, bytes: Int = 0) -> Int {
        events == 0 ? 1 : 10 + 6 * events + min(bytes, batchBytesMax) / 512
    }

    /// Moves events to the queues of their topics, and applies the pages between them.
    private mutating func sortArrivals(_ sends: inout Int) {
        var freePages = Self.freePagesPerTurn
        while let item = subscribers.queue.popFirst() {
            switch item {
            case .event(let frame): sort(frame)
            case .page(var page):
                // Events wait behind pages, but not without a limit.
                if subscribers.queue.count > settings.capacities.topicEvents {
                    sends = max(sends, 1)
                }
                guard sends > 0 else { return subscribers.queue.putBack(item) }
                let isSmall = page.count + Int(page.head.runBytes) <= Self.smallPageBytesMax
                var cost = isSmall ? 1 : Self.pageSends
                if page.head.sourceChange == nil {
                    if isSmall, freePages > 0, transport.isStream(page.head.connection) {
                        freePages -= 1
                        cost = 0
                    }
                    if case .events(let stream) = transport.connection(page.head.connection).stream
                    {
                        cost += deliverAll(to: stream, through: subscribers.order) / 64
                    }
                    applyCatchUpPage(page)
                } else if !restartStreams(after: &page.head, &sends) {
                    return subscribers.queue.putBack(.page(page))
                }
                sends -= cost
            case .lost(let shard): restartStreams(of: shard)
            }
        }
    }

    private mutating func sort(_ frame: EventFrame) {
        let key = frame.topic.key
        let topics = subscribers.topics.matches(frame.change.table, frame.change.hash, key.bytes)
        guard !topics.isEmpty else { return }
        for topic in topics {
            let queue = subscribers.topicQueue(of: topic)
            let isLost = frame.change.isMessage && mustDrop(frame, from: queue)
            let event = TopicQueue.Event(
                frame: frame, order: EventOrder(number: subscribers.order.number &+ 1),
                queuedMs: turn.nowMs, isShared: topics.count > 1, isLost: isLost)
            queue.append(event)
            if event.messageBytes > 0 {
                countMessages(event.messageBytes, of: publisher(of: frame), in: queue)
            }
            // Among thousands of topics, a turn comes too late to bound the memory.
            if queue.isBehind(roundBytes: 0, nowMs: turn.nowMs), isCrowded { shorten(queue) }
        }
        subscribers.order.number &+= 1
        if subscribers.order.number.trailingZeroBitCount >= 30 { renewOrders() }
    }

    /// Keeps the place of an idle stream from wrapping around into the future.
    private mutating func renewOrders() {
        let oldest = EventOrder(number: subscribers.order.number &- 1 << 29)
        for index in transport.connectionNumbers {
            guard case .events(let stream) = transport.connection(index).stream else { continue }
            if oldest.isAfter(subscribers[stream].served) {
                subscribers[stream].served = oldest
            }
        }
    }

    private func mustDrop(_ message: EventFrame, from queue: TopicQueue) -> Bool {
        if message.json.isEmpty { return true }
        return queue.messageBytes > Self.messageBytesMax
            && queue.shares.isFull(for: publisher(of: message))
    }

    func publisher(of message: EventFrame) -> Principal {
        MessageShares.publisher(of: message.text, owner: message.change.owner)
    }

    /// Counts bytes that enter or leave a queue. A publisher waits while it has its share.
    @inline(never)
    private mutating func countMessages(
        _ bytes: Int, of publisher: RecordOwner, in queue: TopicQueue
    ) {
        for change in queue.shares.add(bytes, of: publisher) {
            let name = queue.name ?? FullTopics.Name(subscribers.topic(of: queue))
            queue.name = name
            announce(change, to: name)
        }
        if queue.shares.isEmpty { queue.name = nil }
        for change in live.messageShares.add(bytes, of: publisher) {
            announce(change, to: .all)
        }
    }

    /// Makes a topic full for a publisher, or ends that and wakes the messages that wait.
    mutating func announce(_ change: MessageShares.Change, to name: FullTopics.Name) {
        nodeState.fullTopics.apply(change, to: name)
        guard !change.isFull else { return }
        for shard in nodeState.fullTopics.takeWaitingShards() {
            run(on: shard) { $0.scheduleWaitingMessages() }
        }
    }

    // MARK: Rounds

    /// A round's events fit one send, and leave room in a stream's buffer.
    var roundBytesMax: Int { min(Self.batchBytesMax, settings.streamBufferBytes / 4) }

    /// Gives a topic its turn: at least one visit. Returns the cost.
    mutating func advance(_ queue: TopicQueue, share: Int) -> Int {
        let (roundBytes, backlogBytes) =
            transport.isPaced ? pacedLimits(of: queue) : (roundBytesMax, roundBytesMax)
        if !queue.isAbandoned, queue.isBehind(roundBytes: backlogBytes, nowMs: turn.nowMs) {
            shorten(queue)
        }
        var spent = 1
        if !queue.isAbandoned {
            if queue.visitedCount == 0 {
                queue.nextSubscription = subscribers.topics.firstSubscription(ofTopic: queue.topic)
            }
            queue.fillRound(bytesMax: roundBytes, nowMs: turn.nowMs)
            spent = 0
        }
        if transport.isPaced {
            spent += visitPaced(queue, share: share)
        } else {
            while queue.nextSubscription != .null, spent < max(1, share) {
                spent += mustWithhold(in: queue) ? withholdNext(of: queue) : visitNext(of: queue)
            }
        }
        if queue.nextSubscription == .null, !transport.isPaced || queue.pacing.unpaid == nil {
            endRound(of: queue)
        } else {
            subscribers.giveTurn(to: queue)
        }
        return max(1, spent)
    }

    private mutating func endRound(of queue: TopicQueue) {
        if queue.messageBytes > 0 {
            for event in queue.endingEvents where event.messageBytes > 0 {
                countMessages(-event.messageBytes, of: publisher(of: event.frame), in: queue)
            }
        }
        let nowNs = Clock.monotonicNs()
        let shown = metrics.shown
        var totalNs: UInt64 = 0
        queue.endRound { event in
            let ns = nowNs &- event.frame.change.atNs
            shown.countPush(ns: ns)
            totalNs &+= ns
        }
        metrics.counters.pushNs &+= totalNs
        guard !queue.isAbandoned else { return }
        if transport.isPaced { queue.pacing.endRound(isIdle: queue.count == 0) }
        if queue.messageBytes > 0 {
            // A stream may get only one send in a turn. More rounds would make the fastest reader lag.
            runLater(on: number) { $0.subscribers.giveTurn(to: queue) }
        } else if queue.count > 0 {
            subscribers.giveTurn(to: queue)
        } else {
            subscribers.queues[queue.topic] = nil
            if subscribers.spareQueues.count < Self.spareQueuesMax, queue.events.capacity < 256 {
                subscribers.spareQueues.append(queue)
            }
        }
    }

    /// Call before removing a subscription: a round moves on to the next one.
    mutating func skipInRound(_ subscription: SubscriptionID) {
        let topic = subscribers.topics[subscription].topic
        guard let queue = subscribers.queues[topic] else { return }
        if queue.nextSubscription == subscription {
            queue.nextSubscription = subscribers.topics[subscription].next
        }
        if subscribers.topics.isLast(subscription) { subscribers.abandon(queue) }
    }

    // MARK: Visits

    /// Gives the next subscriber the round's events that it lacks. Returns the cost.
    mutating func visitNext(of queue: TopicQueue) -> Int {
        let subscription = queue.nextSubscription
        invariant(
            subscribers.topics[subscription].topic == queue.topic, "a round has left its topic")
        queue.nextSubscription = subscribers.topics[subscription].next
        let stream = subscribers.topics[subscription].stream
        let heldBytes = subscribers[stream].heldBytes
        queue.visitedCount += 1
        let start = queue.index(after: subscribers[stream].served)
        guard start < queue.taken else { return Self.cost(events: 0) }
        let events = start..<queue.taken
        let last = queue.events[queue.taken - 1].order
        var count = events.count
        if subscribers[stream].subscriptionCount > 1, subscribers.queues.count > 1 {
            count = deliverAll(to: stream, through: last)
        } else {
            subscribers[stream].served = last
            if let reader = batchReader(of: subscription, for: events, of: queue) {
                deliverBatch(events, of: queue, to: subscription, stream, reader)
            } else {
                for place in events { deliverEvent(queue.events[place], to: subscription) }
            }
        }
        return Self.cost(events: count, bytes: Int(subscribers[stream].heldBytes &- heldBytes))
    }

    /// Passes the next subscriber as if its buffer were full. Returns the cost, which has no send.
    @inline(never)
    mutating func withholdNext(of queue: TopicQueue) -> Int {
        let subscription = queue.nextSubscription
        queue.nextSubscription = subscribers.topics[subscription].next
        let stream = subscribers.topics[subscription].stream
        queue.visitedCount += 1
        queue.withheldCount += 1
        let start = queue.index(after: subscribers[stream].served)
        guard start < queue.taken else { return Self.cost(events: 0) }
        let last = queue.events[queue.taken - 1].order
        wakeLater(stream)
        if subscribers[stream].subscriptionCount > 1, subscribers.queues.count > 1 {
            return Self.cost(events: deliverAll(to: stream, through: last, except: subscription))
        }
        subscribers[stream].served = last
        return withhold(start..<queue.taken, of: queue, from: subscription)
    }

    /// Messages are counted at once where the first stands for all. Otherwise a flood would still
    /// cost time for each stream and message, and its publisher would wait. Returns the cost.
    private mutating func withhold(
        _ events: Range<Int>, of queue: TopicQueue, from subscription: SubscriptionID
    ) -> Int {
        let stream = subscribers.topics[subscription].stream
        let skipped = subscribers[stream].skipped
        deliverEvent(queue.events[events.lowerBound], to: subscription, isWithheld: true)
        if subscribers[stream].skipped != skipped, subscribers.topics[subscription].state.isLive,
            let count = queue.uniformMessageCount(of: events)
        {
            subscribers[stream].skipped = skipped &+ count
            metrics.counters.eventsConflated &+= UInt64(events.count - 1)
            _ = markReceived(queue.events[events.upperBound - 1].frame, by: stream)
            return 2
        }
        for index in events.dropFirst() {
            deliverEvent(queue.events[index], to: subscription, isWithheld: true)
        }
        return 1 + events.count
    }

    /// nil: the stream gets these events one by one.
    private func batchReader(
        of subscription: SubscriptionID, for events: Range<Int>, of queue: TopicQueue
    ) -> BatchReader? {
        let stream = subscribers.topics[subscription].stream
        let flags = subscribers[stream].flags
        // A lone event is shared in its own frame, but that lacks the id of a log's reader.
        let sharesLogID = flags.contains(.followsLogs) && queue.visitedCount > 1
        guard events.count > 1 || sharesLogID, !flags.contains(.isUnended),
            subscribers[stream].skipped == 0, subscribers.topics[subscription].state.isLive
        else { return nil }
        return BatchReader(subscribers[stream], of: queue)
    }

    /// Delivers events to a stream whose bytes are those of other streams. The first stream at a
    /// place gets the events one by one, and the next ones share the result.
    private mutating func deliverBatch(
        _ events: Range<Int>, of queue: TopicQueue, to subscription: SubscriptionID,
        _ stream: SubscriberID, _ reader: BatchReader
    ) {
        let known = queue.batches.firstIndex { $0.layout == reader.layout }
        if let known, queue.batches[known].events == events {
            let isShared = share(queue.batches[known], of: queue, with: stream, reader)
            if isShared { return }
        }
        let before = lastPiece(of: stream)
        let pushed = metrics.counters.eventsPushed
        for place in events { deliverEvent(queue.events[place], to: subscription) }
        guard metrics.counters.eventsPushed &- pushed == events.count,
            transport.connection(subscribers[stream].connection).state == .open,
            reader.log == nil || queue.events[events].allSatisfy({ $0.keepsLog }),
            let after = BatchReader(subscribers[stream], of: queue),
            after.layout == reader.layout, let piece = onePiece(of: stream, after: before)
        else { return }
        if let known { queue.batches.remove(at: known) }
        let owner = queue.events[events.lowerBound].frame.change.owner
        let hasOneOwner = queue.events[events].allSatisfy { $0.frame.change.owner == owner }
        let batch = TopicQueue.Batch(
            events: events, layout: reader.layout, logBefore: reader.log?.offset,
            logAfter: after.log?.offset, frame: piece.frame, bytes: piece.range,
            hasOnlyMessages: queue.events[events].allSatisfy { $0.messageBytes > 0 },
            needsOneCheck: queue.isOfKey && hasOneOwner)
        queue.batches.append(batch)
    }

    /// Gives a stream the bytes that another has got. False: they are not what it must get.
    private mutating func share(
        _ batch: TopicQueue.Batch, of queue: TopicQueue, with stream: SubscriberID,
        _ reader: BatchReader
    ) -> Bool {
        let firstSeq = queue.events[batch.events.lowerBound].frame.change.seq
        guard batch.logBefore == reader.log?.offset, subscribers[stream].seq < firstSeq,
            hasRoom(stream, for: batch.bytes.count, areMessages: batch.hasOnlyMessages)
        else { return false }
        for index in batch.needsOneCheck ? batch.events.prefix(1) : batch.events {
            guard mayReceive(stream, queue.events[index].frame) else { return false }
        }
        metrics.counters.eventsPushed &+= UInt64(batch.events.count)
        subscribers[stream].lastEventMs = turn.wallMs
        subscribers[stream].seq = queue.events[batch.events.upperBound - 1].frame.change.seq
        if let log = reader.log, let offset = batch.logAfter {
            subscribers[stream].logs?.places[log.index].from = .after(offset)
        }
        add(batch.frame, batch.bytes, to: stream)
        return true
    }

    private mutating func hasRoom(_ stream: SubscriberID, for count: Int, areMessages: Bool) -> Bool
    {
        if canHold(stream, count) { return true }
        return areMessages && canHoldMessages(stream, count)
    }

    /// All of a stream's output that follows `before`; nil if it can't be combined.
    private mutating func onePiece(of stream: SubscriberID, after before: PieceID?) -> Piece? {
        gatherPieces(stream, after: before)
        let first = piece(of: stream, after: before)
        guard first == lastPiece(of: stream) else { return nil }
        return subscribers.pieces[first]
    }

    /// Before a drain ends a stream: its messages were accepted, and no node replays them.
    mutating func deliverWaiting(to connection: Connection) {
        guard case .events(let stream) = connection.stream else { return }
        if subscribers[stream].skipped > 0, !subscribers[stream].isTranslated,
            takesMessages(stream)
        {
            reportLag(stream)
        }
        guard !subscribers.queues.isEmpty else { return }
        guard !transport.isPaced || reserveLinkForWaiting(of: stream) else { return }
        _ = deliverAll(to: stream, through: subscribers.order)
    }

    /// Gives a stream the waiting events of all its topics, up to `last`. Returns their number.
    /// Those of the `withheld` subscription count as missed.
    private mutating func deliverAll(
        to stream: SubscriberID, through last: EventOrder, except withheld: SubscriptionID = .null
    ) -> Int {
        guard !subscribers.queues.isEmpty else { return 0 }
        var due: [(event: TopicQueue.Event, subscription: SubscriptionID, rank: Int)] = []
        for subscription in subscribers.subscriptions(of: stream) {
            let topic = subscribers.topics[subscription].topic
            guard let queue = subscribers.queues[topic] else { continue }
            if transport.isPaced { live.advancedBytes += queue.messageBytes }
            // A busy topic must not fill the stream's buffer before the other topics' events.
            queue.conflate(beyond: settings.streamBufferBytes / 2)
            if last.isAfter(queue.seen) { queue.seen = last }
            let start = queue.index(after: subscribers[stream].served)
            for event in queue.events[start...] {
                if event.order.isAfter(last) { break }
                // Of one event in several topics, the first counts: one that has left out less, or
                // else the key's own, which follows a log.
                let rank = 2 * Int(event.skipped) + (queue.isOfKey ? 0 : 1)
                due.append((event, subscription, rank))
            }
        }
        subscribers[stream].served = last
        due.sort { one, other in
            if one.event.order.number == other.event.order.number { return one.rank < other.rank }
            return other.event.order.isAfter(one.event.order)
        }
        for one in due {
            deliverEvent(one.event, to: one.subscription, isWithheld: one.subscription == withheld)
        }
        live.advancedBytes = 0
        return due.count
    }

    private mutating func deliverEvent(
        _ event: TopicQueue.Event, to subscription: SubscriptionID, isWithheld: Bool = false
    ) {
        let frame: EventFrame = event.frame
        if frame.logHead != nil {
            return deliverEntry(event, to: subscription, isWithheld: isWithheld)
        }
        let stream = subscribers.topics[subscription].stream
        let state = subscribers.topics[subscription].state
        guard mayReceive(stream, frame) else { return }
        let isMessage = frame.change.isMessage
        if !state.isLive, isMessage, state.missing != .stale {
            guard acceptDuringCatchUp(message: event, for: subscription) else { return }
        } else {
            guard state.isLive || wants(subscription, state, event) else { return }
            guard markReceived(frame, by: stream) else { return }
        }

        let isTranslated = subscribers[stream].isTranslated
        // An event without text says that the key's record has to be asked for.
        guard !isWithheld, !event.isLost, !frame.json.isEmpty,
            hasRoom(stream, for: frame.chunk.frame.count, areMessages: isMessage || isTranslated)
        else { return markStale(event, to: subscription, stream, isWithheld: isWithheld) }

        // A gap between messages is reported where it is.
        if isMessage, subscribers[stream].skipped > 0 { reportLag(stream) }
        if subscribers[stream].flags.contains(.followsLogs) {
            guard leaveLog(frame, to: subscription, stream) else { return }
        }
        // Of the records under a prefix, a translator needs only the newest state.
        if event.skipped > 0, !isTranslated || subscribers.topics.isOfKey(subscription) {
            sendLagged(stream, UInt64(event.skipped))
        }
        push(frame, to: stream)
    }

    /// Whether the stream is open, and its client may see the event.
    @inline(__always)
    mutating func mayReceive(_ stream: SubscriberID, _ frame: EventFrame) -> Bool {
        guard !subscribers[stream].flags.contains(.ended),
            transport.connection(subscribers[stream].connection).state == .open
        else { return false }
        let key = frame.topic.key
        let everybody = store.reading(frame.change.table, .nobody)
        if unsafe everybody.covers(key.bytes, of: frame.change.owner) { return true }
        if subscribers[stream].isTranslated { return true }
        let access = store.reading(
            frame.change.table, subscribers[stream].credential.caller(atMs: turn.wallMs))
        return unsafe access.covers(key.bytes, of: frame.change.owner)
    }

    /// False if the stream has already received the event through another topic. Otherwise marks
    /// the event as received.
    @inline(__always)
    mutating func markReceived(_ frame: EventFrame, by stream: SubscriberID) -> Bool {
        subscribers.advance(stream, to: frame.change.seq, on: frame.shard)
    }

    /// Leaves out an event for a stream that will get the key's newest state later.
    private mutating func skip(_ event: TopicQueue.Event, _ stream: SubscriberID) {
        subscribers[stream].skipped &+= event.changeCount
        metrics.counters.eventsConflated &+= 1
    }

    /// Whether a message is sent to a subscription that still gets its first records or a replay.
    /// Neither contains messages, so it can't be left to them.
    @inline(never)
    private mutating func acceptDuringCatchUp(
        message: TopicQueue.Event, for subscription: SubscriptionID
    ) -> Bool {
        let frame: EventFrame = message.frame
        let stream = subscribers.topics[subscription].stream
        guard !subscribers[stream].flags.contains(.headWaits) else { return false }
        var mayAdvance = true
        if let replay = subscribers.catchUps[subscription], replay.missing == .replay {
            // The client may have received an older message before it reconnected.
            guard frame.change.seq > replay.parts[frame.shard].seq else { return false }
            // The replay of a single topic has ids, which must not pass the changes still to come.
            mayAdvance = subscribers[stream].subscriptionCount > 1
        }
        if mayAdvance, !markReceived(frame, by: stream) { return false }
        // Pages are requested when the buffer drains, so a flood must not keep it full.
        guard subscribers[stream].skipped == 0 else {
            skip(message, stream)
            return false
        }
        return true
    }

    /// Whether a subscription that is not live yet gets an event.
    mutating func wants(
        _ subscription: SubscriptionID, _ state: SubscriptionState, _ event: TopicQueue.Event
    ) -> Bool {
        let frame: EventFrame = event.frame
        let stream = subscribers.topics[subscription].stream
        // The client takes "now" to be the reply's head, and another node's answer comes much later.
        if state.missing == .fromNow,
            store.isSpread(frame.change.table) || subscribers[stream].isTranslated
        {
            return !subscribers[stream].flags.contains(.headWaits)
        }
        guard let catchUp = subscribers.catchUps[subscription] else {
            // The pending catch-up answer will include this change or a newer one.
            if state.missing == .stale, state.isWaiting || frame.change.isMessage {
                skip(event, stream)
            }
            return false
        }
        let key = frame.topic.key
        if catchUp.missing == .stale {
            guard let serial = catchUp.stale[key] else { return true }
            if serial == 0 || frame.change.isMessage { skip(event, stream) }
            return false
        }
        let from = frame.shard
        if catchUp.parts[from].state == .live { return true }
        if let place = catchUp.parts[from].place {
            let group = store.group(of: key.bytes, in: frame.change.table)
            return place.hasListed(key, in: group, after: catchUp.parts[from].after)
        }
        guard catchUp.missing == .records, !catchUp.parts[from].after.isEmpty else { return false }
        // Keys after this one are not listed yet. The listing will show their newest state, so they
        // need no event.
        return !catchUp.parts[from].after.lexicographicallyPrecedes(key)
    }

    // MARK: Too many events

    private var isCrowded: Bool {
        mutating get {
            subscribers.frames.value.bytesInUse
                > min(Self.crowdedBytes, clientMemory.backlogBytesMax / store.shardCount)
        }
    }

    /// Conflates a queue that is behind, and gives it up if that is not enough.
    @inline(never)
    private mutating func shorten(_ queue: TopicQueue) {
        queue.conflate()
        let hasMemory = clientMemory.hasRoom(0)
        var most = min(settings.capacities.topicEvents, hasMemory ? .max : Self.queuedWhenShortMax)
        if !hasMemory || queue.messageBytes == 0, isCrowded {
            let share = settings.capacities.topicEvents / subscribers.queues.count
            most = min(most, max(share, Self.queuedWhenCrowdedMin))
        }
        if queue.events.count - queue.taken > most { restartStreams(of: queue) }
    }

    /// A topic has more events than conflation can bound, so its streams restart.
    private mutating func restartStreams(of queue: TopicQueue) {
        countMessagesAsSkipped(in: queue)
        subscribers.abandon(queue)
        // Its frames must not wait for its turn.
        endRound(of: queue)
        var subscription = subscribers.topics.firstSubscription(ofTopic: queue.topic)
        while subscription != .null {
            let stream = subscribers.topics[subscription].stream
            subscription = subscribers.topics[subscription].next
            recordLag(of: stream, because: Self.nodeFellBehind)
            restart(stream)
            askNext(stream)
        }
    }

    /// The present state replaces a queue's changes, but not its messages. Checking each of them for
    /// each stream would take too long, so the count includes those that a client may not read.
    private mutating func countMessagesAsSkipped(in queue: TopicQueue) {
        let counts = queue.messageCounts()
        var subscription = subscribers.topics.firstSubscription(ofTopic: queue.topic)
        while subscription != .null {
            let stream = subscribers.topics[subscription].stream
            subscription = subscribers.topics[subscription].next
            guard takesMessages(stream) else { continue }
            let missed = counts[queue.index(after: subscribers[stream].served)]
            subscribers[stream].skipped &+= missed
        }
    }

    /// Events from `shard` were lost, so the affected streams restart from the current state.
    private mutating func restartStreams(of shard: Int) {
        for index in transport.connectionNumbers {
            guard case .events(let stream) = transport.connection(index).stream else {
                continue
            }
            guard transport.connection(index).state == .open,
                !subscribers[stream].flags.contains(.ended),
                subscribers[stream].spansShards || Int(subscribers[stream].shard) == shard
            else { continue }
            recordLag(of: stream, because: Self.nodeFellBehind)
            restart(stream)
            askNext(stream)
        }
    }
}
