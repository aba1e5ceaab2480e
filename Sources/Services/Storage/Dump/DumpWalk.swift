import Keyspace
import Machine
import Safety
import Synchronization

/// One shard's progress through the running dump.
struct DumpWalk {
    /// The last dump this shard took part in.
    var number: UInt64 = 0
    var isWalking = false
    /// Databases that are not finished; the current one is last.
    var tables: [(number: TableNumber, database: UInt64)] = []
    /// For spread databases: the records that the dump takes. Other nodes have the rest in theirs.
    var primaryGroups: [TableNumber: PrimaryRecords] = [:]
    /// The last key that was visited; empty at the beginning of a database.
    var after: [UInt8] = []
    /// The log at that key, while its entries are being copied.
    var stream: StreamExport?
    /// Whether the first free buffer can go to the worker: it is full, or holds the last records of
    /// its database.
    var isFilled = false
    /// Row buffers that are free, and how many are with the worker.
    var free: [DumpRowsJob] = []
    var buffersInFlight = 0

    /// Two row buffers keep both the shard and the worker busy.
    static let rowsPerShard = 2
    /// How many records are copied before the clock is read again.
    static let stepRecords = 64
}

extension Store {
    /// Does this turn's part of the running dump. Called at a moment when nothing else uses the
    /// keyspace, once it is loaded. Returns when the copying of records began; nil: there was none.
    public mutating func continueDump() -> UInt64? {
        let latest = durability.signals.dump.load(ordering: .acquiring)
        guard dump.isWalking || dump.number != latest else { return nil }
        guard let dumper = durability.dumper else { return nil }
        if !dump.isWalking { beginDump(latest, with: dumper) }
        reclaimDumpBuffers()
        let start = Clock.monotonicNs()
        let isIdle = dump.free.isEmpty
        while let job = dump.free.first {
            if !dump.isFilled {
                guard !dump.tables.isEmpty else { break }
                fillDumpRows(job.rows)
            }
            if dump.isFilled {
                // If the worker's queue is full, the rows are handed over in a later turn.
                guard dumper.submit(job, returningTo: durability.dumpInboxes[shard]) else {
                    break
                }
                dump.free.removeFirst()
                dump.buffersInFlight += 1
                dump.isFilled = false
            }
            if Clock.monotonicNs() &- start >= SnapshotWalk.sliceNsMax { break }
        }
        guard dump.tables.isEmpty, !dump.isFilled, dump.buffersInFlight == 0
        else { return isIdle ? nil : start }
        dump.isWalking = false
        dump.free.removeAll()
        dumper.shardDidFinishWalk()
        return isIdle ? nil : start
    }

    /// Whether the next turn should begin without sleeping.
    public var canContinueDump: Bool {
        guard dump.isWalking, !dump.free.isEmpty else {
            return false
        }
        return dump.isFilled || !dump.tables.isEmpty
    }

    private mutating func beginDump(_ number: UInt64, with dumper: Dumper) {
        catalog.refresh()
        dump.number = number
        dump.isWalking = true
        dump.after = []
        var counts: [(database: UInt64, records: Int)] = []
        var leftOut = 0
        for table in ReservedTable.count..<TableNumber(tables.count) {
            let count = keyspace.recordCount(of: table)
            guard count > 0, let name = unsafe tables.name(of: table) else { continue }
            if tables[table].space == .shared,
                let database = unsafe DumpNames.database(of: Array(name))
            {
                counts.append((database, count))
                dump.tables.append((table, database))
                dump.primaryGroups[table] = primaryRecords(of: table)
            } else {
                leftOut += count
            }
        }
        for _ in 0..<DumpWalk.rowsPerShard {
            dump.free.append(DumpRowsJob(for: dumper))
        }
        dumper.shardDidBegin(
            counts: counts, leftOut: leftOut, changes: keyspace.position)
    }

    /// Copies the next records of the current database. After its last record, the next database
    /// becomes the current one.
    private mutating func fillDumpRows(_ rows: DumpRows) {
        guard let (table, database) = dump.tables.last else { return }
        rows.database = database
        if dump.stream != nil { return continueDumpingStream(in: table, into: rows) }
        let after = dump.after
        var page = keyspace.beginListing(
            table, prefix: RawSpan(), after: after.bytes, steps: DumpWalk.stepRecords)
        while !rows.isFull, let record = unsafe keyspace.nextRecord(&page, at: wallMs) {
            if unsafe dump.primaryGroups[table]?.contains(record) == false { continue }
            unsafe add(record, to: rows)
            guard let key = dump.stream?.key else { continue }
            dump.after = key
            return continueDumpingStream(in: table, into: rows)
        }
        if page.isAtEnd {
            dump.after = []
            dump.tables.removeLast()
            dump.isFilled = !rows.isEmpty
        } else if let last = unsafe page.last {
            dump.after = unsafe Array(last.key)
            dump.isFilled = rows.isFull
        }
    }

    private mutating func add(_ record: Record, to rows: DumpRows) {
        guard unsafe record.kind == .log else { return unsafe rows.add(record) }
        dump.stream = unsafe StreamExport(record, in: &keyspace) { part, label, bytes in
            unsafe rows.addStreamPart(
                part, label: label, bytes: bytes, of: record.key.bytes, expiresAt: 0)
            return true
        }
    }

    /// Copies entries of the current log until the rows are full. If the log was replaced meanwhile,
    /// the dump gets the new value.
    private mutating func continueDumpingStream(in table: TableNumber, into rows: DumpRows) {
        guard var stream = dump.stream.take() else { return }
        let name = stream.key
        defer { dump.isFilled = rows.isFull }
        let record = unsafe keyspace.get(name.bytes, in: table, at: wallMs)
        var last: StreamExport.Part? = .dropped
        if let record = unsafe record, unsafe record.kind == .log,
            unsafe record.created == stream.created
        {
            last = unsafe stream.copyEntries(of: Log(record), in: &keyspace) { part, label, bytes in
                rows.addStreamPart(part, label: label, bytes: bytes, of: name.bytes, expiresAt: 0)
                return !rows.isFull
            }
        }
        guard let last else { return dump.stream = stream }
        unsafe rows.addStreamPart(
            last, label: [], bytes: RawSpan(), of: name.bytes, expiresAt: record?.expiresAt ?? 0)
        if last == .dropped, let record = unsafe record { unsafe add(record, to: rows) }
    }

    private mutating func reclaimDumpBuffers() {
        for job in durability.dumpInboxes[shard].takeCompletedJobs() {
            dump.free.append(job)
            dump.buffersInFlight -= 1
        }
    }
}
