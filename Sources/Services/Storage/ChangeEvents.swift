import Buffers
import Cluster
public import Keyspace
import Machine
import Safety
import Wire

/// This shard's changes that have subscribers, as the text of events. The store records them, and
/// the node delivers them once they are committed.
public struct ChangeEvents: ~Copyable {
    /// Whether there are subscribers, or some may reconnect. If so, changes are numbered, and those
    /// of subscribed topics are recorded.
    public private(set) var hasSubscribers = false
    public var recent = RecentChanges()
    public internal(set) var deferred = DeferredEvents()
    /// While there are holds, `hasSubscribers` stays set, so that changes of their keys are seen.
    public var presences = PresenceIndex()
    public var interest: InterestIndex
    /// When the feeds from other nodes next need attention. Until then `hasSubscribers` stays set.
    public private(set) var feedsDueMs: UInt64?

    init(hashing: KeyHash, lingeringBytesMax: Int) {
        interest = InterestIndex(hasher: hashing, lingeringBytesMax: lingeringBytesMax)
    }

    public mutating func beginRecording() { hasSubscribers = true }

    public mutating func scheduleFeeds(atMs dueMs: UInt64?) {
        feedsDueMs = dueMs
        if dueMs != nil { hasSubscribers = true }
    }

    /// Drops all events, unless a topic, a presence or a feed is left. True: it has done so.
    public mutating func endRecordingIfUnused() -> Bool {
        guard interest.isEmpty, presences.isEmpty, feedsDueMs == nil else { return false }
        hasSubscribers = false
        deferred.clear()
        recent.removeAll()
        return true
    }
}

extension Store {
    /// The most time per turn for writing events of long values.
    private static let deferredWorkNsMax: UInt64 = 1_000_000

    /// The most bytes that all copies of one event may have.
    private static let copiedBytesMax = 32 << 20

    /// Renders a change as text, if it has subscribers.
    @unsafe mutating func recordEvent(for change: Change) {
        // Changes in the node's own tables are not published.
        if change.table < ReservedTable.count { return }
        let key = unsafe change.record.key
        let hash = unsafe keyspace.hasher.hash(change.table, key.bytes)
        if !events.presences.isEmpty, unsafe updatePresence(after: change, hash: hash) { return }
        let interest = unsafe events.interest.interestedShards(
            in: change.table, hash: hash, key: key.bytes)
        guard interest.isWanted, unsafe isServedByThisNode(key.bytes, in: change.table) else {
            _ = events.recent.countUnrecordedChange()
            return
        }
        if unsafe change.record.kind == .log, change.kind == .updated {
            return unsafe recordLogEvents(for: change, hash: hash, interest: interest)
        }
        var text = unsafe eventText(for: change)
        let spliced = keyspace.spliced
        if change.kind == .updated, change.position == spliced.position,
            unsafe change.record.kind.hasMembers
        {
            unsafe text.edits = spliced.splice.inserted
            text.editedKind = unsafe change.record.kind
        }
        if change.kind == .updated,
            unsafe mustDeferEvent(for: change.record, text: text, hash: hash),
            unsafe events.deferred.addChange(
                in: change.table, hash: hash, key: key.bytes, position: change.position)
        {
            _ = events.recent.countUnrecordedChange()
            return
        }
        let skipped =
            unsafe events.deferred.isEmpty
            ? nil : events.deferred.remove(hash: hash, key: key.bytes)
        unsafe writeEvent(
            for: change, text: text, hash: hash, interest: interest,
            skipped: skipped.map { $0.skipped + 1 } ?? 0)
    }

    /// The events of a key that this node copies, or has given up, come from a node that serves it.
    private mutating func isServedByThisNode(_ key: RawSpan, in table: TableNumber) -> Bool {
        !isInCluster || location(of: key, in: table) == .here
    }

    /// Records an event that another node has rendered, and has made safe.
    public mutating func recordRemoteEvent(
        _ kind: Change.Kind, of key: RawSpan, in table: TableNumber,
        owner: Principal, stamp: Stamp, skipped: UInt32, text: [UInt8]
    ) {
        let hash = keyspace.hasher.hash(table, key)
        let interest = events.interest.interestedShards(in: table, hash: hash, key: key)
        guard interest.isWanted else { return }
        let isKept =
            text.count <= ReplyMemory.inlineBytesMax
            || admitEventCopies(bytes: text.count, to: interest.shards, mayWait: false)
        let textCount = isKept ? text.count : 0
        let memory = unsafe events.recent.append(
            RecentChanges.Entry(
                kind, stamp: stamp, position: 0, hash: hash, table: table, owner: owner,
                interest: interest.shards, atNs: turn.startNs, keyCount: key.count,
                textCount: textCount, skipped: skipped))
        var writer = unsafe ByteWriter(
            memory.assumingMemoryBound(to: UInt8.self), capacity: key.count + textCount)
        writer.write(key)
        if isKept { writer.write(text.bytes) }
        let isWhole = textCount > 0 && LogEventHead(in: text.bytes)?.kind != .wake
        if !isWhole {
            events.interest.markUnrecorded(
                in: table, hash: hash, key: key, seq: events.recent.lastSeq)
        }
    }

    @unsafe private mutating func eventText(for change: Change) -> EventText {
        ensureTableIsKnown(change.table)
        return unsafe EventText(
            change.kind, table: tableName(change.table), record: change.record,
            owner: owners.name(of: change.record.owner.rawValue).unsafeBuffer,
            version: change.version)
    }

    /// Whether an update is conflated with the next ones, instead of being rendered now.
    private mutating func mustDeferEvent(for record: Record, text: EventText, hash: UInt64) -> Bool
    {
        if events.recent.bytes > DeferredEvents.backlogBytesMax { return true }
        if unsafe text.edits.count > DeferredEvents.editsBytesMax { return true }
        // Changes alone would be of no use before the value that they change.
        if unsafe text.detail == .withoutValue { return events.deferred.contains(hash) }
        return unsafe record.valueCount
            >= (record.kind == .list
                ? DeferredEvents.collectionBytesMin : DeferredEvents.valueBytesMin)
    }

    /// Records an event. If it is long and can't be rendered now, it is recorded without text: its
    /// subscribers then ask for the record, as slow ones do, and share one copy of it.
    @unsafe private mutating func writeEvent(
        for change: Change, text: EventText, hash: UInt64,
        interest: InterestIndex.Interest, skipped: UInt32, mayWait: Bool = false
    ) {
        let key = unsafe change.record.key
        var text = text
        var textCount = 0
        if change.kind == .updated, unsafe text.edits.isEmpty, unsafe change.record.mayBeLongText {
            switch unsafe renderEvent(
                text, for: change.record, of: change.table, as: .exactLength, mayWait: mayWait)
            {
            case .length(let count): textCount = count - LongEvent.byteCount(textBytes: 0)
            case .tooLong:
                text.isTooLong = true
                textCount = unsafe text.byteCount
            case .later, .text: break
            }
        } else {
            textCount = unsafe text.byteCount
        }
        if textCount > ReplyMemory.inlineBytesMax,
            !admitEventCopies(bytes: textCount, to: interest.shards, mayWait: mayWait)
        {
            textCount = 0
        }
        let memory = unsafe events.recent.append(
            RecentChanges.Entry(
                change.kind, stamp: change.stamp, position: change.position, hash: hash,
                table: change.table, owner: change.record.owner, interest: interest.shards,
                atNs: turn.startNs, keyCount: key.count, textCount: textCount, skipped: skipped))
        var writer = unsafe ByteWriter(
            memory.assumingMemoryBound(to: UInt8.self), capacity: key.count + textCount)
        unsafe writer.write(key)
        if textCount > 0 { return unsafe text.write(into: &writer) }
        unsafe events.interest.markUnrecorded(
            in: change.table, hash: hash, key: key.bytes, seq: events.recent.lastSeq)
    }

    /// Whether there is time and memory for the copies of a long event: one here, and for each
    /// shard with subscribers a message and a frame.
    private mutating func admitEventCopies(bytes count: Int, to shards: ShardSet, mayWait: Bool)
        -> Bool
    {
        let bytes = count * (1 + 2 * shards.count)
        replyMemory.dropUnusedTexts(for: bytes)
        guard bytes <= Self.copiedBytesMax,
            replyMemory.client.hasCapacity(for: bytes + replyMemory.client.reserveBytes),
            events.recent.bytes <= DeferredEvents.backlogBytesMax,
            !mayWait || !replyMemory.isRenderBudgetSpent()
        else { return false }
        replyMemory.chargeRenderBudget(count)
        return true
    }

    /// Renders the event of a record that has no `edits`, as a `LongEvent` if it is long.
    public mutating func renderEvent(
        _ text: EventText, for record: Record, of table: TableNumber, as wanted: Rendering,
        mayWait: Bool
    ) -> Rendered {
        unsafe render(
            text.isInitial ? .initialEvent : .event, record: record, of: table, as: wanted,
            mayWait: mayWait, measure: { unsafe LongEvent.byteCount(textBytes: text.byteCount) },
            write: { writer in LongEvent.write(into: &writer) { unsafe text.write(into: &$0) } })
    }

    /// Writes the events of long values that changed, as far as their share of the time allows.
    public mutating func writeDeferredEvents() {
        guard !events.deferred.isEmpty, events.deferred.dueNs <= turn.startNs else {
            return
        }
        let startNs = Clock.monotonicNs()
        var nowNs = startNs
        while nowNs &- startNs < Self.deferredWorkNsMax, let event = events.deferred.popFirst() {
            writeDeferredEvent(event, mayWait: false)
            nowNs = Clock.monotonicNs()
        }
        events.deferred.beginPause(from: nowNs, after: nowNs &- startNs)
    }

    /// Writes the pending events of a topic now. A catch-up page already includes their
    /// changes, so they must come before it.
    public mutating func writeDeferredEvents(of topic: Topic) {
        guard !events.deferred.isEmpty else { return }
        for hash in events.deferred.hashes(coveredBy: topic) {
            if let event = events.deferred.remove(hash: hash) {
                writeDeferredEvent(event, mayWait: true)
            }
        }
    }

    private mutating func writeDeferredEvent(_ event: DeferredEvents.Event, mayWait: Bool) {
        unsafe event.key.withUnsafeBytes { bytes in
            let interest = unsafe events.interest.interestedShards(
                in: event.table, hash: event.hash, key: bytes.bytes)
            // If the record is gone, its removal has produced a separate event.
            guard interest.isWanted, unsafe isServedByThisNode(bytes.bytes, in: event.table),
                let record = unsafe keyspace.get(
                    Key(event.table, bytes, hash: event.hash), at: wallMs)
            else { return }
            guard interest.hasSubscribers else {
                // Nobody is subscribed now, so the event is not rendered. A client that reconnects
                // gets the current value instead.
                let seq = events.recent.countUnrecordedChange()
                return unsafe events.interest.markUnrecorded(
                    in: event.table, hash: event.hash, key: bytes.bytes, seq: seq)
            }
            let change = unsafe Change(
                kind: .updated, table: event.table, version: record.version, stamp: record.stamp,
                position: event.position, record: record)
            let text = unsafe eventText(for: change)
            unsafe writeEvent(
                for: change, text: text, hash: event.hash, interest: interest,
                skipped: event.skipped, mayWait: mayWait)
        }
    }
}
