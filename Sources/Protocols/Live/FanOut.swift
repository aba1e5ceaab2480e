import Accounts
import Buffers
import Cluster
import HTTPAPI
import Keyspace
import Machine
import Monitoring
import Safety
import ShardRuntime
import Storage

/// Delivers events to this shard's subscribers, in a bounded share of each turn.
///
/// An event waits in the `TopicQueue` of each topic that it matches, and the queues take turns.
/// When a stream is visited, it gets the waiting events of all its topics, in the order of their
/// arrival. So every stream gets a shard's changes in order, one number in the event id says how far
/// it has come, and one send carries many events.
enum FanOut {
    /// How many streams get a lone event in one turn: a millisecond of sending in the kernel. Each
    /// send is a completion in the next batch, which must have space for everybody's requests as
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
    @inline(never)
    static func enqueue(
        _ change: RecentChanges.Entry, key: RawSpan, text: RawSpan, from sender: Int,
        on shard: inout Shard
    ) {
        let frame = EventFrame.make(
            change, key: key, text: text, from: sender, origin: shard[.subscribers].origin,
            in: shard[.subscribers].frames)
        shard[.subscribers].queue.append(.event(frame))
    }

    static func receiveEvent(_ message: MessageView, from sender: Int, on shard: inout Shard) {
        let head = message.head(as: Message.Event.self)
        var body = message.body(after: head)
        let key = body.read(count: head.change.keyCount)
        let text = body.read(count: head.change.textCount)
        enqueue(head.change, key: key, text: text, from: sender, on: &shard)
    }

    // MARK: Sorting by topic

    /// Whether there is more to deliver in the next turn.
    static func hasPendingEvents(on shard: inout Shard) -> Bool {
        shard[.subscribers].scheduledCount > 0 || shard[.subscribers].queue.count > 0
    }

    /// Delivers waiting events, as many as one turn allows.
    @inline(never)
    static func deliverPendingEvents(on shard: inout Shard) {
        let sends = sendBudget(on: shard)
        var left = sends
        dispatchArrivedEvents(sendsLeft: &left, on: &shard)
        var budget = max(left, sends / 4) * deliveryCost(events: 1)
        while budget > 0, let queue = shard[.subscribers].popScheduledQueue() {
            let share = budget / (shard[.subscribers].scheduledCount + 1)
            budget -=
                shard.turn.isPaused
                ? deliverDuringPause(queue, share: share, on: &shard)
                : deliverQueue(queue, share: share, on: &shard)
        }
    }

    @inline(__always)
    private static func deliverQueue(_ queue: TopicQueue, share: Int, on shard: inout Shard) -> Int
    {
        shard.transport.isPaced
            ? PacedTopics.deliverPaced(queue, share: share, on: &shard)
            : advanceRound(queue, share: share, on: &shard)
    }

    /// Lets a quiet topic go on while bulk work waits for the CPU quota. Returns the cost.
    @inline(never)
    private static func deliverDuringPause(_ queue: TopicQueue, share: Int, on shard: inout Shard)
        -> Int
    {
        let left =
            sendsInPause * deliveryCost(events: 1) - shard[.subscribers].paused.workDone(by: queue)
        guard left > 0 else {
            shard[.subscribers].paused.add(queue)
            return 1
        }
        let topic = queue.topic
        let work = deliverQueue(queue, share: min(share, left), on: &shard)
        shard[.subscribers].paused.recordWork(work, of: topic)
        return work
    }

    private static func sendBudget(on shard: borrowing Shard) -> Int {
        shard.transport.driver.isBehind ? sendsWhenBehind : sendsPerTurn
    }

    /// What the visits of one turn may cost.
    static func fanOutBudget(on shard: borrowing Shard) -> Int {
        sendBudget(on: shard) * deliveryCost(events: 1)
    }

    /// The work of one visit, in sixteenths of a send.
    private static func deliveryCost(events: Int, bytes: Int = 0) -> Int {
        events == 0 ? 1 : 10 + 6 * events + min(bytes, StreamOutput.batchBytesMax) / 512
    }

    /// Moves events to the queues of their topics, and applies the pages between them.
    private static func dispatchArrivedEvents(sendsLeft sends: inout Int, on shard: inout Shard) {
        var freePages = freePagesPerTurn
        while let item = shard[.subscribers].queue.popFirst() {
            switch item {
            case .event(let frame): appendToTopicQueues(frame, on: &shard)
            case .page(let page):
                // Events wait behind pages, but not without a limit.
                if shard[.subscribers].queue.count > shard.settings.capacities.topicEvents {
                    sends = max(sends, 1)
                }
                guard sends > 0 else { return shard[.subscribers].queue.putBack(item) }
                let isSmall = page.count + Int(page.head.runBytes) <= smallPageBytesMax
                var cost = isSmall ? 1 : pageSends
                if page.head.sourceChange == nil {
                    if isSmall, freePages > 0, shard.transport.isStream(page.head.connection) {
                        freePages -= 1
                        cost = 0
                    }
                    if case .events(let stream) = shard.transport.connection(page.head.connection)
                        .stream
                    {
                        cost +=
                            deliverAllWaitingEvents(
                                to: stream, through: shard[.subscribers].order, on: &shard)
                            / 64
                    }
                    CatchUps.applyCatchUpPage(page, on: &shard)
                } else if page.head.sourceChange?.restartStreams(budget: &sends, on: &shard)
                    == false
                {
                    return shard[.subscribers].queue.putBack(item)
                }
                sends -= cost
            case .lost(let target): restartStreams(afterLossFrom: target, on: &shard)
            }
        }
    }

    private static func appendToTopicQueues(_ frame: EventFrame, on shard: inout Shard) {
        let key = frame.key
        var topics = exchange(&shard[.subscribers].matchedTopics, with: [])
        defer { shard[.subscribers].matchedTopics = topics }
        shard[.subscribers].topics.addMatchingTopics(
            in: frame.change.table, hash: frame.change.hash, key: key.bytes, to: &topics)
        guard !topics.isEmpty else { return }
        let isShared = topics.count > 1
        topics.reverse()
        while let topic = topics.popLast() {
            let queue = shard[.subscribers].findOrAddQueue(of: topic)
            let isLost = frame.change.isMessage && mustDrop(frame, from: queue)
            let messageBytes = queue.append(
                frame, order: EventOrder(number: shard[.subscribers].order.number &+ 1),
                atMs: shard.turn.nowMs, isShared: isShared, isLost: isLost)
            if messageBytes > 0 {
                countMessageBytes(messageBytes, of: publisher(of: frame), in: queue, on: &shard)
            }
            // Among thousands of topics, a turn comes too late to bound the memory.
            if queue.isBehind(roundBytes: 0, nowMs: shard.turn.nowMs), isOverFrameBudget(on: &shard)
            {
                conflateOrAbandon(queue, on: &shard)
            }
        }
        shard[.subscribers].order.number &+= 1
        if shard[.subscribers].order.number.trailingZeroBitCount >= 30 {
            preventOrderWraparound(on: &shard)
        }
    }

    /// Keeps an idle stream's `lastDelivered` from wrapping around into the future.
    private static func preventOrderWraparound(on shard: inout Shard) {
        let oldest = EventOrder(number: shard[.subscribers].order.number &- 1 << 29)
        for index in shard.transport.connectionNumbers {
            guard case .events(let stream) = shard.transport.connection(index).stream else {
                continue
            }
            if oldest.isAfter(shard[.subscribers][stream].lastDelivered) {
                shard[.subscribers][stream].lastDelivered = oldest
            }
        }
    }

    private static func mustDrop(_ message: EventFrame, from queue: TopicQueue) -> Bool {
        if message.json.isEmpty { return true }
        return queue.messageBytes > messageBytesMax
            && queue.shares.isFull(for: publisher(of: message))
    }

    static func publisher(of message: EventFrame) -> Principal {
        MessageShares.publisher(of: message.text, owner: message.change.owner)
    }

    /// Counts bytes that enter or leave a queue. A publisher waits while it has its share.
    @inline(never)
    private static func countMessageBytes(
        _ bytes: Int, of publisher: RecordOwner, in queue: TopicQueue, on shard: inout Shard
    ) {
        for change in queue.addMessageBytes(bytes, of: publisher) {
            let name = queue.name ?? TopicScope(shard[.subscribers].topic(of: queue))
            queue.name = name
            announceShareChange(change, in: name, on: &shard)
        }
        if queue.shares.isEmpty { queue.name = nil }
        for change in shard[.live].messageShares.addBytes(bytes, of: publisher) {
            announceShareChange(change, in: .all, on: &shard)
        }
    }

    /// Makes a topic full for a publisher, or ends that and wakes the messages that wait.
    static func announceShareChange(
        _ change: MessageShares.Change, in name: TopicScope, on shard: inout Shard
    ) {
        shard[.live].shared.fullTopics.apply(change, to: name)
        guard !change.isFull else { return }
        for index in shard[.live].shared.fullTopics.takeWaitingShards() {
            shard.run(onShard: index) { shard in
                Messages.scheduleWaitingMessages(on: &shard)
                // Publishers of Redis wait in the wait list.
                shard.signalRetryEvent()
            }
        }
    }

    // MARK: Rounds

    /// A round's events fit one send, and leave space in a stream's buffer.
    static func roundBytesMax(on shard: borrowing Shard) -> Int {
        min(StreamOutput.batchBytesMax, shard.settings.streamBufferBytes / 4)
    }

    /// Gives a topic its turn: at least one visit. Returns the cost.
    static func advanceRound(_ queue: TopicQueue, share: Int, on shard: inout Shard) -> Int {
        let (roundBytes, backlogBytes) =
            shard.transport.isPaced
            ? PacedTopics.pacedLimits(of: queue, on: shard)
            : (roundBytesMax(on: shard), roundBytesMax(on: shard))
        if !queue.isAbandoned, queue.isBehind(roundBytes: backlogBytes, nowMs: shard.turn.nowMs) {
            conflateOrAbandon(queue, on: &shard)
        }
        var spent = 1
        if !queue.isAbandoned {
            if queue.visitedCount == 0 {
                queue.nextSubscription = shard[.subscribers].topics.firstSubscription(
                    ofTopic: queue.topic)
            }
            queue.fillRound(bytesMax: roundBytes, nowMs: shard.turn.nowMs)
            spent = 0
        }
        if shard.transport.isPaced {
            spent += PacedTopics.deliverToSubscribers(of: queue, share: share, on: &shard)
        } else {
            while queue.nextSubscription != .null, spent < max(1, share) {
                spent +=
                    SlowSubscribers.mustWithhold(in: queue, on: &shard)
                    ? withholdFromNextSubscriber(of: queue, on: &shard)
                    : deliverToNextSubscriber(of: queue, on: &shard)
            }
        }
        if queue.nextSubscription == .null, !shard.transport.isPaced || queue.pacing.unpaid == nil {
            endRound(of: queue, on: &shard)
        } else {
            shard[.subscribers].schedule(queue)
        }
        return max(1, spent)
    }

    private static func endRound(of queue: TopicQueue, on shard: inout Shard) {
        if queue.messageBytes > 0 {
            for event in queue.endingEvents where event.messageBytes > 0 {
                countMessageBytes(
                    -event.messageBytes, of: publisher(of: event.frame), in: queue, on: &shard)
            }
        }
        let nowNs = Clock.monotonicNs()
        let shown = shard.metrics.published
        var totalNs: UInt64 = 0
        queue.endRound { atNs in
            let ns = nowNs &- atNs
            shown.countPush(ns: ns)
            totalNs &+= ns
        }
        shard.metrics.counters.pushNs &+= totalNs
        guard !queue.isAbandoned else { return }
        if shard.transport.isPaced { queue.pacing.endRound(isIdle: queue.count == 0) }
        if queue.messageBytes > 0 {
            // A stream may get only one send in a turn. More rounds would make the fastest reader lag.
            shard[.subscribers].resting.append(queue)
        } else if queue.count > 0 {
            shard[.subscribers].schedule(queue)
        } else {
            shard[.subscribers].queues.remove(queue)
            if shard[.subscribers].spareQueues.count < spareQueuesMax, queue.events.capacity < 256 {
                shard[.subscribers].spareQueues.append(queue)
            }
        }
    }

    /// Call before removing a subscription: a round moves on to the next one.
    static func skipInRound(_ subscription: SubscriptionID, on shard: inout Shard) {
        let topic = shard[.subscribers].topics[subscription].topic
        guard let queue = shard[.subscribers].queues[topic] else { return }
        if queue.nextSubscription == subscription {
            queue.nextSubscription = shard[.subscribers].topics[subscription].next
        }
        if shard[.subscribers].topics.isOnlySubscription(subscription) {
            shard[.subscribers].abandon(queue)
        }
    }

    // MARK: Visits

    /// Gives the next subscriber the round's events that it lacks. Returns the cost.
    static func deliverToNextSubscriber(of queue: TopicQueue, on shard: inout Shard) -> Int {
        let subscription = queue.nextSubscription
        invariant(
            shard[.subscribers].topics[subscription].topic == queue.topic,
            "a round has left its topic")
        queue.nextSubscription = shard[.subscribers].topics[subscription].next
        let stream = shard[.subscribers].topics[subscription].stream
        let heldBytes = shard[.subscribers][stream].heldBytes
        queue.visitedCount += 1
        let start = queue.index(after: shard[.subscribers][stream].lastDelivered)
        guard start < queue.roundEnd else { return deliveryCost(events: 0) }
        let events = start..<queue.roundEnd
        let last = queue.events[queue.roundEnd - 1].order
        var count = events.count
        if shard[.subscribers][stream].subscriptionCount > 1, shard[.subscribers].queues.count > 1 {
            count = deliverAllWaitingEvents(to: stream, through: last, on: &shard)
        } else {
            shard[.subscribers][stream].lastDelivered = last
            if let reader = batchReader(of: subscription, for: events, in: queue, on: shard) {
                deliverBatch(
                    events, of: queue, to: subscription, stream: stream, reader: reader, on: &shard)
            } else {
                for index in events {
                    deliverEvent(queue.events[index], to: subscription, on: &shard)
                }
            }
        }
        return deliveryCost(
            events: count, bytes: Int(shard[.subscribers][stream].heldBytes &- heldBytes))
    }

    /// Skips the next subscriber as if its buffer were full. Returns the cost, which has no send.
    @inline(never)
    static func withholdFromNextSubscriber(of queue: TopicQueue, on shard: inout Shard) -> Int {
        let subscription = queue.nextSubscription
        queue.nextSubscription = shard[.subscribers].topics[subscription].next
        let stream = shard[.subscribers].topics[subscription].stream
        queue.visitedCount += 1
        queue.withheldCount += 1
        let start = queue.index(after: shard[.subscribers][stream].lastDelivered)
        guard start < queue.roundEnd else { return deliveryCost(events: 0) }
        let last = queue.events[queue.roundEnd - 1].order
        SlowSubscribers.scheduleWithheldStreamWake(stream, on: &shard)
        if shard[.subscribers][stream].subscriptionCount > 1, shard[.subscribers].queues.count > 1 {
            return deliveryCost(
                events: deliverAllWaitingEvents(
                    to: stream, through: last, except: subscription, on: &shard))
        }
        shard[.subscribers][stream].lastDelivered = last
        return withholdEvents(start..<queue.roundEnd, of: queue, from: subscription, on: &shard)
    }

    /// Messages are counted at once where the first stands for all. Otherwise a flood would still
    /// cost time for each stream and message, and its publisher would wait. Returns the cost.
    private static func withholdEvents(
        _ events: Range<Int>, of queue: TopicQueue, from subscription: SubscriptionID,
        on shard: inout Shard
    ) -> Int {
        let stream = shard[.subscribers].topics[subscription].stream
        let skipped = shard[.subscribers][stream].skipped
        deliverEvent(
            queue.events[events.lowerBound], to: subscription, isWithheld: true, on: &shard)
        if shard[.subscribers][stream].skipped != skipped,
            shard[.subscribers].topics[subscription].state.isLive,
            let count = queue.uniformMessageCount(of: events)
        {
            shard[.subscribers][stream].skipped = skipped &+ count
            shard.metrics.counters.eventsConflated &+= UInt64(events.count - 1)
            _ = markReceivedIfNew(queue.events[events.upperBound - 1].frame, by: stream, on: &shard)
            return 2
        }
        for index in events.dropFirst() {
            deliverEvent(queue.events[index], to: subscription, isWithheld: true, on: &shard)
        }
        return 1 + events.count
    }

    /// nil: the stream gets these events one by one.
    private static func batchReader(
        of subscription: SubscriptionID, for events: Range<Int>, in queue: TopicQueue,
        on shard: borrowing Shard
    ) -> BatchReader? {
        let stream = shard[.subscribers].topics[subscription].stream
        let flags = shard[.subscribers][stream].flags
        // A lone event is shared in its own frame, but that lacks the id of a log's reader.
        let sharesLogID = flags.contains(.followsLogs) && queue.visitedCount > 1
        guard events.count > 1 || sharesLogID, !flags.contains(.isUnterminated),
            shard[.subscribers][stream].skipped == 0,
            shard[.subscribers].topics[subscription].state.isLive
        else { return nil }
        return BatchReader(shard[.subscribers][stream], of: queue)
    }

    /// Delivers events to a stream whose bytes are those of other streams. The first stream at a
    /// position gets the events one by one, and the next ones share the result.
    private static func deliverBatch(
        _ events: Range<Int>, of queue: TopicQueue, to subscription: SubscriptionID,
        stream: SubscriberID, reader: BatchReader, on shard: inout Shard
    ) {
        let batchIndex = queue.indexOfBatch(with: reader.layout)
        if let batchIndex, queue.batches[batchIndex].events == events {
            let isShared = shareBatch(
                queue.batches[batchIndex], of: queue, with: stream, reader: reader, on: &shard)
            if isShared { return }
        }
        let before = StreamOutput.lastPiece(of: stream, on: shard)
        let pushed = shard.metrics.counters.eventsPushed
        for index in events { deliverEvent(queue.events[index], to: subscription, on: &shard) }
        guard shard.metrics.counters.eventsPushed &- pushed == events.count,
            shard.transport.connection(shard[.subscribers][stream].connection).state == .open,
            reader.log == nil || queue.events[events].allSatisfy({ $0.keepsLog }),
            let after = BatchReader(shard[.subscribers][stream], of: queue),
            after.layout == reader.layout,
            let piece = coalescedPiece(of: stream, after: before, on: &shard)
        else { return }
        let owner = queue.events[events.lowerBound].frame.change.owner
        let hasOneOwner = queue.events[events].allSatisfy { $0.frame.change.owner == owner }
        let batch = TopicQueue.Batch(
            events: events, layout: reader.layout, logBefore: reader.log?.offset,
            logAfter: after.log?.offset, frame: piece.frame, bytes: piece.range,
            hasOnlyMessages: queue.events[events].allSatisfy { $0.messageBytes > 0 },
            needsOneCheck: queue.isOfKey && hasOneOwner)
        queue.addBatch(batch, replacing: batchIndex)
    }

    /// Gives a stream the bytes that another has got. False: they are not what it must get.
    private static func shareBatch(
        _ batch: TopicQueue.Batch, of queue: TopicQueue, with stream: SubscriberID,
        reader: BatchReader, on shard: inout Shard
    ) -> Bool {
        let firstSeq = queue.events[batch.events.lowerBound].frame.change.seq
        guard batch.logBefore == reader.log?.offset, shard[.subscribers][stream].seq < firstSeq,
            hasBufferSpace(
                stream, forBytes: batch.bytes.count, areMessages: batch.hasOnlyMessages, on: &shard)
        else { return false }
        for index in batch.needsOneCheck ? batch.events.prefix(1) : batch.events {
            guard mayReceive(stream, event: queue.events[index].frame, on: &shard) else {
                return false
            }
        }
        shard.metrics.counters.eventsPushed &+= UInt64(batch.events.count)
        shard[.subscribers][stream].lastEventMs = shard.turn.wallMs
        shard[.subscribers][stream].seq = queue.events[batch.events.upperBound - 1].frame.change.seq
        if let log = reader.log, let offset = batch.logAfter {
            shard[.subscribers][stream].logs?.positions[log.index].from = .after(offset)
        }
        StreamOutput.enqueue(batch.frame, range: batch.bytes, to: stream, on: &shard)
        return true
    }

    private static func hasBufferSpace(
        _ stream: SubscriberID, forBytes count: Int, areMessages: Bool, on shard: inout Shard
    ) -> Bool {
        if StreamOutput.canBuffer(stream, bytes: count, on: &shard) { return true }
        return areMessages && StreamOutput.canBufferMessages(stream, bytes: count, on: &shard)
    }

    /// All of a stream's output that follows `before`; nil if it can't be combined.
    private static func coalescedPiece(
        of stream: SubscriberID, after before: PieceID?, on shard: inout Shard
    ) -> Piece? {
        StreamOutput.coalescePieces(of: stream, after: before, on: &shard)
        let first = StreamOutput.piece(of: stream, after: before, on: shard)
        guard first == StreamOutput.lastPiece(of: stream, on: shard) else { return nil }
        return shard[.subscribers].pieces[first]
    }

    /// Before a drain ends a stream: its messages were accepted, and no node replays them.
    static func deliverWaitingEvents(to connection: Connection, on shard: inout Shard) {
        guard case .events(let stream) = connection.stream else { return }
        if shard[.subscribers][stream].skipped > 0, !shard[.subscribers][stream].isTranslated,
            shard[.subscribers][stream].receivesMessages
        {
            SlowSubscribers.reportLag(to: stream, on: &shard)
        }
        guard !shard[.subscribers].queues.isEmpty else { return }
        guard
            !shard.transport.isPaced
                || PacedTopics.reserveBandwidthForWaitingEvents(of: stream, on: &shard)
        else { return }
        _ = deliverAllWaitingEvents(to: stream, through: shard[.subscribers].order, on: &shard)
    }

    /// Gives a stream the waiting events of all its topics, up to `last`. Returns their number.
    /// Those of the `withheld` subscription count as missed.
    private static func deliverAllWaitingEvents(
        to stream: SubscriberID, through last: EventOrder, except withheld: SubscriptionID = .null,
        on shard: inout Shard
    ) -> Int {
        guard !shard[.subscribers].queues.isEmpty else { return 0 }
        var due: [(event: TopicQueue.Event, subscription: SubscriptionID, rank: Int)] = []
        for subscription in shard[.subscribers].subscriptions(of: stream) {
            let topic = shard[.subscribers].topics[subscription].topic
            guard let queue = shard[.subscribers].queues[topic] else { continue }
            if shard.transport.isPaced { shard[.live].advancedBytes += queue.messageBytes }
            // A busy topic must not fill the stream's buffer before the other topics' events.
            queue.conflate(beyond: shard.settings.streamBufferBytes / 2)
            if last.isAfter(queue.seen) { queue.seen = last }
            let start = queue.index(after: shard[.subscribers][stream].lastDelivered)
            for event in queue.events[start...] {
                if event.order.isAfter(last) { break }
                // Of one event in several topics, the first counts: one that has left out less, or
                // else the key's own, which follows a log.
                let rank = 2 * Int(event.skipped) + (queue.isOfKey ? 0 : 1)
                due.append((event, subscription, rank))
            }
        }
        shard[.subscribers][stream].lastDelivered = last
        due.sort { one, other in
            if one.event.order.number == other.event.order.number { return one.rank < other.rank }
            return other.event.order.isAfter(one.event.order)
        }
        for one in due {
            deliverEvent(
                one.event, to: one.subscription, isWithheld: one.subscription == withheld,
                on: &shard)
        }
        shard[.live].advancedBytes = 0
        return due.count
    }

    private static func deliverEvent(
        _ event: TopicQueue.Event, to subscription: SubscriptionID, isWithheld: Bool = false,
        on shard: inout Shard
    ) {
        let frame: EventFrame = event.frame
        if frame.logHead != nil {
            return LogFollowing.deliverEntry(
                event, to: subscription, isWithheld: isWithheld, on: &shard)
        }
        let stream = shard[.subscribers].topics[subscription].stream
        let state = shard[.subscribers].topics[subscription].state
        guard mayReceive(stream, event: frame, on: &shard) else { return }
        let isMessage = frame.change.isMessage
        if !state.isLive, isMessage, state.missing != .stale {
            guard acceptDuringCatchUp(message: event, for: subscription, on: &shard) else { return }
        } else {
            guard
                state.isLive
                    || wantsEventDuringCatchUp(subscription, state: state, event: event, on: &shard)
            else { return }
            guard markReceivedIfNew(frame, by: stream, on: &shard) else { return }
        }

        let isTranslated = shard[.subscribers][stream].isTranslated
        // An event without text says that the key's record has to be asked for.
        guard !isWithheld, !event.isLost, !frame.json.isEmpty,
            hasBufferSpace(
                stream, forBytes: frame.chunk.frame.count, areMessages: isMessage || isTranslated,
                on: &shard)
        else {
            return SlowSubscribers.recordMissedEvent(
                event, for: subscription, stream: stream, isWithheld: isWithheld, on: &shard)
        }

        // A gap between messages is reported where it is.
        if isMessage, shard[.subscribers][stream].skipped > 0 {
            SlowSubscribers.reportLag(to: stream, on: &shard)
        }
        if shard[.subscribers][stream].flags.contains(.followsLogs) {
            guard
                LogFollowing.updateLogPosition(
                    before: frame, to: subscription, stream: stream, on: &shard)
            else { return }
        }
        // Of the records under a prefix, a translator needs only the newest state.
        if event.skipped > 0, !isTranslated || shard[.subscribers].topics.isSingleKey(subscription)
        {
            StreamOutput.sendLaggedEvent(to: stream, skipped: UInt64(event.skipped), on: &shard)
        }
        StreamOutput.pushEvent(frame, to: stream, on: &shard)
    }

    /// Whether the stream is open, and its client may see the event.
    @inline(__always)
    static func mayReceive(_ stream: SubscriberID, event frame: EventFrame, on shard: inout Shard)
        -> Bool
    {
        guard !shard[.subscribers][stream].flags.contains(.ended),
            shard.transport.connection(shard[.subscribers][stream].connection).state == .open
        else { return false }
        let key = frame.key
        let everybody = shard.store.readAccess(to: frame.change.table, for: .nobody)
        if unsafe everybody.permits(key.bytes, ownedBy: frame.change.owner) { return true }
        if shard[.subscribers][stream].isTranslated { return true }
        let access = shard.store.readAccess(
            to: frame.change.table,
            for: shard[.subscribers][stream].credential.caller(atMs: shard.turn.wallMs))
        return unsafe access.permits(key.bytes, ownedBy: frame.change.owner)
    }

    /// False if the stream has already received the event through another topic. Otherwise marks
    /// the event as received.
    @inline(__always)
    static func markReceivedIfNew(
        _ frame: EventFrame, by stream: SubscriberID, on shard: inout Shard
    )
        -> Bool
    {
        shard[.subscribers].advancePosition(of: stream, to: frame.change.seq, on: frame.shard)
    }

    /// Leaves out an event for a stream that will get the key's newest state later.
    private static func skipEvent(
        _ event: TopicQueue.Event, for stream: SubscriberID, on shard: inout Shard
    ) {
        shard[.subscribers][stream].skipped &+= event.changeCount
        shard.metrics.counters.eventsConflated &+= 1
    }

    /// Whether a message is sent to a subscription that still gets its first records or a replay.
    /// Neither contains messages, so it can't be left to them.
    @inline(never)
    private static func acceptDuringCatchUp(
        message: TopicQueue.Event, for subscription: SubscriptionID, on shard: inout Shard
    ) -> Bool {
        let frame: EventFrame = message.frame
        let stream = shard[.subscribers].topics[subscription].stream
        guard !shard[.subscribers][stream].flags.contains(.headWaits) else { return false }
        var mayAdvance = true
        if let replay = shard[.subscribers].catchUps[subscription], replay.missing == .replay {
            // The client may have received an older message before it reconnected.
            guard frame.change.seq > replay.parts[frame.shard].seq else { return false }
            // The replay of a single topic has ids, which must not pass the changes still to come.
            mayAdvance = shard[.subscribers][stream].subscriptionCount > 1
        }
        if mayAdvance, !markReceivedIfNew(frame, by: stream, on: &shard) { return false }
        // Pages are requested when the buffer drains, so a flood must not keep it full.
        guard shard[.subscribers][stream].skipped == 0 else {
            skipEvent(message, for: stream, on: &shard)
            return false
        }
        return true
    }

    /// Whether a subscription that is not live yet gets an event.
    static func wantsEventDuringCatchUp(
        _ subscription: SubscriptionID, state: SubscriptionState, event: TopicQueue.Event,
        on shard: inout Shard
    ) -> Bool {
        let frame: EventFrame = event.frame
        let stream = shard[.subscribers].topics[subscription].stream
        // The client takes "now" to be the reply's head, and another node's page comes much later.
        if state.missing == .fromNow,
            shard.store.isSpread(frame.change.table) || shard[.subscribers][stream].isTranslated
        {
            return !shard[.subscribers][stream].flags.contains(.headWaits)
        }
        guard let catchUp = shard[.subscribers].catchUps[subscription] else {
            // The pending catch-up page will include this change or a newer one.
            if state.missing == .stale, state.isWaiting || frame.change.isMessage {
                skipEvent(event, for: stream, on: &shard)
            }
            return false
        }
        let key = frame.key
        if catchUp.missing == .stale {
            guard let serial = catchUp.stale[key] else { return true }
            if serial == 0 || frame.change.isMessage { skipEvent(event, for: stream, on: &shard) }
            return false
        }
        let from = frame.shard
        if catchUp.parts[from].state == .live { return true }
        if let listPosition = catchUp.parts[from].listPosition {
            let group = shard.store.group(of: key.bytes, in: frame.change.table)
            return listPosition.hasListed(key, in: group, after: catchUp.parts[from].after)
        }
        guard catchUp.missing == .records, !catchUp.parts[from].after.isEmpty else { return false }
        // Keys after this one are not listed yet. The listing will show their newest state, so they
        // need no event.
        return !catchUp.parts[from].after.lexicographicallyPrecedes(key)
    }

    // MARK: Too many events

    private static func isOverFrameBudget(on shard: inout Shard) -> Bool {
        shard[.subscribers].frames.value.bytesInUse
            > min(crowdedBytes, shard.clientMemory.backlogBytesMax / shard.shardCount)
    }

    /// Conflates a queue that is behind, and gives it up if that is not enough.
    @inline(never)
    private static func conflateOrAbandon(_ queue: TopicQueue, on shard: inout Shard) {
        queue.conflate()
        let hasMemory = shard.clientMemory.hasCapacity(for: 0)
        var limit = min(
            shard.settings.capacities.topicEvents, hasMemory ? .max : queuedWhenShortMax)
        if !hasMemory || queue.messageBytes == 0, isOverFrameBudget(on: &shard) {
            let share = shard.settings.capacities.topicEvents / shard[.subscribers].queues.count
            limit = min(limit, max(share, queuedWhenCrowdedMin))
        }
        if queue.events.count - queue.roundEnd > limit { restartStreams(of: queue, on: &shard) }
    }

    /// A topic has more events than conflation can bound, so its streams restart.
    private static func restartStreams(of queue: TopicQueue, on shard: inout Shard) {
        countMessagesAsSkipped(in: queue, on: &shard)
        shard[.subscribers].abandon(queue)
        // Its frames must not wait for its turn.
        endRound(of: queue, on: &shard)
        var subscription = shard[.subscribers].topics.firstSubscription(ofTopic: queue.topic)
        while subscription != .null {
            let stream = shard[.subscribers].topics[subscription].stream
            subscription = shard[.subscribers].topics[subscription].next
            SlowSubscribers.recordLag(
                of: stream, because: SlowSubscribers.nodeFellBehind, on: &shard)
            SlowSubscribers.restartStream(stream, on: &shard)
            CatchUps.sendRequests(for: stream, on: &shard)
        }
    }

    /// The present state replaces a queue's changes, but not its messages. Checking each of them for
    /// each stream would take too long, so the count includes those that a client may not read.
    private static func countMessagesAsSkipped(in queue: TopicQueue, on shard: inout Shard) {
        let counts = queue.remainingMessageCounts()
        var subscription = shard[.subscribers].topics.firstSubscription(ofTopic: queue.topic)
        while subscription != .null {
            let stream = shard[.subscribers].topics[subscription].stream
            subscription = shard[.subscribers].topics[subscription].next
            guard shard[.subscribers][stream].receivesMessages else { continue }
            let missed = counts[queue.index(after: shard[.subscribers][stream].lastDelivered)]
            shard[.subscribers][stream].skipped &+= missed
        }
    }

    /// Events from `shard` were lost, so the affected streams restart from the current state.
    private static func restartStreams(afterLossFrom target: Int, on shard: inout Shard) {
        for index in shard.transport.connectionNumbers {
            guard case .events(let stream) = shard.transport.connection(index).stream else {
                continue
            }
            guard shard.transport.connection(index).state == .open,
                !shard[.subscribers][stream].flags.contains(.ended),
                shard[.subscribers][stream].spansShards
                    || Int(shard[.subscribers][stream].shard) == target
            else { continue }
            SlowSubscribers.recordLag(
                of: stream, because: SlowSubscribers.nodeFellBehind, on: &shard)
            SlowSubscribers.restartStream(stream, on: &shard)
            CatchUps.sendRequests(for: stream, on: &shard)
        }
    }
}
