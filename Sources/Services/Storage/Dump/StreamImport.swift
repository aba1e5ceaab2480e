import Journal
import Keyspace
import Machine
import Safety

/// The writes that make a log of a dump's stream.
extension RDBStream {
    private static var writtenBytesMax: Int { 256 << 10 }

    /// Passes each write with its entries to `body`, until that returns false.
    @unsafe func forEachWrite(_ write: LogWrite, _ body: (LogWrite, [UnwrittenLogEntry]) -> Bool) {
        var bytes: [UInt8] = []
        var ranges: [(id: LogID, range: Range<Int>)] = []
        @unsafe func flush(_ write: LogWrite) -> Bool {
            defer {
                bytes = []
                ranges = []
            }
            return unsafe bytes.withUnsafeBytes { all in
                let entries = ranges.map {
                    unsafe UnwrittenLogEntry(
                        .init(rebasing: all[$0.range]), kind: .fields, id: .exactly($0.id))
                }
                return body(write, entries)
            }
        }
        let isWhole = forEachEntry { id, parts in
            let start = bytes.count
            bytes += EntryFields.encoded(parts)
            ranges.append((id, start..<bytes.count))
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
            + groups.map { (ConsumerGroup.sideRecordName(for: $0.name), $0.edits) }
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

    /// Passes the stream's records to `body`, each with the name of its table.
    mutating func add(
        _ stream: RDBStream, of entry: RDBEntry, in table: [UInt8],
        _ body: (Record, _ table: [UInt8]) throws(LoadFailure) -> Void
    ) throws(LoadFailure) {
        let isBuilt = unsafe entry.key.withUnsafeBytes { key in
            var write = unsafe LogWrite(
                Key(Self.heads, key, hasher: keyspace.hasher), writableOwners: .all)
            write.expiry = entry.expiresAtMs.map { .at($0) } ?? .never
            return unsafe buildLog(from: stream, write: write, in: table.bytes)
        }
        guard isBuilt else { throw LoadFailure("a stream of the dump does not fit into memory") }
        let names = [(Self.heads, table), (LogParts.table, ReservedTable.name(of: LogParts.table))]
        for (number, name) in names {
            var page = keyspace.beginListing(
                number, prefix: RawSpan(), after: RawSpan(), steps: .max)
            while let record = unsafe keyspace.nextRecord(&page, at: nowMs) {
                try unsafe body(record, name)
            }
        }
        for (number, _) in names {
            while keyspace.deleteRecords(in: number, budget: 64, at: nowMs) > 0 {}
        }
    }

    @unsafe private mutating func buildLog(
        from stream: RDBStream, write: LogWrite, in table: RawSpan
    )
        -> Bool
    {
        var isWhole = true
        unsafe stream.forEachWrite(write) { write, entries in
            isWhole = unsafe executeWrite(write, entries: entries, in: table)
            return isWhole
        }
        guard isWhole, let head = unsafe keyspace.get(write.key, at: nowMs) else { return false }
        guard let parts = unsafe Log(head).parts else { return true }
        return stream.sides.allSatisfy { name, edits in
            unsafe edits.withCommand(write.key) {
                unsafe putPart($0, as: .side, named: name, of: parts)
            }
        }
    }

    @unsafe private mutating func executeWrite(
        _ write: LogWrite, entries: [UnwrittenLogEntry], in table: RawSpan
    ) -> Bool {
        let partsTable = ReservedTable.name(of: LogParts.table)
        let offset =
            Slot.offset(.shared, table: table) &- Slot.offset(.shared, table: partsTable.bytes)
        let reply = unsafe entries.withUnsafeBufferPointer {
            unsafe keyspace.planLogWrite(write, entries: $0, into: &plan, at: nowMs) {
                unsafe Slot.forKey(write.key.bytes.bytes, offset: offset)
            }
        }
        guard reply.status == .done, let head = plan.head else { return reply.status == .done }
        var isWhole = true
        if let parts = plan.newParts {
            isWhole = unsafe LogAnchor.encode(
                space: .shared, table: table, key: write.key.bytes.bytes
            ).withUnsafeBytes {
                unsafe putPart(
                    unsafe Command(.put, write.key, value: Value(.bytes, $0)), as: .anchor,
                    named: [], of: parts)
            }
        }
        var pageOffset = 0
        for _ in 0..<plan.pageCount where isWhole {
            isWhole = unsafe run(plan.nextPageCommand(at: &pageOffset, hasher: keyspace.hasher))
        }
        return unsafe isWhole && run(head)
    }

    @unsafe private mutating func putPart(
        _ command: Command, as kind: LogParts.Kind, named name: [UInt8], of parts: LogParts
    ) -> Bool {
        parts.withKey(kind, suffix: name.bytes) { key in
            var command = command
            unsafe command.key = Key(LogParts.table, key.unsafeBuffer, hasher: keyspace.hasher)
            return unsafe run(command)
        }
    }

    @unsafe private mutating func run(_ command: Command) -> Bool {
        let status = unsafe keyspace.execute(command, at: nowMs).status
        return status == .created || status == .updated
    }
}
