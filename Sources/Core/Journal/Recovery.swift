public import Keyspace
import Safety

/// The contents of a data directory, and the steps that recover a node from it.
///
/// ```swift
/// let recovery = try Recovery.open(disk)
/// let verdicts = try recovery.scanAndValidateJournals(disk) // or each on a thread of its own
/// try recovery.syncAndRemoveLeftovers(disk, verdicts: verdicts)
/// let incomplete = recovery.incompleteTransactions(verdicts)
/// try recovery.readRecords(disk, for: shard, of: count, …) { … } // each shard's thread
/// let epoch = …                                    // number: recovery.nextEpoch
/// …                                                // first segments of all shards, synced
/// let manifest = recovery.makeManifest(verdicts, beginning: epoch, …)
/// try manifest.write(to: disk)
/// recovery.trimJournals(disk, verdicts: verdicts, manifest: manifest) // frees unused space
/// ```
///
/// Nothing of the new run may be acknowledged before that manifest is written. A crash anywhere
/// in between leaves a directory that is recovered to the same state.
public struct Recovery: Sendable {
    /// Nil for a directory that no node has used.
    public let manifest: Manifest?
    public let snapshot: SnapshotSource?
    /// The journals to replay, by epoch (oldest first), then by shard.
    public let epochs: [[JournalSource]]
    /// Files nothing refers to.
    public let leftovers: [String]

    /// The recovery of an empty directory.
    public static let none = Recovery(leftovers: [])

    public var node: NodeID? { manifest?.node }
    public var isEmpty: Bool { manifest == nil }
    /// The number of the run about to begin.
    public var nextEpoch: UInt64 { (manifest?.runs.last?.number ?? 0) + 1 }

    /// Reads the manifest and the snapshot's metadata. Changes nothing.
    ///
    /// `ends` is for a directory in which a node runs: its journals are read only up to there.
    public static func open(
        _ disk: any Disk, endingAt ends: [CommitPosition]? = nil
    ) throws(JournalFailure) -> Recovery {
        let contents = try DirectoryContents.read(disk)
        guard var manifest = contents.manifest else {
            return try openWithoutManifest(disk, contents: contents)
        }
        if let ends, var run = manifest.afterCleanShutdown(endingAt: ends).runs.last {
            for (shard, journal) in run.journals.enumerated() where journal.end == journal.start {
                run.journals[shard].firstSegment = 0
            }
            manifest.runs[manifest.runs.count - 1] = run
        }
        let snapshot = try openSnapshot(on: disk, contents: contents, manifest: manifest)
        return try Recovery(manifest, snapshot: snapshot, contents: contents)
    }

    /// Determines which journals to replay. `isGuessed`: the manifest was lost and reconstructed,
    /// so the journals' ends are guesses.
    init(
        _ manifest: Manifest, snapshot: SnapshotSource?, contents: DirectoryContents,
        isGuessed: Bool = false
    ) throws(JournalFailure) {
        var epochs: [[JournalSource]] = []
        var named: Set<String> = []
        for run in manifest.runs {
            let epoch = manifest.epoch(of: run)
            // Skip earlier runs: the snapshot contains all of their changes.
            if let snapshot, run.number < snapshot.header.epoch.number { continue }
            let covered = snapshot?.header.epoch.number == run.number ? snapshot : nil
            if let covered, covered.header.epoch != epoch {
                throw .damage(
                    Damage(
                        FileNames.snapshot, at: 0, "it belongs to a different run than the manifest"
                    )
                )
            }
            var journals: [JournalSource] = []
            for (shard, journal) in run.journals.enumerated() {
                let sequences = contents.segments
                    .filter { $0.epoch == run.number && $0.shard == shard }
                    .map(\.sequence).filter {
                        journal.firstSegment > 0 && $0 >= journal.firstSegment
                    }
                    .sorted()
                journals.append(
                    JournalSource(
                        epoch: epoch, shard: shard,
                        start: max(journal.start, covered?.header.starts[shard] ?? 0),
                        end: journal.end, reached: covered?.footer.ends[shard] ?? 0,
                        firstSegment: journal.firstSegment, sequences: sequences,
                        mayBeCut: journal.end != nil || isGuessed))
                for sequence in sequences {
                    named.insert(Segment(epoch, shard: shard, sequence: sequence).path)
                }
            }
            epochs.append(journals)
        }
        self.manifest = manifest
        self.snapshot = snapshot
        self.epochs = epochs
        leftovers = contents.files.filter { !named.contains($0) }
    }

    private init(leftovers: [String]) {
        manifest = nil
        snapshot = nil
        epochs = []
        self.leftovers = leftovers
    }

    /// Follows every journal to its end, one after the other.
    public func scanAndValidateJournals(_ disk: any Disk) throws(JournalFailure) -> [[JournalSource
        .Verdict]]
    {
        var verdicts: [[JournalSource.Verdict]] = []
        for journals in epochs {
            var epochVerdicts: [JournalSource.Verdict] = []
            for journal in journals { epochVerdicts.append(try journal.scanAndValidate(disk)) }
            verdicts.append(epochVerdicts)
        }
        return verdicts
    }

    /// Syncs the data that was read, and removes unreferenced files.
    public func syncAndRemoveLeftovers(
        _ disk: any Disk, verdicts: [[JournalSource.Verdict]]
    ) throws(JournalFailure) {
        do throws(DiskFailure) {
            // After a kill, a manifest that was just renamed into place may not be durable yet.
            try disk.syncDirectory("")
            for (journals, epochVerdicts) in zip(epochs, verdicts) {
                for (journal, verdict) in zip(journals, epochVerdicts) {
                    try journal.syncSegments(disk, verdict: verdict)
                }
            }
            for path in leftovers { try disk.remove(path) }
            if leftovers.contains(where: { $0.hasPrefix(FileNames.journals) }) {
                try disk.syncDirectory(FileNames.journals)
            }
        } catch {
            throw .disk(error)
        }
    }

    /// Frees obsolete journal space once `manifest` records where the journals end. Failed
    /// operations are retried at the next start.
    public func trimJournals(
        _ disk: any Disk, verdicts: [[JournalSource.Verdict]], manifest: Manifest
    ) {
        for (journals, epochVerdicts) in zip(epochs, verdicts) {
            for (journal, verdict) in zip(journals, epochVerdicts) {
                try? journal.trimSegments(disk, verdict: verdict)
            }
        }
        for path in (try? manifest.obsoleteFiles(on: disk)) ?? [] { try? disk.remove(path) }
    }

    /// Passes all valid records for one shard of `count` to `body`: the snapshot, then the journals,
    /// oldest first. A record may come more than once, or after a newer one, so the receiver must
    /// let the highest stamp win. A key's last change comes last, so an evicted record does not
    /// come back.
    ///
    /// The slots of records of the snapshot are left out unless `withSlots`.
    ///
    /// Records of uncommitted transactions go to `skipped` instead. Pass those transactions as
    /// `incomplete` if they are already computed.
    ///
    /// Every shard of the new run calls this on its own thread.
    public func readRecords(
        _ disk: any Disk, for shard: Int, of count: Int, verdicts: [[JournalSource.Verdict]],
        incomplete: [Set<UInt64>]? = nil, withSlots: Bool = true,
        skipped: (borrowing JournalRecord) -> Void = { _ in },
        _ body: (borrowing JournalRecord) -> Void
    ) throws(JournalFailure) {
        let incomplete = incomplete ?? self.incompleteTransactions(verdicts)
        if let snapshot {
            try snapshot.readRecords(disk, for: shard, of: count, withSlots: withSlots, body)
        }
        for (index, journals) in epochs.enumerated() {
            for journal in journals where journal.mayHaveRecords(for: shard, of: count) {
                try journal.readRecords(
                    disk, for: shard, of: count, verdicts: verdicts[index],
                    incomplete: incomplete[index], skipped: skipped, body)
            }
        }
    }

    /// Makes the `Replay` for the records that `readRecords` passes to one shard of `count`.
    public func makeReplay(for shard: Int, of count: Int, verdicts: [[JournalSource.Verdict]])
        -> Replay
    {
        let own = zip(epochs.joined(), verdicts.joined()).compactMap { journal, verdict in
            journal.mayHaveRecords(for: shard, of: count) ? verdict : nil
        }
        return Replay(verdicts: own)
    }

    /// Estimates how many keys a shard has after `readRecords`.
    public func estimatedRecordCount(
        for shard: Int, of count: Int, verdicts: [[JournalSource.Verdict]]
    ) -> Int {
        let addedKeys = verdicts.joined().reduce(0) { $0 + $1.addedKeys }
        return snapshotRecordCount(for: shard, of: count) + max(0, addedKeys) / count
    }

    private func snapshotRecordCount(for shard: Int, of count: Int) -> Int {
        guard let snapshot else { return 0 }
        let blocks = snapshot.footer.blocks
        if snapshot.header.epoch.shards != count {
            return blocks.reduce(0) { $0 + Int($1.records) } / count
        }
        return blocks.reduce(0) { $0 + (Int($1.shard) == shard ? Int($1.records) : 0) }
    }

    /// The incomplete transactions of each epoch.
    public func incompleteTransactions(_ verdicts: [[JournalSource.Verdict]]) -> [Set<UInt64>] {
        verdicts.map { TransactionsSeen.incompleteTransactions($0) }
    }

    /// The manifest for a new run on top of the recovered state. Each new journal starts at segment
    /// 1, after position 0.
    public func makeManifest(
        _ verdicts: [[JournalSource.Verdict]], beginning epoch: Epoch
    ) -> Manifest {
        var runs: [Manifest.Run] = []
        for (journals, epochVerdicts) in zip(epochs, verdicts) {
            let isEmpty = zip(journals, epochVerdicts).allSatisfy { $0.start >= $1.last }
            // Omit a run that has no changes beyond the snapshot.
            if isEmpty { continue }
            runs.append(Self.endedRun(of: journals, verdicts: epochVerdicts))
        }
        runs.append(
            Manifest.Run(
                number: epoch.number, salt: epoch.salt,
                journals: Array(
                    repeating: Manifest.Extent(start: 0, end: nil, firstSegment: 1),
                    count: epoch.shards)))
        return Manifest(
            node: epoch.node, snapshot: snapshot?.header.number ?? 0, runs: runs)
    }

    /// What a copy of the directory needs beside the snapshot: a manifest in which every journal has
    /// ended, and the valid part of each segment. Nil for an empty directory.
    func planDirectoryCopy(
        _ verdicts: [[JournalSource.Verdict]]
    ) -> (manifest: Manifest, segments: [(path: String, bytes: Int)])? {
        guard let node else { return nil }
        var closed = Manifest(node: node, snapshot: snapshot?.header.number ?? 0, runs: [])
        var segments: [(path: String, bytes: Int)] = []
        for (journals, epochVerdicts) in zip(epochs, verdicts) {
            closed.runs.append(Self.endedRun(of: journals, verdicts: epochVerdicts))
            for (journal, verdict) in zip(journals, epochVerdicts)
            where verdict.last > journal.start {
                segments += zip(journal.sequences, verdict.segmentBytes).map {
                    (journal.segment($0).path, $1)
                }
            }
        }
        return (closed, segments)
    }

    /// An epoch whose journals end where they were found to end.
    private static func endedRun(of journals: [JournalSource], verdicts: [JournalSource.Verdict])
        -> Manifest.Run
    {
        let ended = zip(journals, verdicts).map { journal, verdict in
            Manifest.Extent(
                start: journal.start, end: verdict.last,
                firstSegment: verdict.last > journal.start ? journal.firstSegment : 0)
        }
        return Manifest.Run(
            number: journals[0].epoch.number, salt: journals[0].epoch.salt, journals: ended)
    }

    // MARK: Parts

    private static func openSnapshot(
        on disk: any Disk, contents: DirectoryContents, manifest: Manifest
    ) throws(JournalFailure) -> SnapshotSource? {
        guard contents.hasSnapshot else {
            guard manifest.snapshot == 0 else {
                throw .damage(Damage(FileNames.snapshot, at: 0, "the file is missing"))
            }
            return nil
        }
        let snapshot = try SnapshotSource.open(disk)
        guard snapshot.header.epoch.node == manifest.node,
            snapshot.header.number >= manifest.snapshot
        else {
            throw .damage(
                Damage(FileNames.snapshot, at: 0, "it is not the snapshot that the manifest names"))
        }
        return snapshot
    }

    /// Handles a directory without a manifest: either it is new, or the node must not start in it.
    private static func openWithoutManifest(
        _ disk: any Disk, contents: DirectoryContents
    ) throws(JournalFailure) -> Recovery {
        if contents.hasSnapshot {
            throw .damage(
                Damage(FileNames.manifest, at: 0, "it is missing, but there is a snapshot"))
        }
        // A first start that crashed before writing its manifest leaves segments without frames.
        for segment in contents.segments {
            let path = FileNames.segmentPath(
                epoch: segment.epoch, shard: segment.shard, sequence: segment.sequence)
            let window = try FileWindow.open(disk, path)
            let hasFrames = try hasMoreThanHeader(window)
            if segment.epoch != 1 || segment.sequence != 1 || hasFrames {
                throw .damage(
                    Damage(FileNames.manifest, at: 0, "it is missing, but there are journals"))
            }
        }
        return Recovery(leftovers: contents.files)
    }

    private static func hasMoreThanHeader(
        _ window: consuming FileWindow
    ) throws(JournalFailure) -> Bool {
        var window = window
        var offset = Segment.headerBytes
        while offset + 8 <= window.size {
            guard try window.load(at: offset, count: 8) else { break }
            if window.bytes(at: offset, count: 8).integer(at: 0, as: UInt64.self) != 0 {
                return true
            }
            offset += 8
        }
        return false
    }
}

/// The files of a directory, by kind.
struct DirectoryContents {
    var manifest: Manifest?
    var hasManifest = false
    var hasSnapshot = false
    var segments: [(epoch: UInt64, shard: Int, sequence: UInt32)] = []
    /// All segments and unfinished files. Other files do not belong to the journal.
    var files: [String] = []

    static func read(_ disk: any Disk) throws(JournalFailure) -> DirectoryContents {
        var contents = try list(disk)
        if contents.hasManifest { contents.manifest = try readManifest(disk) }
        return contents
    }

    /// Lists the files without reading them.
    static func list(_ disk: any Disk) throws(JournalFailure) -> DirectoryContents {
        var contents = DirectoryContents()
        do throws(DiskFailure) {
            let names = try disk.list("")
            contents.hasSnapshot = names.contains(FileNames.snapshot)
            for name in [FileNames.manifest, FileNames.snapshot] {
                let temporary = name + FileNames.temporarySuffix
                if names.contains(temporary) { contents.files.append(temporary) }
            }
            for name in try disk.list(FileNames.journals) {
                guard let segment = FileNames.parseSegmentName(name) else { continue }
                contents.segments.append(segment)
                contents.files.append("\(FileNames.journals)/\(name)")
            }
            contents.hasManifest = names.contains(FileNames.manifest)
        } catch { throw .disk(error) }
        return contents
    }

    static func readManifest(_ disk: any Disk) throws(JournalFailure) -> Manifest {
        let bytes = try wrappingDiskFailure { () throws(DiskFailure) in
            try disk.contents(FileNames.manifest, bytesMax: Manifest.bytesMax)
        }
        return try wrappingDamage { () throws(Damage) in
            guard let bytes else { throw Damage(FileNames.manifest, at: 0, "it is far too long") }
            return try Manifest.decode(bytes)
        }
    }
}
