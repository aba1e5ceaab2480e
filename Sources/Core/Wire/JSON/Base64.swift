import Safety

/// Base64 (RFC 4648): the padded standard alphabet for bytes shown in JSON, the same without
/// padding for password hashes, and the URL-safe one without padding for tokens (RFC 7515 §2).
///
/// Decoding is strict, so that a byte sequence has one encoding: no white space, no missing or
/// extra padding, no stray bits at the end. Otherwise two encodings of one signature would count as
/// two tokens. The data is often secret, so no table lookup or branch depends on a character's
/// value. Eight characters are processed as one integer, and each comparison is an addition that
/// carries into a byte's high bit.
public enum Base64 {
    @frozen
    public enum Alphabet: Sendable {
        /// `+` and `/`, padded with `=` to a multiple of four.
        case standard
        /// `+` and `/`, never padded.
        case unpadded
        /// `-` and `_`, never padded.
        case urlSafe
    }

    @inlinable
    public static func encodedCount(_ count: Int, _ alphabet: Alphabet) -> Int {
        switch alphabet {
        case .standard: (count + 2) / 3 * 4
        case .unpadded, .urlSafe: (count * 4 + 2) / 3
        }
    }

    /// An upper bound on the bytes that `count` characters decode to, padded or not.
    @inlinable
    public static func decodedCountMax(_ count: Int) -> Int { count / 4 * 3 + 2 }

    /// Returns the number of characters written, or nil if they don't fit.
    public static func encode(
        _ bytes: RawSpan, _ alphabet: Alphabet, into output: UnsafeMutableRawBufferPointer
    ) -> Int? {
        let count = encodedCount(bytes.count, alphabet)
        guard output.count >= count else { return nil }
        var at = 0
        var written = 0
        while at + 8 <= bytes.count {
            let word = bytes.integer(at: at, as: UInt64.self)
            let characters = encodeBlock(UInt64(bigEndian: word) >> 16, alphabet)
            unsafe output.storeBytes(
                of: characters.bigEndian, toByteOffset: written, as: UInt64.self)
            at += 6
            written += 8
        }
        while at < bytes.count {
            let left = min(6, bytes.count - at)
            var bits: UInt64 = 0
            for i in 0..<left { bits |= UInt64(bytes[at + i]) << (40 - 8 * UInt64(i)) }
            let characters = encodeBlock(bits, alphabet)
            for i in 0..<((left * 8 + 5) / 6) {
                unsafe output[written] = UInt8(truncatingIfNeeded: characters >> (56 - 8 * i))
                written += 1
            }
            at += left
        }
        while written < count {
            unsafe output[written] = 0x3D
            written += 1
        }
        return count
    }

    /// Returns the number of bytes written. Returns nil if `text` is not canonical or the bytes
    /// don't fit; the content of `output` is then undefined.
    public static func decode(
        _ text: RawSpan, _ alphabet: Alphabet, into output: UnsafeMutableRawBufferPointer
    ) -> Int? {
        var length = text.count
        if alphabet == .standard {
            guard length % 4 == 0 else { return nil }
            for _ in 0..<2 where length > 0 {
                if text[length - 1] == 0x3D { length -= 1 }
            }
        }
        let left = length % 4
        guard left != 1 else { return nil }
        let count = length / 4 * 3 + (left == 0 ? 0 : left - 1)
        guard output.count >= count else { return nil }
        var invalidBits: UInt64 = 0
        var at = 0
        var written = 0
        while at + 8 <= length {
            let word = text.integer(at: at, as: UInt64.self)
            let bits = decodeBlock(UInt64(bigEndian: word), alphabet, invalidBits: &invalidBits)
            unsafe output.storeBytes(
                of: UInt32(truncatingIfNeeded: bits >> 16).bigEndian, toByteOffset: written,
                as: UInt32.self)
            unsafe output.storeBytes(
                of: UInt16(truncatingIfNeeded: bits).bigEndian, toByteOffset: written + 4,
                as: UInt16.self)
            at += 8
            written += 6
        }
        if at < length {
            // Missing characters are filled with `A`, which encodes zero bits.
            var word: UInt64 = 0x4141_4141_4141_4141
            for i in 0..<(length - at) {
                let shift = 56 - 8 * UInt64(i)
                word = word & ~(0xFF << shift) | UInt64(text[at + i]) << shift
            }
            let bits = decodeBlock(word, alphabet, invalidBits: &invalidBits)
            for i in 0..<(count - written) {
                unsafe output[written + i] = UInt8(truncatingIfNeeded: bits >> (40 - 8 * i))
            }
            // Bits after the last whole byte must be zero, or the encoding is not unique.
            invalidBits |= bits & (1 << (48 - 8 * UInt64(count - written)) - 1)
        }
        return invalidBits == 0 ? count : nil
    }

    public static func append(_ bytes: RawSpan, _ alphabet: Alphabet, to output: inout [UInt8]) {
        let start = output.count
        output.append(contentsOf: repeatElement(0, count: encodedCount(bytes.count, alphabet)))
        _ = unsafe output.withUnsafeMutableBytes { output in
            unsafe encode(
                bytes, alphabet, into: UnsafeMutableRawBufferPointer(rebasing: output[start...]))
        }
    }

    public static func write(_ bytes: RawSpan, _ alphabet: Alphabet, into writer: inout ByteWriter)
    {
        let count = encodedCount(bytes.count, alphabet)
        _ = unsafe encode(
            bytes, alphabet, into: .init(start: writer.appendUninitialized(count), count: count))
    }

    /// Nil if `text` is not canonical.
    public static func decoded(_ text: RawSpan, _ alphabet: Alphabet) -> [UInt8]? {
        var bytes = [UInt8](repeating: 0, count: decodedCountMax(text.count))
        let count = unsafe bytes.withUnsafeMutableBytes { unsafe decode(text, alphabet, into: $0) }
        guard let count else { return nil }
        bytes.removeLast(bytes.count - count)
        return bytes
    }

    /// Decodes a part of `text` into the start of `output`.
    public static func decode(
        _ text: RawSpan, range: Range<Int>, _ alphabet: Alphabet,
        into output: inout MutableRawSpan
    ) -> Int? {
        unsafe output.withUnsafeMutableBytes {
            unsafe decode(text.extracting(range), alphabet, into: $0)
        }
    }

    // MARK: Eight characters

    private static var ones: UInt64 { 0x0101_0101_0101_0101 }

    /// 1 in each byte that is at least `bound`, 0 in the others; for bytes below 0x80.
    @inline(__always)
    private static func markBytes(atLeast bound: UInt64, in bytes: UInt64) -> UInt64 {
        (bytes &+ (0x80 - bound) &* ones) >> 7 & ones
    }

    /// 1 in each byte from `low` to `high`, 0 in the others; for bytes below 0x80.
    @inline(__always)
    private static func markBytes(from low: UInt64, through high: UInt64, in bytes: UInt64)
        -> UInt64
    {
        markBytes(atLeast: low, in: bytes) ^ markBytes(atLeast: high + 1, in: bytes)
    }

    /// The eight characters for 48 bits, first one highest.
    @inline(__always)
    private static func encodeBlock(_ bits: UInt64, _ alphabet: Alphabet) -> UInt64 {
        var values = (bits & 0xFFFF_FF00_0000) << 8 | bits & 0xFF_FFFF
        values = (values & 0x00FF_F000_00FF_F000) << 4 | values & 0x0000_0FFF_0000_0FFF
        values = (values & 0x0FC0_0FC0_0FC0_0FC0) << 2 | values & 0x003F_003F_003F_003F
        // Adds the offset of each alphabet range from the previous one. No sum overflows its byte.
        let isStandard = alphabet != .urlSafe
        let more =
            values &+ 0x41 &* ones &+ 6 &* markBytes(atLeast: 26, in: values)
            &+ (isStandard ? 3 : 49) &* markBytes(atLeast: 63, in: values)
        return more &- 75 &* markBytes(atLeast: 52, in: values)
            &- (isStandard ? 15 : 13) &* markBytes(atLeast: 62, in: values)
    }

    /// Decodes eight characters to 48 bits. Sets a bit in `invalidBits` if a character is invalid.
    @inline(__always)
    private static func decodeBlock(
        _ characters: UInt64, _ alphabet: Alphabet, invalidBits: inout UInt64
    ) -> UInt64 {
        let high = characters & (0x80 &* ones)
        let codes = characters ^ high
        let upper = markBytes(from: 0x41, through: 0x5A, in: codes)
        let lower = markBytes(from: 0x61, through: 0x7A, in: codes)
        let digit = markBytes(from: 0x30, through: 0x39, in: codes)
        let values: UInt64
        let known: UInt64
        switch alphabet {
        case .standard, .unpadded:
            let plus = markBytes(from: 0x2B, through: 0x2B, in: codes)
            let slash = markBytes(from: 0x2F, through: 0x2F, in: codes)
            known = upper | lower | digit | plus | slash
            values = codes &+ 19 &* plus &+ 16 &* slash
        case .urlSafe:
            let minus = markBytes(from: 0x2D, through: 0x2D, in: codes)
            let line = markBytes(from: 0x5F, through: 0x5F, in: codes)
            known = upper | lower | digit | minus | line
            values = codes &+ 17 &* minus &- 32 &* line
        }
        invalidBits |= high | known ^ ones
        var bits = values &+ 4 &* digit &- 65 &* upper &- 71 &* lower
        bits = (bits & 0x3F00_3F00_3F00_3F00) >> 2 | bits & 0x003F_003F_003F_003F
        bits = (bits & 0x0FFF_0000_0FFF_0000) >> 4 | bits & 0x0000_0FFF_0000_0FFF
        return (bits & 0x00FF_FFFF_0000_0000) >> 8 | bits & 0x00FF_FFFF
    }
}
