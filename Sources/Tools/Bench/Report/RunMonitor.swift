import CMachine
import Glibc
import Machine
import Options
import Synchronization

/// Runs on the main thread during a measurement. Shows progress, watches the link, and samples the
/// server's usage when the measured period begins and ends.
struct RunMonitor {
    private(set) var first = ServerStats()
    private(set) var middle: ServerStats?
    private(set) var last = ServerStats()
    private(set) var seconds = 0.0
    /// The progress between `first` and `last`.
    private(set) var done: UInt64 = 0
    /// The CPU seconds used by all processes other than this one and the server.
    private(set) var otherProcessesSeconds: Double?

    /// How much the node's and its machine's counters grew in the measured period.
    private(set) var counters: MachineCounters?
    /// nil if the target is on this machine.
    let handshakes: HandshakeProbe?

    private let settings: Settings
    private var fromNs: UInt64 = 0
    private var line: Progress

    private static let pollUs: UInt32 = 20_000
    private static let showEveryNs: UInt64 = 500_000_000

    init(settings: Settings, peer: Peer) {
        self.settings = settings
        handshakes = settings.crossesLink ? HandshakeProbe(peer: peer) : nil
        line = Progress(settings)
    }

    /// Lets the threads begin, and returns when all senders are done.
    mutating func run(_ control: RunControl, threads: Int, progress: () -> UInt64) {
        fromNs = RequestRun.signalStart(control) + UInt64(settings.warmupMs) * 1_000_000
        let untilNs =
            settings.requests == nil ? fromNs + UInt64(settings.durationMs) * 1_000_000 : .max
        var beganNs: UInt64?
        var busyAtStart = 0.0
        var countersAtStart: BackgroundTask<MachineCounters?>?
        var countersAtEnd: BackgroundTask<MachineCounters?>?
        var hasLast = false
        var shownNs: UInt64 = 0
        var shownCount: UInt64 = 0
        while true {
            let nowNs = Clock.monotonicNs()
            let isDone = control.sendersDone.load(ordering: .acquiring) >= threads
            if beganNs == nil, nowNs >= fromNs {
                first = ServerStats.read(pid: settings.pid, cgroup: settings.cgroup)
                busyAtStart = otherProcessesCPUSeconds(excluding: first)
                beganNs = nowNs
                done = progress()
                countersAtStart = startReadingCounters()
            }
            if middle == nil, nowNs >= fromNs + (untilNs - fromNs) / 2 {
                middle = ServerStats.read(pid: settings.pid, cgroup: settings.cgroup)
            }
            if !hasLast, nowNs >= untilNs || isDone {
                last = ServerStats.read(pid: settings.pid, cgroup: settings.cgroup)
                seconds = Double(nowNs - (beganNs ?? nowNs)) / 1e9
                if settings.pid != nil, last.userNs != nil {
                    otherProcessesSeconds = otherProcessesCPUSeconds(excluding: last) - busyAtStart
                }
                done = progress() &- done
                hasLast = true
                countersAtEnd = startReadingCounters()
            }
            if beganNs != nil, !hasLast { handshakes?.collectAndStartHandshake(nowNs: nowNs) }
            if isDone { break }
            if Interrupt.wasReceived {
                control.interrupted.store(true, ordering: .relaxed)
            }
            if nowNs > shownNs + Self.showEveryNs {
                let count = progress()
                let rate = Double(count &- shownCount) * 1e9 / Double(nowNs - shownNs)
                showProgress(at: nowNs, rate: shownNs == 0 ? 0 : rate)
                shownNs = nowNs
                shownCount = count
            }
            usleep(Self.pollUs)
        }
        line.clear()
        let start = countersAtStart?.wait() ?? nil
        let end = countersAtEnd?.wait() ?? nil
        counters = start.flatMap { end?.since($0) }
    }

    /// A full link or a slow node can delay the reply for seconds. The monitor must go on
    /// meanwhile.
    private func startReadingCounters() -> BackgroundTask<MachineCounters?>? {
        guard let source = settings.counterSource else { return nil }
        return BackgroundTask(name: "counters") { source.read() }
    }

    private mutating func showProgress(at nowNs: UInt64, rate: Double) {
        let speed = TextFormat.value(rate.rounded(), .perSecond)
        guard nowNs >= fromNs else { return line.show("warming up, \(speed)") }
        let seconds = (nowNs - fromNs) / 1_000_000_000
        guard settings.requests == nil else { return line.show("\(seconds) s, \(speed)") }
        line.show(
            "measuring", done: seconds, of: (settings.durationMs + 999) / 1000, unit: "s, \(speed)")
    }

    /// The machine's busy CPU seconds, minus those of this process and the server.
    private func otherProcessesCPUSeconds(excluding server: ServerStats) -> Double {
        guard settings.pid != nil, let ticks = Host.processorTicks() else { return 0 }
        let oursNs = (server.userNs ?? 0) + (server.systemNs ?? 0) + CPUQuota.cpuTimeUsedNs().own
        return ticks.busy / Double(max(sysconf(Int32(_SC_CLK_TCK)), 1)) - Double(oursNs) / 1e9
    }
}

/// One line on stderr that says how far a run is. Only a terminal gets it.
struct Progress {
    private let command: String
    private let isShown: Bool
    private var shownNs: UInt64 = 0

    private static let showEveryNs: UInt64 = 100_000_000
    private static let barColumns = 20
    /// Returns to the start of the line and erases it.
    private static let erase = "\r\u{1B}[K"

    init(_ settings: Settings) {
        command = settings.command.rawValue
        isShown = !settings.isQuiet && isatty(2) == 1
    }

    mutating func show(_ text: @autoclosure () -> String) {
        guard isShown, Clock.monotonicNs() >= shownNs + Self.showEveryNs else { return }
        shownNs = Clock.monotonicNs()
        Output.printError("\(Self.erase)\(command): \(text())")
    }

    mutating func show(_ step: String, done: UInt64, of all: Int, unit: String) {
        show("\(step) \(Self.bar(min(Int(done), all), of: all)) \(unit)")
    }

    func clear() {
        if shownNs > 0 { Output.printError(Self.erase) }
    }

    static func bar(_ done: Int, of all: Int) -> String {
        let full = done * barColumns / max(all, 1)
        let bar =
            String(repeating: "#", count: full) + String(repeating: ".", count: barColumns - full)
        return
            "[\(bar)] \(TextFormat.value(Double(done), .count)) of \(TextFormat.value(Double(all), .count))"
    }
}

/// The first Control-C ends the measurement and reports the results so far. The second ends the
/// process.
enum Interrupt {
    private static let flag = Atomic<Bool>(false)

    static var wasReceived: Bool { flag.load(ordering: .relaxed) }

    static func installHandler() {
        signal(SIGINT) { _ in
            Interrupt.flag.store(true, ordering: .relaxed)
            signal(SIGINT, SIG_DFL)
        }
    }

    /// For a run that must clean up: `kill` and a lost terminal end it as Control-C does.
    static func installTerminationHandlers() {
        for number in [SIGTERM, SIGHUP] {
            let before = signal(number) { _ in Interrupt.flag.store(true, ordering: .relaxed) }
            // Under nohup(1), the signal stays ignored.
            if let before { signal(number, before) }
        }
    }
}

/// Writes text to stdout and stderr.
enum Output {
    static func printError(_ text: String) {
        FileBytes.write(Array(Redaction.message(text).utf8), to: 2)
    }

    static func print(_ text: String) { FileBytes.write(Array(text.utf8), to: 1) }

    /// Creates or replaces a file. A new file belongs to the user who ran sudo. Root follows no
    /// symbolic link, because another user may have planted it.
    static func save(_ text: String, at path: String) throws(RunError) {
        let isRoot = geteuid() == 0
        let flags = O_WRONLY | O_CREAT | O_CLOEXEC | (isRoot ? O_NOFOLLOW : 0)
        let created = unsafe open(path, flags | O_EXCL, 0o644)
        let fd = unsafe created >= 0 ? created : open(path, flags | O_TRUNC, 0o644)
        defer { if fd >= 0 { close(fd) } }
        guard fd >= 0, FileBytes.write(Array(text.utf8), to: fd) else {
            let code = errno
            let hint = (code == ELOOP ? "root follows no link: " : "") + "give --html another path"
            throw RunError("\(SystemError("write \(path)", code, hint: hint))")
        }
        guard isRoot, created >= 0,
            let user = SystemInfo.environment("SUDO_UID").flatMap({ uid_t($0) }),
            let group = SystemInfo.environment("SUDO_GID").flatMap({ gid_t($0) })
        else { return }
        if fchown(fd, user, group) != 0 {
            printError("needletail-bench: \(path) belongs to root\n")
        }
    }
}
