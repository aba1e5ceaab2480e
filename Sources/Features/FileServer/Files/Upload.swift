import Accounts
import Buffers
import Files
import Keyspace
import Options
import Safety
import ShardRuntime
import Storage

/// A file on its way from a client. The shard fills one piece while workers hash and write the other.
final class Upload {
    /// Called when there is space again after a short `write`, or when `failure` was set.
    var onReady: ((inout Shard) -> Void)?
    private(set) var failure: FileFailure?

    private let file: UploadFile
    private let path: FilePath
    private let options: UploadOptions
    private let client: TransferClient
    private let files: FileStore
    private let inbox: ShardInbox
    private let memory: TransferMemory
    private var currentPiece: SharedBytes?
    private var filled = 0
    private var spare: SharedBytes?
    private var transferredBytes = 0
    private var tasks = 0
    private var isBlocked = false
    private var onFlushed: Callback<(inout Shard) -> Void>?

    private init(
        _ file: UploadFile, path: FilePath, options: UploadOptions, client: TransferClient,
        memory: TransferMemory, on shard: inout Shard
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
        var copied = 0
        while copied < bytes.count, failure == nil, filled != currentPiece?.count {
            let piece = currentPiece ?? nextBuffer()
            let count = min(piece.count - filled, bytes.count - copied)
            unsafe UnsafeMutableRawBufferPointer(
                mutating: UnsafeRawBufferPointer(rebasing: piece.bytes[filled...])
            ).copyMemory(from: bytes.extracting(copied..<copied + count).unsafeBuffer)
            currentPiece = piece
            filled = filled + count
            copied = copied + count
            if filled == piece.count { sendPieceToWorkers() }
        }
        isBlocked = copied < bytes.count
        return copied
    }

    /// Runs `step` when all that was taken is written, or has failed.
    private func flush(then step: @escaping (inout Shard) -> Void) {
        onReady = nil
        onFlushed = Callback(step)
        sendPieceToWorkers()
        guard tasks == 0 else { return }
        tasks = 1
        inbox.makeCallback { [self] (shard, _: Void) in
            workerTaskDidFinish(failure: nil, on: &shard)
        }(())
    }

    private func nextBuffer() -> SharedBytes {
        let size = memory.pieceSize(after: transferredBytes)
        if let piece = spare.take(), piece.count == size { return piece }
        return memory.makePiece(size)
    }

    private func sendPieceToWorkers() {
        guard tasks == 0, failure == nil, let piece = currentPiece.take() else { return }
        let file = file
        let count = filled
        tasks = 2
        filled = 0
        transferredBytes = transferredBytes + count
        let done = inbox.makeCallback { [self] (shard, failure: FileFailure?) in
            if tasks == 1 { spare = piece }
            workerTaskDidFinish(failure: failure, on: &shard)
        }
        files.runOnWorker(for: client.tenant) {
            file.addToChecksum(piece.span.extracting(0..<count))
            done(nil)
        }
        files.runOnWorker(for: client.tenant) {
            do throws(FileFailure) {
                try file.write(piece.span.extracting(0..<count))
                done(nil)
            } catch {
                done(error)
            }
        }
    }

    private func workerTaskDidFinish(failure newFailure: FileFailure?, on shard: inout Shard) {
        failure = failure ?? newFailure
        tasks = tasks - 1
        guard tasks == 0 else { return }
        if onFlushed != nil || filled == currentPiece?.count { sendPieceToWorkers() }
        if tasks == 0, let step = onFlushed.take() { return step.invoke(&shard) }
        guard isBlocked || failure != nil else { return }
        isBlocked = false
        onReady?(&shard)
    }

    /// The caller must end the upload with `finish` or `abort`.
    static func begin(
        _ path: FilePath, _ options: UploadOptions, for client: TransferClient,
        on shard: inout Shard, then: @escaping FileCompletion<Upload>
    ) {
        let credential = client.credential
        guard
            let memory = TransferMemory.reserve(
                forSize: options.size, for: client.tenant, then: then, on: &shard)
        else {
            return
        }
        var options = options
        var currentTag: [UInt8]?
        let begun: FileCompletion<UploadFile> = { shard, result in
            // The new version must not replace a later one than that which it extends.
            if case .success(let file) = result, file.extendsFile || options.start == .end {
                options.ifMatch = currentTag
                if currentTag == nil { options.ifNoneMatch = Array("*".utf8) }
            }
            let upload = result.map {
                Upload($0, path: path, options: options, client: client, memory: memory, on: &shard)
            }
            then(&shard, upload)
        }
        guard let call = FileCall.begin(as: credential, then: begun, on: &shard),
            call.requireAccess(.write, to: path.bytes, in: &shard.store)
        else {
            return
        }
        guard path != path.home else { return call.fail(.isFolder) }
        call.lookUp(path, on: &shard) { shard, info in
            if info.isBelowFile { return call.fail(.notFolder) }
            if info.isFolder, info.file == nil { return call.fail(.isFolder) }
            // The write of the record decides. This spares the client a transfer in vain.
            guard
                options.ifMatch.map({ info.file?.matchesETag($0, allowsWeak: false) == true })
                    ?? true,
                options.ifNoneMatch.flatMap({ info.file?.matchesETag($0, allowsWeak: true) })
                    != true
            else { return call.fail(.changed) }
            currentTag = info.file?.tag
            shard.fileStore.beginUpload(
                to: call.uploadTarget(at: path), options: options,
                present: info.file?.entry, hasQuota: !call.caller.isPrivileged,
                for: client.tenant, then: call.reply)
        }
    }

    /// Keeps what has arrived, so that the client can resume.
    func abort() {
        file.markAsEnding()
        flush { _ in self.closePartialFile() }
    }

    private func closePartialFile() {
        file.end(keeping: failure == nil || failure == .diskFull)
    }

    /// Writes what is left, and then the record of the file.
    func finish(then: @escaping FileCompletion<FileRecord>) {
        flush { shard in
            guard let call = FileCall.begin(as: self.client.credential, then: then, on: &shard)
            else {
                return self.closePartialFile()
            }
            if let failure = self.failure {
                self.closePartialFile()
                return call.fail(failure)
            }
            self.file.commitVersion(
                then: shard.inbox.makeCallback { self.writeRecord($1, call: call, on: &$0) })
        }
    }

    private func writeRecord(
        _ published: Result<(FileEntry, HeldVersion), FileFailure>, call: FileCall<FileRecord>,
        on shard: inout Shard
    ) {
        guard case .success(let (bytes, held)) = published else {
            file.end(keeping: false)
            return call.reply(published.map { FileRecord(key: [], $0.0) })
        }
        var record = FileRecord(key: path.bytes, bytes)
        record.entry.name = path.name
        record.entry.timeMs = shard.turn.wallMs
        record.entry.type = MediaType.detect(forName: path.name, given: options.type)
        let ttlMs = options.ttlMs > 0 ? options.ttlMs : Int64(shard.configuration.fileTTLMs)
        let change = FileChange(
            key: record.key, entry: record.entry,
            expiresAtMs: ttlMs > 0 ? shard.turn.wallMs + ttlMs : 0,
            ifMatch: options.ifMatch, ifNoneMatch: options.ifNoneMatch)
        call.apply(change, on: &shard) { shard, result in
            if case .failure(.unavailable) = result, shard.store.writesNeedMajority(in: call.table)
            {
                held.keepAfterRelease()
            }
            var isStored = false
            if case .success = result { isStored = true }
            self.file.end(keeping: false, isStored: isStored)
            if case .success(let tag?) = result { (record.version, record.stamp) = tag }
            // The checksums of ever shorter beginnings of a file would spell it out.
            if self.options.start != .at(0),
                !call.hasAccess(.read, to: record.key, in: &shard.store)
            {
                record.entry.sha256 = ""
            }
            call.reply(result.map { _ in record })
        }
    }
}
