import Buffers
public import Keyspace
public import Pools
public import Wire

/// The reply of `GET /{t}/entries/{k}`: `{"entries":[{"offset":"…","value":V},…],"more":true}`. In an
/// inbox each entry also has `id`, `state` and `time`, and the page has `unread` and `revision`.
///
/// It refers to the entries where they lie, so it is valid only until the keyspace changes.
public struct EntryPage {
    /// Why there is no page.
    public enum Refusal: Error {
        /// Client memory is full, or this turn has rendered enough.
        case later
        case missingPage
        /// The first entry is too large to be shown. The next page is the one before this offset.
        case tooLong(LogOffset)
        /// Only deleted entries were found, down to this offset.
        case onlyDeleted(downTo: LogOffset)
    }

    /// A page is a short step for its shard, unless its first entry alone is longer.
    private static var bytesMax: Int { 1 << 20 }
    private static let opening: StaticString = "{\"entries\":["
    private static let offsetName: StaticString = "{\"offset\":"
    private static let valueName: StaticString = ",\"value\":"
    private static let unreadName: StaticString = ",\"unread\":"
    private static let revisionName: StaticString = ",\"revision\":"

    private var entries: [LogEntry] = []
    private var isJSON = true
    private var hasMore = false
    /// nil: the log is no inbox.
    private var summary: InboxSummary?
    /// Exactly how many bytes `write` writes.
    public private(set) var byteCount = 0

    public init() {}

    /// Makes this the page of the newest entries before an offset.
    public mutating func load(
        from log: Log, isInbox: Bool, before offset: LogOffset, states: EntryStates,
        name: EntryName?, limit: Int, mayWait: Bool, for tenant: Tenant, in store: inout Store
    ) throws(Refusal) {
        entries.removeAll(keepingCapacity: true)
        isJSON = unsafe log.holdsJSON
        summary = unsafe isInbox ? log.summary : nil
        let end = unsafe store.keyspace.readBackward(
            log, before: offset, states: states, name: name?.bytes, limit: limit,
            bytesMax: Self.bytesMax, into: &entries)
        if entries.isEmpty {
            if end == .missingPage { throw .missingPage }
            if case .holes(let oldest) = end { throw .onlyDeleted(downTo: oldest) }
        }
        hasMore = end != .start

        // Measuring reads every byte, so the limits are asked first.
        let storedBytes = entries.reduce(0) { unsafe $0 + $1.bytes.count }
        let textBytesMax = store.textBytesMax(isCopied: false)
        if storedBytes <= textBytesMax, !store.hasMemory(forText: storedBytes, of: tenant) {
            throw .later
        }
        if storedBytes > ReplyMemory.inlineBytesMax {
            if mayWait, store.replyMemory.isRenderBudgetSpent() { throw .later }
            store.replyMemory.chargeRenderBudget(storedBytes)
        }
        measure()
        if byteCount > textBytesMax, let entry = entries.first { throw .tooLong(entry.offset) }
        guard store.hasMemory(forText: byteCount, of: tenant) else { throw .later }
    }

    @unsafe public func write(into writer: inout ByteWriter) {
        writer.write(Self.opening)
        for (index, entry) in entries.enumerated() {
            if index > 0 { writer.write(",") }
            writer.write(Self.offsetName)
            entry.offset.writeQuoted(into: &writer)
            if summary != nil {
                unsafe entry.writeIDField(into: &writer)
                InboxFields(of: entry).write(into: &writer)
            }
            writer.write(Self.valueName)
            unsafe entry.writeJSON(inJSONLog: isJSON, into: &writer)
            writer.write("}")
        }
        writer.write(more)
        if let summary {
            writer.write(Self.unreadName)
            writer.write(decimal: summary.unread)
            writer.write(Self.revisionName)
            writer.write(decimal: summary.revision)
        }
        writer.write("}")
    }

    private var more: StaticString { hasMore ? "],\"more\":true" : "],\"more\":false" }

    private var closingBytes: Int {
        let bytes = more.utf8CodeUnitCount + "}".utf8.count
        guard let summary else { return bytes }
        return bytes + Self.unreadName.utf8CodeUnitCount + Self.revisionName.utf8CodeUnitCount
            + ByteWriter.decimalDigitCount(of: UInt64(summary.unread))
            + ByteWriter.decimalDigitCount(of: summary.revision)
    }

    /// Sets `byteCount`. Escapes make the text longer than the entries, so this may drop some.
    private mutating func measure() {
        let frameBytes =
            Self.offsetName.utf8CodeUnitCount + LogOffset.quotedBytes
            + Self.valueName.utf8CodeUnitCount + "}".utf8.count
        var bytes = 0
        var fitting = 0
        for entry in entries {
            let commaBytes = fitting == 0 ? 0 : 1
            var entryBytes = unsafe commaBytes + frameBytes + entry.jsonByteCount(inJSONLog: isJSON)
            if summary != nil {
                entryBytes += unsafe entry.idFieldBytes + InboxFields(of: entry).byteCount
            }
            if fitting > 0, bytes + entryBytes > Self.bytesMax { break }
            bytes += entryBytes
            fitting += 1
        }
        if fitting < entries.count { hasMore = true }
        entries.removeLast(entries.count - fitting)
        byteCount = Self.opening.utf8CodeUnitCount + bytes + closingBytes
    }
}
