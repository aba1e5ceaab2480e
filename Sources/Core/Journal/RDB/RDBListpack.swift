/// Builds a listpack. `RDBPacked` reads one.
struct RDBListpack {
    private(set) var bytes = [UInt8](repeating: 0, count: RDBListpack.headerCount)
    private(set) var count = 0

    private static let headerCount = 6
    /// A listpack with more elements does not say how many.
    static let countMax = 0xFFFE

    mutating func add(_ text: [UInt8]) {
        if let number = RDBWriter.parseCanonicalInteger(text, digitsMax: 19) { return add(number) }
        let start = bytes.count
        Self.encode(text, into: &bytes)
        endElement(from: start)
    }

    mutating func add(_ number: Int64) {
        let start = bytes.count
        Self.encode(number, into: &bytes)
        endElement(from: start)
    }

    /// Returns the listpack, and begins another.
    mutating func finish() -> [UInt8] {
        bytes.append(0xFF)
        for index in 0..<4 { bytes[index] = UInt8(truncatingIfNeeded: bytes.count >> (8 * index)) }
        let stored = min(count, Self.countMax + 1)
        bytes[4] = UInt8(truncatingIfNeeded: stored)
        bytes[5] = UInt8(stored >> 8)
        defer { self = RDBListpack() }
        return bytes
    }

    private mutating func endElement(from start: Int) {
        let length = bytes.count - start
        Self.encodeBackLength(length, into: &bytes)
        count += 1
    }

    private static func encode(_ number: Int64, into out: inout [UInt8]) {
        let width: Int
        switch number {
        case 0...127:
            out.append(UInt8(number))
            return
        case -4096...4095:
            out.append(0xC0 | UInt8(number >> 8 & 0x1F))
            out.append(UInt8(truncatingIfNeeded: number))
            return
        case -(1 << 15)..<1 << 15: (width, _) = (2, out.append(0xF1))
        case -(1 << 23)..<1 << 23: (width, _) = (3, out.append(0xF2))
        case -(1 << 31)..<1 << 31: (width, _) = (4, out.append(0xF3))
        default: (width, _) = (8, out.append(0xF4))
        }
        for index in 0..<width { out.append(UInt8(truncatingIfNeeded: number >> (8 * index))) }
    }

    private static func encode(_ text: [UInt8], into out: inout [UInt8]) {
        switch text.count {
        case ..<64: out.append(0x80 | UInt8(text.count))
        case ..<4096:
            out.append(0xE0 | UInt8(text.count >> 8))
            out.append(UInt8(truncatingIfNeeded: text.count))
        default:
            out.append(0xF0)
            for index in 0..<4 { out.append(UInt8(truncatingIfNeeded: text.count >> (8 * index))) }
        }
        out.append(contentsOf: text)
    }

    private static func encodeBackLength(_ length: Int, into out: inout [UInt8]) {
        let count = RDBPacked.backLengthBytes(length)
        for index in 0..<count {
            let seven = UInt8(length >> (7 * (count - 1 - index)) & 0x7F)
            out.append(index == 0 ? seven : seven | 0x80)
        }
    }
}
