/// Decodes ziplists and listpacks, Redis' two compact encodings of small collections.
///
/// Both are dumps of memory, so every length in them is distrusted: it must stay in bounds, and
/// redundant fields must agree. A nil result means damage.
enum RDBPacked {
    /// Receives each element. Returns false if it exceeds the size limit.
    typealias ElementVisitor = (consuming [UInt8]) -> Bool

    enum Verdict { case whole, damaged, tooLong }

    // MARK: Listpack

    private static let listpackHeaderCount = 6
    private static let ziplistHeaderCount = 10
    private static let terminator: UInt8 = 0xFF
    /// Marks a count that did not fit into two bytes. The reader must count the elements itself.
    private static let countUnknown = 0xFFFF

    static func decodeListpack(_ bytes: [UInt8], _ visit: ElementVisitor) -> Verdict {
        guard bytes.count > listpackHeaderCount,
            readUnsigned(bytes, at: 0, width: 4) == UInt64(bytes.count),
            bytes[bytes.count - 1] == terminator
        else { return .damaged }
        let counted = Int(readUnsigned(bytes, at: 4, width: 2))
        let end = bytes.count - 1
        var at = listpackHeaderCount
        var count = 0
        while at < end {
            guard let entry = listpackEntry(in: bytes, at: at, end: end) else { return .damaged }
            let backAt = at + entry.head + entry.body
            let back = backLengthBytes(entry.head + entry.body)
            guard backAt + back <= end,
                hasBackLength(in: bytes, at: backAt, equalTo: entry.head + entry.body)
            else { return .damaged }
            let element =
                if let number = entry.number { Array(String(number).utf8) } else {
                    Array(bytes[at + entry.head..<backAt])
                }
            guard visit(element) else { return .tooLong }
            at = backAt + back
            count += 1
        }
        return counted == countUnknown || counted == count ? .whole : .damaged
    }

    /// The lengths of an entry's header and body, and its value if it is a number.
    private typealias Entry = (head: Int, body: Int, number: Int64?)

    private static func listpackEntry(in bytes: [UInt8], at: Int, end: Int) -> Entry? {
        let code = bytes[at]
        let entry: Entry
        if code & 0x80 == 0 { return (1, 0, Int64(code)) }
        if code & 0xC0 == 0x80 {
            entry = (1, Int(code & 0x3F), nil)
        } else if code & 0xE0 == 0xC0 {
            guard at + 1 < end else { return nil }
            let value = Int64(code & 0x1F) << 8 | Int64(bytes[at + 1])
            return (2, 0, value >= 1 << 12 ? value - 1 << 13 : value)
        } else if code & 0xF0 == 0xE0 {
            guard at + 1 < end else { return nil }
            entry = (2, Int(code & 0x0F) << 8 | Int(bytes[at + 1]), nil)
        } else if code == 0xF0 {
            guard at + 5 <= end else { return nil }
            entry = (5, Int(readUnsigned(bytes, at: at + 1, width: 4)), nil)
        } else {
            let width =
                switch code {
                case 0xF1: 2
                case 0xF2: 3
                case 0xF3: 4
                case 0xF4: 8
                default: end
                }
            guard at + 1 + width <= end else { return nil }
            return (1, width, readSigned(bytes, at: at + 1, width: width))
        }
        guard at + entry.head + entry.body <= end else { return nil }
        return entry
    }

    /// Each entry is followed by its length, so that the listpack can be walked backwards: seven
    /// bits a byte, the highest first, all but the first byte marked.
    static func backLengthBytes(_ length: Int) -> Int {
        switch length {
        case ...127: 1
        case ...16_382: 2
        case ...2_097_150: 3
        case ...268_435_454: 4
        default: 5
        }
    }

    private static func hasBackLength(in bytes: [UInt8], at: Int, equalTo length: Int) -> Bool {
        let count = backLengthBytes(length)
        for index in 0..<count {
            let seven = UInt8(length >> (7 * (count - 1 - index)) & 0x7F)
            guard bytes[at + index] == (index == 0 ? seven : seven | 0x80) else { return false }
        }
        return true
    }

    // MARK: Intset

    static func decodeIntset(_ bytes: [UInt8], _ visit: ElementVisitor) -> Verdict {
        guard bytes.count >= 8 else { return .damaged }
        let width = Int(readUnsigned(bytes, at: 0, width: 4))
        let count = Int(readUnsigned(bytes, at: 4, width: 4))
        guard [2, 4, 8].contains(width), bytes.count == 8 + width * count else { return .damaged }
        for index in 0..<count {
            let number = readSigned(bytes, at: 8 + index * width, width: width)
            guard visit(Array(String(number).utf8)) else { return .tooLong }
        }
        return .whole
    }

    // MARK: Ziplist

    static func decodeZiplist(_ bytes: [UInt8], _ visit: ElementVisitor) -> Verdict {
        guard bytes.count > ziplistHeaderCount,
            readUnsigned(bytes, at: 0, width: 4) == UInt64(bytes.count),
            bytes[bytes.count - 1] == terminator
        else { return .damaged }
        let tail = Int(readUnsigned(bytes, at: 4, width: 4))
        let counted = Int(readUnsigned(bytes, at: 8, width: 2))
        let end = bytes.count - 1
        var at = ziplistHeaderCount
        var before = 0
        var count = 0
        var last = ziplistHeaderCount
        while at < end {
            last = at
            var head = 1
            var stored = Int(bytes[at])
            if stored >= 0xFE {
                guard stored == 0xFE, at + 5 <= end else { return .damaged }
                stored = Int(readUnsigned(bytes, at: at + 1, width: 4))
                head = 5
            }
            guard stored == before, at + head < end,
                let entry = ziplistEntry(in: bytes, at: at + head, end: end)
            else { return .damaged }
            let bodyAt = at + head + entry.head
            let element =
                if let number = entry.number { Array(String(number).utf8) } else {
                    Array(bytes[bodyAt..<bodyAt + entry.body])
                }
            guard visit(element) else { return .tooLong }
            before = bodyAt + entry.body - at
            at += before
            count += 1
        }
        guard tail == last else { return .damaged }
        return counted == countUnknown || counted == count ? .whole : .damaged
    }

    private static func ziplistEntry(in bytes: [UInt8], at: Int, end: Int) -> Entry? {
        let code = bytes[at]
        let entry: Entry
        switch code >> 6 {
        case 0: entry = (1, Int(code & 0x3F), nil)
        case 1:
            guard at + 1 < end else { return nil }
            entry = (2, Int(code & 0x3F) << 8 | Int(bytes[at + 1]), nil)
        case 2:
            guard code == 0x80, at + 5 <= end else { return nil }
            entry = (
                5,
                Int(
                    UInt32(truncatingIfNeeded: readUnsigned(bytes, at: at + 1, width: 4))
                        .byteSwapped), nil
            )
        default:
            if code >= 0xF1, code <= 0xFD { return (1, 0, Int64(code & 0x0F) - 1) }
            let width =
                switch code {
                case 0xFE: 1
                case 0xC0: 2
                case 0xF0: 3
                case 0xD0: 4
                case 0xE0: 8
                default: end
                }
            guard at + 1 + width <= end else { return nil }
            return (1, width, readSigned(bytes, at: at + 1, width: width))
        }
        guard at + entry.head + entry.body <= end else { return nil }
        return entry
    }

    // MARK: Numbers

    static func readUnsigned(_ bytes: [UInt8], at: Int, width: Int) -> UInt64 {
        var value: UInt64 = 0
        for index in 0..<width { value |= UInt64(bytes[at + index]) << UInt64(8 * index) }
        return value
    }

    private static func readSigned(_ bytes: [UInt8], at: Int, width: Int) -> Int64 {
        let unused = UInt64(64 - 8 * width)
        return Int64(bitPattern: readUnsigned(bytes, at: at, width: width) << unused)
            >> Int64(unused)
    }
}
