/// The counts of a stream, from which a consumer group's progress follows.
///
/// A group counts the entries that it has read, so that its lag is one subtraction. That fails while
/// a deleted entry lies ahead of the group: nobody knows how many there are.
public struct StreamCounts: Sendable {
    public let length: Int64
    /// All entries that the stream has ever had.
    public let added: Int64
    /// Zero if the stream is empty.
    public let firstID: LogID
    public let lastID: LogID
    public let deletedIDMax: LogID

    public init(length: Int64, added: Int64, firstID: LogID, lastID: LogID, deletedIDMax: LogID) {
        self.length = length
        self.added = added
        self.firstID = firstID
        self.lastID = lastID
        self.deletedIDMax = deletedIDMax
    }

    /// How many entries were ever added up to an id. It is known only at the ends of the stream.
    public func entriesAdded(upTo id: LogID) -> Int64? {
        if added == 0 || id == lastID { return added }
        if id > lastID { return nil }
        if length == 0 { return added }
        guard id <= firstID, !hasHoles(from: firstID) else { return nil }
        return added - length + (id == firstID ? 1 : 0)
    }

    /// A group's count of read entries after it has read the entry `id`.
    public func entriesRead(_ before: Int64?, afterReading id: LogID) -> Int64? {
        guard let before, before < .max else { return entriesAdded(upTo: id) }
        return entriesRead(upTo: id, counted: before + 1)
    }

    /// How many entries a group has still to read; nil: unknown.
    public func lag(entriesRead counted: Int64?, after id: LogID) -> Int64? {
        if added == 0 { return 0 }
        return entriesRead(upTo: id, counted: counted).map { added - $0 }
    }

    /// ENTRIESREAD can give a group any count. One that is too high is not believed, because the lag
    /// would hide entries, or be negative.
    private func entriesRead(upTo id: LogID, counted: Int64?) -> Int64? {
        let known = entriesAdded(upTo: id)
        guard let counted, counted <= known ?? added, !hasHoles(from: id) else { return known }
        return counted
    }

    private func hasHoles(from id: LogID) -> Bool {
        length > 0 && deletedIDMax >= max(id, firstID)
    }
}

extension LogID {
    public static var packedCount: Int { 16 }

    /// Bytes that sort as the ids do.
    public var packed: [UInt8] { ms.packed + sequence.packed }

    public init(packed bytes: ArraySlice<UInt8>) {
        self.init(UInt64(packed: bytes), UInt64(packed: bytes.dropFirst(8)))
    }

    /// The greatest id below this one.
    public var preceding: LogID? {
        if sequence > 0 { return LogID(ms, sequence - 1) }
        return ms > 0 ? LogID(ms - 1, .max) : nil
    }
}

extension FixedWidthInteger {
    /// The highest byte first.
    var packed: [UInt8] { unsafe withUnsafeBytes(of: bigEndian) { unsafe Array($0) } }

    init(packed bytes: ArraySlice<UInt8>) {
        self = bytes.prefix(Self.bitWidth / 8).reduce(0) { $0 << 8 | Self(truncatingIfNeeded: $1) }
    }
}
