import Safety
import Storage
import Buffers
import Cluster
import Keyspace
import Machine
import Wire

/// Publishes changes of this shard's keyspace to every shard that has subscribers.
///
/// A change is rendered as text when it happens, and published in order once it is committed.
/// Catch-up answers follow the same order: an answer that shows the state after change 17 is sent
/// after that change and before the next. So a subscriber takes every change that follows the
/// answer, ignores those before it, and compares nothing.
extension Shard {
    // MARK: Delivering

    /// Delivers the changes that have become safe: to this shard's own subscribers, and into the
    /// mailboxes of other shards.
    mutating func deliverChanges() {
        guard store.events.hasSubscribers else { return }
        if let dueMs = store.events.feedsDueMs, dueMs <= turn.nowMs { pollFeeds() }
        store.writeLateEvents()
        if live.publisher.behindCount > 0 { catchUpOutlets() }
        let limit = store.deliverable
        var cursor = live.publisher.deliveredCursor
        var answered = 0
        while true {
            let change = store.events.recent.look(&cursor)
            // Changes that were numbered but not recorded count as delivered with the change before
            // them.
            live.publisher.deliveredSeq =
                change.map { $0.entry.seq - 1 } ?? store.events.recent.lastSeq
            while answered < live.publisher.answers.count,
                live.publisher.answers[answered].seq <= live.publisher.deliveredSeq,
                live.publisher.answers[answered].position <= limit
            {
                deliverPage(live.publisher.answers[answered])
                answered += 1
            }
            if answered < live.publisher.answers.count,
                live.publisher.answers[answered].seq <= live.publisher.deliveredSeq
            {
                break
            }
            guard let change, change.entry.position <= limit else { break }
            unsafe deliverChange(change, at: cursor)
            store.events.recent.advance(&cursor, over: change)
        }
        live.publisher.deliveredCursor = cursor
        if answered > 0 { live.publisher.answers.removeFirst(answered) }
        store.events.recent.trim(
            told: live.publisher.toldSeq(recentBytes: store.events.recent.bytes))
        // Dropping a large change drops everything before it as well, which may include the change
        // at this cursor.
        if !store.events.recent.holds(live.publisher.deliveredCursor) {
            live.publisher.deliveredCursor = store.events.recent.start
        }
        if !store.events.presences.isEmpty { advancePresences() }
        let place = storePlace
        live.publisher.forget(at: turn.nowMs, in: &place.value.events)
    }

    /// Whether a queued answer is ready for delivery in the next turn.
    mutating func hasUndelivered() -> Bool {
        guard let first = live.publisher.answers.first else { return false }
        return first.position <= store.deliverable
    }

    @unsafe private mutating func deliverChange(
        _ change: RecentChanges.Look, at cursor: RecentChanges.Cursor
    ) {
        var shards = change.entry.interest
        while let bit = shards.popFirst() {
            if bit == Feeds.interestBit { unsafe sendToOutlets(change) }
            var target = bit
            while target < nodeState.shardCount {
                if target == number {
                    unsafe enqueue(
                        change.entry, key: change.key.bytes, text: change.text.bytes, from: number)
                } else if !live.publisher.outlets[target].isBehind, unsafe !post(change, to: target)
                {
                    live.publisher.outlets[target].isBehind = true
                    live.publisher.outlets[target].cursor = cursor
                    live.publisher.outlets[target].seq = change.entry.seq
                    live.publisher.behindCount += 1
                }
                target += ShardSet.shardsMax
            }
        }
    }

    private mutating func deliverPage(_ answer: Publisher.PendingPage) {
        if answer.target == number {
            subscribers.queue.append(.page(answer.page))
        } else if answer.target >= Feeds.firstOutlet {
            sendToOutlet(answer)
        } else if live.publisher.outlets[answer.target].isBehind {
            live.publisher.outlets[answer.target].answers.append(answer)
        } else {
            post(answer)
        }
    }

    private mutating func post(_ answer: Publisher.PendingPage) {
        run(on: answer.target) { $0.subscribers.queue.append(.page(answer.page)) }
    }

    /// Sends a change to another shard. False: its mailbox is full, or has a backlog.
    @unsafe private mutating func post(_ change: RecentChanges.Look, to target: Int) -> Bool {
        let entry = change.entry
        let isInline = entry.textCount <= ReplyMemory.inlineBytesMax
        let bodyCount = Int(entry.keyCount) + (isInline ? Int(entry.textCount) : 0)
        guard mail.backlogs[target].isEmpty,
            mailbox(to: target).hasRoom(Message.Event.messageBytes(bodyCount: bodyCount))
        else { return false }
        if isInline {
            postMessage(Message.Event(change: entry), to: target, bodyCount: bodyCount) { body in
                unsafe body.write(change.key.bytes)
                unsafe body.write(change.text.bytes)
            }
        } else {
            let key = unsafe Array(change.key)
            let text = SharedBytes(Int(entry.textCount), countedIn: clientMemory) {
                unsafe $0.write(change.text.bytes)
            }
            run(on: target) { [number] in
                $0.enqueue(entry, key: key.bytes, text: text.span, from: number)
            }
        }
        return true
    }

    /// Sends the shards whose mailbox was full as many of the missed changes as there is room for.
    private mutating func catchUpOutlets() {
        for target in 0..<live.publisher.outlets.count
        where live.publisher.outlets[target].isBehind {
            catchUp(target)
        }
    }

    private mutating func catchUp(_ target: Int) {
        var cursor = live.publisher.outlets[target].cursor
        guard store.events.recent.holds(cursor) else {
            // The subscribers on that shard restart from the current state.
            let message = Message.Lost()
            postMessage(message, to: target)
            return isCaughtUp(target)
        }
        while let change = store.events.recent.look(&cursor),
            change.entry.seq <= live.publisher.deliveredSeq
        {
            answerWaiting(target, before: change.entry.seq)
            if change.entry.interest.contains(target % ShardSet.shardsMax),
                unsafe !post(change, to: target)
            {
                live.publisher.outlets[target].cursor = cursor
                live.publisher.outlets[target].seq = change.entry.seq
                return
            }
            store.events.recent.advance(&cursor, over: change)
        }
        isCaughtUp(target)
    }

    private mutating func answerWaiting(_ target: Int, before seq: UInt64) {
        while let answer = live.publisher.outlets[target].answers.first, answer.seq < seq {
            post(answer)
            live.publisher.outlets[target].answers.removeFirst()
        }
    }

    private mutating func isCaughtUp(_ target: Int) {
        answerWaiting(target, before: UInt64.max)
        live.publisher.outlets[target].isBehind = false
        live.publisher.behindCount -= 1
    }

    // MARK: Requests of subscriptions

    mutating func receiveListen(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Listen.self)
        var body = message.body(after: head)
        let topic = Topic(
            head.table, isKey: head.isKey, hash: head.hash, Array(body.take(head.byteCount)))
        listen(topic, head.subscription, from: shard, begins: head.begins, isLast: head.isLast)
        if head.begins { nodeState.subscriptionsInFlight.countReceived(by: number) }
    }

    mutating func listen(
        _ topic: Topic, _ subscription: SubscriptionID, from shard: Int, begins: Bool, isLast: Bool
    ) {
        let bit = shard % ShardSet.shardsMax
        if begins {
            store.events.hasSubscribers = true
            store.events.interest.add(topic, of: bit, after: store.events.recent.lastSeq)
        } else {
            endWaiting(of: subscription, from: shard)
            // If a shard shares its bit with another or with feeds, it stays set for them.
            let mayClear = isLast && nodeState.shardCount < ShardSet.shardsMax
            store.events.interest.remove(topic, of: bit, isLast: mayClear, at: turn.nowMs)
        }
    }

    mutating func receiveAsk(_ message: MessageView, from shard: Int) {
        let head = message.head(as: Message.Ask.self)
        var body = message.body(after: head)
        let topic = body.take(head.byteCount)
        let after = body.take(head.afterCount)
        answer(head, Array(topic), after: Array(after), from: shard)
    }

    /// Answers a subscription's catch-up request. The answer is delivered in order with the
    /// changes.
    mutating func answer(_ ask: Message.Ask, _ bytes: [UInt8], after: [UInt8], from shard: Int) {
        let topic = Topic(ask.table, isKey: ask.isKey, hash: ask.hash, bytes)
        store.learn(ask.table)
        let earlierPayer = Swift.exchange(&replyMemory.payer, with: ask.payer)
        defer { replyMemory.payer = earlierPayer }
        var ask = ask
        ask.checkExpiry(atMs: turn.wallMs)
        if let feeds = live.feeds, !route(&ask, topic, after: after, from: shard, feeds) {
            return
        }
        store.writeLateEvents(of: topic)
        var page = EventPage(head(answering: ask))
        var last: [UInt8] = []
        let hasRoom: Bool
        page.head.wantsEntries = ask.log != nil
        let entries = ask.log.map { addEntries(topic, ask, $0, &page) } ?? .noLog
        if page.head.awaitsWrites {
            return answerAfterWrites(ask, bytes, from: shard)
        }
        switch ask.missing {
        case _ where entries != .noLog: hasRoom = entries == .done
        case .fromNow where !ask.isKey: hasRoom = true
        case .fromNow: hasRoom = addRecord(topic, ask, &page)
        case _ where !replyMemory.admits(EventPage.bytesMax):
            hasRoom = false
        case .records, .stale:
            if ask.isKey {
                hasRoom = addRecord(topic, ask, &page)
            } else if let end = addRecords(topic, ask, after: after, &page) {
                last = end
                hasRoom = true
            } else {
                hasRoom = false
            }
        case .replay: hasRoom = addMissed(topic, ask, &page)
        }
        guard hasRoom else {
            // The stream waits for memory. The records may have changed by then.
            return withMessage(ask, bytes, after) { $0.waitForRoom($1, from: shard) }
        }
        if let place = ask.place {
            page.head.place = page.head.isLast ? place.finishingCurrent : place
            page.head.isLast = page.head.isLast && place.left == place.current
        }
        // The answer about a stale key names the key, even if the page has no entry for it.
        if ask.isKeyUnderPrefix { last = bytes }
        page.finish(after: last, countedIn: clientMemory)
        // The request may have waited for memory until after the last subscriber had left.
        store.events.hasSubscribers = true
        live.publisher.answers.append(
            Publisher.PendingPage(
                target: shard, seq: store.events.recent.lastSeq,
                position: isAllSynced ? 0 : store.keyspace.position, page: page))
    }

    func head(answering ask: Message.Ask) -> EventPage.Head {
        EventPage.Head(
            connection: ask.connection, stream: ask.stream, subscription: ask.subscription,
            serial: ask.serial, from: UInt16(truncatingIfNeeded: number), missing: ask.missing,
            isKeyUnderPrefix: ask.isKeyUnderPrefix, seq: store.events.recent.lastSeq)
    }

    /// Whether every change of this shard is synced to disk.
    private var isAllSynced: Bool {
        mutating get {
            store.keyspace.clock.last <= store.commitPoint.syncedStamp
        }
    }

    /// Adds the record of a single-key topic to the page. False: there is no memory for it now.
    private mutating func addRecord(
        _ topic: Topic, _ ask: Message.Ask, _ page: inout EventPage
    ) -> Bool {
        let key = unsafe Key(topic.table, topic.key.bytes.unsafeBuffer, hash: topic.hash)
        guard let record = unsafe store.keyspace.get(key, at: turn.wallMs) else {
            if ask.missing == .stale { addAbsence(of: topic, &page) }
            return true
        }
        let access = store.reading(topic.table, ask.caller)
        guard unsafe access.covers(record) else {
            // If the client may see other users' records, a hidden record without an owner looks
            // absent.
            page.head.isRefused = !access.reach.contains(.others)
            return true
        }
        guard ask.missing != .fromNow else { return true }
        return unsafe add(record, of: topic.table, isInitial: ask.missing == .records, &page)
    }

    mutating func addAbsence(of topic: Topic, _ page: inout EventPage) {
        let key = unsafe Key(topic.table, topic.key.bytes.unsafeBuffer, hash: topic.hash)
        let name = unsafe store.tableName(topic.table)
        let version = unsafe store.keyspace.tombstoneVersion(of: key) ?? 0
        let text = unsafe EventText(
            gone: topic.key.bytes.unsafeBuffer, table: name, version: version)
        unsafe page.add(topic.key, seq: page.head.seq, textCount: text.byteCount) {
            unsafe text.write(into: &$0)
        }
    }

    private mutating func add(
        _ record: Record, of table: TableNumber, isInitial: Bool, _ page: inout EventPage
    ) -> Bool {
        var text = unsafe EventText(
            .updated, table: store.tableName(table), record: record,
            owner: store.owners.name(of: record.owner.rawValue).unsafeBuffer,
            version: record.version, isInitial: isInitial)
        let count: Int
        switch unsafe store.render(text, record, of: table, .text, mayWait: true) {
        case .later: return false
        case .text(let event):
            unsafe page.add(Array(record.key), seq: page.head.seq, event)
            return true
        case .length(let length): count = length - LongEvent.count(0)
        case .tooLong:
            text.isTooLong = true
            count = unsafe text.byteCount
        }
        unsafe page.add(Array(record.key), seq: page.head.seq, textCount: count) {
            unsafe text.write(into: &$0)
        }
        return true
    }

    /// Adds a page of the records with a prefix. Returns the key at which the page ends; nil if
    /// there is no memory now.
    private mutating func addRecords(
        _ topic: Topic, _ ask: Message.Ask, after: [UInt8], _ page: inout EventPage
    ) -> [UInt8]? {
        let access = store.reading(topic.table, ask.caller)
        var scan = store.keyspace.list(
            topic.table, prefix: topic.key.bytes, after: after.bytes, steps: ListingPage.stepsMax)
        var last = after
        while !page.isFull, let record = unsafe store.keyspace.next(&scan, at: turn.wallMs) {
            if unsafe access.covers(record),
                unsafe ask.place?.current.has(store.group(of: record.key.bytes, in: topic.table))
                    ?? true,
                unsafe !add(record, of: topic.table, isInitial: true, &page)
            {
                // These records are sent now. The next page brings the rest.
                guard !page.entries.isEmpty else { return nil }
                page.head.isLast = false
                return last
            }
            last.removeAll(keepingCapacity: true)
            unsafe last += record.key
        }
        page.head.isLast = scan.isAtEnd
        return unsafe scan.last.map { unsafe Array($0.key) } ?? after
    }

    /// Adds the changes of a topic that a client has missed. False: there is no memory for them
    /// now.
    private mutating func addMissed(
        _ topic: Topic, _ ask: Message.Ask, _ page: inout EventPage
    ) -> Bool {
        guard let since = store.events.interest.since(topic), since <= ask.seq,
            var cursor = store.events.recent.cursor(after: ask.seq)
        else {
            page.head.isForgotten = true
            return true
        }
        let access = store.reading(topic.table, ask.caller)
        while let change = store.events.recent.look(&cursor) {
            if page.isFull {
                page.head.isLast = false
                return true
            }
            if unsafe topic.covers(change.entry.table, change.entry.hash, change.key.bytes),
                unsafe access.covers(change.key.bytes, of: change.entry.owner),
                !change.entry.isMessage, unsafe !add(change, &page)
            {
                guard !page.entries.isEmpty else { return false }
                page.head.isLast = false
                return true
            }
            page.head.seq = change.entry.seq
            store.events.recent.advance(&cursor, over: change)
        }
        page.head.seq = store.events.recent.lastSeq
        return true
    }

    @unsafe private mutating func add(_ change: RecentChanges.Look, _ page: inout EventPage) -> Bool
    {
        let text = unsafe change.text
        guard text.count > ReplyMemory.inlineBytesMax else {
            unsafe page.add(Array(change.key), seq: change.entry.seq, textCount: text.count) {
                unsafe $0.write(text)
            }
            return true
        }
        let name = SharedTexts.Name(
            form: .change, table: change.entry.table, hash: change.entry.hash,
            stamp: change.entry.seq)
        let event = replyMemory.sharedText(name, count: LongEvent.count(text.count), mayWait: true)
        { writer in
            LongEvent.write(into: &writer) { unsafe $0.write(text) }
        }
        guard let event else { return false }
        unsafe page.add(Array(change.key), seq: change.entry.seq, event)
        return true
    }
}
