import Keyspace

/// The result of checking every byte of a data directory.
public struct CheckReport: Sendable {
    public var node: NodeID?
    /// The damage that prevents startup, with its locations.
    public var damage: [Damage] = []
    /// The torn journal tails that startup would cut off and report.
    public var tornTails: [TornTail] = []
    /// Unreferenced files. Startup removes them.
    public var leftovers: [String] = []
    public var snapshotRecords: UInt64 = 0
    public var snapshotTombstones: UInt64 = 0
    public var journals = 0
    /// Changes in the journals that are not in the snapshot.
    public var changes: UInt64 = 0

    public var isSound: Bool { damage.isEmpty }
}

/// The readable parts of a data directory, for `needletail check`. The directory is not modified.
public struct Salvage: Sendable {
    public private(set) var report = CheckReport()
    private let recovery: Recovery
    private var verdicts: [[JournalSource.Verdict]] = []
    /// The intact blocks of the snapshot.
    private var blocks: [SnapshotFooter.Block] = []

    /// The number of shards in the last run.
    public var shardCount: Int { recovery.epochs.last?.count ?? 1 }

    /// Checks all files. Throws only on an I/O error.
    public init(_ disk: any Disk) throws(DiskFailure) {
        var damage: [Damage] = []
        var contents = DirectoryContents()
        var found: Recovery?
        do throws(JournalFailure) {
            contents = try DirectoryContents.list(disk)
            // Report first the error that startup would report.
            found = try Recovery.open(disk)
        } catch { try Salvage.collectDamage(from: error, into: &damage) }
        var snapshot = found?.snapshot
        if found == nil {
            var manifest: Manifest?
            if contents.hasManifest {
                do throws(JournalFailure) {
                    manifest = try DirectoryContents.readManifest(disk)
                } catch {
                    try Salvage.collectDamage(from: error, into: &damage)
                }
            }
            if contents.hasSnapshot {
                do throws(JournalFailure) { snapshot = try SnapshotSource.open(disk) } catch {
                    try Salvage.collectDamage(from: error, into: &damage)
                    snapshot = try Salvage.scanSnapshot(on: disk)
                }
            }
            let likely: Manifest
            if let manifest {
                likely = manifest
            } else {
                likely = try Salvage.reconstructManifest(
                    on: disk, contents: contents, snapshot: snapshot)
            }
            do throws(JournalFailure) {
                found = try Recovery(
                    likely, snapshot: snapshot, contents: contents, isGuessed: manifest == nil)
            } catch {
                // The snapshot and the manifest don't belong together: trust the journals.
                snapshot = nil
                found = try? Recovery(
                    likely, snapshot: nil, contents: contents, isGuessed: manifest == nil)
            }
        }
        recovery = found ?? .none
        report.node = recovery.node
        report.leftovers = recovery.leftovers
        for journals in recovery.epochs {
            var epochVerdicts: [JournalSource.Verdict] = []
            for journal in journals {
                var verdict = JournalSource.Verdict(last: journal.start)
                do throws(JournalFailure) {
                    try journal.scanAndValidate(disk, into: &verdict)
                } catch {
                    try Salvage.collectDamage(from: error, into: &damage)
                }
                report.journals += 1
                report.changes += verdict.last - min(verdict.last, journal.start)
                report.tornTails += verdict.tornTails
                epochVerdicts.append(verdict)
            }
            verdicts.append(epochVerdicts)
        }
        if let snapshot { try checkSnapshot(on: disk, snapshot: snapshot, damage: &damage) }
        var seen: Set<Damage> = []
        report.damage = damage.filter { seen.insert($0).inserted }
    }

    private static func collectDamage(
        from failure: JournalFailure, into damage: inout [Damage]
    ) throws(DiskFailure) {
        switch failure {
        case .damage(let found): damage.append(found)
        case .disk(let failure): throw failure
        }
    }

    /// Unpacks every block of the snapshot.
    private mutating func checkSnapshot(
        on disk: any Disk, snapshot: SnapshotSource, damage: inout [Damage]
    ) throws(DiskFailure) {
        let file = try disk.open(FileNames.snapshot, forWriting: false)
        defer { disk.close(file) }
        var reader = SnapshotBlockReader()
        let key = snapshot.header.key
        for block in snapshot.footer.blocks {
            var records: UInt64 = 0
            var tombstones: UInt64 = 0
            do throws(JournalFailure) {
                try snapshot.loadBlock(on: disk, file: file, block: block, into: &reader)
            } catch {
                try Salvage.collectDamage(from: error, into: &damage)
                continue
            }
            let isSound = reader.readRecords(block, key: key) { record in
                if record.kind == .updated { records += 1 } else { tombstones += 1 }
            }
            guard isSound else {
                damage.append(SnapshotSource.corruptBlockDamage(block))
                continue
            }
            report.snapshotRecords += records
            report.snapshotTombstones += tombstones
            blocks.append(block)
            reader.shrinkBuffers()
        }
    }

    // MARK: Missing headers and footers

    /// Reads a snapshot that has no footer by scanning its blocks from the start.
    private static func scanSnapshot(on disk: any Disk) throws(DiskFailure) -> SnapshotSource? {
        let file = try disk.open(FileNames.snapshot, forWriting: false)
        defer { disk.close(file) }
        let size = try disk.size(file)
        guard let header = try? SnapshotSource.readHeader(disk, file) else { return nil }
        var footer = SnapshotFooter()
        footer.ends = header.starts
        var offset = header.bytes.count
        while offset + SnapshotBlock.headBytes <= size {
            let head = try disk.bytes(file, at: offset, count: SnapshotBlock.headBytes)
            guard let block = SnapshotFooter.Block(head, at: offset),
                block.shard < header.starts.count, offset + Int(block.bytes) <= size
            else { break }
            footer.blocks.append(block)
            offset += Int(block.bytes)
        }
        return SnapshotSource(header: header, footer: footer, bytes: size)
    }

    /// Reconstructs a lost manifest from the existing segments.
    private static func reconstructManifest(
        on disk: any Disk, contents: DirectoryContents, snapshot: SnapshotSource?
    ) throws(DiskFailure) -> Manifest {
        var manifest = Manifest(
            node: snapshot?.header.epoch.node ?? NodeID(high: 0, low: 0),
            snapshot: snapshot?.header.number ?? 0, runs: [])
        for number in Set(contents.segments.map(\.epoch)).sorted() where number > 0 {
            let segments = contents.segments.filter { $0.epoch == number }
            var epoch: Epoch?
            for segment in segments where epoch == nil {
                let path = FileNames.segmentPath(
                    epoch: number, shard: segment.shard, sequence: segment.sequence)
                let file = try disk.open(path, forWriting: false)
                defer { disk.close(file) }
                let header = try disk.bytes(file, at: 0, count: Segment.headerBytes)
                epoch = Segment(reading: header)?.epoch
            }
            guard let epoch, epoch.number == number else { continue }
            manifest.node = epoch.node
            let journals = (0..<epoch.shards).map { shard in
                let first = segments.filter { $0.shard == shard }.map(\.sequence).min()
                return Manifest.Extent(start: 0, end: nil, firstSegment: first ?? 0)
            }
            manifest.runs.append(Manifest.Run(number: number, salt: epoch.salt, journals: journals))
        }
        return manifest
    }

    // MARK: Repair

    /// Writes what can be read into an empty directory: the sound blocks of the snapshot, each
    /// journal up to the first damage in it, and the uploaded files. `report` lists the missing data.
    public func writeRepairedCopy(from disk: any Disk, into other: any Disk) throws(DiskFailure) {
        guard let (manifest, segments) = recovery.planDirectoryCopy(verdicts) else { return }
        try other.makeDirectory(FileNames.journals)
        for (path, bytes) in segments {
            try Salvage.copyFile(from: disk, path: path, bytes: bytes, into: other)
        }
        try other.syncDirectory(FileNames.journals)
        if let snapshot = recovery.snapshot {
            try copyIntactBlocks(from: disk, snapshot: snapshot, into: other)
        }
        try Salvage.copyUploadedFiles(from: disk, into: other)
        try manifest.write(to: other)
    }

    private static func copyUploadedFiles(from disk: any Disk, into other: any Disk)
        throws(DiskFailure)
    {
        let names = try disk.list(FileNames.files).filter { FileNames.isFileVersionName($0[...]) }
        guard !names.isEmpty else { return }
        try other.makeDirectory(FileNames.files)
        for name in names {
            try copyFile(from: disk, path: "\(FileNames.files)/\(name)", bytes: .max, into: other)
        }
        try other.syncDirectory(FileNames.files)
    }

    private static func copyFile(
        from disk: any Disk, path: String, bytes: Int, into other: any Disk
    ) throws(DiskFailure) {
        let source = try disk.open(path, forWriting: false)
        defer { disk.close(source) }
        let target = try other.create(path)
        defer { other.close(target) }
        try copyRange(
            from: disk, source: source, offset: 0, bytes: bytes, to: other, target: target, at: 0)
        try other.sync(target)
    }

    private static func copyRange(
        from disk: any Disk, source: DiskFile, offset from: Int, bytes: Int, to other: any Disk,
        target: DiskFile, at: Int
    ) throws(DiskFailure) {
        var done = 0
        while done < bytes {
            let piece = try disk.bytes(
                source, at: from + done, count: min(FileWindow.bytes, bytes - done))
            if piece.isEmpty { return }
            try other.write(target, piece, at: at + done)
            done += piece.count
        }
    }

    /// Copies the snapshot's intact blocks, with a footer that refers only to data that exists.
    private func copyIntactBlocks(
        from disk: any Disk, snapshot: SnapshotSource, into other: any Disk
    ) throws(DiskFailure) {
        let source = try disk.open(FileNames.snapshot, forWriting: false)
        defer { disk.close(source) }
        let target = try other.create(FileNames.snapshot)
        defer { other.close(target) }
        let opening = snapshot.header.bytes
        try other.write(target, opening)
        var footer = SnapshotFooter()
        footer.ends = snapshot.header.starts
        footer.records = report.snapshotRecords
        footer.tombstones = report.snapshotTombstones
        var at = opening.count
        for block in blocks {
            try Salvage.copyRange(
                from: disk, source: source, offset: Int(block.offset), bytes: Int(block.bytes),
                to: other, target: target, at: at)
            var moved = block
            moved.offset = UInt64(at)
            footer.blocks.append(moved)
            at += Int(block.bytes)
        }
        try other.write(target, footer.encode(at: at, key: snapshot.header.key), at: at)
        try other.sync(target)
        try other.syncDirectory("")
    }
}

extension SnapshotFooter.Block {
    /// Parses a block's header; nil if it is invalid.
    init?(_ head: [UInt8], at offset: Int) {
        var parser = ByteParser(head)
        guard parser.read(UInt32.self) == SnapshotBlock.magic,
            let bytes = parser.read(UInt32.self), bytes >= SnapshotBlock.headBytes,
            let rawBytes = parser.read(UInt32.self), rawBytes <= SnapshotBlock.rawBytesMax,
            let records = parser.read(UInt32.self), records <= SnapshotBlock.recordsMax,
            let shard = parser.read(UInt16.self), parser.read(UInt16.self) == 0
        else { return nil }
        self.init(
            offset: UInt64(offset), bytes: bytes, rawBytes: rawBytes, records: records,
            shard: shard)
    }
}
