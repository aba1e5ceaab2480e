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
    var rowsOut = 0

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
        if !dump.isWalking { beginDump(latest, dumper) }
        readDumpRows()
        let start = Clock.monotonicNs()
        let isIdle = dump.free.isEmpty
        while let job = dump.free.first {
            if !dump.isFilled {
                guard !dump.tables.isEmpty else { break }
                fill(job.rows)
            }
            if dump.isFilled {
                // If the worker's queue is full, the rows are handed over in a later turn.
                guard dumper.add(job, returningTo: durability.dumpInboxes[shard]) else {
                    break
                }
                dump.free.removeFirst()
                dump.rowsOut += 1
                dump.isFilled = false
            }
            if Clock.monotonicNs() &- start >= SnapshotWalk.sliceNsMax { break }
        }
        guard dump.tables.isEmpty, !dump.isFilled, dump.rowsOut == 0
        else { return isIdle ? nil : start }
        dump.isWalking = false
        dump.free.removeAll()
        dumper.walked()
        return isIdle ? nil : start
    }

    /// Whether the next turn should begin without sleeping.
    public var dumpContinues: Bool {
        guard dump.isWalking, !dump.free.isEmpty else {
            return false
        }
        return dump.isFilled || !dump.tables.isEmpty
    }

    private mutating func beginDump(_ number: UInt64, _ dumper: Dumper) {
        registry.update(&tables)
        dump.number = number
        dump.isWalking = true
        dump.after = []
        var counts: [(database: UInt64, records: Int)] = []
        var leftOut = 0
        for table in ReservedTable.count..<TableNumber(tables.count) {
            let count = keyspace.count(of: table)
            guard count > 0, let name = unsafe tables.name(table) else { continue }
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
        dumper.begin(
            counts, leftOut: leftOut, changes: keyspace.position)
    }

    /// Copies the next records of the current database. After its last record, the next database
    /// becomes the current one.
    private mutating func fill(_ rows: DumpRows) {
        guard let (table, database) = dump.tables.last else { return }
        rows.database = database
        if dump.stream != nil { return continueStream(in: table, rows) }
        let after = dump.after
        var page = keyspace.list(
            table, prefix: RawSpan(), after: after.bytes, steps: DumpWalk.stepRecords)
        while !rows.isFull, let record = unsafe keyspace.next(&page, at: wallMs) {
            if unsafe dump.primaryGroups[table]?.has(record) == false { continue }
            unsafe add(record, to: rows)
            guard let key = dump.stream?.key else { continue }
            dump.after = key
            return continueStream(in: table, rows)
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
        dump.stream = unsafe StreamExport(record, in: &keyspace) {
            unsafe rows.add($0, $1, $2, of: record.key.bytes, expiresAt: 0)
            return true
        }
    }

    /// Copies entries of the current log until the rows are full. If the log was replaced meanwhile,
    /// the dump gets the new value.
    private mutating func continueStream(in table: TableNumber, _ rows: DumpRows) {
        guard var stream = dump.stream.take() else { return }
        let name = stream.key
        defer { dump.isFilled = rows.isFull }
        let record = unsafe keyspace.get(name.bytes, in: table, at: wallMs)
        var last: StreamExport.Part? = .dropped
        if let record = unsafe record, unsafe record.kind == .log,
            unsafe record.created == stream.created
        {
            last = unsafe stream.copy(Log(record), in: &keyspace) {
                rows.add($0, $1, $2, of: name.bytes, expiresAt: 0)
                return !rows.isFull
            }
        }
        guard let last else { return dump.stream = stream }
        unsafe rows.add(last, [], RawSpan(), of: name.bytes, expiresAt: record?.expiresAt ?? 0)
        if last == .dropped, let record = unsafe record { unsafe add(record, to: rows) }
    }

    private mutating func readDumpRows() {
        for job in durability.dumpInboxes[shard].takeReturned() {
            dump.free.append(job)
            dump.rowsOut -= 1
        }
    }
}
