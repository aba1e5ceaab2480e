import CMachine
import Glibc
import Machine
import Synchronization

/// The kind of driver is chosen once per run. Each thread then makes its own driver with this.
struct DriverFactory: Sendable {
    private let choice: IOProbe.Choice

    init(_ choice: Settings.DriverChoice) throws(SystemError) {
        switch choice {
        case .auto: self.choice = IOProbe.chooseDriver(allowed: .all)
        case .epoll: self.choice = .epoll(reason: "--io epoll")
        case .uring:
            let found = IOProbe.chooseDriver(allowed: .all)
            if case .epoll(let reason) = found {
                throw SystemError("--io uring", ENOSYS, hint: reason)
            }
            self.choice = found
        }
    }

    var name: String {
        switch choice {
        case .uring: "io_uring"
        case .epoll: "epoll"
        }
    }

    func make(sockets: Int, waker: Waker) throws(SystemError) -> Driver {
        let limits = DriverLimits(socketsMax: sockets)
        switch choice {
        case .uring(let features):
            return try Driver.makeUring(limits: limits, features: features, waker: waker)
        case .epoll: return try Driver.makeEpoll(limits: limits, waker: waker)
        }
    }
}

/// The request texts of a run. Each thread prepares its own templates from them.
struct RequestTexts: Sendable {
    let settings: Settings
    let headers: [String]
    /// Writes carry stamps, so that subscribers can identify them.
    var isStamped = false

    var read: RequestTemplate {
        guard settings.command == .resp else {
            return .http(
                method: "GET", path: settings.keyPath, host: settings.target, headers: headers)
        }
        switch settings.respCommand {
        case .ping: return .resp([Array("PING".utf8)])
        default: return .resp(["GET", Self.respKey].map { Array($0.utf8) })
        }
    }

    var write: RequestTemplate {
        let value = RequestTemplate.makeValue(
            size: settings.size, isStamped: isStamped, isProse: settings.isProse)
        guard settings.command == .resp else {
            let (contentType, payload) = settings.writeFormat
            return .http(
                method: settings.publishMethod, path: settings.writePath, host: settings.target,
                headers: headers, contentType: contentType,
                body: RequestTemplate.makeBody(payload: payload, value: value), isStamped: isStamped
            )
        }
        let key = Array(Self.respKey.utf8)
        switch settings.respCommand {
        case .incr: return .resp([Array("INCR".utf8), Array("n:".utf8) + key])
        case .lpush: return .resp([Array("LPUSH".utf8), Self.respList, value])
        case .lpop: return .resp([Array("LPOP".utf8), Self.respList])
        default: return .resp([Array("SET".utf8), key, value])
        }
    }

    /// One list that every connection pushes to and pops from.
    private static let respList = Array("bench:list".utf8)
    private static let respKey = RequestTemplate.replacingKeyPlaceholder(
        in: "bench:\(RequestTemplate.keyPlaceholder)")
}

/// Starts the sending threads and collects their statistics.
typealias SenderThreads = LoadThreads<SenderStats>

extension SenderThreads {
    /// Starts a thread for each plan. They connect, report ready, and wait for the control's start.
    static func start(
        plans: [LoadPlan], texts: RequestTexts, peer: Peer, factory: DriverFactory,
        events: EventLog?, cpus: [Int], control: RunControl
    ) throws(SystemError) -> SenderThreads {
        var senders = SenderThreads(count: plans.count)
        for (index, plan) in plans.enumerated() {
            let start = SenderThread(
                plan: plan, texts: texts, peer: peer, factory: factory, events: events,
                cpu: cpus.isEmpty ? nil : cpus[index % cpus.count],
                status: senders.statuses[index], control: control)
            senders.threads.append(
                try ThreadHandle(name: "sender \(index)") { start.run() })
        }
        return senders
    }
}

/// Wraps a thread, so that it can be stored where values must be copyable.
final class ThreadHandle: Sendable {
    private let thread: Guarded<Thread?>

    /// Starts the thread.
    init(name: String, _ body: @escaping @Sendable () -> Void) throws(SystemError) {
        thread = Guarded(try Thread.start(name: name, body))
    }

    func join() {
        let thread = thread.withLock { $0.take() }
        thread?.join()
    }
}

/// The arguments of a sending thread.
private struct SenderThread: Sendable {
    let plan: LoadPlan
    let texts: RequestTexts
    let peer: Peer
    let factory: DriverFactory
    let events: EventLog?
    let cpu: Int?
    let status: ThreadStatus<SenderStats>
    let control: RunControl

    func run() {
        do throws(SystemError) {
            if let cpu { try Thread.pin(cpu: cpu) }
            ThreadClock.reduceTimerSlack()
            let waker = try Waker.make()
            defer { waker.close() }
            let driver = try factory.make(sockets: plan.connections, waker: waker)
            defer { unsafe driver.destroy() }
            var loop = try RequestLoop.make(
                plan: plan, peer: peer, driver: driver, read: texts.read, write: texts.write,
                events: events, status: status, control: control)
            try loop.connect()
            status.stats = loop.stats
            control.ready.add(1, ordering: .releasing)
            if let startNs = control.waitForStart() { loop.run(startNs: startNs) }
            status.stats = loop.stats
        } catch {
            status.stats.failure = "\(error)"
            control.ready.add(1, ordering: .releasing)
        }
        control.sendersDone.add(1, ordering: .releasing)
    }
}

extension RunControl {
    private static let pauseUs: UInt32 = 200

    /// Called by a load thread. Waits for the start time and returns it; nil if the run is
    /// cancelled.
    func waitForStart() -> UInt64? {
        while true {
            let startNs = startNs.load(ordering: .acquiring)
            if startNs == .max { return nil }
            if startNs > 0 { return startNs }
            usleep(Self.pauseUs)
        }
    }

    /// Called by the main thread. Waits until `count` threads are ready.
    func waitUntilReady(_ count: Int) {
        while ready.load(ordering: .acquiring) < count { usleep(Self.pauseUs) }
    }
}

/// The calling thread's own clock.
enum ThreadClock {

    /// Reduces the timer slack: by default the kernel coalesces wake-ups within 50 us. If the
    /// kernel refuses, the effect shows in the reported lateness.
    static func reduceTimerSlack() {
        var link = [CChar](repeating: 0, count: 64)
        // The link's target has the form "PID/task/TID".
        guard unsafe readlink("/proc/thread-self", &link, link.count - 1) > 0 else { return }
        let text = String(
            decoding: link.prefix { $0 != 0 }.map { UInt8(bitPattern: $0) }, as: UTF8.self)
        guard let id = text.split(separator: "/").last else { return }
        let fd = unsafe open("/proc/\(id)/timerslack_ns", O_WRONLY | O_CLOEXEC)
        guard fd >= 0 else { return }
        _ = unsafe write(fd, "1", 1)
        close(fd)
    }
}
