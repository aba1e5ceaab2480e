import Safety

/// One entry of a log. Its bytes are valid until the keyspace changes.
///
/// ```
/// u8      flags
/// u64     stamp of the append
/// u8      length of the label, and the label, if the entry has a name
/// number  index within the append, unless it is 0
/// number  milliseconds of the id, unless they are the stamp's
/// number  sequence of the id
/// number  length, and the bytes
/// number  length of all the above, its bytes in reverse order
/// ```
///
/// A label is the name with its length in a byte. Then follow the offset of the entry that this one
/// has replaced, if there was one, and `quietSince`.
///
/// A number has 7 bits in a byte, lowest first. An entry refers to nothing outside itself, so it
/// can be read from both ends, and copied to a page or to another log as it is.
///
/// It is safe because each call that reads its borrowed bytes needs an `unsafe` mark.
@safe public struct LogEntry {
    public enum Kind: UInt8, Sendable {
        /// JSON or bytes, as the log's content type says.
        case data
        /// The fields and values of XADD.
        case fields
    }

    public let offset: LogOffset
    public let id: LogID
    public let bytes: UnsafeRawBufferPointer
    private let label: UnsafeRawBufferPointer
    private(set) var flags: UInt8
    /// The length of the encoded entry.
    let size: Int

    enum Flag {
        static var fields: UInt8 { 1 }
        /// The entry was deleted. It keeps its space until it is trimmed, or its log is rewritten.
        static var hole: UInt8 { 2 }
        static var ordinal: UInt8 { 4 }
        static var milliseconds: UInt8 { 8 }
        static var label: UInt8 { 16 }
        /// Two bits with an `EntryState`.
        static var state: UInt8 { 96 }
        static var muted: UInt8 { 128 }

        static func bits(of state: EntryState) -> UInt8 { state.rawValue << 5 }
    }

    /// The flags and the stamp come first.
    private static var labelAt: Int { 9 }
    /// What an entry takes besides its bytes and its label.
    static var overheadBytesMax: Int { labelAt + 5 + 10 + 10 + 5 + 5 }

    public var kind: Kind { flags & Flag.fields == 0 ? .data : .fields }
    /// No hook sends it.
    public var isMuted: Bool { flags & Flag.muted != 0 }
    /// Whether it has a time from before its append. That time is in its id, so it needs no space of
    /// its own. The automatic id of any other muted entry is never older than its stamp.
    var isImported: Bool { isMuted && id.ms < offset.stamp.milliseconds }
    /// When it was appended, or the time that its import gave it.
    public var timeMs: Int64 { isImported ? Int64(id.ms) : offset.stamp.milliseconds }
    var isHole: Bool { flags & Flag.hole != 0 }
    public var state: EntryState { EntryState(rawValue: (flags & Flag.state) >> 5) ?? .unread }

    public var hasName: Bool { flags & Flag.label != 0 }

    /// The entry as if it had been appended without a name, and so had replaced no other.
    public var withoutName: LogEntry {
        var plain = self
        plain.flags &= ~Flag.label
        return plain
    }

    /// Empty if the entry has no name.
    public var name: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(rebasing: label[hasName ? 1..<1 + Int(label[0]) : 0..<0])
    }

    /// The entry of the same name that this one has replaced.
    public var replaced: LogOffset? { offsetInLabel(0) }

    /// Of a quiet replacement: the last entry of its name that was not quiet.
    public var quietSince: LogOffset? { offsetInLabel(1) }

    private func offsetInLabel(_ index: Int) -> LogOffset? {
        let bytes = unsafe RawSpan(unsafeBuffer: label)
        guard hasName, let nameBytes = bytes.first else { return nil }
        let start = 1 + Int(nameBytes) + index * LogOffset.packedBytes
        return start < bytes.count ? LogOffset(packedIn: bytes, at: start) : nil
    }

    /// The entry that begins at `start`.
    init(in all: RawSpan, at start: Int) {
        var position = start + Self.labelAt
        func readVarint() -> UInt64 {
            var value: UInt64 = 0
            var shift: UInt64 = 0
            while true {
                let byte = all[position]
                position += 1
                value |= UInt64(byte & 127) &<< shift
                if byte < 128 { return value }
                shift += 7
            }
        }
        let flags = all[start]
        let stamp = Stamp(rawValue: all.integer(at: start + 1, as: UInt64.self))
        var label = RawSpan()
        if flags & Flag.label != 0 {
            label = all.extracting(position + 1..<position + 1 + Int(all[position]))
            position += 1 + label.count
        }
        unsafe self.label = label.unsafeBuffer
        let ordinal = flags & Flag.ordinal == 0 ? 0 : readVarint()
        let ms = flags & Flag.milliseconds == 0 ? UInt64(stamp.milliseconds) : readVarint()
        let sequence = readVarint()
        let count = Int(readVarint())
        self.flags = flags
        offset = LogOffset(stamp: stamp, ordinal: UInt32(truncatingIfNeeded: ordinal))
        id = LogID(ms, sequence)
        unsafe bytes = all.extracting(position..<position + count).unsafeBuffer
        size = position + count - start + Self.varintBytes(position + count - start)
    }

    /// The entry that ends at `end`.
    init(in all: RawSpan, before end: Int) {
        self.init(in: all, at: Self.start(ofEntryBefore: end, in: all))
    }

    @inline(always)
    private static func start(ofEntryBefore end: Int, in all: RawSpan) -> Int {
        // Most entries have a length of one or two bytes.
        let last: UInt16 = all.integer(at: end &- 2)
        if last < 0x8000 { return end &- 1 &- Int(last >> 8) }
        if last & 0x80 == 0 { return end &- 2 &- Int(last >> 8 & 127 | last << 7 & 0x3F80) }
        var position = end
        var length = 0
        var shift = 0
        repeat {
            position -= 1
            length |= Int(all[position] & 127) &<< shift
            shift += 7
        } while all[position] >= 128
        return position - length
    }

    /// Where the entry with this name begins, if it is at `lowest` or later. It decodes no entry,
    /// and adds those that are no holes to `seenCount`.
    static func position(
        ofName name: RawSpan, in all: RawSpan, from lowest: Int, seenCount: inout Int
    ) -> Int? {
        guard let lastByte = name.last else { return nil }
        var position = all.count
        var count = 0
        defer { seenCount += count }
        while position > lowest {
            position = start(ofEntryBefore: position, in: all)
            let flags = all[position]
            guard flags & Flag.hole == 0 else { continue }
            count &+= 1
            let lengthAt = position &+ labelAt &+ 1
            // Names often differ only at their end.
            guard flags & Flag.label != 0, all[lengthAt] == name.count,
                all[lengthAt &+ name.count] == lastByte
            else { continue }
            if all.extracting((lengthAt + 1)...).begins(with: name) { return position }
        }
        return nil
    }

    private static func varintBytes(_ number: Int) -> Int {
        (70 - (number | 1).leadingZeroBitCount) / 7
    }

    /// Encodes an entry, and returns its length. `start` has space for `overheadBytesMax` bytes
    /// more than the entry's own and its label's.
    static func write(
        _ entry: UnwrittenLogEntry, offset: LogOffset, id: LogID, label: borrowing EntryLabel?,
        to start: UnsafeMutableRawPointer
    ) -> Int {
        var position = labelAt
        func writeVarint(_ number: UInt64) {
            var rest = number
            repeat {
                let byte = UInt8(rest & 127) | (rest < 128 ? 0 : 128)
                unsafe start.storeBytes(of: byte, toByteOffset: position, as: UInt8.self)
                position += 1
                rest >>= 7
            } while rest > 0
        }
        var flags = entry.kind.rawValue
        if entry.isMuted { flags |= Flag.muted }
        if let label = copy label {
            flags |= label.flags
            unsafe (start + position).copyMemory(from: label.bytes, byteCount: label.bytes.count)
            position += label.bytes.count
        }
        if offset.ordinal != 0 {
            flags |= Flag.ordinal
            writeVarint(UInt64(offset.ordinal))
        }
        if id.ms != offset.stamp.milliseconds {
            flags |= Flag.milliseconds
            writeVarint(id.ms)
        }
        writeVarint(id.sequence)
        let count = unsafe entry.bytes.count
        writeVarint(UInt64(count))
        unsafe start.storeBytes(of: flags, as: UInt8.self)
        unsafe start.storeBytes(of: offset.stamp.rawValue, toByteOffset: 1, as: UInt64.self)
        if let bytes = unsafe entry.bytes.baseAddress {
            unsafe (start + position).copyMemory(from: bytes, byteCount: count)
        }
        let length = position + count
        position = length
        writeVarint(UInt64(length))
        var trailer = unsafe UnsafeMutableRawBufferPointer(
            start: start + length, count: position - length)
        unsafe trailer.reverse()
        return position
    }
}

/// What a new entry of an inbox has besides its value.
struct EntryLabel {
    static var bytesMax: Int { 2 + EntryName.bytesMax + 2 * LogOffset.packedBytes }

    let state: EntryState
    /// The state's bits, and those that say whether the entry has a label and is muted.
    let flags: UInt8
    /// The label, after its length. Empty: the entry has no name.
    let bytes: [UInt8]

    init(state: EntryState) {
        self.state = state
        flags = LogEntry.Flag.bits(of: state)
        bytes = []
    }

    /// A quiet entry takes the state of the older one, and is muted if that one was.
    init(name: [UInt8], state: EntryState, replacing older: LogEntry?, isQuiet: Bool) {
        var packer = Packer(capacity: Self.bytesMax)
        packer.put(UInt16(name.count) << 8)
        packer.bytes += name
        var state = state
        var flags = LogEntry.Flag.label
        if let older {
            older.offset.pack(into: &packer)
            if isQuiet {
                (older.quietSince ?? older.offset).pack(into: &packer)
                state = older.state
                if older.isMuted { flags |= LogEntry.Flag.muted }
            }
        }
        packer.bytes[0] = UInt8(packer.bytes.count - 1)
        bytes = packer.bytes
        self.state = state
        self.flags = flags | LogEntry.Flag.bits(of: state)
    }
}

/// An entry that is to be appended. Its bytes are the caller's, and must not lie in the arena.
///
/// It is safe because each call that reads its borrowed bytes needs an `unsafe` mark.
@safe public struct UnwrittenLogEntry {
    public enum ID: Equatable, Sendable {
        /// The time of the append, or else the next id after the log's last.
        case automatic
        /// The next id with these milliseconds.
        case within(ms: UInt64)
        case exactly(LogID)
        /// The entry has this time in place of that of its append.
        case imported(ms: Int64)
    }

    public var bytes: UnsafeRawBufferPointer
    public var kind: LogEntry.Kind
    /// No hook sends the entry. An imported one must be muted.
    public var isMuted = false
    public var id: ID

    public init(_ bytes: UnsafeRawBufferPointer, kind: LogEntry.Kind = .data, id: ID = .automatic) {
        unsafe self.bytes = bytes
        self.kind = kind
        self.id = id
    }

    /// The time of an imported entry.
    public var importedMs: Int64? { if case .imported(let ms) = id { ms } else { nil } }

    /// The entry's id in a log whose last id is `last`; nil if it would not be greater.
    func id(after last: LogID, atMs now: UInt64) -> LogID? {
        switch id {
        case .automatic: now > last.ms ? LogID(now, 0) : last.next
        case .within(let ms):
            ms > last.ms ? LogID(ms, 0) : last.next.flatMap { $0.ms == ms ? $0 : nil }
        case .exactly(let id): id > last ? id : nil
        case .imported(let ms): ms > last.ms ? LogID(UInt64(ms), 0) : nil
        }
    }
}
