import Safety

/// An integer field within a string, as BITFIELD reads and writes it: highest bit first.
public struct BitField: Equatable, Sendable {
    public enum Overflow: Sendable { case wrap, saturate, fail }

    public var bits: Int
    public var isSigned: Bool

    /// `i16`, `u8`; at most 64 bits with a sign, 63 without.
    public init?(_ text: RawSpan) {
        guard text.count > 1 else { return nil }
        let first = text[0]
        guard first == UInt8(ascii: "i") || first == UInt8(ascii: "u") else { return nil }
        isSigned = first == UInt8(ascii: "i")
        guard
            let bits = RESPNumber.parseInteger(text.extracting(1...)),
            bits >= 1, bits <= (isSigned ? 64 : 63)
        else { return nil }
        self.bits = Int(bits)
    }

    private var mask: UInt64 { bits == 64 ? .max : 1 << UInt64(bits) - 1 }

    /// Interprets the lowest bits of a word as this integer type.
    private func integer(fromLowBitsOf word: UInt64) -> Int64 {
        let low = word & mask
        guard isSigned, low >> UInt64(bits - 1) == 1 else { return Int64(bitPattern: low) }
        return Int64(bitPattern: low | ~mask)
    }

    /// Reads the number at a bit offset. Bits past the end of the text read as zero.
    public func read(_ text: some RandomAccessCollection<UInt8>, at bit: Int) -> Int64 {
        var word: UInt64 = 0
        let count = text.count
        for index in bit..<(bit + bits) {
            let byte = index >> 3
            let value = byte < count ? text[text.index(text.startIndex, offsetBy: byte)] : 0
            word = word << 1 | UInt64(value >> UInt8(7 - index & 7) & 1)
        }
        return integer(fromLowBitsOf: word)
    }

    /// Writes a number at a bit offset. The text must be long enough.
    public func write(_ value: Int64, to text: inout [UInt8], at bit: Int) {
        for index in 0..<bits {
            let isOn = UInt64(bitPattern: value) >> UInt64(bits - 1 - index) & 1 == 1
            let at = bit + index
            let mark = UInt8(0x80) >> UInt8(at & 7)
            if isOn { text[at >> 3] |= mark } else { text[at >> 3] &= ~mark }
        }
    }

    /// Adds an increment. nil means that the sum overflows and must not be stored.
    public func sum(_ value: Int64, _ increment: Int64, overflow: Overflow) -> Int64? {
        let maximum = isSigned ? Int64(bitPattern: mask >> 1) : Int64(bitPattern: mask)
        let minimum = isSigned ? -maximum - 1 : 0
        let (sum, isOver) = value.addingReportingOverflow(increment)
        if !isOver, sum <= maximum, sum >= minimum { return sum }
        switch overflow {
        case .wrap: return integer(fromLowBitsOf: UInt64(bitPattern: sum))
        case .saturate:
            let isTooHigh = isOver ? increment > 0 : sum > maximum
            return isTooHigh ? maximum : minimum
        case .fail: return nil
        }
    }

    /// Fits a client's value into the field. An unsigned field treats the value as unsigned.
    public func applyingOverflow(to value: Int64, overflow: Overflow) -> Int64? {
        guard !isSigned, value < 0 else { return sum(value, 0, overflow: overflow) }
        // Read as unsigned, a negative value is too large for any field.
        switch overflow {
        case .wrap: return integer(fromLowBitsOf: UInt64(bitPattern: value))
        case .saturate: return Int64(bitPattern: mask)
        case .fail: return nil
        }
    }
}
