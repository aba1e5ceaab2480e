import Accounts
import Storage
import Buffers
import Cluster
import Keyspace
import Machine

/// Delivers events to this shard's subscribers, in order, in a bounded share of each turn.
///
/// An event is delivered to all of its subscribers before the next one begins, however many turns
/// that takes. So every stream gets a shard's changes in order, and one number in the event id says
/// how far it has come.
extension Shard {
    /// How many streams get an event in one turn: a millisecond of sending in the kernel. Each send
    /// is a completion in the next batch, which must have room for everybody's requests as well. If
    /// every turn made more completions than the next one can take, requests would wait longer and
    /// longer.
    private static let deliveriesPerTurn = 128
    /// The limit instead of `deliveriesPerTurn` while completions are waiting.
    private static let deliveriesWhenBehind = 32
    /// In the turn's budget, one catch-up page counts as this many deliveries.
    private static let pageDeliveries = 8
    /// So many small pages for HTTP/2 streams are free in a turn, because they need no send of their
    /// own. A turn opens hundreds of such streams, and events would wait behind their pages.
    private static let freePagesPerTurn = 2048
    private static let freePageBytesMax = 2048
    /// When the first event in the queue has waited this long, events of the same key are
    /// conflated.
    private static let conflateAfterMs: UInt64 = 50
    /// If the queue has more frames, the subscribers begin again with the present state.
    private static let queuedFramesMax = 64 * 1024

    // MARK: Receiving

    /// Queues a change of this shard for its subscribers.
    mutating func fanOut(_ change: RecentChanges.Look) {
        let frame = unsafe live.subscribers.frames.make(key: change.key, text: change.text)
        let entry = change.entry
        unsafe frame.pointee.kind = entry.kind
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
    mutating func receiveEvent(_ message: UnsafeRawBufferPointer, from shard: Int) {
        let head = unsafe message.load(as: Message.Event.self)
        let start = MemoryLayout<Message.Event>.size
        let middle = start + Int(head.keyCount)
        let key = unsafe UnsafeRawBufferPointer(rebasing: message[start..<middle])
        let text: UnsafeRawBufferPointer
        if let memory = unsafe head.textMemory {
            unsafe text = unsafe UnsafeRawBufferPointer(start: memory, count: Int(head.textCount))
        } else {
            unsafe text = unsafe UnsafeRawBufferPointer(
                rebasing: message[middle..<middle + Int(head.textCount)])
        }
        let frame = unsafe live.subscribers.frames.make(key: key, text: text)
        if let memory = unsafe head.textMemory {
            unsafe memory.deallocate()
            clientMemory.release(text.count)
        }
        unsafe frame.pointee.kind = head.change
        unsafe frame.pointee.from = UInt16(truncatingIfNeeded: shard)
        unsafe frame.pointee.table = head.table
        unsafe frame.pointee.owner = RecordOwner(rawValue: head.owner)
        unsafe frame.pointee.seq = head.seq
        unsafe frame.pointee.hash = head.hash
        unsafe frame.pointee.atNs = head.atNs
        unsafe frame.pointee.skipped = head.skipped
        unsafe enqueue(frame)
    }

    mutating func receiveCatchUpPage(_ message: UnsafeRawBufferPointer) {
        let head = unsafe message.load(as: Message.CatchUpPage.self)
        unsafe live.subscribers.queue.append(.page(head.memory))
    }

    private mutating func enqueue(_ frame: UnsafeMutablePointer<Frame>) {
        unsafe frame.pointee.queuedMs = turn.nowMs
        unsafe live.subscribers.queue.append(.event(frame))
    }

    // MARK: Delivering

    /// Whether there is more to deliver in the next turn.
    mutating func hasToFanOut() -> Bool {
        unsafe live.subscribers.current != nil || live.subscribers.queue.count > 0
    }

    /// Delivers queued events, as many as one turn allows.
    mutating func fanOut() {
        var budget = transport.driver.isBehind ? Self.deliveriesWhenBehind : Self.deliveriesPerTurn
        var freePages = Self.freePagesPerTurn
        while budget > 0 {
            if let frame = unsafe live.subscribers.current {
                unsafe continueFanOut(of: frame, &budget)
                continue
            }
            if live.subscribers.queue.count > 1 { conflate() }
            guard let item = live.subscribers.queue.popFirst() else { return }
            switch item {
            case .removed: break
            case .event(let frame): unsafe beginFanOut(of: frame)
            case .page(let memory):
                let head = unsafe memory.assumingMemoryBound(to: EventPage.Head.self)
                var cost = Self.pageDeliveries
                if unsafe head.pointee.sourceChange == nil {
                    if freePages > 0, unsafe head.pointee.heldBytes <= Self.freePageBytesMax,
                        unsafe transport.isStream(head.pointee.connection)
                    {
                        (freePages, cost) = (freePages - 1, 0)
                    }
                    unsafe applyCatchUpPage(memory)
                } else if unsafe !restartStreams(after: &head.pointee, &budget) {
                    return live.subscribers.queue.putBack(item)
                }
                unsafe EventPage.release(memory, countedIn: clientMemory)
                budget -= cost
            case .lost(let shard): restartStreams(of: shard)
            }
        }
    }

    private mutating func beginFanOut(of frame: UnsafeMutablePointer<Frame>) {
        let table = unsafe frame.pointee.table
        let matched = unsafe live.subscribers.matched
        live.subscribers.matchedCount = unsafe live.subscribers.topics.match(
            table, frame.pointee.hash, FramePool.key(frame), into: matched)
        guard live.subscribers.matchedCount > 0 else {
            return unsafe live.subscribers.frames.release(frame)
        }
        unsafe FramePool.writePrefix(frame, origin: live.subscribers.origin)
        unsafe live.subscribers.current = unsafe frame
        live.subscribers.matchedAt = 0
        live.subscribers.nextListener = unsafe live.subscribers.topics.firstSubscription(
            ofTopic: matched[0])
    }

    private mutating func continueFanOut(of frame: UnsafeMutablePointer<Frame>, _ budget: inout Int)
    {
        // Delivery to many subscribers takes several turns, and the table's read rule may change in
        // between.
        let everybody = unsafe store.reading(frame.pointee.table, .nobody)
        live.subscribers.currentIsForAll = unsafe everybody.covers(
            FramePool.key(frame), of: frame.pointee.owner)
        let isOfLog = unsafe LogMark(in: FramePool.text(frame)) != nil
        while budget > 0 {
            while live.subscribers.nextListener == TopicIndex.none {
                live.subscribers.matchedAt += 1
                guard live.subscribers.matchedAt < live.subscribers.matchedCount else {
                    return unsafe endFanOut(of: frame)
                }
                let topic = unsafe live.subscribers.matched[live.subscribers.matchedAt]
                if topic != TopicIndex.none {
                    live.subscribers.nextListener = live.subscribers.topics.firstSubscription(
                        ofTopic: topic)
                }
            }
            let listener = live.subscribers.nextListener
            live.subscribers.nextListener = live.subscribers.topics.subscription(after: listener)
            budget -= 1
            if isOfLog {
                unsafe deliverEntry(frame, to: listener)
            } else {
                unsafe deliver(frame, to: listener)
            }
        }
    }

    private mutating func endFanOut(of frame: UnsafeMutablePointer<Frame>) {
        let ns = unsafe Clock.monotonicNs() &- frame.pointee.atNs
        metrics.shown.countPush(ns: ns)
        metrics.counters.pushNs &+= ns
        unsafe live.subscribers.current = nil
        unsafe live.subscribers.frames.release(frame)
    }

    /// Call before removing a subscription: an event that is being delivered moves on to the next one.
    mutating func forgetListener(_ subscription: UInt32) {
        if live.subscribers.nextListener == subscription {
            live.subscribers.nextListener = live.subscribers.topics.subscription(
                after: subscription)
        }
        guard unsafe live.subscribers.current != nil, live.subscribers.topics.isLast(subscription)
        else { return }
        let topic = live.subscribers.topics.topicNumber(of: subscription)
        for place in live.subscribers.matchedAt..<live.subscribers.matchedCount
        where unsafe live.subscribers.matched[place] == topic {
            unsafe live.subscribers.matched[place] = TopicIndex.none
        }
    }

    private mutating func deliver(_ frame: UnsafeMutablePointer<Frame>, to listener: UInt32) {
        let subscription = unsafe live.subscribers.topics.subscription(listener)
        let number = unsafe subscription.pointee.stream
        let stream = unsafe live.subscribers.slots.place(number)
        let state = unsafe SubscriptionState(rawValue: subscription.pointee.state)
        // Clients that do not read are skipped quickly: the key is already stale for them.
        if state.isWaiting, state.missing == .stale, live.subscribers.currentIsForAll,
            unsafe subscription.pointee.note == nil
        {
            return unsafe skip(frame, stream)
        }
        guard unsafe mayReceive(stream, frame) else { return }
        if !state.isLive {
            guard unsafe wants(listener, state, frame) else { return }
        }
        guard unsafe isNew(stream, frame) else { return }
        let count = unsafe Int(frame.pointee.dataEnd &- frame.pointee.chunkStart) + 2
        // An event without text says that the key's record has to be asked for.
        if unsafe !FramePool.text(frame).isEmpty, unsafe canHold(stream, count) {
            if unsafe stream.pointee.flags.contains(.followsLogs) {
                guard unsafe leaveLog(frame, to: listener, number) else { return }
            }
            unsafe push(frame, to: number)
        } else {
            unsafe markStale(frame, to: listener, number)
        }
    }

    /// Whether the stream is open, and its client may see the event that is being delivered.
    @inline(__always)
    mutating func mayReceive(
        _ stream: UnsafeMutablePointer<Subscriber>, _ frame: UnsafeMutablePointer<Frame>
    ) -> Bool {
        guard unsafe !stream.pointee.flags.contains(.ended),
            unsafe transport.line(stream.pointee.connection).state == .open
        else { return false }
        if live.subscribers.currentIsForAll { return true }
        let access = unsafe store.reading(frame.pointee.table, stream.pointee.credential.asker)
        return unsafe access.covers(FramePool.key(frame), of: frame.pointee.owner)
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
        _ frame: UnsafeMutablePointer<Frame>, _ stream: UnsafeMutablePointer<Subscriber>
    ) {
        unsafe stream.pointee.skipped &+= 1 &+ frame.pointee.skipped
        metrics.counters.eventsConflated &+= 1
    }

    /// Whether a subscription that is not live yet gets an event.
    mutating func wants(
        _ listener: UInt32, _ state: SubscriptionState, _ frame: UnsafeMutablePointer<Frame>
    ) -> Bool {
        let subscription = unsafe live.subscribers.topics.subscription(listener)
        let stream = unsafe live.subscribers.slots.place(subscription.pointee.stream)
        // The client takes "now" to be the reply's head, and another node's answer comes much later.
        if state.missing == .fromNow, unsafe store.isSpread(frame.pointee.table) {
            return unsafe !stream.pointee.flags.contains(.headWaits)
        }
        guard let catchUp = unsafe CatchUp.of(subscription) else {
            // The pending catch-up answer will include this change or a newer one.
            if state.missing == .stale, unsafe state.isWaiting || Self.isMessage(frame) {
                unsafe skip(frame, stream)
            }
            return false
        }
        let key = unsafe FramePool.key(frame)
        if catchUp.missing == .stale {
            guard let serial = unsafe catchUp.stale[Array(key)] else { return true }
            if unsafe serial == 0 || Self.isMessage(frame) { unsafe skip(frame, stream) }
            return false
        }
        let from = unsafe Int(frame.pointee.from)
        if catchUp.parts[from].state == .live { return true }
        if let place = catchUp.parts[from].place {
            let group = unsafe store.group(of: key, in: frame.pointee.table)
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

    /// If events arrive faster than they can be delivered, events of one key that are still in the
    /// queue are conflated: the last one replaces the others, and says how many there were.
    private mutating func conflate() {
        guard case .event(let first) = live.subscribers.queue[0],
            unsafe turn.nowMs &- first.pointee.queuedMs >= Self.conflateAfterMs
        else { return }
        guard live.subscribers.queue.count <= Self.queuedFramesMax else {
            return dropQueuedEvents()
        }
        // The latest position of each key. If two keys share a slot, only a chance to conflate is
        // lost.
        unsafe withUnsafeTemporaryAllocation(of: Int32.self, capacity: 4096) { latest in
            unsafe latest.initialize(repeating: -1)
            var place = live.subscribers.queue.count - 1
            while place >= 0 {
                defer { place -= 1 }
                guard case .event(let frame) = live.subscribers.queue[place] else {
                    // A catch-up answer is ordered among the events, so no event is conflated
                    // across it.
                    if case .removed = live.subscribers.queue[place] { continue }
                    unsafe latest.update(repeating: -1)
                    continue
                }
                if unsafe Self.isMessage(frame) { continue }
                let slot = unsafe Int(truncatingIfNeeded: frame.pointee.hash) & 4095
                let later = unsafe Int(latest[slot])
                unsafe latest[slot] = Int32(place)
                guard later >= 0, case .event(let newer) = live.subscribers.queue[later],
                    unsafe Self.isSameKey(frame, newer)
                else { continue }
                let first = unsafe LogMark(in: FramePool.text(frame))
                guard unsafe (first == nil) == (LogMark(in: FramePool.text(newer)) == nil) else {
                    continue
                }
                if let first {
                    // Entries are never left out. Their readers take them from the log in one step.
                    unsafe UnsafeMutableRawBufferPointer(mutating: FramePool.text(newer))
                        .storeBytes(of: LogMark(.wake, at: first.before), as: LogMark.self)
                } else {
                    unsafe newer.pointee.skipped &+= 1 &+ frame.pointee.skipped
                }
                unsafe newer.pointee.queuedMs = unsafe frame.pointee.queuedMs
                unsafe latest[slot] = Int32(later)
                live.subscribers.queue[place] = .removed
                unsafe live.subscribers.frames.release(frame)
            }
        }
        // All queued events were examined. Restart the clock, so that the next pass is
        // `conflateAfterMs` away.
        if case .event(let first) = live.subscribers.queue[0] {
            unsafe first.pointee.queuedMs = turn.nowMs
        }
    }

    private static func isMessage(_ frame: UnsafeMutablePointer<Frame>) -> Bool {
        unsafe PublishedText.isMessage(FramePool.text(frame))
    }

    private static func isSameKey(
        _ one: UnsafeMutablePointer<Frame>, _ other: UnsafeMutablePointer<Frame>
    ) -> Bool {
        unsafe one.pointee.hash == other.pointee.hash && one.pointee.table == other.pointee.table
            && one.pointee.from == other.pointee.from
            && FramePool.key(one).elementsEqual(FramePool.key(other))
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
            restart(number)
            askNext(number)
        }
    }

    private mutating func dropQueuedEvents() {
        let count = live.subscribers.queue.count
        for _ in 0..<count {
            guard let item = live.subscribers.queue.popFirst() else { break }
            if case .event(let frame) = item {
                unsafe live.subscribers.frames.release(frame)
            } else {
                live.subscribers.queue.append(item)
            }
        }
        for shard in unsafe 0..<state.pointee.shardCount {
            live.subscribers.queue.append(.lost(from: shard))
        }
    }
}
