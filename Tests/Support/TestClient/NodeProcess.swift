import Glibc
import Testing

/// The process of a `Server`: how it ended, and which tests use it. Any thread may ask.
///
/// Swift Testing can't run code after every failure without a trait on every suite. So the runner
/// shows the logs, and this type leaves them in the runner's folder. The README has the format.
final class NodeProcess: Sendable, CustomStringConvertible {
    private struct State {
        var exit = Exit.stillRunning
        var wasKilledOnRelease = false
        var tests: Set<Test.ID> = []
    }

    /// Where the runner wants the logs of all nodes.
    static let logFolder = environment("NEEDLETAIL_TEST_LOGS")

    private static let byPort = Guarded<[UInt16: NodeProcess]>([:])

    let pid: pid_t
    private let arguments: [String]
    private let logFile: String
    private let state = Guarded(State())

    init(pid: pid_t, arguments: [String], logFile: String) {
        self.pid = pid
        self.arguments = arguments
        self.logFile = logFile
        recordCurrentTest()
    }

    static func listening(on port: UInt16) -> NodeProcess? { byPort.withLock { $0[port] } }

    /// The nodes that the current test uses and has not released.
    static var ofCurrentTest: [NodeProcess] {
        guard let test = Test.current?.id else { return [] }
        let nodes = byPort.withLock { Array($0.values) }
        let used = nodes.filter { node in node.state.withLock { $0.tests.contains(test) } }
        // A node may have two ports.
        return Dictionary(grouping: used, by: \.pid).values.map { $0[0] }
    }

    func register(port: UInt16) { Self.byPort.withLock { $0[port] = self } }

    /// Tells the runner that the current test uses this node.
    func recordCurrentTest() {
        guard let test = Test.current?.id else { return }
        let isFirstUse = state.withLock { $0.tests.insert(test).inserted }
        guard isFirstUse, let folder = Self.logFolder else { return }
        let fields = [
            "\"test\":" + JSON.quoted("\(test)"),
            "\"log\":" + JSON.quoted(String(logFile.dropFirst(folder.count + 1))),
            "\"node\":" + JSON.quoted(arguments.joined(separator: " ")),
            "\"at_s\":\(Double(monotonicMs()) / 1000)",
        ]
        Self.append(line: "{\(fields.joined(separator: ","))}", to: folder + "/index.jsonl")
    }

    func pollExit() -> Exit {
        state.withLock { state in
            var status: Int32 = 0
            if state.exit == .stillRunning, waitpid(pid, &status, WNOHANG) == pid {
                let signal = status & 0x7F
                state.exit = signal == 0 ? .code((status >> 8) & 0xFF) : .signal(signal)
            }
            return state.exit
        }
    }

    /// Kills the process if it still runs. If it has ended badly, its log says so.
    func release() {
        Self.byPort.withLock { nodes in nodes = nodes.filter { $0.value !== self } }
        if pollExit() == .stillRunning {
            state.withLock { $0.wasKilledOnRelease = true }
            kill(pid, SIGKILL)
            _ = becomes { pollExit() != .stillRunning }
        } else if pollExit() != .code(0) {
            Self.append(line: "tests: \(self)", to: logFile)
        }
    }

    var description: String {
        // A dying process loses its command line, then closes its sockets, and then has a status.
        if contents("/proc/\(pid)/cmdline") == "" {
            _ = becomes(withinMs: 1000) { pollExit() != .stillRunning }
        }
        let node = "The node (pid \(pid))"
        switch pollExit() {
        case .stillRunning:
            let usedMs = ProcessStats(pid: pid).ticks * 10
            return "\(node) still runs. It has used \(usedMs) ms of processor time."
        case .signal(SIGKILL) where state.withLock({ $0.wasKilledOnRelease }):
            return "\(node) was killed, because the test released its Server."
        case .signal(let number): return "\(node) ended with signal \(number)."
        case .code(let status): return "\(node) ended with status \(status)."
        }
    }

    /// One write appends the whole line, so the lines of several threads don't mix.
    private static func append(line: String, to path: String) {
        let fd = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0o600)
        guard fd >= 0 else { return }
        defer { close(fd) }
        let bytes = Array("\(line)\n".utf8)
        _ = write(fd, bytes, bytes.count)
    }
}
