public import Keyspace
public import Wire

/// A change as subscribers receive it:
/// `{"event":"Updated","table":"t","key":"k","value":{the record}}`. Other events have the
/// `version` of the change instead of a value. A record that is sent because a client has
/// subscribed has `"initial":true`. `"changes"` lists the changed members of a hash, a set or a
/// sorted set. The record of a long collection is sent without its value.
///
/// It is safe because each member that reads the borrowed bytes is marked.
@safe public struct EventText {
    private static let eventName: StaticString = "{\"event\":\""
    private static let tableName: StaticString = "\",\"table\":"
    private static let keyName: StaticString = ",\"key\":"
    private static let initial: StaticString = ",\"initial\":true"
    private static let valueName: StaticString = ",\"value\":"
    private static let versionName: StaticString = ",\"version\":"
    private static let changesName: StaticString = ",\"changes\":"

    public let kind: Change.Kind
    public let table: UnsafeRawBufferPointer
    public let key: UnsafeRawBufferPointer
    /// The record after an update.
    public let record: Record?
    public let owner: UnsafeRawBufferPointer
    public let version: UInt64
    let isInitial: Bool
    /// The edits to a collection, in the format of `MemberEdits`; empty if they are unknown.
    var edits = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    var editedKind = ValueKind.hash
    /// The record's value is too long to be shown.
    public var isTooLong = false
    /// The record is a log whose summary has its unread count.
    public var isInbox = false

    public init(
        _ kind: Change.Kind, table: UnsafeRawBufferPointer, record: Record,
        owner: UnsafeRawBufferPointer, version: UInt64, isInitial: Bool = false
    ) {
        self.kind = kind
        unsafe self.table = table
        unsafe key = record.key
        unsafe self.record = kind == .updated ? record : nil
        unsafe self.owner = owner
        self.version = version
        self.isInitial = isInitial
    }

    /// For a key that no longer exists.
    public init(
        gone key: UnsafeRawBufferPointer, table: UnsafeRawBufferPointer, version: UInt64,
        as kind: Change.Kind = .deleted
    ) {
        self.kind = kind
        unsafe self.table = table
        unsafe self.key = key
        unsafe record = nil
        unsafe owner = UnsafeRawBufferPointer(start: nil, count: 0)
        self.version = version
        isInitial = false
    }

    private var kindName: StaticString {
        switch kind {
        case .updated: "Updated"
        case .deleted: "Deleted"
        case .expired: "Expired"
        case .evicted: "Evicted"
        }
    }

    @unsafe public var detail: RecordText.Detail {
        if isTooLong { return .tooLong }
        guard unsafe !edits.isEmpty, let record = unsafe record else { return .whole }
        return unsafe record.valueCount >= DeferredEvents.collectionBytesMin
            ? .withoutValue : .whole
    }

    /// Exactly how many bytes `write` writes.
    @unsafe public var byteCount: Int {
        var count =
            unsafe Self.eventName.utf8CodeUnitCount + kindName.utf8CodeUnitCount
            + Self.tableName.utf8CodeUnitCount + LossyJSONString.encodedCount(table.bytes)
            + Self.keyName.utf8CodeUnitCount + LossyJSONString.encodedCount(key.bytes) + 1
        if isInitial { count += Self.initial.utf8CodeUnitCount }
        if unsafe !edits.isEmpty {
            unsafe count +=
                Self.changesName.utf8CodeUnitCount
                + MembersText.changesByteCount(edits.bytes, kind: editedKind)
        }
        if let record = unsafe record {
            unsafe count +=
                Self.valueName.utf8CodeUnitCount
                + RecordText.byteCount(record, owner: owner.bytes, detail, isInbox: isInbox)
        } else {
            count += Self.versionName.utf8CodeUnitCount + ByteWriter.decimalDigitCount(of: version)
        }
        return count
    }

    /// Writes the event as one line. Raw line breaks in a value can only be between its tokens;
    /// they become spaces.
    @unsafe public func write(into writer: inout ByteWriter) {
        let start = writer.count
        writer.write(Self.eventName)
        writer.write(kindName)
        writer.write(Self.tableName)
        unsafe LossyJSONString.write(table.bytes, into: &writer)
        writer.write(Self.keyName)
        unsafe LossyJSONString.write(key.bytes, into: &writer)
        if isInitial { writer.write(Self.initial) }
        if unsafe !edits.isEmpty {
            writer.write(Self.changesName)
            unsafe MembersText.writeChanges(edits.bytes, kind: editedKind, into: &writer)
        }
        if let record = unsafe record {
            writer.write(Self.valueName)
            unsafe RecordText.write(
                record, owner: owner.bytes, detail, isInbox: isInbox, into: &writer)
        } else {
            writer.write(Self.versionName)
            writer.write(decimal: version)
        }
        writer.write(byte: 0x7D)
        EventStream.replaceLineBreaks(in: &writer, from: start)
    }
}

/// The data line of a long event. Each stream sends a part of it.
public enum LongEvent {
    /// The lengths of the prefix of an SSE data line, and of the empty line after the text.
    @inlinable public static var dataPrefix: Int { 6 }
    @inlinable public static var dataSuffix: Int { 2 }
    private static let chunkEnd = 2

    public static func byteCount(textBytes text: Int) -> Int {
        text + EventStream.dataOverhead + chunkEnd
    }

    public static func write(into writer: inout ByteWriter, _ text: (inout ByteWriter) -> Void) {
        writer.write("data: ")
        text(&writer)
        writer.write("\n\n")
        HTTPChunkWriter.writeChunkEnd(into: &writer)
    }

    /// The part that a WebSocket message contains.
    public static func jsonRange(count: Int) -> Range<Int> {
        dataPrefix..<(count - dataSuffix - chunkEnd)
    }
}
