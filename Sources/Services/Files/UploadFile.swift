import Machine
import Pools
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
private struct Allowance {
    /// How many quotas a folder's replaced and deleted files may take before new uploads wait for the
    /// sweep. Running uploads fail one quota later.
    static let unusedQuotasMax = 2
    /// A single node has swept by then. A cluster's member takes a minute.
    static let waitMsMax: UInt64 = 10_000

    let target: UploadTarget
    /// nil: there is no quota.
    let quotaBytes: Int?

    func refuse(_ log: Logger) -> FileFailure {
        UserLimit.quota.countRefusal(log) { String(decoding: target.home, as: UTF8.self) }
        return .overQuota
    }

    /// The file that the upload replaces does not count. It may change during the upload.
    func room(in index: VersionIndex) -> Int {
        guard let quotaBytes else { return 1 << 62 }
        return quotaBytes + index.size(of: target.key) - index.bytes(in: target.folder)
    }

    func needsSweep(_ index: VersionIndex, quotas: Int = unusedQuotasMax) -> Bool {
        quotaBytes.map { index.unusedBytes(in: target.folder) > quotas * $0 } ?? false
    }

    func refuseUntilSweep(_ log: Logger) -> FileFailure {
        _ = refuse(log)
        return .unavailable("The folder's replaced files are still on the disk: try again later")
    }

    func requireDisk(_ bytes: Int, of freeBytes: Int, _ index: inout VersionIndex)
        throws(FileFailure)
    {
        let payer: Tenant = quotaBytes == nil ? .backend : .user(named: target.folder)
        if index.admits(bytes, for: payer, freeBytes: freeBytes) { return }
        problems.scheduleCheck()
        throw .diskFull
    }
}

public struct UploadOptions: Sendable {
    public enum Start: Sendable, Equatable {
        /// Keeps that many bytes of the broken-off upload or, without one, of the file.
        case at(Int)
        /// Keeps all of them.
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

/// The disk's side of one upload. `hash` and `write` get the same pieces in order, on workers, and
/// may run at the same time.
public final class UploadFile: @unchecked Sendable {
    private let store: FileStore
    private var partial: VersionIndex.Partial
    private let allowance: Allowance
    /// The target's count of stored uploads when this one began.
    private let storedBefore: Int
    private var checksum = Checksum()
    /// It began with bytes of the file's present version.
    public fileprivate(set) var extendsFile = false

    private var name: String { FileDirectory.name(partial) }

    fileprivate init(
        _ partial: VersionIndex.Partial, _ allowance: Allowance, storedBefore: Int,
        in store: FileStore
    ) {
        self.partial = partial
        self.allowance = allowance
        self.store = store
        self.storedBefore = storedBefore
    }

    public func hash(_ bytes: RawSpan) { checksum.add(bytes) }

    public func write(_ bytes: RawSpan) throws(FileFailure) {
        guard partial.size + bytes.count <= store.fileBytesMax else { throw .tooLarge }
        let count = bytes.count
        let freeBytes = try store.directory.freeBytes()
        let charged = store.locked { state in
            Result { () throws(FileFailure) in try charge(count, of: freeBytes, &state.index) }
        }
        try charged.get()
        do throws(FileFailure) {
            try store.directory.write(bytes, to: name, at: partial.size)
            partial.size += bytes.count
        } catch {
            store.locked { $0.index.charge(-count, to: partial.folder) }
            throw error
        }
    }

    private func charge(_ bytes: Int, of freeBytes: Int, _ index: inout VersionIndex)
        throws(FileFailure)
    {
        guard bytes <= allowance.room(in: index) else {
            throw allowance.refuse(store.directory.log)
        }
        if allowance.needsSweep(index, quotas: Allowance.unusedQuotasMax + 1) {
            throw allowance.refuseUntilSweep(store.directory.log)
        }
        try allowance.requireDisk(bytes, of: freeBytes, &index)
        index.charge(bytes, to: partial.folder)
    }

    /// Makes the version. The caller writes its record, and then calls `end`.
    public func publish(then reply: @escaping FileStore.Reply<(FileEntry, HeldVersion)>) {
        store.workers.run { [self] in
            do throws(FileFailure) {
                try store.directory.publish(name, as: partial.id)
            } catch {
                return reply(.failure(error))
            }
            let held = HeldVersion(partial.id, in: store)
            store.indexer.run { [self] in
                store.locked {
                    $0.index.change(partial.id, nowMs: Clock.monotonicMs()) {
                        $0.isHere = true
                        $0.size = partial.size
                        $0.payer = partial.folder
                    }
                }
                let entry = FileEntry(partial.id, size: partial.size, sha256: checksum.text)
                reply(.success((entry, held)))
            }
        }
    }

    /// From now until `end`, questions about this upload's length wait.
    public func beginEnding() {
        store.indexer.run { [self] in store.locked { $0.ending[partial.target, default: []] += [] }
        }
    }

    /// Call this once, when no piece is in flight. An upload that `isStored` makes the user's other
    /// attempts at the path worthless: to go on with one of them would replace the newer file.
    public func end(keeping keeps: Bool, isStored: Bool = false) {
        store.indexer.run { [self] in
            partial.endsAtMs = Clock.monotonicMs() + FileStore.partialMs
            let (dropped, waiting) = store.locked { state in
                state.index.charge(-partial.size, to: partial.folder)
                let (running, stored) = state.uploading[partial.target] ?? (1, storedBefore)
                state.uploading[partial.target] =
                    running > 1 ? (running - 1, stored + (isStored ? 1 : 0)) : nil
                let fits = partial.charge <= allowance.room(in: state.index)
                let isKept = keeps && fits && partial.size > 0 && stored == storedBefore
                var dropped: VersionIndex.Partial? = partial
                if isKept { dropped = state.index.keep(partial) }
                if isStored { dropped = state.index.takePartial(partial.target) }
                return (dropped, state.ending.removeValue(forKey: partial.target) ?? [])
            }
            if let dropped { store.remove([dropped]) }
            for task in waiting { task() }
        }
    }

    /// Hashes the bytes that the upload begins with, and copies them if they are a version's.
    fileprivate func prime(
        from source: HeldVersion?, _ range: Range<Int>,
        then reply: @escaping FileStore.Reply<UploadFile>
    ) {
        store.workers.run { [self] in
            let count = min(range.count, FileStore.pieceBytes)
            let room = UnsafeMutableRawBufferPointer.allocate(byteCount: count, alignment: 8)
            defer { unsafe room.deallocate() }
            do throws(FileFailure) {
                if range.lowerBound == 0 { try store.directory.resize(name, to: partial.size) }
                if let source {
                    unsafe try source.read(at: range.lowerBound, into: room)
                    unsafe try write(UnsafeRawBufferPointer(room).bytes)
                } else if count > 0 {
                    unsafe try store.directory.read(name, at: range.lowerBound, into: room)
                }
            } catch {
                end(keeping: false)
                return reply(.failure(error))
            }
            unsafe hash(UnsafeRawBufferPointer(room).bytes)
            if count == range.count { return reply(.success(self)) }
            prime(from: source, range.dropFirst(count), then: reply)
        }
    }
}

extension FileStore {
    /// `present` is the file that the upload will replace.
    public func beginUpload(
        _ target: UploadTarget, _ options: UploadOptions, present: FileEntry?, hasQuota: Bool,
        then reply: @escaping Reply<UploadFile>
    ) {
        let allowance = Allowance(target: target, quotaBytes: hasQuota ? quotaBytes : nil)
        whenSwept(allowance, orAtMs: Clock.monotonicMs() + Allowance.waitMsMax) { [self] in
            let admitted = locked { state in
                Result { () throws(FileFailure) in
                    try admit(target, options, present, allowance, &state)
                }
            }
            guard case .success(let (file, kept)) = admitted else {
                return reply(admitted.map(\.0))
            }
            guard file.extendsFile, let present else {
                return file.prime(from: nil, 0..<kept, then: reply)
            }
            hold(present) { result in
                if case .success(let held) = result {
                    return file.prime(from: held, 0..<kept, then: reply)
                }
                file.end(keeping: false)
                reply(result.map { _ in file })
            }
        }
    }

    public func partialSize(_ target: UploadTarget, then reply: @escaping Reply<Int?>) {
        whenSettled(target) { [self] in
            reply(.success(locked { $0.index.partials[target.tag]?.size }))
        }
    }

    /// Reports whether there was a broken-off upload.
    public func dropPartial(_ target: UploadTarget, then reply: @escaping @Sendable (Bool) -> Void)
    {
        whenSettled(target) { [self] in
            let partial = locked { $0.index.takePartial(target.tag) }
            if let partial { remove([partial]) }
            reply(partial != nil)
        }
    }

    private func whenSwept(
        _ allowance: Allowance, orAtMs endMs: UInt64, _ task: @escaping TaskQueue.Task
    ) {
        whenSettled(allowance.target) { [self] in
            let mustWait = locked { allowance.needsSweep($0.index) }
            guard mustWait, Clock.monotonicMs() < endMs else { return task() }
            let retry: TaskQueue.Task = { [self] in whenSwept(allowance, orAtMs: endMs, task) }
            locked { $0.delayed.append(retry) }
        }
    }

    private func whenSettled(_ target: UploadTarget, _ task: @escaping TaskQueue.Task) {
        whenOpen { [self] in
            if locked({ $0.ending[target.tag]?.append(task) }) == nil { task() }
        }
    }

    /// Returns the upload, and how many bytes it begins with.
    private func admit(
        _ target: UploadTarget, _ options: UploadOptions, _ present: FileEntry?,
        _ allowance: Allowance,
        _ state: inout State
    ) throws(FileFailure) -> (UploadFile, Int) {
        if allowance.needsSweep(state.index) { throw allowance.refuseUntilSweep(directory.log) }
        let broken = state.index.partials[target.tag]
        let available = broken?.size ?? present?.size ?? 0
        var kept = available
        if case .at(let offset) = options.start { kept = offset }
        if options.start != .at(0), broken == nil, state.uploading[target.tag] != nil {
            throw .unavailable("An upload of this file is still in progress")
        }
        guard (0...available).contains(kept) else { throw .badOffset }
        if let size = options.size {
            guard size <= fileBytesMax else { throw .tooLarge }
            let room = allowance.room(in: state.index) + (broken?.charge ?? 0)
            guard size == 0 || size <= room else { throw allowance.refuse(directory.log) }
            try allowance.requireDisk(
                size - (broken?.size ?? 0), of: directory.freeBytes(), &state.index)
        }
        if broken == nil { try directory.requireRoom(0) }
        _ = state.index.takePartial(target.tag)
        let partial = VersionIndex.Partial(
            folder: target.folder, target: target.tag, id: broken?.id ?? .random(),
            size: broken == nil ? 0 : kept)
        state.index.charge(partial.size, to: target.folder)
        let (running, stored) = state.uploading[target.tag] ?? (0, 0)
        state.uploading[target.tag] = (running + 1, stored)
        let file = UploadFile(partial, allowance, storedBefore: stored, in: self)
        file.extendsFile = broken == nil && kept > 0
        return (file, kept)
    }
}
