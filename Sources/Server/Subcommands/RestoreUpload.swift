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
///
/// The command may stop for any time between two requests. So a log arrives as an empty placeholder,
/// then its parts, and in a later request its head. See docs/internals/decisions/0071.
final class RestoreUpload {
    private struct Table: Hashable {
        let space: Space
        let name: [UInt8]

        /// The start of a request's body.
        func pack(itemCount: Int) -> Packer {
            var packer = Packer()
            packer.put(space.rawValue)
            packer.put(name)
            packer.put(UInt32(itemCount))
            return packer
        }
    }

    /// Records that wait for their request. Those of one unit always share a request.
    private struct Batch {
        /// A batch of a strong table must fit one proposal, and a turn must copy it.
        private static let bytesMax = 256 << 10

        private var units: [[[UInt8]]] = []
        private var bytes = 0

        func hasCapacity(for unit: [[UInt8]]) -> Bool {
            bytes + unit.reduce(0) { $0 + $1.count } <= Self.bytesMax
        }

        mutating func add(_ unit: [[UInt8]]) {
            units.append(unit)
            bytes += unit.reduce(0) { $0 + $1.count }
        }

        mutating func takeUnits() -> ArraySlice<[[UInt8]]> {
            defer { self = Batch() }
            return units[...]
        }
    }

    /// The node has answered 413.
    private struct TooLarge: Error, CustomStringConvertible {
        let description: String
    }

    private static let remedy =
        "the restore is incomplete: empty the cluster's data directories and try again"
    private static let busyTriesMax = 120
    /// The reply lists the missing ones, and must fit what `NodeClient` reads as text.
    private static let logsPerCheck = 1000

    /// Each staged file takes a record's memory on the node.
    private static let stagedFilesMax = 1000

    private let node: NodeClient
    private let request: BackupRequest
    private var token: String?
    private var hasAnswered = false
    /// The table of `batch` and `heads`.
    private var table = Table(space: .shared, name: [])
    private var batch = Batch()
    /// The heads of the logs whose parts are in `batch`, or were sent.
    private var heads = Batch()
    /// It travels with the anchor, which tells the cluster in which table the pages belong.
    private var placeholder: [UInt8]?
    private var sentLogs: [Table: [LogExpectation]] = [:]
    /// The markers of present keys. With them, each linger begins anew, as after a restart.
    private var markers: [[UInt8]] = []
    private var hooks: [[UInt8]] = []
    private var ownerNames: [[UInt8]] = []
    /// The bytes of files are uploaded to this folder, and stay when their own records name them.
    /// A file's own path may be refused, because a folder can have the same name. No user's name
    /// begins with a dot.
    private let stagingFolder = "/file/.restore-\(Randomness.uint64())"
    /// The numbers that name the files in `stagingFolder`.
    private var stagedFiles = 0..<0
    private(set) var count = 0
    private(set) var gaps = BackupGaps()
    private(set) var pendingChanges = 0

    init(_ node: NodeClient, _ request: BackupRequest) {
        self.node = node
        self.request = request
    }

    /// Returns the cluster's options, as JSON.
    func fetchClusterOptions() throws -> String { try post([]) }

    func send(_ backup: UnpackedBackup) throws {
        var hasBegun = false
        do {
            try backup.readRecords {
                try requireMatchingClusterOptions(backup.rules)
                _ = try post([], query: "?mark=unfinished")
                hasBegun = true
            } _: { space, table, item in
                try add(item, space: space, table: table, backup: backup)
            }
            try deleteStagedFiles()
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
            try requireAllLogs()
            _ = try post([], query: "?mark=finished")
        } catch {
            guard hasBegun else { throw error }
            throw LoadFailure("\(error); \(Self.remedy)")
        }
    }

    /// Asks the node whether it has each log that was sent, and names those that are not whole.
    private func requireAllLogs() throws {
        var missingCount = 0
        for (table, logs) in sentLogs {
            for start in stride(from: 0, to: logs.count, by: Self.logsPerCheck) {
                for log in try findMissing(logs[start...].prefix(Self.logsPerCheck), in: table) {
                    let name = BackupGaps.name(ofLog: log.key, in: table.name, of: table.space)
                    printError("the node lacks the log \(name), or some of its entries")
                    missingCount += 1
                }
            }
        }
        guard missingCount == 0 else {
            throw LoadFailure("\(missingCount) logs were evicted, deleted or trimmed meanwhile")
        }
    }

    private func findMissing(_ logs: ArraySlice<LogExpectation>, in table: Table) throws
        -> [LogExpectation]
    {
        var packer = table.pack(itemCount: logs.count)
        for log in logs { log.pack(into: &packer) }
        do {
            let reply = try post(packer.bytes, query: "?check=1")
            guard reply.hasPrefix("{\"missing\":[") else {
                throw LoadFailure("restore: the node answered a check with \(reply.prefix(300))")
            }
            let positions = Set(reply.split { !$0.isNumber }.compactMap { Int($0) })
            return logs.enumerated().filter { positions.contains($0.offset) }.map(\.element)
        } catch is TooLarge where logs.count > 1 {
            let half = logs.count / 2
            return try findMissing(logs.prefix(half), in: table)
                + findMissing(logs.dropFirst(half), in: table)
        }
    }

    private func add(
        _ item: UnpackedBackup.Item, space: Space, table name: [UInt8], backup: UnpackedBackup
    ) throws {
        switch item {
        case .placeholder(let bytes): placeholder = bytes
        case .record(let bytes):
            let record = BackupRecord(bytes)
            guard
                let bytes = try prepareForUpload(record, space: space, table: name, backup: backup)
            else { return }
            try addToBatch(bytes, space: space, table: name)
            if stagedFiles.count >= Self.stagedFilesMax { try deleteStagedFiles() }
        case .head(let bytes, let log):
            placeholder = nil
            gaps.check(log, in: name, of: space)
            try select(Table(space: space, name: name))
            if !heads.hasCapacity(for: [bytes]) { try flush() }
            heads.add([bytes])
            sentLogs[table, default: []].append(log.expectation)
            count += 1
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
                gaps.fileCount += 1
                return nil
            }
            entry.id = try stageFile(path, size: entry.size)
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
        case ReservedTable.settings where record.key == StoredSetting.restoreName:
            gaps.check(record, in: table, of: space)
        case ReservedTable.settings
        where SharedOption.allCases.contains { $0.storedName == record.key }: break
        default: if ReservedTable.restored.contains(reserved) { return record.bytes }
        }
        return nil
    }

    private func addToBatch(_ record: [UInt8], space: Space, table name: [UInt8]) throws {
        try select(Table(space: space, name: name))
        let unit = placeholder.take().map { [$0, record] } ?? [record]
        if !batch.hasCapacity(for: unit) { try postRecords(batch.takeUnits()) }
        batch.add(unit)
        count += 1
    }

    private func select(_ next: Table) throws {
        guard next != table else { return }
        try flush()
        table = next
    }

    private func flush() throws {
        try postRecords(batch.takeUnits())
        try postRecords(heads.takeUnits())
    }

    /// The node's `--max-value` may be less than a batch, so one that gets 413 is sent in halves.
    private func postRecords(_ units: ArraySlice<[[UInt8]]>) throws {
        guard !units.isEmpty else { return }
        let records = Array(units.joined())
        var packer = table.pack(itemCount: records.count)
        for record in records { packer.put(record) }
        do {
            _ = try post(packer.bytes)
        } catch is TooLarge where units.count > 1 {
            try postRecords(units.prefix(units.count / 2))
            try postRecords(units.dropFirst(units.count / 2))
        }
    }

    private func post(_ body: [UInt8], query: String = "") throws -> String {
        try sendWithRetries("POST", path: "/admin/restore" + query, bytes: body.count) { _ in body }
    }

    /// Returns the id that the cluster has given to the bytes.
    private func stageFile(_ path: String, size: Int) throws -> VersionID {
        let fd = unsafe open(path, O_RDONLY | O_CLOEXEC)
        guard fd >= 0 else { throw SystemError("open \(path)", errno) }
        defer { close(fd) }
        // With the node's --file-ttl, the bytes could expire before their record is sent.
        let target = "\(stagingFolder)/\(stagedFiles.upperBound)?ttl=30d"
        stagedFiles = stagedFiles.lowerBound..<stagedFiles.upperBound + 1
        let reply = try sendWithRetries("PUT", path: target, bytes: size) { offset in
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

    /// Sends the waiting records first, because they keep the bytes from then on. A strong table
    /// refuses a deletion by prefix.
    private func deleteStagedFiles() throws {
        try flush()
        for number in stagedFiles {
            _ = try sendWithRetries("DELETE", path: "\(stagingFolder)/\(number)", bytes: 0) { _ in
                []
            }
        }
        stagedFiles = stagedFiles.upperBound..<stagedFiles.upperBound
    }

    /// Every request of a restore may be repeated. While the command is stopped, its token may expire,
    /// even a new one, and the node may give up on a request that has begun.
    private func sendWithRetries(
        _ method: String, path: String, bytes: Int, _ body: (Int) -> [UInt8]
    )
        throws -> String
    {
        var tries = 0
        var refusedTokenCount = 0
        while true {
            tries += 1
            let status: Int
            let text: String
            do {
                if token == nil { token = try Backups.adminToken(request, node) }
                let reply = try node.request(
                    method, path, token: token, type: "application/octet-stream", bytes: bytes,
                    body: body)
                status = reply.status
                text = try reply.body.readText()
            } catch is NodeClient.Failure where tries < (hasAnswered ? Self.busyTriesMax : 2) {
                usleep(250_000)
                continue
            }
            hasAnswered = true
            let refusal = "restore: the node answered \(status) \(text.prefix(300))"
            switch status {
            case 200, 201: return text
            case 404 where method == "DELETE": return text
            case 401 where refusedTokenCount < 2:
                refusedTokenCount += 1
                token = nil
            case 408, 429, 503:
                guard tries < Self.busyTriesMax else { throw LoadFailure(refusal) }
                usleep(250_000)
            case 413:
                throw TooLarge(
                    description:
                        "\(refusal); a record has \(bytes) bytes: start this node with a higher --max-value"
                )
            default: throw LoadFailure(refusal)
            }
        }
    }
}
