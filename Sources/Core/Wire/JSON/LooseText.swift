/// Any bytes as a JSON string. Names and keys are nearly always UTF-8, but need not be.
///
/// Each byte that belongs to no character becomes U+FFFD. So the text is always JSON, and such a
/// key is visible, but can't be requested by this text.
public enum LooseText {
    private static let replacementCount = 3

    /// How many bytes `write` writes, quotes included.
    public static func byteCount(_ text: UnsafeRawBufferPointer) -> Int {
        if unsafe isWord(text) { return text.count + 2 }
        if unsafe UTF8Text.isValid(text) { return unsafe JSONString.encodedCount(text) }
        var count = 2
        var at = 0
        while at < text.count {
            let length = unsafe characterCount(text, at)
            if length == 0 {
                count += replacementCount
                at += 1
            } else {
                let character = unsafe UnsafeRawBufferPointer(rebasing: text[at..<(at + length)])
                unsafe count += JSONString.encodedCount(character) - 2
                at += length
            }
        }
        return count
    }

    /// What `write` writes, in an array, for cold paths.
    public static func quoted(_ text: [UInt8]) -> [UInt8] {
        unsafe text.withUnsafeBytes { text in
            let count = unsafe byteCount(text)
            return unsafe Array(unsafeUninitializedCapacity: count) { place, written in
                var writer = unsafe ByteWriter(place.baseAddress.unsafelyUnwrapped, capacity: count)
                unsafe write(text, into: &writer)
                written = writer.count
            }
        }
    }

    public static func write(_ text: UnsafeRawBufferPointer, into writer: inout ByteWriter) {
        if unsafe isWord(text) {
            writer.write(byte: 0x22)
            unsafe writer.write(text)
            writer.write(byte: 0x22)
            return
        }
        guard unsafe UTF8Text.isValid(text) else {
            return unsafe writeReplacing(text, into: &writer)
        }
        let count = unsafe JSONString.encodedCount(text)
        let room = unsafe UnsafeMutableRawBufferPointer(start: writer.reserve(count), count: count)
        _ = unsafe JSONString.encode(text, into: room)
    }

    /// Whether the text needs no escapes, as most names. Writing it unchanged costs a tenth of the
    /// general path.
    @inlinable @inline(__always)
    public static func isWord(_ text: UnsafeRawBufferPointer) -> Bool {
        let count = text.count
        guard count <= 64, let base = text.baseAddress else { return count == 0 }
        if count >= 8 {
            var marks: UInt64 = 0
            var at = 0
            while at < count {
                // The last word overlaps the one before.
                let from = min(at, count &- 8)
                unsafe marks |= escaped(base.loadUnaligned(fromByteOffset: from, as: UInt64.self))
                at &+= 8
            }
            return marks == 0
        }
        if count >= 4 {
            let first = unsafe base.loadUnaligned(as: UInt32.self)
            let last = unsafe base.loadUnaligned(fromByteOffset: count &- 4, as: UInt32.self)
            return escaped(UInt64(first) | UInt64(last) &<< 32) == 0
        }
        guard count > 0 else { return true }
        // The first, the middle and the last byte are all bytes. Letters fill the rest of the word.
        let first = unsafe UInt64(base.load(as: UInt8.self))
        let middle = unsafe UInt64(base.load(fromByteOffset: count &>> 1, as: UInt8.self))
        let last = unsafe UInt64(base.load(fromByteOffset: count &- 1, as: UInt8.self))
        return escaped(0x6161_6161_6100_0000 | first | middle &<< 8 | last &<< 16) == 0
    }

    /// Not zero if one of the eight bytes is not ASCII, or is a control character, a quote or a
    /// backslash.
    @inlinable @inline(__always)
    static func escaped(_ word: UInt64) -> UInt64 {
        let ones: UInt64 = 0x0101_0101_0101_0101
        let quote = (word ^ (0x22 &* ones)) &- ones
        let backslash = (word ^ (0x5C &* ones)) &- ones
        return (quote | backslash | (word &- (0x20 &* ones)) | word) & (0x80 &* ones)
    }

    @inline(never)
    private static func writeReplacing(
        _ text: UnsafeRawBufferPointer, into writer: inout ByteWriter
    ) {
        writer.write(byte: 0x22)
        var at = 0
        while at < text.count {
            let length = unsafe characterCount(text, at)
            if length == 0 {
                writer.write("\u{FFFD}")
                at += 1
                continue
            }
            let character = unsafe UnsafeRawBufferPointer(rebasing: text[at..<(at + length)])
            unsafe withUnsafeTemporaryAllocation(byteCount: 8, alignment: 8) { quoted in
                let count = unsafe JSONString.encode(character, into: quoted) ?? 2
                unsafe writer.write(UnsafeRawBufferPointer(rebasing: quoted[1..<(count - 1)]))
            }
            at += length
        }
        writer.write(byte: 0x22)
    }

    /// The length of the character at a position; 0 if there is no valid one.
    private static func characterCount(_ text: UnsafeRawBufferPointer, _ at: Int) -> Int {
        for length in 1...4 where at + length <= text.count {
            if unsafe UTF8Text.isValid(UnsafeRawBufferPointer(rebasing: text[at..<(at + length)])) {
                return length
            }
        }
        return 0
    }
}
