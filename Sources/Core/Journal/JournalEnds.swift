public import Keyspace

/// How far the journals of one epoch were synced, according to a file outside them.
///
/// A journal alone can't tell an older copy of itself from one whose node has crashed.
public struct JournalEnds: Equatable, Sendable {
    /// 0: nothing is known.
    public var epoch: UInt64
    /// One for each shard.
    public var positions: [CommitPosition]

    public init(epoch: UInt64 = 0, positions: [CommitPosition] = []) {
        self.epoch = epoch
        self.positions = positions
    }
}

extension Recovery {
    /// Fails if the directory lacks changes that it has had. Call it before
    /// `syncAndRemoveLeftovers`.
    public func verifyJournalsReach(
        _ ends: JournalEnds, verdicts: [[JournalSource.Verdict]]
    ) throws(JournalFailure) {
        guard nextEpoch > ends.epoch else {
            throw .damage(Damage(FileNames.manifest, at: 0, "it is missing, or an older copy"))
        }
        // The manifest has the ends of earlier epochs, and they were checked at its start.
        guard nextEpoch == ends.epoch + 1, let journals = epochs.last, let found = verdicts.last
        else { return }
        for (journal, (verdict, end)) in zip(journals, zip(found, ends.positions))
        where verdict.last < end {
            let file = journal.segment(journal.sequences.last ?? journal.firstSegment).path
            throw .damage(Damage(file, at: 0, "it lacks changes that were synced to it"))
        }
    }
}
