public import Keyspace
import Safety

/// The contents of a data directory, and the steps that recover a node from it.
///
/// ```swift
/// let recovery = try Recovery.open(disk)
/// let verdicts = try recovery.examine(disk)        // or each journal on a thread of its own
/// try recovery.settle(disk, verdicts)              // makes what counts safe, removes leftovers
/// let undone = recovery.undone(verdicts)
/// try recovery.read(disk, for: shard, of: count, …) { … } // each shard's thread
/// let epoch = …                                    // number: recovery.nextEpoch
/// …                                                // first segments of all shards, synced
/// let manifest = recovery.manifest(verdicts, beginning: epoch, …)
/// try manifest.write(disk)
/// recovery.trim(disk, verdicts, manifest)          // gives back the space behind what counts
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
        let contents = try Contents.read(disk)
        guard var manifest = contents.manifest else {
            return try empty(disk, contents)
        }
        if let ends, var run = manifest.closed(at: ends).runs.last {
            for (shard, journal) in run.journals.enumerated() where journal.end == journal.start {
                run.journals[shard].firstSegment = 0
            }
            manifest.runs[manifest.runs.count - 1] = run
        }
        let snapshot = try snapshot(disk, contents, manifest)
        return try Recovery(manifest, snapshot, contents)
    }

    /// Determines which journals to replay. `isGuessed`: the manifest was lost and reconstructed,
    /// so the journals' ends are guesses.
    init(
        _ manifest: Manifest, _ snapshot: SnapshotSource?, _ contents: Contents,
        isGuessed: Bool = false
    ) throws(JournalFailure) {
        var epochs: [[JournalSource]] = []
        var named: Set<String> = []
        for run in manifest.runs {
            let epoch = manifest.epoch(run)
            // Skip earlier runs: the snapshot contains all of their changes.
            if let snapshot, run.number < snapshot.header.epoch.number { continue }
            let covered = snapshot?.header.epoch.number == run.number ? snapshot : nil
            if let covered, covered.header.epoch != epoch {
                throw .damage(
                    Damage(FileNames.snapshot, 0, "it belongs to a different run than the manifest")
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
    public func examine(_ disk: any Disk) throws(JournalFailure) -> [[JournalSource.Verdict]] {
        var verdicts: [[JournalSource.Verdict]] = []
        for journals in epochs {
            var each: [JournalSource.Verdict] = []
            for journal in journals { each.append(try journal.examine(disk)) }
            verdicts.append(each)
        }
        return verdicts
    }

    /// Syncs the data that was read, and removes unreferenced files.
    public func settle(
        _ disk: any Disk, _ verdicts: [[JournalSource.Verdict]]
    ) throws(JournalFailure) {
        do throws(DiskFailure) {
            // After a kill, a manifest that was just renamed into place may not be durable yet.
            try disk.syncDirectory("")
            for (journals, each) in zip(epochs, verdicts) {
                for (journal, verdict) in zip(journals, each) { try journal.settle(disk, verdict) }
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
    public func trim(_ disk: any Disk, _ verdicts: [[JournalSource.Verdict]], _ manifest: Manifest)
    {
        for (journals, each) in zip(epochs, verdicts) {
            for (journal, verdict) in zip(journals, each) { try? journal.trim(disk, verdict) }
        }
        for path in (try? manifest.unneeded(disk)) ?? [] { try? disk.remove(path) }
    }

    /// Passes all valid records for one shard of `count` to `body`: the snapshot, then the journals,
    /// oldest first. A record may come more than once, or after a newer one, so the receiver must
    /// let the highest stamp win. A key's last change comes last, so an evicted record does not
    /// come back.
    ///
    /// The slots of records of the snapshot are left out unless `withSlots`.
    ///
    /// Records of uncommitted transactions go to `passedOver` instead. Pass those transactions as
    /// `undone` if they are already computed.
    ///
    /// Every shard of the new run calls this on its own thread.
    public func read(
        _ disk: any Disk, for shard: Int, of count: Int, verdicts: [[JournalSource.Verdict]],
        undone: [Set<UInt64>]? = nil, withSlots: Bool = true,
        passedOver: (borrowing JournalRecord) -> Void = { _ in },
        _ body: (borrowing JournalRecord) -> Void
    ) throws(JournalFailure) {
        let undone = undone ?? self.undone(verdicts)
        if let snapshot {
            try snapshot.read(disk, for: shard, of: count, withSlots: withSlots, body)
        }
        for (number, journals) in epochs.enumerated() {
            for journal in journals where journal.hasRecords(for: shard, of: count) {
                try journal.read(
                    disk, for: shard, of: count, verdicts: verdicts[number],
                    undone: undone[number], passedOver: passedOver, body)
            }
        }
    }

    /// Estimates how many records `read` will deliver to a shard, from the snapshot alone.
    public func recordsExpected(for shard: Int, of count: Int) -> Int {
        guard let snapshot else { return 0 }
        let blocks = snapshot.footer.blocks
        if snapshot.header.epoch.shards != count {
            return blocks.reduce(0) { $0 + Int($1.records) } / count
        }
        return blocks.reduce(0) { $0 + (Int($1.shard) == shard ? Int($1.records) : 0) }
    }

    /// The incomplete transactions of each epoch.
    public func undone(_ verdicts: [[JournalSource.Verdict]]) -> [Set<UInt64>] {
        verdicts.map { TransactionsSeen.undone($0) }
    }

    /// The manifest for a new run on top of the recovered state. Each new journal starts at segment
    /// 1, after position 0.
    public func manifest(
        _ verdicts: [[JournalSource.Verdict]], beginning epoch: Epoch
    ) -> Manifest {
        var runs: [Manifest.Run] = []
        for (journals, each) in zip(epochs, verdicts) {
            let isEmpty = zip(journals, each).allSatisfy { $0.start >= $1.last }
            // Omit a run that has no changes beyond the snapshot.
            if isEmpty { continue }
            runs.append(Self.ended(journals, each))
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
    func closed(
        _ verdicts: [[JournalSource.Verdict]]
    ) -> (manifest: Manifest, segments: [(path: String, bytes: Int)])? {
        guard let node else { return nil }
        var closed = Manifest(node: node, snapshot: snapshot?.header.number ?? 0, runs: [])
        var segments: [(path: String, bytes: Int)] = []
        for (journals, each) in zip(epochs, verdicts) {
            closed.runs.append(Self.ended(journals, each))
            for (journal, verdict) in zip(journals, each) where verdict.last > journal.start {
                segments += zip(journal.sequences, verdict.segmentBytes).map {
                    (journal.segment($0).path, $1)
                }
            }
        }
        return (closed, segments)
    }

    /// An epoch whose journals end where they were found to end.
    private static func ended(_ journals: [JournalSource], _ verdicts: [JournalSource.Verdict])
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

    private static func snapshot(
        _ disk: any Disk, _ contents: Contents, _ manifest: Manifest
    ) throws(JournalFailure) -> SnapshotSource? {
        guard contents.hasSnapshot else {
            guard manifest.snapshot == 0 else {
                throw .damage(Damage(FileNames.snapshot, 0, "the file is missing"))
            }
            return nil
        }
        let snapshot = try SnapshotSource.open(disk)
        guard snapshot.header.epoch.node == manifest.node,
            snapshot.header.number >= manifest.snapshot
        else {
            throw .damage(
                Damage(FileNames.snapshot, 0, "it is not the snapshot that the manifest names"))
        }
        return snapshot
    }

    /// Handles a directory without a manifest: either it is new, or the node must not start in it.
    private static func empty(
        _ disk: any Disk, _ contents: Contents
    ) throws(JournalFailure) -> Recovery {
        if contents.hasSnapshot {
            throw .damage(
                Damage(FileNames.manifest, 0, "it is missing, but there is a snapshot"))
        }
        // A first start that crashed before writing its manifest leaves segments without frames.
        for segment in contents.segments {
            let path = FileNames.segment(
                epoch: segment.epoch, shard: segment.shard, sequence: segment.sequence)
            let window = try Window.open(disk, path)
            let hasFrames = try hasMoreThanHeader(window)
            if segment.epoch != 1 || segment.sequence != 1 || hasFrames {
                throw .damage(
                    Damage(FileNames.manifest, 0, "it is missing, but there are journals"))
            }
        }
        return Recovery(leftovers: contents.files)
    }

    private static func hasMoreThanHeader(
        _ window: consuming Window
    ) throws(JournalFailure) -> Bool {
        var window = window
        var offset = Segment.headerBytes
        while offset + 8 <= window.size {
            guard try window.load(offset, 8) else { break }
            if window.bytes(offset, 8).integer(at: 0, as: UInt64.self) != 0 { return true }
            offset += 8
        }
        return false
    }
}

/// The files of a directory, by kind.
struct Contents {
    var manifest: Manifest?
    var hasManifest = false
    var hasSnapshot = false
    var segments: [(epoch: UInt64, shard: Int, sequence: UInt32)] = []
    /// All segments and unfinished files. Other files do not belong to the journal.
    var files: [String] = []

    static func read(_ disk: any Disk) throws(JournalFailure) -> Contents {
        var contents = try list(disk)
        if contents.hasManifest { contents.manifest = try readManifest(disk) }
        return contents
    }

    /// Lists the files without reading them.
    static func list(_ disk: any Disk) throws(JournalFailure) -> Contents {
        var contents = Contents()
        do throws(DiskFailure) {
            let names = try disk.list("")
            contents.hasSnapshot = names.contains(FileNames.snapshot)
            for name in [FileNames.manifest, FileNames.snapshot] {
                let beside = name + FileNames.besideSuffix
                if names.contains(beside) { contents.files.append(beside) }
            }
            for name in try disk.list(FileNames.journals) {
                guard let segment = FileNames.parse(name) else { continue }
                contents.segments.append(segment)
                contents.files.append("\(FileNames.journals)/\(name)")
            }
            contents.hasManifest = names.contains(FileNames.manifest)
        } catch { throw .disk(error) }
        return contents
    }

    static func readManifest(_ disk: any Disk) throws(JournalFailure) -> Manifest {
        let bytes = try asking { () throws(DiskFailure) in
            try disk.contents(FileNames.manifest, bytesMax: Manifest.bytesMax)
        }
        return try judging { () throws(Damage) in
            guard let bytes else { throw Damage(FileNames.manifest, 0, "it is far too long") }
            return try Manifest.read(bytes)
        }
    }
}
