import Safety
public import Wire

/// How long a record lives, as a request writes it: `30s`, `5m`, `1h30m`, `2d`, `500ms`, or a plain
/// number of seconds.
///
/// Units come in order, the largest first, each at most once. Anything else is refused and never
/// treated as 'no expiry': a record that should expire must not stay.
public enum TTL {
    /// A hundred years: small enough that adding it to a timestamp cannot overflow.
    public static let millisecondsMax: Int64 = 36_525 * 86_400_000

    /// Milliseconds. Nil if the text is not a duration, or if it is zero or more than
    /// `millisecondsMax`. The text is already percent-decoded.
    public static func parse(_ text: RawSpan) -> Int64? {

        var sum: Int64 = 0
        var at = 0
        var unitBefore = Int64.max
        while at < text.count {
            let start = at
            var number: Int64 = 0
            while at < text.count, text[at] &- 0x30 < 10 {
                number = number * 10 + Int64(text[at] &- 0x30)
                if number > millisecondsMax { return nil }
                at += 1
            }
            guard at > start else { return nil }
            var unit: Int64 = 1000
            if at < text.count {
                guard let (found, count) = parseUnit(in: text, at: at) else { return nil }
                unit = found
                at += count
            } else if start > 0 {
                return nil
            }
            guard unit < unitBefore else { return nil }
            unitBefore = unit
            // The product can exceed 64 bits: the number is at most 3.2e12, the largest unit
            // 8.64e7.
            let (more, isOver) = number.multipliedReportingOverflow(by: unit)
            if isOver || more > millisecondsMax - sum { return nil }
            sum += more
        }
        return sum > 0 ? sum : nil
    }

    /// Writes a duration in the largest unit that divides it.
    static func write(milliseconds: Int64, into writer: inout ByteWriter) {
        let units: [(ms: Int64, name: StaticString)] = [
            (86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s"),
        ]
        let unit = units.first { milliseconds.isMultiple(of: $0.ms) } ?? (1, "ms")
        writer.write(decimal: Int(milliseconds / unit.ms))
        writer.write(unit.name)
    }

    /// The unit's milliseconds and how many letters it has.
    private static func parseUnit(in text: RawSpan, at offset: Int) -> (
        milliseconds: Int64, count: Int
    )? {
        switch text[offset] {
        case UInt8(ascii: "d"): (86_400_000, 1)
        case UInt8(ascii: "h"): (3_600_000, 1)
        case UInt8(ascii: "m"):
            offset + 1 < text.count && text[offset + 1] == UInt8(ascii: "s") ? (1, 2) : (60_000, 1)
        case UInt8(ascii: "s"): (1000, 1)
        default: nil
        }
    }
}

extension TTL {
    public enum Found: Equatable, Sendable, BitwiseCopyable {
        case absent
        /// Milliseconds from now on.
        case duration(Int64)
        /// Not a duration, or given twice (400).
        case malformed
    }

    /// Reads the parameter `ttl` of a query.
    @inlinable @inline(__always)
    public static func find(in items: QueryItems, _ bytes: RawSpan) -> Found {
        items.isEmpty ? .absent : search(items, bytes)
    }

    @usableFromInline
    static func search(_ items: QueryItems, _ bytes: RawSpan) -> Found {
        var items = items
        var found = Found.absent
        while let item = items.next(in: bytes) {
            guard QueryName.isNamed(bytes.slice(item.name), "ttl") else { continue }
            guard found == .absent, let ms = parsePercentEncoded(bytes.slice(item.value)) else {
                return .malformed
            }
            found = .duration(ms)
        }
        return found
    }

    /// No valid duration is longer, except by leading zeros.
    private static let textBytesMax = 32

    private static func parsePercentEncoded(_ raw: RawSpan) -> Int64? {
        if PercentEncoding.isPlain(raw, as: .query) { return parse(raw) }
        guard raw.byteCount <= 3 * textBytesMax else { return nil }
        return ByteWriter.withScratch(capacity: 3 * textBytesMax) { writer in
            guard PercentEncoding.decode(raw, as: .query, into: &writer) != nil else { return nil }
            return parse(writer.bytes())
        }
    }
}
