/// Reads an RDB file that arrives in chunks of any size, one entry at a time.
///
/// The file is untrusted: each length is checked against the limits before allocating, and
/// redundant fields must agree. Unsupported types are skipped and counted. Memory use is bounded by
/// the longest value that is kept, not by the file.
///
/// ```swift
/// var reader = RDBReader(limits: RDBLimits(valueBytesMax: 8 << 20, keyBytesMax: 1024))
/// reader.feed(window)
/// switch reader.next() {
/// case .entry(let entry): …            // and ask again
/// case .needMore: …                    // feed the next window; without one, finish()
/// case .end: …                         // reader.totals
/// case .damage(let damage): …
/// }
/// ```
///
/// The checksum is at the end of the file, so entries are returned before it is verified. To avoid
/// importing part of a broken file, read the file twice.
public struct RDBReader {
    public enum Step: Equatable, Sendable {
        case needMore
        case entry(RDBEntry)
        case end
        case damage(RDBDamage)
    }

    public private(set) var totals = RDBTotals()
    /// The version of the server that wrote the file, if it says so.
    public private(set) var writtenBy: String?
    /// The version of the format.
    public private(set) var version = 0
    /// The texts of the libraries of functions.
    public private(set) var libraries: [[UInt8]] = []
    private var librariesBytes = 0
    /// The lengths that the compressed strings in skipped records claim to have when unpacked.
    private(set) var skippedUnpackedBytes = 0
    /// How many more types and opcodes may come before the end.
    private var itemsLeft: Int

    /// Whether it is a file of Valkey 9 or later.
    private var isOfValkey = false

    private let limits: RDBLimits
    private var state = State.header

    /// The input. Bytes from `at` on are not consumed yet.
    private var bytes: [UInt8] = []
    private var at = 0
    /// Where in the file `bytes` begins.
    private var base: UInt64 = 0
    /// The checksum covers the bytes up to this offset.
    private var summed = 0
    private var checksum = CRC64()
    /// The number of upcoming bytes to skip.
    private var bytesToSkip: UInt64 = 0
    /// The number of bytes needed before parsing can continue.
    private var bytesNeeded = 1

    private var rows: [Row] = []
    private var item = RDBItem.none
    private var database: UInt64 = 0
    private var expiresAtMs: Int64?
    private var container = RDBFormat.Container.packed
    private var auxName: [UInt8] = []
    /// The record being read.
    private var key: [UInt8] = []
    private var text: [UInt8] = []
    private var elements: [[UInt8]] = []
    /// The scores of a sorted set that encodes them separately from its elements.
    private var scores: [Double] = []
    private var expiriesMs: [Int64] = []
    /// The base time of relative field expiries: a `fieldExpiry` of 1 means this time.
    private var earliestExpiryMs: UInt64 = 1
    private var stream = RDBStreamParts()
    private var listBytes = 0
    private var disposition = Disposition.kept

    private enum State { case header, body, checksum, ended, damaged(RDBDamage) }

    /// Whether the current record is kept, or why it is skipped.
    private enum Disposition { case kept, valueTooLong, keyTooLong, keyEmpty }

    /// A sequence of parts, and how many repetitions remain.
    private struct Row {
        var parts: [RDBPart]
        var next = 0
        var rounds: UInt64
    }

    public init(limits: RDBLimits, itemsMax: Int = .max) {
        self.limits = limits
        itemsLeft = itemsMax
    }

    /// The reader's offset in the file.
    public var offset: UInt64 { base + UInt64(at) }

    // MARK: In and out

    public mutating func feed(_ window: UnsafeRawBufferPointer) {
        updateChecksum()
        if at > 0 {
            bytes.removeSubrange(..<at)
            base += UInt64(at)
            at = 0
            summed = 0
        }
        unsafe bytes.append(contentsOf: window)
    }

    public mutating func feed(_ window: [UInt8]) {
        unsafe window.withUnsafeBytes { unsafe feed($0) }
    }

    /// Parses the next item from the input fed so far.
    public mutating func next() -> Step {
        do throws(RDBDamage) {
            return try parseNext()
        } catch {
            state = .damaged(error)
            return .damage(error)
        }
    }

    /// Signals the end of input. Returns `.end` if the file was complete.
    public mutating func finish() -> Step {
        switch state {
        case .ended: return next()
        case .damaged(let damage): return .damage(damage)
        case .header, .body, .checksum:
            let damage = RDBDamage(
                base + UInt64(bytes.count), "the file ends unexpectedly")
            state = .damaged(damage)
            return .damage(damage)
        }
    }

    // MARK: The file

    private mutating func parseNext() throws(RDBDamage) -> Step {
        while true {
            let left = UInt64(bytes.count - at)
            if bytesToSkip > 0 {
                let piece = min(bytesToSkip, left)
                at += Int(piece)
                bytesToSkip -= piece
                if bytesToSkip > 0 { return .needMore }
                continue
            }
            switch state {
            case .damaged(let damage): return .damage(damage)
            case .ended:
                guard left == 0 else {
                    throw RDBDamage(
                        offset,
                        "there is extra data after the end of the RDB (rewrite an append-only "
                            + "file with an RDB preamble first)")
                }
                return .end
            case .header:
                guard left >= RDBFormat.headerCount else { return .needMore }
                try readHeader()
            case .checksum:
                guard left >= RDBFormat.checksumCount else { return .needMore }
                try readChecksum()
            case .body:
                guard left >= bytesNeeded else { return .needMore }
                guard !rows.isEmpty else {
                    try readOpcode()
                    continue
                }
                if rows[rows.count - 1].next == rows[rows.count - 1].parts.count {
                    if let entry = try finishRepetition() { return .entry(entry) }
                } else if try !readPart() {
                    return .needMore
                }
            }
        }
    }

    private mutating func readHeader() throws(RDBDamage) {
        let head = bytes[at..<at + RDBFormat.headerCount]
        isOfValkey = head.starts(with: RDBFormat.valkeyMagic)
        let magic = isOfValkey ? RDBFormat.valkeyMagic : RDBFormat.magic
        guard head.starts(with: magic) else {
            throw RDBDamage(0, "this is not an RDB file: it begins with neither REDIS nor VALKEY")
        }
        var number = 0
        for byte in head.dropFirst(magic.count) {
            guard byte >= 0x30, byte <= 0x39 else {
                throw RDBDamage(UInt64(magic.count), "the version is not a number")
            }
            number = number * 10 + Int(byte) - 0x30
        }
        let known = isOfValkey ? RDBFormat.valkeyVersions : 1...RDBFormat.versionReadMax
        guard known.contains(number) else {
            throw RDBDamage(
                UInt64(magic.count),
                "version \(number) is not one of \(known.lowerBound) to \(known.upperBound), which "
                    + "this program reads")
        }
        version = number
        at += RDBFormat.headerCount
        state = .body
    }

    private mutating func readOpcode() throws(RDBDamage) {
        let code = bytes[at]
        guard code != RDBFormat.Opcode.end else {
            at += 1
            state = version >= RDBFormat.versionWithChecksum ? .checksum : .ended
            return
        }
        guard itemsLeft > 0 else { throw RDBDamage(offset, "there is extra data after the value") }
        itemsLeft -= 1
        guard let (item, parts) = RDBPart.grammar(after: code, ofValkey: isOfValkey) else {
            throw RDBDamage(offset, "\(code) is not a known type or opcode")
        }
        at += 1
        self.item = item
        rows.append(Row(parts: parts, rounds: 1))
    }

    private mutating func readChecksum() throws(RDBDamage) {
        updateChecksum()
        var stored: UInt64 = 0
        for index in 0..<8 { stored |= UInt64(bytes[at + index]) << UInt64(8 * index) }
        // A server with checksums turned off writes zero.
        guard stored == 0 || stored == checksum.value else {
            throw RDBDamage(
                offset,
                "the checksum does not match: the file is corrupt")
        }
        at += RDBFormat.checksumCount
        summed = at
        state = .ended
    }

    /// Adds the consumed bytes to the checksum.
    private mutating func updateChecksum() {
        guard summed < at else { return }
        checksum.update(bytes, summed..<at)
        summed = at
    }

    // MARK: Rows of parts

    /// At the end of a row, repeats it or returns to the enclosing row. The end of the outermost
    /// row may yield an entry.
    private mutating func finishRepetition() throws(RDBDamage) -> RDBEntry? {
        let last = rows.count - 1
        rows[last].rounds -= 1
        if rows[last].rounds > 0 {
            rows[last].next = 0
            return nil
        }
        rows.removeLast()
        return rows.isEmpty ? try finishItem() : nil
    }

    private mutating func finishItem() throws(RDBDamage) -> RDBEntry? {
        switch item {
        case .none, .function: return nil
        default: break
        }
        defer {
            expiresAtMs = nil
            text = []
            elements = []
            scores = []
            expiriesMs = []
            stream = RDBStreamParts()
            earliestExpiryMs = 1
            listBytes = 0
            disposition = .kept
        }
        switch item {
        case .otherHash: totals.otherHashes += 1
        case .stream(let version) where disposition == .kept:
            return try makeStreamEntry(version: version)
        case .module: totals.modules += 1
        default:
            switch disposition {
            case .valueTooLong: totals.longValues += 1
            case .keyTooLong: totals.longKeys += 1
            case .keyEmpty: totals.emptyKeys += 1
            case .kept where item != .string && elements.isEmpty: totals.emptyLists += 1
            case .kept: return try makeEntry()
            }
        }
        return nil
    }

    private mutating func makeEntry() throws(RDBDamage) -> RDBEntry {
        let value: RDBValue
        switch item {
        case .list:
            totals.lists += 1
            value = .list(elements)
        case .set:
            totals.sets += 1
            value = .set(elements)
        case .hash, .packedExpiringHash:
            if item == .packedExpiringHash { try extractFieldExpiries() }
            totals.hashes += 1
            guard elements.count % 2 == 0 else {
                throw RDBDamage(offset, "a hash ends with a field that has no value")
            }
            guard expiriesMs.allSatisfy({ $0 >= 0 }) else {
                throw RDBDamage(offset, "a field expires before 1970")
            }
            value = .hash(elements, expiriesMs: expiriesMs.contains { $0 != 0 } ? expiriesMs : [])
        case .sortedSet:
            totals.sortedSets += 1
            value = .sortedSet(try scoredMembers())
        default:
            totals.strings += 1
            value = .string(text)
        }
        return RDBEntry(database: database, key: key, value: value, expiresAtMs: expiresAtMs)
    }

    private mutating func makeStreamEntry(version: Int) throws(RDBDamage) -> RDBEntry? {
        do throws(RDBStream.Refusal) {
            let value = RDBValue.stream(try RDBStream(stream, version: version, limits))
            totals.streams += 1
            return RDBEntry(database: database, key: key, value: value, expiresAtMs: expiresAtMs)
        } catch {
            guard error == .tooLong else { throw RDBDamage(offset, "a stream is inconsistent") }
            totals.longValues += 1
            return nil
        }
    }

    private mutating func extractFieldExpiries() throws(RDBDamage) {
        let all = elements
        elements = []
        for index in stride(from: 0, to: all.count, by: 3) {
            guard index + 2 < all.count,
                let expiryMs = RDBWriter.parseCanonicalInteger(all[index + 2], digitsMax: 19)
            else { throw RDBDamage(offset, "a field has no expiry time") }
            elements += all[index...(index + 1)]
            expiriesMs.append(expiryMs)
        }
    }

    private func scoredMembers() throws(RDBDamage) -> [RDBScored] {
        var all: [RDBScored] = []
        if scores.count == elements.count {
            for (member, score) in zip(elements, scores) {
                guard !score.isNaN else { throw RDBDamage(offset, "a score is not a number") }
                all.append(RDBScored(member, score))
            }
            return all
        }
        guard elements.count % 2 == 0 else {
            throw RDBDamage(offset, "a sorted set ends with a member that has no score")
        }
        for index in stride(from: 0, to: elements.count, by: 2) {
            guard let score = Self.parseScore(elements[index + 1]) else {
                throw RDBDamage(offset, "a score is not a number")
            }
            all.append(RDBScored(elements[index], score))
        }
        return all
    }

    private static func parseScore(_ text: [UInt8]) -> Double? {
        guard let score = Double(String(decoding: text, as: UTF8.self)), !score.isNaN
        else { return nil }
        return score
    }

    /// Reads the next part. Returns false and consumes nothing if the part is incomplete.
    private mutating func readPart() throws(RDBDamage) -> Bool {
        let last = rows.count - 1
        switch rows[last].parts[rows[last].next] {
        case .module: return try readModulePart()
        case .times(let parts):
            guard let count = try readLength() else { return false }
            if keepsStream { stream.numbers.append(count) }
            // The row resumes after this part once the nested parts are read.
            rows[last].next += 1
            if count > 0 { rows.append(Row(parts: parts, rounds: count)) }
            return true
        case let part:
            guard try readSimplePart(part) else { return false }
            rows[last].next += 1
            return true
        }
    }

    private mutating func readSimplePart(_ part: RDBPart) throws(RDBDamage) -> Bool {
        switch part {
        case .length:
            guard let number = try readLength() else { return false }
            if keepsStream { stream.numbers.append(number) }
            return true
        case .string where keepsStream:
            // A node holds an entry of the greatest size after others, and its names twice.
            guard let text = try readString(max: limits.valueBytesMax * 3) else { return false }
            appendStreamPart(text.bytes)
            return true
        case .bytes(let count) where keepsStream:
            guard hasInput(bytes: count) else { return false }
            appendStreamPart(Array(bytes[at..<(at + count)]))
            at += count
            return true
        case .string: return try skipString()
        case .bytes(let count):
            bytesToSkip = UInt64(count)
            return true
        case .score: return try readScore()
        case .binaryScore:
            guard let bits = readUnsigned(width: 8) else { return false }
            if disposition == .kept { scores.append(Double(bitPattern: bits)) }
            return true
        case .earliestExpiry:
            guard let bits = readUnsigned(width: 8) else { return false }
            earliestExpiryMs = bits
            return true
        case .fieldExpiry:
            guard let since = try readLength() else { return false }
            let expiryMs = since == 0 ? 0 : Int64(bitPattern: earliestExpiryMs &+ since &- 1)
            if disposition == .kept { expiriesMs.append(expiryMs) }
            return true
        case .binaryFieldExpiry:
            guard let bits = readUnsigned(width: 8) else { return false }
            // In this encoding -1 means no expiry, and 0 means already expired.
            if disposition == .kept {
                expiriesMs.append(bits == .max ? 0 : Int64(bitPattern: max(1, bits)))
            }
            return true
        case .library: return try readLibrary()
        case .database:
            guard let number = try readLength() else { return false }
            database = number
            return true
        case .expiresAtMs:
            guard let bits = readUnsigned(width: 8) else { return false }
            expiresAtMs = Int64(bitPattern: bits)
            return true
        case .expiresAtSeconds:
            guard let bits = readUnsigned(width: 4) else { return false }
            expiresAtMs = Int64(Int32(truncatingIfNeeded: bits)) * 1000
            return true
        case .auxName:
            guard let name = try readString(max: limits.keyBytesMax) else { return false }
            auxName = name.bytes ?? []
            return true
        case .auxValue:
            guard let value = try readString(max: limits.keyBytesMax) else { return false }
            let servers = ["redis-ver": "", "valkey-ver": "valkey-"]
            if let server = servers[String(decoding: auxName, as: UTF8.self)],
                let text = value.bytes
            {
                writtenBy =
                    server
                    + String(decoding: text.prefix { $0 > 0x20 && $0 < 0x7F }, as: UTF8.self)
            }
            return true
        case .key: return try readKey()
        case .value:
            guard disposition == .kept else { return try skipString() }
            guard let value = try readString(max: limits.valueBytesMax) else { return false }
            if let bytes = value.bytes { text = bytes } else { skipRecord(because: .valueTooLong) }
            return true
        case .element: return try readElement()
        case .ziplist: return try readPacked { RDBPacked.decodeZiplist($0, $1) }
        case .listpack: return try readPacked { RDBPacked.decodeListpack($0, $1) }
        case .intset: return try readPacked { RDBPacked.decodeIntset($0, $1) }
        case .container:
            let start = offset
            guard let form = try readLength() else { return false }
            guard form == RDBFormat.Container.plain || form == RDBFormat.Container.packed else {
                throw RDBDamage(start, "a list node has an unknown encoding (\(form))")
            }
            container = form
            return true
        case .node:
            if container == RDBFormat.Container.plain { return try readElement() }
            return try readPacked { RDBPacked.decodeListpack($0, $1) }
        case .times, .module: return false
        }
    }

    /// Reads one opcode of a module value, with its data. The reader repeats this part until the
    /// opcode is zero.
    private mutating func readModulePart() throws(RDBDamage) -> Bool {
        let start = offset
        guard let code = try readLength() else { return false }
        let part: RDBPart
        switch code {
        case 0:
            rows[rows.count - 1].next += 1
            return true
        case 1, 2: part = .length
        case 3: part = .bytes(4)
        case 4: part = .bytes(8)
        case 5: part = .string
        default: throw RDBDamage(start, "a module value has an unknown opcode (\(code))")
        }
        rows.append(Row(parts: [part], rounds: 1))
        return true
    }

    // MARK: Records

    private mutating func skipRecord(because disposition: Disposition) {
        if self.disposition == .kept { self.disposition = disposition }
        elements = []
        scores = []
        text = []
        stream = RDBStreamParts()
    }

    private var keepsStream: Bool {
        if case .stream = item { disposition == .kept } else { false }
    }

    private mutating func appendStreamPart(_ part: [UInt8]?) {
        listBytes += (part?.count ?? 0) + RDBLimits.elementCostBytes
        guard let part, listBytes / 2 <= limits.streamBytesMax else {
            return skipRecord(because: .valueTooLong)
        }
        stream.strings.append(part)
    }

    private mutating func readKey() throws(RDBDamage) -> Bool {
        guard let name = try readString(max: limits.keyBytesMax) else { return false }
        key = name.bytes ?? []
        if name.bytes == nil {
            skipRecord(because: .keyTooLong)
        } else if key.isEmpty {
            skipRecord(because: .keyEmpty)
        }
        return true
    }

    private mutating func readLibrary() throws(RDBDamage) -> Bool {
        let bytesLeft = RDBLimits.librariesBytesMax - librariesBytes
        guard let text = try readString(max: max(0, bytesLeft)) else { return false }
        guard let bytes = text.bytes, bytesLeft > 0 else {
            totals.longValues += 1
            return true
        }
        totals.functions += 1
        librariesBytes += max(bytes.count, RDBLimits.elementCostBytes)
        libraries.append(bytes)
        return true
    }

    private mutating func readElement() throws(RDBDamage) -> Bool {
        guard disposition == .kept else { return try skipString() }
        guard let element = try readString(max: limits.valueBytesMax) else { return false }
        guard let bytes = element.bytes else {
            skipRecord(because: .valueTooLong)
            return true
        }
        listBytes += bytes.count + RDBLimits.elementCostBytes
        if listBytes <= limits.valueBytesMax {
            elements.append(bytes)
        } else {
            skipRecord(because: .valueTooLong)
        }
        return true
    }

    /// Reads a score as length-prefixed decimal text. Lengths 253 to 255 mean NaN and the two
    /// infinities.
    private mutating func readScore() throws(RDBDamage) -> Bool {
        let first = bytes[at]
        guard first < 253 else {
            at += 1
            scores.append(first == 253 ? .nan : first == 254 ? .infinity : -.infinity)
            return true
        }
        let end = at + 1 + Int(first)
        guard end <= bytes.count else { return false }
        guard let score = Self.parseScore(Array(bytes[(at + 1)..<end])) else {
            throw RDBDamage(offset, "a score is not a number")
        }
        at = end
        scores.append(score)
        return true
    }

    private mutating func readPacked(
        _ unpack: ([UInt8], RDBPacked.ElementVisitor) -> RDBPacked.Verdict
    ) throws(RDBDamage) -> Bool {
        guard disposition == .kept else { return try skipString() }
        let start = offset
        // Packing costs a few bytes an element, which the limit does not count.
        guard let packed = try readString(max: limits.valueBytesMax * 2) else { return false }
        guard let bytes = packed.bytes else {
            skipRecord(because: .valueTooLong)
            return true
        }
        var unpacked: [[UInt8]] = []
        var bytesLeft = limits.valueBytesMax - listBytes
        let verdict = unpack(bytes) { element in
            bytesLeft -= element.count + RDBLimits.elementCostBytes
            unpacked.append(element)
            return bytesLeft >= 0
        }
        switch verdict {
        case .damaged: throw RDBDamage(start, "a packed value is inconsistent")
        case .tooLong: skipRecord(because: .valueTooLong)
        case .whole:
            listBytes = limits.valueBytesMax - bytesLeft
            elements.append(contentsOf: unpacked)
        }
        return true
    }
}

// MARK: - Lengths, numbers, strings

extension RDBReader {
    private struct Length {
        var value: UInt64
        var count: Int
        /// The value is not a length: it names the encoding of the string that follows.
        var isForm: Bool
    }

    private enum Form {
        static let int8: UInt64 = 0
        static let int16: UInt64 = 1
        static let int32: UInt64 = 2
        static let compressed: UInt64 = 3
    }

    /// A string. `bytes` is nil if it exceeds the limit.
    private struct Text { var bytes: [UInt8]? }

    private func peekLength(at position: Int) throws(RDBDamage) -> Length? {
        guard position < bytes.count else { return nil }
        let first = bytes[position]
        switch first >> 6 {
        case 0: return Length(value: UInt64(first & 0x3F), count: 1, isForm: false)
        case 1:
            guard position + 2 <= bytes.count else { return nil }
            return Length(
                value: UInt64(first & 0x3F) << 8 | UInt64(bytes[position + 1]), count: 2,
                isForm: false)
        case 2:
            let width =
                switch first {
                case 0x80: 4
                case 0x81: 8
                default:
                    throw RDBDamage(base + UInt64(position), "a length has an unknown encoding")
                }
            guard position + 1 + width <= bytes.count else { return nil }
            var value: UInt64 = 0
            for byte in bytes[position + 1..<position + 1 + width] {
                value = value << 8 | UInt64(byte)
            }
            return Length(value: value, count: 1 + width, isForm: false)
        default: return Length(value: UInt64(first & 0x3F), count: 1, isForm: true)
        }
    }

    private mutating func readLength() throws(RDBDamage) -> UInt64? {
        guard let length = try peekLength(at: at) else { return nil }
        guard !length.isForm else { throw RDBDamage(offset, "a string where a length should be") }
        at += length.count
        return length.value
    }

    private mutating func readUnsigned(width: Int) -> UInt64? {
        guard at + width <= bytes.count else { return nil }
        let value = RDBPacked.readUnsigned(bytes, at: at, width: width)
        at += width
        return value
    }

    private mutating func skipString() throws(RDBDamage) -> Bool {
        guard let head = try peekLength(at: at) else { return false }
        guard head.isForm else {
            at += head.count
            bytesToSkip = head.value
            return true
        }
        if head.value == Form.compressed {
            guard let packed = try peekLength(at: at + 1),
                let whole = try peekLength(at: at + 1 + packed.count)
            else { return false }
            at += 1 + packed.count + whole.count
            skippedUnpackedBytes &+= Int(UInt32(clamping: whole.value))
            bytesToSkip = packed.value
            return true
        }
        bytesToSkip = try integerWidth(head.value)
        at += 1
        return true
    }

    private func integerWidth(_ form: UInt64) throws(RDBDamage) -> UInt64 {
        switch form {
        case Form.int8: 1
        case Form.int16: 2
        case Form.int32: 4
        default: throw RDBDamage(offset, "a string has an unknown encoding (\(form))")
        }
    }

    /// A string of at most `max` bytes; a longer one is skipped. Nil means that more input is
    /// needed.
    private mutating func readString(max limit: Int) throws(RDBDamage) -> Text? {
        guard let head = try peekLength(at: at) else { return nil }
        if head.isForm {
            if head.value == Form.compressed { return try readCompressedString(max: limit) }
            let width = Int(try integerWidth(head.value))
            guard at + 1 + width <= bytes.count else { return nil }
            at += 1
            let bits = readUnsigned(width: width) ?? 0
            let unused = UInt64(64 - 8 * width)
            let number = Int64(bitPattern: bits << unused) >> Int64(unused)
            return Text(bytes: Array(String(number).utf8))
        }
        guard head.value <= UInt64(limit) else {
            at += head.count
            bytesToSkip = head.value
            return Text(bytes: nil)
        }
        guard hasInput(bytes: head.count + Int(head.value)) else { return nil }
        let start = at + head.count
        at = start + Int(head.value)
        return Text(bytes: Array(bytes[start..<at]))
    }

    private mutating func readCompressedString(max limit: Int) throws(RDBDamage) -> Text? {
        guard let packed = try peekLength(at: at + 1),
            let whole = try peekLength(at: at + 1 + packed.count)
        else { return nil }
        guard !packed.isForm, !whole.isForm else {
            throw RDBDamage(offset, "a string where a length should be")
        }
        let head = 1 + packed.count + whole.count
        guard whole.value <= UInt64(limit), packed.value <= UInt64(limit) else {
            at += head
            bytesToSkip = packed.value
            return Text(bytes: nil)
        }
        guard hasInput(bytes: head + Int(packed.value)) else { return nil }
        let start = at + head
        let end = start + Int(packed.value)
        guard let text = LZF.decompress(bytes[start..<end], count: Int(whole.value)) else {
            throw RDBDamage(offset, "a compressed string does not match its declared length")
        }
        at = end
        return Text(bytes: text)
    }

    /// Whether `count` bytes are available. If not, parsing pauses until they are.
    private mutating func hasInput(bytes count: Int) -> Bool {
        let isAvailable = at + count <= bytes.count
        bytesNeeded = isAvailable ? 1 : count
        return isAvailable
    }
}
