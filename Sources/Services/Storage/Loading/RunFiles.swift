import Journal
import Machine
import Synchronization

/// The files that a run needs before it can acknowledge a write: the first segment of each shard's
/// journal, and the manifest that names them.
///
/// On a full disk the node starts without them and serves reads. Each shard then tries again on a
/// worker. Until that succeeds, the directory stays as the last run has left it.
public final class RunFiles: Sendable {
    let epoch: Epoch
    let manifest: Manifest
    private let disk: any Disk
    private let isZeroed: Bool
    /// Released after the trim, because it can be large.
    private let earlier: Guarded<(Recovery, [[JournalSource.Verdict]])?>
    /// A failed attempt keeps its segments, because its manifest may have reached the disk.
    private let segments = Guarded<[JournalWriter.ReadySegment]>([])
    private let isComplete = Atomic(false)

    init(
        _ disk: any Disk, after recovery: Recovery, _ verdicts: [[JournalSource.Verdict]],
        shards: Int, zeroed isZeroed: Bool
    ) {
        let node = recovery.node ?? NodeID(high: Randomness.uint64(), low: Randomness.uint64())
        epoch = Epoch(
            node: node, number: recovery.nextEpoch, salt: Randomness.uint64(), shards: shards)
        manifest = recovery.makeManifest(verdicts, beginning: epoch)
        self.disk = disk
        earlier = Guarded((recovery, verdicts))
        self.isZeroed = isZeroed
    }

    public var exist: Bool { isComplete.load(ordering: .acquiring) }

    /// The number of this run's epoch, once its files exist.
    public var existingEpoch: UInt64? { exist ? epoch.number : nil }

    /// The journal with which a shard starts.
    func makeWriter(for shard: Int) throws(DiskFailure) -> JournalWriter {
        do throws(DiskFailure) {
            return JournalWriter(try firstSegment(of: shard))
        } catch {
            guard error.isOutOfSpace else { throw error }
            return JournalWriter(awaiting: firstSegmentRequest(for: shard), after: error)
        }
    }

    /// First makes all files that are missing. This call blocks.
    func firstSegment(of shard: Int) throws(DiskFailure) -> JournalWriter.ReadySegment {
        try segments.withLock { segments throws(DiskFailure) in
            if !exist { try createMissingFiles(&segments) }
            return segments[shard]
        }
    }

    private func createMissingFiles(_ segments: inout [JournalWriter.ReadySegment])
        throws(DiskFailure)
    {
        try disk.makeDirectory(FileNames.journals)
        try disk.syncDirectory("")
        for shard in segments.count..<epoch.shards {
            segments.append(
                try firstSegmentRequest(for: shard).createSegment(on: disk, zeroed: isZeroed))
        }
        try manifest.write(to: disk)
        if let (recovery, verdicts) = earlier.withLock({ $0.take() }) {
            recovery.trimJournals(disk, verdicts: verdicts, manifest: manifest)
        }
        isComplete.store(true, ordering: .releasing)
    }

    /// A journal that awaits its segment must know the size, which is part of each frame's checksum.
    private func firstSegmentRequest(for shard: Int) -> JournalWriter.SegmentRequest {
        JournalWriter.firstSegmentRequest(epoch, shard: shard).atFullSize
    }
}
