import Safety

/// Percent-encoding (RFC 3986 2.1), including `+` for a space in a query.
public enum PercentEncoding {
    /// Decides what `+` means. In a path it is literal. In a query it is a space, as browser forms
    /// and curl's `--data-urlencode` send it.
    public enum Part: Sendable {
        case path
        case query
    }

    /// Writes the decoded bytes and returns their count. If a `%` is not followed by two
    /// hexadecimal digits, it returns nil and counts nothing as written.
    ///
    /// Needs space for the length of the input. `writer` may overwrite `bytes` if it starts at or
    /// before their first byte, because writing never overtakes reading.
    public static func decode(
        _ bytes: RawSpan, as part: Part, into writer: inout ByteWriter
    ) -> Int? {
        invariant(writer.hasCapacity(bytes.byteCount), "no room for the decoded bytes")
        let before = writer.count
        let end = bytes.byteCount
        let plus: UInt8 = part == .query ? 0x2B : 0x25
        var index = 0
        while index < end {
            let stop = ByteScan.firstIndex(of: 0x25, or: plus, in: bytes, from: index, to: end)
            writer.write(bytes.extracting(index..<stop))
            if stop == end { break }
            index = stop
            if bytes.byte(index) == 0x25 {
                guard index + 2 < end else {
                    writer.rewind(to: before)
                    return nil
                }
                let high = ByteScan.hexValue(bytes.byte(index + 1))
                let low = ByteScan.hexValue(bytes.byte(index + 2))
                guard high | low < 16 else {
                    writer.rewind(to: before)
                    return nil
                }
                writer.write(byte: high &<< 4 | low)
                index += 3
            } else {
                writer.write(byte: 0x20)
                index += 1
            }
        }
        return writer.count - before
    }

    /// The same into an array.
    public static func decoded(_ bytes: RawSpan, as part: Part) -> [UInt8]? {
        var count: Int?
        let text = [UInt8](capacity: bytes.count) { count = decode(bytes, as: part, into: &$0) }
        return count == nil ? nil : text
    }

    /// True if the bytes need no decoding and can be used in place.
    public static func isPlain(_ bytes: RawSpan, as part: Part) -> Bool {
        let end = bytes.byteCount
        let plus: UInt8 = part == .query ? 0x2B : 0x25
        return ByteScan.firstIndex(of: 0x25, or: plus, in: bytes, from: 0, to: end) == end
    }

    /// Writes every byte that is not a letter, a digit or one of `-._~` as `%XX`, which is valid in
    /// any part of a URI. Needs space for three times the input's length.
    public static func encode(_ bytes: RawSpan, into writer: inout ByteWriter) {
        for index in 0..<bytes.byteCount {
            let byte = bytes.byte(index)
            if ASCIISet.unreserved.contains(byte) {
                writer.write(byte: byte)
            } else {
                writer.write(byte: 0x25)
                writer.write(byte: uppercaseHexDigit(byte &>> 4))
                writer.write(byte: uppercaseHexDigit(byte & 15))
            }
        }
    }

    private static func uppercaseHexDigit(_ nibble: UInt8) -> UInt8 {
        nibble < 10 ? 0x30 + nibble : 0x37 + nibble
    }

}
