import Glibc
import Options

/// The command history and its file.
struct History {
    /// The same limit as in redis-cli. Older lines are dropped.
    static let linesMax = 1000

    private(set) var lines: [String] = []
    private let path: String?

    /// `path` nil or `/dev/null`: nothing is kept.
    init(path: String?) {
        self.path = path == "/dev/null" ? nil : path
        guard let path = self.path, let text = FileIO.read(path) else { return }
        lines = String(decoding: text, as: UTF8.self).split(separator: "\n").map(String.init)
        guard lines.count > Self.linesMax else { return }
        lines.removeFirst(lines.count - Self.linesMax)
        FileIO.replace(path, with: Array((lines.joined(separator: "\n") + "\n").utf8))
    }

    /// Appends each line to the file at once, so that concurrent prompts share one history.
    mutating func add(_ line: String) {
        guard !Self.mayContainPassword(line) else { return }
        let line = line.split(separator: "\n").joined(separator: "\\n")
        guard !line.isEmpty, line != lines.last else { return }
        lines.append(line)
        if lines.count > Self.linesMax { lines.removeFirst() }
        if let path { FileIO.append(to: path, Array((line + "\n").utf8)) }
    }

    /// Whether the line may contain a password. Such lines are not saved in the history.
    static func mayContainPassword(_ line: String) -> Bool {
        // A line that can't be parsed may be a mistyped AUTH.
        guard case .arguments(let parsed) = CommandTokenizer.split(Array(line.utf8)) else {
            return true
        }
        return mayContainPassword(arguments: parsed)
    }

    static func mayContainPassword(arguments parsed: [[UInt8]]) -> Bool {
        let typed = parsed.map { String(decoding: $0, as: UTF8.self) }
        if typed.contains(where: Redaction.mayHoldPassword) { return true }
        var arguments = typed.map { $0.lowercased() }
        // A line may begin with a repeat count.
        if let first = arguments.first, Int(first) != nil { arguments.removeFirst() }
        switch arguments.first {
        case "auth": return true
        case "connect": return !arguments.allSatisfy(Settings.isHost)
        case "hello", "migrate": return arguments.contains("auth") || arguments.contains("auth2")
        case "config":
            return arguments.count > 2 && arguments[1] == "set"
                && arguments.contains(where: ["requirepass", "masterauth", "masteruser"].contains)
        case "acl": return arguments.count > 1 && arguments[1] == "setuser"
        default: return false
        }
    }
}

/// File helpers. A failure here loses only the history.
enum FileIO {
    static func read(_ path: String) -> [UInt8]? {
        let fd = unsafe open(path, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else { return nil }
        defer { close(fd) }
        return readAll(fd)
    }

    static func readAll(_ fd: Int32) -> [UInt8] {
        var bytes: [UInt8] = []
        var piece = [UInt8](repeating: 0, count: 1 << 16)
        while true {
            let count = unsafe Glibc.read(fd, &piece, piece.count)
            if count < 0, errno == EINTR { continue }
            guard count > 0 else { return bytes }
            bytes += piece[..<count]
        }
    }

    static func append(to path: String, _ bytes: [UInt8]) {
        write(to: path, flags: O_APPEND, bytes)
    }

    static func replace(_ path: String, with bytes: [UInt8]) {
        write(to: path, flags: O_TRUNC, bytes)
    }

    private static func write(to path: String, flags: Int32, _ bytes: [UInt8]) {
        let fd = unsafe open(path, O_WRONLY | O_CREAT | O_CLOEXEC | flags, 0o600)
        guard fd >= 0 else { return }
        write(to: fd, bytes)
        close(fd)
    }

    /// Writes all bytes. False: the other end is closed.
    @discardableResult
    static func write(to fd: Int32, _ bytes: [UInt8]) -> Bool {
        var written = 0
        while written < bytes.count {
            let count = unsafe bytes.withUnsafeBytes { all in
                unsafe Glibc.write(
                    fd, all.baseAddress.unsafelyUnwrapped + written, bytes.count - written)
            }
            if count < 0, errno == EINTR { continue }
            guard count > 0 else { return false }
            written += count
        }
        return true
    }
}
