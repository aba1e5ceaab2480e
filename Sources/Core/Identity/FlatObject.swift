import Safety

/// Walks one flat JSON object, the only JSON a token of ours holds: strings of plain printable
/// ASCII without escapes, and whole numbers.
///
/// Everything else JSON allows (nesting, escapes, fractions, exponents, literals, bytes over 0x7e)
/// is malformed here. We are the only issuer and write none of it. Refusing it avoids ambiguity.
struct FlatObject: ~Escapable {
    enum Value: Equatable {
        case text(Range<Int>)
        case number(UInt64)
    }

    enum Step: Equatable {
        case field(name: Range<Int>, Value)
        case end
        case malformed
    }

    /// Fifteen digits stay below 2^53, so every JSON parser reads the same number.
    static let digitsMax = 15

    private let bytes: RawSpan
    private var at = 0
    private var begun = false

    @_lifetime(copy bytes)
    init(_ bytes: RawSpan) { self.bytes = bytes }

    /// The next field. Do not call it again after the end, or after malformed input.
    mutating func next() -> Step {
        skipSpace()
        if !begun {
            guard consume(UInt8(ascii: "{")) else { return .malformed }
            begun = true
            skipSpace()
            if consume(UInt8(ascii: "}")) { return finishObject() }
        } else {
            if consume(UInt8(ascii: "}")) { return finishObject() }
            guard consume(UInt8(ascii: ",")) else { return .malformed }
            skipSpace()
        }
        guard let name = readString() else { return .malformed }
        skipSpace()
        guard consume(UInt8(ascii: ":")) else { return .malformed }
        skipSpace()
        if let text = readString() { return .field(name: name, .text(text)) }
        if let number = readNumber() { return .field(name: name, .number(number)) }
        return .malformed
    }

    private mutating func finishObject() -> Step {
        skipSpace()
        return at == bytes.byteCount ? .end : .malformed
    }

    private mutating func consume(_ byte: UInt8) -> Bool {
        guard at < bytes.byteCount, bytes[at] == byte else { return false }
        at += 1
        return true
    }

    private mutating func skipSpace() {
        while at < bytes.byteCount {
            switch bytes[at] {
            case 0x20, 0x09, 0x0a, 0x0d: at += 1
            default: return
            }
        }
    }

    private mutating func readString() -> Range<Int>? {
        guard at < bytes.byteCount, bytes[at] == UInt8(ascii: "\"") else { return nil }
        let start = at + 1
        var end = start
        while end < bytes.byteCount {
            switch bytes[end] {
            case UInt8(ascii: "\""):
                at = end + 1
                return start..<end
            case UInt8(ascii: "\\"), 0..<0x20, 0x7f...: return nil
            default: end += 1
            }
        }
        return nil
    }

    private mutating func readNumber() -> UInt64? {
        let start = at
        var value: UInt64 = 0
        while at < bytes.byteCount, at - start <= Self.digitsMax {
            let digit = bytes[at] &- UInt8(ascii: "0")
            guard digit < 10 else { break }
            value = value * 10 + UInt64(digit)
            at += 1
        }
        let count = at - start
        guard count > 0, count <= Self.digitsMax else { return nil }
        return count > 1 && bytes[start] == UInt8(ascii: "0") ? nil : value
    }
}
