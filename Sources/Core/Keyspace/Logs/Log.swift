import Safety

/// What a log keeps at most. 0 is no limit.
public struct LogRetention: Equatable, Sendable, BitwiseCopyable {
    public var count: Int
    /// The newest entry stays, even if it alone is longer.
    public var bytes: Int
    public var ageMs: Int64

    public init(count: Int = 0, bytes: Int = 0, ageMs: Int64 = 0) {
        self.count = count
        self.bytes = bytes
        self.ageMs = ageMs
    }

    /// A write may scan or rewrite a log that keeps at most so many entries.
    public static var inboxEntriesMax: Int { 1000 }

    /// Whether a JSON log with this retention is an inbox, whose entries have names and states.
    public var isOfInbox: Bool { count > 0 && count <= Self.inboxEntriesMax }

    /// The stricter of each limit.
    public func tightened(by other: LogRetention) -> LogRetention {
        func stricter<Limit: BinaryInteger>(_ one: Limit, _ other: Limit) -> Limit {
            one == 0 || other == 0 ? max(one, other) : min(one, other)
        }
        return LogRetention(
            count: stricter(count, other.count), bytes: stricter(bytes, other.bytes),
            ageMs: stricter(ageMs, other.ageMs))
    }

    /// Whether it raises or removes one of the old limits.
    func loosens(_ old: LogRetention) -> Bool {
        func loosens(_ new: Int, _ old: Int) -> Bool { old > 0 && (new == 0 || new > old) }
        return loosens(count, old.count) || loosens(bytes, old.bytes)
            || loosens(Int(ageMs), Int(old.ageMs))
    }
}

/// The numbers in the head of a log. The order of the fields is a file format. They fill words
/// of 64 bits, and an edit names the words that it changes.
struct LogState: BitwiseCopyable {
    var count = 0
    var bytes = 0
    var addedCount: UInt64 = 0
    private var endStamp = Stamp(rawValue: 0)
    private var endOrdinal: UInt32 = 0
    /// The entries that are not unread.
    var markedCount: UInt32 = 0
    var lastID = LogID.zero
    private var startStamp = Stamp(rawValue: 0)
    private var startOrdinal: UInt32 = 0
    /// About what the holes take.
    private(set) var holeBytes: UInt32 = 0
    var deletedIDMax = LogID.zero
    var retention = LogRetention()
    var idleMs: Int64 = 0
    var status: UInt64 = 0
    /// Bit 0: closed. Bit 1: a non-owner has added the limit on bytes, or has deleted or named an
    /// entry since. Bit 2: `hasGaps`. Bit 3: `hasSmallPages`. Bit 4: `hasInheritedGaps`.
    /// Bit 5: `isRestored`. Bit 6: `endsWithImport`. Bit 7: `hasRemovedImport`.
    /// Bits 8 to 10: `lostRangeCount`. Bits 16 to 31: the tag of the parts.
    private var flags: UInt32 = 0
    /// The marks, removals, replacements, and trims without an append.
    var changeCount: UInt32 = 0
    private var partsID = Stamp(rawValue: 0)
    /// Where the oldest entry is. If `firstPage` is `tailPage`, it is in the tail.
    var firstPage: UInt64 = 1
    var firstPageStamp = Stamp(rawValue: 0)
    var firstPosition = 0
    /// The number that the tail gets when it is sealed.
    var tailPage: UInt64 = 1
    var lastPageStamp = Stamp(rawValue: 0)

    static var wordCount: Int { 23 }

    var words: InlineArray<23, UInt64> {
        unsafe unsafeBitCast(self, to: InlineArray<23, UInt64>.self)
    }

    var end: LogOffset {
        get { LogOffset(stamp: endStamp, ordinal: endOrdinal) }
        set {
            endStamp = newValue.stamp
            endOrdinal = newValue.ordinal
        }
    }

    var start: LogOffset {
        get { LogOffset(stamp: startStamp, ordinal: startOrdinal) }
        set {
            startStamp = newValue.stamp
            startOrdinal = newValue.ordinal
        }
    }

    var isClosed: Bool { flags & 1 != 0 }
    mutating func close() { flags |= 1 }

    /// Removed entries may have left no hole, so a reader's offset need not name an entry.
    var hasGaps: Bool { flags & 4 != 0 }
    /// Some of those entries were older than the log, which is a fork or a copy.
    var hasInheritedGaps: Bool { flags & 16 != 0 }
    mutating func allowGaps(inherited: Bool) { flags |= inherited ? 4 | 16 : 4 }

    /// The log's size is limited, so its pages are only a part of that size.
    var hasSmallPages: Bool {
        get { flags & 8 != 0 }
        set { flags = newValue ? flags | 8 : flags & ~8 }
    }

    /// The log comes from a backup, and has had no append since.
    var isRestored: Bool {
        get { flags & 32 != 0 }
        set { flags = newValue ? flags | 32 : flags & ~32 }
    }

    /// The last entry that the log has had was imported.
    var endsWithImport: Bool {
        get { flags & 64 != 0 }
        set { flags = newValue ? flags | 64 : flags & ~64 }
    }

    /// The time of the last entry that the log has had. No earlier entry has a later time.
    var lastTimeMs: Int64 {
        let appendedMs = endStamp.milliseconds
        return endsWithImport ? min(Int64(clamping: lastID.ms), appendedMs) : appendedMs
    }

    /// An imported entry was removed, so `deletedIDMax` does not tell when it was appended.
    var hasRemovedImport: Bool { flags & 128 != 0 }
    mutating func recordRemovedImport() { flags |= 128 }

    /// How many `LostRanges` follow the note.
    var lostRangeCount: Int {
        get { Int(flags >> 8 & 7) }
        set { flags = flags & ~0x700 | UInt32(newValue) << 8 }
    }

    /// The log comes from a backup, however long ago.
    var wasEverRestored: Bool { flags & (32 | 0x700) != 0 }

    var hasPages: Bool { firstPage < tailPage }

    /// About what the entries take, without holes.
    var liveBytes: Int { bytes + 16 * count }

    mutating func addHoleBytes(_ bytes: Int) {
        holeBytes = UInt32(clamping: Int(holeBytes) + bytes)
    }

    /// Counts an entry that the log gains (1) or loses (-1).
    mutating func countState(_ state: EntryState, sign: Int) {
        if state != .unread { markedCount = UInt32(clamping: Int(markedCount) + sign) }
    }

    /// Whether the owner, a backend or the admin has limited the log's bytes.
    var hasOwnersByteLimit: Bool { retention.bytes > 0 && flags & 2 == 0 }

    /// Deleted entries and labels take memory, but are not in `bytes`. So the owner's limit no longer
    /// bounds the memory that other users can add to the owner's quota.
    mutating func recordUncountedBytesOfNonOwner() {
        if retention.bytes > 0 { flags |= 2 }
    }

    mutating func setRetention(_ new: LogRetention, byNonOwner isNonOwner: Bool) {
        if new.bytes != retention.bytes {
            flags = isNonOwner && !hasOwnersByteLimit ? flags | 2 : flags & ~2
        }
        retention = new
    }

    var parts: LogParts {
        get { LogParts(tag: UInt16(truncatingIfNeeded: flags >> 16), id: partsID) }
        set {
            flags = flags & 0xFFFF | UInt32(newValue.tag) << 16
            partsID = newValue.id
        }
    }
}

/// A view of the head of a log: the value under its key. It is valid until the keyspace changes.
///
/// ```
///   0  u8   6, the kind of value; u8 0
///   2  u16  length of the content type
///   4  u16  length of the note and the lost ranges; u16 0
///   8  u32  length of the tail
///  12       `LogState`
/// 196       content type, note, `LostRanges`, tail, spare capacity
/// ```
///
/// The tail holds the newest entries. Older ones are in pages; see `LogParts`.
@unsafe public struct Log {
    @usableFromInline let value: UnsafeRawBufferPointer
    /// nil: the head is a copy.
    @usableFromInline var record: Record?

    static var stateAt: Int { 12 }
    static var fixedBytes: Int { unsafe stateAt + 8 * LogState.wordCount }
    public static var contentTypeBytesMax: Int { 1024 }
    public static var noteBytesMax: Int { 2048 }
    static var storedNoteBytesMax: Int { unsafe noteBytesMax + LostRanges.bytesMax }

    public init(_ value: UnsafeRawBufferPointer) { unsafe self.value = value }
    @inline(always) public init(_ record: Record) {
        unsafe (value, self.record) = (record.value, record)
    }

    /// It is inlined, so that a caller loads only the fields that it uses.
    @inline(always) var state: LogState {
        unsafe checkIndex(Self.fixedBytes - 1, count: value.count)
        return unsafe value.baseAddress!.loadUnaligned(
            fromByteOffset: Self.stateAt, as: LogState.self)
    }

    /// The number of entries, and the sum of their lengths.
    public var count: Int { unsafe state.count }
    public var bytes: Int { unsafe state.bytes }
    /// The offset before the oldest entry.
    public var start: LogOffset { unsafe state.start }
    /// The offset after the newest entry.
    public var end: LogOffset { unsafe state.end }
    public var lastID: LogID { unsafe state.lastID }
    /// The time of the last entry that the log has had.
    public var lastTimeMs: Int64 { unsafe state.lastTimeMs }
    /// How many entries were ever appended.
    public var addedCount: UInt64 { unsafe state.addedCount }
    public var deletedIDMax: LogID { unsafe state.deletedIDMax }
    public var isClosed: Bool { unsafe state.isClosed }
    public var retention: LogRetention { unsafe state.retention }
    /// The log expires when nobody has used it for so long; 0 is never.
    public var idleMs: Int64 { unsafe state.idleMs }
    /// `status` and `note` belong to the protocol that made the log.
    public var status: UInt64 { unsafe state.status }
    public var note: UnsafeRawBufferPointer {
        unsafe slice(at: noteAt, count: storedNoteBytes - lostRanges.count)
    }
    public var contentType: UnsafeRawBufferPointer {
        unsafe slice(at: Self.fixedBytes, count: lengthField(at: 2))
    }

    var created: Stamp { unsafe record?.created ?? Stamp(rawValue: 0) }

    /// Whether an offset is older than the log's first write, which may have begun with its anchor.
    func beganAfter(_ offset: LogOffset) -> Bool {
        unsafe offset.stamp < created && (!hasParts || offset.stamp < state.parts.id)
    }

    /// The revision begins at the log's time of creation, in the steps of the clock. Each change takes
    /// a step, so an earlier log at the key had lower ones. Counted from 2020, it fits the numbers of
    /// JavaScript until 2089.
    public var summary: InboxSummary {
        let (state, created) = unsafe (state, created)
        let epoch = Stamp(milliseconds: 1_577_836_800_000, counter: 0, origin: 0)
        var summary = InboxSummary()
        summary.unread = max(0, state.count - Int(state.markedCount))
        summary.first = state.start
        summary.revision =
            (max(created, epoch).rawValue - epoch.rawValue) >> 8 + UInt64(state.changeCount)
        return summary
    }

    /// The marks, removals, replacements, and trims without an append. It wraps around.
    public var changeCount: UInt32 { unsafe state.changeCount }
    /// Whether an entry was ever replaced or removed while the log was an inbox.
    public var hasGaps: Bool { unsafe state.hasGaps }

    public var firstPage: UInt64 { unsafe state.firstPage }
    public var parts: LogParts? { unsafe hasParts ? state.parts : nil }
    /// Whether hidden records belong to the log. Such a log cannot move to another key.
    public var hasParts: Bool { unsafe state.parts.id.rawValue != 0 }

    /// Whether a read should renew the sliding expiry. A write sets it a little too late, so that
    /// most reads need not.
    public func needsExpiryRenewal(_ expiresAt: Int64, at now: Int64) -> Bool {
        unsafe idleMs > 0 && expiresAt - now < idleMs
    }

    static func slidingExpiry(idleMs: Int64, at now: Int64) -> Int64 {
        now + min(idleMs, Stamp.millisecondsMax) + min(idleMs / 20, 60_000)
    }

    /// About how much memory the pages take.
    public var pageBytes: Int {
        unsafe state.firstPage == state.tailPage ? 0 : max(0, bytes + 16 * count - tailBytes)
    }

    /// A copy of the head that is to replace another log. Its revision goes on from that one's.
    public func succeeding(_ old: Log) -> [UInt8] {
        unsafe copyOfHead { unsafe $0.changeCount = old.changeCount &+ 1 }
    }

    func copyOfHead(changing change: (inout LogState) -> Void) -> [UInt8] {
        var head = unsafe Array(value)
        var changed = unsafe state
        change(&changed)
        unsafe head.withUnsafeMutableBytes {
            unsafe $0.storeBytes(of: changed, toByteOffset: Self.stateAt, as: LogState.self)
        }
        return head
    }

    var noteAt: Int { unsafe Self.fixedBytes + lengthField(at: 2) }
    /// An edit replaces the note and the lost ranges together.
    var storedNoteBytes: Int { unsafe lengthField(at: 4) }
    var lostRanges: UnsafeRawBufferPointer {
        let bytes = unsafe state.lostRangeCount * LostRanges.bytesEach
        return unsafe slice(at: tailAt - bytes, count: bytes)
    }
    var tailAt: Int { unsafe noteAt + storedNoteBytes }
    var tailBytes: Int { Int(unsafe value.bytes.integer(at: 8, as: UInt32.self)) }
    var tail: UnsafeRawBufferPointer { unsafe slice(at: tailAt, count: tailBytes) }
    var usedBytes: Int { unsafe tailAt + tailBytes }

    private func lengthField(at offset: Int) -> Int {
        Int(unsafe value.bytes.integer(at: offset, as: UInt16.self))
    }

    private func slice(at start: Int, count: Int) -> UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(rebasing: value[start..<start + count])
    }

    /// Writes the first `stateAt` bytes of a head.
    static func writeLengths(type: Int, note: Int, tail: Int, to start: UnsafeMutableRawPointer) {
        let first = UInt64(ValueKind.log.rawValue) | UInt64(type) << 16 | UInt64(note) << 32
        unsafe start.storeBytes(of: first, as: UInt64.self)
        unsafe start.storeBytes(of: UInt32(tail), toByteOffset: 8, as: UInt32.self)
    }
}
