import Accounts
import HTTPAPI
import Storage
import Glibc
import Identity
import Journal
import Keyspace
import Machine
import Options

/// What a shard gets after the files of earlier runs were read: its records and its log.
@safe struct LoadedShard: ~Copyable {
    var keyspace: Keyspace
    var writer: JournalWriter
    /// All accounts of the node. Only shard 0 gets them.
    var accounts: [Account]

    typealias Place = UnsafeMutablePointer<LoadedShard>
}

/// Reads the files of earlier runs, and makes a keyspace and a log for each shard.
///
/// Meanwhile the shards already reply that the node is loading. One thread per shard builds that
/// shard's keyspace. All shards take over at the same time.
struct Loading {
    let disk: FileDisk
    let directory: String
    let policy: FsyncPolicy
    let shardCount: Int
    var keyspace: Keyspace.Settings
    let registry: TableRegistry
    let owners: OwnerNumbers
    let contentTypes: ContentTypes
    let credentials: SharedCredentials
    /// nil: signals are not blocked.
    let signals: Signals?
    /// A lower bound for this run's stamps: later than all that an earlier run may have issued.
    var stampMin = Stamp(rawValue: 0)
    let log: Logger

    /// How often progress is logged.
    private static let progressEveryMs: UInt64 = 1_000
    /// How often signals are checked.
    private static let signalsEveryMs = 20

    /// Reads everything and begins a new run. Nothing is acknowledged before this returns.
    func load() throws(LoadFailure) -> Loaded {
        let startMs = Clock.monotonicMs()
        let recovery = try journal { () throws(JournalFailure) in try Recovery.open(disk) }
        let verdicts = try examine(recovery)
        try journal { () throws(JournalFailure) in try recovery.settle(disk, verdicts) }
        for cut in verdicts.joined().flatMap(\.cuts) {
            log.warn(
                "torn end cut", ("file", cut.file), ("offset", cut.offset),
                ("bytes", cut.bytes))
        }
        var loaders = unsafe try read(recovery, verdicts)
        // Strong tables and the result of `CONFIG SET eviction` are known only after a full pass. A
        // second pass does not evict what they protect.
        var second = self
        for rule in unsafe loaders.flatMap({ unsafe $0.pointee.rules }) {
            if rule == SharedOption.eviction.rule("lru") { second.keyspace.eviction = .lru }
            if rule == SharedOption.eviction.rule("none") { second.keyspace.eviction = .none }
        }
        let evicts = second.keyspace.eviction == .lru
        if unsafe loaders.contains(where: { unsafe $0.pointee.mayHaveLost(ifEvicting: evicts) }) {
            while let loader = unsafe loaders.popLast() {
                unsafe loader.pointee.keyspace.releaseQuota()
                unsafe loader.deinitialize(count: 1)
                unsafe loader.deallocate()
            }
            unsafe loaders = try second.read(recovery, verdicts)
        }
        let stamp = max(stampMin, verdicts.joined().map(\.stampMax).max() ?? stampMin)
        var accounts: [Account] = []
        var records: UInt64 = 0
        var excess = 0
        var keyEvents: KeyEventClasses? = nil
        var libraries: [[UInt8]] = []
        var rules: [String] = []
        for number in unsafe loaders.indices {
            let loader = unsafe loaders[number]
            unsafe loader.pointee.keyspace.restore(stamp)
            unsafe accounts += loader.pointee.accounts
            unsafe records += UInt64(
                loader.pointee.keyspace.count
                    - loader.pointee.keyspace.count(of: ReservedTable.logs))
            unsafe excess += loader.pointee.keyspace.excessBytes
            keyEvents = unsafe loader.pointee.keyEvents ?? keyEvents
            unsafe libraries += loader.pointee.libraries
            unsafe rules += loader.pointee.rules
        }
        if excess > 0, !evicts {
            log.warn(
                "the records take more than --max-memory", ("excess_bytes", excess),
                (
                    "hint",
                    "writes are refused: delete records, start with a higher --max-memory, or "
                        + "send CONFIG SET eviction lru"
                ))
        }
        let (writers, manifest, epoch) = unsafe try beginRun(recovery, verdicts)
        var loaded: [LoadedShard.Place] = unsafe []
        for number in unsafe loaders.indices {
            let loader = unsafe loaders[number]
            let place = LoadedShard.Place.allocate(capacity: 1)
            let parts = unsafe loader.move()
            unsafe loader.deallocate()
            unsafe place.initialize(
                to: LoadedShard(
                    keyspace: parts.keyspace, writer: writers[number].move(),
                    accounts: number == 0 ? accounts : []))
            unsafe writers[number].deallocate()
            unsafe loaded.append(place)
        }
        let journalBytes = verdicts.joined().reduce(0) { $0 + $1.bytesRead }
        if !recovery.isEmpty {
            log.info(
                "loaded", ("records", records), ("log_bytes", journalBytes),
                ("ms", Clock.monotonicMs() - startMs))
        }
        return unsafe Loaded(
            shards: loaded, manifest: manifest, epoch: epoch, journalBytes: UInt64(journalBytes),
            snapshotBytes: UInt64(recovery.snapshot?.bytes ?? 0), keyEvents: keyEvents,
            libraries: libraries, rules: rules)
    }

    /// The loaded state with which the node starts.
    @safe struct Loaded {
        let shards: [LoadedShard.Place]
        let manifest: Manifest
        let epoch: Epoch
        /// Bytes in logs that no snapshot covers.
        let journalBytes: UInt64
        let snapshotBytes: UInt64
        /// The `notify-keyspace-events` value that CONFIG SET chose in an earlier run.
        let keyEvents: KeyEventClasses?
        /// The source code of the Redis function libraries.
        let libraries: [[UInt8]]
        /// The shared options that CONFIG SET has changed.
        let rules: [String]
    }

    /// Reads everything and changes no file: a torn end is skipped, but not cut.
    func readOnly() throws(LoadFailure) -> [ShardLoader.Place] {
        let recovery = try journal { () throws(JournalFailure) in try Recovery.open(disk) }
        return unsafe try read(recovery, try examine(recovery))
    }

    private func journal<Answer>(
        _ body: () throws(JournalFailure) -> Answer
    ) throws(LoadFailure) -> Answer {
        do throws(JournalFailure) {
            return try body()
        } catch {
            throw LoadFailure(error, in: directory)
        }
    }

    // MARK: Reading

    /// Reads each log to its end. All are read in parallel, because the latest ones may be long.
    private func examine(_ recovery: Recovery) throws(LoadFailure) -> [[JournalSource.Verdict]] {
        let logs = recovery.epochs.flatMap(\.self)
        let results = Results<JournalSource.Verdict>(count: logs.count)
        try onThreads(logs.count, "examine") { number in
            do throws(JournalFailure) {
                results.set(number, try logs[number].examine(disk))
            } catch {
                results.fail(LoadFailure(error, in: directory))
            }
        }
        var found = try results.all()[...]
        return recovery.epochs.map { logs in
            let part = Array(found.prefix(logs.count))
            found = found.dropFirst(logs.count)
            return part
        }
    }

    private func read(
        _ recovery: Recovery, _ verdicts: [[JournalSource.Verdict]]
    ) throws(LoadFailure) -> [ShardLoader.Place] {
        var loaders: [ShardLoader.Place] = unsafe []
        for number in 0..<shardCount {
            do throws(ReservationRefused) {
                let place = ShardLoader.Place.allocate(capacity: 1)
                unsafe place.initialize(
                    to: ShardLoader(
                        number: number, keyspace: try Keyspace.make(keyspace), registry: registry,
                        owners: owners, contentTypes: contentTypes, credentials: credentials))
                unsafe loaders.append(place)
            } catch {
                throw LoadFailure("\(error)")
            }
        }
        let undone = recovery.undone(verdicts)
        let unfinished = undone.reduce(0) { $0 + $1.count }
        if unfinished > 0 {
            log.info("unfinished transactions ignored", ("count", unfinished))
        }
        let results = Results<Void>(count: shardCount)
        let nowMs = Int64(Clock.wallMs())
        let places = unsafe loaders.map { UInt(bitPattern: $0) }
        try onThreads(shardCount, "load") { number in
            let loader = unsafe ShardLoader.Place(bitPattern: places[number]).unsafelyUnwrapped
            let expected = recovery.recordsExpected(for: number, of: shardCount)
            unsafe loader.pointee.keyspace.beginLoading(expecting: expected)
            do throws(JournalFailure) {
                try recovery.read(
                    disk, for: number, of: shardCount, verdicts: verdicts, undone: undone,
                    withSlots: false,
                    passedOver: { unsafe loader.pointee.passOver($0, at: nowMs) }
                ) { record in unsafe loader.pointee.take(record, at: nowMs) }
            } catch {
                return results.fail(LoadFailure(error, in: directory))
            }
            unsafe loader.pointee.finish(at: nowMs)
            if let failure = unsafe loader.pointee.failure { return results.fail(failure) }
            results.set(number, ())
        }
        _ = try results.all()
        let clearings = unsafe loaders.flatMap { unsafe $0.pointee.clearings }
        if !clearings.isEmpty {
            try onThreads(shardCount, "clear") { number in
                let loader = unsafe ShardLoader.Place(bitPattern: places[number]).unsafelyUnwrapped
                for clearing in clearings { unsafe loader.pointee.resume(clearing) }
            }
        }
        return unsafe loaders
    }

    /// Runs one thread for each number and waits for all of them. Logs the progress every second. A
    /// signal ends the process at once: nothing was acknowledged yet, so nothing can be lost.
    private func onThreads(
        _ count: Int, _ name: String, _ body: @escaping @Sendable (Int) -> Void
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
        while !left.isOver(within: Self.signalsEveryMs) {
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

    // MARK: The new run

    /// Creates the first segment of each shard's log, and writes the manifest that names them.
    private func beginRun(
        _ recovery: Recovery, _ verdicts: [[JournalSource.Verdict]]
    ) throws(LoadFailure) -> ([UnsafeMutablePointer<JournalWriter>], Manifest, Epoch) {
        let node =
            recovery.node ?? NodeID(high: Randomness.word(), low: Randomness.word())
        let epoch = Epoch(
            node: node, number: recovery.nextEpoch, salt: Randomness.word(), shards: shardCount)
        do throws(DiskFailure) {
            try disk.makeDirectory(FileNames.logs)
            try disk.syncDirectory("")
            var writers: [UnsafeMutablePointer<JournalWriter>] = unsafe []
            for number in 0..<shardCount {
                let missing = JournalWriter.firstSegment(epoch, shard: number)
                let first = try missing.make(disk, zeroed: policy.zeroesSegments)
                let place = UnsafeMutablePointer<JournalWriter>.allocate(capacity: 1)
                unsafe place.initialize(to: JournalWriter(first))
                unsafe writers.append(place)
            }
            let manifest = recovery.manifest(verdicts, beginning: epoch)
            try manifest.write(disk)
            recovery.trim(disk, verdicts, manifest)
            return unsafe (writers, manifest, epoch)
        } catch {
            throw LoadFailure(error, in: directory)
        }
    }
}

/// Builds one shard's keyspace, on its own thread.
@safe struct ShardLoader: ~Copyable {
    typealias Place = UnsafeMutablePointer<ShardLoader>

    let number: Int
    var keyspace: Keyspace
    private var replay = Replay()
    private var tables: Tables
    private let registry: TableRegistry
    private let owners: OwnerNumbers
    private let contentTypes: ContentTypes
    private let credentials: SharedCredentials
    private(set) var accounts: [Account] = []
    /// Tables that an earlier run cleared. Some of their records may not be deleted yet.
    private(set) var clearings: [ClearedMark] = []
    private(set) var keyEvents: KeyEventClasses?
    private(set) var rules: [String] = []
    private(set) var libraries: [[UInt8]] = []
    private(set) var failure: LoadFailure?
    private var hasEvicted = false

    /// The table and the owner of the previous record. The next record often has the same ones.
    private var lastTable = ReservedTable.accounts
    private var lastOwner = OwnerID.anonymous
    private var lastNumber = Principal.anonymous.rawValue

    init(
        number: Int, keyspace: consuming Keyspace, registry: TableRegistry, owners: OwnerNumbers,
        contentTypes: ContentTypes, credentials: SharedCredentials
    ) {
        self.number = number
        tables = Tables(seed: 0)
        self.keyspace = keyspace
        self.registry = registry
        self.owners = owners
        self.contentTypes = contentTypes
        self.credentials = credentials
        for table in strongTables() { self.keyspace.keep(table, true) }
    }

    private mutating func strongTables() -> [TableNumber] {
        registry.update(&tables)
        return (0..<TableNumber(tables.count)).filter { tables[$0].consistency == .strong }
    }

    /// Whether loading may have evicted records that must stay.
    mutating func mayHaveLost(ifEvicting evicts: Bool) -> Bool {
        hasEvicted && !(evicts && strongTables().isEmpty)
    }

    mutating func take(_ record: borrowing JournalRecord, at nowMs: Int64) {
        guard failure == nil, let key = key(of: record) else { return }
        let applied = replay.take(
            record, key, owner: RecordOwner(rawValue: lastNumber),
            contentType: contentType(of: record), at: nowMs, into: &keyspace)
        switch applied {
        case .taken, .stale: break
        case .outOfMemory:
            failure = LoadFailure(
                "a shard can hold 32 GiB, and the records of one take more: start with more --shards"
            )
        case .changed:
            let name = unsafe String(decoding: record.key, as: UTF8.self)
            failure = LoadFailure(
                "the journal has a change of '\(name)' that does not fit its value; run needletail check on "
                    + "the directory, and keep a copy of it")
        }
    }

    mutating func passOver(_ record: borrowing JournalRecord, at nowMs: Int64) {
        guard failure == nil, let key = key(of: record) else { return }
        replay.passOver(
            record, key, owner: RecordOwner(rawValue: lastNumber),
            contentType: contentType(of: record), at: nowMs)
    }

    private func contentType(of record: borrowing JournalRecord) -> UInt16 {
        guard unsafe record.contentType.count > 0 else { return ContentTypes.unknown }
        return unsafe contentTypes.number(of: record.contentType) ?? ContentTypes.unknown
    }

    /// Finds the numbers that this run gives to the record's table and owner. Returns the key with
    /// its table, and leaves the owner in `lastNumber`.
    private mutating func key(of record: borrowing JournalRecord) -> Key? {
        if unsafe !isNamed(lastTable, record.space, record.table) {
            guard let table = unsafe table(record.space, record.table) else {
                failure = LoadFailure("the files name more tables than a node can have")
                return nil
            }
            lastTable = table
        }
        if record.owner != lastOwner { findOwner(record.owner) }
        return unsafe Key(lastTable, record.key, keyspace.hashing)
    }

    private func isNamed(
        _ table: TableNumber, _ space: Space, _ name: UnsafeRawBufferPointer
    ) -> Bool {
        guard tables[table].space == space, let known = unsafe tables.name(table),
            known.count == name.count, let one = known.baseAddress, let other = name.baseAddress
        else { return false }
        return unsafe memcmp(one, other, name.count) == 0
    }

    private mutating func table(_ space: Space, _ name: UnsafeRawBufferPointer) -> TableNumber? {
        if let known = unsafe tables.number(of: name, in: space) { return known }
        return unsafe registry.number(of: name, in: space, adding: true, updating: &tables)
    }

    private mutating func findOwner(_ owner: OwnerID) {
        let nameless = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        let id = Identifier(high: owner.high, low: owner.low)
        guard let number = unsafe owners.number(adding: id, name: nameless) else {
            failure = LoadFailure("the files name more users than a node can have")
            return
        }
        lastOwner = owner
        lastNumber = number
    }

    /// All records are loaded: applies the contents of the node's own tables.
    mutating func finish(at nowMs: Int64) {
        hasEvicted = keyspace.evicts && keyspace.isFullFromLoading
        keyspace.finishLoading()
        unsafe forEach(ReservedTable.accounts, at: nowMs) { loader, _, value in
            guard let account = unsafe Account(encoded: value.bytes) else {
                loader.failure = LoadFailure(
                    "an account was written by a newer version; start with that version")
                return
            }
            loader.accounts.append(account)
            loader.owners.name(account)
            loader.credentials.ends.adopt(account)
        }
        unsafe forEach(ReservedTable.owners, at: nowMs) { loader, key, value in
            guard let id = unsafe Identifier(key.bytes), value.count > 2 else { return }
            // The name is a JSON string of plain characters.
            let name = unsafe UnsafeRawBufferPointer(rebasing: value[1..<value.count - 1])
            _ = unsafe loader.owners.number(adding: id, name: name)
        }
        unsafe forEach(ReservedTable.logins, at: nowMs) { loader, key, value in
            if let id = unsafe Identifier(key.bytes),
                let end = unsafe EndedLogins.End(id, encoded: value.bytes)
            {
                _ = loader.credentials.ends.apply(end, nowS: UInt64(clamping: nowMs / 1000))
            }
        }
        unsafe forEach(ReservedTable.apiKeys, at: nowMs) { loader, _, value in
            guard let key = unsafe StoredKey(encoded: Array(value)) else {
                loader.failure = LoadFailure(
                    "an API key was written by a newer version; start with that version")
                return
            }
            loader.credentials.keys.adopt(key)
        }
        let all = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        var cleared = unsafe keyspace.list(
            ReservedTable.cleared, prefix: all, after: all, steps: .max)
        while let record = keyspace.next(&cleared, at: nowMs) {
            if let mark = unsafe ClearedMark(record.key, upTo: record.stamp) {
                clearings.append(mark)
            }
        }
        unsafe forEach(ReservedTable.settings, at: nowMs) { loader, key, value in
            if unsafe key.elementsEqual(StoredSetting.functionsName) {
                loader.libraries = (try? unsafe RDBPayload.readLibraries(value)) ?? []
                return
            }
            if unsafe key.elementsEqual(KeyEventClasses.storedName) {
                loader.keyEvents = unsafe KeyEventClasses(StoredSetting.text(value))
                return
            }
            if let (option, value) = unsafe SharedOption.stored(key, value) {
                return loader.rules.append(option.rule(value))
            }
            guard case .settings(let settings) = unsafe TableSettingsBody.parse(value),
                let table = unsafe loader.registry.number(
                    of: key, in: .shared, adding: true, updating: &loader.tables)
            else { return }
            loader.registry.change(table, settings)
        }
    }

    /// Finishes the clearing of a table that an earlier run had begun.
    mutating func resume(_ clearing: ClearedMark) {
        let table = unsafe clearing.table.withUnsafeBytes { name in
            unsafe registry.number(of: name, in: .shared, adding: false, updating: &tables)
        }
        guard let table else { return }
        let offset = tables[table].slotOffset
        keyspace.resumeClearing(table, upTo: clearing.upTo) { record in
            let slot = unsafe Slot.of(record.key, offset: offset)
            return Slot.shard(ofGroup: Slot.group(slot), shards: clearing.shards) == clearing.shard
        }
    }

    private mutating func forEach(
        _ table: TableNumber, at nowMs: Int64,
        _ body: (inout ShardLoader, UnsafeRawBufferPointer, UnsafeRawBufferPointer) -> Void
    ) {
        let all = unsafe UnsafeRawBufferPointer(start: nil, count: 0)
        var page = unsafe keyspace.list(table, prefix: all, after: all, steps: .max)
        while let record = keyspace.next(&page, at: nowMs) {
            unsafe body(&self, record.key, record.value)
        }
    }
}

/// The results of several threads, or their first failure.
private final class Results<Value: Sendable>: Sendable {
    private let state: Guarded<([Value?], LoadFailure?)>

    init(count: Int) { state = Guarded((Array(repeating: nil, count: count), nil)) }

    func set(_ number: Int, _ value: Value) { state.withLock { $0.0[number] = value } }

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

    /// Waits until all threads have ended, but no longer than `waitMs`. Returns whether all have
    /// ended.
    func isOver(within waitMs: Int) -> Bool {
        var until = timespec()
        unsafe clock_gettime(CLOCK_MONOTONIC, &until)
        until.tv_nsec += waitMs * 1_000_000
        until.tv_sec += until.tv_nsec / 1_000_000_000
        until.tv_nsec %= 1_000_000_000
        unsafe pthread_mutex_lock(lock)
        defer { unsafe pthread_mutex_unlock(lock) }
        while left > 0, unsafe pthread_cond_timedwait(isZero, lock, &until) == 0 {}
        return left == 0
    }
}
