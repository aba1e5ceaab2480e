import Cluster
import Files
import Glibc
import HTTPAPI
import Hooks
import Journal
import Keyspace
import Machine
import Options
import Safety
import Storage

/// A backup in a scratch folder, with a node's directory for each of its parts. It reads a part
/// in several passes, so it needs only a share of one node's memory.
final class UnpackedBackup {
    /// A record in the journal's format.
    enum Item {
        case record([UInt8])
        /// It comes before the parts of a log, of which the anchor is the first.
        case placeholder([UInt8])
        /// The head of a log. It comes after the parts.
        case head([UInt8], RestoredLog)
    }

    /// The parts of a log come under the table of their head.
    typealias Visit = (_ space: Space, _ table: [UInt8], _ item: Item) throws -> Void

    /// What is loaded in one pass over a part.
    private enum Pass {
        /// The node's own tables, without the parts of logs.
        case ownTables
        case tables([[UInt8]])
        /// The users' records and logs in these groups.
        case groups(GroupSet)
        /// The same, but only the heads of logs are visited.
        case heads(GroupSet)
    }

    /// A restore may run beside the old node or the new one, so it loads an eighth of the groups at
    /// a time.
    private static let shares = (0..<8).map { share in GroupSet { $0 % 8 == share } }

    private let folder: String
    /// The label is nil in the backup of a node that has all records.
    private var parts: [(path: String, disk: FileDisk, label: PartLabel?)] = []
    private var target: RestoreTarget?
    /// The options of the cluster, once the first part is read. The last rule of an option counts.
    private(set) var rules: [String] = []

    init(in folder: String) { self.folder = folder }

    var isEmpty: Bool { parts.isEmpty }

    func add(_ piece: BackupReader.Piece) throws {
        if case .part(let bytes) = piece {
            guard let label = PartLabel(encoded: bytes) else {
                throw LoadFailure("a part of the backup is damaged")
            }
            return try beginPart(label)
        }
        if parts.isEmpty { try beginPart(nil) }
        try target?.add(piece)
    }

    /// Checks the parts, and that they cover all groups.
    func finish() throws {
        try endPart()
        guard parts.reduce([], { GroupSet.union($0)($1.label?.groups ?? .all) }) == GroupSet.all
        else {
            throw LoadFailure("the backup lacks some of the groups")
        }
        rules = try RestoredOptions.read(parts[0].disk, in: parts[0].path)
    }

    private func beginPart(_ label: PartLabel?) throws {
        try endPart()
        let path = "\(folder)/part-\(parts.count)"
        let fd =
            unsafe mkdir(path, 0o700) == 0 ? open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC) : -1
        guard fd >= 0 else { throw SystemError("make \(path)", errno) }
        parts.append((path, FileDisk(directory: fd), label))
        target = try RestoreTarget(FileDisk(directory: fd), in: path)
    }

    private func endPart() throws {
        guard let target = target.take() else { return }
        try target.verify()
        try target.finish()
    }

    /// Where the bytes of a file are; nil: no node had them.
    func path(of entry: FileEntry) -> String? {
        guard let id = entry.id else { return nil }
        var status = stat()
        return parts.map { "\($0.path)/\(FileNames.files)/\(id)" }.first {
            unsafe stat($0, &status) == 0 && status.st_size == entry.size
        }
    }

    /// What a node's directory lacks, apart from entries of logs. It loads only the tables that show
    /// this.
    static func findGaps(in path: String, _ disk: FileDisk) throws -> BackupGaps {
        let directory = UnpackedBackup(in: path)
        directory.parts = [(path, disk, nil)]
        let reserved = [ReservedTable.cleared, ReservedTable.settings].map(ReservedTable.name)
        var gaps = BackupGaps()
        try directory.readParts(.tables([Array(Tables.filesName)] + reserved)) {
            space, table, item in
            guard case .record(let bytes) = item else { return }
            let record = BackupRecord(bytes)
            gaps.check(record, in: table, of: space)
            guard let entry = record.fileEntry(space: space, table: table), !entry.isFolder else {
                return
            }
            if directory.path(of: entry) == nil { gaps.fileCount += 1 }
        }
        return gaps
    }

    /// Visits the head of each log in a node's directory.
    static func readLogs(
        in path: String, _ disk: FileDisk,
        _ visit: (Space, _ table: [UInt8], BackupRecord, RestoredLog) -> Void
    ) throws {
        let directory = UnpackedBackup(in: path)
        directory.parts = [(path, disk, nil)]
        for groups in shares {
            try directory.readParts(.heads(groups)) { space, table, item in
                guard case .head(let bytes, let log) = item else { return }
                visit(space, table, BackupRecord(bytes), log)
            }
        }
    }

    /// Visits each living record once, the node's own tables first. `begin` runs before the first.
    func readRecords(begin: () throws -> Void = {}, _ visit: Visit) throws {
        try readOwnTables(begin: begin, visit)
        for groups in Self.shares { try readParts(.groups(groups), visit) }
    }

    private func readOwnTables(begin: () throws -> Void, _ visit: Visit) throws {
        guard parts.count > 1 else { return try readParts(.ownTables, begin: begin, visit) }
        // A rule may have changed between two parts. A running node that got the older one first
        // would trim the logs by it.
        let settings = ReservedTable.name(of: ReservedTable.settings)
        let names = [settings, ReservedTable.name(of: ReservedTable.logins)]
        var newest: [[UInt8]: [[UInt8]: [UInt8]]] = [:]
        try readParts(.tables(names)) { _, table, item in
            guard case .record(let bytes) = item else { return }
            newest[table, default: [:]][BackupRecord(bytes).key] = bytes
        }
        try readParts(.ownTables) {
            // They follow the first part's options, and so replace them.
            rules += (newest[settings] ?? [:]).values.compactMap { BackupRecord($0).optionRule }
            try begin()
            for name in names {
                for bytes in (newest[name] ?? [:]).values {
                    try visit(.shared, name, .record(bytes))
                }
            }
        } _: { space, table, item in
            if space != .shared || !names.contains(table) { try visit(space, table, item) }
        }
    }

    /// Visits the records of one part after the other. A rule or a revocation comes again if a later
    /// part has a newer one.
    private func readParts(_ pass: Pass, begin: () throws -> Void = {}, _ visit: Visit) throws {
        var guardStamps: [RecordName: Stamp] = [:]
        for (index, part) in parts.enumerated() {
            var loading = Loading(
                part.disk, in: part.path, keyspace: Keyspace.Settings(seed: Randomness.uint64()),
                parseSettings: TableSettingsBody.readStored, isAdminHook: Hook.isOfAdmin(encoded:),
                log: Logger(level: .warn, format: .text))
            switch pass {
            case .ownTables: loading.onlyTables = ReservedTable.namesWithoutLogs
            case .tables(let names): loading.onlyTables = names
            case .groups(let groups), .heads(let groups): loading.onlyGroups = groups
            }
            let loader = try loading.loadReadOnly()[0]
            defer { _ = loader.take() }
            if index == 0 {
                if case .ownTables = pass { rules += loader.value.found.rules }
                try begin()
            }
            try Self.readRecords(
                of: loader.value.keyspace, loading: loading, in: pass, label: part.label,
                isFirst: index == 0, guardStamps: &guardStamps, visit)
        }
    }

    private static func readRecords(
        of keyspace: borrowing Keyspace, loading: Loading, in pass: Pass, label: PartLabel?,
        isFirst: Bool, guardStamps: inout [RecordName: Stamp], _ visit: Visit
    ) throws {
        let visitsOnlyHeads = if case .heads = pass { true } else { false }
        var tables = Tables(seed: 0)
        loading.registry.refreshCopy(&tables)
        var map = Placement(number: 0, replicas: 0, groups: [])
        map.exceptions = label?.exceptions ?? []
        let nowMs = Int64(Clock.wallMs())

        func forEachRecord(
            in table: TableNumber, prefix: [UInt8], _ body: (Record) throws -> Void
        ) throws {
            var page = keyspace.beginListing(
                table, prefix: prefix.bytes, after: RawSpan(), steps: .max)
            while let record = unsafe keyspace.nextRecord(&page, at: nowMs) {
                try unsafe body(record)
            }
        }

        for table in 0..<TableNumber(tables.count)
        where table != ReservedTable.logs && table != ReservedTable.cleared {
            // A user's table may have the name of one of the node's own.
            if case .ownTables = pass, table >= ReservedTable.count { break }
            let info = tables[table]
            let name = unsafe tables.name(of: table).map { unsafe Array($0) } ?? []
            let isSpread =
                label != nil && table >= ReservedTable.count
                && map.isSpread(info.space, table: name)
            // A later part may have entries that came after a rule or a revocation which the first lacks.
            let isGuard =
                label != nil && [ReservedTable.settings, ReservedTable.logins].contains(table)
            guard isFirst || isSpread || isGuard else { continue }
            func encode(_ record: Record) -> Entry {
                unsafe Store.replicationEntry(
                    of: record, tables: tables, owners: loading.owners,
                    contentTypes: loading.contentTypes)
            }
            func emit(_ record: Record) throws {
                guard !visitsOnlyHeads else { return }
                let entry = unsafe encode(record)
                if isGuard {
                    let name = RecordName(table: table, key: BackupRecord(entry.value).key)
                    if let known = guardStamps[name], known >= entry.stamp { return }
                    guardStamps[name] = entry.stamp
                }
                try visit(info.space, name, .record(entry.value))
            }
            try unsafe forEachRecord(in: table, prefix: []) { record in
                if isSpread,
                    unsafe label?.groups.has(
                        slot: Slot.forKey(record.key.bytes, offset: info.slotOffset))
                        != true
                {
                    return
                }
                guard unsafe record.kind == .log else { return try unsafe emit(record) }
                let head = BackupRecord(unsafe encode(record).value)
                let log = unsafe keyspace.restoredLog(
                    of: record, placeholderStatus: DurableStatus.unfinished.rawValue)
                if !visitsOnlyHeads, let (placeholder, parts) = log.placeholder {
                    try visit(
                        info.space, name, .placeholder(head.replaced(byPlaceholder: placeholder)))
                    for kind in [LogParts.Kind.anchor, .page, .side] {
                        let prefix = parts.withKey(kind) { Array($0) }
                        try unsafe forEachRecord(in: ReservedTable.logs, prefix: prefix) { part in
                            try unsafe emit(part)
                        }
                    }
                }
                try visit(info.space, name, .head(head.with(value: log.head), log))
            }
        }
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
            unsafe JournalRecord(encoded: $0).map { unsafe (Array($0.key), $0.value.count) } ?? (
                [], 0
            )
        }
    }

    var value: [UInt8] { bytes.suffix(valueCount) }

    /// For a record of `ReservedTable.settings`: the rule, if it holds an option of the cluster.
    var optionRule: String? {
        let (name, json) = (key, value)
        return SharedOption.parseStored(key: name.bytes, value: json.bytes).map {
            $0.option.rule(forValue: $0.value)
        }
    }

    func with(value: [UInt8]) -> [UInt8] { with(value: value) { _ in } }

    /// A placeholder does not expire with its log, or the pages that come later would belong to nobody.
    func replaced(byPlaceholder value: [UInt8]) -> [UInt8] {
        with(value: value) { $0.expiresAt = 0 }
    }

    /// The journal's record of an edit that directly follows this head of a log.
    func followed(byEdit edit: [UInt8]) -> [UInt8] {
        with(value: edit) { record in
            var clock = HybridClock(origin: record.stamp.origin, last: record.stamp)
            record.kind = .spliced
            record.base = record.stamp
            record.stamp = clock.next(at: 0)
        }
    }

    private func with(value: [UInt8], changing change: (inout JournalRecord) -> Void) -> [UInt8] {
        unsafe bytes.withUnsafeBytes { bytes in
            guard var record = unsafe JournalRecord(encoded: bytes) else { return [] }
            change(&record)
            return unsafe value.withUnsafeBytes {
                unsafe record.value = $0
                return unsafe record.encoded
            }
        }
    }

    func fileEntry(space: Space, table: [UInt8]) -> FileEntry? {
        guard space == .shared, unsafe table.elementsEqual(Tables.filesName.unsafeBuffer) else {
            return nil
        }
        let json = value
        return FileEntry(json: json.bytes)
    }
}
