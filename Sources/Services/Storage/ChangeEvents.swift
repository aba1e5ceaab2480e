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
    public var hasSubscribers = false
    public var recent = RecentChanges()
    public var late = LateEvents()
    /// While there are holds, `hasSubscribers` stays set, so that changes of their keys are seen.
    public var presences = PresenceIndex()
    public var interest: InterestIndex
    /// When the feeds from other nodes next need attention. Until then `hasSubscribers` stays set.
    public var feedsDueMs: UInt64?

    init(hashing: KeyHash, lingeringBytesMax: Int) {
        interest = InterestIndex(hashing: hashing, lingeringBytesMax: lingeringBytesMax)
    }
}

extension Store {
    /// The most time per turn for writing events of long values.
    private static let lateWorkNs: UInt64 = 1_000_000

    /// The most bytes that all copies of one event may have.
    private static let copiedBytesMax = 32 << 20

    /// Renders a change as text, if it has subscribers.
    @unsafe mutating func record(_ change: Change) {
        // Changes in the node's own tables are not published.
        if change.table < ReservedTable.count { return }
        let key = unsafe change.record.key
        let hash = unsafe keyspace.hashing.hash(change.table, key.bytes)
        if !events.presences.isEmpty, unsafe notePresence(change, hash) { return }
        let interest = unsafe events.interest.interest(in: change.table, hash, key.bytes)
        guard interest.isWanted, unsafe isServed(key.bytes, in: change.table) else {
            _ = events.recent.passOver()
            return
        }
        if unsafe change.record.kind == .log, change.kind == .updated {
            return unsafe recordEntries(of: change, hash, interest)
        }
        var text = unsafe eventText(change)
        let spliced = keyspace.spliced
        if change.kind == .updated, change.position == spliced.position,
            unsafe change.record.kind.hasMembers
        {
            unsafe text.edits = spliced.splice.inserted
            text.editedKind = unsafe change.record.kind
        }
        if change.kind == .updated, unsafe mustBeLate(change.record, text, hash),
            unsafe events.late.add(change.table, hash, key.bytes, change.position)
        {
            _ = events.recent.passOver()
            return
        }
        let skipped = unsafe events.late.isEmpty ? nil : events.late.take(hash, key.bytes)
        unsafe writeEvent(
            change, text, hash, interest, skipped: skipped.map { $0.skipped + 1 } ?? 0)
    }

    /// The events of a key that this node copies, or has given up, come from a node that serves it.
    private mutating func isServed(_ key: RawSpan, in table: TableNumber) -> Bool {
        !isInCluster || place(of: key, in: table) == .here
    }

    /// Records an event that another node has rendered, and has made safe.
    public mutating func recordForeign(
        _ kind: Change.Kind, of key: RawSpan, in table: TableNumber,
        owner: Principal, stamp: Stamp, skipped: UInt32, text: [UInt8]
    ) {
        let hash = keyspace.hashing.hash(table, key)
        let interest = events.interest.interest(in: table, hash, key)
        guard interest.isWanted else { return }
        let isKept =
            text.count <= ReplyMemory.inlineBytesMax
            || mayCopy(text.count, to: interest.shards, false)
        let textCount = isKept ? text.count : 0
        let memory = unsafe events.recent.append(
            RecentChanges.Entry(
                kind, stamp: stamp, position: 0, hash: hash, table: table, owner: owner,
                interest: interest.shards, atNs: turnStartNs, keyCount: key.count,
                textCount: textCount, skipped: skipped))
        var writer = unsafe ByteWriter(
            memory.assumingMemoryBound(to: UInt8.self), capacity: key.count + textCount)
        writer.write(key)
        if isKept { writer.write(text.bytes) }
        let isWhole = textCount > 0 && LogEventHead(in: text.bytes)?.kind != .wake
        if !isWhole {
            events.interest.passOver(table, hash, key, events.recent.lastSeq)
        }
    }

    @unsafe private mutating func eventText(_ change: Change) -> EventText {
        learn(change.table)
        return unsafe EventText(
            change.kind, table: tableName(change.table), record: change.record,
            owner: owners.name(of: change.record.owner.rawValue).unsafeBuffer,
            version: change.version)
    }

    /// Whether an update is conflated with the next ones, instead of being rendered now.
    private mutating func mustBeLate(_ record: Record, _ text: EventText, _ hash: UInt64) -> Bool {
        if events.recent.bytes > LateEvents.backlogBytesMax { return true }
        if unsafe text.edits.count > LateEvents.editsBytesMax { return true }
        // Changes alone would be of no use before the value that they change.
        if unsafe text.detail == .withoutValue { return events.late.contains(hash) }
        return unsafe record.valueCount
            >= (record.kind == .list ? LateEvents.collectionBytesMin : LateEvents.valueBytesMin)
    }

    /// Records an event. If it is long and can't be rendered now, it is recorded without text: its
    /// subscribers then ask for the record, as slow ones do, and share one copy of it.
    @unsafe private mutating func writeEvent(
        _ change: Change, _ text: EventText, _ hash: UInt64,
        _ interest: InterestIndex.Interest, skipped: UInt32, mayWait: Bool = false
    ) {
        let key = unsafe change.record.key
        var text = text
        var textCount = 0
        if change.kind == .updated, unsafe text.edits.isEmpty, unsafe change.record.mayBeLongText {
            switch unsafe render(
                text, change.record, of: change.table, .exactLength, mayWait: mayWait)
            {
            case .length(let count): textCount = count - LongEvent.count(0)
            case .tooLong:
                text.isTooLong = true
                textCount = unsafe text.byteCount
            case .later, .text: break
            }
        } else {
            textCount = unsafe text.byteCount
        }
        if textCount > ReplyMemory.inlineBytesMax, !mayCopy(textCount, to: interest.shards, mayWait)
        {
            textCount = 0
        }
        let memory = unsafe events.recent.append(
            RecentChanges.Entry(
                change.kind, stamp: change.stamp, position: change.position, hash: hash,
                table: change.table, owner: change.record.owner, interest: interest.shards,
                atNs: turnStartNs, keyCount: key.count, textCount: textCount, skipped: skipped))
        var writer = unsafe ByteWriter(
            memory.assumingMemoryBound(to: UInt8.self), capacity: key.count + textCount)
        unsafe writer.write(key)
        if textCount > 0 { return unsafe text.write(into: &writer) }
        unsafe events.interest.passOver(change.table, hash, key.bytes, events.recent.lastSeq)
    }

    /// Whether there is time and memory for the copies of a long event: one here, and for each
    /// shard with subscribers a message and a frame.
    private mutating func mayCopy(_ count: Int, to shards: ShardSet, _ mayWait: Bool) -> Bool {
        let bytes = count * (1 + 2 * shards.count)
        replyMemory.dropUnusedTexts(for: bytes)
        guard bytes <= Self.copiedBytesMax,
            replyMemory.client.hasRoom(bytes + replyMemory.client.reserveBytes),
            events.recent.bytes <= LateEvents.backlogBytesMax,
            !mayWait || !replyMemory.hasMadeEnoughText()
        else { return false }
        replyMemory.countRendering(count)
        return true
    }

    /// Renders the event of a record that has no `edits`, as a `LongEvent` if it is long.
    public mutating func render(
        _ text: EventText, _ record: Record, of table: TableNumber, _ wanted: Rendering,
        mayWait: Bool
    ) -> Rendered {
        unsafe render(
            text.isInitial ? .initialEvent : .event, record, of: table, wanted, mayWait: mayWait,
            measure: { unsafe LongEvent.count(text.byteCount) },
            write: { writer in LongEvent.write(into: &writer) { unsafe text.write(into: &$0) } })
    }

    /// Writes the events of long values that changed, as far as their share of the time allows.
    public mutating func writeLateEvents() {
        guard !events.late.isEmpty, events.late.dueNs <= turnStartNs else {
            return
        }
        let startNs = Clock.monotonicNs()
        var nowNs = startNs
        while nowNs &- startNs < Self.lateWorkNs, let late = events.late.takeFirst() {
            writeEvent(late, mayWait: false)
            nowNs = Clock.monotonicNs()
        }
        events.late.pause(from: nowNs, after: nowNs &- startNs)
    }

    /// Writes the pending events of a topic now. A catch-up answer already includes their
    /// changes, so they must come before it.
    public mutating func writeLateEvents(of topic: Topic) {
        guard !events.late.isEmpty else { return }
        for hash in events.late.covered(by: topic) {
            if let late = events.late.take(hash) { writeEvent(late, mayWait: true) }
        }
    }

    private mutating func writeEvent(_ late: LateEvents.Late, mayWait: Bool) {
        unsafe late.key.withUnsafeBytes { bytes in
            let interest = unsafe events.interest.interest(in: late.table, late.hash, bytes.bytes)
            // If the record is gone, its removal has produced a separate event.
            guard interest.isWanted, unsafe isServed(bytes.bytes, in: late.table),
                let record = unsafe keyspace.get(
                    Key(late.table, bytes, hash: late.hash), at: wallMs)
            else { return }
            guard interest.hasListeners else {
                // Nobody is subscribed now, so the event is not rendered. A client that reconnects
                // gets the current value instead.
                let seq = events.recent.passOver()
                return unsafe events.interest.passOver(late.table, late.hash, bytes.bytes, seq)
            }
            let change = unsafe Change(
                kind: .updated, table: late.table, version: record.version, stamp: record.stamp,
                position: late.position, record: record)
            let text = unsafe eventText(change)
            unsafe writeEvent(
                change, text, late.hash, interest, skipped: late.skipped, mayWait: mayWait)
        }
    }
}
