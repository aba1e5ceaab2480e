import Storage
import Keyspace
import Machine
import Synchronization

/// One shard's progress through the running dump.
@safe struct DumpWalk {
    /// The last dump this shard took part in.
    var number: UInt64 = 0
    var isWalking = false
    /// Databases that are not finished; the current one is last.
    var tables: [(number: TableNumber, database: UInt64)] = []
    /// The last key that was visited; empty at the beginning of a database.
    var after: [UInt8] = []
    /// Whether the first free buffer can go to the worker: it is full, or holds the last records of
    /// its database.
    var isFilled = false
    /// Row buffers that are free, and how many are with the worker.
    var free: [DumpRowsJob.Place] = unsafe []
    var rowsOut = 0

    /// Two row buffers keep both the shard and the worker busy.
    static let rowsPerShard = 2
    /// How many records are copied before the clock is read again.
    static let stepRecords = 64
}

extension Shard {
    /// Does this turn's part of the running dump. Called at a moment when nothing else uses the
    /// keyspace.
    mutating func continueDump() {
        let latest = unsafe store.durability.signals.pointee.dump.load(ordering: .acquiring)
        guard snapshots.dump.isWalking || snapshots.dump.number != latest else { return }
        guard !isLoading, let dumper = store.durability.dumper else { return }
        if !snapshots.dump.isWalking { beginDump(latest, dumper) }
        readDumpRows()
        let start = Clock.monotonicNs()
        let isIdle = unsafe snapshots.dump.free.isEmpty
        while unsafe !snapshots.dump.free.isEmpty {
            let place = unsafe snapshots.dump.free[0]
            if !snapshots.dump.isFilled {
                guard !snapshots.dump.tables.isEmpty else { break }
                unsafe fill(place.pointee.rows)
            }
            if snapshots.dump.isFilled {
                // If the worker's queue is full, the rows are handed over in a later turn.
                guard unsafe dumper.add(place) else { break }
                unsafe snapshots.dump.free.removeFirst()
                snapshots.dump.rowsOut += 1
                snapshots.dump.isFilled = false
            }
            if Clock.monotonicNs() &- start >= SnapshotWalk.sliceNsMax { break }
        }
        if !isIdle { countSlice(since: start) }
        guard snapshots.dump.tables.isEmpty, !snapshots.dump.isFilled, snapshots.dump.rowsOut == 0
        else { return }
        snapshots.dump.isWalking = false
        for place in unsafe snapshots.dump.free.indices {
            unsafe DumpRowsJob.free(snapshots.dump.free[place])
        }
        unsafe snapshots.dump.free.removeAll()
        dumper.walked()
    }

    /// Whether the next turn should begin without sleeping.
    var dumpContinues: Bool {
        mutating get {
            guard snapshots.dump.isWalking, unsafe !snapshots.dump.free.isEmpty else {
                return false
            }
            return snapshots.dump.isFilled || !snapshots.dump.tables.isEmpty
        }
    }

    private mutating func beginDump(_ number: UInt64, _ dumper: Dumper) {
        store.registry.update(&store.tables)
        snapshots.dump.number = number
        snapshots.dump.isWalking = true
        snapshots.dump.after = []
        var counts: [(database: UInt64, records: Int)] = []
        var leftOut = 0
        for table in ReservedTable.count..<TableNumber(store.tables.count) {
            let count = store.keyspace.count(of: table)
            guard count > 0, let name = unsafe store.tables.name(table) else { continue }
            if store.tables[table].space == .shared,
                let database = unsafe DumpNames.database(of: Array(name))
            {
                counts.append((database, count))
                snapshots.dump.tables.append((table, database))
            } else {
                leftOut += count
            }
        }
        for _ in 0..<DumpWalk.rowsPerShard {
            unsafe snapshots.dump.free.append(
                DumpRowsJob.make(store.durability.dumpInboxes[self.number]))
        }
        dumper.begin(
            counts, leftOut: leftOut, changes: store.keyspace.position)
    }

    /// Copies the next records of the current database. After its last record, the next database
    /// becomes the current one.
    private mutating func fill(_ rows: DumpRows) {
        guard let (table, database) = snapshots.dump.tables.last else { return }
        rows.database = database
        let none = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        var page = unsafe snapshots.dump.after.withUnsafeBytes {
            unsafe store.keyspace.list(table, prefix: none, after: $0, steps: DumpWalk.stepRecords)
        }
        while !rows.isFull, let record = store.keyspace.next(&page, at: turn.wallMs) {
            rows.add(record)
        }
        if page.isAtEnd {
            snapshots.dump.after = []
            snapshots.dump.tables.removeLast()
            snapshots.dump.isFilled = !rows.isEmpty
        } else if let last = page.last {
            snapshots.dump.after = unsafe Array(last.key)
            snapshots.dump.isFilled = rows.isFull
        }
    }

    private mutating func readDumpRows() {
        var next = unsafe store.durability.dumpInboxes[number].drain()
        while let job = unsafe next {
            unsafe next = unsafe job.pointee.next
            unsafe snapshots.dump.free.append(DumpRowsJob.of(job))
            snapshots.dump.rowsOut -= 1
        }
    }
}
