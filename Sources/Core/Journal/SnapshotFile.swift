import Safety
public import Keyspace

/// A snapshot that is being written. Only one worker may use it at a time.
///
/// ```swift
/// let file = try SnapshotFile(disk, header)      // storage.db.new; starts: journal positions
/// try file.writeBlock(rows)                      // until every shard has walked to its end
/// try file.finish(ends: …)                       // each journal's position now, after all walks
/// …                                              // every journal is synced up to its end
/// try file.publish()                             // storage.db
/// try manifest.afterSnapshot(header, …).write(to: disk)  // then older segments may go
/// ```
///
/// `starts` and `ends` are taken while no transaction over shards is under way, so that the
/// snapshot never holds half of one. If anything throws, call `abandon`: the previous snapshot and
/// its journals stay valid.
public final class SnapshotFile: @unchecked Sendable {
    public let header: SnapshotHeader
    public private(set) var footer = SnapshotFooter()
    /// Bytes written so far.
    public private(set) var bytes: Int
    private let disk: any Disk
    private let file: DiskFile
    private let key: UInt32
    private var encoder = SnapshotBlockEncoder()
    private var isOpen = true

    public init(_ disk: any Disk, _ header: SnapshotHeader) throws(DiskFailure) {
        invariant(
            header.starts.count == header.epoch.shards, "a snapshot's starts are not its shards'")
        try? disk.remove(FileNames.temporarySnapshot)
        self.disk = disk
        self.header = header
        key = header.key
        let opening = header.bytes
        bytes = opening.count
        file = try disk.create(FileNames.temporarySnapshot)
        do throws(DiskFailure) { try disk.write(file, opening) } catch {
            disk.close(file)
            throw error
        }
    }

    deinit { if isOpen { disk.close(file) } }

    /// Packs rows into a block and writes it. The rows are empty afterwards.
    public func writeBlock(_ rows: SnapshotRows) throws(DiskFailure) {
        defer { rows.clear() }
        if rows.isEmpty { return }
        let block = unsafe encoder.encode(rows, key: key, at: UInt64(bytes))
        unsafe try disk.write(file, at: bytes, block.bytes)
        bytes += unsafe block.bytes.count
        unsafe footer.blocks.append(block.entry)
        footer.records += UInt64(rows.records - rows.tombstones)
        footer.tombstones += UInt64(rows.tombstones)
        encoder.shrinkBuffers()
    }

    /// Completes and syncs the file. It takes effect only with `publish`.
    public func finish(ends: [CommitPosition]) throws(DiskFailure) {
        invariant(
            zip(header.starts, ends).allSatisfy { $0 <= $1 } && ends.count == header.starts.count,
            "a snapshot ends before it begins")
        footer.ends = ends
        let closing = footer.encode(at: bytes, key: key)
        try disk.write(file, closing, at: bytes)
        bytes += closing.count
        try disk.sync(file)
        disk.close(file)
        isOpen = false
    }

    /// Replaces the previous snapshot. Every journal must already be synced up to its position in
    /// `ends`.
    public func publish() throws(DiskFailure) {
        invariant(!isOpen, "a snapshot was published before it was finished")
        try disk.rename(FileNames.temporarySnapshot, to: FileNames.snapshot)
        try disk.syncDirectory("")
    }

    public func abandon() {
        if isOpen { disk.close(file) }
        isOpen = false
        try? disk.remove(FileNames.temporarySnapshot)
    }
}

extension Manifest {
    /// The manifest after a snapshot of the running epoch is published. Earlier runs are no longer
    /// needed, nor are this run's segments before `firstSegments`: for each shard, the segment that
    /// was open when `starts` was taken.
    public func afterSnapshot(_ header: SnapshotHeader, firstSegments: [UInt32]) -> Manifest {
        let journals = zip(header.starts, firstSegments).map {
            Extent(start: $0, end: nil, firstSegment: $1)
        }
        return Manifest(
            node: node, snapshot: header.number,
            runs: [Run(number: header.epoch.number, salt: header.epoch.salt, journals: journals)])
    }

    /// Lists the journal files that are obsolete once this manifest is written. Their removal may fail
    /// and needs no sync: the next start removes any that remain.
    public func obsoleteFiles(on disk: any Disk) throws(DiskFailure) -> [String] {
        try disk.list(FileNames.journals).filter { name in
            guard let segment = FileNames.parseSegmentName(name) else { return false }
            guard let run = runs.first(where: { $0.number == segment.epoch }),
                segment.shard < run.journals.count
            else { return segment.epoch < runs.last?.number ?? 0 }
            let first = run.journals[segment.shard].firstSegment
            return first == 0 || segment.sequence < first
        }.map { "\(FileNames.journals)/\($0)" }
    }
}
