import Keyspace

/// Writes the value of a stored record: the number of its format, then numbers and byte strings.
/// docs/internals/formats.md lists the fields.
struct Packer {
    static let format: UInt8 = 1

    private(set) var bytes = [format]

    /// Seven bits in each byte, the lowest first.
    mutating func add(_ number: some BinaryInteger) {
        var rest = UInt64(truncatingIfNeeded: number)
        while rest >= 0x80 {
            bytes.append(UInt8(truncatingIfNeeded: rest) | 0x80)
            rest >>= 7
        }
        bytes.append(UInt8(rest))
    }

    mutating func add(_ flag: Bool) { add(flag ? 1 : 0) }

    mutating func add(_ text: [UInt8]) {
        add(text.count)
        bytes += text
    }

    mutating func add(_ offset: LogOffset) {
        add(offset.stamp.rawValue)
        add(offset.ordinal)
    }
}

/// Reads what `Packer` wrote. After a mistake every field is zero or empty, and `isValid` is false.
struct Unpacker {
    private var rest: ArraySlice<UInt8>
    private(set) var isValid: Bool

    init(_ bytes: [UInt8]) {
        isValid = bytes.first == Packer.format
        rest = isValid ? bytes.dropFirst() : []
    }

    mutating func number<Number: FixedWidthInteger>() -> Number {
        var (number, shift): (UInt64, UInt64) = (0, 0)
        while let byte = rest.popFirst() {
            number |= UInt64(byte & 0x7F) << shift
            if byte < 0x80 { return Number(truncatingIfNeeded: number) }
            shift += 7
        }
        isValid = false
        return 0
    }

    var isAtEnd: Bool { rest.isEmpty }

    mutating func flag() -> Bool { number() as UInt8 != 0 }

    /// The length of a list, each of whose elements has at least one byte.
    mutating func count() -> Int {
        let count: Int = number()
        if (0...rest.count).contains(count) { return count }
        rest = []
        isValid = false
        return 0
    }

    mutating func text() -> [UInt8] {
        let count = count()
        defer { rest = rest.dropFirst(count) }
        return Array(rest.prefix(count))
    }

    mutating func offset() -> LogOffset {
        var offset = LogOffset.zero
        offset.stamp = Stamp(rawValue: number())
        offset.ordinal = number()
        return offset
    }
}
