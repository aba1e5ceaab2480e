import Glibc
import Testing

/// The two I/O backends.
public enum IODriver: String, CaseIterable, Sendable {
    case uring, epoll

    /// The backends that can run here.
    public static let allCases: [IODriver] = hasURing ? [.uring, .epoll] : [.epoll]
}

/// How a process ended.
public enum Exit: Equatable, Sendable {
    case code(Int32)
    case signal(Int32)
    case stillRunning
}

/// What a container runtime's seccomp profile answers to io_uring.
public enum Refusal: Int32, CaseIterable, Sendable {
    /// Docker's and containerd's default profile.
    case notPermitted = 1
    /// Profiles that treat unknown calls as an old kernel would.
    case notImplemented = 38
}

public struct StartError: Error, CustomStringConvertible {
    public var description: String

    public init(description: String) { self.description = description }
}

/// The real binary as a child process.
///
/// It gets an address of its own (port 0) and a directory of its own, and is gone when this
/// object is: killed in `deinit`, and by the kernel should the tests die first.
public final class Server {
    public var pid: pid_t { process.pid }
    public let directory: String
    public private(set) var port: UInt16 = 0
    /// How far its clock was ahead after the last `advanceClock`. A restart needs it as `--test-clock`.
    public private(set) var clockAheadMs = 0
    private let process: NodeProcess
    private let logFile: String
    private let home: String
    private var exit: Exit = .stillRunning

    /// Starts a server and waits until it listens.
    public static func start(
        io: IODriver? = nil, _ options: [String] = [], directory: String? = nil,
        refusingURing: Refusal? = nil, softFiles: Int? = nil, environment: [String] = [],
        on address: String = "127.0.0.1:0"
    ) throws -> Server {
        var arguments = [address]
        if !options.contains("--shards") { arguments += ["--shards", "1"] }
        if let io { arguments += ["--io", io.rawValue] }
        let hasCertificate = options.contains("--tls-cert") || options.contains("--tls-p12")
        if Client.TLSOptions.suiteDefault != nil, !hasCertificate {
            arguments += try TestCertificate.options()
        }
        // With an admin only they make accounts, and most tests want some.
        if environment.contains(where: { $0.hasPrefix("ADMIN_PASSWORD=") }),
            !options.contains("--signup")
        {
            arguments += ["--signup", "open"]
        }
        // A real password hash takes 100 ms, and more on a busy machine.
        var environment = environment
        if !environment.contains(where: { $0.hasPrefix("NEEDLETAIL_TEST_CHEAP_HASH=") }) {
            environment.append("NEEDLETAIL_TEST_CHEAP_HASH=1")
        }
        let server = try Server(
            arguments + options,
            directory: directory, refusingURing: refusingURing, softFiles: softFiles,
            environment: environment)
        let listens = becomes(withinMs: waitMsMax) {
            server.port = server.announcedPort("listening") ?? 0
            return server.port != 0 || server.pollExit() != .stillRunning
        }
        guard listens, server.port != 0 else {
            throw StartError(
                description: "needletail did not start (\(server.pollExit())): \(server.log)")
        }
        server.process.register(port: server.port)
        return server
    }

    /// Runs the binary where it is expected to end by itself; how it did, and what it said.
    public static func run(
        _ arguments: [String], directory: String? = nil, refusingURing: Refusal? = nil,
        environment: [String] = []
    ) throws -> (exit: Exit, output: String, logLines: [String]) {
        let server = try Server(
            arguments, directory: directory, refusingURing: refusingURing, softFiles: nil,
            environment: environment)
        let exit = server.waitForExit(withinMs: waitMsMax)
        return (exit, contents(server.home + "/stdout") ?? "", server.logLines)
    }

    private init(
        _ arguments: [String], directory: String?, refusingURing: Refusal?, softFiles: Int?,
        environment: [String] = []
    ) throws {
        home = try Self.temporaryDirectory()
        self.directory = directory ?? home + "/data"
        let name = home.dropFirst(Self.parent(home).count + 1)
        logFile = "\(NodeProcess.logFolder ?? home)/\(name).log"
        var command = [Self.builtProgram("leash")]
        if let refusingURing { command += ["--refuse-uring", "\(refusingURing.rawValue)"] }
        if let softFiles { command += ["--soft-files", "\(softFiles)"] }
        command += [Self.binary] + arguments
        // A subcommand says by itself what it is about.
        let serves = arguments.first != "check" && arguments.first != "cert"
        if serves, !arguments.contains("--dir") { command += ["--dir", self.directory] }
        let pid = try Spawner.shared.spawn(
            command,
            environment: ["PATH=/usr/bin:/bin", "LANG=C"] + Self.sanitizerOptions + environment,
            outputFile: home + "/stdout", errorFile: logFile)
        process = NodeProcess(pid: pid, arguments: arguments, logFile: logFile)
    }

    deinit {
        process.release()
        // This checks the log of a clean stop.
        pollExit()
        Self.removeTree(home)
    }

    // MARK: Talking to it

    public func connect(
        receiveBuffer: Int32? = nil, tls: Client.TLSOptions? = .suiteDefault
    ) throws(ClientError) -> Client {
        try Client(port: port, receiveBuffer: receiveBuffer, tls: tls)
    }

    /// Waits for the port of `--resp`. The node logs it after the line that `start` waits for.
    public func respPort() throws -> UInt16 {
        var port: UInt16?
        _ = becomes {
            port = announcedPort("listening for RESP")
            return port != nil
        }
        let announced = try #require(port, "\(log)")
        process.register(port: announced)
        return announced
    }

    /// One request on a connection of its own.
    public func request(
        _ method: String = "GET", _ target: String, file: String = #fileID, line: Int = #line
    ) throws(ClientError) -> Reply {
        try connect().request(method, target, file: file, line: line)
    }

    public var isHealthy: Bool { (try? request("GET", "/health"))?.status == 200 }

    // MARK: With --test-routes

    /// Moves the node's deadlines and its date forward, and returns the new date in milliseconds.
    ///
    /// The next request sees the new time. Effects in the background follow soon, so wait for them.
    /// Idle connections expire too.
    @discardableResult
    public func advanceClock(ms: Int) throws -> Int {
        let clock = try getTestRoute("clock?ms=\(ms)")
        guard let aheadMs = clock["ahead_ms"]?.int, let nowMs = clock["now_ms"]?.int else {
            throw ClientError.malformed("the clock's reply \(clock.text)")
        }
        clockAheadMs = aheadMs
        return nowMs
    }

    /// `heap_bytes`, `rendered_bytes`, `shard_sleep_ms` and `main_sleep_ms`.
    public func testCounts() throws -> JSON { try getTestRoute("counts") }

    /// One number of `testCounts`.
    public func testCount(_ name: String) throws -> Int {
        guard let count = try testCounts()[name]?.int else {
            throw ClientError.malformed("test counts without \(name)")
        }
        return count
    }

    // MARK: Looking at it

    public var stats: ProcessStats { ProcessStats(pid: pid) }

    /// Everything it wrote to stderr so far.
    public var log: String { contents(logFile) ?? "" }
    public var logLines: [String] { log.split(separator: "\n").map(String.init) }

    /// How its directory is protected, as `stat` has it.
    public var directoryMode: mode_t? { permissions(directory) }

    // MARK: Ending it

    public func signal(_ number: Int32) { kill(pid, number) }

    public func waitForExit(withinMs: Int = waitMsMax) -> Exit {
        _ = becomes(withinMs: withinMs) { pollExit() != .stillRunning }
        return exit
    }

    /// How it ended, if it has.
    @discardableResult
    public func pollExit() -> Exit {
        guard exit == .stillRunning else { return exit }
        exit = process.pollExit()
        guard exit == .code(0) else { return exit }
        // The node checks at each clean stop that its clients have left nothing behind.
        for line in logLines where line.contains("not at rest") { Issue.record("\(line)") }
        return exit
    }

    // MARK: Private parts

    private func getTestRoute(_ name: String) throws -> JSON {
        let reply = try request("GET", "/_test/\(name)")
        guard reply.status == 200, let json = reply.json else {
            throw ClientError.malformed("/_test/\(name): \(reply.status) \(reply.text)")
        }
        return json
    }

    /// Reads `EVENT addr=HOST:PORT` from the start-up log.
    private func announcedPort(_ event: String) -> UInt16? {
        let line = logLines.first {
            $0.contains(" \(event) addr=") || $0.contains("\"event\":\"\(event)\"")
        }
        return line?.split(separator: ":").last.flatMap { UInt16($0.prefix { $0.isNumber }) }
    }

    /// The binary under test: `NEEDLETAIL_BINARY`, or the one that was built with the tests.
    public static let binary: String =
        environment("NEEDLETAIL_BINARY") ?? builtProgram("needletail")

    public static func builtProgram(_ name: String) -> String {
        var path = [CChar](repeating: 0, count: 4096)
        let count = readlink("/proc/self/exe", &path, path.count - 1)
        var bundle = String(
            decoding: path[..<max(0, count)].map { UInt8(bitPattern: $0) }, as: UTF8.self)
        // `swift test` may run the bundle through a runner elsewhere; the bundle is in argv then.
        if access(parent(bundle) + "/" + name, X_OK) != 0 {
            for argument in CommandLine.arguments
            where argument.hasSuffix(".xctest")
                && access(parent(argument) + "/" + name, X_OK) == 0
            {
                bundle = argument
            }
        }
        return parent(bundle) + "/" + name
    }

    private static func parent(_ path: String) -> String {
        path.lastIndex(of: "/").map { String(path[..<$0]) } ?? "."
    }

    private static var sanitizerOptions: [String] {
        ["ASAN_OPTIONS", "TSAN_OPTIONS", "UBSAN_OPTIONS"].compactMap { name in
            environment(name).map { "\(name)=\($0)" }
        }
    }

    public static func temporaryDirectory() throws(ClientError) -> String {
        let base = environment("TMPDIR") ?? "/tmp"
        var template = Array(
            "\(base)/needletail-test-\(String(repeating: "X", count: 6))".utf8CString)
        guard mkdtemp(&template) != nil else { throw .system("mkdtemp", errno) }
        return String(decoding: template.dropLast().map { UInt8(bitPattern: $0) }, as: UTF8.self)
    }

    public static func removeTree(_ path: String) {
        for name in entries(of: path) {
            let child = path + "/" + name
            if unlink(child) != 0 { removeTree(child) }
        }
        rmdir(path)
    }
}

/// A variable of the environment; nil when it is unset or empty.
public func environment(_ name: String) -> String? {
    guard let value = getenv(name) else { return nil }
    let text = String(cString: value)
    return text.isEmpty ? nil : text
}
