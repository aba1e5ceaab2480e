import Cluster
import Files
import Glibc
import Hooks
import Journal
import Keyspace
import Machine
public import Options
import Replication
import Storage

/// `needletail restore`. The results are the process's exit status.
extension Node {
    /// The exit status if the backup lacks the bytes of some files.
    private static var lostFilesCode: Int32 { 3 }

    public static func restore(_ source: String, into path: String) -> Int32 {
        exitStatus { () throws(LoadFailure) in
            let fd = try open(backup: source)
            try RestoreTarget.requireEmpty(path)
            let directory = try lock(path)
            let target = try RestoreTarget(FileDisk(directory: directory.fd), in: path)
            defer { target.discard() }
            let parts = UnpackedBackup(in: target.stagingPath)
            try follow(source, fd) { piece throws(LoadFailure) in
                if case .part = piece { return try parts.add(piece) }
                try parts.isEmpty ? target.add(piece) : parts.add(piece)
            }
            let lost = parts.isEmpty ? 0 : try join(parts, into: target)
            try target.finish()
            if try RestoredOptions.read(FileDisk(directory: directory.fd), in: path).isEmpty {
                complain(
                    "this backup has no options: give flags such as --table-read again, or their defaults apply"
                )
            }
            print("restored: start a node with --dir \(directory.path)")
            print("users must log in again, unless the node gets the same JWT_SECRET as before")
            return status(lostFiles: lost)
        }
    }

    /// Fills a running cluster, or a single node, that has no records.
    public static func restore(_ source: String, into request: BackupRequest) -> Int32 {
        signal(SIGPIPE, SIG_IGN)
        return exitStatus { () throws(LoadFailure) in
            guard case .node(let address, let isSecure) = request.source else { return 1 }
            let fd = try open(backup: source)
            let filling = Filling(
                NodeClient(address, isSecure: isSecure, silenceMsMax: 120_000), request)
            // A refusal should not wait for a long backup to be read.
            _ = try filling.admit()
            let scratch = try makeScratchFolder()
            defer { RestoreTarget.removeAll(scratch) }
            let backup = UnpackedBackup(in: scratch)
            try follow(source, fd, backup.add)
            try backup.finish()
            try filling.send(backup)
            print("restored \(filling.count) records into \(address)")
            print("users must log in again, unless the nodes have the same JWT_SECRET as before")
            return status(lostFiles: filling.lostFiles)
        }
    }

    private static func status(lostFiles: Int) -> Int32 {
        guard lostFiles > 0 else { return 0 }
        complain("\(lostFiles) files are left out: no living node had their bytes at the backup")
        return lostFilesCode
    }

    private static func open(backup source: String) throws(LoadFailure) -> Int32 {
        let fd = source == "-" ? 0 : unsafe Glibc.open(source, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else { throw LoadFailure("\(SystemError("open \(source)", errno))") }
        return fd
    }

    private static func follow(
        _ source: String, _ fd: Int32, _ body: (BackupReader.Piece) throws(LoadFailure) -> Void
    ) throws(LoadFailure) {
        let input = { (count: Int) throws(LoadFailure) in try read(count, from: fd, source) }
        try follow(source == "-" ? "stdin" : source, input, expectsEnd: true) {
            _, piece throws(LoadFailure) in
            if let piece { try body(piece) }
        }
    }

    /// Not in /tmp, which is often memory.
    private static func makeScratchFolder() throws(LoadFailure) -> String {
        let parent = unsafe getenv("TMPDIR").map { unsafe String(cString: $0) } ?? "/var/tmp"
        let path = "\(parent)/needletail-restore-\(String(Randomness.word(), radix: 16))"
        guard unsafe mkdir(path, 0o700) == 0 else {
            throw LoadFailure(
                "\(SystemError("make \(path)", errno, hint: "set TMPDIR to a folder with room for the backup"))"
            )
        }
        return path
    }

    /// Makes one snapshot of the parts. Returns the number of files without bytes.
    private static func join(_ backup: UnpackedBackup, into target: RestoreTarget)
        throws(LoadFailure) -> Int
    {
        try backup.finish()
        let (disk, rows) = (try target.stagingDisk(), SnapshotRows(shard: 0))
        let snapshot = try system { () throws(DiskFailure) in try SnapshotFile.ofNewNode(disk) }
        var lost = 0
        var moved: Set<VersionID> = []
        try backup.read { space, table, bytes throws(LoadFailure) in
            if let id = BackupRecord(bytes).file(space, table)?.id, !moved.contains(id) {
                guard let path = backup.path(of: id) else { return lost += 1 }
                try target.addFile(movingFrom: path, as: "\(id)")
                moved.insert(id)
            }
            unsafe bytes.withUnsafeBytes {
                if let record = unsafe JournalRecord(travelled: $0) { rows.add(record) }
            }
            if rows.isFull { try system { () throws(DiskFailure) in try snapshot.add(rows) } }
        }
        try system { () throws(DiskFailure) in try snapshot.publishAsOnlyRun(adding: rows, disk) }
        try target.add(.file(FileNames.options))
        try target.add(.contents(RestoredOptions.contents(backup.rules)[...]))
        return lost
    }
}

/// A record in the journal's format.
struct BackupRecord {
    let bytes: [UInt8]
    private(set) var key: [UInt8] = []
    private var valueCount = 0

    init(_ bytes: [UInt8]) {
        self.bytes = bytes
        (key, valueCount) = unsafe bytes.withUnsafeBytes {
            unsafe JournalRecord(travelled: $0).map { unsafe (Array($0.key), $0.value.count) } ?? (
                [], 0
            )
        }
    }

    var value: [UInt8] { bytes.suffix(valueCount) }

    func with(value: [UInt8]) -> [UInt8] {
        unsafe bytes.withUnsafeBytes { bytes in
            guard var record = unsafe JournalRecord(travelled: bytes) else { return [] }
            return unsafe value.withUnsafeBytes {
                unsafe record.value = $0
                return record.travelling
            }
        }
    }

    func file(_ space: Space, _ table: [UInt8]) -> FileEntry? {
        guard space == .shared, unsafe table.elementsEqual(Tables.filesName) else { return nil }
        return unsafe value.withUnsafeBytes { unsafe FileEntry(json: $0) }
    }
}

/// Sends the records of a backup to a running node, a batch at a time.
private final class Filling {
    /// A batch of a strong table must fit one proposal, and a turn must copy it.
    private static let batchBytesMax = 256 << 10
    private static let busyTriesMax = 120

    private let node: NodeClient
    private let request: BackupRequest
    private var token: String?
    private var batch: (space: Space, table: [UInt8], records: [[UInt8]], bytes: Int) = (
        .shared, [], [], 0
    )
    /// Held keys end with their streams, which the new cluster does not have.
    private var held: Set<[[UInt8]]> = []
    private var hooks: [[UInt8]] = []
    private(set) var count = 0
    private(set) var lostFiles = 0

    init(_ node: NodeClient, _ request: BackupRequest) {
        (self.node, self.request) = (node, request)
    }

    /// Returns the cluster's options, as JSON.
    func admit() throws(LoadFailure) -> String { try post([]) }

    func send(_ backup: UnpackedBackup) throws(LoadFailure) {
        var hasBegun = false
        do throws(LoadFailure) {
            try backup.read(forRunningNode: true) { () throws(LoadFailure) in
                try requireOptions(backup.rules)
                hasBegun = true
            } _: { space, table, bytes throws(LoadFailure) in
                guard let bytes = try prepared(BackupRecord(bytes), space, table, backup) else {
                    return
                }
                try add(bytes, space, table)
            }
            // Hooks begin after the last record, or they would send all of them.
            try flush()
            for bytes in hooks {
                let record = BackupRecord(bytes)
                var hook = record.key == HookRecord.pushKey.key ? nil : Hook(encoded: record.value)
                hook?.sinceMs = Int64(Clock.wallMs()) + 1
                try add(
                    hook.map { record.with(value: $0.encoded) } ?? bytes, .shared,
                    ReservedTable.name(ReservedTable.hooks))
            }
            try flush()
        } catch {
            guard hasBegun else { throw error }
            throw LoadFailure(
                "\(error); the cluster has only a part of the backup: empty its directories, and begin again"
            )
        }
    }

    private func requireOptions(_ rules: [String]) throws(LoadFailure) {
        let present = try admit().split(separator: "\"").map(String.init)
        let lacking = Shard.restoredOptions.compactMap { option in
            rules.last { $0.hasPrefix(option.rule("")) }
        }
        .filter { !present.contains($0) }
        guard lacking.isEmpty else {
            throw LoadFailure(
                "the backup was made with \(lacking.joined(separator: " ")): start the cluster with the same"
            )
        }
    }

    /// The record as it is sent now; nil: it is left out, or sent later.
    private func prepared(
        _ record: BackupRecord, _ space: Space, _ table: [UInt8], _ backup: UnpackedBackup
    ) throws(LoadFailure) -> [UInt8]? {
        if var entry = record.file(space, table), let id = entry.id {
            guard let path = backup.path(of: id) else {
                lostFiles += 1
                return nil
            }
            entry.id = try upload(path, entry.size, as: record.key)
            return record.with(value: entry.json)
        }
        guard space == .shared, table.first == UInt8(ascii: "_"),
            let reserved = (0..<ReservedTable.count).first(where: {
                ReservedTable.name($0) == table
            })
        else { return space == .shared && held.contains([table, record.key]) ? nil : record.bytes }
        switch reserved {
        case ReservedTable.holds:
            var read = Unpacker(record.value)
            held.insert([read.takeBytes(), read.takeBytes()])
        case ReservedTable.hooks:
            if case .hook = HookRecord(record.key) { hooks.append(record.bytes) }
            if record.key == HookRecord.pushKey.key { hooks.append(record.bytes) }
        case ReservedTable.settings
        where SharedOption.allCases.contains { $0.storedName == record.key }: break
        default: if RestoreJob.reservedTables.contains(reserved) { return record.bytes }
        }
        return nil
    }

    private func add(_ record: [UInt8], _ space: Space, _ table: [UInt8]) throws(LoadFailure) {
        if space != batch.space || table != batch.table
            || batch.bytes + record.count > Self.batchBytesMax
        {
            try flush()
            (batch.space, batch.table) = (space, table)
        }
        batch.records.append(record)
        batch.bytes += record.count
        count += 1
    }

    private func flush() throws(LoadFailure) {
        guard !batch.records.isEmpty else { return }
        var packer = Packer()
        packer.put(batch.space.rawValue)
        packer.put(batch.table)
        packer.put(UInt32(batch.records.count))
        for record in batch.records { packer.put(record) }
        (batch.records, batch.bytes) = ([], 0)
        _ = try post(packer.bytes)
    }

    private func post(_ body: [UInt8]) throws(LoadFailure) -> String {
        try ask("POST", "/admin/restore", bytes: body.count) { _ in body }
    }

    /// Returns the id that the cluster has given to the bytes.
    private func upload(_ path: String, _ size: Int, as key: [UInt8]) throws(LoadFailure)
        -> VersionID
    {
        let fd = unsafe open(path, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else { throw LoadFailure("\(SystemError("open \(path)", errno))") }
        defer { close(fd) }
        let name = key.map {
            $0 == FilePath.slash ? "/" : "%" + String(256 + Int($0), radix: 16).dropFirst()
        }
        let reply = try ask("PUT", "/file/" + name.joined(), bytes: size) { offset in
            lseek(fd, offset, SEEK_SET)
            return (try? Node.read(min(size - offset, FileStore.pieceBytes), from: fd, path)) ?? []
        }
        guard let id = unsafe Array(reply.utf8).withUnsafeBytes({ unsafe FileEntry(json: $0) })?.id
        else {
            throw LoadFailure("the node answered an upload without an id")
        }
        return id
    }

    /// Every request of a restore may be repeated. The token may expire during a long one.
    private func ask(_ method: String, _ path: String, bytes: Int, _ body: (Int) -> [UInt8])
        throws(LoadFailure) -> String
    {
        var tries = 0
        while true {
            let isNew = token == nil
            if isNew { token = try Node.adminToken(request, node) }
            let (status, text) = try Node.system { () throws(NodeClient.Failure) in
                let (status, reply) = try node.request(
                    method, path, token: token, type: "application/octet-stream", bytes: bytes, body
                )
                return (status, try reply.text())
            }
            tries += 1
            switch status {
            case 200, 201: return text
            case 401 where !isNew: token = nil
            case 429 where tries < Self.busyTriesMax, 503 where tries < Self.busyTriesMax:
                usleep(250_000)
            default:
                let hint =
                    status == 413
                    ? "; a record has \(bytes) bytes: start this node with a higher --max-value"
                    : ""
                throw LoadFailure("restore: the node answered \(status) \(text.prefix(300))\(hint)")
            }
        }
    }
}
