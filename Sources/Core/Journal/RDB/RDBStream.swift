public import Keyspace

/// A stream in the form of an RDB file. Its entries stay packed in nodes.
///
/// A node is a listpack, filed under a base id:
/// ```
/// head    live entries · deleted entries · N · N names of fields · 0
/// entry   flags · id less the base, as two numbers · values or pairs · how many elements it had
/// ```
/// An entry has one value for each name of the head, or a count and that many names with values.
public struct RDBStream: Equatable, Sendable {
    public struct Group: Equatable, Sendable {
        public var name: [UInt8]
        public var lastID: LogID
        /// nil: unknown.
        public var entriesRead: Int64?
        public var consumers: [Consumer] = []

        public init(name: [UInt8], lastID: LogID, entriesRead: Int64?) {
            self.name = name
            self.lastID = lastID
            self.entriesRead = entriesRead
        }
    }

    public struct Consumer: Equatable, Sendable {
        public var name: [UInt8]
        public var seenMs: Int64
        public var activeMs: Int64
        public var pending: [Pending] = []

        public init(name: [UInt8], seenMs: Int64, activeMs: Int64) {
            self.name = name
            self.seenMs = seenMs
            self.activeMs = activeMs
        }
    }

    public struct Pending: Equatable, Sendable {
        public var id: LogID
        public var deliveredMs: Int64
        public var deliveries: Int64

        public init(id: LogID, deliveredMs: Int64, deliveries: Int64) {
            self.id = id
            self.deliveredMs = deliveredMs
            self.deliveries = deliveries
        }
    }

    struct Node: Equatable, Sendable {
        var base: LogID
        var listpack: [UInt8]
    }

    public var lastID = LogID.zero
    public var deletedIDMax = LogID.zero
    public var entriesAdded: Int64 = 0
    public var groups: [Group] = []
    public private(set) var count = 0
    private(set) var firstID = LogID.zero
    private(set) var nodes: [Node] = []
    /// The entries that are in no node yet.
    private var open: [Entry] = []
    private var openBytes = 0

    private struct Entry: Equatable, Sendable {
        var id: LogID
        var parts: [[UInt8]]
    }

    private static let isDeleted: Int64 = 1
    private static let hasHeadNames: Int64 = 2
    /// Redis' defaults for the size of a node.
    private static let nodeEntriesMax = 100
    private static let nodeBytesMax = 4096

    public init() {}

    // MARK: Packing

    /// Adds an entry after all others. Names and values alternate in `parts`.
    public mutating func appendEntry(_ id: LogID, _ parts: [[UInt8]]) {
        if count == 0 { firstID = id }
        count += 1
        open.append(Entry(id: id, parts: parts))
        openBytes += parts.reduce(0) { $0 + $1.count }
        if open.count == Self.nodeEntriesMax || openBytes >= Self.nodeBytesMax { closeNode() }
    }

    mutating func closeNode() {
        guard let first = open.first else { return }
        func everySecondPart(from start: Int, of entry: Entry) -> [[UInt8]] {
            stride(from: start, to: entry.parts.count, by: 2).map { entry.parts[$0] }
        }
        let names = everySecondPart(from: 0, of: first)
        var pack = RDBListpack()
        for number in [open.count, 0, names.count] { pack.add(Int64(number)) }
        for name in names { pack.add(name) }
        pack.add(0)
        for entry in open {
            let before = pack.count
            let isAlike = everySecondPart(from: 0, of: entry) == names
            pack.add(isAlike ? Self.hasHeadNames : 0)
            pack.add(Int64(bitPattern: entry.id.ms &- first.id.ms))
            pack.add(Int64(bitPattern: entry.id.sequence &- first.id.sequence))
            if !isAlike { pack.add(Int64(entry.parts.count / 2)) }
            for part in isAlike ? everySecondPart(from: 1, of: entry) : entry.parts {
                pack.add(part)
            }
            pack.add(Int64(pack.count - before))
        }
        nodes.append(Node(base: first.id, listpack: pack.finish()))
        open = []
        openBytes = 0
    }

    // MARK: Unpacking

    /// Passes each entry to `visit`, until that returns false. False: it did, or a node is damaged.
    @discardableResult
    public func forEachEntry(_ visit: (LogID, _ parts: [[UInt8]]) -> Bool) -> Bool {
        nodes.allSatisfy { Self.forEachEntry(in: $0, visit) }
            && open.allSatisfy { visit($0.id, $0.parts) }
    }

    private static func forEachEntry(in node: Node, _ visit: (LogID, [[UInt8]]) -> Bool) -> Bool {
        var all: [[UInt8]] = []
        let verdict = RDBPacked.decodeListpack(node.listpack) {
            all.append($0)
            return true
        }
        var rest = all[...]
        func readNumber() -> Int64? {
            rest.popFirst().flatMap { RDBWriter.parseCanonicalInteger($0, digitsMax: 19) }
        }
        func readTexts(_ count: Int64?, times: Int = 1) -> [[UInt8]]? {
            guard let count, count > 0, count <= rest.count / times else { return nil }
            defer { rest.removeFirst(Int(count) * times) }
            return Array(rest.prefix(Int(count) * times))
        }
        guard verdict == .whole, readNumber() != nil, readNumber() != nil,
            let names = readTexts(readNumber()),
            readNumber() == 0
        else { return false }
        while !rest.isEmpty {
            guard let flags = readNumber(), let ms = readNumber(), let sequence = readNumber()
            else {
                return false
            }
            let parts =
                flags & hasHeadNames == 0
                ? readTexts(readNumber(), times: 2)
                : readTexts(Int64(names.count)).map { zip(names, $0).flatMap { [$0, $1] } }
            guard let parts, readNumber() != nil else { return false }
            let id = LogID(
                node.base.ms &+ UInt64(bitPattern: ms),
                node.base.sequence &+ UInt64(bitPattern: sequence))
            guard flags & isDeleted != 0 || visit(id, parts) else { return false }
        }
        return true
    }
}

/// The parts of a stream as the reader met them: numbers and strings, each in their order.
struct RDBStreamParts {
    var numbers: ArraySlice<UInt64> = []
    var strings: ArraySlice<[UInt8]> = []

    /// The grammar guarantees that each part is there.
    mutating func readNumber() -> UInt64 { numbers.removeFirst() }
    mutating func readString() -> [UInt8] { strings.removeFirst() }
    mutating func readID() -> LogID { LogID(readNumber(), readNumber()) }

    mutating func readTimeMs() -> Int64 {
        readString().reversed().reduce(0) { $0 << 8 | Int64($1) }
    }

    mutating func readPackedID() -> LogID? {
        let bytes = readString()
        return bytes.count == LogID.packedCount ? LogID(packed: bytes[...]) : nil
    }
}

extension RDBStream {
    enum Refusal: Error { case damaged, tooLong }

    /// Builds a stream from its parts, and checks that they agree.
    init(_ parts: consuming RDBStreamParts, version: Int, _ limits: RDBLimits) throws(Refusal) {
        self.init()
        for _ in 0..<parts.readNumber() {
            guard let base = parts.readPackedID() else { throw .damaged }
            nodes.append(Node(base: base, listpack: parts.readString()))
        }
        let stored = parts.readNumber()
        lastID = parts.readID()
        let last = try validateEntriesAndFindLastID(limits)
        guard stored == count, last <= lastID else { throw .damaged }
        entriesAdded = Int64(count)
        if version >= 2 {
            _ = parts.readID()
            deletedIDMax = parts.readID()
            entriesAdded = max(entriesAdded, Int64(clamping: parts.readNumber()))
        }
        for _ in 0..<parts.readNumber() { groups.append(try readGroup(&parts, version: version)) }
        guard Set(groups.map(\.name)).count == groups.count else { throw .damaged }
        let names = groups.map(\.name) + groups.flatMap { $0.consumers.map(\.name) }
        guard names.allSatisfy({ $0.count <= ConsumerGroup.nameBytesMax }) else { throw .tooLong }
    }

    /// Returns the id of the last entry.
    private mutating func validateEntriesAndFindLastID(_ limits: RDBLimits) throws(Refusal) -> LogID
    {
        var first = LogID.zero
        var last = LogID.zero
        var found = 0
        var bytesLeft = limits.streamBytesMax
        let isWhole = forEachEntry { id, parts in
            guard id > last else { return false }
            if found == 0 { first = id }
            last = id
            found = found + 1
            let bytes = parts.reduce(0) { $0 + $1.count + RDBLimits.elementCostBytes }
            bytesLeft = bytes > limits.valueBytesMax ? -1 : bytesLeft - bytes
            return bytesLeft >= 0
        }
        guard isWhole else { throw bytesLeft < 0 ? .tooLong : .damaged }
        firstID = first
        count = found
        return last
    }

    private func readGroup(_ parts: inout RDBStreamParts, version: Int) throws(Refusal) -> Group {
        var group = Group(name: parts.readString(), lastID: parts.readID(), entriesRead: nil)
        if version >= 2 {
            group.entriesRead = Int64(exactly: parts.readNumber())
        } else {
            let counts = StreamCounts(
                length: Int64(count), added: entriesAdded, firstID: firstID, lastID: lastID,
                deletedIDMax: deletedIDMax)
            group.entriesRead = counts.entriesAdded(upTo: group.lastID)
        }
        var unowned: [LogID: Pending] = [:]
        for _ in 0..<parts.readNumber() {
            guard let id = parts.readPackedID() else { throw .damaged }
            unowned[id] = Pending(
                id: id, deliveredMs: parts.readTimeMs(),
                deliveries: Int64(clamping: parts.readNumber()))
        }
        for _ in 0..<parts.readNumber() {
            let name = parts.readString()
            let seenMs = parts.readTimeMs()
            var consumer = Consumer(
                name: name, seenMs: seenMs, activeMs: version >= 3 ? parts.readTimeMs() : seenMs)
            for _ in 0..<parts.readNumber() {
                guard let id = parts.readPackedID(), let pending = unowned.removeValue(forKey: id)
                else { throw .damaged }
                consumer.pending.append(pending)
            }
            group.consumers.append(consumer)
        }
        guard unowned.isEmpty, Set(group.consumers.map(\.name)).count == group.consumers.count
        else { throw .damaged }
        return group
    }
}
