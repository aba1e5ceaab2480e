import Keyspace
import Machine
import Monitoring
import Safety
import ShardRuntime

/// Delivers events to this shard's subscribers, in a bounded share of each turn.
///
/// An event waits in the `TopicQueue` of each topic that it matches, and the queues take turns.
/// When a stream is visited, it gets the waiting events of all its topics, in the order of their
/// arrival. So every stream gets a shard's changes in order, one number in the event id says how far
/// it has come, and one send carries many events.
///
/// This file has the plain case. A turn is different under `--bandwidth` (`PacedTopics.swift`), in a
/// pause for the CPU quota (`PausedTopics`), and for a topic that is late (`LateTopic`).
enum FanOut {
    /// How many streams get a lone event in one turn: a millisecond of sending in the kernel. Each
    /// send is a completion in the next batch, which must have space for everybody's requests as
    /// well. If every turn made more completions than the next one can take, requests would wait
    /// longer and longer.
    private static let sendsPerTurn = 128
    /// The limit instead of `sendsPerTurn` while completions are waiting.
    private static let sendsWhenBehind = 32
    /// In the turn's budget, a long catch-up page counts as this many sends.
    private static let pageSends = 8
    /// So many small pages that need no send of their own are free in a turn. A turn opens hundreds
    /// of streams, and events would wait behind their pages.
    private static let freePagesPerTurn = 2048
    private static let smallPageBytesMax = 2048

    static func sendBudget(of transport: borrowing Transport) -> Int {
        transport.driver.isBehind ? sendsWhenBehind : sendsPerTurn
    }

    /// The work of one visit, in sixteenths of a send.
    static func cost(events: Int, bytes: Int = 0) -> Int {
        events == 0 ? 1 : 10 + 6 * events + min(bytes, Pieces.batchBytesMax) / 512
    }

    /// Delivers waiting events, as many as one turn allows.
    @inline(never)
    static func deliverPendingEvents(on shard: inout Shard) {
        let sends = sendBudget(of: shard.transport)
        var left = sends
        dispatchArrivals(sendsLeft: &left, on: &shard)
        var budget = max(left, sends / 4) * cost(events: 1)
        while budget > 0, let queue = shard[.subscribers].queues.schedule.popFirst() {
            let share = budget / (shard[.subscribers].queues.schedule.count + 1)
            budget -=
                shard.turn.isPaused
                ? queue.takeTurnInPause(share: share, on: &shard)
                : queue.takeTurn(share: share, on: &shard)
        }
    }

    /// Moves events to the queues of their topics, and applies the pages between them.
    private static func dispatchArrivals(sendsLeft sends: inout Int, on shard: inout Shard) {
        var freePages = freePagesPerTurn
        while let item = shard[.subscribers].arrivals.popFirst() {
            switch item {
            case .event(let frame): frame.enterQueues(on: &shard)
            case .page(let page):
                // Events wait behind pages, but not without a limit.
                if shard[.subscribers].arrivals.count > shard[.subscribers].queues.eventsMax {
                    sends = max(sends, 1)
                }
                guard sends > 0 else { return shard[.subscribers].arrivals.putBack(item) }
                let isSmall = page.count + Int(page.head.runBytes) <= smallPageBytesMax
                var cost = isSmall ? 1 : pageSends
                if let change = page.head.sourceChange {
                    let isDone = change.restartStreams(budget: &sends, on: &shard)
                    guard isDone else { return shard[.subscribers].arrivals.putBack(item) }
                } else {
                    if isSmall, freePages > 0, shard.transport.sharesSend(page.head.connection) {
                        freePages -= 1
                        cost = 0
                    }
                    if let stream = shard.transport.connection(page.head.connection).subscriber {
                        let last = shard[.subscribers].queues.order
                        cost += deliverAllWaitingEvents(to: stream, through: last, on: &shard) / 64
                    }
                    page.apply(on: &shard)
                }
                sends -= cost
            case .lost(let source):
                SlowSubscribers.restartStreams(afterLossFrom: source, on: &shard)
            }
        }
    }

    /// Before a drain ends a stream: its messages were accepted, and no node replays them.
    static func deliverWaitingEvents(to connection: Connection, on shard: inout Shard) {
        guard let stream = connection.subscriber else { return }
        let subscriber = shard[.subscribers][stream]
        if subscriber.skipped > 0, !subscriber.isTranslated, subscriber.receivesMessages {
            SlowSubscribers.reportLag(to: stream, on: &shard)
        }
        guard !shard[.subscribers].queues.isEmpty,
            !shard.transport.isPaced || TopicPacing.reserveLink(forDrainOf: stream, on: &shard)
        else { return }
        let last = shard[.subscribers].queues.order
        _ = deliverAllWaitingEvents(to: stream, through: last, on: &shard)
    }

    /// Gives a stream the waiting events of all its topics, up to `last`. Returns their number.
    /// Those of the `withheld` subscription count as missed.
    static func deliverAllWaitingEvents(
        to stream: SubscriberID, through last: EventOrder, except withheld: SubscriptionID = .null,
        on shard: inout Shard
    ) -> Int {
        guard !shard[.subscribers].queues.isEmpty else { return 0 }
        let advanced = shard[.subscribers].bytesAwaitingLink(of: stream, in: shard.transport)
        let due = shard[.subscribers].takeWaitingEvents(of: stream, through: last)
        for one in due {
            one.event.deliver(
                to: one.subscription, isWithheld: one.subscription == withheld,
                advancedBytes: advanced, on: &shard)
        }
        return due.count
    }
}

// MARK: Sorting by topic

extension Subscribers {
    fileprivate typealias Due = (event: TopicQueue.Event, subscription: SubscriptionID, rank: Int)

    /// Whether there is more to deliver in the next turn.
    var hasPendingEvents: Bool { queues.schedule.count > 0 || arrivals.count > 0 }
    /// A round's events fit one send, and leave space in a stream's buffer.
    var roundBytesMax: Int { min(Pieces.batchBytesMax, bufferBytes / 4) }

    /// Queues a change of any shard for this shard's subscribers.
    @inline(never)
    mutating func receive(
        _ change: RecentChanges.Entry, key: RawSpan, text: RawSpan, from sender: Int
    ) {
        let frame = EventFrame.make(
            change, key: key, text: text, from: sender, origin: output.positions.origin,
            in: output.frames)
        arrivals.append(.event(frame))
    }

    mutating func receiveEvent(_ message: MessageView, from sender: Int) {
        let head = message.head(as: Message.Event.self)
        var body = message.body(after: head)
        let key = body.read(count: head.change.keyCount)
        let text = body.read(count: head.change.textCount)
        receive(head.change, key: key, text: text, from: sender)
    }

    @inline(__always)
    fileprivate mutating func findOrAddQueue(of topic: TopicID) -> TopicQueue {
        if let queue = queues[topic] { return queue }
        let first = streams.topics.firstSubscription(ofTopic: topic)
        return queues.add(topic, isOfKey: streams.topics.isSingleKey(first))
    }

    /// Keeps an idle stream's `lastDelivered` from wrapping around into the future.
    @inline(never)
    fileprivate mutating func preventOrderWraparound(in transport: borrowing Transport) {
        let oldest = EventOrder(number: queues.order.number &- 1 << 29)
        for index in transport.connectionNumbers {
            guard let stream = transport.connection(index).subscriber else { continue }
            if oldest.isAfter(self[stream].lastDelivered) {
                self[stream].takeEvents(through: oldest)
            }
        }
    }

    /// Whether the order of a stream's events needs a look at the queues of its other topics.
    @inline(__always)
    func mayWaitInOtherQueues(_ stream: SubscriberID) -> Bool {
        self[stream].subscriptionCount > 1 && queues.count > 1
    }

    /// The events up to `last` that a stream lacks, from all its queues, in the order of arrival.
    fileprivate mutating func takeWaitingEvents(of stream: SubscriberID, through last: EventOrder)
        -> [Due]
    {
        var due: [Due] = []
        for subscription in streams.subscriptions(of: stream) {
            guard let queue = queues[self[subscription].topic] else { continue }
            // A busy topic must not fill the stream's buffer before the other topics' events.
            queue.conflate(beyond: bufferBytes / 2)
            queue.markSeen(through: last)
            for event in queue.events[queue.index(after: self[stream].lastDelivered)...] {
                if event.order.isAfter(last) { break }
                // Of one event in several topics, the first counts: one that has left out less, or
                // else the key's own, which follows a log.
                let rank = 2 * Int(event.skipped) + (queue.isOfKey ? 0 : 1)
                due.append((event, subscription, rank))
            }
        }
        self[stream].takeEvents(through: last)
        due.sort { one, other in
            if one.event.order.number == other.event.order.number { return one.rank < other.rank }
            return other.event.order.isAfter(one.event.order)
        }
        return due
    }
}

extension EventFrame {
    /// Appends the event to the queue of each topic that it matches.
    fileprivate func enterQueues(on shard: inout Shard) {
        let topicCount = shard[.subscribers].streams.matchTopics(of: self)
        guard topicCount > 0 else { return }
        let order = shard[.subscribers].queues.order.next
        let nowMs = shard.turn.nowMs
        while let topic = shard[.subscribers].streams.nextMatchedTopic() {
            let queue = shard[.subscribers].findOrAddQueue(of: topic)
            let bytes = queue.append(self, order: order, atMs: nowMs, isShared: topicCount > 1)
            if bytes > 0 { queue.countMessageBytes(bytes, of: publisher, on: &shard) }
            // Among thousands of topics, a turn comes too late to bound the memory.
            if queue.isBehind(roundBytes: 0, nowMs: nowMs), shard[.subscribers].areFramesCrowded {
                queue.conflateOrAbandon(on: &shard)
            }
        }
        if shard[.subscribers].queues.countEvent() {
            shard.states[.subscribers].preventOrderWraparound(in: shard.transport)
        }
    }
}

// MARK: Rounds

extension TopicQueue {
    /// Gives the topic its turn: at least one visit. Returns the cost.
    func takeTurn(share: Int, on shard: inout Shard) -> Int {
        if shard.transport.isPaced { return takePacedTurn(share: share, on: &shard) }
        let bytes = shard[.subscribers].roundBytesMax
        prepareRound(bytesMax: bytes, backlogBytes: bytes, on: &shard)
        var spent = 0
        while hasUnvisited, spent < max(1, share) {
            spent += withholdIfLate(on: &shard) ?? visitNext(on: &shard)
        }
        if hasUnvisited {
            shard[.subscribers].queues.schedule.append(self)
        } else {
            finishRound(on: &shard)
        }
        return max(1, spent)
    }

    /// Begins or continues a round. More than `backlogBytes` behind it may be conflated.
    @inline(__always)
    func prepareRound(bytesMax: Int, backlogBytes: Int, on shard: inout Shard) {
        let nowMs = shard.turn.nowMs
        if !isAbandoned, isBehind(roundBytes: backlogBytes, nowMs: nowMs) {
            conflateOrAbandon(on: &shard)
        }
        guard !isAbandoned else { return }
        if visitedCount == 0 {
            beginRound(at: shard[.subscribers].streams.topics.firstSubscription(ofTopic: topic))
        }
        fillRound(bytesMax: bytesMax, nowMs: nowMs)
    }

    /// Gives the next subscriber the round's events that it lacks. Returns the cost.
    func visitNext(on shard: inout Shard) -> Int {
        guard let visit = beginVisit(in: shard[.subscribers].streams) else {
            return FanOut.cost(events: 0)
        }
        let stream = visit.stream
        let heldBytes = shard[.subscribers][stream].output.heldBytes
        var count = visit.events.count
        if shard[.subscribers].mayWaitInOtherQueues(stream) {
            count = FanOut.deliverAllWaitingEvents(to: stream, through: visit.last, on: &shard)
        } else {
            shard[.subscribers][stream].takeEvents(through: visit.last)
            if let reader = BatchReader(visit, of: self, in: shard[.subscribers].streams) {
                reader.deliver(visit, of: self, on: &shard)
            } else {
                for index in visit.events {
                    events[index].deliver(to: visit.subscription, on: &shard)
                }
            }
        }
        let bytes = shard[.subscribers][stream].output.heldBytes &- heldBytes
        return FanOut.cost(events: count, bytes: Int(bytes))
    }

    func finishRound(on shard: inout Shard) {
        if messageBytes > 0 {
            for event in endingEvents where event.messageBytes > 0 {
                countMessageBytes(-event.messageBytes, of: event.frame.publisher, on: &shard)
            }
        }
        let nowNs = Clock.monotonicNs()
        let shown = shard.metrics.published
        var totalNs: UInt64 = 0
        endRound { atNs in
            let ns = nowNs &- atNs
            shown.countPush(ns: ns)
            totalNs &+= ns
        }
        shard.metrics.counters.pushNs &+= totalNs
        if !isAbandoned { shard[.subscribers].queues.didEndRound(of: self) }
    }
}
