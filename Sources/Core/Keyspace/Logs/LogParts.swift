import Safety

/// Names the hidden records of one log. They lie in one table of the node's own.
///
/// ```
/// 'a' {tag} id                 the anchor: its value says under which key the head is
/// 'p' {tag} id number stamp    a page: entries that no longer fit into the head
/// 's' {tag} id name            a side record, such as a consumer group
/// 'k' {tag} digest table       an idempotency key, which needs no anchor because it expires
/// ```
///
/// The tag is two bytes that put the records into the slot of the head. The id is the stamp of the
/// write that made the anchor. The stamp of a page is that of the append that sealed it, so two
/// sides of a partition never give one name to different pages. Numbers have 64 bits, highest first.
public struct LogParts: Hashable, Sendable, BitwiseCopyable {
    public enum Kind: UInt8, Sendable {
        case anchor = 0x61
        case page = 0x70
        case side = 0x73
        case idempotencyKey = 0x6B
    }

    let tag: UInt16
    public let id: Stamp

    @inlinable public static var table: TableNumber { 7 }
    static var prefixBytes: Int { 13 }
    static var pageKeyBytes: Int { prefixBytes + 16 }
    public static var sideNameBytesMax: Int { Key.bytesMax - prefixBytes }

    /// What a part takes of a quota. Its name is what follows the id in its key.
    public static func storedBytes(nameBytes: Int, valueBytes: Int) -> Int {
        prefixBytes + nameBytes + valueBytes + Quota.recordOverheadBytes
    }

    /// The parts that a record with this key belongs to.
    public init(ofKey key: RawSpan) {
        tag = key.integer(at: 2, as: UInt16.self).bigEndian
        id = Stamp(rawValue: key.integer(at: 5, as: UInt64.self).bigEndian)
    }

    init(tag: UInt16, id: Stamp) {
        self.tag = tag
        self.id = id
    }

    public func hash(into hasher: inout Hasher) { hasher.combine(id.rawValue) }

    /// The tag whose CRC16 gives this slot. Four checksums do, and each has one tag, which is found
    /// by running the checksum backwards. A tag cannot contain the closing brace.
    public static func tag(forCRC slot: UInt16) -> UInt16 {
        var tag: UInt16 = 0
        for high: UInt16 in 0..<4 {
            tag = slot & 16_383 | high << 14
            // Four bits at a time. The shifts are the polynomial's terms.
            for _ in 0..<4 {
                let low = tag & 15
                tag = (tag >> 4) ^ (low << 12) ^ (low << 8) ^ (low << 1)
            }
            if tag >> 8 != 0x7D, tag & 0xFF != 0x7D { break }
        }
        return tag
    }

    /// Calls `body` with the key that ends in `suffix`.
    public func withKey<Result>(
        _ kind: Kind, suffix: RawSpan = RawSpan(), _ body: (RawSpan) -> Result
    ) -> Result {
        invariant(suffix.count <= Self.sideNameBytesMax, "the name of a part is too long")
        return unsafe withUnsafeTemporaryAllocation(byteCount: Key.bytesMax, alignment: 8) { key in
            unsafe key.storeBytes(of: prefix(kind), as: (UInt64, UInt64).self)
            unsafe UnsafeMutableRawBufferPointer(rebasing: key[Self.prefixBytes...])
                .copyMemory(from: suffix.unsafeBuffer)
            return unsafe body(
                UnsafeRawBufferPointer(key).bytes.extracting(first: Self.prefixBytes + suffix.count)
            )
        }
    }

    /// The first `prefixBytes` of a key, in two little-endian words.
    private func prefix(_ kind: Kind) -> (UInt64, UInt64) {
        let id = id.rawValue.bigEndian
        let braces = UInt64(UInt8(ascii: "{")) << 8 | UInt64(UInt8(ascii: "}")) << 32
        return (UInt64(kind.rawValue) | braces | UInt64(tag.bigEndian) << 16 | id << 40, id >> 24)
    }

    /// A scan of a log needs the key of each page, so this one is made in registers.
    @inline(always)
    func withKey<Result>(
        ofPage number: UInt64, _ stamp: Stamp, _ body: (RawSpan) -> Result
    ) -> Result {
        let (start, number, stamp) = (prefix(.page), number.bigEndian, stamp.rawValue.bigEndian)
        let key: InlineArray<4, UInt64> = [
            start.0, start.1 | number << 40, number >> 24 | stamp << 40, stamp >> 24,
        ]
        let words = key.span
        return unsafe body(words.bytes.extracting(first: Self.pageKeyBytes))
    }

    /// The key of the anchor that a page, a side record or an anchor belongs to.
    public static func anchorKey(ofPart key: [UInt8]) -> [UInt8] {
        [Kind.anchor.rawValue] + key.prefix(prefixBytes).dropFirst()
    }

    static func pageNumber(ofKey key: RawSpan) -> UInt64 {
        key.integer(at: prefixBytes, as: UInt64.self).bigEndian
    }
}

/// A page of a log, or its tail.
///
/// The value of a page is two stamps and its entries. The stamps name the page before it, and the
/// page whose number is its own without the lowest set bit. So a search from the head reaches any
/// page in a few dozen steps, and only pages of the head's own history.
///
/// It is safe because each member that reads the borrowed bytes is marked.
@safe struct LogPage {
    var number: UInt64
    var stamp = Stamp(rawValue: 0)
    var previous: Stamp
    /// 0: there is no such link.
    var far = Stamp(rawValue: 0)
    var entries: UnsafeRawBufferPointer
    var owner = Principal.anonymous

    static var headBytes: Int { 16 }
    /// What a page takes of a quota besides its entries.
    static var overheadBytes: Int { LogParts.pageKeyBytes + headBytes + Quota.recordOverheadBytes }

    var farNumber: UInt64 { number & (number - 1) }
    var count: Int { unsafe entries.count }

    @unsafe func entry(at position: Int) -> LogEntry {
        unsafe LogEntry(in: entries.bytes, at: position)
    }
    @unsafe func entry(before position: Int) -> LogEntry {
        unsafe LogEntry(in: entries.bytes, before: position)
    }
}

extension Log {
    var tailPage: LogPage {
        unsafe LogPage(number: state.tailPage, previous: state.lastPageStamp, entries: tail)
    }
}

/// What a keyspace remembers about its logs.
///
/// It is safe because it only stores `draftSource`, and each use of that is marked.
@safe struct LogBookkeeping {
    /// In a draft: the keyspace that has the parts which the draft has not borrowed.
    var draftSource: UnsafeMutablePointer<Keyspace>? = nil
    /// The log as it was before the change at `position`.
    var before = (position: CommitPosition(0), log: LogProgress())
    /// A whole log is being put at a key, so all its entries are new there.
    var isCopying = false
    /// The parts of logs whose heads have just gone. Those beyond `endedMax` are found by a scan.
    var ended: [LogParts] = []
    /// When to look for obsolete parts, in milliseconds since 1970.
    var sweepDueMs = Int64.max
    /// All members of the cluster have every write up to this stamp.
    var horizon = Stamp(rawValue: 0)

    static var endedMax: Int { 4096 }
}

/// Finding the parts of logs.
extension Keyspace {
    /// The record or the tombstone of a part.
    public func recordOrTombstone(forPart key: RawSpan) -> Record? {
        let name = unsafe Key(LogParts.table, key.unsafeBuffer, hasher: hasher)
        return unsafe recordOrTombstone(for: name)
            ?? logBookkeeping.pointee.draftSource?.pointee.recordOrTombstone(for: name)
    }

    public mutating func anchorRecord(of parts: LogParts) -> Record? {
        let record = unsafe parts.withKey(.anchor) { unsafe recordOrTombstone(forPart: $0) }
        return unsafe record?.isTombstone == false ? record : nil
    }

    public func sideRecord(_ name: RawSpan, of log: Log) -> Record? {
        guard name.count <= LogParts.sideNameBytesMax else { return nil }
        let record = unsafe log.parts?.withKey(.side, suffix: name) {
            unsafe recordOrTombstone(forPart: $0)
        }
        return unsafe record?.isTombstone == false ? record : nil
    }

    @inline(always)
    func page(_ number: UInt64, stamp: Stamp, of log: Log) -> LogPage? {
        page(number, stamp: stamp, of: unsafe log.state.parts)
    }

    func page(_ number: UInt64, stamp: Stamp, of parts: LogParts) -> LogPage? {
        let record = unsafe parts.withKey(ofPage: number, stamp) {
            unsafe recordOrTombstone(forPart: $0)
        }
        guard let record = unsafe record, unsafe !record.isTombstone else { return nil }
        let value = unsafe RawSpan(unsafeBuffer: record.value)
        return unsafe LogPage(
            number: number, stamp: stamp, previous: Stamp(rawValue: value.integer(at: 0)),
            far: Stamp(rawValue: value.integer(at: 8)),
            entries: value.extracting(LogPage.headBytes...).unsafeBuffer, owner: record.owner)
    }

    /// A page between the log's first page and its tail. nil: this node lacks a page on the way.
    func page(_ number: UInt64, of log: Log) -> LogPage? {
        var found = unsafe log.tailPage
        if number < found.number, unsafe number == log.state.firstPage {
            return unsafe page(number, stamp: log.state.firstPageStamp, of: log)
        }
        while found.number > number {
            let isFar = found.far.rawValue != 0 && found.farNumber >= number
            guard
                let next = unsafe page(
                    isFar ? found.farNumber : found.number - 1,
                    stamp: isFar ? found.far : found.previous, of: log)
            else { return nil }
            found = next
        }
        return found
    }

    /// The key of a page of the log at `key`; nil: it has no such page.
    public func keyForTest(ofPage number: UInt64, ofLog key: RawSpan, in table: TableNumber)
        -> [UInt8]?
    {
        guard let head = unsafe get(key, in: table, at: 0), unsafe head.kind == .log,
            case let (log, state) = unsafe (Log(head), Log(head).state),
            (state.firstPage..<state.tailPage).contains(number),
            let page = unsafe page(number, of: log)
        else { return nil }
        return state.parts.withKey(ofPage: number, page.stamp) { Array($0) }
    }

    /// Whether every write up to this stamp has arrived, so that what is absent will never come.
    public func hasAllWrites(upTo stamp: Stamp) -> Bool {
        if let draftSource = unsafe logBookkeeping.pointee.draftSource {
            return unsafe draftSource.pointee.hasAllWrites(upTo: stamp)
        }
        return unsafe clock.origin == 0 || stamp <= logBookkeeping.pointee.horizon
    }

    /// Whether a page is gone for good. One side of a partition may have deleted it, while the
    /// other side wrote the head that has won.
    func isLost(page number: UInt64, stamp: Stamp, of log: Log) -> Bool {
        let record = unsafe log.state.parts.withKey(ofPage: number, stamp) {
            unsafe recordOrTombstone(forPart: $0)
        }
        // A restore writes a page long after the time in its name.
        return unsafe record?.isTombstone ?? hasAllWrites(upTo: max(stamp, log.restoredBy))
    }

    /// Makes a draft read the parts of logs from the keyspace that it stands for.
    public mutating func setDraftSource(_ draftSource: UnsafeMutablePointer<Keyspace>?) {
        unsafe logBookkeeping.pointee.draftSource = draftSource
    }

    /// Copies a part into this draft before it is changed. False: the draft is full.
    public mutating func copyPartIntoDraft(_ key: Key, at now: Int64) -> Bool {
        guard let draftSource = unsafe logBookkeeping.pointee.draftSource,
            unsafe recordOrTombstone(for: key) == nil
        else {
            return true
        }
        return unsafe copyIntoDraft(key, from: &draftSource.pointee, at: now)
    }

    // MARK: Obsolete parts

    /// When the owner of the keyspace should next look for obsolete parts; `.max` is never.
    public var sweepDueMs: Int64 {
        get { unsafe logBookkeeping.pointee.sweepDueMs }
        set {
            unsafe logBookkeeping.pointee.sweepDueMs = newValue
            nextTaskMs = min(newValue, nextFieldExpiryMs)
        }
    }

    @inline(never)
    mutating func schedulePartCleanup(of log: Log) {
        // Without the variable, here and below, Swift 6.3 crashes when it builds for ThreadSanitizer.
        let bookkeeping = unsafe logBookkeeping
        guard let parts = unsafe log.parts,
            unsafe bookkeeping.pointee.ended.count < LogBookkeeping.endedMax
        else { return }
        unsafe bookkeeping.pointee.ended.append(parts)
        sweepDueMs = 0
    }

    /// The parts of a log whose head was deleted, expired or evicted.
    public mutating func popEndedLog() -> LogParts? {
        let bookkeeping = unsafe logBookkeeping
        return unsafe bookkeeping.pointee.ended.popLast()
    }

    public var hasEndedLogs: Bool { unsafe !logBookkeeping.pointee.ended.isEmpty }

    /// The oldest part that a log no longer needs. A log that has ended has no `firstPage`, and
    /// needs none. The anchor comes last, so that a restart finds the rest.
    public mutating func oldestObsoletePart(of parts: LogParts, before firstPage: UInt64?)
        -> Record?
    {
        if let page = unsafe firstPart(.page, of: parts),
            unsafe LogParts.pageNumber(ofKey: page.key.bytes) < firstPage ?? .max
        {
            return unsafe page
        }
        return unsafe firstPage == nil
            ? firstPart(.side, of: parts) ?? firstPart(.anchor, of: parts) : nil
    }

    public mutating func firstPart(_ kind: LogParts.Kind, of parts: LogParts) -> Record? {
        unsafe parts.withKey(kind) { prefix in
            var found = beginListing(LogParts.table, prefix: prefix, after: RawSpan(), steps: 1)
            return unsafe nextRecord(&found, at: .min)
        }
    }
}
