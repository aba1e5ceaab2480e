public import Keyspace

/// Tells whether a proposal is part of this node's strong log, even after the log was trimmed.
///
/// If NATS loses the end of the log, two nodes may go on without a proposal that a third node has
/// acknowledged. `LogPosition` reveals that only while the log still has the message. So a node
/// that returns later looks up its own last proposal in the `LogHistory` of a copy's source, before
/// it lets the copy delete any of its records.
///
/// It is enough to keep the first and the last proposal of each *run*, which is one epoch of one
/// member. A node proposes only on top of what it has applied, and never changes its history within
/// a run. So if a log has a later proposal of the same run, it also has everything that was
/// acknowledged before the earlier one.
public struct LogHistory: Equatable, Sendable {
    /// The proposals of one member in one epoch. The member is the origin of the stamps.
    private struct Run: Equatable {
        let epoch: UInt32
        let first: Stamp
        var last: Stamp
    }

    private var runs: [Run] = []
    /// Runs up to this stamp may be missing. They were forgotten, or were applied by version 2.0.0,
    /// which kept no history.
    private var knownAfter: Stamp

    public init(knownAfter: Stamp = Stamp(rawValue: 0)) { self.knownAfter = knownAfter }

    /// Records the log's next proposal, which was made in this epoch of the stamp's origin.
    public mutating func recordProposal(stamp: Stamp, epoch: UInt32) {
        let index = runs.lastIndex { $0.first.origin == stamp.origin && $0.epoch == epoch }
        guard let index else { return runs.append(Run(epoch: epoch, first: stamp, last: stamp)) }
        runs[index].last = stamp
    }

    /// Whether the log is known to contain everything that was acknowledged up to the proposal with
    /// this stamp.
    public func includes(proposalAt stamp: Stamp) -> Bool {
        runs.contains { $0.first.origin == stamp.origin && $0.first <= stamp && stamp <= $0.last }
    }

    /// Whether the log is known to have gone on without this proposal. Ask only if the log has
    /// reached the stamp. For an old proposal, both this and `includes` may be false.
    public func lacks(proposalAt stamp: Stamp) -> Bool {
        stamp > knownAfter && !includes(proposalAt: stamp)
    }

    /// Forgets the runs that ended before the horizon. Every member has passed the horizon, so none
    /// will ask about them.
    public mutating func forgetRuns(before horizon: Stamp) {
        runs.removeAll { $0.last < horizon }
        knownAfter = max(knownAfter, horizon)
    }

    public func pack(into packer: inout Packer) {
        packer.put(knownAfter)
        packer.put(UInt32(runs.count))
        for run in runs {
            packer.put(run.epoch)
            packer.put(run.first)
            packer.put(run.last)
        }
    }

    public init(from: inout Unpacker) {
        knownAfter = from.readStamp()
        runs = (0..<from.readCount(bytesMin: 20)).map { _ in
            Run(epoch: from.read(UInt32.self), first: from.readStamp(), last: from.readStamp())
        }
    }
}
