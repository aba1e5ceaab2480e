public import Cluster
import Glibc
public import Identity
public import Journal
public import Keyspace
public import Machine
public import Options

/// What a shard gets after the files of earlier runs were read: its records and its journal.
@frozen public struct LoadedShard: ~Copyable {
    public var keyspace: Keyspace
    public var writer: JournalWriter
    /// All accounts of the node. Only shard 0 gets them.
    public var accounts: [Account]

}

/// Reads the files of earlier runs, and makes a keyspace and a journal for each shard.
///
/// Meanwhile the shards already reply that the node is loading. One thread per shard builds that
/// shard's keyspace. All shards take over at the same time.
public struct Loading: Sendable {
    /// Reads the stored settings of a table; nil: they are invalid.
    public typealias SettingsParser = @Sendable ([UInt8]) -> TableSettings?
    /// Whether the admin has put this stored hook.
    public typealias HookTest = @Sendable ([UInt8]) -> Bool

    private let disk: any Disk
    private let directory: String
    private let shardCount: Int
    private let keyspace: Keyspace.Settings
    public let registry: TableRegistry
    public let owners: OwnerNumbers
    public let contentTypes: ContentTypes
    private let parseSettings: SettingsParser
    private let isAdminHook: HookTest
    private let log: Logger
    /// nil: signals are not blocked.
    public var signals: Signals?
    /// The names of the tables to load; nil: all.
    public var onlyTables: [[UInt8]]?
    /// Loads only the records and logs of these groups, without the node's own tables; nil: there is
    /// no such limit.
    public var onlyGroups: GroupSet?
    /// What the cluster file says of the journals; nil: the node is no member of a cluster.
    public var memberEnds: JournalEnds?
    /// Only a repair leaves out a change that does not fit its value. A start refuses it.
    private var skipsUnfitChanges = false

    public init(
        _ disk: any Disk, in directory: String, shardCount: Int = 1, keyspace: Keyspace.Settings,
        registry: TableRegistry = TableRegistry(seed: 0), owners: OwnerNumbers = .make(),
        contentTypes: ContentTypes = ContentTypes(seed: 0),
        parseSettings: @escaping SettingsParser,
        isAdminHook: @escaping HookTest = { _ in false }, log: Logger
    ) {
        self.disk = disk
        self.directory = directory
        self.shardCount = shardCount
        self.keyspace = keyspace
        self.registry = registry
        self.owners = owners
        self.contentTypes = contentTypes
        self.parseSettings = parseSettings
        self.isAdminHook = isAdminHook
        self.log = log
    }

    /// How often progress is logged.
    private static let progressEveryMs: UInt64 = 1_000
    /// How often signals are checked.
    private static let signalsEveryMs = 20

    /// Reads everything and begins a new run. Nothing is acknowledged before this returns.
    /// This run's stamps are later than `stampMin`, which an earlier run may have issued.
    public func load(policy: FsyncPolicy, stampMin: Stamp) throws(LoadFailure) -> Loaded {
        let startMs = Clock.monotonicMs()
        let recovery = try mappingJournalFailure { () throws(JournalFailure) in
            try Recovery.open(disk)
        }
        let verdicts = try examineJournals(recovery)
        if let memberEnds {
            try mappingJournalFailure { () throws(JournalFailure) in
                try recovery.verifyJournalsReach(memberEnds, verdicts: verdicts)
            }
        }
        try mappingJournalFailure { () throws(JournalFailure) in
            try recovery.syncAndRemoveLeftovers(disk, verdicts: verdicts)
        }
        for cut in verdicts.joined().flatMap(\.tornTails) {
            log.warn(
                "torn end cut", ("file", cut.file), ("offset", cut.offset),
                ("bytes", cut.bytes))
        }
        let loaders = try loadShards(recovery, verdicts: verdicts)
        let stamp = max(stampMin, verdicts.joined().map(\.stampMax).max() ?? stampMin)
        var accounts: [Account] = []
        var found = StoredValues()
        var records: UInt64 = 0
        var excess = 0
        for loader in loaders {
            loader.value.keyspace.advanceClock(to: stamp)
            accounts += loader.value.accounts
            records += UInt64(
                loader.value.keyspace.count
                    - loader.value.keyspace.recordCount(of: ReservedTable.logs))
            excess += loader.value.keyspace.excessBytes
            found.add(loader.value.found)
        }
        if excess > 0, !evicts(under: found.rules) {
            log.warn(
                "the data takes more than --max-memory", ("excess_bytes", excess),
                ("hint", "Writes are refused. " + Problem.memoryRemedy))
        }
        let files = RunFiles(
            disk, after: recovery, verdicts, shards: shardCount, zeroed: policy.zeroesSegments)
        var loaded: [MoveBox<LoadedShard>] = []
        for (number, loader) in loaders.enumerated() {
            let writer = try makeWriter(for: number, files: files)
            let parts = loader.take()
            let shard = LoadedShard(
                keyspace: parts.keyspace, writer: writer, accounts: number == 0 ? accounts : [])
            loaded.append(MoveBox(shard))
        }
        let journalBytes = verdicts.joined().reduce(0) { $0 + $1.bytesRead }
        if !recovery.isEmpty {
            log.info(
                "loaded", ("records", records), ("journal_bytes", journalBytes),
                ("ms", Clock.monotonicMs() - startMs))
        }
        return Loaded(
            shards: loaded, files: files, journalBytes: UInt64(journalBytes),
            snapshotBytes: UInt64(recovery.snapshot?.bytes ?? 0), found: found)
    }

    /// What `CONFIG SET eviction` has stored counts more than the option.
    private func evicts(under rules: [String]) -> Bool {
        if rules.contains(SharedOption.eviction.rule(forValue: "none")) { return false }
        return rules.contains(SharedOption.eviction.rule(forValue: "lru"))
            || keyspace.eviction == .lru
    }

    /// The loaded state with which the node starts.
    public struct Loaded {
        public let shards: [MoveBox<LoadedShard>]
        let files: RunFiles
        /// Bytes in journals that no snapshot covers.
        let journalBytes: UInt64
        let snapshotBytes: UInt64
        public let found: StoredValues
    }

    /// Reads everything and changes no file: a torn end is skipped, but not cut.
    public func loadReadOnly() throws(LoadFailure) -> [MoveBox<ShardLoader>] {
        let recovery = try mappingJournalFailure { () throws(JournalFailure) in
            try Recovery.open(disk)
        }
        return try loadShards(recovery, verdicts: try examineJournals(recovery))
    }

    /// Lets a node start with the files that a repair has salvaged, and returns how many changes that
    /// has cost.
    ///
    /// A journal may have an append to a log or a list that was lost with a damaged block. If so, one
    /// snapshot of the other records replaces all files.
    public func dropUnfitChanges() throws(LoadFailure) -> Int {
        var lenient = self
        lenient.skipsUnfitChanges = true
        let loaders = try lenient.loadReadOnly()
        let count = loaders.reduce(0) { $0 + $1.value.unfitChangeCount }
        guard count > 0 else { return 0 }
        do throws(DiskFailure) {
            let snapshot = try SnapshotFile.forEmptyNode(on: disk)
            let rows = SnapshotRows(shard: 0)
            for loader in loaders { try loader.value.writeRecords(to: snapshot, through: rows) }
            try snapshot.publishAsOnlyRun(adding: rows, on: disk)
            for name in try disk.list(FileNames.journals) {
                try disk.remove("\(FileNames.journals)/\(name)")
            }
        } catch {
            throw LoadFailure(error, in: directory)
        }
        return count
    }

    private func mappingJournalFailure<Result>(
        _ body: () throws(JournalFailure) -> Result
    ) throws(LoadFailure) -> Result {
        do throws(JournalFailure) {
            return try body()
        } catch {
            throw loadFailure(for: error)
        }
    }

    private func loadFailure(for error: JournalFailure) -> LoadFailure {
        guard memberEnds != nil, case .damage(let damage) = error else {
            return LoadFailure(error, in: directory)
        }
        return LoadFailure(.damage(damage.ofMember), in: directory)
    }

    // MARK: Reading

    /// Reads each journal to its end. All are read in parallel, because the latest ones may be
    /// long.
    private func examineJournals(_ recovery: Recovery) throws(LoadFailure) -> [[JournalSource
        .Verdict]]
    {
        let logs = recovery.epochs.flatMap(\.self)
        let results = Results<JournalSource.Verdict>(count: logs.count)
        try runOnThreads(count: logs.count, name: "examine") { number in
            do throws(JournalFailure) {
                results.set(at: number, to: try logs[number].scanAndValidate(disk))
            } catch {
                results.fail(loadFailure(for: error))
            }
        }
        var found = try results.all()[...]
        return recovery.epochs.map { logs in
            let part = Array(found.prefix(logs.count))
            found = found.dropFirst(logs.count)
            return part
        }
    }

    private func loadShards(
        _ recovery: Recovery, verdicts: [[JournalSource.Verdict]]
    ) throws(LoadFailure) -> [MoveBox<ShardLoader>] {
        var loaders: [MoveBox<ShardLoader>] = []
        for number in 0..<shardCount {
            do throws(ReservationRefused) {
                let loader = ShardLoader(
                    number: number, keyspace: try Keyspace.make(keyspace),
                    replay: recovery.makeReplay(for: number, of: shardCount, verdicts: verdicts),
                    registry: registry, owners: owners, contentTypes: contentTypes,
                    parseSettings: parseSettings, isAdminHook: isAdminHook,
                    skipsUnfitChanges: skipsUnfitChanges)
                loaders.append(MoveBox(loader))
            } catch {
                throw LoadFailure("\(error)")
            }
        }
        let undone = recovery.incompleteTransactions(verdicts)
        let unfinished = undone.reduce(0) { $0 + $1.count }
        if unfinished > 0 {
            log.info("unfinished transactions ignored", ("count", unfinished))
        }
        let results = Results<Void>(count: shardCount)
        let nowMs = Int64(Clock.wallMs())
        try runOnThreads(count: shardCount, name: "load") { [loaders] number in
            let loader = loaders[number]
            do throws(JournalFailure) {
                try readRecords(
                    of: recovery, verdicts: verdicts, incomplete: undone, into: &loader.value,
                    at: nowMs)
            } catch {
                return results.fail(loadFailure(for: error))
            }
            loader.value.applyReservedTables(at: nowMs)
            if let found = loader.value.failure { return results.fail(found) }
            results.set(at: number, to: ())
        }
        _ = try results.all()
        let clearings = loaders.flatMap { $0.value.clearings }
        if !clearings.isEmpty {
            try runOnThreads(count: shardCount, name: "clear") { [loaders] number in
                let loader = loaders[number]
                for clearing in clearings { loader.value.resumeClearing(clearing) }
            }
        }
        return loaders
    }

    /// `loader` is `inout`, because each access to it through its box would be checked at run time.
    private func readRecords(
        of recovery: Recovery, verdicts: [[JournalSource.Verdict]], incomplete: [Set<UInt64>],
        into loader: inout ShardLoader, at nowMs: Int64
    ) throws(JournalFailure) {
        let shard = loader.number
        let count = recovery.estimatedRecordCount(for: shard, of: shardCount, verdicts: verdicts)
        loader.keyspace.beginLoading(expecting: count * (onlyGroups ?? .all).count / Slot.groups)
        let own = ReservedTable.namesWithoutLogs
        let cleared = ReservedTable.name(of: ReservedTable.cleared)
        try recovery.readRecords(
            disk, for: shard, of: shardCount, verdicts: verdicts, incomplete: incomplete,
            withSlots: onlyGroups != nil, skipped: { unsafe loader.skip($0, at: nowMs) }
        ) { record in
            let name = unsafe record.table
            if let onlyTables, !onlyTables.contains(where: { unsafe name.elementsEqual($0) }) {
                return
            }
            // The record of a clearing covers all groups, whichever it lies in.
            if let onlyGroups, unsafe !name.elementsEqual(cleared) {
                guard onlyGroups.has(slot: record.slot) else { return }
                if record.space == .shared, own.contains(where: { unsafe name.elementsEqual($0) }) {
                    return
                }
            }
            unsafe loader.apply(record, at: nowMs)
        }
    }

    /// Runs one thread for each number and waits for all of them. Logs the progress every second. A
    /// signal ends the process at once: nothing was acknowledged yet, so nothing can be lost.
    private func runOnThreads(
        count: Int, name: String, _ body: @escaping @Sendable (Int) -> Void
    ) throws(LoadFailure) {
        let left = Countdown(count)
        for number in 0..<count {
            do throws(SystemError) {
                _ = try Thread.start(name: "\(name)-\(number)") {
                    body(number)
                    left.countDown()
                }
            } catch {
                throw LoadFailure("\(error)")
            }
        }
        let startMs = Clock.monotonicMs()
        var reportedMs = startMs
        while !left.waitForZero(timeoutMs: Self.signalsEveryMs) {
            if signals?.wait(timeoutMs: 0) != nil {
                log.info("stopped while loading")
                exit(0)
            }
            let now = Clock.monotonicMs()
            guard now - reportedMs >= Self.progressEveryMs else { continue }
            reportedMs = now
            log.info("loading", ("step", name), ("seconds", (now - startMs) / 1000))
        }
    }

    private func makeWriter(for shard: Int, files: RunFiles) throws(LoadFailure) -> JournalWriter {
        do throws(DiskFailure) {
            return try files.makeWriter(for: shard)
        } catch {
            throw LoadFailure(error, in: directory)
        }
    }
}

/// The results of several threads, or their first failure.
private final class Results<Value: Sendable>: Sendable {
    private let state: Guarded<([Value?], LoadFailure?)>

    init(count: Int) { state = Guarded((Array(repeating: nil, count: count), nil)) }

    func set(at index: Int, to value: Value) { state.withLock { $0.0[index] = value } }

    func fail(_ failure: LoadFailure) {
        state.withLock { $0.1 = $0.1 ?? failure }
    }

    func all() throws(LoadFailure) -> [Value] {
        let (values, failure) = state.withLock { ($0.0, $0.1) }
        if let failure { throw failure }
        return values.compactMap(\.self)
    }
}

/// Counts the threads that still work. The waiting thread sleeps: on a single processor, polling
/// would take time from the others.
///
/// It is safe because it owns its lock and its condition.
@safe
private final class Countdown: @unchecked Sendable {
    private let lock: UnsafeMutablePointer<pthread_mutex_t>
    private let isZero: UnsafeMutablePointer<pthread_cond_t>
    private var left: Int

    init(_ count: Int) {
        left = count
        unsafe lock = .allocate(capacity: 1)
        unsafe isZero = .allocate(capacity: 1)
        unsafe pthread_mutex_init(lock, nil)
        var steady = pthread_condattr_t()
        unsafe pthread_condattr_init(&steady)
        unsafe pthread_condattr_setclock(&steady, CLOCK_MONOTONIC)
        unsafe pthread_cond_init(isZero, &steady)
        unsafe pthread_condattr_destroy(&steady)
    }

    deinit {
        unsafe pthread_cond_destroy(isZero)
        unsafe pthread_mutex_destroy(lock)
        unsafe isZero.deallocate()
        unsafe lock.deallocate()
    }

    func countDown() {
        unsafe pthread_mutex_lock(lock)
        left -= 1
        if left == 0 { unsafe pthread_cond_signal(isZero) }
        unsafe pthread_mutex_unlock(lock)
    }

    /// Waits until all threads have ended, but no longer than `timeoutMs`. Returns whether all have
    /// ended.
    func waitForZero(timeoutMs: Int) -> Bool {
        var until = timespec()
        unsafe clock_gettime(CLOCK_MONOTONIC, &until)
        until.tv_nsec += timeoutMs * 1_000_000
        until.tv_sec += until.tv_nsec / 1_000_000_000
        until.tv_nsec %= 1_000_000_000
        unsafe pthread_mutex_lock(lock)
        defer { unsafe pthread_mutex_unlock(lock) }
        while left > 0, unsafe pthread_cond_timedwait(isZero, lock, &until) == 0 {}
        return left == 0
    }
}
