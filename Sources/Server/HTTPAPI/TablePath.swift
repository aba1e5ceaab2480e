import Safety
public import Keyspace
import Wire

/// The table, the key and the operation that a path of the table API stands for.
///
/// The key is the whole rest of the path, so `/t/key/rooms/7` and `/t/key/rooms%2F7` are the same.
/// A key may be any bytes, as in RESP. A key that is not UTF-8 is requested with
/// percent-encoding, and shown in JSON as `LooseText` does.
@safe
public struct TablePath {
    public enum Kind: UInt8, Sendable {
        /// `/{t}/key/{k}`, and `/key/{k}` of the table `default`.
        case key
        /// `/{t}/keys`
        case keys
        /// `/{t}/store`
        case store
        /// `/{t}/count`
        case count
        /// `/{t}`
        case table
        /// `/`
        case root
        /// `/{t}/subscribe`, and `/{t}/subscribe/{k}` with a key.
        case subscribe
        /// `/{t}/subscribers/{k}`
        case subscribers
        /// `/{t}/publish/{k}`
        case publish
        /// `/{t}/append/{k}`
        case append
        /// `/{t}/log/{k}`
        case log
        /// `/v1/kv/{k}`, `/v1/kv`, `/v1/subscribe/{k}` and `/v1/subscribe`: in the caller's own
        /// space.
        case ownKey, ownKeys, ownStream
        /// None of these; see `isReserved`.
        case none
        /// The table's name is malformed (400).
        case badTable
        /// The key is empty or longer than 1024 bytes (400).
        case badKey
        /// A `%` without two hexadecimal digits (400).
        case badEncoding
    }

    public var kind: Kind
    /// Decoded. Points into the path if there was nothing to decode, else into the scratch memory.
    public var table: UnsafeRawBufferPointer
    public var key: UnsafeRawBufferPointer

    /// The path has one of these forms, but its first segment is a name that no table may have.
    /// Reading from it gives 404, creating it 400. The kind is `none`.
    @inlinable public var isReserved: Bool { unsafe kind == .none && table.count > 0 }

    /// The scratch memory that `parse` needs: three segments with every byte encoded.
    public static let scratchBytesMin = 3 * (TableName.bytesMax + 2 * Key.bytesMax)

    /// Parses the path of a request, without its query. The result points into `path` and
    /// `scratch`, so both must stay unchanged while it is used.
    @inlinable @inline(__always)
    public static func parse(
        _ path: UnsafeRawBufferPointer, scratch: UnsafeMutablePointer<UInt8>, scratchBytes: Int
    ) -> TablePath {
        if let plain = unsafe plainKey(path) { return plain }
        return unsafe decoded(path, scratch, scratchBytes)
    }

    // MARK: The plain case

    /// `/{t}/key/{k}` or `/key/{k}` with nothing to decode and nothing wrong with it: nearly
    /// every request.
    @inlinable @inline(__always)
    static func plainKey(_ path: UnsafeRawBufferPointer) -> TablePath? {
        guard let base = path.baseAddress, path.count > 5, unsafe path[0] == 0x2F else {
            return nil
        }
        let end = path.count
        if unsafe base.loadUnaligned(fromByteOffset: 1, as: UInt32.self) == keyWord {
            guard end &- 5 <= Key.bytesMax, unsafe isPlain(base + 5, end &- 5) else { return nil }
            return unsafe TablePath(
                kind: .key, table: defaultTable,
                key: UnsafeRawBufferPointer(start: base + 5, count: end &- 5))
        }
        var tail: UInt64 = 0
        var at = 1
        while at < end {
            let byte = unsafe base.load(fromByteOffset: at, as: UInt8.self)
            guard TableName.allows(byte) else { break }
            tail = tail &<< 8 | UInt64(byte)
            at &+= 1
        }
        let keyAt = at &+ 5
        guard at > 1, at &- 1 <= TableName.bytesMax, keyAt < end,
            end &- keyAt <= Key.bytesMax, unsafe TableName.isFirst(path[1]),
            unsafe path[at] == 0x2F,
            unsafe base.loadUnaligned(fromByteOffset: at &+ 1, as: UInt32.self) == keyWord,
            unsafe isPlain(base + keyAt, end &- keyAt)
        else { return nil }
        let table = unsafe UnsafeRawBufferPointer(start: base + 1, count: at &- 1)
        if unsafe TableName.isReserved(table, tail: tail) { return nil }
        return unsafe TablePath(
            kind: .key, table: table,
            key: UnsafeRawBufferPointer(start: base + keyAt, count: end &- keyAt))
    }

    /// `key/` as a loaded integer.
    @inlinable @inline(__always)
    static var keyWord: UInt32 { UInt32(littleEndian: 0x2F79_656B) }

    /// Whether there is no `%` and nothing but ASCII.
    @inlinable @inline(__always)
    static func isPlain(_ base: UnsafeRawPointer, _ count: Int) -> Bool {
        var marks: UInt64 = 0
        var at = 0
        if count >= 8 {
            while at &+ 8 <= count {
                unsafe marks |= marked(base.loadUnaligned(fromByteOffset: at, as: UInt64.self))
                at &+= 8
            }
            // The last eight bytes, some of which were already checked.
            unsafe marks |= marked(base.loadUnaligned(fromByteOffset: count &- 8, as: UInt64.self))
            return marks == 0
        }
        while at < count {
            let byte = unsafe base.load(fromByteOffset: at, as: UInt8.self)
            if byte == 0x25 || byte >= 0x80 { return false }
            at &+= 1
        }
        return true
    }

    /// Not zero if one of the eight bytes is a `%` or not ASCII.
    @inlinable @inline(__always)
    static func marked(_ word: UInt64) -> UInt64 {
        let ones: UInt64 = 0x0101_0101_0101_0101
        let percent = (word ^ (0x25 &* ones)) &- ones
        return (percent | word) & (0x80 &* ones)
    }

    // MARK: Every other case

    /// The path of a route that has neither a table nor a key in it.
    @inlinable public static var none: TablePath { unsafe TablePath(kind: .none) }

    @inlinable
    static var nothing: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    }

    @inlinable
    init(
        kind: Kind, table: UnsafeRawBufferPointer = unsafe nothing,
        key: UnsafeRawBufferPointer = unsafe nothing
    ) {
        self.kind = kind
        unsafe self.table = unsafe table
        unsafe self.key = unsafe key
    }

    @inline(never)
    @usableFromInline static func decoded(
        _ path: UnsafeRawBufferPointer, _ room: UnsafeMutablePointer<UInt8>, _ roomBytes: Int
    ) -> TablePath {
        invariant(roomBytes >= scratchBytesMin, "no room to decode a path")
        let scratch = unsafe ByteWriter(room, capacity: roomBytes)
        guard unsafe path.first == 0x2F else { return unsafe TablePath(kind: .none) }
        if unsafe path.bytes.begins(with: "/v1/") { return unsafe own(path, scratch) }
        var writer = scratch
        var rest = unsafe path
        let first = unsafe Segment.next(in: &rest, bytesMax: TableName.bytesMax, &writer)
        let hasSecond = unsafe !rest.isEmpty
        let isDefault = first.equals("key")
        let second = unsafe Segment.next(
            in: &rest, bytesMax: Key.bytesMax, isLast: isDefault, &writer)
        let hasThird = unsafe !rest.isEmpty
        let third = unsafe Segment.next(in: &rest, bytesMax: Key.bytesMax, isLast: true, &writer)
        if first.fault == .encoding || second.fault == .encoding || third.fault == .encoding {
            return unsafe TablePath(kind: .badEncoding)
        }
        if !hasSecond {
            return unsafe first.isEmpty ? TablePath(kind: .root) : TablePath(.table, first)
        }
        if !hasThird {
            if isDefault { return unsafe TablePath(.key, Segment(defaultTable), second) }
            if second.equals("keys") { return TablePath(.keys, first) }
            if second.equals("store") { return TablePath(.store, first) }
            if second.equals("count") { return TablePath(.count, first) }
            if second.equals("subscribe") { return TablePath(.subscribe, first) }
            return unsafe TablePath(kind: .none)
        }
        if second.equals("key") { return TablePath(.key, first, third) }
        if second.equals("publish") { return TablePath(.publish, first, third) }
        if second.equals("append") { return TablePath(.append, first, third) }
        if second.equals("log") { return TablePath(.log, first, third) }
        if second.equals("subscribe") { return TablePath(.subscribe, first, third) }
        if second.equals("subscribers") { return TablePath(.subscribers, first, third) }
        return unsafe TablePath(kind: .none)
    }

    /// Parses a `/v1` path. Everything after `/v1/kv/` is the key, so its slashes need no escapes.
    private static func own(_ path: UnsafeRawBufferPointer, _ scratch: ByteWriter) -> TablePath {
        let all = unsafe path.bytes
        if all.equals("/v1/kv") { return unsafe TablePath(kind: .ownKeys) }
        if all.equals("/v1/subscribe") { return unsafe TablePath(kind: .ownStream) }
        let isKey = all.begins(with: "/v1/kv/")
        guard isKey || all.begins(with: "/v1/subscribe/") else {
            return unsafe TablePath(
                kind: .none, table: UnsafeRawBufferPointer(rebasing: path[1..<3]))
        }
        let start = isKey ? 7 : 14
        let raw = unsafe UnsafeRawBufferPointer(rebasing: path[start...])
        var key = unsafe raw
        guard key.count <= 3 * Key.bytesMax else { return unsafe TablePath(kind: .badKey) }
        if unsafe !Percent.isPlain(raw.bytes, as: .path) {
            var writer = scratch
            guard unsafe Percent.decode(raw.bytes, as: .path, into: &writer) != nil else {
                return unsafe TablePath(kind: .badEncoding)
            }
            unsafe key = unsafe UnsafeRawBufferPointer(writer.written)
        }
        guard (1...Key.bytesMax).contains(key.count) else { return unsafe TablePath(kind: .badKey) }
        return unsafe TablePath(kind: isKey ? .ownKey : .ownStream, key: key)
    }

    @inlinable
    static var defaultTable: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(
            start: TableName.defaultName.utf8Start,
            count: TableName.defaultName.utf8CodeUnitCount)
    }

    private init(_ kind: Kind, _ table: Segment) {
        switch unsafe table.fault == .length ? .malformed : TableName.judge(table.bytes) {
        case .good: unsafe self.init(kind: kind, table: table.bytes)
        case .reserved: unsafe self.init(kind: .none, table: table.bytes)
        case .malformed: unsafe self.init(kind: .badTable)
        }
    }

    private init(_ kind: Kind, _ table: Segment, _ key: Segment) {
        self.init(kind, table)
        guard self.kind == kind else { return }
        unsafe self.key = unsafe key.bytes
        if unsafe key.fault == .length || key.bytes.isEmpty || key.bytes.count > Key.bytesMax {
            unsafe self.init(kind: .badKey)
        }
    }
}

/// The decoded text between two slashes.
@safe
private struct Segment {
    enum Fault { case none, encoding, length }

    let bytes: UnsafeRawBufferPointer
    let fault: Fault

    init(_ bytes: UnsafeRawBufferPointer, _ fault: Fault = .none) {
        unsafe self.bytes = unsafe bytes
        self.fault = fault
    }

    /// Removes the first segment of `rest`, with the slash before it. Returns an empty segment if
    /// nothing is left. A segment that would be longer than `bytesMax` even if every byte were
    /// encoded is not decoded, so the size of the scratch memory is known. With `isLast` the
    /// segment is all of `rest`, slashes included.
    ///
    /// Spans are made from constants only. A span of a variable that lives on costs a heap
    /// allocation.
    static func next(
        in rest: inout UnsafeRawBufferPointer, bytesMax: Int, isLast: Bool = false,
        _ writer: inout ByteWriter
    ) -> Segment {
        let path = unsafe rest
        guard path.count > 0 else { return unsafe Segment(path) }
        var end = isLast ? path.count : 1
        while end < path.count, unsafe path[end] != 0x2F { end &+= 1 }
        let raw = unsafe UnsafeRawBufferPointer(rebasing: path[1..<end])
        unsafe rest = unsafe UnsafeRawBufferPointer(rebasing: path[end...])
        if raw.count > 3 * bytesMax { return unsafe Segment(raw, .length) }
        if unsafe Percent.isPlain(raw.bytes, as: .path) { return unsafe Segment(raw) }
        let before = writer.count
        guard unsafe Percent.decode(raw.bytes, as: .path, into: &writer) != nil else {
            return unsafe Segment(raw, .encoding)
        }
        let decoded = unsafe UnsafeRawBufferPointer(writer.written)
        return unsafe Segment(UnsafeRawBufferPointer(rebasing: decoded[before...]))
    }

    var isEmpty: Bool { unsafe bytes.isEmpty }

    func equals(_ text: StaticString) -> Bool { unsafe bytes.bytes.equals(text) }
}
