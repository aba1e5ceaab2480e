import Accounts
import Glibc
import Journal
import Machine
public import Options
import Replication
import Storage

/// `needletail backup`. The result is the process's exit status.
extension Node {
    /// A backup's first byte comes only after a snapshot, which can take minutes.
    private static var snapshotMsMax: Int { 30 * 60_000 }

    public static func backUp(_ request: BackupRequest) -> Int32 {
        signal(SIGPIPE, SIG_IGN)
        return exitStatus { () throws(LoadFailure) in
            if request.destination == "-", isatty(1) == 1 {
                throw LoadFailure("backup: stdout is a terminal; give a file or a pipe")
            }
            if request.destination != "-" { try requireOutsideNodes(request.destination) }
            switch request.source {
            case .directory(let path): try backUp(directory: path, to: request.destination)
            case .node(let address, let isSecure):
                let node = NodeClient(address, isSecure: isSecure, silenceMsMax: snapshotMsMax)
                let token = try adminToken(request, node)
                let reply = try system { () throws(NodeClient.Failure) in
                    try node.ask("GET", "/admin/backup", token: token)
                }
                try save(to: request.destination) { count throws(LoadFailure) in
                    try system { () throws(NodeClient.Failure) in try reply.read(count) }
                }
            }
            return 0
        }
    }

    /// A backup there could replace a file of the node, and would be lost with the directory.
    private static func requireOutsideNodes(_ destination: String) throws(LoadFailure) {
        // Creating the file reports a folder that is missing.
        guard let real = unsafe realpath(WholeFile.folder(of: destination), nil) else { return }
        defer { unsafe free(real) }
        var folder = ""
        for part in unsafe String(cString: real).split(separator: "/") {
            folder += "/\(part)"
            if unsafe access("\(folder)/lock", F_OK) == 0,
                unsafe access("\(folder)/\(FileNames.manifest)", F_OK) == 0
            {
                throw LoadFailure(
                    "backup: \(destination) is inside the node's directory \(folder); give a file outside it"
                )
            }
        }
    }

    // MARK: Sources

    static func adminToken(
        _ request: BackupRequest, _ node: NodeClient
    ) throws(LoadFailure) -> String {
        if let password = request.password {
            return try system { () throws(NodeClient.Failure) in try node.logInAsAdmin(password) }
        }
        do throws(SystemError) {
            let token = try TokenPrinter.sign(request.token) { () throws(SystemError) in
                try ClusterFile.read(request.token.directory)?.signingKey
            }
            return String(decoding: token, as: UTF8.self)
        } catch {
            throw LoadFailure("backup: \(error), or its ADMIN_PASSWORD")
        }
    }

    private static func backUp(directory path: String, to destination: String) throws(LoadFailure) {
        guard unsafe access("\(path)/\(FileNames.manifest)", F_OK) == 0 else {
            if errno == ENOENT, path.contains(":"), !path.contains("/") {
                // The word is not repeated, because it may hold a password.
                throw LoadFailure(
                    "backup: a node's address needs http:// or https://, as in http://127.0.0.1:6660"
                )
            }
            let hint = "give the directory of a stopped node, or a URL with http:// or https://"
            throw LoadFailure(
                "\(SystemError("open \(path)/\(FileNames.manifest)", errno, hint: hint))")
        }
        let directory = try lock(path, whenTaken: "a node runs there: give its URL, and --dir")
        let disk = FileDisk(directory: directory.fd)
        let member = try system { () throws(SystemError) in try ClusterFile.read(path) }
        if let member, member.isNew || member.isRegrouping {
            throw LoadFailure(
                "\(path): this member has not received all records of its cluster yet; "
                    + "back up another member, or start this one and let it catch up")
        }
        if member?.hasShare == true {
            throw LoadFailure(
                "\(path): this member has only its share of the records; back up a running node by its URL"
            )
        }
        if let refusal = member?.refusal, !refusal.isEmpty {
            complain(
                "this backup may be out of date, because no node starts in \(path): \(refusal)")
        }
        let saved = member?.rules
        let rules = try RestoredOptions.read(disk, in: path)
        let writer: BackupWriter
        do throws(JournalFailure) {
            writer = try BackupWriter(disk, options: RestoredOptions.contents(saved ?? rules))
        } catch {
            throw LoadFailure(error, in: path)
        }
        let report = try system { () throws(DiskFailure) in try Salvage(disk).report }
        if let damage = report.damage.first { throw LoadFailure(.damage(damage), in: path) }
        var block: ArraySlice<UInt8> = []
        try save(to: destination) { count throws(LoadFailure) in
            if block.isEmpty {
                block = try system { () throws(JournalFailure) in try writer.next() }[...]
            }
            defer { block = block.dropFirst(count) }
            return Array(block.prefix(count))
        }
        if saved == nil {
            complain(
                "this backup lacks the flags of the node, such as --table-read: give them again after a restore"
            )
        }
    }

    /// Locks a directory, and gives it no id.
    static func lock(_ path: String, whenTaken: String = "a node runs there")
        throws(LoadFailure) -> DataDirectory
    {
        do throws(SystemError) {
            return try DataDirectory.open(path, nodeID: "")
        } catch {
            throw LoadFailure(error.code == EWOULDBLOCK ? "\(path): \(whenTaken)" : "\(error)")
        }
    }

    static func read(_ count: Int, from fd: Int32, _ name: String) throws(LoadFailure)
        -> [UInt8]
    {
        var bytes = [UInt8](repeating: 0, count: count)
        var filled = 0
        while filled < count {
            let got = unsafe bytes[filled...].withUnsafeMutableBytes {
                unsafe Glibc.read(fd, $0.baseAddress, $0.count)
            }
            guard got >= 0 else { throw LoadFailure("\(SystemError("read \(name)", errno))") }
            if got == 0 { break }
            filled += got
        }
        bytes.removeLast(count - filled)
        return bytes
    }

    // MARK: Copying

    /// Returns as many bytes as it is asked for, or fewer at the end of its input.
    typealias Input = (Int) throws(LoadFailure) -> [UInt8]

    /// Reads and checks a backup, and shows the progress on a terminal.
    static func follow(
        _ name: String, _ input: Input, expectsEnd: Bool = false,
        _ body: ([UInt8], BackupReader.Piece?) throws(LoadFailure) -> Void
    ) throws(LoadFailure) {
        var reader = BackupReader()
        var bar = ProgressBar()
        defer { bar.end() }
        func take(_ bytes: [UInt8]) throws(LoadFailure) -> BackupReader.Piece? {
            do throws(BackupReader.Fault) { return try reader.take(bytes) } catch {
                throw LoadFailure("\(name) \(error)")
            }
        }
        while reader.wantedBytes > 0 {
            let bytes = try input(reader.wantedBytes)
            try body(bytes, try take(bytes))
            bar.show(reader.offset, of: reader.totalBytes)
        }
        if expectsEnd { _ = try take(try input(1)) }
    }

    private static func save(to destination: String, _ input: Input) throws(LoadFailure) {
        let output = try system { () throws(SystemError) in try WholeFile(destination) }
        var size = 0
        try follow("the backup", input) { bytes, _ throws(LoadFailure) in
            size += bytes.count
            try system { () throws(SystemError) in try output.write(bytes) }
        }
        try system { () throws(SystemError) in try output.finish() }
        complain("backed up \(size) bytes to \(destination == "-" ? "stdout" : destination)")
    }

    static func system<Answer, Failure: Error>(
        _ call: () throws(Failure) -> Answer
    ) throws(LoadFailure) -> Answer {
        do throws(Failure) { return try call() } catch { throw LoadFailure("\(error)") }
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
        put("\r[\(bar)] \(now)% of \(size)")
    }

    func end() { if percent != nil { put("\n") } }

    private func put(_ text: String) { _ = unsafe write(2, text, text.utf8.count) }
}
