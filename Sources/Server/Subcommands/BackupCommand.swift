import Glibc
import Journal
import Machine
public import Options
import Replication
import Storage

/// `needletail backup`: copies a running node, or the directory of a stopped one.
public enum BackupCommand {
    /// A backup's first byte comes only after a snapshot, which can take minutes.
    private static let snapshotMsMax = 30 * 60_000

    public static func run(_ request: BackupRequest) throws -> Int32 {
        signal(SIGPIPE, SIG_IGN)
        if request.destination == "-", isatty(1) == 1 {
            throw LoadFailure("backup: stdout is a terminal; give a file or a pipe")
        }
        if request.destination != "-" { try requireOutsideDataDirectories(request.destination) }
        switch request.source {
        case .directory(let path):
            return Backups.exitStatus(
                lostFiles: try backUpCountingLostFiles(directory: path, to: request.destination))
        case .node(let url):
            let node = NodeClient(url, silenceMsMax: snapshotMsMax)
            let token = try Backups.adminToken(request, node)
            let reply = try node.fetch("GET", "/admin/backup", token: token)
            try verifyAndSave(to: request.destination) { try reply.read($0) }
            let lost = reply.head.first { $0.lowercased().hasPrefix("lost-files:") }
            return Backups.exitStatus(
                lostFiles: lost.flatMap { Int(String($0.filter(\.isNumber))) } ?? 0)
        }
    }

    /// A backup there could replace a file of the node, and would be lost with the directory.
    private static func requireOutsideDataDirectories(_ destination: String) throws {
        // Creating the file reports a folder that is missing.
        guard let real = unsafe realpath(AtomicFile.folder(of: destination), nil) else { return }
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

    /// Returns the number of files without bytes.
    private static func backUpCountingLostFiles(directory path: String, to destination: String)
        throws
        -> Int
    {
        guard unsafe access("\(path)/\(FileNames.manifest)", F_OK) == 0 else {
            if errno == ENOENT, path.contains(":"), !path.contains("/") {
                // The argument is not repeated, because it may hold a password.
                throw LoadFailure(
                    "backup: a node's address needs http:// or https://, as in http://127.0.0.1:6660"
                )
            }
            let hint = "give the directory of a stopped node, or a URL with http:// or https://"
            throw SystemError("open \(path)/\(FileNames.manifest)", errno, hint: hint)
        }
        let directory = try Backups.lockDirectory(
            path, whenTaken: "a node is running there: give its URL, and --dir")
        let disk = directory.disk
        let member = try ClusterFile.read(in: path)
        if let member, member.isNew || member.isRegrouping {
            throw LoadFailure(
                "\(path): this node has not received all records of its cluster yet; back up "
                    + "another node, or start this one and let it catch up")
        }
        if member?.hasOnlyPart == true {
            throw LoadFailure(
                "\(path): this node has only its part of the records; back up a running node by its URL"
            )
        }
        if let refusal = member?.refusal, !refusal.isEmpty {
            printError(
                "this backup may be out of date, because a node cannot start in \(path): \(refusal)"
            )
        }
        let saved = member?.rules
        let rules = try RestoredOptions.read(disk, in: path)
        let writer: BackupWriter
        do throws(JournalFailure) {
            writer = try BackupWriter(
                disk, options: RestoredOptions.fileContents(for: saved ?? rules))
            try writer.addUserFiles()
        } catch {
            throw LoadFailure(error, in: path)
        }
        let report = try Salvage(disk).report
        if let damage = report.damage.first { throw LoadFailure(.damage(damage), in: path) }
        var block: ArraySlice<UInt8> = []
        try verifyAndSave(to: destination) { count in
            if block.isEmpty {
                block = try writer.nextBlock()[...]
            }
            defer { block = block.dropFirst(count) }
            return Array(block.prefix(count))
        }
        if saved == nil {
            printError(
                "this backup lacks the flags of the node, such as --table-read: give them again after a restore"
            )
        }
        return try UnpackedBackup.findGaps(in: path, disk).fileCount
    }

    private static func verifyAndSave(to destination: String, _ input: Backups.Input) throws {
        let output = try AtomicFile(destination)
        var size = 0
        try Backups.readAndVerify("the backup", input: input) { bytes, _ in
            size += bytes.count
            try output.write(bytes)
        }
        try output.commit()
        printError("backed up \(size) bytes to \(destination == "-" ? "stdout" : destination)")
    }
}
