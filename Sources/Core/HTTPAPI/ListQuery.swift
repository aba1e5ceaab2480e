import Safety
import Keyspace
public import Wire

/// The query of a list: `?prefix= &limit= &cursor=`.
///
/// A parameter that appears twice is refused, because either value might be meant.
public struct ListQuery: ~Escapable {
    /// The most records on one page. Clients request the next page to get more.
    static let limitMax = 10_000
    /// Without a limit the whole table is streamed.
    public static let unlimited = Int.max
    /// The scratch memory that `parse` needs: a prefix with every byte encoded, and a cursor's key.
    public static let scratchBytesMin = 3 * Key.bytesMax + 3 * Cursor.bytesMax + Key.bytesMax

    /// Decoded; empty for all keys.
    public var prefix: RawSpan
    /// The query has `prefix=`, even with nothing after it. A bare `prefix` does not count.
    public private(set) var hasPrefix = false
    public var limit = unlimited
    /// The last key of the page before; empty for the first page.
    public var after: RawSpan

    @_lifetime(immortal)
    public init() {
        prefix = RawSpan()
        after = RawSpan()
    }

    public enum Parsed: ~Escapable {
        case query(ListQuery)
        /// The error for the client (400).
        case malformed(StaticString)
    }

    /// `items` is the query in `bytes`. The result points into `bytes` and `scratch`.
    @_lifetime(copy bytes, copy scratch)
    public static func parse(_ items: QueryItems, in bytes: RawSpan, scratch: ByteWriter) -> Parsed
    {
        invariant(scratch.hasCapacity(scratchBytesMin), "no room to decode the query of a list")
        var writer = scratch
        var items = items
        var query = ListQuery()
        var namesPrefix = false
        var hasLimit = false
        var hasCursor = false
        while let item = items.next(in: bytes) {
            let name = bytes.slice(item.name)
            let raw = bytes.slice(item.value)
            if QueryName.isNamed(name, "prefix") {
                if namesPrefix { return .malformed("prefix is given more than once") }
                namesPrefix = true
                query.hasPrefix = item.hasValue
                guard let prefix = percentDecode(raw, bytesMax: Key.bytesMax, into: &writer) else {
                    return .malformed("prefix must be at most 1024 bytes, percent-encoded")
                }
                query.prefix = prefix
            } else if QueryName.isNamed(name, "limit") {
                if hasLimit { return .malformed("limit is given more than once") }
                hasLimit = true
                guard let limit = parseLimit(raw) else {
                    return .malformed("limit must be a number from 1 to 10000")
                }
                query.limit = limit
            } else if QueryName.isNamed(name, "cursor") {
                if hasCursor { return .malformed("cursor is given more than once") }
                hasCursor = true
                guard let text = percentDecode(raw, bytesMax: Cursor.bytesMax, into: &writer),
                    let after = Cursor.parse(text, into: &writer)
                else {
                    return .malformed(
                        "cursor is not valid: take it from the Link header of the previous page")
                }
                query.after = after
            }
        }
        return .query(query)
    }

    private static func parseLimit(_ text: RawSpan) -> Int? {
        guard text.count >= 1, text.count <= 5 else { return nil }
        var number = 0
        for index in 0..<text.count {
            let byte = text[index]
            guard byte &- 0x30 < 10 else { return nil }
            number = number * 10 + Int(byte &- 0x30)
        }
        return number >= 1 && number <= limitMax ? number : nil
    }

    /// Nil if the encoding is broken or the text is longer than `bytesMax`.
    @_lifetime(copy raw, copy writer)
    private static func percentDecode(
        _ raw: RawSpan, bytesMax: Int, into writer: inout ByteWriter
    ) -> RawSpan? {
        if raw.count > 3 * bytesMax { return nil }
        var text = raw
        if !PercentEncoding.isPlain(raw, as: .query) {
            let before = writer.count
            guard PercentEncoding.decode(raw, as: .query, into: &writer) != nil else {
                return nil
            }
            text = writer.bytes(from: before)
        }
        return text.count <= bytesMax ? text : nil
    }
}

extension ListQuery {
    /// Writes the value of a `Link` field that leads to the page after the key `last`. `path` is
    /// the request's path, as it was sent. `writer` needs as much capacity as the longest request
    /// head.
    public func writeLink(path: RawSpan, last: RawSpan, into writer: inout ByteWriter) {
        writer.write("<")
        writer.write(path)
        writer.write("?")
        if !prefix.isEmpty {
            writer.write("prefix=")
            PercentEncoding.encode(prefix, into: &writer)
            writer.write("&")
        }
        if limit != ListQuery.unlimited {
            writer.write("limit=")
            writer.write(decimal: limit)
            writer.write("&")
        }
        writer.write("cursor=")
        Cursor.write(last, into: &writer)
        writer.write(">; rel=\"next\"")
    }
}

/// Where the next page of a list begins: after the last key of this page, in base64url. Clients
/// treat it as opaque.
public enum Cursor {
    /// The size of the longest key in base64url.
    public static let bytesMax = Base64.encodedCount(Key.bytesMax, .urlSafe)

    public static func byteCount(_ key: RawSpan) -> Int {
        Base64.encodedCount(key.count, .urlSafe)
    }

    public static func write(_ key: RawSpan, into writer: inout ByteWriter) {
        Base64.write(key, .urlSafe, into: &writer)
    }

    /// The key, decoded into `writer`. Nil if the text can't come from `write`.
    @_lifetime(copy writer)
    public static func parse(_ text: RawSpan, into writer: inout ByteWriter) -> RawSpan? {
        guard !text.isEmpty, text.count <= bytesMax else { return nil }
        let before = writer.count
        let capacity = Base64.decodedCountMax(text.count)
        let buffer = unsafe UnsafeMutableRawBufferPointer(
            start: writer.appendUninitialized(capacity), count: capacity)
        guard let count = unsafe Base64.decode(text, .urlSafe, into: buffer), count > 0 else {
            writer.rewind(to: before)
            return nil
        }
        writer.rewind(to: before + count)
        return writer.bytes(from: before)
    }
}

/// The names of query parameters, which clients may percent-encode.
public enum QueryName {
    /// `name` is in lower-case letters.
    public static func isNamed(_ raw: RawSpan, _ name: StaticString) -> Bool {
        if raw.equals(name) { return true }
        let count = name.utf8CodeUnitCount
        guard raw.byteCount > count, raw.byteCount <= 3 * count else { return false }
        var at = 0
        for index in 0..<count {
            guard at < raw.count else { return false }
            var byte = raw[at]
            at += 1
            if byte == 0x25 {
                guard at + 1 < raw.count, let high = raw[at].hexDigit,
                    let low = raw[at + 1].hexDigit
                else { return false }
                byte = high << 4 | low
                at += 2
            }
            if byte != name.bytes[index] { return false }
        }
        return at == raw.count
    }
}
