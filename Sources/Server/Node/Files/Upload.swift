import Accounts
import Buffers
import Files
import Keyspace
import Safety
import Storage

/// A file on its way from a client. The shard fills one piece while workers hash and write the other.
final class Upload {
    /// Called when there is room again after a short `write`, or when `failure` was set.
    var onReady: ((inout Shard) -> Void)?
    private(set) var failure: FileFailure?

    fileprivate let file: UploadFile
    fileprivate let path: FilePath
    fileprivate let options: UploadOptions
    fileprivate var client: TransferClient
    private let files: FileStore
    private let inbox: ShardInbox
    private let memory: TransferMemory
    private var filling: SharedBytes?
    private var filled = 0
    private var spare: SharedBytes?
    private var moved = 0
    private var tasks = 0
    private var isBlocked = false
    private var onFlushed: ((inout Shard) -> Void)?

    fileprivate init(
        _ file: UploadFile, _ path: FilePath, _ options: UploadOptions, _ client: TransferClient,
        _ memory: TransferMemory, on shard: inout Shard
    ) {
        self.file = file
        self.path = path
        self.options = options
        self.client = client
        files = shard.fileStore
        inbox = shard.inbox
        self.memory = memory
    }

    /// Copies bytes, and returns how many it has taken.
    func write(_ bytes: RawSpan) -> Int {
        var taken = 0
        while taken < bytes.count, failure == nil, filled != filling?.count {
            let piece = filling ?? nextPiece()
            let count = min(piece.count - filled, bytes.count - taken)
            unsafe UnsafeMutableRawBufferPointer(
                mutating: UnsafeRawBufferPointer(rebasing: piece.bytes[filled...])
            ).copyMemory(from: bytes.extracting(taken..<taken + count).unsafeBuffer)
            filling = piece
            filled = filled + count
            taken = taken + count
            if filled == piece.count { handOver() }
        }
        isBlocked = taken < bytes.count
        return taken
    }

    /// Runs `step` when all that was taken is written, or has failed.
    fileprivate func flush(then step: @escaping (inout Shard) -> Void) {
        onReady = nil
        onFlushed = step
        handOver()
        guard tasks == 0 else { return }
        tasks = 1
        inbox.later { [self] (shard, _: Void) in finishTask(nil, on: &shard) }(())
    }

    private func nextPiece() -> SharedBytes {
        let size = memory.pieceSize(after: moved)
        if let piece = spare.take(), piece.count == size { return piece }
        return memory.makePiece(size)
    }

    private func handOver() {
        guard tasks == 0, failure == nil, let piece = filling.take() else { return }
        let file = file
        let count = filled
        tasks = 2
        filled = 0
        moved = moved + count
        let done = inbox.later { [self] (shard, failure: FileFailure?) in
            if tasks == 1 { spare = piece }
            finishTask(failure, on: &shard)
        }
        files.onWorker {
            file.hash(piece.span.extracting(0..<count))
            done(nil)
        }
        files.onWorker {
            do throws(FileFailure) {
                try file.write(piece.span.extracting(0..<count))
                done(nil)
            } catch {
                done(error)
            }
        }
    }

    private func finishTask(_ newFailure: FileFailure?, on shard: inout Shard) {
        failure = failure ?? newFailure
        tasks = tasks - 1
        guard tasks == 0 else { return }
        if onFlushed != nil || filled == filling?.count { handOver() }
        if tasks == 0, let step = onFlushed.take() { return step(&shard) }
        guard isBlocked || failure != nil else { return }
        isBlocked = false
        onReady?(&shard)
    }
}

extension Shard {
    func uploadTarget(_ path: FilePath, _ who: Credential) -> UploadTarget {
        UploadTarget(path, by: homeFolder(of: who)?.bytes ?? [])
    }

    /// The length of the caller's broken-off upload of a path.
    mutating func partialSize(_ path: FilePath, as who: Credential, then: @escaping FileReply<Int?>)
    {
        guard let call = beginCall(as: who, then) else { return }
        guard admits(call, .write, path.bytes) else { return call.reply(.success(nil)) }
        fileStore.partialSize(uploadTarget(path, who), then: call.reply)
    }

    /// The caller must end the upload with `finishUpload` or `abortUpload`.
    mutating func beginUpload(
        _ path: FilePath, _ options: UploadOptions, for client: TransferClient,
        then: @escaping FileReply<Upload>
    ) {
        let who = client.who
        guard let memory = reserveTransfer(of: options.size, for: client.payer, then) else {
            return
        }
        var options = options
        var presentTag: [UInt8]?
        let begun: FileReply<UploadFile> = { shard, result in
            // The new version must not replace a later one than that which it extends.
            if case .success(let file) = result, file.extendsFile { options.ifMatch = presentTag }
            let upload = result.map { Upload($0, path, options, client, memory, on: &shard) }
            then(&shard, upload)
        }
        guard let call = beginCall(as: who, begun), require(call, .write, path.bytes) else {
            return
        }
        guard path != path.home else { return call.fail(.isFolder) }
        lookUp(path, call) { shard, place in
            if place.isBelowFile { return call.fail(.notFolder) }
            if place.isFolder, place.file == nil { return call.fail(.isFolder) }
            // The write of the record decides. This spares the client a transfer in vain.
            guard
                options.ifMatch.map({ place.file?.matches($0, allowsWeak: false) == true }) ?? true,
                options.ifNoneMatch.flatMap({ place.file?.matches($0, allowsWeak: true) }) != true
            else { return call.fail(.changed) }
            presentTag = place.file?.tag
            shard.fileStore.beginUpload(
                shard.uploadTarget(path, who), options, present: place.file?.entry,
                hasQuota: !call.caller.isPrivileged, then: call.reply)
        }
    }

    /// Keeps what has arrived, so that the client can resume.
    mutating func abortUpload(_ upload: Upload) {
        upload.file.beginEnding()
        upload.flush { _ in Self.endUnfinished(upload) }
    }

    private static func endUnfinished(_ upload: Upload) {
        upload.file.end(keeping: upload.failure == nil || upload.failure == .diskFull)
    }

    mutating func finishUpload(_ upload: Upload, then: @escaping FileReply<FileEntry>) {
        storeUpload(upload) { then(&$0, $1.map(\.entry)) }
    }

    /// `finishUpload`, for a caller that needs the new ETag.
    mutating func storeUpload(_ upload: Upload, then: @escaping FileReply<FileRecord>) {
        upload.flush { shard in
            upload.client.refresh(on: &shard)
            guard let call = shard.beginCall(as: upload.client.who, then) else {
                return Self.endUnfinished(upload)
            }
            if let failure = upload.failure {
                Self.endUnfinished(upload)
                return call.fail(failure)
            }
            upload.file.publish(
                then: shard.inbox.later { $0.writeRecord(of: upload, $1, call) })
        }
    }

    private mutating func writeRecord(
        of upload: Upload, _ published: Result<(FileEntry, HeldVersion), FileFailure>,
        _ call: FileCall<FileRecord>
    ) {
        guard case .success(let (bytes, held)) = published else {
            upload.file.end(keeping: false)
            return call.reply(published.map { FileRecord(key: [], $0.0) })
        }
        var record = FileRecord(key: upload.path.bytes, bytes)
        record.entry.name = upload.path.name
        record.entry.timeMs = turn.wallMs
        record.entry.type = MediaType.of(upload.path.name, given: upload.options.type)
        let ttlMs = upload.options.ttlMs > 0 ? upload.options.ttlMs : settings.fileTTLMs
        let change = FileChange(
            key: record.key, entry: record.entry,
            expiresAtMs: ttlMs > 0 ? turn.wallMs + ttlMs : 0,
            ifMatch: upload.options.ifMatch, ifNoneMatch: upload.options.ifNoneMatch)
        apply(change, call) { shard, result in
            if case .failure(.unavailable) = result, shard.store.isStrong(call.table) {
                held.linger()
            }
            var isStored = false
            if case .success = result { isStored = true }
            upload.file.end(keeping: false, isStored: isStored)
            if case .success(let tag?) = result { (record.version, record.stamp) = tag }
            // The checksums of ever shorter beginnings of a file would spell it out.
            if upload.options.start != .at(0), !shard.admits(call, .read, record.key) {
                record.entry.sha256 = ""
            }
            call.reply(result.map { _ in record })
        }
    }
}
