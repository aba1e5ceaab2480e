package import Pools
import Safety

/// Work that waits for its tenant's turn.
package enum ScheduledWork {
    /// A connection's handshake, input or output.
    case connection(WaitingConnections.Ticket)
    case mail(WaitingMail.Message)
    case job((inout Shard) -> Void)
}

/// What a shard needs to share its time. A turn that is not busy looks only at `isActive`.
package struct Scheduling: ~Copyable {
    package let scheduler = Scheduler()
    /// Whether the scheduler may know of work or time from an earlier turn.
    package internal(set) var isActive = false
    var connections = WaitingConnections()
    var mail = WaitingMail()
    var pause = QuotaPause()
    var sharing = ProcessorSharing()
    /// An estimate of the kernel's time between the turns, while there is a CPU quota.
    var kernelNs: UInt64 = 0
    /// The scheduler knows only its numbers. Each belongs to a connection or to a pending reply,
    /// and those have limits.
    private var work = Slab<ScheduledWork>(countMax: Int(Int32.max))

    mutating func add(_ new: ScheduledWork, as kind: Scheduler.Kind, for tenant: Tenant) {
        scheduler.enqueue(work.insertAssumingCapacity(new).rawValue, as: kind, for: tenant)
    }

    /// Takes out the work that the scheduler has named.
    mutating func remove(_ number: Scheduler.Work) -> ScheduledWork {
        defer { work.shrinkIfEmpty() }
        return work.remove(SlotID(rawValue: number))
    }

    /// Call when a waiting connection has closed.
    mutating func cancel(connection number: UInt32) {
        guard connections.invalidateTicket(of: number, waitingCount: scheduler.count) else {
            return
        }
        let scheduler = scheduler
        scheduler.removeAll { number in
            guard case .connection(let ticket) = work[SlotID(rawValue: number)],
                !connections.isValid(ticket)
            else { return false }
            _ = remove(number)
            return true
        }
    }
}

/// Tells a waiting connection from a later one in the same slot, which must not inherit its wait.
package struct WaitingConnections {
    package struct Ticket {
        let number: UInt32
        fileprivate let generation: UInt32
    }

    /// Fewer stale tickets are not worth a scan of all waiting work.
    private static let staleCountMin = 1024

    private var generations: [UInt32] = []
    private var staleCount = 0

    mutating func ticket(for number: UInt32) -> Ticket {
        while generations.count <= number { generations.append(0) }
        return Ticket(number: number, generation: generations[Int(number)])
    }

    func isValid(_ ticket: Ticket) -> Bool { generations[Int(ticket.number)] == ticket.generation }

    /// Call when a waiting connection has closed. True: it is time to remove the stale tickets from
    /// among the `waitingCount`.
    mutating func invalidateTicket(of number: UInt32, waitingCount: Int) -> Bool {
        generations[Int(number)] &+= 1
        staleCount += 1
        guard staleCount > max(Self.staleCountMin, waitingCount / 2) else { return false }
        staleCount = 0
        return true
    }
}
