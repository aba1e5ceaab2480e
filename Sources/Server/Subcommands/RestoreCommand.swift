import Files
import Glibc
import Journal
import Keyspace
import Machine
public import Options
import Replication
import Storage

/// `needletail restore`: fills an empty directory or a running node from a backup.
public enum RestoreCommand {
    public static func run(_ source: String, into path: String) throws -> Int32 {
        let fd = try Backups.openInput(source)
        try RestoreTarget.requireEmpty(path)
        let directory = try Backups.lockDirectory(path)
        let target = try RestoreTarget(directory.disk, in: path)
        defer { target.discard() }
        let parts = UnpackedBackup(in: target.stagingPath)
        try readBackup(source, fd: fd) { piece in
            if case .part = piece { return try parts.add(piece) }
            try parts.isEmpty ? target.add(piece) : parts.add(piece)
        }
        let gaps = try parts.isEmpty ? markLogs(in: target) : mergeParts(parts, into: target)
        try target.finish()
        if try RestoredOptions.read(directory.disk, in: path).isEmpty {
            printError(
                "this backup has no options: give flags such as --table-read again, or their defaults apply"
            )
        }
        print("restored: start a node with --dir \(directory.path)")
        print("users must log in again, unless the node gets the same JWT_SECRET as before")
        return gaps.exitStatus()
    }

    /// Fills a running cluster, or a single node, that has no records.
    public static func run(_ source: String, into request: BackupRequest) throws -> Int32 {
        signal(SIGPIPE, SIG_IGN)
        guard case .node(let url) = request.source else { return 1 }
        let fd = try Backups.openInput(source)
        let upload = RestoreUpload(NodeClient(url, silenceMsMax: 120_000), request)
        // A refusal should not wait for a long backup to be read.
        _ = try upload.fetchClusterOptions()
        let scratch = try makeScratchFolder()
        defer { RestoreTarget.removeAll(scratch) }
        let backup = UnpackedBackup(in: scratch)
        try readBackup(source, fd: fd, backup.add)
        try backup.finish()
        try upload.send(backup)
        print("restored \(upload.count) records into \(url.address)")
        print("left out: usage counts, and \(upload.pendingChanges) pending changes of hooks")
        print("users must log in again, unless the nodes have the same JWT_SECRET as before")
        return upload.gaps.exitStatus()
    }

    private static func readBackup(
        _ source: String, fd: Int32, _ body: (BackupReader.Piece) throws -> Void
    ) throws {
        let input: Backups.Input = { try Backups.read($0, from: fd, source) }
        try Backups.readAndVerify(source == "-" ? "stdin" : source, input: input, expectsEnd: true)
        { _, piece in
            if let piece { try body(piece) }
        }
    }

    private static func makeScratchFolder() throws -> String {
        let path = Backups.makeScratchPath(for: "restore")
        guard unsafe mkdir(path, 0o700) == 0 else {
            throw SystemError(
                "make \(path)", errno,
                hint: "set TMPDIR to a directory with enough space for the backup")
        }
        return path
    }

    /// Checks the files of one node, and adds a journal that marks each log as restored.
    private static func markLogs(in target: RestoreTarget) throws -> BackupGaps {
        try target.verify()
        let disk = try target.stagingDisk()
        var gaps = try UnpackedBackup.findGaps(in: target.stagingPath, disk)
        var edits: [[UInt8]] = []
        try UnpackedBackup.readLogs(in: target.stagingPath, disk) { space, table, head, log in
            gaps.check(log, in: table, of: space)
            if let edit = log.edit { edits.append(head.followed(byEdit: edit)) }
        }
        try target.addJournal(of: edits)
        return gaps
    }

    /// Makes one snapshot of the parts, and checks it.
    private static func mergeParts(_ backup: UnpackedBackup, into target: RestoreTarget)
        throws -> BackupGaps
    {
        try backup.finish()
        let disk = try target.stagingDisk()
        let rows = SnapshotRows(shard: 0)
        let snapshot = try SnapshotFile.forEmptyNode(on: disk)
        var gaps = BackupGaps()
        var moved: Set<VersionID> = []
        try backup.readRecords { space, table, item in
            let bytes: [UInt8]
            switch item {
            case .placeholder: return
            case .record(let record):
                bytes = record
                gaps.check(BackupRecord(record), in: table, of: space)
            case .head(let head, let log):
                bytes = head
                gaps.check(log, in: table, of: space)
            }
            if let entry = BackupRecord(bytes).fileEntry(space: space, table: table),
                let id = entry.id,
                !moved.contains(id)
            {
                guard let path = backup.path(of: entry) else { return gaps.fileCount += 1 }
                try target.addFile(movingFrom: path, as: "\(id)")
                moved.insert(id)
            }
            unsafe bytes.withUnsafeBytes {
                if let record = unsafe JournalRecord(encoded: $0) { unsafe rows.add(record) }
            }
            if rows.isFull { try snapshot.writeBlock(rows) }
        }
        try snapshot.publishAsOnlyRun(adding: rows, on: disk)
        try target.add(.file(FileNames.options))
        try target.add(.contents(RestoredOptions.fileContents(for: backup.rules)[...]))
        try target.verify()
        return gaps
    }
}
