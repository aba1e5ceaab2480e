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
    /// In the turn's budget, a long catch-up page counts as this many sends.
    private static let pageSends = 8
    /// So many small pages for HTTP/2 streams are free in a turn, because they need no send of their
    /// own. A turn opens hundreds of such streams, and events would wait behind their pages.
    private static let freePagesPerTurn = 2048
    private static let smallPageBytesMax = 2048
    /// If a topic has more events after conflation, its subscribers begin again with the present
    /// state. The second limit holds while client memory is used up.
    private static let queuedEventsMax = 64 * 1024
    private static let queuedWhenShortMax = 1024
    /// While a shard's frames take more, all topics share `queuedEventsMax`, down to a few events each.
    private static let crowdedBytes = 32 << 20
    private static let queuedWhenCrowdedMin = 16
    /// Other nodes do not wait for a full topic. Beyond this limit, their messages are dropped.
    private static let messageBytesMax = 8 << 20
    private static let spareQueuesMax = 16

    // MARK: Receiving

    /// Queues a change of this shard for its subscribers.
    mutating func fanOut(_ change: RecentChanges.Look) {
        let frame = unsafe live.subscribers.frames.make(key: change.key, text: change.text)
        let entry = change.entry
        unsafe frame.pointee.kind = entry.kind
        unsafe frame.pointee.isMessage = entry.isMessage
        unsafe frame.pointee.from = UInt16(truncatingIfNeeded: number)
        unsafe frame.pointee.table = entry.table
        unsafe frame.pointee.owner = entry.owner
        unsafe frame.pointee.seq = entry.seq
        unsafe frame.pointee.hash = entry.hash
        unsafe frame.pointee.atNs = entry.atNs
        unsafe frame.pointee.skipped = entry.skipped
        unsafe enqueue(frame)
    }

    /// Queues a change of another shard for this shard's subscribers.
    mutating func receiveEvent(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Event.self)
        var body = message.body(after: head)
        let key = unsafe body.take(head.keyCount).unsafeBuffer
        let text: UnsafeRawBufferPointer
        if let memory = unsafe head.textMemory {
            unsafe text = unsafe UnsafeRawBufferPointer(start: memory, count: Int(head.textCount))
        } else {
            unsafe text = body.take(head.textCount).unsafeBuffer
        }
        let frame = unsafe live.subscribers.frames.make(key: key, text: text)
        if let memory = unsafe head.textMemory {
            unsafe memory.deallocate()
            clientMemory.releaseBuffer(text.count)
        }
        unsafe frame.pointee.kind = head.change
        unsafe frame.pointee.isMessage = head.isMessage
        unsafe frame.pointee.from = UInt16(truncatingIfNeeded: shard)
        unsafe frame.pointee.table = head.table
        unsafe frame.pointee.owner = RecordOwner(rawValue: head.owner)
        unsafe frame.pointee.seq = head.seq
        unsafe frame.pointee.hash = head.hash
        unsafe frame.pointee.atNs = head.atNs
        unsafe frame.pointee.skipped = head.skipped
        unsafe enqueue(frame)
    }

    mutating func receiveCatchUpPage(_ message: MessageView) {
        let head = message.head(as: Message.CatchUpPage.self)
        unsafe live.subscribers.queue.append(.page(head.memory))
    }

    private mutating func enqueue(_ frame: UnsafeMutablePointer<Frame>) {
        unsafe live.subscribers.queue.append(.event(frame))
    }

    // MARK: Sorting by topic

    /// Whether there is more to deliver in the next turn.
    mutating func hasToFanOut() -> Bool {
        live.subscribers.turnCount > 0 || live.subscribers.queue.count > 0
    }

    /// Delivers waiting events, as many as one turn allows.
    @inline(never)
    mutating func fanOut() {
        let sends = sendsInTurn
        var left = sends
        sortArrivals(&left)
        var budget = max(left, sends / 4) * Self.cost(events: 1)
        while budget > 0, let queue = live.subscribers.takeTurn() {
            let share = budget / (live.subscribers.turnCount + 1)
            budget -= transport.isPaced ? pace(queue, share: share) : advance(queue, share: share)
        }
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
        while let item = live.subscribers.queue.popFirst() {
            switch item {
            case .event(let frame): unsafe sort(frame)
            case .page(let memory):
                // Events wait behind pages, but not without a limit.
                if live.subscribers.queue.count > Self.queuedEventsMax { sends = max(sends, 1) }
                guard sends > 0 else { return live.subscribers.queue.putBack(item) }
                let head = unsafe memory.assumingMemoryBound(to: EventPage.Head.self)
                let bytes = unsafe head.pointee.heldBytes + Int(head.pointee.runBytes)
                let isSmall = bytes <= Self.smallPageBytesMax
                var cost = isSmall ? 1 : Self.pageSends
                if unsafe head.pointee.sourceChange == nil {
                    if isSmall, freePages > 0, unsafe transport.isStream(head.pointee.connection) {
                        (freePages, cost) = (freePages - 1, 0)
                    }
                    if case .events(let number) = unsafe transport.line(head.pointee.connection)
                        .stream
                    {
                        cost += deliverAll(to: number, through: live.subscribers.order) / 64
                    }
                    unsafe applyCatchUpPage(memory)
                } else if unsafe !restartStreams(after: &head.pointee, &sends) {
                    return live.subscribers.queue.putBack(item)
                }
                unsafe EventPage.release(memory, countedIn: clientMemory)
                sends -= cost
            case .lost(let shard): restartStreams(of: shard)
            }
        }
    }

    private mutating func sort(_ frame: UnsafeMutablePointer<Frame>) {
        defer { unsafe live.subscribers.frames.release(frame) }
        let matched = unsafe live.subscribers.matched
        let count = unsafe live.subscribers.topics.match(
            frame.pointee.table, frame.pointee.hash, FramePool.key(frame), into: matched)
        guard count > 0 else { return }
        unsafe FramePool.writePrefix(frame, origin: live.subscribers.origin)
        for place in 0..<count {
            let queue = unsafe live.subscribers.topicQueue(of: matched[place])
            let isLost = unsafe frame.pointee.isMessage && mustDrop(frame, from: queue)
            unsafe frame.pointee.references += 1
            let event = unsafe TopicQueue.Event(
                frame: frame, order: EventOrder(number: live.subscribers.order.number &+ 1),
                queuedMs: turn.nowMs, isShared: count > 1, isLost: isLost)
            queue.append(event)
            if event.messageBytes > 0 {
                unsafe countMessages(event.messageBytes, of: publisher(of: frame), in: queue)
            }
            // Among thousands of topics, a turn comes too late to bound the memory.
            if queue.isBehind(roundBytes: 0, nowMs: turn.nowMs), isCrowded { shorten(queue) }
        }
        live.subscribers.order.number &+= 1
        if live.subscribers.order.number.trailingZeroBitCount >= 30 { renewOrders() }
    }

    /// Keeps the place of an idle stream from wrapping around into the future.
    private mutating func renewOrders() {
        let oldest = EventOrder(number: live.subscribers.order.number &- 1 << 29)
        for index in transport.lineNumbers {
            guard case .events(let number) = transport.line(index).stream else { continue }
            let stream = unsafe live.subscribers.slots.place(number)
            if unsafe oldest.isAfter(stream.pointee.served) {
                unsafe stream.pointee.served = oldest
            }
        }
    }

    private func mustDrop(_ message: UnsafeMutablePointer<Frame>, from queue: TopicQueue) -> Bool {
        if unsafe FramePool.text(message).isEmpty { return true }
        return unsafe queue.messageBytes > Self.messageBytesMax
            && queue.shares.isFull(for: publisher(of: message))
    }

    private func publisher(of message: UnsafeMutablePointer<Frame>) -> Principal {
        let text = unsafe FramePool.text(message).assumingMemoryBound(to: UInt8.self)
        return unsafe MessageShares.publisher(of: text.span, owner: message.pointee.owner)
    }

    /// Counts bytes that enter or leave a queue. A publisher waits while it has its share.
    @inline(never)
    private mutating func countMessages(
        _ bytes: Int, of publisher: RecordOwner, in queue: TopicQueue
    ) {
        let fullTopics = nodeState.fullTopics
        for change in queue.shares.add(bytes, of: publisher) {
            let name = queue.name ?? FullTopics.Name(live.subscribers.topic(of: queue))
            queue.name = name
            fullTopics.apply(change, to: name)
        }
        if queue.shares.isEmpty { queue.name = nil }
        for change in live.messageShares.add(bytes, of: publisher) {
            fullTopics.apply(change, to: .all)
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
                queue.nextListener = live.subscribers.topics.firstSubscription(ofTopic: queue.topic)
            }
            queue.fillRound(bytesMax: roundBytes, nowMs: turn.nowMs)
            spent = 0
        }
        if transport.isPaced {
            spent += visitPaced(queue, share: share)
        } else {
            while queue.nextListener != TopicIndex.none, spent < max(1, share) {
                spent += visitNext(of: queue)
            }
        }
        if queue.nextListener == TopicIndex.none, !transport.isPaced || queue.pacing.unpaid == nil {
            endRound(of: queue)
        } else {
            live.subscribers.giveTurn(to: queue)
        }
        return max(1, spent)
    }

    private mutating func endRound(of queue: TopicQueue) {
        if queue.messageBytes > 0 {
            for event in queue.endingEvents where event.messageBytes > 0 {
                unsafe countMessages(-event.messageBytes, of: publisher(of: event.frame), in: queue)
            }
        }
        let nowNs = Clock.monotonicNs()
        let shown = metrics.shown
        var totalNs: UInt64 = 0
        queue.endRound(&live.subscribers.frames) { event in
            let ns = unsafe nowNs &- event.frame.pointee.atNs
            shown.countPush(ns: ns)
            totalNs &+= ns
        }
        metrics.counters.pushNs &+= totalNs
        guard !queue.isAbandoned else { return }
        if transport.isPaced { queue.pacing.endRound(isIdle: queue.count == 0) }
        if queue.messageBytes > 0 {
            // A stream may get only one send in a turn. More rounds would make the fastest reader lag.
            runLater(on: number) { $0.live.subscribers.giveTurn(to: queue) }
        } else if queue.count > 0 {
            live.subscribers.giveTurn(to: queue)
        } else {
            live.subscribers.queues[queue.topic] = nil
            if live.subscribers.spareQueues.count < Self.spareQueuesMax, queue.events.capacity < 256
            {
                live.subscribers.spareQueues.append(queue)
            }
        }
    }

    /// Call before removing a subscription: a round moves on to the next one.
    mutating func forgetListener(_ subscription: UInt32) {
        let topic = live.subscribers.topics.topicNumber(of: subscription)
        guard let queue = live.subscribers.queues[topic] else { return }
        if queue.nextListener == subscription {
            queue.nextListener = live.subscribers.topics.subscription(after: subscription)
        }
        if live.subscribers.topics.isLast(subscription) { live.subscribers.abandon(queue) }
    }

    // MARK: Visits

    /// Gives the next subscriber the round's events that it lacks. Returns the cost.
    mutating func visitNext(of queue: TopicQueue) -> Int {
        let listener = queue.nextListener
        queue.nextListener = live.subscribers.topics.subscription(after: listener)
        let subscription = unsafe live.subscribers.topics.subscription(listener)
        let number = unsafe subscription.pointee.stream
        let stream = unsafe live.subscribers.slots.place(number)
        let heldBytes = unsafe stream.pointee.heldBytes
        queue.visitedCount += 1
        let start = unsafe queue.index(after: stream.pointee.served)
        guard start < queue.taken else { return Self.cost(events: 0) }
        let (events, last) = (start..<queue.taken, queue.events[queue.taken - 1].order)
        var count = events.count
        if unsafe stream.pointee.subscriptionCount > 1, live.subscribers.queues.count > 1 {
            count = deliverAll(to: number, through: last)
        } else {
            unsafe stream.pointee.served = last
            // A lone event is shared in its own frame, but that lacks the id of a log's reader.
            let followsLogs = unsafe stream.pointee.flags.contains(.followsLogs)
            if count > 1 || followsLogs && queue.visitedCount > 1,
                unsafe stream.pointee.skipped == 0,
                unsafe SubscriptionState(rawValue: subscription.pointee.state).isLive,
                unsafe !stream.pointee.flags.contains(.isUnended),
                let reader = unsafe BatchReader(
                    stream.pointee, of: live.subscribers.topics.topic(of: listener))
            {
                deliverBatch(events, of: queue, to: listener, number, reader)
            } else {
                for place in events { deliver(queue.events[place], to: listener) }
            }
        }
        return unsafe Self.cost(events: count, bytes: Int(stream.pointee.heldBytes &- heldBytes))
    }

    /// Delivers events to a stream whose bytes are those of other streams. The first stream at a
    /// place gets the events one by one, and the next ones share the result.
    private mutating func deliverBatch(
        _ events: Range<Int>, of queue: TopicQueue, to listener: UInt32, _ number: UInt32,
        _ reader: BatchReader
    ) {
        let stream = unsafe live.subscribers.slots.place(number)
        let known = queue.batches.firstIndex { $0.layout == reader.layout }
        if let known, case let batch = queue.batches[known], batch.events == events,
            batch.logBefore == reader.log?.offset,
            unsafe stream.pointee.seq < queue.events[events.lowerBound].frame.pointee.seq,
            unsafe canHold(stream, batch.bytes.count)
                || batch.hasOnlyMessages && canHoldMessages(stream, batch.bytes.count),
            unsafe mayReceive(stream, events, of: queue)
        {
            metrics.counters.eventsPushed &+= UInt64(events.count)
            unsafe stream.pointee.lastEventMs = turn.wallMs
            unsafe stream.pointee.seq = queue.events[events.upperBound - 1].frame.pointee.seq
            if let log = reader.log, let offset = batch.logAfter {
                unsafe stream.pointee.logs?.places[log.index].from = .after(offset)
            }
            return unsafe add(
                batch.frame, batch.bytes.lowerBound, batch.bytes.upperBound, to: number)
        }
        let (before, pushed) = unsafe (lastPiece(of: stream), metrics.counters.eventsPushed)
        for place in events { deliver(queue.events[place], to: listener) }
        guard metrics.counters.eventsPushed &- pushed == events.count,
            unsafe transport.line(stream.pointee.connection).state == .open,
            reader.log == nil || queue.events[events].allSatisfy({ $0.keepsLog }),
            let after = unsafe BatchReader(
                stream.pointee, of: live.subscribers.topics.topic(of: listener)),
            after.layout == reader.layout, let piece = onePiece(of: number, after: before)
        else { return }
        if let known {
            unsafe live.subscribers.frames.release(queue.batches.remove(at: known).frame)
        }
        unsafe piece.frame.pointee.references += 1
        queue.batches.append(
            unsafe TopicQueue.Batch(
                events: events, layout: reader.layout, logBefore: reader.log?.offset,
                logAfter: after.log?.offset, frame: piece.frame, bytes: piece.start..<piece.end,
                hasOnlyMessages: queue.events[events].allSatisfy { $0.messageBytes > 0 }))
    }

    /// All of a stream's output that follows `before`; nil if it can't be combined.
    private mutating func onePiece(of number: UInt32, after before: UInt32?) -> Piece? {
        let stream = unsafe live.subscribers.slots.place(number)
        _ = unsafe gatherPieces(stream, after: before)
        var first = unsafe stream.pointee.firstPiece
        if let before { first = unsafe live.subscribers.pieces.place(before).pointee.next }
        guard unsafe first == lastPiece(of: stream) else { return nil }
        return unsafe live.subscribers.pieces.place(first).pointee
    }

    /// Before a drain ends a stream: its messages were accepted, and no node replays them.
    mutating func deliverWaiting(to line: Line) {
        guard !live.subscribers.queues.isEmpty, case .events(let number) = line.stream else {
            return
        }
        guard !transport.isPaced || reserveLinkForWaiting(of: number) else { return }
        _ = deliverAll(to: number, through: live.subscribers.order)
    }

    /// Gives a stream the waiting events of all its topics, up to `last`. Returns their number.
    private mutating func deliverAll(to number: UInt32, through last: EventOrder) -> Int {
        guard !live.subscribers.queues.isEmpty else { return 0 }
        let stream = unsafe live.subscribers.slots.place(number)
        var due: [(event: TopicQueue.Event, listener: UInt32, rank: Int)] = []
        var listener = unsafe stream.pointee.firstSubscription
        while listener != TopicIndex.none {
            defer {
                listener = unsafe live.subscribers.topics.subscription(listener).pointee
                    .nextOfStream
            }
            let topic = live.subscribers.topics.topicNumber(of: listener)
            guard let queue = live.subscribers.queues[topic] else { continue }
            if transport.isPaced { live.advancedBytes += queue.messageBytes }
            // A busy topic must not fill the stream's buffer before the other topics' events.
            queue.conflate(beyond: settings.streamBufferBytes / 2, &live.subscribers.frames)
            if last.isAfter(queue.seen) { queue.seen = last }
            var place = unsafe queue.index(after: stream.pointee.served)
            while place < queue.events.count, case let event = queue.events[place],
                !event.order.isAfter(last)
            {
                // Of one event in several topics, the first counts: one that has left out less, or
                // else the key's own, which follows a log.
                due.append((event, listener, 2 * Int(event.skipped) + (queue.isOfKey ? 0 : 1)))
                place += 1
            }
        }
        unsafe stream.pointee.served = last
        due.sort {
            $0.event.order.number == $1.event.order.number
                ? $0.rank < $1.rank : $1.event.order.isAfter($0.event.order)
        }
        for one in due { deliver(one.event, to: one.listener) }
        live.advancedBytes = 0
        return due.count
    }

    private mutating func deliver(_ event: TopicQueue.Event, to listener: UInt32) {
        let frame = unsafe event.frame
        if unsafe LogEventHead(in: FramePool.text(frame)) != nil {
            return deliverEntry(event, to: listener)
        }
        let subscription = unsafe live.subscribers.topics.subscription(listener)
        let number = unsafe subscription.pointee.stream
        let stream = unsafe live.subscribers.slots.place(number)
        let state = unsafe SubscriptionState(rawValue: subscription.pointee.state)
        guard unsafe mayReceive(stream, frame), state.isLive || wants(listener, state, event),
            unsafe isNew(stream, frame)
        else { return }
        let count = unsafe Int(frame.pointee.dataEnd &- frame.pointee.chunkStart) + 2
        // An event without text says that the key's record has to be asked for.
        if !event.isLost, unsafe !FramePool.text(frame).isEmpty,
            unsafe canHold(stream, count)
                || (frame.pointee.isMessage || stream.pointee.isTranslated)
                    && canHoldMessages(stream, count)
        {
            // A gap between messages is reported where it is.
            if unsafe frame.pointee.isMessage && stream.pointee.skipped > 0 { reportLag(number) }
            if unsafe stream.pointee.flags.contains(.followsLogs) {
                guard unsafe leaveLog(frame, to: listener, number) else { return }
            }
            // Of the records under a prefix, a translator needs only the newest state.
            if event.skipped > 0,
                unsafe !stream.pointee.isTranslated
                    || live.subscribers.topics.topic(of: listener).isKey
            {
                sendLagged(number, UInt64(event.skipped))
            }
            unsafe push(frame, to: number)
        } else {
            markStale(event, to: listener, number)
        }
    }

    private mutating func mayReceive(
        _ stream: UnsafeMutablePointer<Subscriber>, _ events: Range<Int>, of queue: TopicQueue
    ) -> Bool {
        var checked: RecordOwner? = nil
        for place in events {
            let frame = unsafe queue.events[place].frame
            if queue.isOfKey, unsafe checked == frame.pointee.owner { continue }
            guard unsafe mayReceive(stream, frame) else { return false }
            checked = unsafe frame.pointee.owner
        }
        return true
    }

    /// Whether the stream is open, and its client may see the event.
    @inline(__always)
    mutating func mayReceive(
        _ stream: UnsafeMutablePointer<Subscriber>, _ frame: UnsafeMutablePointer<Frame>
    ) -> Bool {
        guard unsafe !stream.pointee.flags.contains(.ended),
            unsafe transport.line(stream.pointee.connection).state == .open
        else { return false }
        let everybody = unsafe store.reading(frame.pointee.table, .nobody)
        if unsafe everybody.covers(FramePool.key(frame).bytes, of: frame.pointee.owner) {
            return true
        }
        if unsafe stream.pointee.isTranslated { return true }
        let access = unsafe store.reading(
            frame.pointee.table, stream.pointee.credential.asker(atMs: turn.wallMs))
        return unsafe access.covers(FramePool.key(frame).bytes, of: frame.pointee.owner)
    }

    /// False if the stream has already received the event through another topic. Otherwise marks
    /// the event as received.
    @inline(__always)
    mutating func isNew(
        _ stream: UnsafeMutablePointer<Subscriber>, _ frame: UnsafeMutablePointer<Frame>
    ) -> Bool {
        let seq = unsafe frame.pointee.seq
        if let positions = unsafe stream.pointee.positions {
            let from = unsafe Int(frame.pointee.from)
            if unsafe seq <= positions[from] { return false }
            unsafe positions[from] = seq
        } else {
            if unsafe seq <= stream.pointee.seq { return false }
            unsafe stream.pointee.seq = seq
        }
        return true
    }

    /// Leaves out an event for a stream that will get the key's newest state later.
    private mutating func skip(
        _ event: TopicQueue.Event, _ stream: UnsafeMutablePointer<Subscriber>
    ) {
        unsafe stream.pointee.skipped &+= event.changeCount
        metrics.counters.eventsConflated &+= 1
    }

    /// Whether a subscription that is not live yet gets an event.
    mutating func wants(
        _ listener: UInt32, _ state: SubscriptionState, _ event: TopicQueue.Event
    ) -> Bool {
        let frame = unsafe event.frame
        let subscription = unsafe live.subscribers.topics.subscription(listener)
        let stream = unsafe live.subscribers.slots.place(subscription.pointee.stream)
        // The client takes "now" to be the reply's head, and another node's answer comes much later.
        if state.missing == .fromNow,
            unsafe store.isSpread(frame.pointee.table) || stream.pointee.isTranslated
        {
            return unsafe !stream.pointee.flags.contains(.headWaits)
        }
        guard let catchUp = unsafe CatchUp.of(subscription) else {
            // The pending catch-up answer will include this change or a newer one.
            if state.missing == .stale, unsafe state.isWaiting || frame.pointee.isMessage {
                unsafe skip(event, stream)
            }
            return false
        }
        let key = unsafe FramePool.key(frame)
        if catchUp.missing == .stale {
            guard let serial = unsafe catchUp.stale[Array(key)] else { return true }
            if unsafe serial == 0 || frame.pointee.isMessage { unsafe skip(event, stream) }
            return false
        }
        let from = unsafe Int(frame.pointee.from)
        if catchUp.parts[from].state == .live { return true }
        if let place = catchUp.parts[from].place {
            let group = unsafe store.group(of: key.bytes, in: frame.pointee.table)
            return unsafe place.hasListed(key, in: group, after: catchUp.parts[from].after)
        }
        guard catchUp.missing == .records, !catchUp.parts[from].after.isEmpty else { return false }
        // Keys after this one are not listed yet. The listing will show their newest state, so they
        // need no event.
        return unsafe catchUp.parts[from].after.withUnsafeBytes { after in
            unsafe !after.lexicographicallyPrecedes(key)
        }
    }

    // MARK: Too many events

    private var isCrowded: Bool {
        mutating get {
            live.subscribers.frames.bytesInUse
                > min(Self.crowdedBytes, clientMemory.backlogBytesMax / store.shardCount)
        }
    }

    /// Conflates a queue that is behind, and gives it up if that is not enough.
    @inline(never)
    private mutating func shorten(_ queue: TopicQueue) {
        queue.conflate(&live.subscribers.frames)
        let hasMemory = clientMemory.hasRoom(0)
        var most = hasMemory ? Self.queuedEventsMax : Self.queuedWhenShortMax
        if !hasMemory || queue.messageBytes == 0, isCrowded {
            let share = Self.queuedEventsMax / live.subscribers.queues.count
            most = min(most, max(share, Self.queuedWhenCrowdedMin))
        }
        if queue.events.count - queue.taken > most { restartStreams(of: queue) }
    }

    /// A topic has more events than conflation can bound, so its streams restart.
    private mutating func restartStreams(of queue: TopicQueue) {
        live.subscribers.abandon(queue)
        // Its frames must not wait for its turn.
        endRound(of: queue)
        var listener = live.subscribers.topics.firstSubscription(ofTopic: queue.topic)
        while listener != TopicIndex.none {
            let number = unsafe live.subscribers.topics.subscription(listener).pointee.stream
            listener = live.subscribers.topics.subscription(after: listener)
            recordLag(of: number, because: Self.nodeFellBehind)
            restart(number)
            askNext(number)
        }
    }

    /// Events from `shard` were lost, so the affected streams restart from the current state.
    private mutating func restartStreams(of shard: Int) {
        for index in transport.lineNumbers {
            guard case .events(let number) = transport.line(index).stream else {
                continue
            }
            let stream = unsafe live.subscribers.slots.place(number)
            guard transport.line(index).state == .open,
                unsafe !stream.pointee.flags.contains(.ended),
                unsafe stream.pointee.shard == Subscriber.spansShards
                    || Int(stream.pointee.shard) == shard
            else { continue }
            recordLag(of: number, because: Self.nodeFellBehind)
            restart(number)
            askNext(number)
        }
    }
}
