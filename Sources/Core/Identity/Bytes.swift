import Safety

extension [UInt8] {
    /// The number of Unicode scalars in UTF-8 text. JSON Schema defines a string's length this way.
    var characterCount: Int { count(where: { $0 & 0xC0 != 0x80 }) }

    mutating func append(ascii text: StaticString) {
        append(bytes: text.bytes)
    }

    mutating func append(decimal number: UInt64) {
        var rest = number
        var digits = InlineArray<20, UInt8>(repeating: 0)
        var first = digits.count
        repeat {
            first -= 1
            digits[first] = UInt8(ascii: "0") + UInt8(truncatingIfNeeded: rest % 10)
            rest /= 10
        } while rest != 0
        for index in first..<digits.count { append(digits[index]) }
    }
}
