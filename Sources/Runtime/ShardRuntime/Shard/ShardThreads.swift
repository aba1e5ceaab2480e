package import Accounts
import Glibc
package import Keyspace
package import Machine
package import Replication
package import Safety
package import Storage
import Synchronization

/// Everything a shard's thread is given before it starts.
package struct ShardStart: @unchecked Sendable {
    package var shardIndex = 0
    package let settings: ShardSettings
    package let limits: StoreLimits
    package let state: Immortal<NodeState>
    package let choice: IOProbe.Choice
    package let slotCount: Int
    /// The listening sockets by their `ListenerKind`. Only the shard that accepts
    /// connections has any.
    package var listenerFDs: [Int32?] = []
    package let log: Logger
    package let keyspace: Keyspace.Settings
    package let registry: TableRegistry
    package let owners: OwnerNumbers
    package let contentTypes: ContentTypes
    package let usage: UsageCounters
    package let accounts: AccountSettings
    /// Limits all requests with `--rate`, and only `/v1` requests without it.
    package let rates: ServedRates
    package let certificates: Certificates?
    package let database: DatabaseExchange?
    package let durability: Durability
    package let exchange: ClusterExchange

    package init(
        settings: ShardSettings, limits: StoreLimits,
        state: Immortal<NodeState>, choice: IOProbe.Choice, slotCount: Int,
        log: Logger, keyspace: Keyspace.Settings,
        registry: TableRegistry, owners: OwnerNumbers, contentTypes: ContentTypes,
        usage: UsageCounters, accounts: AccountSettings, rates: ServedRates,
        certificates: Certificates?, database: DatabaseExchange?, durability: Durability,
        exchange: ClusterExchange
    ) {
        self.settings = settings
        self.limits = limits
        self.state = state
        self.choice = choice
        self.slotCount = slotCount
        self.log = log
        self.keyspace = keyspace
        self.registry = registry
        self.owners = owners
        self.contentTypes = contentTypes
        self.usage = usage
        self.accounts = accounts
        self.rates = rates
        self.certificates = certificates
        self.database = database
        self.durability = durability
        self.exchange = exchange
    }

    /// Call it on the thread that will run the shard.
    func makeDriver() throws(SystemError) -> Driver {
        let limits = DriverLimits(
            socketsMax: slotCount, receiveBufferCount: settings.capacities.receiveBuffers)
        let waker = state.value.wakers[shardIndex]
        return switch choice {
        case .uring(let features):
            try Driver.makeUring(limits: limits, features: features, waker: waker)
        case .epoll: try Driver.makeEpoll(limits: limits, waker: waker)
        }
    }

    /// A shard's whole life, on its own thread.
    package func runShard(reportingTo report: ShardLatch) {
        // See `ProcessorSharing`.
        Thread.setSchedulingPolicy(.shortSlices)
        do throws(SystemError) {
            let driver = try makeDriver()
            defer { unsafe driver.destroy() }
            var shard = try Shard.make(self, driver: driver)
            report.markReady()
            if report.waitForAllShards() {
                for case (let listener, let fd?) in listenerFDs.enumerated() {
                    shard.startAccepting(fd, listener: UInt32(listener))
                }
                shard.runEventLoop()
            }
        } catch {
            report.markFailed(error)
        }
        report.markEnded()
    }
}

/// Coordinates the shards' threads and the main thread at start and at shutdown.
package final class ShardLatch: @unchecked Sendable {
    private enum Verdict: UInt8, AtomicRepresentable { case open, serve, abort }

    private let expected: Int
    private let ready = Atomic(0)
    private let ended = Atomic(0)
    private let verdict = Atomic(Verdict.open)
    private let failures = Atomic(0)
    private let hasFailure = Atomic(false)
    /// Written by the first shard that fails, before `hasFailure`; read after it.
    private var failure: SystemError? = nil
    private let pause: UInt32 = 200

    package init(expecting expected: Int) { self.expected = expected }

    func markReady() { ready.add(1, ordering: .releasing) }

    func markFailed(_ error: SystemError) {
        guard failures.add(1, ordering: .relaxed).oldValue == 0 else { return }
        failure = error
        hasFailure.store(true, ordering: .releasing)
    }

    func markEnded() { ended.add(1, ordering: .releasing) }

    package var allEnded: Bool { ended.load(ordering: .acquiring) == expected }

    /// Called by a shard: sleeps until all shards are ready, or one has failed. Returns whether to
    /// serve.
    func waitForAllShards() -> Bool {
        while true {
            switch verdict.load(ordering: .acquiring) {
            case .serve: return true
            case .abort: return false
            case .open: usleep(pause)
            }
        }
    }

    /// Called by the main thread: lets all shards serve once all are ready. If one fails, none
    /// serves, and its error is returned.
    package func waitUntilReady() -> SystemError? {
        while true {
            if hasFailure.load(ordering: .acquiring) {
                verdict.store(.abort, ordering: .releasing)
                return failure
            }
            if ready.load(ordering: .acquiring) == expected {
                verdict.store(.serve, ordering: .releasing)
                return nil
            }
            usleep(pause)
        }
    }
}
