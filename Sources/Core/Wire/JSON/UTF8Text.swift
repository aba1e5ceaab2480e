import Safety

/// Whether bytes are UTF-8, by the table of RFC 3629 §4: no overlong forms, no surrogates, nothing
/// above U+10FFFF.
///
/// HTTP and streams show a value as a JSON string if it is valid UTF-8, and as base64 otherwise. So
/// this check runs on every read of a byte value. Text is mostly ASCII, which is skipped 16 bytes
/// at a time.
public enum UTF8Text {
    public static func isValid(_ bytes: RawSpan) -> Bool {
        let end = bytes.count
        var at = 0
        while at < end {
            at = asciiEnd(bytes, from: at)
            while at < end, bytes[at] >= 0x80 {
                let length = sequenceLength(bytes, at: at)
                if length == 0 { return false }
                at = at &+ length
            }
        }
        return true
    }

    /// The first byte that is not ASCII, or the end. The loops keep the loads in bounds; a second
    /// check would cost a third more.
    @inline(__always)
    static func asciiEnd(_ bytes: RawSpan, from start: Int) -> Int {
        checkIndex(start, count: bytes.count)
        var at = start
        while at &+ 16 <= bytes.count {
            let block = unsafe bytes.unsafeLoadUnaligned(
                fromUncheckedByteOffset: at, as: SIMD16<UInt8>.self)
            if !block.isUnmarked { return at &+ block.firstMarked }
            at &+= 16
        }
        while at < bytes.count,
            unsafe bytes.unsafeLoad(fromUncheckedByteOffset: at, as: UInt8.self) < 0x80
        { at &+= 1 }
        return at
    }

    /// The length of the well-formed sequence of two to four bytes that starts at `at`; 0 when
    /// there is none.
    @inline(__always)
    static func sequenceLength(_ bytes: RawSpan, at: Int) -> Int {
        let left = bytes.count &- at
        let first = bytes[at]
        if first < 0xC2 || left < 2 { return 0 }
        let second = bytes[at &+ 1]
        if first < 0xE0 { return isContinuation(second) ? 2 : 0 }
        if left < 3 { return 0 }
        let third = bytes[at &+ 2]
        if first < 0xF0 {
            let low: UInt8 = first == 0xE0 ? 0xA0 : 0x80
            let high: UInt8 = first == 0xED ? 0x9F : 0xBF
            return second >= low && second <= high && isContinuation(third) ? 3 : 0
        }
        if first > 0xF4 || left < 4 { return 0 }
        let fourth = bytes[at &+ 3]
        let low: UInt8 = first == 0xF0 ? 0x90 : 0x80
        let high: UInt8 = first == 0xF4 ? 0x8F : 0xBF
        return second >= low && second <= high && isContinuation(third) && isContinuation(fourth)
            ? 4 : 0
    }

    @inline(__always)
    private static func isContinuation(_ byte: UInt8) -> Bool { byte & 0xC0 == 0x80 }
}
