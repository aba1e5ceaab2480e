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
    }

    private var zero: UInt8 = 0
    public var kind: Kind
    /// Where a reader stands before and after the event.
    public var before: LogOffset
    public var after: LogOffset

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

/// An event of a log: `{"event":"Appended","table":"t","key":"k","offset":"…","value":V}`. Other
/// events have no value.
///
/// It is safe because each member that reads the borrowed bytes is marked.
@safe public struct LogEventText {
    private static let eventName: StaticString = "{\"event\":\""
    private static let tableName: StaticString = "\",\"table\":"
    private static let keyName: StaticString = ",\"key\":"
    private static let offsetName: StaticString = ",\"offset\":"
    private static let valueName: StaticString = ",\"value\":"
    private static let tooLong: StaticString = ",\"too_long\":true"

    public var logHead: LogEventHead
    private let table: UnsafeRawBufferPointer
    private let key: UnsafeRawBufferPointer
    /// An `appended` without an entry says that the entry is too long to be shown.
    public var entry: LogEntry?
    private let isJSON: Bool

    public init(
        _ logHead: LogEventHead, table: UnsafeRawBufferPointer, key: UnsafeRawBufferPointer,
        entry: LogEntry? = nil, isJSON: Bool = true
    ) {
        self.logHead = logHead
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
        }
    }

    /// Exactly how many bytes `write` writes.
    @unsafe public var byteCount: Int {
        if logHead.kind == .wake { return 0 }
        let count =
            unsafe Self.eventName.utf8CodeUnitCount + Self.name(of: logHead.kind).utf8CodeUnitCount
            + Self.tableName.utf8CodeUnitCount + LossyJSONString.encodedCount(table.bytes)
            + Self.keyName.utf8CodeUnitCount + LossyJSONString.encodedCount(key.bytes)
            + Self.offsetName.utf8CodeUnitCount + LogOffset.quotedBytes + 1
        guard let entry else {
            return logHead.kind == .appended ? count + Self.tooLong.utf8CodeUnitCount : count
        }
        return unsafe count + Self.valueName.utf8CodeUnitCount
            + entry.jsonByteCount(inJSONLog: isJSON)
    }

    /// Writes the event as one line, without its head.
    @unsafe public func write(into writer: inout ByteWriter) {
        if logHead.kind == .wake { return }
        writer.write(Self.eventName)
        writer.write(Self.name(of: logHead.kind))
        writer.write(Self.tableName)
        unsafe LossyJSONString.write(table.bytes, into: &writer)
        writer.write(Self.keyName)
        unsafe LossyJSONString.write(key.bytes, into: &writer)
        writer.write(Self.offsetName)
        logHead.after.writeQuoted(into: &writer)
        if let entry {
            writer.write(Self.valueName)
            unsafe entry.writeJSON(inJSONLog: isJSON, into: &writer)
        } else if logHead.kind == .appended {
            writer.write(Self.tooLong)
        }
        writer.write(byte: 0x7D)
    }
}

/// An entry's value, as events and pages show it.
extension LogEntry {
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
