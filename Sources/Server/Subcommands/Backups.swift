import Glibc
import Journal
import Machine
import Options
import Replication
import Storage

/// What `backup` and `restore` share. `import` reads its input in the same way.
enum Backups {
    /// The exit status if the backup lacks the bytes of some files, or entries of some logs.
    static let incompleteCode: Int32 = 3

    static func exitStatus(lostFiles: Int) -> Int32 {
        guard lostFiles > 0 else { return 0 }
        printError("the backup lacks the contents of \(lostFiles) files: no live node had them")
        return incompleteCode
    }

    static func adminToken(
        _ request: BackupRequest, _ node: NodeClient
    ) throws -> String {
        if let password = request.password {
            return try node.logInAsAdmin(password)
        }
        do throws(SystemError) {
            let token = try TokenCommand.makeSignedToken(request.token)
            return String(decoding: token, as: UTF8.self)
        } catch {
            throw LoadFailure("backup: \(error), or its ADMIN_PASSWORD")
        }
    }

    /// Locks a directory, and gives it no id.
    static func lockDirectory(_ path: String, whenTaken: String = "a node is running there")
        throws -> DataDirectory
    {
        do throws(SystemError) {
            return try DataDirectory.open(path, nodeID: "")
        } catch {
            throw LoadFailure(error.code == EWOULDBLOCK ? "\(path): \(whenTaken)" : "\(error)")
        }
    }

    /// `-` is stdin.
    static func openInput(_ path: String) throws -> Int32 {
        let fd = path == "-" ? 0 : unsafe open(path, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else { throw SystemError("open \(path)", errno) }
        return fd
    }

    /// A new name for temporary data. It is not in /tmp, which is often memory.
    static func makeScratchPath(for command: String) -> String {
        let parent = SystemInfo.environment("TMPDIR") ?? "/var/tmp"
        return "\(parent)/needletail-\(command)-\(String(Randomness.uint64(), radix: 16))"
    }

    static func read(_ count: Int, from fd: Int32, _ name: String) throws
        -> [UInt8]
    {
        var bytes = [UInt8](repeating: 0, count: count)
        var filled = 0
        while filled < count {
            let got = unsafe bytes[filled...].withUnsafeMutableBytes {
                unsafe Glibc.read(fd, $0.baseAddress, $0.count)
            }
            guard got >= 0 else { throw SystemError("read \(name)", errno) }
            if got == 0 { break }
            filled += got
        }
        bytes.removeLast(count - filled)
        return bytes
    }

    /// Returns as many bytes as it is asked for, or fewer at the end of its input.
    typealias Input = (Int) throws -> [UInt8]

    /// Reads and checks a backup, and shows the progress on a terminal.
    static func readAndVerify(
        _ name: String, input: Input, expectsEnd: Bool = false,
        _ body: ([UInt8], BackupReader.Piece?) throws -> Void
    ) throws {
        var reader = BackupReader()
        var bar = ProgressBar()
        defer { bar.end() }
        func consume(_ bytes: [UInt8]) throws -> BackupReader.Piece? {
            do throws(BackupReader.Fault) { return try reader.parseNext(bytes) } catch {
                throw LoadFailure("\(name) \(error)")
            }
        }
        while reader.wantedBytes > 0 {
            let bytes = try input(reader.wantedBytes)
            try body(bytes, try consume(bytes))
            bar.show(reader.offset, of: reader.totalBytes)
        }
        if expectsEnd { _ = try consume(try input(1)) }
    }
}

/// One line on stderr, if that is a terminal.
private struct ProgressBar {
    private static let width = 25
    private let isShown = isatty(2) == 1
    private var percent: Int?

    mutating func show(_ bytes: Int, of total: Int) {
        let now = min(100, 100 * bytes / max(total, 1))
        guard isShown, now != percent else { return }
        percent = now
        let bar = String((0..<Self.width).map { $0 < now * Self.width / 100 ? "#" : " " })
        let size = total < 10 << 20 ? "\((total + 1023) >> 10) KiB" : "\(total >> 20) MiB"
        writeToStderr("\r[\(bar)] \(now)% of \(size)")
    }

    func end() { if percent != nil { writeToStderr("\n") } }

    private func writeToStderr(_ text: String) { _ = unsafe write(2, text, text.utf8.count) }
}
