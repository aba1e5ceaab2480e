import CMachine
import Glibc
import Machine

/// A node that this program starts and stops, with its own directory and port.
struct NodeProcess {
    private(set) var pid: pid_t = 0
    let peer: Peer
    let host: String
    let port: UInt16
    let directory: String
    private let needletail: String
    private var command: [String]
    private let environment: [String]
    private let logPath: String

    private static let readySecondsMax: UInt64 = 60
    /// Each question takes processor time from the start: at 0.5 ms, a tenth of it.
    private static let pollUs: UInt32 = 2_000
    /// How long to wait for the node to exit. It promises to exit within 10 s of SIGTERM.
    private static let endSecondsMax: UInt64 = 15

    /// `launcher` receives the node's command line and execs it, for example with limits or CPU
    /// pinning.
    init(needletail: String, launcher: String?, directory: String, adminSecret: String)
        throws(RunError)
    {
        port = try Self.findFreePort()
        host = "127.0.0.1:\(port)"
        do throws(SystemError) {
            peer = try Peer.resolve(host: "127.0.0.1", port: port, sources: 1)
        } catch {
            throw RunError("\(error)")
        }
        self.directory = directory
        self.needletail = needletail
        logPath = directory + "/node.log"
        command =
            (launcher.map { [$0] } ?? []) + [
                needletail, host, "--dir", directory + "/data", "--log-level", "warn",
                // ADMIN_PASSWORD closes sign-up, and the workload writes as an ordinary user.
                "--signup", "open",
            ]
        var inherited: [String] = []
        var pointer = unsafe environ
        while let entry = unsafe pointer.pointee {
            let text = unsafe String(cString: entry)
            if !text.hasPrefix("NEEDLETAIL_"), !text.hasPrefix("ADMIN_PASSWORD=") {
                inherited.append(text)
            }
            unsafe pointer += 1
        }
        environment = inherited + ["ADMIN_PASSWORD=\(adminSecret)"]
    }

    var counterSource: MachineCounters.Source {
        MachineCounters.Source(peer: peer, host: host, headers: [], isOnThisMachine: true)
    }

    /// Finds a free port: binds port 0, reads the assigned port and closes the socket.
    private static func findFreePort() throws(RunError) -> UInt16 {
        do throws(SystemError) {
            let address = try SocketAddress.resolve(host: "127.0.0.1", port: 0)
            let listener = try Listener.listen(on: address)
            return listener.address.port
        } catch {
            throw RunError("\(error)")
        }
    }

    /// Starts the node and returns how long it took until it was ready, in milliseconds.
    mutating func start() throws(RunError) -> Double {
        let beganNs = Clock.monotonicNs()
        try spawn(command)
        while true {
            if let reply = try? HTTPExchange.perform(
                "GET", "/ready", peer: peer, host: host, timeoutSeconds: 5), reply.status == 200
            {
                return Double(Clock.monotonicNs() - beganNs) / 1e6
            }
            var status: Int32 = 0
            if unsafe waitpid(pid, &status, WNOHANG) == pid {
                pid = 0
                throw RunError("the node exited before it was ready: \(lastLogLine)")
            }
            guard Clock.monotonicNs() < beganNs + Self.readySecondsMax * 1_000_000_000 else {
                stop()
                throw RunError("the node is not ready after a minute: \(lastLogLine)")
            }
            usleep(Self.pollUs)
        }
    }

    /// Makes a certificate, and starts the node again with it. The port then takes TLS as well.
    mutating func restartWithTLS() throws(RunError) {
        stop()
        try spawn([needletail, "cert", "--out", directory])
        var status: Int32 = 0
        while unsafe waitpid(pid, &status, 0) < 0, errno == EINTR {}
        pid = 0
        guard status == 0 else { throw RunError("no certificate was made: \(lastLogLine)") }
        command += ["--tls-cert", directory + "/cert.pem", "--tls-key", directory + "/key.pem"]
        _ = try start()
    }

    private mutating func spawn(_ command: [String]) throws(RunError) {
        var actions = unsafe posix_spawn_file_actions_t()
        unsafe posix_spawn_file_actions_init(&actions)
        defer { unsafe posix_spawn_file_actions_destroy(&actions) }
        for fd: Int32 in [1, 2] {
            unsafe posix_spawn_file_actions_addopen(
                &actions, fd, logPath, O_WRONLY | O_CREAT | O_APPEND, 0o600)
        }
        var arguments = unsafe command.map { unsafe strdup($0) } + [nil]
        var variables = unsafe environment.map { unsafe strdup($0) } + [nil]
        defer {
            unsafe arguments.forEach { unsafe free($0) }
            unsafe variables.forEach { unsafe free($0) }
        }
        let code = unsafe posix_spawn(
            &pid, command[0], &actions, nil, &arguments, &variables)
        guard code == 0 else {
            pid = 0
            throw RunError(
                "\(SystemError("start \(command[0])", code, hint: "say where it is: --needletail"))"
            )
        }
    }

    /// Stops the node with SIGTERM, as an operator does, and waits for it to exit.
    mutating func stop() {
        guard pid > 0 else { return }
        kill(pid, SIGTERM)
        let deadlineNs = Clock.monotonicNs() + Self.endSecondsMax * 1_000_000_000
        var status: Int32 = 0
        while unsafe waitpid(pid, &status, WNOHANG) == 0 {
            if Clock.monotonicNs() >= deadlineNs {
                kill(pid, SIGKILL)
                _ = unsafe waitpid(pid, &status, 0)
                break
            }
            usleep(10_000)
        }
        pid = 0
    }

    private var lastLogLine: String {
        let lines = (FileBytes.readText(logPath) ?? "").split(separator: "\n")
        return lines.last.map(String.init) ?? "no output"
    }

    /// The disk usage of the node's files: their lengths or their allocated space, whichever is
    /// more.
    var diskBytes: Double {
        max(
            Self.directorySize(directory + "/data", allocated: false),
            Self.directorySize(directory + "/data", allocated: true))
    }

    // MARK: Folders

    private static func directorySize(_ path: String, allocated: Bool) -> Double {
        var sum = 0.0
        for name in entryNames(in: path) ?? [] {
            var info = stat()
            guard unsafe lstat("\(path)/\(name)", &info) == 0 else { continue }
            if info.st_mode & S_IFMT == S_IFDIR {
                sum += directorySize("\(path)/\(name)", allocated: allocated)
            } else {
                sum += allocated ? Double(info.st_blocks) * 512 : Double(info.st_size)
            }
        }
        return sum
    }

    /// Removes a folder recursively. Callers pass only folders that this program created.
    static func removeDirectory(_ path: String) {
        guard let names = entryNames(in: path) else {
            _ = unsafe unlink(path)
            return
        }
        for name in names { removeDirectory("\(path)/\(name)") }
        _ = unsafe rmdir(path)
    }

    /// nil if the path is not a folder, or is a symbolic link.
    private static func entryNames(in path: String) -> [String]? {
        let fd = unsafe open(path, O_RDONLY | O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC)
        guard fd >= 0, let folder = unsafe fdopendir(fd) else { return nil }
        defer { unsafe closedir(folder) }
        var names: [String] = []
        while let entry = unsafe readdir(folder) {
            let name = unsafe withUnsafePointer(to: &entry.pointee.d_name) { name in
                unsafe String(cString: UnsafeRawPointer(name).assumingMemoryBound(to: CChar.self))
            }
            if name != ".", name != ".." { names.append(name) }
        }
        return names
    }
}
