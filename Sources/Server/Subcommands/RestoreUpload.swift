import Files
import Glibc
import Hooks
import Identity
import Keyspace
import Machine
import Options
import Replication
import Safety
import Storage

/// Sends the records of a backup to a running node, a batch at a time.
final class RestoreUpload {
    /// A batch of a strong table must fit one proposal, and a turn must copy it.
    private static let batchBytesMax = 256 << 10
    private static let busyTriesMax = 120

    private let node: NodeClient
    private let request: BackupRequest
    private var token: String?
    private var batch: (space: Space, table: [UInt8], records: [[UInt8]], bytes: Int) = (
        .shared, [], [], 0
    )
    /// The markers of present keys. With them, each linger begins anew, as after a restart.
    private var markers: [[UInt8]] = []
    private var hooks: [[UInt8]] = []
    private var ownerNames: [[UInt8]] = []
    private(set) var count = 0
    private(set) var lostFiles = 0
    private(set) var pendingChanges = 0

    init(_ node: NodeClient, _ request: BackupRequest) {
        self.node = node
        self.request = request
    }

    /// Returns the cluster's options, as JSON.
    func fetchClusterOptions() throws -> String { try postBatch([]) }

    func send(_ backup: UnpackedBackup) throws {
        var hasBegun = false
        do {
            try backup.readRecords(forRunningNode: true) {
                try requireMatchingClusterOptions(backup.rules)
                hasBegun = true
            } _: { space, table, bytes in
                guard
                    let bytes = try prepareForUpload(
                        BackupRecord(bytes), space: space, table: table, backup: backup)
                else {
                    return
                }
                try addToBatch(bytes, space: space, table: table)
            }
            // A node drops a marker whose record it does not have.
            for bytes in markers {
                try addToBatch(
                    bytes, space: .shared, table: ReservedTable.name(of: ReservedTable.holds))
            }
            // Hooks begin after the last record, or they would send all of them.
            try flush()
            for bytes in hooks {
                let record = BackupRecord(bytes)
                var hook = record.key == HookRecord.pushKey.key ? nil : Hook(encoded: record.value)
                hook?.sinceMs = Int64(Clock.wallMs()) + 1
                try addToBatch(
                    hook.map { record.with(value: $0.encoded) } ?? bytes, space: .shared,
                    table: ReservedTable.name(of: ReservedTable.hooks))
            }
            // A node forgets the name of a user who owns nothing.
            for bytes in ownerNames {
                try addToBatch(
                    bytes, space: .shared, table: ReservedTable.name(of: ReservedTable.owners))
            }
            try flush()
        } catch {
            guard hasBegun else { throw error }
            throw LoadFailure(
                "\(error); the restore is incomplete: empty the cluster's data directories and try again"
            )
        }
    }

    private func requireMatchingClusterOptions(_ rules: [String]) throws {
        let present = try fetchClusterOptions().split(separator: "\"").map(String.init)
        let missing = RestoredOptions.required.compactMap { option in
            rules.last { $0.hasPrefix(option.rule(forValue: "")) }
        }
        .filter { !present.contains($0) }
        guard missing.isEmpty else {
            throw LoadFailure(
                "the backup was made with \(missing.joined(separator: " ")): start the cluster with the same"
            )
        }
    }

    /// The record as it is sent now; nil: it is left out, or sent later.
    private func prepareForUpload(
        _ record: BackupRecord, space: Space, table: [UInt8], backup: UnpackedBackup
    ) throws -> [UInt8]? {
        if var entry = record.fileEntry(space: space, table: table), entry.id != nil {
            guard let path = backup.path(of: entry) else {
                lostFiles += 1
                return nil
            }
            entry.id = try uploadFile(path, size: entry.size, as: record.key)
            return record.with(value: entry.json)
        }
        guard space == .shared, table.first == UInt8(ascii: "_"),
            let reserved = (0..<ReservedTable.count).first(where: {
                ReservedTable.name(of: $0) == table
            })
        else { return record.bytes }
        switch reserved {
        case ReservedTable.holds: markers.append(record.bytes)
        case ReservedTable.owners where record.key.count == Identifier.textCount:
            ownerNames.append(record.bytes)
        case ReservedTable.hooks:
            // The node has made Pusher's hook from its own PUSHER_WEBHOOK_URL.
            if case .hook = HookRecord(record.key), Hook(encoded: record.value)?.isForPusher != true
            {
                hooks.append(record.bytes)
            }
            if case .pending(_, let digest) = HookRecord(record.key), !HookRecord.isStatus(digest) {
                pendingChanges += 1
            }
            if record.key == HookRecord.pushKey.key { hooks.append(record.bytes) }
        case ReservedTable.settings
        where SharedOption.allCases.contains { $0.storedName == record.key }: break
        default: if ReservedTable.restored.contains(reserved) { return record.bytes }
        }
        return nil
    }

    private func addToBatch(_ record: [UInt8], space: Space, table: [UInt8]) throws {
        if space != batch.space || table != batch.table
            || batch.bytes + record.count > Self.batchBytesMax
        {
            try flush()
            batch.space = space
            batch.table = table
        }
        batch.records.append(record)
        batch.bytes += record.count
        count += 1
    }

    private func flush() throws {
        guard !batch.records.isEmpty else { return }
        var packer = Packer()
        packer.put(batch.space.rawValue)
        packer.put(batch.table)
        packer.put(UInt32(batch.records.count))
        for record in batch.records { packer.put(record) }
        batch.records = []
        batch.bytes = 0
        _ = try postBatch(packer.bytes)
    }

    private func postBatch(_ body: [UInt8]) throws -> String {
        try sendWithRetries("POST", path: "/admin/restore", bytes: body.count) { _ in body }
    }

    /// Returns the id that the cluster has given to the bytes.
    private func uploadFile(_ path: String, size: Int, as key: [UInt8]) throws
        -> VersionID
    {
        let fd = unsafe open(path, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else { throw SystemError("open \(path)", errno) }
        defer { close(fd) }
        let name = key.map {
            $0 == FilePath.slash ? "/" : "%" + String(256 + Int($0), radix: 16).dropFirst()
        }
        let reply = try sendWithRetries("PUT", path: "/file/" + name.joined(), bytes: size) {
            offset in
            lseek(fd, offset, SEEK_SET)
            return (try? Backups.read(min(size - offset, FileStore.pieceBytes), from: fd, path))
                ?? []
        }
        guard let id = reply.withBytes({ FileEntry(json: $0) })?.id
        else {
            throw LoadFailure("the node answered an upload without an id")
        }
        return id
    }

    /// Every request of a restore may be repeated. The token may expire during a long one.
    private func sendWithRetries(
        _ method: String, path: String, bytes: Int, _ body: (Int) -> [UInt8]
    )
        throws -> String
    {
        var tries = 0
        while true {
            let isNew = token == nil
            if isNew { token = try Backups.adminToken(request, node) }
            let (status, reply) = try node.request(
                method, path, token: token, type: "application/octet-stream", bytes: bytes,
                body: body)
            let text = try reply.readText()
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
