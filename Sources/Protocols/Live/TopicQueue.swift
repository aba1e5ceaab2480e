import Keyspace
import Safety
import ShardRuntime
import Storage

/// The events that wait for the subscribers of one topic on this shard. An idle topic has no queue.
///
/// Delivery goes in *rounds*. A round visits each subscriber once, and gives it all the round's
/// events that it lacks. While delivery keeps up, new events join the round that is under way.
///
/// ```
/// events   … │ every subscriber gets these │ joined during the round │ for later rounds
///            ▲ first                       ▲ done                    ▲ roundEnd
/// ```
package final class TopicQueue {
    struct Event {
        /// nil once all subscribers have the event, while it waits to be removed.
        fileprivate(set) var frame: EventFrame!
        let order: EventOrder
        fileprivate var queuedMs: UInt64
        /// Another topic's queue has the frame too.
        let isShared: Bool
        /// A message that this node had to drop. Its subscribers get `lagged`.
        let isLost: Bool
        /// How many earlier events of the key this one replaces in this queue.
        fileprivate(set) var skipped: UInt32 = 0
        /// If those were entries of a log: the offset before the first.
        fileprivate(set) var logFrom: LogOffset? = nil

        /// How many changes a subscriber misses with this event.
        var changeCount: UInt32 { 1 &+ skipped &+ frame.change.skipped }
        /// Enough for the data with its id, its framing and `lagged`.
        var bytes: Int { frame.data.count + 96 }
        var messageBytes: Int { frame.change.isMessage && !isLost ? bytes : 0 }
        /// False if the event deletes or replaces what the key holds.
        var keepsLog: Bool { frame.change.isMessage || frame.logHead != nil }
    }

    /// Some events as one stream got them, in one frame. Streams at the same position share it.
    struct Batch {
        let events: Range<Int>
        let layout: BatchReader.Layout
        /// Where its readers stand in the topic's log, before and after these events.
        let logBefore: LogOffset?
        let logAfter: LogOffset?
        let frame: Frame
        let bytes: Range<Int>
        let hasOnlyMessages: Bool
        /// The events have one key and one owner, so one access check covers them all.
        let needsOneCheck: Bool
    }

    /// A round's visit to one subscriber, with the events that it lacks.
    struct Visit {
        let subscription: SubscriptionID
        let stream: SubscriberID
        let events: Range<Int>
        let last: EventOrder
    }

    /// If events wait for this long, delivery is behind.
    private static let behindMs: UInt64 = 50
    /// A publisher's share of waiting messages: one round under way, and one to follow.
    static let shareBytes = 64 * 1024
    /// Other nodes do not wait for a full topic. Beyond this limit, their messages are dropped.
    private static let messageBytesMax = 8 << 20

    private(set) var topic = TopicID.null
    private(set) var isOfKey = false
    /// The topic has no subscribers left, or they have all restarted.
    private(set) var isAbandoned = false
    fileprivate var nextScheduled: TopicQueue?
    var pacing = TopicPacing()
    private var shares = MessageShares(shareBytes: TopicQueue.shareBytes)
    /// Set once a publisher has waited for this queue, which may outlive its topic.
    private var name: TopicScope?
    /// Set once the topic has been late, until it is idle.
    private(set) var late: LateTopic?

    private(set) var events: [Event] = []
    private var first = 0
    private var done = 0
    private(set) var roundEnd = 0
    /// The order of the event before `roundEnd`. A visit that read it there would make the compiler
    /// check every access to `events`.
    private var lastInRound = EventOrder()
    private var bytesInRound = 0
    private var laterBytes = 0
    private var waitingMessageBytes = 0
    private var unconflatedCount = 0
    /// A stream may have got the events up to this one ahead of their round.
    private var seen = EventOrder()

    /// The subscription that the round visits next; none between two rounds.
    private(set) var nextSubscription = SubscriptionID.null
    private(set) var visitedCount = 0
    private(set) var batches: [Batch] = []
    /// Reading it costs less than reading `batches`.
    private var hasBatches = false

    package init() {}

    var count: Int { events.count - first }
    var roundBytes: Int { bytesInRound }
    var messageBytes: Int { waitingMessageBytes }
    var hasUnvisited: Bool { nextSubscription != .null }
    var firstOwner: RecordOwner? { count == 0 ? nil : events[first].frame.change.owner }

    var waitingEvents: ArraySlice<Event> { copyEvents()[first...] }
    /// When the oldest event came. The queue must have one.
    var oldestMs: UInt64 { copyEvents()[first].queuedMs }
    var endsWithEntry: Bool { count > 0 && events[events.count - 1].frame.logHead != nil }

    /// Makes a new or spare queue that of a topic.
    func begin(_ topic: TopicID, isOfKey: Bool, after order: EventOrder) {
        self.topic = topic
        self.isOfKey = isOfKey
        seen = order
    }

    func abandon() {
        isAbandoned = true
        nextSubscription = .null
    }

    /// Returns the `messageBytes` of the new event.
    package func append(_ frame: EventFrame, order: EventOrder, atMs nowMs: UInt64, isShared: Bool)
        -> Int
    {
        let isLost = frame.change.isMessage && mustDrop(frame)
        let event = Event(
            frame: frame, order: order, queuedMs: nowMs, isShared: isShared, isLost: isLost)
        let messageBytes = event.messageBytes
        laterBytes += event.bytes
        unconflatedCount += 1
        waitingMessageBytes += messageBytes
        changeEvents { $0.append(event) }
        return messageBytes
    }

    private func mustDrop(_ message: EventFrame) -> Bool {
        if message.json.isEmpty { return true }
        guard messageBytes > Self.messageBytesMax else { return false }
        let publisher = message.publisher
        return shares.isFull(for: publisher)
    }

    /// Counts bytes that enter or leave the queue. A publisher waits while it has its share.
    @inline(never)
    func countMessageBytes(_ bytes: Int, of publisher: Principal, on shard: inout Shard) {
        for change in shares.addBytes(bytes, of: publisher) {
            let name = name ?? scope(in: shard[.subscribers].streams)
            self.name = name
            change.announce(in: name, on: &shard)
        }
        if shares.isEmpty { name = nil }
        for change in shard[.subscribers].queues.messageShares.addBytes(bytes, of: publisher) {
            change.announce(in: .all, on: &shard)
        }
    }

    private func scope(in streams: borrowing StreamTable) -> TopicScope {
        TopicScope(streams.topics.topic(of: streams.topics.firstSubscription(ofTopic: topic)))
    }

    /// A stream gets the events up to `last` ahead of their round.
    func markSeen(through last: EventOrder) {
        if last.isAfter(seen) { seen = last }
    }

    func indexOfBatch(with layout: BatchReader.Layout) -> Int? {
        batches.firstIndex { $0.layout == layout }
    }

    func addBatch(_ batch: Batch, replacing index: Int?) {
        if let index { batches.remove(at: index) }
        batches.append(batch)
        hasBatches = true
    }

    // A call during any access to `events` makes the compiler check the exclusivity of every access.
    // So the next two functions take the array out of the object first.

    @inline(never)
    private func copyEvents() -> [Event] { events }

    @inline(always)
    private func changeEvents(_ change: (inout [Event]) -> Void) {
        var changed = exchange(&events, with: [])
        change(&changed)
        events = changed
    }

    /// The index of the first event after `order`.
    func index(after order: EventOrder) -> Int {
        var low = first
        var high = events.count
        while low < high {
            let middle = (low + high) / 2
            if events[middle].order.isAfter(order) { high = middle } else { low = middle + 1 }
        }
        return low
    }

    /// For each index of `events`, and for its end: how many messages wait from there on.
    func remainingMessageCounts() -> [UInt32] {
        var counts = [UInt32](repeating: 0, count: events.count + 1)
        for index in (first..<events.count).reversed() {
            let event = events[index]
            counts[index] =
                counts[index + 1] &+ (event.frame.change.isMessage ? event.changeCount : 0)
        }
        return counts
    }

    // MARK: Rounds

    func beginRound(at subscription: SubscriptionID) { nextSubscription = subscription }

    /// Gives the round as many events as fit `bytesMax`, and at least one.
    package func fillRound(bytesMax: Int, nowMs: UInt64) {
        let begins = visitedCount == 0
        defer { if begins { done = roundEnd } }
        guard begins || first < roundEnd && nowMs &- oldestMs < Self.behindMs else { return }
        while roundEnd < events.count {
            let bytes = events[roundEnd].bytes
            // A long message needs a send of its own, and so a round.
            let fits =
                bytesInRound + bytes <= bytesMax
                && events[roundEnd].messageBytes <= Pieces.coalescedBytesMax
            guard roundEnd == first || fits else { return }
            bytesInRound += bytes
            laterBytes -= bytes
            lastInRound = events[roundEnd].order
            roundEnd += 1
        }
    }

    /// Moves on to the round's next subscriber. nil: it has all of the round's events.
    @inline(always)
    func beginVisit(in streams: borrowing StreamTable) -> Visit? {
        let id = nextSubscription
        let subscription = streams.topics[id]
        invariant(subscription.topic == topic, "a round has left its topic")
        nextSubscription = subscription.next
        visitedCount += 1
        let start = index(after: streams[subscription.stream].lastDelivered)
        guard start < roundEnd else { return nil }
        return Visit(
            subscription: id, stream: subscription.stream, events: start..<roundEnd,
            last: lastInRound)
    }

    /// Call before a subscription is removed: the round moves on to the next one.
    func skip(_ subscription: SubscriptionID, next: SubscriptionID) {
        if nextSubscription == subscription { nextSubscription = next }
    }

    /// Whether `LateTopic` decides about the next visit.
    @inline(__always)
    func isLate(atMs nowMs: UInt64) -> Bool {
        StreamShares.isLate(waitedMs: nowMs &- oldestMs, slowsPublisher: name != nil)
    }

    @inline(never)
    func becomeLate() -> LateTopic {
        let late = late ?? LateTopic()
        self.late = late
        return late
    }

    /// What `endRound` will remove.
    var endingEvents: ArraySlice<Event> {
        copyEvents()[first..<(isAbandoned ? events.count : done)]
    }

    /// Removes the events that every subscriber has, or all if the queue is abandoned. `delivered` gets
    /// the time of each delivered change.
    package func endRound(delivered: (_ atNs: UInt64) -> Void) {
        let end = isAbandoned ? events.count : done
        if exchange(&hasBatches, with: false) { batches.removeAll(keepingCapacity: true) }
        changeEvents { events in
            for index in first..<end {
                bytesInRound -= events[index].bytes
                waitingMessageBytes -= events[index].messageBytes
                if !isAbandoned { delivered(events[index].frame.change.atNs) }
                if let frame = events[index].frame.take() { EventFrame.recycle(frame) }
            }
            first = end
            // Removing moves all later events, so it is put off until half of them have ended.
            guard 2 * first >= events.count else { return }
            events.removeFirst(first)
            roundEnd = max(0, roundEnd - first)
            first = 0
        }
        visitedCount = 0
        if late != nil { endLateRound() }
    }

    @inline(never)
    private func endLateRound() {
        let ended = late.take()
        ended?.endRound()
        if count > 0 { late = ended }
    }

    // MARK: Conflation

    /// Whether the events for later rounds wait too long, and are more than one round can take.
    package func isBehind(roundBytes: Int, nowMs: UInt64) -> Bool {
        guard roundEnd < events.count else { return false }
        return nowMs &- events[roundEnd].queuedMs >= Self.behindMs
            && (laterBytes > roundBytes || events[roundEnd].skipped > 0)
    }

    /// Among the events for later rounds, the last of each key replaces the others. A pass runs only
    /// if half of these events are new, so its cost for each event is constant.
    package func conflate(beyond bytes: Int = 0) {
        guard laterBytes > bytes, 2 * unconflatedCount >= events.count - roundEnd else { return }
        unconflatedCount = 0
        changeEvents { keepNewestOfEachKey(in: &$0) }
    }

    private func keepNewestOfEachKey(in events: inout [Event]) {
        var newest: [UInt64: Int] = [:]
        var kept = events.count
        for index in (roundEnd..<events.count).reversed() {
            let event = events[index]
            if event.messageBytes == 0 {
                let key = event.frame.change.hash ^ (event.isLost ? 1 : 0)
                if let later = newest[key], tryConflating(event, into: &events[later]) {
                    laterBytes -= event.bytes
                    continue
                }
                newest[key] = kept - 1
            }
            kept -= 1
            events[kept] = event
        }
        events.removeSubrange(roundEnd..<kept)
    }

    private func tryConflating(_ event: Event, into later: inout Event) -> Bool {
        let old: EventFrame = event.frame
        let new: EventFrame = later.frame
        let logHead = old.logHead
        guard old.key == new.key,
            (logHead == nil) == (new.logHead == nil),
            // Who may see the earlier event may not see the later one.
            old.change.owner == new.change.owner
        else { return false }
        if let logHead {
            // Readers take the entries from the log instead. The reader of a prefix keeps no offset,
            // so it would read an entry again that it has got in another way.
            guard isOfKey || !event.isShared && event.order.isAfter(seen) else { return false }
            later.logFrom = event.logFrom ?? logHead.before
        }
        later.skipped &+= event.changeCount
        later.queuedMs = event.queuedMs
        return true
    }
}

/// The queues that wait for their turn, linked through themselves so that waiting allocates nothing.
struct QueueSchedule {
    private var first: TopicQueue?
    private var last: TopicQueue?
    private(set) var count = 0

    mutating func append(_ queue: TopicQueue) {
        if let last { last.nextScheduled = queue } else { first = queue }
        last = queue
        count += 1
    }

    mutating func popFirst() -> TopicQueue? {
        guard let queue = first else { return nil }
        first = queue.nextScheduled.take()
        count -= 1
        if count == 0 { last = nil }
        return queue
    }
}

/// The position of an event among all that have reached this shard. The number wraps around.
package struct EventOrder: BitwiseCopyable {
    let number: UInt32

    package init(number: UInt32 = 0) { self.number = number }

    var next: EventOrder { EventOrder(number: number &+ 1) }

    func isAfter(_ other: EventOrder) -> Bool { Int32(bitPattern: number &- other.number) > 0 }
}
