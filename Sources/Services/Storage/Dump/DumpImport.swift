import Glibc
public import Journal
public import Keyspace
public import Machine
import Safety

/// Imports an RDB file into a directory, from which a node can then start.
///
/// The entries become a snapshot, as if an earlier run had taken it. So they are durable before the
/// node reports that it is ready. The file is read twice, first only to check it, because its
/// checksum is at its end. Until the import is complete, a marker file in the directory says that
/// its files do not count. A start that finds the marker begins the import again.
public struct DumpImport {
    let disk: FileDisk
    let directory: String
    let file: DumpFile
    let log: Logger

    public init(disk: FileDisk, directory: String, file: DumpFile, log: Logger) {
        self.disk = disk
        self.directory = directory
        self.file = file
        self.log = log
    }

    public static let mark = "import.new"

    /// The result of an import.
    public enum Outcome {
        /// The directory has had records before, so nothing was imported.
        case notNew
        case whole
        /// Some records of the file could not be imported.
        case partial
    }

    /// Imports the file if it exists and the directory has never had records.
    public func runAtFirstStart() throws(LoadFailure) {
        guard unsafe access(file.path, F_OK) == 0 else { return try discardUnfinished() }
        // SAVE and BGSAVE will overwrite this file. If records are left out, a hard link keeps it.
        _ = try run(keepingAs: file.path + ".imported")
    }

    /// Imports the file. If some records are left out, the file gets a second name, `kept`, so that
    /// a later write to its own name does not destroy them.
    public func run(keepingAs kept: String? = nil) throws(LoadFailure) -> Outcome {
        try discardUnfinished()
        guard try hasNoPriorData() else { return .notNew }
        let began = Clock.monotonicMs()
        let totals = try file.verify()
        // Empty lists may be left out: they do not exist in Redis either.
        let isWhole = totals.skippedCount == totals.emptyLists
        if !isWhole, let kept { try file.hardLink(as: kept) }
        do throws(DiskFailure) {
            let mark = try disk.create(Self.mark)
            disk.close(mark)
            try disk.syncDirectory("")
        } catch { throw LoadFailure(error, in: directory) }
        let (reader, expired) = try writeSnapshot()
        do throws(DiskFailure) {
            try disk.remove(Self.mark)
            try disk.syncDirectory("")
        } catch { throw LoadFailure(error, in: directory) }
        log.info(
            "imported", ("file", file.path), ("written_by", reader.writtenBy ?? "unknown"),
            ("strings", reader.totals.strings), ("lists", reader.totals.lists),
            ("hashes", reader.totals.hashes), ("sets", reader.totals.sets),
            ("sorted_sets", reader.totals.sortedSets), ("streams", reader.totals.streams),
            ("expired", expired), ("ms", Clock.monotonicMs() - began))
        if let warning = reader.totals.warning {
            log.warn(
                "not imported", ("what", warning), ("file", file.path),
                ("kept", kept ?? file.path))
        }
        return isWhole ? .whole : .partial
    }

    private func hasNoPriorData() throws(LoadFailure) -> Bool {
        do throws(JournalFailure) {
            return try Recovery.open(disk).isEmpty
        } catch {
            throw LoadFailure(error, in: directory)
        }
    }

    /// Removes the files of an import that was interrupted.
    private func discardUnfinished() throws(LoadFailure) {
        do throws(DiskFailure) {
            let names = try disk.list("")
            guard names.contains(Self.mark) else { return }
            for name in [FileNames.manifest, FileNames.snapshot] where names.contains(name) {
                try disk.remove(name)
            }
            try disk.syncDirectory("")
            try disk.remove(Self.mark)
            try disk.syncDirectory("")
        } catch {
            throw LoadFailure(error, in: directory)
        }
    }

    /// Writes the snapshot, and the manifest of a run that did nothing else.
    private func writeSnapshot() throws(LoadFailure) -> (RDBReader, expired: Int) {
        let snapshot: SnapshotFile
        do throws(DiskFailure) { snapshot = try .forEmptyNode(on: disk) } catch {
            throw LoadFailure(error, in: directory)
        }
        let rows = SnapshotRows(shard: 0)
        let nowMs = Int64(Clock.wallMs())
        var clock = HybridClock(origin: 0)
        var expired = 0
        let reader: RDBReader
        do throws(LoadFailure) {
            var streams = try StreamImport(nowMs: nowMs)
            reader = try file.readEntries { (entry) throws(LoadFailure) in
                if let end = entry.expiresAtMs, end <= nowMs {
                    expired += 1
                    return
                }
                let table = DumpNames.tableName(of: entry.database)
                guard case .stream(let stream) = entry.value else {
                    add(entry, in: table, stamp: clock.next(at: nowMs), to: rows)
                    return try flushIfFull(rows, to: snapshot)
                }
                try unsafe streams.add(stream, of: entry, in: table) {
                    (record, table) throws(LoadFailure) in
                    unsafe add(record, in: table, to: rows)
                    try flushIfFull(rows, to: snapshot)
                }
            }
        } catch {
            snapshot.abandon()
            throw error
        }
        if !reader.libraries.isEmpty {
            let stored = RDBValue.string(RDBPayload.encode(libraries: reader.libraries))
            add(
                RDBEntry(database: 0, key: StoredSetting.functionsName, value: stored),
                in: ReservedTable.name(of: ReservedTable.settings), stamp: clock.next(at: nowMs),
                to: rows)
        }
        do throws(DiskFailure) {
            try snapshot.publishAsOnlyRun(adding: rows, on: disk)
        } catch {
            snapshot.abandon()
            throw LoadFailure(error, in: directory)
        }
        return (reader, expired)
    }

    private func flushIfFull(_ rows: SnapshotRows, to snapshot: SnapshotFile) throws(LoadFailure) {
        guard rows.isFull else { return }
        do throws(DiskFailure) { try snapshot.writeBlock(rows) } catch {
            throw LoadFailure(error, in: directory)
        }
    }

    /// Adds the head of a log, or one of its parts.
    private func add(_ built: Record, in table: [UInt8], to rows: SnapshotRows) {
        var record = JournalRecord()
        record.stamp = unsafe built.stamp
        record.created = unsafe built.created
        record.version = 1
        record.expiresAt = unsafe built.expiresAt
        record.valueKind = unsafe built.kind
        unsafe add(record, key: built.key, value: built.usedValue, in: table, to: rows)
    }

    private func add(_ entry: RDBEntry, in table: [UInt8], stamp: Stamp, to rows: SnapshotRows) {
        var record = JournalRecord()
        record.stamp = stamp
        record.created = stamp
        record.version = 1
        record.expiresAt = entry.expiresAtMs ?? 0
        guard let (kind, value) = Self.encodedValue(of: entry.value) else { return }
        record.valueKind = kind
        unsafe entry.key.withUnsafeBytes { key in
            unsafe value.withUnsafeBytes {
                unsafe add(record, key: key, value: $0, in: table, to: rows)
            }
        }
    }

    private func add(
        _ head: JournalRecord, key: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer,
        in table: [UInt8], to rows: SnapshotRows
    ) {
        var record = head
        unsafe table.withUnsafeBytes { table in
            record.slot = unsafe Slot.forKey(
                key.bytes, offset: Slot.offset(.shared, table: table.bytes))
            unsafe record.table = table
            unsafe record.key = key
            unsafe record.value = value
            unsafe rows.add(record)
        }
    }

    /// Encodes a value of Redis as the value of a record. nil: it is a stream, which takes several.
    public static func encodedValue(of value: RDBValue) -> (ValueKind, [UInt8])? {
        switch value {
        case .stream: return nil
        case .string(let bytes): return (.bytes, bytes)
        case .list(let elements): return (.list, encodedList(of: elements))
        case .set(let members):
            let bytes = encodedCollection(.set) { put in
                for member in members { put(member.bytes, 0) }
            }
            return (.set, bytes)
        case .hash(let parts, let endsMs):
            var fields = MemberBuffer()
            fields.reset(to: .hash, seed: Randomness.uint64())
            for index in 0..<parts.count / 2 {
                let endMs = endsMs.isEmpty ? 0 : endsMs[index]
                let name = parts[2 * index]
                let value = parts[2 * index + 1]
                fields.put(name.bytes, value: value.bytes, expiresAtMs: endMs)
            }
            return (.hash, unsafe Array(fields.value))
        case .sortedSet(let members):
            let bytes = encodedCollection(.sortedSet) { put in
                for one in members {
                    put(one.member.bytes, one.score)
                }
            }
            return (.sortedSet, bytes)
        }
    }

    /// Encodes a set or a sorted set as the value of a record.
    private static func encodedCollection(
        _ kind: ValueKind, _ fill: ((RawSpan, Double) -> Void) -> Void
    ) -> [UInt8] {
        var members = MemberBuffer()
        members.reset(to: kind, seed: Randomness.uint64())
        fill { name, score in
            members.put(name, score: score)
        }
        return unsafe Array(members.value)
    }

    /// Encodes a list as the value of a record.
    private static func encodedList(of elements: [[UInt8]]) -> [UInt8] {
        let used = elements.reduce(0) { $0 + ListEncoding.elementBytes($1.count) }
        let count = ListEncoding.headBytes + used
        return unsafe [UInt8](unsafeUninitializedCapacity: count) { buffer, filled in
            let target = UnsafeMutableRawBufferPointer(buffer)
            unsafe ListEncoding.writeHead(
                count: elements.count, front: ListEncoding.headBytes, used: used,
                to: target.baseAddress.unsafelyUnwrapped)
            var offset = ListEncoding.headBytes
            for element in elements {
                unsafe element.withUnsafeBytes {
                    unsafe offset += ListEncoding.write($0, to: target, at: offset)
                }
            }
            filled = count
        }
    }
}

extension SnapshotFile {
    /// The snapshot of a new node with one shard.
    public static func forEmptyNode(on disk: any Disk) throws(DiskFailure) -> SnapshotFile {
        let epoch = Epoch(
            node: NodeID(high: Randomness.uint64(), low: Randomness.uint64()), number: 1,
            salt: Randomness.uint64(), shards: 1)
        return try SnapshotFile(disk, SnapshotHeader(epoch: epoch, number: 1, starts: [0]))
    }

    /// Ends such a snapshot, and writes the manifest of a run that did nothing else.
    public func publishAsOnlyRun(adding rows: SnapshotRows, on disk: any Disk) throws(DiskFailure) {
        try writeBlock(rows)
        try finish(ends: [0])
        try publish()
        let journals = [Manifest.Extent(start: 0, end: 0, firstSegment: 0)]
        let run = Manifest.Run(
            number: header.epoch.number, salt: header.epoch.salt, journals: journals)
        try Manifest(node: header.epoch.node, snapshot: header.number, runs: [run]).write(to: disk)
    }
}
