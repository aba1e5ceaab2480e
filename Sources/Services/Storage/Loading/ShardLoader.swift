public import Identity
import Journal
public import Keyspace
import Options
import Safety

/// What loading has found in the node's own tables, and hands to other parts of the node.
public struct StoredValues {
    public var endedLogins: [EndedLogins.End] = []
    public var apiKeys: [StoredKey] = []
    /// The `notify-keyspace-events` value that CONFIG SET chose in an earlier run.
    public var keyEvents: KeyEventClasses?
    /// The source code of the Redis function libraries.
    public var libraries: [[UInt8]] = []
    /// The shared options that CONFIG SET has changed.
    public var rules: [String] = []

    mutating func add(_ other: StoredValues) {
        endedLogins += other.endedLogins
        apiKeys += other.apiKeys
        keyEvents = other.keyEvents ?? keyEvents
        libraries += other.libraries
        rules += other.rules
    }
}

/// Builds one shard's keyspace, on its own thread.
public struct ShardLoader: ~Copyable {

    let number: Int
    public var keyspace: Keyspace
    private var replay: Replay
    private var tables: Tables
    private let registry: TableRegistry
    private let owners: OwnerNumbers
    private let contentTypes: ContentTypes
    private let parseSettings: Loading.SettingsParser
    private let isAdminHook: Loading.HookTest
    private(set) var accounts: [Account] = []
    /// Tables that an earlier run cleared. Some of their records may not be deleted yet.
    private(set) var clearings: [ClearingRecord] = []
    public private(set) var found = StoredValues()
    private(set) var failure: LoadFailure?
    private let skipsUnfitChanges: Bool
    /// The changes that were left out, because the value that they change is lost.
    private(set) var unfitChangeCount = 0

    /// The table, the owner and the content type of the previous record. The next record often has
    /// the same ones.
    private var lastTable = ReservedTable.accounts
    private var lastSpace: Space?
    private var lastTableName: [UInt8] = []
    private var lastContentType = ContentTypes.unknown
    private var lastOwner = OwnerID.anonymous
    private var lastOwnerNumber = Principal.anonymous.rawValue

    init(
        number: Int, keyspace: consuming Keyspace, replay: Replay, registry: TableRegistry,
        owners: OwnerNumbers, contentTypes: ContentTypes,
        parseSettings: @escaping Loading.SettingsParser, isAdminHook: @escaping Loading.HookTest,
        skipsUnfitChanges: Bool
    ) {
        self.number = number
        tables = Tables(seed: 0)
        self.keyspace = keyspace
        self.replay = replay
        self.registry = registry
        self.owners = owners
        self.contentTypes = contentTypes
        self.parseSettings = parseSettings
        self.isAdminHook = isAdminHook
        self.skipsUnfitChanges = skipsUnfitChanges
    }

    @unsafe mutating func apply(_ record: borrowing JournalRecord, at nowMs: Int64) {
        guard failure == nil, let key = unsafe resolveKey(of: record) else { return }
        if record.valueKind == .log { markOrdered(key.table) }
        let contentType = unsafe resolveContentType(record.contentType.bytes)
        let applied = unsafe replay.apply(
            record, key: key, owner: RecordOwner(rawValue: lastOwnerNumber),
            contentType: contentType, at: nowMs, into: &keyspace)
        switch applied {
        case .applied, .stale: break
        case .outOfMemory:
            failure = LoadFailure(
                "a shard can hold 32 GiB, and the records of one take more: start with more --shards"
            )
        case .baseMismatch where skipsUnfitChanges: unfitChangeCount += 1
        case .baseMismatch:
            let name = unsafe String(decoding: record.key, as: UTF8.self)
            failure = LoadFailure(
                "the journal has a change of '\(name)' that does not fit its value; run needletail check on "
                    + "the directory, and keep a copy of it")
        }
    }

    @unsafe mutating func skip(_ record: borrowing JournalRecord, at nowMs: Int64) {
        guard failure == nil, let key = unsafe resolveKey(of: record) else { return }
        let contentType = unsafe resolveContentType(record.contentType.bytes)
        unsafe replay.stashUncommitted(
            record, key: key, owner: RecordOwner(rawValue: lastOwnerNumber),
            contentType: contentType, at: nowMs)
    }

    /// The table's settings lack the mark if version 1.3.0 wrote them, or if a crash came first.
    private mutating func markOrdered(_ table: TableNumber) {
        if tables[table].isDatabase { return keyspace.allowEvictionOfLogs(in: table) }
        guard !tables[table].isOrdered else { return }
        registry.markOrdered(table)
        registry.refreshCopy(&tables)
    }

    /// The loaders of all shards share the lock of `findOrAddNumber`.
    private mutating func resolveContentType(_ text: RawSpan) -> UInt16 {
        guard !text.isEmpty else { return ContentTypes.unknown }
        if !text.equals(contentTypes.text(of: lastContentType)) {
            lastContentType = contentTypes.findOrAddNumber(of: text) ?? ContentTypes.unknown
        }
        return lastContentType
    }

    /// Finds the numbers that this run gives to the record's table and owner. Returns the key with
    /// its table, and leaves the owner in `lastOwnerNumber`.
    @inline(always)
    private mutating func resolveKey(of record: borrowing JournalRecord) -> Key? {
        let name = unsafe record.table
        if unsafe record.space != lastSpace || !name.bytes.equals(lastTableName.bytes) {
            guard unsafe resolveTable(in: record.space, named: name.bytes) else { return nil }
        }
        if record.owner != lastOwner { resolveOwner(record.owner) }
        return unsafe Key(lastTable, record.key, hasher: keyspace.hasher)
    }

    private mutating func resolveTable(in space: Space, named name: RawSpan) -> Bool {
        guard let table = findOrAddTable(in: space, named: name) else {
            failure = LoadFailure("the data files contain more tables than a node supports")
            return false
        }
        lastTable = table
        lastSpace = space
        lastTableName.removeAll(keepingCapacity: true)
        lastTableName.append(bytes: name)
        return true
    }

    private mutating func findOrAddTable(in space: Space, named name: RawSpan) -> TableNumber? {
        if let known = tables.number(of: name, in: space) { return known }
        return registry.number(of: name, in: space, adding: true, updating: &tables)
    }

    private mutating func resolveOwner(_ owner: OwnerID) {
        let id = Identifier(high: owner.high, low: owner.low)
        guard let number = owners.number(adding: id, name: RawSpan()) else {
            failure = LoadFailure("the data files contain more users than a node supports")
            return
        }
        lastOwner = owner
        lastOwnerNumber = number
    }

    /// All records are loaded: applies the contents of the node's own tables.
    mutating func applyReservedTables(at nowMs: Int64) {
        keyspace.finishLoading()
        forEachRecord(in: ReservedTable.accounts, at: nowMs) { loader, _, value in
            guard let account = Account(encoded: value) else {
                loader.failure = LoadFailure(
                    "an account was written by a newer version; start with that version")
                return
            }
            loader.accounts.append(account)
            loader.owners.registerName(of: account)
        }
        forEachRecord(in: ReservedTable.owners, at: nowMs) { loader, key, value in
            loader.keyspace.quota?.markBackend(fromRecordKey: key, owners: loader.owners)
            if let id = Identifier(key) { loader.owners.addStoredName(json: value, of: id) }
        }
        // A clock that is ahead must not end a revocation.
        forEachRecord(in: ReservedTable.logins, at: min(nowMs, keyspace.agreedTimeMs)) {
            loader, key, value in
            if let id = Identifier(key), let end = EndedLogins.End(id, encoded: value) {
                loader.found.endedLogins.append(end)
            } else if EndedLogins.End.isOfOlderVersion(value) {
                loader.failure = LoadFailure(
                    "a logout was stored by \(Damage.olderVersion); \(Damage.older)")
            }
        }
        let adminPrefix = HookRecord.id(user: .admin, name: [])
        forEachRecord(in: ReservedTable.hooks, at: nowMs) { loader, key, value in
            // No request of the admin would find a hook under the `sub` of a token.
            guard case .hook(let id) = HookRecord(Array(key)), !id.starts(with: adminPrefix),
                loader.isAdminHook(Array(value))
            else { return }
            loader.failure = LoadFailure(
                "a hook of the admin was stored by \(Damage.olderVersion); delete the admin's "
                    + "hooks with that version, and put them again with this one")
        }
        forEachRecord(in: ReservedTable.apiKeys, at: nowMs) { loader, _, value in
            guard let key = StoredKey(encoded: Array(value)) else {
                loader.failure = LoadFailure(
                    "an API key was written by a newer version; start with that version")
                return
            }
            loader.found.apiKeys.append(key)
        }
        var cleared = keyspace.beginListing(
            ReservedTable.cleared, prefix: RawSpan(), after: RawSpan(), steps: .max)
        while let record = unsafe keyspace.nextRecord(&cleared, at: nowMs) {
            if let mark = unsafe ClearingRecord(record.key.bytes, upTo: record.stamp) {
                clearings.append(mark)
            }
        }
        forEachRecord(in: ReservedTable.settings, at: nowMs) { loader, key, value in
            if Array(key) == StoredSetting.functionsName {
                loader.found.libraries = (try? RDBPayload.decodeLibraries(value)) ?? []
                return
            }
            if Array(key) == KeyEventClasses.storedName {
                loader.found.keyEvents = KeyEventClasses(StoredSetting.decode(value))
                return
            }
            if let (option, value) = SharedOption.parseStored(key: key, value: value) {
                return loader.found.rules.append(option.rule(forValue: value))
            }
            guard let settings = loader.parseSettings(Array(value)),
                let table = loader.registry.number(
                    of: key, in: .shared, adding: true, updating: &loader.tables)
            else { return }
            loader.registry.changeSettings(of: table, to: settings)
        }
    }

    /// Adds all loaded records to a snapshot, through `rows`.
    mutating func writeRecords(to snapshot: SnapshotFile, through rows: SnapshotRows)
        throws(DiskFailure)
    {
        var known = Tables(seed: 0)
        registry.refreshCopy(&known)
        let (owners, types) = (owners, contentTypes)
        var cursor: UInt64 = 0
        var isMore = true
        while isMore {
            isMore = unsafe keyspace.scanRecords(&cursor, bytesMax: SnapshotWalk.stepBytesMax) {
                unsafe rows.add(
                    JournalRecord(walked: $0, tables: known, owners: owners, types: types))
            }
            if rows.isFull { try snapshot.writeBlock(rows) }
        }
    }

    /// Finishes the clearing of a table that an earlier run had begun.
    mutating func resumeClearing(_ clearing: ClearingRecord) {
        let table = registry.number(
            of: clearing.table.bytes, in: .shared, adding: false, updating: &tables)
        guard let table else { return }
        let offset = tables[table].slotOffset
        unsafe keyspace.resumeClearing(table, upTo: clearing.upTo) { record in
            let slot = unsafe Slot.forKey(record.key.bytes, offset: offset)
            return Slot.shard(ofGroup: Slot.group(of: slot), shards: clearing.shards)
                == clearing.shard
        }
    }

    private mutating func forEachRecord(
        in table: TableNumber, at nowMs: Int64,
        _ body: (inout ShardLoader, RawSpan, RawSpan) -> Void
    ) {
        var page = keyspace.beginListing(table, prefix: RawSpan(), after: RawSpan(), steps: .max)
        while let record = unsafe keyspace.nextRecord(&page, at: nowMs) {
            unsafe body(&self, record.key.bytes, record.value.bytes)
        }
    }
}
