/// Whether bytes are UTF-8, by the table of RFC 3629 §4: no overlong forms, no surrogates, nothing
/// above U+10FFFF.
///
/// HTTP and streams show a value as a JSON string if it is valid UTF-8, and as base64 otherwise. So
/// this check runs on every read of a byte value. Text is mostly ASCII, which is skipped 16 bytes
/// at a time.
public enum UTF8Text {
    public static func isValid(_ bytes: UnsafeRawBufferPointer) -> Bool {
        guard let base = bytes.baseAddress else { return true }
        let end = bytes.count
        var at = 0
        while at < end {
            while at &+ 16 <= end {
                let block = unsafe (base + at).loadUnaligned(as: SIMD16<UInt8>.self)
                if !block.isUnmarked {
                    at = at &+ block.firstMarked
                    break
                }
                at = at &+ 16
            }
            while at < end, unsafe base.load(fromByteOffset: at, as: UInt8.self) < 0x80 {
                at = at &+ 1
            }
            while at < end, unsafe base.load(fromByteOffset: at, as: UInt8.self) >= 0x80 {
                let length = unsafe sequenceLength(base, at, end)
                if length == 0 { return false }
                at = at &+ length
            }
        }
        return true
    }

    /// The length of the well-formed sequence of two to four bytes that starts at `at`; 0 when
    /// there is none.
    @inline(__always)
    static func sequenceLength(_ base: UnsafeRawPointer, _ at: Int, _ end: Int) -> Int {
        let left = end &- at
        let first = unsafe base.load(fromByteOffset: at, as: UInt8.self)
        if first < 0xC2 || left < 2 { return 0 }
        let second = unsafe base.load(fromByteOffset: at &+ 1, as: UInt8.self)
        if first < 0xE0 { return isContinuation(second) ? 2 : 0 }
        if left < 3 { return 0 }
        let third = unsafe base.load(fromByteOffset: at &+ 2, as: UInt8.self)
        if first < 0xF0 {
            let low: UInt8 = first == 0xE0 ? 0xA0 : 0x80
            let high: UInt8 = first == 0xED ? 0x9F : 0xBF
            return second >= low && second <= high && isContinuation(third) ? 3 : 0
        }
        if first > 0xF4 || left < 4 { return 0 }
        let fourth = unsafe base.load(fromByteOffset: at &+ 3, as: UInt8.self)
        let low: UInt8 = first == 0xF0 ? 0x90 : 0x80
        let high: UInt8 = first == 0xF4 ? 0x8F : 0xBF
        return second >= low && second <= high && isContinuation(third) && isContinuation(fourth)
            ? 4 : 0
    }

    @inline(__always)
    private static func isContinuation(_ byte: UInt8) -> Bool { byte & 0xC0 == 0x80 }
}
