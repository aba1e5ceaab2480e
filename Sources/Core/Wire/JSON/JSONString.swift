public import Safety

/// Decodes and encodes JSON strings. HTTP shows a value of UTF-8 bytes as a JSON string, RESP sees
/// a JSON string as its raw characters, and member names are compared decoded.
public enum JSONString {
    /// An upper bound on the decoded size of `raw`, a quoted JSON string. Decoding never lengthens
    /// the text.
    @inlinable
    public static func decodedCountMax(_ raw: RawSpan) -> Int {
        max(0, raw.count - 2)
    }

    /// The most escapes to decode in one step, where the work may be refused. An escape costs as
    /// much as a hundred plain bytes, and this many take about 5 ms.
    public static let escapesMax = 250_000

    /// How many backslashes the text has, which is what `escapesMax` limits.
    public static func backslashCount(_ raw: RawSpan) -> Int {
        var count = 0
        for index in 0..<raw.count { count &+= raw[index] == 0x5C ? 1 : 0 }
        return count
    }

    /// Decodes `raw` and returns the number of bytes written. Returns nil if `raw` is not exactly
    /// one quoted JSON string, or if the result doesn't fit. An escaped surrogate pair becomes one
    /// character.
    public static func decode(_ raw: RawSpan, into output: UnsafeMutableRawBufferPointer) -> Int? {
        var writer = unsafe ByteWriter(over: output)
        return writeDecoded(raw, bytesMax: output.count, into: &writer) ? writer.count : nil
    }

    /// The same into an array.
    public static func decoded(_ raw: RawSpan) -> [UInt8]? {
        guard raw.first == 0x22 else { return nil }
        var isWhole = false
        let capacity = decodedCountMax(raw)
        let text = [UInt8](capacity: capacity) {
            isWhole = writeDecoded(raw, bytesMax: capacity, into: &$0)
        }
        return isWhole ? text : nil
    }

    /// The same into a writer with space for `bytesMax` bytes. After a failure, nothing counts as
    /// written.
    public static func writeDecoded(_ raw: RawSpan, bytesMax: Int, into writer: inout ByteWriter)
        -> Bool
    {
        let before = writer.count
        var pieces = JSONStringPieces(raw)
        while let piece = pieces.next(), writer.count - before + piece.count <= bytesMax {
            if let start = piece.start {
                writer.write(raw.extracting(start..<start + piece.count))
            } else {
                for i in 0..<piece.count { writer.write(byte: piece.byte(i, in: raw)) }
            }
        }
        if !pieces.isWhole { writer.rewind(to: before) }
        return pieces.isWhole
    }

    /// Whether `raw`, a JSON string with its quotes, stands for exactly `text`.
    public static func decodes(_ raw: RawSpan, to text: RawSpan) -> Bool {
        // No byte takes more than the six of `\u0061`, so a long string need not be read.
        guard raw.count <= 6 * text.count + 2 else { return false }
        var pieces = JSONStringPieces(raw)
        var matched = 0
        while let piece = pieces.next() {
            let count = piece.count
            guard matched + count <= text.count else { return false }
            for i in 0..<count where piece.byte(i, in: raw) != text[matched + i] { return false }
            matched += count
        }
        return pieces.isWhole && matched == text.count
    }

    /// How many bytes `encode` writes for `text`, quotes included.
    public static func encodedCount(_ text: RawSpan) -> Int {
        var count = text.count + 2
        var at = 0
        while true {
            at = nextByteToEscape(in: text, from: at)
            guard at < text.count else { return count }
            // Escapes come in crowds, and a search for each of them costs more than this loop.
            let end = min(at + 16, text.count)
            for index in at..<end { count &+= escapeOverhead(of: text[index]) }
            at = end
        }
    }

    /// Writes `text`, which must be UTF-8 (``UTF8Text/isValid(_:)``), as a quoted JSON string.
    /// Returns the byte count, or nil if it doesn't fit. Escapes only what RFC 8259 §7 requires:
    /// the quote, the backslash and control characters.
    public static func encode(_ text: RawSpan, into output: UnsafeMutableRawBufferPointer) -> Int? {
        var writer = unsafe ByteWriter(over: output)
        return writeIfItFits(text, into: &writer) ? writer.count : nil
    }

    /// The same into a writer with space for `encodedCount` bytes.
    public static func write(_ text: RawSpan, into writer: inout ByteWriter) {
        let fits = writeIfItFits(text, into: &writer)
        invariant(fits, "a string longer than its reserved room")
    }

    private static func writeIfItFits(_ text: RawSpan, into writer: inout ByteWriter) -> Bool {
        guard writer.hasCapacity(text.count + 2) else { return false }
        writer.write(byte: 0x22)
        var at = 0
        while true {
            let stop = nextByteToEscape(in: text, from: at)
            // Each check leaves space for the closing quote.
            guard stop - at < writer.remaining else { return false }
            if stop > at { writer.write(text.extracting(at..<stop)) }
            guard stop < text.count else { break }
            let byte = text[stop]
            let short = shortEscapeLetter(for: byte)
            guard (short == 0 ? 6 : 2) < writer.remaining else { return false }
            if short != 0 {
                writer.write(byte: 0x5C)
                writer.write(byte: short)
            } else {
                writer.write("\\u00")
                writer.writeHex(UInt64(byte), digits: 2)
            }
            at = stop + 1
        }
        writer.write(byte: 0x22)
        return true
    }

    // MARK: Escapes

    /// The index of the next byte that needs escaping, or the end if there is none.
    static func nextByteToEscape(in text: RawSpan, from start: Int) -> Int {
        var at = start
        while at + 16 <= text.count {
            let block = text.simd16(at: at)
            let stops = block.stringStops & ~block
            if !stops.isUnmarked { return at + stops.firstMarked }
            at += 16
        }
        while at < text.count {
            let byte = text[at]
            if byte < 0x20 || byte == 0x22 || byte == 0x5C { break }
            at += 1
        }
        return at
    }

    /// How many bytes longer than one the encoded byte is. It has no branches to mispredict.
    @inline(__always)
    private static func escapeOverhead(of byte: UInt8) -> Int {
        // One bit for each of \b, \t, \n, \f and \r.
        let isShort = Int(UInt32(0x3700) &>> UInt32(byte) & 1)
        let control = (byte < 0x20 ? 1 : 0) &* (5 &- 4 &* isShort)
        return control &+ (byte == 0x22 ? 1 : 0) &+ (byte == 0x5C ? 1 : 0)
    }

    /// The letter after the backslash of the two-character form; 0 where there is none.
    private static func shortEscapeLetter(for byte: UInt8) -> UInt8 {
        switch byte {
        case 0x22, 0x5C: byte
        case 0x08: 0x62
        case 0x09: 0x74
        case 0x0A: 0x6E
        case 0x0C: 0x66
        case 0x0D: 0x72
        default: 0
        }
    }

}

/// Decodes a JSON string piece by piece. A piece is a run of literal bytes, or the one to four
/// bytes of an escape.
struct JSONStringPieces: ~Escapable {
    private var cursor: JSONCursor
    /// Whether the closing quote was reached and is the last byte of the input.
    private(set) var isWhole = false

    struct Piece {
        /// Where a run begins in the string; nil for an escape.
        let start: Int?
        let count: Int
        /// The bytes of an escape, the first lowest.
        let packed: UInt32

        @inline(__always)
        func byte(_ i: Int, in raw: RawSpan) -> UInt8 {
            if let start { return raw[start + i] }
            return UInt8(truncatingIfNeeded: packed &>> (UInt32(i) &* 8))
        }

    }

    @_lifetime(copy raw)
    init(_ raw: RawSpan) {
        cursor = JSONCursor(raw)
        // Skips the opening quote. If it is missing, moves to the end.
        cursor.at = cursor.byte == 0x22 ? 1 : cursor.end
    }

    mutating func next() -> Piece? {
        guard let byte = cursor.byte else { return nil }
        if byte == 0x5C { return decodeEscape() }
        let start = cursor.at
        cursor.at = JSONString.nextByteToEscape(in: cursor.bytes, from: start)
        if cursor.at == start {
            // The closing quote, or a bare control character, which no JSON string has.
            isWhole = byte == 0x22 && start + 1 == cursor.end
            return nil
        }
        return Piece(start: start, count: cursor.at - start, packed: 0)
    }

    private mutating func decodeEscape() -> Piece? {
        let start = cursor.at
        guard cursor.skipEscape() else { return nil }
        switch cursor.bytes[start + 1] {
        case 0x62: return piece(byte: 0x08)
        case 0x66: return piece(byte: 0x0C)
        case 0x6E: return piece(byte: 0x0A)
        case 0x72: return piece(byte: 0x0D)
        case 0x74: return piece(byte: 0x09)
        case 0x75: break
        case let same: return piece(byte: same)
        }
        guard var scalar = cursor.parseFourHexDigits(at: start + 2) else { return nil }
        if cursor.at - start == 12 {
            guard let second = cursor.parseFourHexDigits(at: start + 8) else { return nil }
            scalar = 0x10000 + (scalar & 0x3FF) << 10 + second & 0x3FF
        }
        return piece(scalar: scalar)
    }

    private func piece(byte: UInt8) -> Piece {
        Piece(start: nil, count: 1, packed: UInt32(byte))
    }

    private func piece(scalar: UInt32) -> Piece {
        let last = 0x80 | scalar & 0x3F
        if scalar < 0x80 { return Piece(start: nil, count: 1, packed: scalar) }
        if scalar < 0x800 {
            return Piece(start: nil, count: 2, packed: (0xC0 | scalar >> 6) | last << 8)
        }
        let third = 0x80 | scalar >> 6 & 0x3F
        if scalar < 0x10000 {
            return Piece(
                start: nil, count: 3, packed: (0xE0 | scalar >> 12) | third << 8 | last << 16)
        }
        let second = 0x80 | scalar >> 12 & 0x3F
        return Piece(
            start: nil, count: 4,
            packed: (0xF0 | scalar >> 18) | second << 8 | third << 16 | last << 24)
    }
}
