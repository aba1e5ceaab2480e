internal import Glibc
public import Machine

/// Runs an ``EngineSupervisor`` on a thread of its own. The supervisor waits for the engine's
/// answers and for the disk, and the node's heartbeats must go on meanwhile.
///
/// Only `start` and `stop` block.
public final class EngineThread: Sendable {
    /// What the supervisor last found.
    public struct Status: Sendable {
        public var address: EngineLink.Address
        public var nodeName: String
        public var health = EngineSupervisor.Health()
        /// The last engine that `remove` has removed.
        public var removed: String?
    }

    private struct Requests {
        var routes: (others: [String], advertise: String)?
        var removal: String?
        var stops = false
    }

    private struct State {
        /// nil until the engine has started.
        var status: Status?
        var failure: EngineFailure?
        var hasEnded = false
    }

    private static let pollEveryMs: UInt64 = 1000
    /// How often a healthy engine is asked whether it still is.
    private static let healthEveryMs: UInt64 = 3000

    private let requests = Guarded(Requests())
    private let state = Guarded(State())
    private let waker: Waker
    private let log: Logger
    private let areOthersHealthy: @Sendable () -> Bool

    /// Returns as soon as the engine's process runs. For `areOthersHealthy`, see
    /// ``EngineSupervisor/supervise(areOthersHealthy:)``.
    public static func start(
        _ settings: EngineSupervisor.Settings, _ log: Logger,
        areOthersHealthy: @escaping @Sendable () -> Bool
    ) throws(EngineFailure) -> EngineThread {
        let engine: EngineThread
        do throws(SystemError) {
            engine = EngineThread(try Waker.make(), log, areOthersHealthy)
            _ = try Thread.start(name: "engine") { engine.run(EngineSupervisor(settings)) }
        } catch {
            throw EngineFailure("NATS cannot be supervised", hint: error.description)
        }
        engine.wait { $0.status != nil || $0.hasEnded }
        if let failure = engine.state.withLock({ $0.failure }) { throw failure }
        return engine
    }

    private init(_ waker: Waker, _ log: Logger, _ areOthersHealthy: @escaping @Sendable () -> Bool)
    {
        self.waker = waker
        self.log = log
        self.areOthersHealthy = areOthersHealthy
    }

    deinit { waker.close() }

    public var status: Status { state.withLock { $0.status! } }

    /// Sets the addresses of the other members' engines, and this engine's own.
    public func change(routes: [String], advertise: String) {
        request { $0.routes = (routes, advertise) }
    }

    /// Tries once to remove an engine that is gone for good. `status` shows a success.
    public func remove(nodeName: String) { request { $0.removal = nodeName } }

    /// Returns when the engine has handed over its leaderships and has exited.
    public func stop() {
        request { $0.stops = true }
        wait(until: \.hasEnded)
    }

    private func request(_ change: (inout Requests) -> Void) {
        requests.withLock(change)
        waker.wake()
    }

    private func wait(until holds: (State) -> Bool) {
        while !state.withLock({ holds($0) }) { usleep(1000) }
    }

    // MARK: The thread

    private func run(_ supervisor: EngineSupervisor) {
        do throws(EngineFailure) {
            try supervisor.start()
            serve(supervisor)
        } catch {
            state.withLock { $0.failure = error }
        }
        supervisor.stop()
        state.withLock { $0.hasEnded = true }
    }

    private func serve(_ supervisor: EngineSupervisor) {
        var status = Status(address: supervisor.address, nodeName: supervisor.nodeName)
        var healthDueMs: UInt64 = 0
        while true {
            state.withLock { $0.status = status }
            waker.wait(ms: Self.pollEveryMs)
            let wanted = requests.withLock { exchange(&$0, with: Requests()) }
            if wanted.stops { return }
            if let routes = wanted.routes {
                supervisor.change(routes: routes.others, advertise: routes.advertise)
            }
            if let name = wanted.removal, remove(name, by: supervisor) { status.removed = name }
            if let line = supervisor.supervise(areOthersHealthy: areOthersHealthy()) {
                log.warn("engine", ("event", line))
                status = Status(address: supervisor.address, nodeName: supervisor.nodeName)
            } else if !status.health.isHealthy || Clock.monotonicMs() >= healthDueMs {
                healthDueMs = Clock.monotonicMs() + Self.healthEveryMs
                status.health = supervisor.health()
            }
        }
    }

    private func remove(_ name: String, by supervisor: EngineSupervisor) -> Bool {
        do throws(EngineFailure) {
            try supervisor.remove(nodeName: name)
            return true
        } catch {
            log.debug("engine not removed", ("name", name), ("error", error.description))
            return false
        }
    }
}
