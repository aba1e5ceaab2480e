import Safety

/// This shard's recent changes, as text. Each is published once it is safe, and kept for
/// subscribers that reconnect and ask for missed changes.
///
/// Changes are appended to a chain of segments. The oldest segment is dropped when the chain
/// exceeds `bytesMax` and all of that segment's changes are published. So no unpublished change is
/// lost, however much one turn changes. An event larger than `bytesMax` gets its own segment. Once
/// that event is published, its segment and all earlier ones are dropped.
///
/// Changes have their own sequence numbers 1, 2, 3…, because an expiry has no position in the
/// journal. A change that no subscriber wants gets a number but no text.
///
/// It is safe because it owns its segments, and hands out their bytes only as unsafe pointers.
@safe
public struct RecentChanges: ~Copyable {
    /// The header of one change. The key and the text follow it.
    public struct Entry: BitwiseCopyable {
        public internal(set) var seq: UInt64 = 0
        public var stamp: Stamp
        /// The change is published once this position is safe. With 0, it waits only for earlier
        /// changes.
        public var position: CommitPosition
        public var hash: UInt64
        public var table: TableNumber
        public var owner: Principal
        /// The shards that had subscribers when the change happened.
        public var interest: ShardSet
        /// When the change happened, for measuring delivery latency.
        public var atNs: UInt64
        public var textCount: UInt32
        public var keyCount: UInt16
        public var kind: Change.Kind
        /// A message that is not stored. It is not replayed, and replaces no other event.
        public var isMessage = false
        /// How many earlier changes of the key were conflated into this one.
        public var skipped: UInt32

        public init(
            _ kind: Change.Kind, stamp: Stamp, position: CommitPosition, hash: UInt64,
            table: TableNumber, owner: Principal, interest: ShardSet, atNs: UInt64, keyCount: Int,
            textCount: Int, skipped: UInt32 = 0
        ) {
            self.kind = kind
            self.stamp = stamp
            self.position = position
            self.hash = hash
            self.table = table
            self.owner = owner
            self.interest = interest
            self.atNs = atNs
            self.keyCount = UInt16(keyCount)
            self.textCount = UInt32(textCount)
            self.skipped = skipped
        }

        var size: Int {
            (MemoryLayout<Entry>.size + Int(keyCount) + Int(textCount) + 7) & ~7
        }
    }

    /// An in-place view of a change. Valid until the next `trim`.
    ///
    /// It is safe because each call that reads its bytes needs an `unsafe` mark.
    @safe public struct EntryView {
        public let entry: Entry
        public let key: UnsafeRawBufferPointer
        public let text: UnsafeRawBufferPointer
    }

    /// A position between two changes.
    public struct Cursor: BitwiseCopyable {
        var segment: Int
        var offset: Int
    }

    /// It is safe because it reads nothing: each use of its pointer is marked.
    @safe
    private struct Segment: BitwiseCopyable {
        let base: UnsafeMutableRawPointer
        let capacity: Int
        var used = 0
        var lastSeq: UInt64 = 0
    }

    public static let bytesDefault = 1 << 20
    private static let segmentBytes = 64 << 10

    private let bytesMax: Int
    private var segments: [Segment] = []
    /// The number of the oldest segment that is kept.
    private var firstSegment = 0
    private var spare: UnsafeMutableRawPointer? = nil
    private var heldBytes = 0
    public private(set) var lastSeq: UInt64 = 0
    /// All changes after this sequence number are still kept.
    public private(set) var forgottenSeq: UInt64 = 0

    public init(bytesMax: Int = bytesDefault) { self.bytesMax = bytesMax }

    deinit {
        for segment in segments { unsafe segment.base.deallocate() }
        unsafe spare?.deallocate()
    }

    /// The memory in use, in bytes.
    public var bytes: Int { heldBytes + (unsafe spare == nil ? 0 : Self.segmentBytes) }

    /// Adds a change with the next sequence number. Returns the address where the caller writes the
    /// key, followed by the text.
    public mutating func append(_ entry: Entry) -> UnsafeMutableRawPointer {
        var entry = entry
        lastSeq += 1
        entry.seq = lastSeq
        let size = entry.size
        if segments.isEmpty
            || segments[segments.count - 1].capacity
                - segments[segments.count - 1].used < size
        {
            addSegment(size)
        }
        let last = segments.count - 1
        let address = unsafe segments[last].base + segments[last].used
        segments[last].used += size
        segments[last].lastSeq = lastSeq
        unsafe address.storeBytes(of: entry, as: Entry.self)
        return unsafe address + MemoryLayout<Entry>.size
    }

    /// Counts a change that is not recorded.
    public mutating func countUnrecordedChange() -> UInt64 {
        lastSeq += 1
        return lastSeq
    }

    /// Drops all changes. Later changes are not even counted, so no subscriber can resume from a
    /// position up to here.
    public mutating func removeAll() {
        for segment in segments { unsafe segment.base.deallocate() }
        firstSegment += segments.count
        segments = []
        heldBytes = 0
        unsafe spare?.deallocate()
        unsafe spare = nil
        lastSeq += 1
        forgottenSeq = lastSeq
    }

    private mutating func addSegment(_ size: Int) {
        let capacity = max(size, Self.segmentBytes)
        let base: UnsafeMutableRawPointer
        if capacity == Self.segmentBytes, let kept = unsafe spare {
            unsafe base = kept
            unsafe spare = nil
        } else {
            unsafe base = .allocate(byteCount: capacity, alignment: 8)
        }
        heldBytes += capacity
        unsafe segments.append(Segment(base: base, capacity: capacity))
    }

    /// Drops the oldest fully published segments while the size exceeds `bytesMax`.
    public mutating func trim(publishedThrough seq: UInt64) {
        while heldBytes > bytesMax, let first = segments.first, first.lastSeq <= seq {
            forget(through: first.lastSeq)
            heldBytes -= first.capacity
            if first.capacity == Self.segmentBytes, unsafe spare == nil {
                unsafe spare = first.base
            } else {
                unsafe first.base.deallocate()
            }
            segments.removeFirst()
            firstSegment += 1
        }
    }

    /// No subscriber can resume from before this change any more.
    public mutating func forget(through seq: UInt64) { forgottenSeq = max(forgottenSeq, seq) }

    // MARK: Reading

    /// The cursor before the oldest change that is kept.
    public var start: Cursor { Cursor(segment: firstSegment, offset: 0) }

    /// The cursor after the newest change.
    public var end: Cursor {
        guard let last = segments.last else { return Cursor(segment: firstSegment, offset: 0) }
        return Cursor(segment: firstSegment + segments.count - 1, offset: last.used)
    }

    /// The cursor just after change `seq`. Nil if a later change was already dropped, or if `seq`
    /// is in the future.
    public func cursor(after seq: UInt64) -> Cursor? {
        guard seq >= forgottenSeq, seq <= lastSeq else { return nil }
        guard let index = segments.firstIndex(where: { $0.lastSeq > seq }) else { return end }
        var cursor = Cursor(segment: firstSegment + index, offset: 0)
        while let change = peek(at: &cursor) {
            if change.entry.seq > seq { break }
            advance(&cursor, over: change)
        }
        return cursor
    }

    /// Whether the cursor's segment is still kept.
    public func contains(_ cursor: Cursor) -> Bool { cursor.segment >= firstSegment }

    /// The change at a cursor, or nil after the last change. At the end of a segment the cursor
    /// moves to the next.
    public func peek(at cursor: inout Cursor) -> EntryView? {
        var index = cursor.segment - firstSegment
        invariant(index >= 0, "a change is looked for that is not here any more")
        while index < segments.count, cursor.offset == segments[index].used {
            guard index + 1 < segments.count else { return nil }
            index += 1
            cursor.segment += 1
            cursor.offset = 0
        }
        guard index < segments.count else { return nil }
        invariant(
            cursor.offset + MemoryLayout<Entry>.size <= segments[index].used,
            "a cursor is outside its segment")
        let start = unsafe segments[index].base + cursor.offset
        let entry = unsafe start.load(as: Entry.self)
        let key = unsafe start + MemoryLayout<Entry>.size
        return unsafe EntryView(
            entry: entry,
            key: UnsafeRawBufferPointer(start: key, count: Int(entry.keyCount)),
            text: UnsafeRawBufferPointer(
                start: key + Int(entry.keyCount), count: Int(entry.textCount)))
    }

    public func advance(_ cursor: inout Cursor, over change: EntryView) {
        cursor.offset += change.entry.size
    }
}
