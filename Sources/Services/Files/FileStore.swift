import Glibc
public import Machine
public import Pools
import Safety
import Synchronization

/// The bytes of all files of a node. Any thread may call it, and no call waits: each answers through
/// a closure, on one of the store's own threads.
///
/// The *indexer* is one thread. It takes the changes of records and the beginnings of transfers in
/// their order, so an upload sees the space that a deletion before it has freed. *Workers* wait for
/// the disk, and *fetchers* and *readers* for other nodes. None of them exists before `start`.
public final class FileStore: Sendable {
    public typealias Reply<Value> = @Sendable (Result<Value, FileFailure>) -> Void
    /// Syncs the journals of all shards, and reports whether that worked.
    public typealias JournalSync = @Sendable (@escaping @Sendable (Bool) -> Void) -> Void

    public struct Metrics: Sendable {
        public var storedBytes = 0
        public var missing = 0
        public var missingBytes = 0
        public var partials = 0
        /// Files that stay here only until their replicas have them.
        public var foreign = 0
        /// What the lists of versions and uploads take. `--max-memory` does not count it.
        public var memoryBytes = 0

        public init() {}
    }

    struct State {
        var index = VersionIndex()
        /// Tasks that wait until all records are known; nil from then on.
        var waiting: [Callback<TaskQueue.Task>]? = []
        /// The targets of running uploads, with their number, and how many have been stored meanwhile.
        var uploading: [Tag: (running: Int, stored: Int)] = [:]
        /// The targets of uploads that are breaking off, with the tasks that need their length.
        var ending: [Tag: [Callback<TaskQueue.Task>]] = [:]
        /// Uploads that wait for the sweep. They look again every second.
        var delayed: [Callback<TaskQueue.Task>] = []
        var fetches: [VersionID: Fetch] = [:]
        var source: (any FileSource)?
        /// Under a map: for each group, the nodes that must have its versions.
        var replicas: [[UInt8]] = []
        var map: UInt64 = 0
        var counted = ClusterConditions()
        var oldUntilMs: UInt64 = 0
        var fetchedPieces: UInt64 = 0
        var isSweeping = false
        var isShedding = false
        var backups = 0
        /// The versions that a record has named during a backup, and that are not here yet. The
        /// backup may have that record, so they are fetched even if it is gone.
        var lateForBackup: [VersionID: VersionIndex.Version] = [:]

        /// nil: neither a record nor a backup needs the version.
        func wantedVersion(_ id: VersionID) -> VersionIndex.Version? {
            if let version = index.versions[id], version.records > 0 { return version }
            return lateForBackup[id]
        }

        mutating func adjustBackupCount(by step: Int) {
            backups += step
            if backups == 0 { lateForBackup = [:] }
        }
    }

    static let partialMs: UInt64 = 3_600_000
    /// How long bytes are kept for a record that a cluster may still bring.
    static let orphanGraceMs: UInt64 = 600_000

    let directory: FileDirectory
    let fileBytesMax: Int
    let quotaBytes: Int
    let indexer = TaskQueue()
    let workers = TaskQueue()
    let fetchers = TaskQueue()
    let readers = TaskQueue()
    private let state = Guarded(State())
    /// A copy, so that a shard never waits for the index's lock.
    private let publishedMetrics = Guarded(Metrics())
    private let isStarted = Atomic(false)
    private let didFailToStart = Atomic(false)

    /// `directory` is the open descriptor of `path`, and stays open as long as the store is used.
    public init(
        directory: Int32, path: String, fileBytesMax: Int, quotaBytes: Int, syncs: Bool, log: Logger
    ) {
        self.directory = FileDirectory(descriptor: directory, path: path, syncs: syncs, log: log)
        self.fileBytesMax = fileBytesMax
        self.quotaBytes = quotaBytes
        hasDirectory = self.directory.sizeAndChangeTime(of: FileDirectory.versions) != nil
    }

    /// An earlier run has stored files.
    public let hasDirectory: Bool
    public var hasStarted: Bool { isStarted.load(ordering: .relaxed) }
    /// `start` has failed, so no call will be answered.
    public var hasFailed: Bool { didFailToStart.load(ordering: .relaxed) }
    public var metrics: Metrics { publishedMetrics.withLock { $0 } }

    /// False: it had started already, or has failed. Else the caller applies every record, and then
    /// calls `markRecordsLoaded`.
    public func start(source: any FileSource, isInCluster: Bool, sync: @escaping JournalSync)
        -> Bool
    {
        guard !isStarted.exchange(true, ordering: .relaxed) else { return false }
        source.report(MissingFiles())
        indexer.enqueue(isUrgent: true) { [self] in
            withState {
                $0.source = source
                $0.index.outdatedBytesMax = quotaBytes
                if isInCluster { $0.index.graceMs = VersionIndex.graceInClusterMs }
            }
            indexFilesOnDisk(keepingMs: isInCluster ? Self.orphanGraceMs : 0)
        }
        do throws(SystemError) {
            try indexer.start("file keeper", threads: 1)
            try workers.start("file worker", threads: 4)
            try fetchers.start("file fetcher", threads: 2)
            try readers.start("file reader", threads: 4)
            _ = try Thread.start(name: "file timer") { [self] in
                while true {
                    sleep(1)
                    indexer.enqueue { [self] in runUpkeep(sync) }
                }
            }
        } catch {
            directory.log.error("files cannot be served", ("error", "\(error)"))
            didFailToStart.store(true, ordering: .relaxed)
            return false
        }
        return true
    }

    /// A record of the table has changed. `value` is nil if it is gone.
    public func applyRecordChange(key: [UInt8], value: [UInt8]?, origin: UInt8) {
        indexer.enqueue { [self] in
            let entry = value.flatMap { FileEntry(json: $0.bytes) }
            let folder = Tag(hashing: Array(key.prefix { $0 != FilePath.slash }))
            let tag = Tag(hashing: key)
            let nowMs = Clock.monotonicMs()
            withState {
                $0.index.applyRecordChange(
                    tag, in: folder, entry: entry, origin: origin, nowMs: nowMs)
                guard let id = entry?.id, $0.index.missing.contains(id) else { return }
                if $0.backups > 0 { $0.lateForBackup[id] = $0.index.versions[id] }
                fetchIfMissing(id, in: &$0)
            }
        }
    }

    public func markRecordsLoaded() {
        indexer.enqueue { [self] in
            for task in withState({ $0.waiting.take() }) ?? [] { task.invoke() }
            countMissingFiles(isDue: true)
        }
    }

    /// Runs work that waits for the disk, or takes long. Tenants take turns; nil stands for the node.
    public func runOnWorker(for tenant: Tenant?, _ task: @escaping @Sendable () -> Void) {
        workers.enqueue(for: tenant, task)
    }

    // MARK: Reading

    /// Holds a file's bytes, once they are on this disk, or finds them on another node if this one
    /// need not have them.
    public func holdVersion(
        of entry: FileEntry, for tenant: Tenant, then reply: @escaping Reply<HeldVersion>
    ) {
        guard let id = entry.id else { return reply(.failure(.isFolder)) }
        runWhenRecordsLoaded { [self] in
            let held = HeldVersion(id, in: self)
            // The indexer counts the hold before it may hand the version over to its replicas.
            runOnWorkerAfterIndexer(for: tenant) { [self] in
                let isWhole =
                    directory.sizeAndChangeTime(of: FileDirectory.fileName(of: id))?.size
                    == entry.size
                if isWhole { return reply(.success(held)) }
                guard withState({ $0.index.isInKeptGroup(id) }) else {
                    return readers.enqueue(for: tenant) { [self] in
                        reply(findOnOtherNodes(id, size: entry.size))
                    }
                }
                awaitFetch(id, isUrgent: true) { reply($0.map { held }) }
            }
        }
    }

    /// Stops the sweep until the result is dropped, and waits for the bytes that are on their way.
    /// `reply` gets the number of files that no living node has.
    public func holdAllVersions(then reply: @escaping @Sendable (Int) -> Void) -> HeldVersion {
        let held = HeldVersion(nil, in: self)
        guard hasStarted, !hasFailed else {
            reply(0)
            return held
        }
        findMissingVersions { [self] in awaitFetches(of: $0, then: reply) }
        return held
    }

    /// Waits for the bytes of the records that have arrived since `holdAllVersions`. `reply` gets the
    /// number of files that no living node has.
    public func awaitLateVersions(then reply: @escaping @Sendable (Int) -> Void) {
        guard hasStarted, !hasFailed else { return reply(0) }
        runWhenRecordsLoaded { [self] in
            awaitFetches(of: withState { Array($0.lateForBackup.keys) }, then: reply)
        }
    }

    private func awaitFetches(of ids: [VersionID], then reply: @escaping @Sendable (Int) -> Void) {
        if ids.isEmpty { return reply(0) }
        let tally = Guarded((left: ids.count, lost: 0))
        for id in ids {
            awaitFetch(id, isUrgent: false) { result in
                let (left, lost) = tally.withLock {
                    $0.left -= 1
                    if case .failure(.unavailable) = result { $0.lost += 1 }
                    return $0
                }
                if left == 0 { reply(lost) }
            }
        }
    }

    /// Asks the disk, because somebody may have removed or cut bytes that the index has.
    private func findMissingVersions(then reply: @escaping @Sendable ([VersionID]) -> Void) {
        runWhenRecordsLoaded { [self] in
            workers.enqueue { [self] in
                let index = withState { $0.index }
                let kept = index.versions.filter { $1.records > 0 && index.isInKeptGroup($0) }
                let lost = kept.filter {
                    directory.sizeAndChangeTime(of: FileDirectory.fileName(of: $0))?.size != $1.size
                }
                reply(Array(lost.keys))
            }
        }
    }

    // MARK: The indexer

    func withState<Value>(_ body: (inout State) -> Value) -> Value {
        state.withLock { state in
            let result = body(&state)
            publishedMetrics.withLock {
                $0.memoryBytes = state.index.memoryBytes
                ($0.storedBytes, $0.partials) = (
                    state.index.storedBytes, state.index.partials.count
                )
                ($0.missing, $0.missingBytes) = (
                    state.index.missing.count, state.index.missingBytes
                )
                $0.foreign = state.index.foreignCount
            }
            return result
        }
    }

    func runWhenRecordsLoaded(_ task: @escaping TaskQueue.Task) {
        indexer.enqueue { [self] in
            if withState({ $0.waiting?.append(Callback(task)) }) == nil { task() }
        }
    }

    private func runOnWorkerAfterIndexer(for tenant: Tenant, _ task: @escaping TaskQueue.Task) {
        indexer.enqueue { [self] in workers.enqueue(for: tenant, task) }
    }

    func deletePartialFiles(_ partials: [VersionIndex.Partial]) {
        guard !partials.isEmpty else { return }
        workers.enqueue { [self] in
            for one in partials { directory.remove(FileDirectory.fileName(of: one)) }
        }
    }

    private func indexFilesOnDisk(keepingMs: UInt64) {
        let nowMs = Clock.monotonicMs()
        let wallMs = Clock.wallMs()
        for id in ((try? directory.list(FileDirectory.versions)) ?? []).compactMap({ VersionID($0) }
        ) {
            withState { $0.index.updateVersion(id, nowMs: nowMs + keepingMs) { $0.isHere = true } }
        }
        for name in (try? directory.list(FileDirectory.uploads)) ?? [] {
            let tags = name.split(separator: "-").compactMap { Tag($0) }
            let path = "\(FileDirectory.uploads)/\(name)"
            if tags.count == 1 { directory.remove(path) }
            guard (3...4).contains(tags.count),
                let (size, changedMs) = directory.sizeAndChangeTime(of: path)
            else { continue }
            let ageMs = min(wallMs - min(wallMs, changedMs), Self.partialMs)
            let partial = VersionIndex.Partial(
                folder: tags[0], target: tags[1], id: tags[2], base: tags.dropFirst(3).first,
                size: size,
                endsAtMs: nowMs + Self.partialMs - ageMs)
            if let replaced = withState({ $0.index.storePartialUpload(partial) }) {
                deletePartialFiles([replaced])
            }
        }
    }

    /// Unused bytes go only after a sync of the journals. Else a power cut could bring back a record
    /// that names them.
    private func runUpkeep(_ sync: JournalSync) {
        let nowMs = Clock.monotonicMs()
        deletePartialFiles(withState { $0.index.takeExpiredPartialUploads(at: nowMs) })
        for retry in withState({ exchange(&$0.delayed, with: []) }) { retry.invoke() }
        dropForeignVersions(nowMs: nowMs)
        countMissingFiles(isDue: true)
        let sweeps = withState { state in
            retryFetches(nowMs: nowMs, in: &state)
            guard state.waiting == nil, !state.isSweeping, state.backups == 0 else { return false }
            state.isSweeping = state.index.hasUnusedVersions(dueAt: nowMs)
            return state.isSweeping
        }
        guard sweeps else { return }
        sync { [self] isSynced in
            indexer.enqueue { [self] in
                let due = withState {
                    isSynced && $0.backups == 0 ? $0.index.takeUnusedVersions(dueAt: nowMs) : []
                }
                workers.enqueue { [self] in
                    for id in due { directory.remove(FileDirectory.fileName(of: id)) }
                    withState { $0.isSweeping = false }
                }
            }
        }
    }
}

/// Keeps the sweep from a version's bytes, or from all, while it exists.
public final class HeldVersion: Sendable {
    private let id: VersionID?
    private let store: FileStore
    private let lingersMs = Atomic<UInt64>(0)

    /// Set if the bytes are on other nodes.
    private let remote: Guarded<RemoteVersion>?

    init(_ id: VersionID?, in store: FileStore, remote: RemoteVersion? = nil) {
        self.id = id
        self.store = store
        self.remote = remote.map { Guarded($0) }
        Self.adjustHoldCount(by: 1, of: id, in: store, afterMs: 0)
    }

    deinit {
        Self.adjustHoldCount(by: -1, of: id, in: store, afterMs: lingersMs.load(ordering: .relaxed))
    }

    private static func adjustHoldCount(
        by step: Int, of id: VersionID?, in store: FileStore, afterMs: UInt64
    ) {
        store.indexer.enqueue {
            store.withState { state in
                guard let id else { return state.adjustBackupCount(by: step) }
                state.index.updateVersion(id, nowMs: Clock.monotonicMs() + afterMs) {
                    $0.holds += step
                }
            }
        }
    }

    /// The write of its record has an unknown outcome, so the bytes may be needed later.
    public func keepAfterRelease() { lingersMs.store(FileStore.orphanGraceMs, ordering: .relaxed) }

    /// The memory that the version takes while it is read.
    public var bufferBytes: Int { remote == nil ? 0 : FileStore.pieceBytes }

    /// Runs a task that calls `read`, one at a time.
    public func runOnReaderThread(for tenant: Tenant, _ task: @escaping @Sendable () -> Void) {
        (remote == nil ? store.workers : store.readers).enqueue(for: tenant, task)
    }

    /// Fills `buffer`.
    public func read(at offset: Int, into buffer: UnsafeMutableRawBufferPointer) throws(FileFailure)
    {
        guard let id else { throw .notFound }
        if store.withState({ $0.index.versions[id]?.isCutOff }) == true { throw .changed }
        if let remote {
            var version = remote.withLock { $0 }
            defer { remote.withLock { $0 = version } }
            return unsafe try store.readRemote(id, version: &version, at: offset, into: buffer)
        }
        unsafe try store.directory.read(FileDirectory.fileName(of: id), at: offset, into: buffer)
    }
}
