import Accounts
import Replication
import Safety
import Storage
import Glibc
import Keyspace
import Machine
import Synchronization

/// Everything a shard's thread is given before it starts.
struct ShardStart: @unchecked Sendable {
    var number = 0
    let settings: ShardSettings
    let limits: StoreLimits
    let state: Immortal<NodeState>
    let choice: IOProbe.Choice
    let slotCount: Int
    /// The listening sockets by their `ListenerKind`. Only the shard that accepts
    /// connections has any.
    var listenerFDs: [Int32?] = []
    let log: Logger
    let keyspace: Keyspace.Settings
    let registry: TableRegistry
    let owners: OwnerNumbers
    let contentTypes: ContentTypes
    let usage: UsageCounters
    let accounts: AccountSettings
    /// Limits all requests with `--rate`, and only `/v1` requests without it.
    let rates: ServedRates
    let certificates: Certificates?
    let database: DatabaseExchange?
    let durability: Durability
    let exchange: ClusterExchange

    /// A shard's whole life, on its own thread.
    func run(_ report: ShardReport) {
        do throws(SystemError) {
            let limits = DriverLimits(
                socketsMax: slotCount, receiveBufferCount: settings.capacities.receiveBuffers)
            let waker = state.value.wakers[number]
            let driver =
                switch choice {
                case .uring(let features):
                    try Driver.uring(limits: limits, features: features, waker: waker)
                case .epoll: try Driver.epoll(limits: limits, waker: waker)
                }
            defer { unsafe driver.destroy() }
            var shard = try Shard.make(self, driver: driver)
            report.isReady()
            if report.waitForAll() {
                for case (let listener, let fd?) in listenerFDs.enumerated() {
                    shard.startAccepting(fd, listener: UInt32(listener))
                }
                shard.run()
            }
        } catch {
            report.failed(error)
        }
        report.hasEnded()
    }
}

/// Coordinates the shards' threads and the main thread at start and at shutdown.
final class ShardReport: @unchecked Sendable {
    private enum Verdict: UInt8, AtomicRepresentable { case open, serve, giveUp }

    private let expected: Int
    private let ready = Atomic(0)
    private let ended = Atomic(0)
    private let verdict = Atomic(Verdict.open)
    private let failures = Atomic(0)
    private let hasFailure = Atomic(false)
    /// Written by the first shard that fails, before `hasFailure`; read after it.
    private var failure: SystemError? = nil
    private let pause: UInt32 = 200

    init(expecting expected: Int) { self.expected = expected }

    func isReady() { ready.add(1, ordering: .releasing) }

    func failed(_ error: SystemError) {
        guard failures.add(1, ordering: .relaxed).oldValue == 0 else { return }
        failure = error
        hasFailure.store(true, ordering: .releasing)
    }

    func hasEnded() { ended.add(1, ordering: .releasing) }

    var allEnded: Bool { ended.load(ordering: .acquiring) == expected }

    /// Called by a shard: sleeps until all shards are ready, or one has failed. Returns whether to
    /// serve.
    func waitForAll() -> Bool {
        while true {
            switch verdict.load(ordering: .acquiring) {
            case .serve: return true
            case .giveUp: return false
            case .open: usleep(pause)
            }
        }
    }

    /// Called by the main thread: lets all shards serve once all are ready. If one fails, none
    /// serves, and its error is returned.
    func waitUntilReady() -> SystemError? {
        while true {
            if hasFailure.load(ordering: .acquiring) {
                verdict.store(.giveUp, ordering: .releasing)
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
