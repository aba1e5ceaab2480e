import CBytes
import Safety

/// Loads and searches over bytes that a peer sent.
///
/// The scans check sixteen lanes at a time, because only delimiters and invalid bytes matter in a
/// head. Each scan returns the index of the first such byte, or `end` if there is none. No scan
/// reads at or past `end`.

#if _endian(big)
#error("words are compared in little-endian order")
#endif

extension RawSpan {
    /// Loads one byte. Every build has its assertions on, so these loads check their bounds.
    @inlinable @inline(__always)
    func byte(_ index: Int) -> UInt8 {
        assert(index >= 0 && index < byteCount)
        return unsafe unsafeLoad(fromUncheckedByteOffset: index, as: UInt8.self)
    }

    @inline(__always)
    func uint16(at index: Int) -> UInt16 {
        assert(index >= 0 && index + 2 <= byteCount)
        return unsafe unsafeLoadUnaligned(fromUncheckedByteOffset: index, as: UInt16.self)
    }

    @inline(__always)
    func uint32(at index: Int) -> UInt32 {
        assert(index >= 0 && index + 4 <= byteCount)
        return unsafe unsafeLoadUnaligned(fromUncheckedByteOffset: index, as: UInt32.self)
    }

    @inline(__always)
    func uint64(at index: Int) -> UInt64 {
        assert(index >= 0 && index + 8 <= byteCount)
        return unsafe unsafeLoadUnaligned(fromUncheckedByteOffset: index, as: UInt64.self)
    }

    @inline(__always)
    func simd16(at index: Int) -> SIMD16<UInt8> {
        checkIndex(index, count: max(0, byteCount &- 15))
        return unsafe unsafeLoadUnaligned(fromUncheckedByteOffset: index, as: SIMD16<UInt8>.self)
    }
}

/// Sixteen bytes at once. A lane is *marked* if its top bit is set.
///
/// Swift 6.3 compiles `.<` and `.==` on lanes to a loop over them (60 times the instructions), so
/// the comparisons come from C, or are sums: `x >= n` for seven bits is the top bit of
/// `x + (128 - n)`, and the eighth bit is added by the caller.
extension SIMD16<UInt8> {
    /// Marks the lanes that equal `byte`.
    @inline(__always)
    func marking(equalTo byte: UInt8) -> SIMD16<UInt8> { nt_lanes_equal(self, byte) }

    /// Marks the lanes that are less than `bound`, and those that are not ASCII.
    @inline(__always)
    func marking(nonASCIIOrBelow bound: Int8) -> SIMD16<UInt8> { nt_lanes_less(self, bound) }

    /// Marks the lanes that a JSON string must escape, and those that are not ASCII.
    @inline(__always)
    var stringStops: SIMD16<UInt8> {
        // Flipping this bit swaps the quote and the space, so the quote follows the controls.
        (self ^ 0x02).marking(nonASCIIOrBelow: 0x21) | marking(equalTo: 0x5C)
    }

    /// Marks a control, a space, DEL, `#`, `?` and the lanes that are not ASCII.
    @inline(__always)
    var targetStops: SIMD16<UInt8> {
        marking(nonASCIIOrBelow: 0x21) | marking(equalTo: 0x7F) | marking(equalTo: 0x23)
            | marking(equalTo: 0x3F)
    }

    /// The lower seven bits are not less than `bound`.
    @inline(__always)
    func markingLow7Bits(atLeast bound: UInt8) -> SIMD16<UInt8> { (self & 0x7F) &+ (128 &- bound) }

    /// The lower seven bits differ from those of `byte`.
    @inline(__always)
    func markingLow7Bits(notEqualTo byte: UInt8) -> SIMD16<UInt8> {
        (self ^ byte).markingLow7Bits(atLeast: 1)
    }

    @inline(__always)
    var isUnmarked: Bool { nt_top_bits(self) == 0 }

    /// The first marked lane among the last `count`, counted from the first of these; or `count`.
    @inline(__always)
    func firstMarkedLane(inLast count: Int) -> Int {
        ((UInt32(nt_top_bits(self)) | 1 << 16) &>> (16 &- count)).trailingZeroBitCount
    }

    /// The first marked lane, or 16.
    @inline(__always)
    var firstMarked: Int { nt_top_bits(self).trailingZeroBitCount }
}

/// A set of ASCII characters in 128 bits. A lookup costs a shift and reads no table.
struct ASCIISet: Sendable, BitwiseCopyable {
    private let low: UInt64
    private let high: UInt64

    @inline(__always)
    init(low: UInt64, high: UInt64) {
        self.low = low
        self.high = high
    }

    @inline(__always)
    func contains(_ byte: UInt8) -> Bool {
        let bits = byte < 64 ? low : high
        return byte < 128 && (bits &>> UInt64(byte & 63)) & 1 != 0
    }

    /// RFC 9110 5.6.2 `tchar`: `!#$%&'*+-.^_`|~`, digits and letters.
    @inline(__always)
    static var token: ASCIISet {
        ASCIISet(low: 0x03FF_6CFA_0000_0000, high: 0x57FF_FFFF_C7FF_FFFE)
    }

    /// RFC 3986 `unreserved` and `sub-delims`: the characters of a registered name, besides `%XX`.
    @inline(__always)
    static var registeredName: ASCIISet {
        ASCIISet(low: 0x2BFF_7FD2_0000_0000, high: 0x47FF_FFFE_87FF_FFFE)
    }

    /// RFC 3986 `unreserved`.
    @inline(__always)
    static var unreserved: ASCIISet {
        ASCIISet(low: 0x03FF_6000_0000_0000, high: 0x47FF_FFFE_87FF_FFFE)
    }
}

enum ByteScan {
    /// The first byte that can't be part of a token.
    @inline(__always)
    static func tokenEnd(_ bytes: RawSpan, from start: Int, to end: Int) -> Int {
        var index = start
        while index &+ 16 <= end {
            let lanes = bytes.simd16(at: index)
            let folded = lanes | 0x20
            let letter =
                folded.markingLow7Bits(atLeast: 0x61) & ~folded.markingLow7Bits(atLeast: 0x7B)
            // Case folding turns CR into a dash, so compare the dash with the unfolded bytes.
            let other = ((~letter & lanes.markingLow7Bits(notEqualTo: 0x2D)) | lanes).firstMarked
            index &+= other
            if other < 16 {
                if !ASCIISet.token.contains(bytes.byte(index)) { return index }
                index &+= 1
            }
        }
        while index < end, ASCIISet.token.contains(bytes.byte(index)) { index &+= 1 }
        return index
    }

    /// The first byte that can't be part of a field value: a control other than HTAB.
    @inline(__always)
    static func fieldValueEnd(_ bytes: RawSpan, from start: Int, to end: Int) -> Int {
        var index = start
        while index &+ 16 <= end {
            let lanes = bytes.simd16(at: index)
            let controls =
                (lanes.marking(nonASCIIOrBelow: 0x20) & ~lanes) | lanes.marking(equalTo: 0x7F)
            if controls.isUnmarked {
                index &+= 16
                continue
            }
            index &+= controls.firstMarked
            if bytes.byte(index) != 0x09 { return index }
            index &+= 1
        }
        while index < end, isFieldValueByte(bytes.byte(index)) { index &+= 1 }
        return index
    }

    /// The first byte that ends a request target, is invalid in it, or begins its query: a control,
    /// a space, DEL, `#`, `?` or a byte beyond ASCII.
    @inline(__always)
    static func targetEnd(_ bytes: RawSpan, from start: Int, to end: Int) -> Int {
        var index = start
        while index &+ 16 <= end {
            let stops = bytes.simd16(at: index).targetStops
            if !stops.isUnmarked { return index &+ stops.firstMarked }
            index &+= 16
        }
        while index < end {
            let byte = bytes.byte(index)
            if byte < 0x21 || byte >= 0x7F || byte == 0x23 || byte == 0x3F { return index }
            index &+= 1
        }
        return index
    }

    /// The end of a path that needs no decoding. The scan stops at `%`, and at every byte that
    /// `targetEnd` stops at.
    @inline(__always)
    static func plainPathEnd(_ bytes: RawSpan, from start: Int, to end: Int) -> Int {
        var index = start
        while index &+ 16 <= end {
            let lanes = bytes.simd16(at: index)
            let stops = lanes.targetStops | lanes.marking(equalTo: 0x25)
            if !stops.isUnmarked { return index &+ stops.firstMarked }
            index &+= 16
        }
        while index < end {
            let byte = bytes.byte(index)
            if byte < 0x21 || byte >= 0x7F || byte == 0x23 || byte == 0x3F || byte == 0x25 {
                return index
            }
            index &+= 1
        }
        return index
    }

    /// The first byte that is neither letter, digit, dot nor dash: where a plain host name ends.
    @inline(__always)
    static func plainHostEnd(_ bytes: RawSpan, from start: Int, to end: Int) -> Int {
        var index = start
        while index &+ 16 <= end {
            let lanes = bytes.simd16(at: index)
            let folded = lanes | 0x20
            let letter =
                folded.markingLow7Bits(atLeast: 0x61) & ~folded.markingLow7Bits(atLeast: 0x7B)
            // 0x2D up to 0x39 is dash, dot, slash and the digits.
            let digit = lanes.markingLow7Bits(atLeast: 0x2D) & ~lanes.markingLow7Bits(atLeast: 0x3A)
            let plain = letter | (digit & lanes.markingLow7Bits(notEqualTo: 0x2F))
            let other = (~plain | lanes).firstMarked
            index &+= other
            if other < 16 { return index }
        }
        while index < end {
            let byte = bytes.byte(index)
            let letter = (byte | 0x20) &- 0x61 < 26
            guard letter || (byte &- 0x2D < 13 && byte != 0x2F) else { return index }
            index &+= 1
        }
        return index
    }

    /// The first byte that is no digit.
    @inline(__always)
    static func digitsEnd(_ bytes: RawSpan, from start: Int, to end: Int) -> Int {
        var index = start
        while index &+ 8 <= end {
            let word = bytes.uint64(at: index)
            // Marks bytes below 0x30 and above 0x39 in their top bits. The sums cannot carry
            // between bytes.
            let seven = word & 0x7F7F_7F7F_7F7F_7F7F
            let below = ~(seven &+ 0x5050_5050_5050_5050)
            let above = seven &+ 0x4646_4646_4646_4646
            let others = (below | above | word) & 0x8080_8080_8080_8080
            if others != 0 { return index &+ others.trailingZeroBitCount &>> 3 }
            index &+= 8
        }
        while index < end, isDigit(bytes.byte(index)) { index &+= 1 }
        return index
    }

    /// The first occurrence of either of two ASCII bytes.
    @inline(__always)
    static func firstIndex(
        of one: UInt8, or other: UInt8, in bytes: RawSpan, from start: Int, to end: Int
    ) -> Int {
        var index = start
        while index &+ 16 <= end {
            let lanes = bytes.simd16(at: index)
            let found = lanes.marking(equalTo: one) | lanes.marking(equalTo: other)
            if !found.isUnmarked { return index &+ found.firstMarked }
            index &+= 16
        }
        while index < end, bytes.byte(index) != one, bytes.byte(index) != other { index &+= 1 }
        return index
    }

    /// RFC 9110 5.5: HTAB, SP, visible characters and the bytes from 0x80 on.
    @inline(__always)
    static func isFieldValueByte(_ byte: UInt8) -> Bool {
        byte >= 0x20 && byte != 0x7F || byte == 0x09
    }

    @inline(__always)
    static func isBlank(_ byte: UInt8) -> Bool { byte == 0x20 || byte == 0x09 }

    @inline(__always)
    static func isDigit(_ byte: UInt8) -> Bool { byte &- 0x30 < 10 }

    /// The value of a hexadecimal digit, or 255.
    @inline(__always)
    static func hexValue(_ byte: UInt8) -> UInt8 {
        let digit = byte &- 0x30
        if digit < 10 { return digit }
        let letter = (byte | 0x20) &- 0x61
        return letter < 6 && byte >= 0x41 ? letter &+ 10 : 255
    }
}

extension UInt8 {
    /// The value of this character as a hexadecimal digit.
    public var hexDigit: UInt8? {
        let value = ByteScan.hexValue(self)
        return value < 16 ? value : nil
    }
}
