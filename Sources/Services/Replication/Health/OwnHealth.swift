import Cluster

/// What is wrong with this node itself, and what it last told the other members.
final class OwnHealth {
    /// A node reports that it is behind only after this time.
    static let behindMs: Int64 = 5000

    /// The shards whose disk takes no writes.
    private var fullShards: Set<Int> = []
    private(set) var isDiskStalled = false
    private var behindSinceMs: Int64?
    /// The members whose changes wait because of their stamps.
    private(set) var heldBack: Set<Origin> = []
    private(set) var reported = Health.well

    var isDiskFull: Bool { !fullShards.isEmpty }
    var cannotWrite: Bool { isDiskStalled || isDiskFull }

    func recordDisk(of shard: Int, isFull: Bool) {
        if isFull { fullShards.insert(shard) } else { fullShards.remove(shard) }
    }

    /// True: a stall has just ended.
    func recordDisk(isStalled: Bool) -> Bool {
        defer { isDiskStalled = isStalled }
        return isDiskStalled && !isStalled
    }

    /// False: the member's changes were held back already.
    func beginHoldingBack(_ origin: Origin) -> Bool { heldBack.insert(origin).inserted }
    func stopHoldingBack(_ origin: Origin) { heldBack.remove(origin) }

    /// Finds the state to report, and returns the one before.
    func update(isBehind: Bool, isClockFar: Bool, isGrantOverdue: Bool, at nowMs: Int64) -> Health {
        behindSinceMs = isBehind ? behindSinceMs ?? nowMs : nil
        let before = reported
        if cannotWrite {
            reported = .diskFull
        } else if isClockFar {
            reported = .clock
        } else if isGrantOverdue {
            reported = .overdue
        } else {
            reported = nowMs - (behindSinceMs ?? nowMs) >= Self.behindMs ? .behind : .well
        }
        return before
    }
}
