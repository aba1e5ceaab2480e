import Journal
import Keyspace
import Machine
import Safety

/// The writes that make a log of a dump's stream.
extension RDBStream {
    private static var writtenBytesMax: Int { 256 << 10 }

    /// Passes each write with its entries to `body`, until that returns false.
    @unsafe func eachWrite(_ write: LogWrite, _ body: (LogWrite, [NewLogEntry]) -> Bool) {
        var bytes: [UInt8] = []
        var places: [(id: LogID, range: Range<Int>)] = []
        @unsafe func flush(_ write: LogWrite) -> Bool {
            defer {
                bytes = []
                places = []
            }
            return unsafe bytes.withUnsafeBytes { all in
                let entries = places.map {
                    unsafe NewLogEntry(
                        .init(rebasing: all[$0.range]), kind: .fields, id: .exactly($0.id))
                }
                return body(write, entries)
            }
        }
        let isWhole = each { id, parts in
            let start = bytes.count
            bytes += EntryFields.encoded(parts)
            places.append((id, start..<bytes.count))
            return unsafe bytes.count < Self.writtenBytesMax || flush(write)
        }
        var last = write
        last.lastID = lastID
        last.deletedIDMax = deletedIDMax
        last.addedCount = UInt64(entriesAdded)
        last.needsParts = !groups.isEmpty
        if isWhole { _ = unsafe flush(last) }
    }

    /// The side records for the groups, as the edits that make them.
    var sides: [(name: [UInt8], edits: GroupEdits)] {
        guard !groups.isEmpty else { return [] }
        var directory = GroupEdits()
        for group in groups { directory.replace(member: nil, with: group.name) }
        return [(ConsumerGroup.directoryName, directory)]
            + groups.map { (ConsumerGroup.sideName($0.name), $0.edits) }
    }
}

extension RDBStream.Group {
    fileprivate var edits: GroupEdits {
        var edits = GroupEdits()
        edits.replace(nil, with: ConsumerGroup.Position(lastID: lastID, entriesRead: entriesRead))
        for one in consumers {
            let consumer = ConsumerGroup.Consumer(
                name: one.name, seenMs: one.seenMs, activeMs: one.activeMs)
            edits.replace(nil, with: consumer)
            for entry in one.pending {
                let pending = ConsumerGroup.Pending(
                    id: entry.id, consumer: one.name, deliveredMs: max(0, entry.deliveredMs),
                    deliveries: entry.deliveries)
                edits.replace(nil, with: pending)
            }
        }
        return edits
    }
}

/// Turns the streams of a dump into records, for a node that does not run yet. Each is built in a
/// keyspace that holds nothing else.
struct StreamImport: ~Copyable {
    private static var heads: TableNumber { ReservedTable.count }

    private var keyspace: Keyspace
    private var plan = LogPlan()
    private let nowMs: Int64

    init(nowMs: Int64) throws(LoadFailure) {
        guard let made = try? Keyspace.make(Keyspace.Settings(seed: Randomness.uint64())) else {
            throw LoadFailure("there is no address space for an import: raise ulimit -v")
        }
        keyspace = made
        self.nowMs = nowMs
    }

    /// Passes the stream's records to `take`, each with the name of its table.
    mutating func add(
        _ stream: RDBStream, of entry: RDBEntry, in table: [UInt8],
        _ take: (Record, _ table: [UInt8]) throws(LoadFailure) -> Void
    ) throws(LoadFailure) {
        let isBuilt = unsafe entry.key.withUnsafeBytes { key in
            var write = unsafe LogWrite(Key(Self.heads, key, keyspace.hashing), reach: .all)
            write.expiry = entry.expiresAtMs.map { .at($0) } ?? .never
            return unsafe build(stream, write, in: table.bytes)
        }
        guard isBuilt else { throw LoadFailure("a stream of the dump does not fit into memory") }
        let names = [(Self.heads, table), (LogParts.table, ReservedTable.name(LogParts.table))]
        for (number, name) in names {
            var page = keyspace.list(number, prefix: RawSpan(), after: RawSpan(), steps: .max)
            while let record = unsafe keyspace.next(&page, at: nowMs) {
                try unsafe take(record, name)
            }
        }
        for (number, _) in names {
            while keyspace.clear(number, budget: 64, at: nowMs) > 0 {}
        }
    }

    @unsafe private mutating func build(_ stream: RDBStream, _ write: LogWrite, in table: RawSpan)
        -> Bool
    {
        var isWhole = true
        unsafe stream.eachWrite(write) { write, entries in
            isWhole = unsafe carryOut(write, entries, in: table)
            return isWhole
        }
        guard isWhole, let head = unsafe keyspace.get(write.key, at: nowMs) else { return false }
        guard let parts = unsafe Log(head).parts else { return true }
        return stream.sides.allSatisfy { name, edits in
            unsafe edits.withCommand(write.key) { unsafe put($0, as: .side, name, of: parts) }
        }
    }

    @unsafe private mutating func carryOut(
        _ write: LogWrite, _ entries: [NewLogEntry], in table: RawSpan
    ) -> Bool {
        let partsTable = ReservedTable.name(LogParts.table)
        let offset =
            Slot.offset(.shared, table: table) &- Slot.offset(.shared, table: partsTable.bytes)
        let reply = unsafe entries.withUnsafeBufferPointer {
            unsafe keyspace.plan(write, $0, into: &plan, at: nowMs) {
                unsafe Slot.of(write.key.bytes.bytes, offset: offset)
            }
        }
        guard reply.status == .done, let head = plan.head else { return reply.status == .done }
        var isWhole = true
        if let parts = plan.newParts {
            isWhole = unsafe LogAnchor.value(.shared, table, write.key.bytes.bytes).withUnsafeBytes
            {
                unsafe put(
                    unsafe Command(.put, write.key, value: Value(.bytes, $0)), as: .anchor, [],
                    of: parts)
            }
        }
        var place = 0
        for _ in 0..<plan.pageCount where isWhole {
            isWhole = unsafe run(plan.page(at: &place, keyspace.hashing))
        }
        return unsafe isWhole && run(head)
    }

    @unsafe private mutating func put(
        _ command: Command, as kind: LogParts.Kind, _ name: [UInt8], of parts: LogParts
    ) -> Bool {
        parts.withKey(kind, name.bytes) { key in
            var command = command
            unsafe command.key = Key(LogParts.table, key.unsafeBuffer, keyspace.hashing)
            return unsafe run(command)
        }
    }

    @unsafe private mutating func run(_ command: Command) -> Bool {
        let status = unsafe keyspace.run(command, at: nowMs).status
        return status == .created || status == .updated
    }
}
