import Accounts
import Buffers
import Files
import Keyspace
import Safety
import ShardRuntime
import Storage

/// One version of a file on its way to a client. A worker reads one piece while the other is sent.
final class Download {
    enum Progress { case more, done, failed }

    let entry: FileEntry
    /// Called when `sendNextPiece` can continue.
    var onReady: ((inout Shard) -> Void)?

    private let version: HeldVersion
    /// The bytes that are still to be read.
    private var range: Range<Int>
    private var transferredBytes = 0
    private var pieces: [SharedBytes] = []
    private var ready: LongPart?
    private var isReading = false
    private var hasFailed = false

    private let path: FilePath
    private let client: TransferClient
    private let memory: TransferMemory

    private init(
        _ entry: FileEntry, version: HeldVersion, range: Range<Int>, at path: FilePath,
        client: TransferClient, memory: TransferMemory
    ) {
        self.entry = entry
        self.version = version
        self.range = range
        self.path = path
        self.client = client
        self.memory = memory
    }

    /// A piece that no output refers to any more, or a new one.
    private func reusableBuffer(size: Int) -> SharedBytes {
        for index in pieces.indices where isKnownUniquelyReferenced(&pieces[index]) {
            if pieces[index].count >= size { return pieces[index] }
        }
        pieces = pieces.suffix(2) + [memory.makePiece(size)]
        return pieces[pieces.count - 1]
    }

    static func begin(
        _ path: FilePath, from offset: Int, for client: TransferClient, on shard: inout Shard,
        then: @escaping FileCompletion<Download>
    ) {
        let found: FileCompletion<FileRecord> = { shard, result in
            switch result {
            case .failure(let failure): then(&shard, .failure(failure))
            case .success(let file) where !(0...file.entry.size).contains(offset):
                then(&shard, .failure(.badOffset))
            case .success(let file):
                begin(
                    file.entry, offset..<file.entry.size, at: path, for: client, on: &shard,
                    then: then)
            }
        }
        FileCall.begin(as: client.credential, then: found, on: &shard)?.findFile(path, on: &shard)
    }

    /// For an entry from `findFile`. Waits for bytes that are on their way from another node.
    static func begin(
        _ entry: FileEntry, _ range: Range<Int>, at path: FilePath, for client: TransferClient,
        on shard: inout Shard, then: @escaping FileCompletion<Download>
    ) {
        guard
            let memory = TransferMemory.reserve(
                forSize: range.count, for: client.tenant, then: then, on: &shard)
        else {
            return
        }
        let held = shard.inbox.makeCallback { (shard, result: Result<HeldVersion, FileFailure>) in
            let replaced = FileFailure.unavailable("The file has just changed: try again")
            let download = result.flatMap { version -> Result<Download, FileFailure> in
                memory.reserveOrRefuse(min(version.bufferBytes, entry.size)).map { .failure($0) }
                    ?? .success(
                        Download(
                            entry, version: version, range: range, at: path, client: client,
                            memory: memory))
            }
            then(&shard, download.mapError { $0 == .changed ? replaced : $0 })
        }
        shard.fileStore.holdVersion(of: entry, for: client.tenant, then: held)
    }

    /// A login may end, or a rule change, during a download. A public file needs no login.
    private func isStillAuthorized(on shard: inout Shard) -> Bool {
        guard let table = FileTable.openTable(on: &shard) else { return false }
        let caller = client.credential.caller(atMs: shard.turn.wallMs)
        let key = path.bytes
        return shard.store.hasAccess(.read, to: key.bytes, in: table, as: caller)
    }

    /// Adds the next piece to a connection's output. Call it again when output has left, and from `onReady`.
    func sendNextPiece(to connection: Connection, on shard: inout Shard) -> Download.Progress {
        if hasFailed { return .failed }
        if connection.wantsOutput, let part = ready.take() {
            guard isStillAuthorized(on: &shard), shard.appendOutput(connection, part: part) else {
                return .failed
            }
        }
        guard ready == nil, !isReading else { return .more }
        if range.isEmpty { return .done }
        let offset = range.lowerBound
        let count = min(range.count, memory.pieceSize(after: transferredBytes))
        let piece = reusableBuffer(size: count)
        range = range.dropFirst(count)
        transferredBytes = transferredBytes + count
        isReading = true
        let done = shard.inbox.makeCallback { (shard, isRead: Bool) in
            self.isReading = false
            self.hasFailed = !isRead
            self.ready = LongPart(piece, 0..<count)
            self.onReady?(&shard)
        }
        version.runOnReaderThread(for: client.tenant) { [version = version] in
            let buffer = unsafe UnsafeMutableRawBufferPointer(
                mutating: UnsafeRawBufferPointer(rebasing: piece.bytes[..<count]))
            done(unsafe (try? version.read(at: offset, into: buffer)) != nil)
        }
        return .more
    }
}
