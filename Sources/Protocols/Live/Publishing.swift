import Buffers
import Cluster
import Keyspace
import Machine
import Safety
import ShardRuntime
import Storage
import Wire

/// Publishes changes of this shard's keyspace to every shard that has subscribers.
///
/// A change is rendered as text when it happens, and published in order once it is committed.
/// Catch-up pages follow the same order: a page that shows the state after change 17 is sent
/// after that change and before the next. So a subscriber takes every change that follows the
/// page, ignores those before it, and compares nothing.
enum Publishing {
    // MARK: Delivering

    /// Delivers the changes that have become safe: to this shard's own subscribers, and into the
    /// mailboxes of other shards.
    static func deliverChanges(on shard: inout Shard) {
        if let dueMs = shard.store.events.feedsDueMs, dueMs <= shard.turn.nowMs {
            FeedSources.pollFeeds(on: &shard)
        }
        shard.store.writeDeferredEvents()
        if shard[.live].publisher.behindCount > 0 { resendToLaggingShards(on: &shard) }
        let limit = shard.store.deliverable
        var cursor = shard[.live].publisher.deliveredCursor
        var deliveredPageCount = 0
        while true {
            let change = shard.store.events.recent.peek(at: &cursor)
            // Changes that were numbered but not recorded count as delivered with the change before
            // them.
            shard[.live].publisher.deliveredSeq =
                change.map { $0.entry.seq - 1 } ?? shard.store.events.recent.lastSeq
            while deliveredPageCount < shard[.live].publisher.pendingPages.count,
                shard[.live].publisher.pendingPages[deliveredPageCount].seq
                    <= shard[.live].publisher.deliveredSeq,
                shard[.live].publisher.pendingPages[deliveredPageCount].position <= limit
            {
                deliverPage(shard[.live].publisher.pendingPages[deliveredPageCount], on: &shard)
                deliveredPageCount += 1
            }
            if deliveredPageCount < shard[.live].publisher.pendingPages.count,
                shard[.live].publisher.pendingPages[deliveredPageCount].seq
                    <= shard[.live].publisher.deliveredSeq
            {
                break
            }
            guard let change, change.entry.position <= limit else { break }
            unsafe deliverChange(change, at: cursor, on: &shard)
            shard.store.events.recent.advance(&cursor, over: change)
        }
        shard[.live].publisher.deliveredCursor = cursor
        if deliveredPageCount > 0 {
            shard[.live].publisher.pendingPages.removeFirst(deliveredPageCount)
        }
        shard.store.events.recent.trim(
            publishedThrough: shard[.live].publisher.droppableSeq(
                recentBytes: shard.store.events.recent.bytes))
        // Dropping a large change drops everything before it as well, which may include the change
        // at this cursor.
        if !shard.store.events.recent.contains(shard[.live].publisher.deliveredCursor) {
            shard[.live].publisher.deliveredCursor = shard.store.events.recent.start
        }
        if !shard.store.events.presences.isEmpty { KeyPresence.advancePresences(on: &shard) }
        shard.states[.live].publisher.dropLingeringTopics(
            at: shard.turn.nowMs, in: &shard.storage.store.events)
    }

    /// Whether a queued page is ready for delivery in the next turn.
    static func hasUndeliveredPage(on shard: inout Shard) -> Bool {
        guard let first = shard[.live].publisher.pendingPages.first else { return false }
        return first.position <= shard.store.deliverable
    }

    @unsafe private static func deliverChange(
        _ change: RecentChanges.EntryView, at cursor: RecentChanges.Cursor, on shard: inout Shard
    ) {
        var shards = change.entry.interest
        while let bit = shards.popFirst() {
            if bit == Feeds.interestBit {
                unsafe FeedOutlets.sendChangeToOtherNodes(change, on: &shard)
            }
            var target = bit
            while target < shard.shardCount {
                if target == shard.shardIndex {
                    unsafe FanOut.enqueue(
                        change.entry, key: change.key.bytes, text: change.text.bytes,
                        from: shard.shardIndex, on: &shard)
                } else if !shard[.live].publisher.outlets[target].isBehind,
                    unsafe !sendChangeToShard(change, to: target, on: &shard)
                {
                    shard[.live].publisher.outlets[target].isBehind = true
                    shard[.live].publisher.outlets[target].cursor = cursor
                    shard[.live].publisher.outlets[target].seq = change.entry.seq
                    shard[.live].publisher.behindCount += 1
                }
                target += ShardSet.shardsMax
            }
        }
    }

    private static func deliverPage(_ pending: Publisher.PendingPage, on shard: inout Shard) {
        if pending.target == shard.shardIndex {
            shard[.subscribers].queue.append(.page(pending.page))
        } else if pending.target >= Feeds.firstOutlet {
            FeedOutlets.sendPageToOtherNode(pending, on: &shard)
        } else if shard[.live].publisher.outlets[pending.target].isBehind {
            shard[.live].publisher.outlets[pending.target].pendingPages.append(pending)
        } else {
            sendPageToShard(pending, on: &shard)
        }
    }

    private static func sendPageToShard(_ pending: Publisher.PendingPage, on shard: inout Shard) {
        shard.run(onShard: pending.target) { $0[.subscribers].queue.append(.page(pending.page)) }
    }

    /// Sends a change to another shard. False: its mailbox is full, or has a backlog.
    @unsafe private static func sendChangeToShard(
        _ change: RecentChanges.EntryView, to target: Int, on shard: inout Shard
    ) -> Bool {
        let entry = change.entry
        let isInline = entry.textCount <= ReplyMemory.inlineBytesMax
        let bodyCount = Int(entry.keyCount) + (isInline ? Int(entry.textCount) : 0)
        guard !shard.mail.hasBacklog(to: target),
            shard.hasMailCapacity(for: Message.Event.messageBytes(bodyCount: bodyCount), to: target)
        else { return false }
        if isInline {
            shard.postMessage(Message.Event(change: entry), to: target, bodyCount: bodyCount) {
                body in
                unsafe body.write(change.key.bytes)
                unsafe body.write(change.text.bytes)
            }
        } else {
            let key = unsafe Array(change.key)
            let text = SharedBytes(Int(entry.textCount), countedIn: shard.clientMemory) {
                unsafe $0.write(change.text.bytes)
            }
            shard.run(onShard: target) { [number = shard.shardIndex] in
                FanOut.enqueue(entry, key: key.bytes, text: text.span, from: number, on: &$0)
            }
        }
        return true
    }

    /// Sends the shards whose mailbox was full as many of the missed changes as now fit.
    private static func resendToLaggingShards(on shard: inout Shard) {
        for target in 0..<shard[.live].publisher.outlets.count
        where shard[.live].publisher.outlets[target].isBehind {
            resendMissedChanges(to: target, on: &shard)
        }
    }

    private static func resendMissedChanges(to target: Int, on shard: inout Shard) {
        var cursor = shard[.live].publisher.outlets[target].cursor
        guard shard.store.events.recent.contains(cursor) else {
            // The subscribers on that shard restart from the current state.
            let message = Message.EventsLost()
            shard.postMessage(message, to: target)
            return finishResending(to: target, on: &shard)
        }
        while let change = shard.store.events.recent.peek(at: &cursor),
            change.entry.seq <= shard[.live].publisher.deliveredSeq
        {
            sendWaitingPages(to: target, before: change.entry.seq, on: &shard)
            if change.entry.interest.contains(target % ShardSet.shardsMax),
                unsafe !sendChangeToShard(change, to: target, on: &shard)
            {
                shard[.live].publisher.outlets[target].cursor = cursor
                shard[.live].publisher.outlets[target].seq = change.entry.seq
                return
            }
            shard.store.events.recent.advance(&cursor, over: change)
        }
        finishResending(to: target, on: &shard)
    }

    private static func sendWaitingPages(to target: Int, before seq: UInt64, on shard: inout Shard)
    {
        while let pending = shard[.live].publisher.outlets[target].pendingPages.first,
            pending.seq < seq
        {
            sendPageToShard(pending, on: &shard)
            shard[.live].publisher.outlets[target].pendingPages.removeFirst()
        }
    }

    private static func finishResending(to target: Int, on shard: inout Shard) {
        sendWaitingPages(to: target, before: UInt64.max, on: &shard)
        shard[.live].publisher.outlets[target].isBehind = false
        shard[.live].publisher.behindCount -= 1
    }

    // MARK: Requests of subscriptions

    static func receiveSubscriptionChange(
        _ message: MessageView, from sender: Int, on shard: inout Shard
    ) {
        let head = message.head(as: Message.SubscriptionChange.self)
        var body = message.body(after: head)
        let topic = Topic(
            head.table, isKey: head.isKey, hash: head.hash, Array(body.read(count: head.byteCount)))
        updateInterest(
            in: topic, subscription: head.subscription, from: sender, begins: head.begins,
            isLast: head.isLast, on: &shard)
        if head.begins {
            shard[.live].shared.subscriptionsInFlight.countReceived(by: shard.shardIndex)
        }
    }

    static func updateInterest(
        in topic: Topic, subscription: SubscriptionID, from sender: Int, begins: Bool,
        isLast: Bool, on shard: inout Shard
    ) {
        let bit = sender % ShardSet.shardsMax
        if begins {
            shard.store.events.hasSubscribers = true
            shard.store.events.interest.addSubscription(
                topic, of: bit, after: shard.store.events.recent.lastSeq)
        } else {
            shard.cancelMemoryWaits(of: subscription, from: sender)
            // If a shard shares its bit with another or with feeds, it stays set for them.
            let mayClear = isLast && shard.shardCount < ShardSet.shardsMax
            shard.store.events.interest.removeSubscription(
                topic, of: bit, isLast: mayClear, at: shard.turn.nowMs)
        }
    }

    static func receiveCatchUpRequest(
        _ message: MessageView, from sender: Int, on shard: inout Shard
    ) {
        let head = message.head(as: Message.CatchUpRequest.self)
        var body = message.body(after: head)
        let topic = body.read(count: head.byteCount)
        let after = body.read(count: head.afterCount)
        handleCatchUpRequest(head, key: Array(topic), after: Array(after), from: sender, on: &shard)
    }

    /// Answers a subscription's catch-up request. The page is delivered in order with the
    /// changes.
    static func handleCatchUpRequest(
        _ request: Message.CatchUpRequest, key bytes: [UInt8], after: [UInt8], from sender: Int,
        on shard: inout Shard
    ) {
        let topic = Topic(request.table, isKey: request.isKey, hash: request.hash, bytes)
        shard.store.ensureTableIsKnown(request.table)
        let earlierTenant = Swift.exchange(&shard.replyMemory.tenant, with: request.tenant)
        defer { shard.replyMemory.tenant = earlierTenant }
        var request = request
        request.dropCallerIfExpired(atMs: shard.turn.wallMs)
        if let feeds = shard[.live].feeds,
            !FeedSources.routeRequest(
                &request, topic: topic, after: after, from: sender, feeds: feeds, on: &shard)
        {
            return
        }
        shard.store.writeDeferredEvents(of: topic)
        var page = EventPage(pageHead(for: request, on: shard))
        var last: [UInt8] = []
        let hasMemory: Bool
        page.head.wantsEntries = request.log != nil
        let entries =
            request.log.map {
                EntryPages.addEntries(
                    of: topic, for: request, logRequest: $0, to: &page, on: &shard)
            } ?? .noLog
        if page.head.awaitsWrites {
            return EntryPages.retryAfterReplication(request, key: bytes, from: sender, on: &shard)
        }
        switch request.missing {
        case _ where entries != .noLog: hasMemory = entries == .done
        case .fromNow where !request.isKey: hasMemory = true
        case .fromNow: hasMemory = addRecord(of: topic, for: request, to: &page, on: &shard)
        case _ where !shard.replyMemory.admits(EventPage.bytesMax):
            hasMemory = false
        case .records, .stale:
            if request.isKey {
                hasMemory = addRecord(of: topic, for: request, to: &page, on: &shard)
            } else if let end = addRecords(
                of: topic, for: request, after: after, to: &page, on: &shard)
            {
                last = end
                hasMemory = true
            } else {
                hasMemory = false
            }
        case .replay: hasMemory = addMissedChanges(of: topic, for: request, to: &page, on: &shard)
        }
        guard hasMemory else {
            // The stream waits for memory. The records may have changed by then.
            return CatchUps.withRequestMessage(request, key: bytes, after: after, on: &shard) {
                $0.queueUntilMemoryIsFree($1, from: sender)
            }
        }
        if let listPosition = request.listPosition {
            page.head.listPosition = page.head.isLast ? listPosition.finishingCurrent : listPosition
            page.head.isLast = page.head.isLast && listPosition.left == listPosition.current
        }
        // The page about a stale key names the key, even if it has no entry for it.
        if request.isKeyUnderPrefix { last = bytes }
        page.finish(after: last, countedIn: shard.clientMemory)
        // The request may have waited for memory until after the last subscriber had left.
        shard.store.events.hasSubscribers = true
        shard[.live].publisher.pendingPages.append(
            Publisher.PendingPage(
                target: sender, seq: shard.store.events.recent.lastSeq,
                position: isAllSynced(on: &shard) ? 0 : shard.store.keyspace.position, page: page))
    }

    static func pageHead(for request: Message.CatchUpRequest, on shard: borrowing Shard)
        -> EventPage.Head
    {
        EventPage.Head(
            connection: request.connection, stream: request.stream,
            subscription: request.subscription, serial: request.serial,
            from: UInt16(truncatingIfNeeded: shard.shardIndex), missing: request.missing,
            isKeyUnderPrefix: request.isKeyUnderPrefix, seq: shard.store.events.recent.lastSeq)
    }

    /// Whether every change of this shard is synced to disk.
    private static func isAllSynced(on shard: inout Shard) -> Bool {
        shard.store.keyspace.clock.last <= shard.store.commitPoint.syncedStamp
    }

    /// Adds the record of a single-key topic to the page. False: there is no memory for it now.
    private static func addRecord(
        of topic: Topic, for request: Message.CatchUpRequest, to page: inout EventPage,
        on shard: inout Shard
    ) -> Bool {
        let key = unsafe Key(topic.table, topic.key.bytes.unsafeBuffer, hash: topic.hash)
        guard let record = unsafe shard.store.keyspace.get(key, at: shard.turn.wallMs) else {
            if request.missing == .stale { addDeletedEvent(of: topic, to: &page, on: &shard) }
            return true
        }
        let access = shard.store.readAccess(to: topic.table, for: request.caller)
        guard unsafe access.permits(record) else {
            // If the client may see other users' records, a hidden record without an owner looks
            // absent.
            page.head.isRefused = !access.reach.contains(.others)
            return true
        }
        guard request.missing != .fromNow else { return true }
        return unsafe addRecordEvent(
            record, of: topic.table, isInitial: request.missing == .records, to: &page, on: &shard)
    }

    static func addDeletedEvent(of topic: Topic, to page: inout EventPage, on shard: inout Shard) {
        let key = unsafe Key(topic.table, topic.key.bytes.unsafeBuffer, hash: topic.hash)
        let name = unsafe shard.store.tableName(topic.table)
        let version = unsafe shard.store.keyspace.tombstoneVersion(of: key) ?? 0
        let text = unsafe EventText(
            gone: topic.key.bytes.unsafeBuffer, table: name, version: version)
        unsafe page.addEvent(for: topic.key, seq: page.head.seq, textCount: text.byteCount) {
            unsafe text.write(into: &$0)
        }
    }

    private static func addRecordEvent(
        _ record: Record, of table: TableNumber, isInitial: Bool, to page: inout EventPage,
        on shard: inout Shard
    ) -> Bool {
        var text = unsafe EventText(
            .updated, table: shard.store.tableName(table), record: record,
            owner: shard.store.owners.name(of: record.owner.rawValue).unsafeBuffer,
            version: record.version, isInitial: isInitial)
        let count: Int
        switch unsafe shard.store.renderEvent(
            text, for: record, of: table, as: .text, mayWait: true)
        {
        case .later: return false
        case .text(let event):
            unsafe page.addLongEvent(for: Array(record.key), seq: page.head.seq, bytes: event)
            return true
        case .length(let length): count = length - LongEvent.byteCount(textBytes: 0)
        case .tooLong:
            text.isTooLong = true
            count = unsafe text.byteCount
        }
        unsafe page.addEvent(for: Array(record.key), seq: page.head.seq, textCount: count) {
            unsafe text.write(into: &$0)
        }
        return true
    }

    /// Adds a page of the records with a prefix. Returns the key at which the page ends; nil if
    /// there is no memory now.
    private static func addRecords(
        of topic: Topic, for request: Message.CatchUpRequest, after: [UInt8],
        to page: inout EventPage, on shard: inout Shard
    ) -> [UInt8]? {
        let access = shard.store.readAccess(to: topic.table, for: request.caller)
        var scan = shard.store.keyspace.beginListing(
            topic.table, prefix: topic.key.bytes, after: after.bytes,
            steps: ShardSettings.walkStepsMax)
        var last = after
        while !page.isFull,
            let record = unsafe shard.store.keyspace.nextRecord(&scan, at: shard.turn.wallMs)
        {
            if unsafe access.permits(record),
                unsafe request.listPosition?.current.has(
                    shard.store.group(of: record.key.bytes, in: topic.table))
                    ?? true,
                unsafe !addRecordEvent(
                    record, of: topic.table, isInitial: true, to: &page, on: &shard)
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
    private static func addMissedChanges(
        of topic: Topic, for request: Message.CatchUpRequest, to page: inout EventPage,
        on shard: inout Shard
    ) -> Bool {
        guard let since = shard.store.events.interest.recordedAfterSeq(for: topic),
            since <= request.seq,
            var cursor = shard.store.events.recent.cursor(after: request.seq)
        else {
            page.head.isHistoryGone = true
            return true
        }
        let access = shard.store.readAccess(to: topic.table, for: request.caller)
        while let change = shard.store.events.recent.peek(at: &cursor) {
            if page.isFull {
                page.head.isLast = false
                return true
            }
            if unsafe topic.matches(
                table: change.entry.table, hash: change.entry.hash, key: change.key.bytes),
                unsafe access.permits(change.key.bytes, ownedBy: change.entry.owner),
                !change.entry.isMessage, unsafe !addChange(change, to: &page, on: &shard)
            {
                guard !page.entries.isEmpty else { return false }
                page.head.isLast = false
                return true
            }
            page.head.seq = change.entry.seq
            shard.store.events.recent.advance(&cursor, over: change)
        }
        page.head.seq = shard.store.events.recent.lastSeq
        return true
    }

    @unsafe private static func addChange(
        _ change: RecentChanges.EntryView, to page: inout EventPage, on shard: inout Shard
    ) -> Bool {
        let text = unsafe change.text
        guard text.count > ReplyMemory.inlineBytesMax else {
            unsafe page.addEvent(
                for: Array(change.key), seq: change.entry.seq, textCount: text.count
            ) {
                unsafe $0.write(text)
            }
            return true
        }
        let name = SharedTexts.Name(
            form: .change, table: change.entry.table, hash: change.entry.hash,
            stamp: change.entry.seq)
        let event = shard.replyMemory.sharedText(
            name, count: LongEvent.byteCount(textBytes: text.count), mayWait: true
        ) { writer in
            LongEvent.write(into: &writer) { unsafe $0.write(text) }
        }
        guard let event else { return false }
        unsafe page.addLongEvent(for: Array(change.key), seq: change.entry.seq, bytes: event)
        return true
    }
}
