package import Cluster
import Safety

/// Whether a write that needs a lease may run.
package enum LeaseStatus { case granted, waits, refused(WriteBlock) }

/// One shard's view of the common write lease, and its work that waits for it. Each waiting step has
/// a pending-reply slot or a slot in the account service, which bounds their number.
package struct LeaseWaiters {
    typealias Step = Callback<(inout Shard, _ hasMajority: Bool) -> Void>

    /// The cluster thread has granted the lease, and no barrier has closed it since. It may have expired.
    private(set) var isOpen = false
    /// Why writes are held up; nil: they are not.
    private(set) var block: WriteBlock?
    private var hasRequested = false
    /// The last turn in which this lease or that of a group has opened.
    private var openedTurn: UInt32 = 0
    /// How many changes of a table's consistency are running.
    private var pinCount = 0
    private var steps: [Step] = []
    /// The tickets of blocked clients that were woken while a lease was refused.
    private var refusedTickets: [UInt64] = []

    init(startsAsMember: Bool) { block = startsAsMember ? .starting : nil }

    /// Why writes that read first are refused.
    var refusal: WriteBlock? { block == .slow ? nil : block }
    var stepCount: Int { steps.count }
    var isPinned: Bool { pinCount > 0 }

    /// Decides on a write. With `mustAsk`, the shard has to ask the cluster thread for the lease.
    mutating func request(isBlindWrite: Bool, hasExpired: Bool) -> (LeaseStatus, mustAsk: Bool) {
        if let refusal {
            return (isBlindWrite && !refusal.refusesAll ? .granted : .refused(refusal), false)
        }
        if isOpen, !hasExpired { return (.granted, false) }
        let mustAsk = !hasRequested
        hasRequested = true
        return (isBlindWrite && block == .slow ? .granted : .waits, mustAsk)
    }

    mutating func add(_ step: Step) { steps.append(step) }

    /// Call when the lease has come, or is refused. The next write that lacks it asks again.
    mutating func takeSteps() -> [Step] {
        hasRequested = false
        return exchange(&steps, with: [])
    }

    mutating func didOpen(inTurn turn: UInt32) {
        isOpen = true
        openedTurn = turn
    }

    mutating func groupLeaseDidOpen(inTurn turn: UInt32) { openedTurn = turn }

    /// Connections that have waited for a lease get one turn before any lease is given up again.
    func mayCloseLeases(inTurn turn: UInt32) -> Bool { openedTurn != turn }

    mutating func close() { isOpen = false }

    mutating func blockDidChange(to block: WriteBlock?) { self.block = block }

    mutating func pin() { pinCount += 1 }

    mutating func unpin() {
        invariant(isPinned, "the lease is unpinned more often than it was pinned")
        pinCount -= 1
    }

    /// The blocked client with this ticket is woken again when the reasons to refuse have changed.
    package mutating func didRefuseBlockedClient(ticket: UInt64) { refusedTickets.append(ticket) }

    mutating func takeRefusedTickets() -> [UInt64] { exchange(&refusedTickets, with: []) }
}
