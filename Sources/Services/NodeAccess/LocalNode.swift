import Glibc
import Machine
import Options

/// Why a node can't be reached, as one line for a person.
public struct AccessFailure: Error, CustomStringConvertible {
    public let description: String

    init(_ description: String) { self.description = description }
}

/// The node that `needletail status` would ask: the service, unless the environment or the working
/// directory names another node.
public struct LocalNode: Equatable, Sendable {
    public struct Listener: Equatable, Sendable {
        public let host: String
        public let port: UInt16
        /// nil: the node has no certificate.
        public let tls: TLSOptions?
    }

    public let settings = ServiceSettings.find(
        directory: nil, environment: LocalNode.environmentVariable)

    public init() {}

    public var isService: Bool {
        if case .found = settings { true } else { false }
    }

    public var adminPassword: String? { setting(named: "ADMIN_PASSWORD") }

    /// The node's `--dir`.
    public var directory: String { setting(named: "NEEDLETAIL_DIR") ?? Configuration().dir }

    /// Where clients connect, or where `/metrics` is served.
    public func listener(forOperators: Bool = false) throws(AccessFailure) -> Listener {
        do throws(OptionsError) {
            let url = try NodeURL {
                $0 == "NEEDLETAIL_OPERATIONS" && !forOperators ? nil : setting(named: $0)
            }
            return Listener(
                host: url.address.host, port: url.address.port,
                tls: url.isSecure ? TLSOptions(check: .unlessLocal) : nil)
        } catch {
            throw AccessFailure("\(error)")
        }
    }

    /// The process that holds the lock of the node's directory.
    public var pid: Int? {
        var lock = stat()
        guard unsafe stat(directory + "/lock", &lock) == 0 else { return nil }
        for line in (FileBytes.readText("/proc/locks") ?? "").split(separator: "\n") {
            // "1: FLOCK ADVISORY WRITE PID MAJOR:MINOR:INODE 0 EOF". On btrfs, stat(2) names
            // another device, so the program's name confirms the match instead.
            let fields = line.split(separator: " ")
            guard fields.count > 5, fields[5].hasSuffix(":\(lock.st_ino)"),
                FileBytes.readText("/proc/\(fields[4])/comm")?.hasPrefix("needletail") == true
            else { continue }
            return Int(fields[4])
        }
        return nil
    }

    /// Runs `needletail token`, which finds the same node. The key may be in files whose formats
    /// only the server knows. The command prints its own errors.
    public func issueToken(_ options: [String], program: String? = nil) throws(AccessFailure)
        -> String
    {
        let program = program ?? Self.serverProgram
        let command = ([program, "token"] + options).map(Self.shellQuoted).joined(separator: " ")
        let failure = AccessFailure("\(program) signed no token")
        guard let output = unsafe popen(command, "r") else { throw failure }
        var bytes = [UInt8](repeating: 0, count: 8192)
        let count = unsafe fread(&bytes, 1, bytes.count, output)
        guard unsafe pclose(output) == 0, count > 1 else { throw failure }
        return String(decoding: bytes.prefix(Int(count) - 1), as: UTF8.self)
    }

    /// The path of `needletail`, which is installed beside the running program.
    public static var serverProgram: String {
        AtomicFile.folder(of: SystemInfo.executable) + "/needletail"
    }

    /// For the CLI, which does not import Machine.
    public static func environmentVariable(_ name: String) -> String? {
        SystemInfo.environment(name)
    }

    private func setting(named name: String) -> String? {
        let value = Self.environmentVariable(name) ?? settings[name]
        return value == "" ? nil : value
    }

    private static func shellQuoted(_ argument: String) -> String {
        "'" + argument.map { $0 == "'" ? "'\\''" : String($0) }.joined() + "'"
    }
}
