public import Safety

/// Any bytes as a JSON string. Names and keys are nearly always UTF-8, but need not be.
///
/// Each byte that belongs to no character becomes U+FFFD. So the text is always JSON, and such a
/// key is visible, but can't be requested by this text.
public enum LossyJSONString {
    private static let replacementCount = 3

    /// How many bytes `write` writes, quotes included.
    public static func encodedCount(_ text: RawSpan) -> Int {
        isPlainASCII(text) ? text.count &+ 2 : escapedCount(text)
    }

    @inline(never)
    private static func escapedCount(_ text: RawSpan) -> Int {
        if UTF8Text.isValid(text) { return JSONString.encodedCount(text) }
        var count = 2
        var at = 0
        while at < text.count {
            let length = characterLength(in: text, at: at)
            if length == 0 {
                count += replacementCount
                at += 1
            } else {
                let character = text.extracting(at..<(at + length))
                count += JSONString.encodedCount(character) - 2
                at += length
            }
        }
        return count
    }

    /// What `write` writes, in an array, for cold paths.
    public static func quoted(_ text: [UInt8]) -> [UInt8] {
        [UInt8](capacity: encodedCount(text.bytes)) { write(text.bytes, into: &$0) }
    }

    public static func write(_ text: RawSpan, into writer: inout ByteWriter) {
        guard isPlainASCII(text) else { return writeEscaped(text, into: &writer) }
        writer.write(byte: 0x22)
        writer.write(text)
        writer.write(byte: 0x22)
    }

    @inline(never)
    private static func writeEscaped(_ text: RawSpan, into writer: inout ByteWriter) {
        guard UTF8Text.isValid(text) else {
            return writeReplacingInvalidUTF8(text, into: &writer)
        }
        JSONString.write(text, into: &writer)
    }

    /// Whether the text needs no escapes, as most names. Writing it unchanged costs a tenth of the
    /// general path.
    @inlinable @inline(__always)
    public static func isPlainASCII(_ text: RawSpan) -> Bool {
        let count = text.count
        guard count <= 64 else { return false }
        if count >= 8 {
            var marks: UInt64 = 0
            var at = 0
            while at < count {
                // The last word overlaps the one before.
                let from = min(at, count &- 8)
                marks |= markBytesToEscape(in: text.integer(at: from, as: UInt64.self))
                at &+= 8
            }
            return marks == 0
        }
        if count >= 4 {
            let first = text.integer(at: 0, as: UInt32.self)
            let last = text.integer(at: count &- 4, as: UInt32.self)
            return markBytesToEscape(in: UInt64(first) | UInt64(last) &<< 32) == 0
        }
        guard count > 0 else { return true }
        // The first, the middle and the last byte are all bytes. Letters fill the rest of the word.
        let first = UInt64(text[0])
        let middle = UInt64(text[count &>> 1])
        let last = UInt64(text[count &- 1])
        return markBytesToEscape(in: 0x6161_6161_6100_0000 | first | middle &<< 8 | last &<< 16)
            == 0
    }

    /// Not zero if one of the eight bytes is not ASCII, or is a control character, a quote or a
    /// backslash.
    @inlinable @inline(__always)
    static func markBytesToEscape(in word: UInt64) -> UInt64 {
        let ones: UInt64 = 0x0101_0101_0101_0101
        let quote = (word ^ (0x22 &* ones)) &- ones
        let backslash = (word ^ (0x5C &* ones)) &- ones
        return (quote | backslash | (word &- (0x20 &* ones)) | word) & (0x80 &* ones)
    }

    @inline(never)
    private static func writeReplacingInvalidUTF8(_ text: RawSpan, into writer: inout ByteWriter) {
        writer.write(byte: 0x22)
        var at = 0
        while at < text.count {
            let length = characterLength(in: text, at: at)
            if length == 0 {
                writer.write("\u{FFFD}")
                at += 1
                continue
            }
            let character = text.extracting(at..<(at + length))
            ByteWriter.withScratch(capacity: 8) { quoted in
                JSONString.write(character, into: &quoted)
                writer.write(quoted.bytes(from: 1).extracting(droppingLast: 1))
            }
            at += length
        }
        writer.write(byte: 0x22)
    }

    /// The length of the character at a position; 0 if there is no valid one.
    private static func characterLength(in text: RawSpan, at: Int) -> Int {
        for length in 1...4 where at + length <= text.count {
            if UTF8Text.isValid(text.extracting(at..<(at + length))) {
                return length
            }
        }
        return 0
    }
}
