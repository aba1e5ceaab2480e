import Machine
public import Pools
import Safety

/// Who uploads to which path. A broken-off upload is found by this.
public struct UploadTarget: Sendable {
    let folder: Tag
    let key: Tag
    let tag: Tag
    /// The folder has its user's name.
    let home: [UInt8]

    public init(_ path: FilePath, by user: [UInt8]) {
        home = path.home.bytes
        folder = Tag(hashing: path.home.bytes)
        key = Tag(hashing: path.bytes)
        tag = Tag(hashing: user + [0] + path.bytes)
    }
}

/// What an upload may add to its user's folder.
private struct UploadQuota {
    /// How many quotas a folder's replaced and deleted files may take before new uploads wait for the
    /// sweep. Running uploads fail one quota later.
    static let unusedQuotasMax = 2
    /// A single node has swept by then. A cluster's member takes a minute.
    static let waitMsMax: UInt64 = 10_000

    let target: UploadTarget
    /// nil: there is no quota.
    let quotaBytes: Int?

    func refuseOverQuota(log: Logger) -> FileFailure {
        UserLimit.quota.countRefusal(log) { String(decoding: target.home, as: UTF8.self) }
        return .overQuota
    }

    /// The file that the upload replaces does not count. It may change during the upload.
    func remainingBytes(in index: VersionIndex) -> Int {
        guard let quotaBytes else { return 1 << 62 }
        return quotaBytes + index.size(of: target.key) - index.usedBytes(in: target.folder)
    }

    func needsSweep(_ index: VersionIndex, quotas: Int = unusedQuotasMax) -> Bool {
        quotaBytes.map { index.unusedBytes(in: target.folder) > quotas * $0 } ?? false
    }

    func refuseUntilSweep(log: Logger) -> FileFailure {
        _ = refuseOverQuota(log: log)
        return .unavailable("The folder's replaced files are still on the disk: try again later")
    }

    func requireDiskSpace(_ bytes: Int, of freeBytes: Int, in index: inout VersionIndex)
        throws(FileFailure)
    {
        let tenant: Tenant = quotaBytes == nil ? .backend : .user(named: target.folder)
        if index.hasDiskSpace(bytes, for: tenant, freeBytes: freeBytes) { return }
        problems.scheduleCheck()
        throw .diskFull
    }
}

public struct UploadOptions: Sendable {
    public enum Start: Sendable, Equatable {
        /// Keeps that many bytes of the broken-off upload or, without one, of the file.
        case at(Int)
        /// Keeps that many bytes of the broken-off upload. If that is gone or on another node, the
        /// file must not stand in for it, or else the new file would begin with the old one's bytes.
        case inPartial(Int)
        /// Keeps all of the file. A broken-off upload stands in for it only if the file has not
        /// changed since that began, or else the newer file would be lost.
        case end
    }

    public var start = Start.at(0)
    /// The length of the whole file, if the client has announced it.
    public var size: Int?
    public var type: String?
    public var ttlMs: Int64 = 0
    /// Preconditions, as the fields of HTTP spell them.
    public var ifMatch: [UInt8]?
    public var ifNoneMatch: [UInt8]?

    public init() {}
}

/// The disk's side of one upload. `addToChecksum` and `write` get the same pieces in order, on
/// workers, and may run at the same time.
public final class UploadFile: @unchecked Sendable {
    private let store: FileStore
    private var partial: VersionIndex.Partial
    private let quota: UploadQuota
    /// The uploader, in whose turns the workers serve it.
    private let tenant: Tenant
    /// The target's count of stored uploads when this one began.
    private let storedBefore: Int
    private var checksum = Checksum()
    /// It began with bytes of the file's present version.
    public fileprivate(set) var extendsFile = false

    private var name: String { FileDirectory.fileName(of: partial) }

    fileprivate init(
        _ partial: VersionIndex.Partial, _ quota: UploadQuota, storedBefore: Int,
        for tenant: Tenant, in store: FileStore
    ) {
        self.partial = partial
        self.quota = quota
        self.tenant = tenant
        self.store = store
        self.storedBefore = storedBefore
    }

    public func addToChecksum(_ bytes: RawSpan) { checksum.add(bytes) }

    public func write(_ bytes: RawSpan) throws(FileFailure) {
        guard partial.size + bytes.count <= store.fileBytesMax else { throw .tooLarge }
        let count = bytes.count
        let freeBytes = try store.directory.freeBytes()
        let charged = store.withState { state in
            Result { () throws(FileFailure) in
                try chargeIfAllowed(count, of: freeBytes, in: &state.index)
            }
        }
        try charged.get()
        do throws(FileFailure) {
            try store.directory.write(bytes, to: name, at: partial.size)
            partial.size += bytes.count
        } catch {
            store.withState { $0.index.chargeQuotaAndDisk(-count, to: partial.folder) }
            throw error
        }
    }

    private func chargeIfAllowed(_ bytes: Int, of freeBytes: Int, in index: inout VersionIndex)
        throws(FileFailure)
    {
        guard bytes <= quota.remainingBytes(in: index) else {
            throw quota.refuseOverQuota(log: store.directory.log)
        }
        if quota.needsSweep(index, quotas: UploadQuota.unusedQuotasMax + 1) {
            throw quota.refuseUntilSweep(log: store.directory.log)
        }
        try quota.requireDiskSpace(bytes, of: freeBytes, in: &index)
        index.chargeQuotaAndDisk(bytes, to: partial.folder)
    }

    /// Makes the version. The caller writes its record, and then calls `end`.
    public func commitVersion(then reply: @escaping FileStore.Reply<(FileEntry, HeldVersion)>) {
        store.workers.enqueue(for: tenant) { [self] in
            do throws(FileFailure) {
                try store.directory.commitFile(name, as: partial.id)
            } catch {
                return reply(.failure(error))
            }
            let held = HeldVersion(partial.id, in: store)
            store.indexer.enqueue { [self] in
                store.withState {
                    $0.index.updateVersion(partial.id, nowMs: Clock.monotonicMs()) {
                        $0.isHere = true
                        $0.size = partial.size
                        $0.chargedFolder = partial.folder
                    }
                }
                let entry = FileEntry(partial.id, size: partial.size, sha256: checksum.text)
                reply(.success((entry, held)))
            }
        }
    }

    /// From now until `end`, questions about this upload's length wait.
    public func markAsEnding() {
        store.indexer.enqueue { [self] in
            store.withState { $0.ending[partial.target, default: []] += [] }
        }
    }

    /// Call this once, when no piece is in flight. An upload that `isStored` makes the user's other
    /// attempts at the path worthless: to go on with one of them would replace the newer file.
    public func end(keeping keeps: Bool, isStored: Bool = false) {
        store.indexer.enqueue { [self] in
            partial.endsAtMs = Clock.monotonicMs() + FileStore.partialMs
            let (dropped, waiting) = store.withState { state in
                state.index.chargeQuotaAndDisk(-partial.size, to: partial.folder)
                let (running, stored) = state.uploading[partial.target] ?? (1, storedBefore)
                state.uploading[partial.target] =
                    running > 1 ? (running - 1, stored + (isStored ? 1 : 0)) : nil
                let fits = partial.charge <= quota.remainingBytes(in: state.index)
                let isKept = keeps && fits && partial.size > 0 && stored == storedBefore
                var dropped: VersionIndex.Partial? = partial
                if isKept { dropped = state.index.storePartialUpload(partial) }
                if isStored { dropped = state.index.takePartialUpload(partial.target) }
                return (dropped, state.ending.removeValue(forKey: partial.target) ?? [])
            }
            if let dropped { store.deletePartialFiles([dropped]) }
            for task in waiting { task.invoke() }
        }
    }

    /// Hashes the bytes that the upload begins with, and copies them if they are a version's.
    fileprivate func loadExistingBytes(
        from source: HeldVersion?, range: Range<Int>,
        then reply: @escaping FileStore.Reply<UploadFile>
    ) {
        let step: TaskQueue.Task = { [self] in
            let count = min(range.count, FileStore.pieceBytes)
            let buffer = UnsafeMutableRawBufferPointer.allocate(byteCount: count, alignment: 8)
            defer { unsafe buffer.deallocate() }
            do throws(FileFailure) {
                if range.lowerBound == 0 { try store.directory.resize(name, to: partial.size) }
                if let source {
                    unsafe try source.read(at: range.lowerBound, into: buffer)
                    unsafe try write(UnsafeRawBufferPointer(buffer).bytes)
                } else if count > 0 {
                    unsafe try store.directory.read(name, at: range.lowerBound, into: buffer)
                }
            } catch {
                end(keeping: false)
                return reply(.failure(error))
            }
            unsafe addToChecksum(UnsafeRawBufferPointer(buffer).bytes)
            if count == range.count { return reply(.success(self)) }
            loadExistingBytes(from: source, range: range.dropFirst(count), then: reply)
        }
        // A worker must never wait for another node, whose workers may be waiting for this one's.
        guard let source else { return store.workers.enqueue(for: tenant, step) }
        source.runOnReaderThread(for: tenant, step)
    }
}

extension FileStore {
    /// `present` is the file that the upload will replace.
    public func beginUpload(
        to target: UploadTarget, options: UploadOptions, present: FileEntry?, hasQuota: Bool,
        for tenant: Tenant, then reply: @escaping Reply<UploadFile>
    ) {
        let quota = UploadQuota(target: target, quotaBytes: hasQuota ? quotaBytes : nil)
        runAfterSweep(quota, orAtMs: Clock.monotonicMs() + UploadQuota.waitMsMax) { [self] in
            let admitted = withState { state in
                Result { () throws(FileFailure) in
                    try admitUpload(
                        to: target, options: options, replacing: present, quota: quota,
                        for: tenant, in: &state)
                }
            }
            guard case .success(let (file, kept)) = admitted else {
                return reply(admitted.map(\.0))
            }
            guard file.extendsFile, let present else {
                return file.loadExistingBytes(from: nil, range: 0..<kept, then: reply)
            }
            holdVersion(of: present, for: tenant) { result in
                if case .success(let held) = result {
                    return file.loadExistingBytes(from: held, range: 0..<kept, then: reply)
                }
                file.end(keeping: false)
                reply(result.map { _ in file })
            }
        }
    }

    public func queryPartialUploadSize(_ target: UploadTarget, then reply: @escaping Reply<Int?>) {
        runAfterUploadEnds(to: target) { [self] in
            reply(.success(withState { $0.index.partials[target.tag]?.size }))
        }
    }

    /// Reports whether there was a broken-off upload.
    public func dropPartialUpload(
        _ target: UploadTarget, then reply: @escaping @Sendable (Bool) -> Void
    ) {
        runAfterUploadEnds(to: target) { [self] in
            let partial = withState { $0.index.takePartialUpload(target.tag) }
            if let partial { deletePartialFiles([partial]) }
            reply(partial != nil)
        }
    }

    private func runAfterSweep(
        _ quota: UploadQuota, orAtMs endMs: UInt64, _ task: @escaping TaskQueue.Task
    ) {
        runAfterUploadEnds(to: quota.target) { [self] in
            let mustWait = withState { quota.needsSweep($0.index) }
            guard mustWait, Clock.monotonicMs() < endMs else { return task() }
            let retry: TaskQueue.Task = { [self] in runAfterSweep(quota, orAtMs: endMs, task) }
            withState { $0.delayed.append(Callback(retry)) }
        }
    }

    private func runAfterUploadEnds(to target: UploadTarget, _ task: @escaping TaskQueue.Task) {
        runWhenRecordsLoaded { [self] in
            if withState({ $0.ending[target.tag]?.append(Callback(task)) }) == nil { task() }
        }
    }

    /// Returns the upload, and how many bytes it begins with.
    private func admitUpload(
        to target: UploadTarget, options: UploadOptions, replacing present: FileEntry?,
        quota: UploadQuota, for tenant: Tenant, in state: inout State
    ) throws(FileFailure) -> (UploadFile, Int) {
        if quota.needsSweep(state.index) { throw quota.refuseUntilSweep(log: directory.log) }
        let broken = state.index.partials[target.tag]
        let resumes =
            switch options.start {
            case .at(let offset): offset > 0
            case .inPartial: true
            case .end: broken?.base == present?.id
            }
        let resumed = resumes ? broken : nil
        let presentSize = present?.size ?? 0
        let (kept, available) =
            switch options.start {
            case .at(let offset): (offset, resumed?.size ?? presentSize)
            case .inPartial(let offset): (offset, resumed?.size ?? 0)
            case .end: (resumed?.size ?? presentSize, resumed?.size ?? presentSize)
            }
        if options.start != .at(0), resumed == nil, state.uploading[target.tag] != nil {
            throw .unavailable("An upload of this file is still in progress")
        }
        guard (0...available).contains(kept) else { throw .badOffset }
        if let size = options.size {
            guard size <= fileBytesMax else { throw .tooLarge }
            let remaining = quota.remainingBytes(in: state.index) + (broken?.charge ?? 0)
            guard size == 0 || size <= remaining else {
                throw quota.refuseOverQuota(log: directory.log)
            }
            try quota.requireDiskSpace(
                size - (broken?.size ?? 0), of: directory.freeBytes(), in: &state.index)
        }
        if broken == nil { try directory.requireFreeSpace(0) }
        _ = state.index.takePartialUpload(target.tag)
        if let broken, !resumes { deletePartialFiles([broken]) }
        var partial =
            resumed
            ?? VersionIndex.Partial(
                folder: target.folder, target: target.tag, id: .random(), base: present?.id)
        partial.size = resumed == nil ? 0 : kept
        state.index.chargeQuotaAndDisk(partial.size, to: target.folder)
        let (running, stored) = state.uploading[target.tag] ?? (0, 0)
        state.uploading[target.tag] = (running + 1, stored)
        let file = UploadFile(partial, quota, storedBefore: stored, for: tenant, in: self)
        file.extendsFile = resumed == nil && kept > 0
        return (file, kept)
    }
}
