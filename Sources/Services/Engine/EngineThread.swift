internal import Glibc
public import Machine

/// Runs an ``EngineSupervisor`` on a thread of its own. The supervisor waits for the engine's
/// replies and for the disk, and the node's heartbeats must go on meanwhile.
///
/// Only `start` and `stop` block.
public final class EngineThread: Sendable {
    /// What the supervisor last found.
    public struct Status: Sendable {
        public var address: EngineLink.Address
        public var nodeName: String
        public var findings = EngineSupervisor.Findings()
        /// The last engine that `removePeerEngine` has removed.
        public var removed: String?
    }

    private struct Requests {
        var routes: (others: [String], advertise: String)?
        var removal: String?
        var stops = false
        var stopsGracefully = true
    }

    private struct State {
        /// nil until the engine has started.
        var status: Status?
        var failure: EngineFailure?
        var hasEnded = false
    }

    private static let pollEveryMs: UInt64 = 1000
    /// An operator who restarts the nodes one by one waits until this engine stores again.
    private static let startingPollMs: UInt64 = 250
    private static let startingMs: UInt64 = 5000

    private let requests = Guarded(Requests())
    private let state = Guarded(State())
    private let waker: Waker
    private let log: Logger
    private let areOthersHealthy: @Sendable () -> Bool

    /// Returns as soon as the engine's process runs. For `areOthersHealthy`, see
    /// ``EngineSupervisor/supervise(areOthersHealthy:)``.
    public static func start(
        _ settings: EngineSupervisor.Settings, log: Logger,
        areOthersHealthy: @escaping @Sendable () -> Bool
    ) throws(EngineFailure) -> EngineThread {
        let engine: EngineThread
        do throws(SystemError) {
            engine = EngineThread(
                waker: try Waker.make(), log: log, areOthersHealthy: areOthersHealthy)
            _ = try Thread.start(name: "engine") { engine.run(EngineSupervisor(settings)) }
        } catch {
            throw EngineFailure("NATS cannot be supervised", hint: error.description)
        }
        engine.wait { $0.status != nil || $0.hasEnded }
        if let failure = engine.state.withLock({ $0.failure }) { throw failure }
        return engine
    }

    private init(waker: Waker, log: Logger, areOthersHealthy: @escaping @Sendable () -> Bool) {
        self.waker = waker
        self.log = log
        self.areOthersHealthy = areOthersHealthy
    }

    deinit { waker.close() }

    public var status: Status { state.withLock { $0.status! } }

    /// Sets the addresses of the other members' engines, and this engine's own.
    public func setRoutes(_ routes: [String], advertise: String) {
        submitRequest { $0.routes = (routes, advertise) }
    }

    /// Tries once to remove an engine that is gone for good. `status` shows a success.
    public func removePeerEngine(named nodeName: String) { submitRequest { $0.removal = nodeName } }

    /// Returns when the engine has exited. See `EngineSupervisor.stop`.
    public func stop(isGraceful: Bool = true) {
        submitRequest { ($0.stops, $0.stopsGracefully) = (true, isGraceful) }
        wait(until: \.hasEnded)
    }

    private func submitRequest(_ change: (inout Requests) -> Void) {
        requests.withLock(change)
        waker.wake()
    }

    private func wait(until predicate: (State) -> Bool) {
        while !state.withLock({ predicate($0) }) { usleep(1000) }
    }

    // MARK: The thread

    private func run(_ supervisor: EngineSupervisor) {
        do throws(EngineFailure) {
            try supervisor.start()
            runSupervisionLoop(supervisor)
        } catch {
            state.withLock { $0.failure = error }
        }
        supervisor.stop()
        state.withLock { $0.hasEnded = true }
    }

    private func runSupervisionLoop(_ supervisor: EngineSupervisor) {
        var status = Status(address: supervisor.address, nodeName: supervisor.nodeName)
        let hurryUntilMs = Clock.monotonicMs() + Self.startingMs
        while true {
            state.withLock { $0.status = status }
            let isStarting = status.findings.storedMs == nil && Clock.monotonicMs() < hurryUntilMs
            waker.wait(timeoutMs: isStarting ? Self.startingPollMs : Self.pollEveryMs)
            let wanted = requests.withLock { exchange(&$0, with: Requests()) }
            if wanted.stops { return supervisor.stop(isGraceful: wanted.stopsGracefully) }
            if let routes = wanted.routes {
                supervisor.setRoutes(routes.others, advertise: routes.advertise)
            }
            if let name = wanted.removal, removePeerEngine(named: name, by: supervisor) {
                status.removed = name
            }
            if let line = supervisor.supervise(areOthersHealthy: areOthersHealthy()) {
                log.warn("NATS", ("event", line))
                status = Status(address: supervisor.address, nodeName: supervisor.nodeName)
            }
            status.findings = supervisor.findings
        }
    }

    private func removePeerEngine(named name: String, by supervisor: EngineSupervisor) -> Bool {
        do throws(EngineFailure) {
            try supervisor.removePeerEngine(named: name)
            return true
        } catch {
            log.debug("NATS server not removed", ("name", name), ("error", error.description))
            return false
        }
    }
}
