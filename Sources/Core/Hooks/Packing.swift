import Keyspace

/// A stored record begins with the number of its format. Its numbers and lengths are varints.
/// docs/internals/formats.md lists the fields.
private let recordFormat: UInt8 = 1

extension Packer {
    static func forHookRecord() -> Packer {
        var packer = Packer()
        packer.put(recordFormat)
        return packer
    }

    /// Seven bits in each byte, the lowest first.
    mutating func put(varint number: some BinaryInteger) {
        var rest = UInt64(truncatingIfNeeded: number)
        while rest >= 0x80 {
            put(UInt8(truncatingIfNeeded: rest) | 0x80)
            rest >>= 7
        }
        put(UInt8(rest))
    }

    mutating func put(field: [UInt8]) {
        put(varint: field.count)
        bytes += field
    }

    mutating func put(offset: LogOffset) {
        put(varint: offset.stamp.rawValue)
        put(varint: offset.ordinal)
    }
}

extension Unpacker {
    init(hookRecord bytes: [UInt8]) {
        self.init(bytes)
        if read(UInt8.self) != recordFormat { fail() }
    }

    mutating func readVarint<Number: FixedWidthInteger>() -> Number {
        var number: UInt64 = 0
        var shift = 0
        while true {
            let byte = read(UInt8.self)
            number |= UInt64(byte & 0x7F) << shift
            if byte < 0x80 { return isValid ? Number(truncatingIfNeeded: number) : 0 }
            shift += 7
        }
    }

    /// The length of a list, each of whose elements has at least one byte.
    mutating func readVarintCount() -> Int {
        let count: Int = readVarint()
        if !(0...remainingBytes).contains(count) { fail() }
        return isValid ? count : 0
    }

    mutating func readField() -> [UInt8] { readBytes(count: readVarint()) }

    mutating func readOffset() -> LogOffset {
        LogOffset(stamp: Stamp(rawValue: readVarint()), ordinal: readVarint())
    }
}
