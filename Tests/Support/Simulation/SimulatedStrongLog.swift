import Cluster
import Keyspace

/// The strong log as a plain list. `StrongTrial` tests how the nodes agree on it.
///
/// Each key stands for a table, so that one storm orders several tables. A position is the number
/// of proposals that a node has applied.
struct SimulatedStrongLog {
    enum Change {
        /// An idle proposal, which only moves the log's stamp.
        case idle
        /// The key's table is ordered from here on.
        case mark([UInt8])
        case record(Entry)
    }

    private(set) var proposals: [(stamp: Stamp, change: Change)] = []
    /// The last agreed record or tombstone of each key.
    private(set) var agreed: [[UInt8]: Entry] = [:]
    private var markPositions: [[UInt8]: Int] = [:]

    var end: Int { proposals.count }

    func stamp(at position: Int) -> Stamp {
        position == 0 ? Stamp(rawValue: 0) : proposals[position - 1].stamp
    }

    func isOrdered(_ key: [UInt8], at position: Int) -> Bool {
        markPositions[key].map { $0 <= position } ?? false
    }

    /// A stamp that is later than all in the log, and than `newest`.
    func nextStamp(at now: Int64, after newest: Stamp = Stamp(rawValue: 0)) -> Stamp {
        var clock = HybridClock(origin: Stamp.agreedOrigin, last: max(stamp(at: end), newest))
        return clock.next(at: now)
    }

    mutating func append(_ change: Change, stamp: Stamp) {
        proposals.append((stamp, change))
        switch change {
        case .idle: break
        case .mark(let key): markPositions[key] = end
        case .record(let entry): agreed[entry.key] = entry
        }
    }

    /// Whether a node at the log's end may have this living record of a key, or none.
    func allows(_ found: Entry?, for key: [UInt8]) -> Bool {
        guard let last = agreed[key] else { return true }
        return found == (last.isTombstone ? nil : last)
    }
}
