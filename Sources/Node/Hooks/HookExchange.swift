import Accounts
import Glibc
import Hooks
import Machine
import Options
import Replication
import Synchronization

struct HookMetrics {
    var count = 0
    var owed = 0
    var stopped = 0
    var deliveries: UInt64 = 0
    var failures: UInt64 = 0
    var gaps: UInt64 = 0
}

/// What the shards, the `HookService` on shard 0 and the sender thread share.
final class HookExchange: @unchecked Sendable {
    struct Post {
        let number: UInt64
        let delivery: Delivery
        /// The VAPID key, for a push.
        let pushKey: [UInt8]
    }

    struct Answer {
        let number: UInt64
        /// 0: there was none, for this reason.
        var status = 0
        var reason = ""
        var retryAfterS: Int64 = 0
    }

    /// A node that takes over must still find the deletions that the last sender had not stored.
    private static let tombstoneLifeMs: Int64 = 120_000
    private static let stopMs: UInt64 = 500

    let pushContact: String?
    let rules: AddressRules
    let credentials: SharedCredentials
    let cluster: ClusterExchange
    let log: Logger
    let backlog = Guarded(Backlog())
    let posts = Guarded<[Post]>([])
    let answers = Guarded<[Answer]>([])
    let metrics = Guarded(HookMetrics())
    /// When the thread calls shard 0 next, by the monotonic clock. So the shards' loop needs no
    /// timer for hooks.
    let alarmMs = Atomic(UInt64.max)
    let isStopping = Atomic(false)
    let isRunning = Atomic(false)
    /// Whether the node has hooks.
    let hasHooks = Atomic(false)
    let isCalled = Atomic(false)
    private let waker = Guarded<Waker?>(nil)
    /// Only shard 0 uses it.
    lazy var service = HookService(self)

    init(
        _ configuration: Configuration, _ credentials: SharedCredentials,
        _ cluster: ClusterExchange, _ log: Logger
    ) {
        pushContact = configuration.pushContact
        rules = AddressRules(allowed: configuration.pushNetworks)
        (self.credentials, self.cluster, self.log) = (credentials, cluster, log)
    }

    var isInUse: Bool { hasHooks.load(ordering: .relaxed) }

    func needlessTombstonesMs(at nowMs: Int64) -> Int64 {
        isInUse ? nowMs - Self.tombstoneLifeMs : .max
    }

    /// Makes shard 0 run `tendHooks`.
    func call() {
        guard !isCalled.exchange(true, ordering: .sequentiallyConsistent) else { return }
        cluster.send(.hooks, to: 0)
    }

    /// Wakes the thread. The first call starts it.
    func wakeSender() throws(SystemError) {
        try waker.withLock { (waker) throws(SystemError) in
            if waker == nil { waker = try HookSender.start(self) }
            waker?.wake()
        }
    }

    /// Waits until the thread has left libcurl, whose OpenSSL is torn down at exit.
    func stop() {
        isStopping.store(true, ordering: .sequentiallyConsistent)
        waker.withLock { $0?.wake() }
        let endMs = Clock.monotonicMs() + Self.stopMs
        while isRunning.load(ordering: .acquiring), Clock.monotonicMs() < endMs { usleep(1000) }
    }
}
