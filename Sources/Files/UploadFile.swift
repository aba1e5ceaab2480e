import Machine

/// Who uploads to which path. A broken-off upload is found by this.
public struct UploadSlot: Sendable {
    let folder: Tag
    let tag: Tag

    public init(_ path: FilePath, by user: [UInt8]) {
        folder = Tag(hashing: path.home.bytes)
        tag = Tag(hashing: user + [0] + path.bytes)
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
    private var partial: Ledger.Partial
    /// What the user's folder may hold, including the file that this upload replaces.
    private let folderBytesMax: Int
    private var checksum = Checksum()
    /// It began with bytes of the file's present version.
    public fileprivate(set) var extendsFile = false

    private var name: String { FileDirectory.name(partial) }

    fileprivate init(_ partial: Ledger.Partial, folderBytesMax: Int, in store: FileStore) {
        (self.partial, self.folderBytesMax, self.store) = (partial, folderBytesMax, store)
    }

    public func hash(_ bytes: UnsafeRawBufferPointer) { unsafe checksum.add(bytes) }

    public func write(_ bytes: UnsafeRawBufferPointer) throws(FileFailure) {
        guard partial.size + bytes.count <= store.fileBytesMax else { throw .tooLarge }
        let isCharged = store.locked { state in
            guard state.ledger.bytes(in: partial.folder) + bytes.count <= folderBytesMax else {
                return false
            }
            state.ledger.charge(bytes.count, to: partial.folder)
            return true
        }
        guard isCharged else { throw .overQuota }
        do throws(FileFailure) {
            unsafe try store.directory.write(bytes, to: name, at: partial.size)
            partial.size += bytes.count
        } catch {
            store.locked { $0.ledger.charge(-bytes.count, to: partial.folder) }
            throw error
        }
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
            store.keeper.run { [self] in
                store.locked {
                    $0.ledger.change(partial.id, nowMs: Clock.monotonicMs()) { $0.isHere = true }
                }
                let entry = FileEntry(partial.id, size: partial.size, sha256: checksum.text)
                reply(.success((entry, held)))
            }
        }
    }

    /// From now until `end`, questions about this upload's length wait.
    public func beginEnding() {
        store.keeper.run { [self] in store.locked { $0.ending[partial.slot, default: []] += [] } }
    }

    /// Call this once, when no piece is in flight.
    public func end(keeping keeps: Bool) {
        store.keeper.run { [self] in
            partial.endsAtMs = Clock.monotonicMs() + FileStore.partialMs
            let (dropped, waiting) = store.locked { state in
                state.ledger.charge(-partial.size, to: partial.folder)
                let others = state.uploading[partial.slot, default: 1] - 1
                state.uploading[partial.slot] = others > 0 ? others : nil
                let fits = state.ledger.bytes(in: partial.folder) + partial.charge <= folderBytesMax
                let dropped =
                    keeps && fits && partial.size > 0 ? state.ledger.keep(partial) : partial
                return (dropped, state.ending.removeValue(forKey: partial.slot) ?? [])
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
                    unsafe try write(UnsafeRawBufferPointer(room))
                } else if count > 0 {
                    unsafe try store.directory.read(name, at: range.lowerBound, into: room)
                }
            } catch {
                end(keeping: false)
                return reply(.failure(error))
            }
            unsafe hash(UnsafeRawBufferPointer(room))
            if count == range.count { return reply(.success(self)) }
            prime(from: source, range.dropFirst(count), then: reply)
        }
    }
}

extension FileStore {
    /// `present` is the file that the upload will replace.
    public func beginUpload(
        _ slot: UploadSlot, _ options: UploadOptions, present: FileEntry?, hasQuota: Bool,
        then reply: @escaping Reply<UploadFile>
    ) {
        let bytesMax = hasQuota ? quotaBytes + (present?.size ?? 0) : .max
        whenSettled(slot) { [self] in
            let admitted = locked { state in
                Result { () throws(FileFailure) in
                    try admit(slot, options, present, bytesMax: bytesMax, &state)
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

    public func partialSize(_ slot: UploadSlot, then reply: @escaping Reply<Int?>) {
        whenSettled(slot) { [self] in reply(.success(locked { $0.ledger.partials[slot.tag]?.size }))
        }
    }

    /// Reports whether there was a broken-off upload.
    public func dropPartial(_ slot: UploadSlot, then reply: @escaping @Sendable (Bool) -> Void) {
        whenSettled(slot) { [self] in
            let partial = locked { $0.ledger.takePartial(slot.tag) }
            if let partial { remove([partial]) }
            reply(partial != nil)
        }
    }

    private func whenSettled(_ slot: UploadSlot, _ task: @escaping TaskQueue.Task) {
        whenOpen { [self] in
            if locked({ $0.ending[slot.tag]?.append(task) }) == nil { task() }
        }
    }

    /// Returns the upload, and how many bytes it begins with.
    private func admit(
        _ slot: UploadSlot, _ options: UploadOptions, _ present: FileEntry?, bytesMax: Int,
        _ state: inout State
    ) throws(FileFailure) -> (UploadFile, Int) {
        let broken = state.ledger.partials[slot.tag]
        let available = broken?.size ?? present?.size ?? 0
        var kept = available
        if case .at(let offset) = options.start { kept = offset }
        if options.start != .at(0), broken == nil, state.uploading[slot.tag] != nil {
            throw .unavailable("An upload of this file is still in progress")
        }
        guard (0...available).contains(kept) else { throw .badOffset }
        if let size = options.size {
            guard size <= fileBytesMax else { throw .tooLarge }
            let others = state.ledger.bytes(in: slot.folder) - (broken?.charge ?? 0)
            guard size == 0 || size <= bytesMax - others else { throw .overQuota }
            guard directory.hasRoom(size - (broken?.size ?? 0)) else { throw .diskFull }
        }
        _ = state.ledger.takePartial(slot.tag)
        let partial = Ledger.Partial(
            folder: slot.folder, slot: slot.tag, id: broken?.id ?? .random(),
            size: broken == nil ? 0 : kept)
        state.ledger.charge(partial.size, to: slot.folder)
        state.uploading[slot.tag, default: 0] += 1
        let file = UploadFile(partial, folderBytesMax: bytesMax, in: self)
        file.extendsFile = broken == nil && kept > 0
        return (file, kept)
    }
}
