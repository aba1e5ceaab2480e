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
final class TopicQueue {
    struct Event {
        /// nil once all subscribers have the event, while it waits to be removed.
        fileprivate(set) var frame: EventFrame!
        let order: EventOrder
        var queuedMs: UInt64
        /// Another topic's queue has the frame too.
        let isShared: Bool
        /// A message that this node had to drop. Its subscribers get `lagged`.
        let isLost: Bool
        /// How many earlier events of the key this one replaces in this queue.
        var skipped: UInt32 = 0
        /// If those were entries of a log: the offset before the first.
        var logFrom: LogOffset? = nil

        /// How many changes a subscriber misses with this event.
        var changeCount: UInt32 { 1 &+ skipped &+ frame.change.skipped }
        /// Enough for the data with its id, its framing and `lagged`.
        var bytes: Int { frame.data.count + 96 }
        var messageBytes: Int { frame.change.isMessage && !isLost ? bytes : 0 }
        /// False if the event deletes or replaces what the key holds.
        var keepsLog: Bool {
            frame.change.isMessage || frame.logHead != nil
        }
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

    /// The topic's use of the link since it was last idle, with `--bandwidth`.
    struct Pacing {
        var sentBytes = 0
        var subscriberCount = 0
        /// The last visit has left bytes that have no credit yet.
        var unpaid: (connection: UInt32, bytes: Int)? = nil
        var isFirstRound = true

        mutating func endRound(isIdle: Bool) {
            if isIdle { self = Pacing() } else { isFirstRound = false }
        }
    }

    /// If events wait for this long, delivery is behind.
    private static let behindMs: UInt64 = 50
    /// A publisher's share of waiting messages: one round under way, and one to follow.
    static let shareBytes = 64 * 1024

    var topic = TopicID.null
    var isOfKey = false
    /// The topic has no subscribers left, or they have all restarted.
    var isAbandoned = false
    var nextScheduled: TopicQueue?
    var pacing = Pacing()
    /// What is left of its present turn on the link.
    var turnBytes = 0
    private(set) var shares = MessageShares(shareBytes: TopicQueue.shareBytes)
    /// Set once a publisher has waited for this queue, which may outlive its topic.
    var name: TopicScope?
    /// Set once the topic has been late, until it is idle.
    var streamShares: StreamShares?

    private(set) var events: [Event] = []
    private var first = 0
    private var done = 0
    private(set) var roundEnd = 0
    private var bytesInRound = 0
    private var laterBytes = 0
    private var waitingMessageBytes = 0
    private var unconflatedCount = 0
    /// A stream may have got the events up to this one ahead of their round.
    var seen = EventOrder()

    /// The subscription that the round visits next; none between two rounds.
    var nextSubscription = SubscriptionID.null
    var visitedCount = 0
    /// So many of these visits have withheld their events.
    var withheldCount = 0
    private(set) var batches: [Batch] = []
    /// Reading it costs less than reading `batches`.
    private var hasBatches = false
    /// The last result of `uniformMessageCount` in this round.
    private var uniformMessages: (events: Range<Int>, count: UInt32?)?

    var count: Int { events.count - first }
    var roundBytes: Int { bytesInRound }
    var messageBytes: Int { waitingMessageBytes }
    var firstOwner: RecordOwner? { count == 0 ? nil : events[first].frame.change.owner }

    var waitingEvents: ArraySlice<Event> { copyEvents()[first...] }
    /// When the oldest event came. The queue must have one.
    var oldestMs: UInt64 { copyEvents()[first].queuedMs }

    var endsWithEntry: Bool {
        count > 0 && events[events.count - 1].frame.logHead != nil
    }

    /// Returns the `messageBytes` of the new event.
    func append(
        _ frame: EventFrame, order: EventOrder, atMs nowMs: UInt64, isShared: Bool, isLost: Bool
    ) -> Int {
        let event = Event(
            frame: frame, order: order, queuedMs: nowMs, isShared: isShared, isLost: isLost)
        let messageBytes = event.messageBytes
        laterBytes += event.bytes
        unconflatedCount += 1
        waitingMessageBytes += messageBytes
        changeEvents { $0.append(event) }
        return messageBytes
    }

    func addMessageBytes(_ count: Int, of publisher: Principal) -> [MessageShares.Change] {
        shares.addBytes(count, of: publisher)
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

    func chargeWireBytes(_ wireBytes: Int) {
        turnBytes -= wireBytes
        pacing.sentBytes += wireBytes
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

    /// How many messages a subscriber misses with some of a late round's events. nil: they are not
    /// all messages of one key and one owner, so each needs its own checks.
    func uniformMessageCount(of range: Range<Int>) -> UInt32? {
        if let uniformMessages, uniformMessages.events == range { return uniformMessages.count }
        let events = copyEvents()
        let owner = events[range.lowerBound].frame.change.owner
        let isUniform =
            isOfKey
            && events[range].allSatisfy { $0.messageBytes > 0 && $0.frame.change.owner == owner }
        let count: UInt32? = isUniform ? events[range].reduce(0) { $0 &+ $1.changeCount } : nil
        uniformMessages = (range, count)
        return count
    }

    // MARK: Rounds

    /// Begins or continues a round, with as many events as fit `bytesMax`, and at least one.
    func fillRound(bytesMax: Int, nowMs: UInt64) {
        let begins = visitedCount == 0
        defer { if begins { done = roundEnd } }
        guard begins || first < roundEnd && nowMs &- oldestMs < Self.behindMs else {
            return
        }
        while roundEnd < events.count {
            let bytes = events[roundEnd].bytes
            // A long message needs a send of its own, and so a round.
            let fits =
                bytesInRound + bytes <= bytesMax
                && events[roundEnd].messageBytes <= StreamOutput.coalescedPieceBytesMax
            guard roundEnd == first || fits else { return }
            bytesInRound += bytes
            laterBytes -= bytes
            roundEnd += 1
        }
    }

    /// What `endRound` will remove.
    var endingEvents: ArraySlice<Event> {
        copyEvents()[first..<(isAbandoned ? events.count : done)]
    }

    /// Removes the events that every subscriber has, or all if the queue is abandoned. `delivered` gets
    /// the time of each delivered change.
    func endRound(delivered: (_ atNs: UInt64) -> Void) {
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
        if streamShares != nil { endLateRound() }
    }

    @inline(never)
    private func endLateRound() {
        withheldCount = 0
        uniformMessages = nil
        var shares = streamShares.take()
        shares?.endRound()
        if count > 0 { streamShares = shares }
    }

    // MARK: Conflation

    /// Whether the events for later rounds wait too long, and are more than one round can take.
    func isBehind(roundBytes: Int, nowMs: UInt64) -> Bool {
        guard roundEnd < events.count else { return false }
        return nowMs &- events[roundEnd].queuedMs >= Self.behindMs
            && (laterBytes > roundBytes || events[roundEnd].skipped > 0)
    }

    /// Among the events for later rounds, the last of each key replaces the others. A pass runs only
    /// if half of these events are new, so its cost for each event is constant.
    func conflate(beyond bytes: Int = 0) {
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

/// The position of an event among all that have reached this shard. The number wraps around.
struct EventOrder: BitwiseCopyable {
    var number: UInt32 = 0

    func isAfter(_ other: EventOrder) -> Bool { Int32(bitPattern: number &- other.number) > 0 }
}
