public import Keyspace
import Safety
import Synchronization
public import Wire

/// A record as HTTP and streams show it:
/// `{"value":V,"version":1,"timestamp":ms,"owner":"alice"}`, then `"expires_at":ms` when it has
/// one, and `"encoding":"base64"` when the value is bytes that are not UTF-8.
///
/// A JSON value is copied as it was sent. A record without an owner has `"owner":null`.
public enum RecordText {
    private static let collectionBytes = Atomic(0)

    /// The stored bytes of all lists and collections that were measured as JSON, which comes before
    /// each writing. Tests count this work instead of timing it.
    public static var renderedBytes: Int { collectionBytes.load(ordering: .relaxed) }

    public enum Detail {
        case whole, withoutValue
        /// `"too_long":true` stands in place of the value.
        case tooLong
    }

    private static let tooLong: StaticString = "\"too_long\":true,"
    @usableFromInline static let valueName: StaticString = "{\"value\":"
    @usableFromInline static let versionName: StaticString = ",\"version\":"
    private static let versionNameAlone: StaticString = "\"version\":"
    @usableFromInline static let timestampName: StaticString = ",\"timestamp\":"
    @usableFromInline static let ownerName: StaticString = ",\"owner\":"
    private static let expiryName: StaticString = ",\"expires_at\":"
    static let encoding: StaticString = ",\"encoding\":\"base64\""
    private static let logType: StaticString = ",\"type\":\"log\""
    private static let null: StaticString = "null"

    /// The size of the fixed text of every record: four member names and the closing brace.
    @inlinable static var frameCount: Int {
        valueName.utf8CodeUnitCount + versionName.utf8CodeUnitCount
            + timestampName.utf8CodeUnitCount + ownerName.utf8CodeUnitCount + 1
    }

    /// Exactly how many bytes `write` writes. `owner` is the name of the record's owner, or empty
    /// if it has none. The summary of a log that `isInbox` has its unread count.
    public static func byteCount(
        _ record: Record, owner: RawSpan, _ detail: Detail = .whole, isInbox: Bool = false
    ) -> Int {
        var count =
            unsafe detail == .whole
            ? frameCount + valueByteCount(record, isInbox: isInbox)
            : frameCount - valueName.utf8CodeUnitCount
        if detail == .tooLong { count += tooLong.utf8CodeUnitCount }
        unsafe count +=
            ByteWriter.decimalDigitCount(of: record.version)
            + ByteWriter.decimalDigitCount(of: UInt64(record.timestamp.magnitude))
        count += owner.isEmpty ? null.utf8CodeUnitCount : LossyJSONString.encodedCount(owner)
        let expiresAt = unsafe record.expiresAt
        if expiresAt != 0 {
            count += expiryName.utf8CodeUnitCount + decimalByteCount(of: expiresAt)
        }
        return count
    }

    public static func write(
        _ record: Record, owner: RawSpan, _ detail: Detail = .whole, isInbox: Bool = false,
        into writer: inout ByteWriter
    ) {
        var hasLabel = false
        if detail != .whole {
            // The other members are unchanged, except that the opening brace replaces the first
            // comma.
            writer.write(byte: UInt8(ascii: "{"))
            if detail == .tooLong { writer.write(tooLong) }
            writer.write(versionNameAlone)
        } else {
            writer.write(valueName)
            hasLabel = unsafe writeValue(record, isInbox: isInbox, into: &writer)
            writer.write(versionName)
        }
        unsafe writer.write(decimal: record.version)
        writer.write(timestampName)
        let time = unsafe record.timestamp.magnitude
        if DigitText.hasThirteenDigits(time) {
            unsafe DigitText.writeTimestamp(time, to: writer.appendUninitialized(13))
        } else {
            writer.write(decimal: time)
        }
        writer.write(ownerName)
        if owner.isEmpty {
            writer.write(null)
        } else {
            LossyJSONString.write(owner, into: &writer)
        }
        let expiresAt = unsafe record.expiresAt
        if expiresAt != 0 {
            writer.write(expiryName)
            writer.write(decimal: Int(expiresAt))
        }
        if hasLabel { unsafe writer.write(encodingField(of: record)) }
        writer.write(byte: 0x7D)
    }

    // MARK: The common case

    /// The writer's capacity for a version. The text that follows a version is longer, so there is
    /// always this much space.
    @inlinable static var versionBytesMax: Int { 24 }

    /// The text size of a record whose value is JSON and that does not expire; nil for any other
    /// record. The owner's name must need no escapes.
    @inlinable @inline(__always)
    public static func plainByteCount(_ record: Record, ownerCount: Int, versionDigits: Int) -> Int?
    {
        guard unsafe record.kind == .json, unsafe record.expiresAt == 0,
            unsafe DigitText.hasThirteenDigits(UInt64(bitPattern: record.timestamp))
        else { return nil }
        return unsafe frameCount &+ record.valueCount &+ ownerCount &+ versionDigits &+ 15
    }

    /// Writes a plain record as `write` does, but without checking the capacity at each step. The
    /// caller provides `plainByteCount` bytes and a few spare ones, which are overwritten.
    @unsafe @inlinable @inline(__always)
    public static func writePlain(
        _ record: Record, owner: UnsafeRawBufferPointer, to start: UnsafeMutableRawPointer
    ) {
        var pointer = unsafe start
        @inline(__always) func put(_ text: StaticString) {
            unsafe pointer.copyMemory(from: text.utf8Start, byteCount: text.utf8CodeUnitCount)
            unsafe pointer += text.utf8CodeUnitCount
        }
        put("{\"value\":")
        let value = unsafe record.value
        if let from = value.baseAddress {
            unsafe pointer.copyMemory(from: from, byteCount: value.count)
        }
        unsafe pointer += value.count
        put(",\"version\":")
        var version = unsafe ByteWriter(
            pointer.assumingMemoryBound(to: UInt8.self), capacity: versionBytesMax)
        unsafe version.write(decimal: record.version)
        unsafe pointer += version.count
        put(",\"timestamp\":")
        unsafe DigitText.writeTimestamp(UInt64(bitPattern: record.timestamp), to: pointer)
        unsafe pointer += 13
        put(",\"owner\":\"")
        if let from = owner.baseAddress {
            unsafe pointer.copyMemory(from: from, byteCount: owner.count)
        }
        unsafe pointer += owner.count
        put("\"}")
    }

    // MARK: The value

    /// The size of the value by itself: bytes and JSON as they were sent, all else as JSON.
    public static func byteCount(valueOf record: Record, isInbox: Bool) -> Int {
        unsafe record.kind.isString ? record.valueCount : valueByteCount(record, isInbox: isInbox)
    }

    public static func write(valueOf record: Record, isInbox: Bool, into writer: inout ByteWriter) {
        if unsafe record.kind.isString { return unsafe writer.write(record.value) }
        // The size of the value includes its label, which is not written here.
        // Spaces fill the gap.
        guard unsafe writeValue(record, isInbox: isInbox, into: &writer) else { return }
        for _ in unsafe 0..<encodingField(of: record).utf8CodeUnitCount { writer.write(byte: 0x20) }
    }

    /// The member that says how to read a value that is not plain JSON.
    private static func encodingField(of record: Record) -> StaticString {
        unsafe record.kind == .log ? logType : encoding
    }

    /// The size of the value, with its label if it needs one.
    @inline(__always)
    private static func valueByteCount(_ record: Record, isInbox: Bool) -> Int {
        switch unsafe record.kind {
        case .json: unsafe record.valueCount
        case .bytes: unsafe encodedByteCount(record.value.bytes)
        case .list: unsafe listByteCount(record.value.bytes)
        case .hash, .set, .sortedSet: unsafe membersByteCount(record.value.bytes)
        case .log:
            unsafe logSummaryJSON(record, isInbox: isInbox).utf8.count + logType.utf8CodeUnitCount
        }
    }

    @inline(never)
    private static func membersByteCount(_ value: RawSpan) -> Int {
        collectionBytes.wrappingAdd(value.count, ordering: .relaxed)
        let (count, isEncoded) = MembersText.byteCount(value)
        return isEncoded ? count + encoding.utf8CodeUnitCount : count
    }

    @inline(never)
    static func encodedByteCount(_ bytes: RawSpan) -> Int {
        if UTF8Text.isValid(bytes) {
            return JSONString.encodedCount(bytes)
        }
        return Base64.encodedCount(bytes.count, .standard) + 2 + encoding.utf8CodeUnitCount
    }

    /// Returns whether the value needs its label.
    @inline(__always)
    private static func writeValue(_ record: Record, isInbox: Bool, into writer: inout ByteWriter)
        -> Bool
    {
        switch unsafe record.kind {
        case .json: unsafe writer.write(record.value)
        case .bytes: return unsafe writeAsTextOrBase64(record.value.bytes, into: &writer)
        case .list: return unsafe writeList(record.value.bytes, into: &writer)
        case .hash, .set, .sortedSet:
            return unsafe MembersText.write(record.value.bytes, into: &writer)
        case .log:
            unsafe writeLogSummary(record, isInbox: isInbox, into: &writer)
            return true
        }
        return false
    }

    @inline(never)
    static func writeAsTextOrBase64(_ bytes: RawSpan, into writer: inout ByteWriter) -> Bool {
        let isText = UTF8Text.isValid(bytes)
        MembersText.writeString(bytes, isText: isText, into: &writer)
        return !isText
    }

    // MARK: Logs

    @inline(never)
    private static func logSummaryJSON(_ record: Record, isInbox: Bool) -> String {
        let log = unsafe Log(record)
        let limits = unsafe [
            ("keep", log.retention.count), ("keep_bytes", log.retention.bytes),
            ("keep_for_ms", Int(log.retention.ageMs)),
        ].filter { $1 > 0 }.map { #","\#($0)":\#($1)"# }
        let unread = unsafe isInbox ? #","unread":\#(log.summary.unread)"# : ""
        return unsafe #"{"count":\#(log.count),"bytes":\#(log.bytes),"first":"\#(log.start.text)","#
            + #""last":"\#(log.end.text)","closed":\#(log.isClosed)\#(limits.joined())\#(unread)}"#
    }

    @inline(never)
    private static func writeLogSummary(
        _ record: Record, isInbox: Bool, into writer: inout ByteWriter
    ) {
        for byte in unsafe logSummaryJSON(record, isInbox: isInbox).utf8 {
            writer.write(byte: byte)
        }
    }

    // MARK: Lists

    /// Whether all elements are text. If not, all are written in base64.
    @unsafe private static func isText(_ list: ListEncoding) -> Bool {
        var offset = 0
        while offset < list.used {
            let (bytes, next) = unsafe list.element(at: offset)
            guard unsafe UTF8Text.isValid(bytes.bytes) else { return false }
            offset = next
        }
        return true
    }

    @inline(never)
    private static func listByteCount(_ value: RawSpan) -> Int {
        collectionBytes.wrappingAdd(value.count, ordering: .relaxed)
        let list = unsafe ListEncoding(value.unsafeBuffer)
        let isText = unsafe isText(list)
        var count = 2 + max(0, list.count - 1)
        var offset = 0
        while offset < list.used {
            let (bytes, next) = unsafe list.element(at: offset)
            unsafe count += MembersText.stringByteCount(bytes.bytes, isText: isText)
            offset = next
        }
        return isText ? count : count + encoding.utf8CodeUnitCount
    }

    @inline(never)
    private static func writeList(_ value: RawSpan, into writer: inout ByteWriter) -> Bool {
        let list = unsafe ListEncoding(value.unsafeBuffer)
        let isText = unsafe isText(list)
        writer.write(byte: UInt8(ascii: "["))
        var offset = 0
        while offset < list.used {
            if offset > 0 { writer.write(byte: UInt8(ascii: ",")) }
            let (bytes, next) = unsafe list.element(at: offset)
            unsafe MembersText.writeString(bytes.bytes, isText: isText, into: &writer)
            offset = next
        }
        writer.write(byte: UInt8(ascii: "]"))
        return !isText
    }

    static func decimalByteCount(of number: Int64) -> Int {
        (number < 0 ? 1 : 0) + ByteWriter.decimalDigitCount(of: number.magnitude)
    }
}
