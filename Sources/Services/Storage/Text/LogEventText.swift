public import Keyspace
import Safety
public import Wire

/// What stands before the text of a log's event on its way to subscribers. Its first byte is zero,
/// which no JSON begins with.
public struct LogEventHead: BitwiseCopyable {
    public enum Kind: UInt8, BitwiseCopyable {
        /// The log has changed, and no text follows: readers ask for the entries.
        case wake
        case appended, closed, following, reset
        case marked, removed
    }

    private var zero: UInt8 = 0
    public var kind: Kind
    /// So many bytes follow the event's JSON: its `InboxFields`, for subscribers that want states.
    public var trailerBytes: UInt8 = 0
    /// The event has the member `id`. On a WebSocket, that leaves no place for an id to resume from.
    public fileprivate(set) var hasEntryID = false
    /// Where a reader stands before and after the event.
    public var before: LogOffset
    public var after: LogOffset

    /// Whether a recorded event is only for the subscribers that want states.
    public var isAboutStates: Bool { kind == .marked || kind == .removed || kind == .following }

    @inlinable public static var byteCount: Int { MemoryLayout<LogEventHead>.size }

    public init(_ kind: Kind, before: LogOffset, after: LogOffset) {
        self.kind = kind
        self.before = before
        self.after = after
    }

    public init(_ kind: Kind, at offset: LogOffset) {
        self.init(kind, before: offset, after: offset)
    }

    /// nil: the text is not a log's event.
    public init?(in text: RawSpan) {
        guard text.first == 0 else { return nil }
        self = unsafe text.unsafeLoadUnaligned(as: LogEventHead.self)
    }

    public func write(into writer: inout ByteWriter) {
        unsafe withUnsafeBytes(of: self) { unsafe writer.write($0) }
    }
}

/// What an event of an inbox adds for a subscriber that wants states, with a comma in front.
public struct InboxFields: Hashable {
    private static let stateName: StaticString = ",\"state\":\""
    private static let timeName: StaticString = ",\"time\":"
    private static let unreadName: StaticString = ",\"unread\":"
    private static let firstName: StaticString = ",\"first\":"
    private static let revisionName: StaticString = ",\"revision\":"

    private let state: EntryState?
    private let timeMs: Int64?
    private let summary: InboxSummary?

    public init(state: EntryState? = nil, timeMs: Int64? = nil, summary: InboxSummary? = nil) {
        self.state = state
        self.timeMs = timeMs
        self.summary = summary
    }

    /// An entry's state and time.
    public init(of entry: LogEntry, summary: InboxSummary? = nil) {
        self.init(state: entry.state, timeMs: entry.timeMs, summary: summary)
    }

    var byteCount: Int {
        var count = 0
        if let state {
            count += Self.stateName.utf8CodeUnitCount + state.name.utf8CodeUnitCount + 1
        }
        if let timeMs {
            count += Self.timeName.utf8CodeUnitCount + RecordText.decimalByteCount(of: timeMs)
        }
        guard let summary else { return count }
        return count + Self.unreadName.utf8CodeUnitCount + Self.firstName.utf8CodeUnitCount
            + Self.revisionName.utf8CodeUnitCount + LogOffset.quotedBytes
            + ByteWriter.decimalDigitCount(of: UInt64(summary.unread))
            + ByteWriter.decimalDigitCount(of: summary.revision)
    }

    func write(into writer: inout ByteWriter) {
        if let state {
            writer.write(Self.stateName)
            writer.write(state.name)
            writer.write("\"")
        }
        if let timeMs {
            writer.write(Self.timeName)
            writer.write(decimal: Int(timeMs))
        }
        guard let summary else { return }
        writer.write(Self.unreadName)
        writer.write(decimal: summary.unread)
        writer.write(Self.firstName)
        summary.first.writeQuoted(into: &writer)
        writer.write(Self.revisionName)
        writer.write(decimal: summary.revision)
    }
}

/// An event of a log: `{"event":"Appended","table":"t","key":"k","offset":"…","value":V}`. Other
/// events have no value.
///
/// It is safe because each member that reads the borrowed bytes is marked.
@safe public struct LogEventText {
    private static let eventName: StaticString = "{\"event\":\""
    private static let tableName: StaticString = "\",\"table\":"
    private static let keyName: StaticString = ",\"key\":"
    private static let offsetName: StaticString = ",\"offset\":"
    private static let replacesName: StaticString = ",\"replaces\":"
    private static let valueName: StaticString = ",\"value\":"
    private static let tooLong: StaticString = ",\"too_long\":true"

    public var logHead: LogEventHead
    private let table: UnsafeRawBufferPointer
    private let key: UnsafeRawBufferPointer
    private let entry: LogEntry?
    /// The entry is too long to be shown.
    public var isTooLong = false
    /// The last members of the JSON.
    public var fields = InboxFields()
    private let isJSON: Bool

    public init(
        _ logHead: LogEventHead, table: UnsafeRawBufferPointer, key: UnsafeRawBufferPointer,
        entry: LogEntry? = nil, isJSON: Bool = true
    ) {
        self.logHead = logHead
        self.logHead.hasEntryID = entry?.hasName == true
        unsafe self.table = table
        unsafe self.key = key
        self.entry = entry
        self.isJSON = isJSON
    }

    public static func name(of kind: LogEventHead.Kind) -> StaticString {
        switch kind {
        case .wake: ""
        case .appended: "Appended"
        case .closed: "Closed"
        case .following: "following"
        case .reset: "reset"
        case .marked: "marked"
        case .removed: "removed"
        }
    }

    /// Exactly how many bytes `write` writes.
    @unsafe public var byteCount: Int {
        if logHead.kind == .wake { return 0 }
        let count =
            unsafe Self.eventName.utf8CodeUnitCount + Self.name(of: logHead.kind).utf8CodeUnitCount
            + Self.tableName.utf8CodeUnitCount + LossyJSONString.encodedCount(table.bytes)
            + Self.keyName.utf8CodeUnitCount + LossyJSONString.encodedCount(key.bytes)
            + Self.offsetName.utf8CodeUnitCount + LogOffset.quotedBytes + fields.byteCount + 1
        guard let entry else { return count }
        var labelBytes = unsafe entry.idFieldBytes
        if labelBytes > 0, entry.replaced != nil {
            labelBytes += Self.replacesName.utf8CodeUnitCount + LogOffset.quotedBytes
        }
        if isTooLong { return count + labelBytes + Self.tooLong.utf8CodeUnitCount }
        return unsafe count + labelBytes + Self.valueName.utf8CodeUnitCount
            + entry.jsonByteCount(inJSONLog: isJSON)
    }

    /// Writes the event as one line, without its head.
    @unsafe public func write(into writer: inout ByteWriter) {
        if logHead.kind == .wake { return }
        unsafe writeOpening(into: &writer)
        writer.write(Self.offsetName)
        logHead.after.writeQuoted(into: &writer)
        if let entry {
            unsafe entry.writeIDField(into: &writer)
            if let replaced = entry.replaced {
                writer.write(Self.replacesName)
                replaced.writeQuoted(into: &writer)
            }
            if isTooLong {
                writer.write(Self.tooLong)
            } else {
                writer.write(Self.valueName)
                unsafe entry.writeJSON(inJSONLog: isJSON, into: &writer)
            }
        }
        fields.write(into: &writer)
        writer.write(byte: 0x7D)
    }

    /// The event `marked` or `removed`, which has the notice in place of the log's offset.
    @unsafe func json(of notice: EntryNotice) -> [UInt8] {
        let (name, offsets): (StaticString, [LogOffset]) =
            switch notice {
            case .marked(.offsets(let offsets, _)): (",\"offsets\":[", offsets)
            case .marked(.readUpTo(let offset)): (",\"up_to\":", [offset])
            case .removed(let offset): (Self.offsetName, [offset])
            }
        let bytesMax = unsafe byteCount + (offsets.count + 1) * (LogOffset.quotedBytes + 1)
        return [UInt8](capacity: bytesMax) { writer in
            unsafe writeOpening(into: &writer)
            writer.write(name)
            for (index, offset) in offsets.enumerated() {
                if index > 0 { writer.write(",") }
                offset.writeQuoted(into: &writer)
            }
            if case .marked(.offsets) = notice { writer.write("]") }
            fields.write(into: &writer)
            writer.write("}")
        }
    }

    @unsafe @inline(always)
    private func writeOpening(into writer: inout ByteWriter) {
        writer.write(Self.eventName)
        writer.write(Self.name(of: logHead.kind))
        writer.write(Self.tableName)
        unsafe LossyJSONString.write(table.bytes, into: &writer)
        writer.write(Self.keyName)
        unsafe LossyJSONString.write(key.bytes, into: &writer)
    }
}

/// An entry's id and value, as events and pages show them.
extension LogEntry {
    private static var idName: StaticString { ",\"id\":" }

    @unsafe var idFieldBytes: Int {
        unsafe hasName
            ? Self.idName.utf8CodeUnitCount + LossyJSONString.encodedCount(name.bytes) : 0
    }

    @unsafe func writeIDField(into writer: inout ByteWriter) {
        guard hasName else { return }
        writer.write(Self.idName)
        unsafe LossyJSONString.write(name.bytes, into: &writer)
    }

    @unsafe func jsonByteCount(inJSONLog isJSON: Bool) -> Int {
        if kind == .fields { return unsafe EntryFields(bytes.bytes).jsonCount }
        return unsafe isJSON ? bytes.count : RecordText.encodedByteCount(bytes.bytes)
    }

    /// After a value in base64 it adds the member `encoding`.
    @unsafe func writeJSON(inJSONLog isJSON: Bool, into writer: inout ByteWriter) {
        if kind == .fields { return unsafe EntryFields(bytes.bytes).writeJSON(into: &writer) }
        guard isJSON else {
            if unsafe RecordText.writeAsTextOrBase64(bytes.bytes, into: &writer) {
                writer.write(RecordText.encoding)
            }
            return
        }
        let start = writer.count
        unsafe writer.write(bytes)
        EventStream.replaceLineBreaks(in: &writer, from: start)
    }
}

extension LogOffset {
    public static var quotedBytes: Int { textBytes + 2 }

    public func writeQuoted(into writer: inout ByteWriter) {
        writer.write(byte: 0x22)
        writer.writeSixteenDigits(textParts.high)
        writer.write("_")
        writer.writeSixteenDigits(textParts.low)
        writer.write(byte: 0x22)
    }
}

extension Log {
    /// Whether each entry that is not Redis' fields is valid JSON. A log that XADD has made has no
    /// content type, and takes JSON over HTTP.
    public var holdsJSON: Bool {
        if unsafe contentType.bytes.equals("application/json") { return true }
        let type = unsafe UnsafeRawBufferPointer(
            rebasing: contentType.prefix { $0 != UInt8(ascii: ";") && $0 != 0x20 })
        return unsafe contentType.isEmpty || type.bytes.equalsIgnoringCase("application/json")
    }
}
