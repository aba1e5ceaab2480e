public import Keyspace
import Pools
import ShardRuntime
import Storage

/// The messages that a shard has not accepted yet. Their publishers wait for the reply.
struct WaitingMessages {
    struct Name: Hashable {
        let tenant: Tenant
        let hash: UInt64
    }

    /// One tenant's messages to one key, in their order.
    final class Queue {
        let name: Name
        var waiters: ArraySlice<Shard.MemoryWaiter> = []
        /// It has waited for its tenant's own earlier messages.
        var isFlood = false

        init(_ name: Name) { self.name = name }
    }

    /// A pool gives backends no share, but their flood must leave space for users.
    private static let backendsPart = 3

    var queues: [Name: Queue] = [:]
    /// The queue that has waited longest for its turn comes first.
    var turns: [Queue] = []
    /// The queues try again in the next turn.
    var isScheduled = false
    var isRetried = false
    var hasTimer = false
    private var pool: Pool

    init(bytesMax: Int) { pool = Pool(.waitingMessages, capacity: bytesMax) }

    static func tenant(of caller: Caller) -> Tenant {
        if caller == .pusherClient { return .user(caller.principal.rawValue) }
        // A publisher has signed in, or is on this machine.
        return Tenant(caller, network: 0)
    }

    /// False: the message is refused.
    mutating func reserveBytes(_ bytes: Int, for tenant: Tenant) -> Bool {
        if tenant == .backend, case let own = pool.amountHeld(by: tenant), own > 0 {
            guard own + bytes <= pool.capacity / Self.backendsPart,
                pool.hasCapacity(bytes, for: tenant)
            else { return false }
        }
        return pool.tryAcquire(bytes, for: tenant, isIndivisible: true)
    }

    mutating func releaseBytes(_ bytes: Int, from tenant: Tenant) {
        pool.release(bytes, from: tenant)
    }

    /// Counts a message that has waited in vain. A tenant's own flood is no problem of the node.
    func countRefusal(for tenant: Tenant, isFlood: Bool) {
        if isFlood, tenant == .backend { return }
        pool.countRefusal(of: isFlood ? pool.capacity : 0, for: tenant)
    }
}

extension Caller {
    /// Publishes the events of Pusher's clients, which together wait as one user.
    public static var pusherClient: Caller { Caller(.pusher, [.admin, .ownerless]) }
}
