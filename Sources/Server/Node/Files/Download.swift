import Accounts
import Buffers
import Files
import Keyspace
import Safety
import Storage

/// One version of a file on its way to a client. A worker reads one piece while the other is sent.
final class Download {
    enum Progress { case more, done, failed }

    let entry: FileEntry
    /// Called when `send` can go on.
    var onReady: ((inout Shard) -> Void)?

    fileprivate let version: HeldVersion
    /// The bytes that are still to be read.
    fileprivate var range: Range<Int>
    fileprivate var moved = 0
    fileprivate var pieces: [SharedBytes] = []
    fileprivate var ready: LongPart?
    fileprivate var isReading = false
    fileprivate var hasFailed = false

    fileprivate let path: FilePath
    fileprivate var client: TransferClient
    fileprivate let memory: TransferMemory

    fileprivate init(
        _ entry: FileEntry, _ version: HeldVersion, _ range: Range<Int>, at path: FilePath,
        _ client: TransferClient, _ memory: TransferMemory
    ) {
        self.entry = entry
        self.version = version
        self.range = range
        self.path = path
        self.client = client
        self.memory = memory
    }

    /// A piece that no output refers to any more, or a new one.
    fileprivate func freePiece(_ size: Int) -> SharedBytes {
        for index in pieces.indices where isKnownUniquelyReferenced(&pieces[index]) {
            if pieces[index].count >= size { return pieces[index] }
        }
        pieces = pieces.suffix(2) + [memory.makePiece(size)]
        return pieces[pieces.count - 1]
    }
}

extension Shard {
    mutating func findFile(
        _ path: FilePath, as who: Credential, then: @escaping FileReply<FileRecord>
    ) {
        guard let call = beginCall(as: who, then), require(call, .read, path.bytes) else { return }
        lookUp(path, call) { _, place in
            call.reply(
                place.file.map { .success($0) } ?? .failure(place.isFolder ? .isFolder : .notFound))
        }
    }

    mutating func beginDownload(
        _ path: FilePath, from offset: Int, for client: TransferClient,
        then: @escaping FileReply<Download>
    ) {
        findFile(path, as: client.who) { shard, result in
            switch result {
            case .failure(let failure): then(&shard, .failure(failure))
            case .success(let file) where !(0...file.entry.size).contains(offset):
                then(&shard, .failure(.badOffset))
            case .success(let file):
                shard.beginDownload(
                    file.entry, offset..<file.entry.size, at: path, for: client, then: then)
            }
        }
    }

    /// For an entry from `findFile`. Waits for bytes that are on their way from another node.
    mutating func beginDownload(
        _ entry: FileEntry, _ range: Range<Int>, at path: FilePath, for client: TransferClient,
        then: @escaping FileReply<Download>
    ) {
        guard let memory = reserveTransfer(of: range.count, for: client.payer, then) else {
            return
        }
        let held = inbox.later { (shard, result: Result<HeldVersion, FileFailure>) in
            let replaced = FileFailure.unavailable("The file has just changed: try again")
            let download = result.flatMap { version -> Result<Download, FileFailure> in
                memory.reserve(min(version.bufferBytes, entry.size)).map { .failure($0) }
                    ?? .success(Download(entry, version, range, at: path, client, memory))
            }
            then(&shard, download.mapError { $0 == .changed ? replaced : $0 })
        }
        fileStore.hold(entry, then: held)
    }

    /// A login may end, or a rule change, during a download. A public file needs no login.
    private mutating func mayGoOn(_ download: Download) -> Bool {
        download.client.refresh(on: &self)
        guard let table = openFiles() else { return false }
        let access = store.reading(table, download.client.who.caller(atMs: turn.wallMs))
        let key = download.path.bytes
        return unsafe access.admits(key.bytes)
    }

    /// Adds the next piece to a connection's output. Call it again when output has left, and from `onReady`.
    mutating func send(_ download: Download, to connection: Connection) -> Download.Progress {
        if download.hasFailed { return .failed }
        if connection.blockCount < ShardSettings.streamBlocksMax, let part = download.ready.take() {
            guard mayGoOn(download), append(connection, part) else { return .failed }
        }
        guard download.ready == nil, !download.isReading else { return .more }
        if download.range.isEmpty { return .done }
        let offset = download.range.lowerBound
        let count = min(download.range.count, download.memory.pieceSize(after: download.moved))
        let piece = download.freePiece(count)
        download.range = download.range.dropFirst(count)
        download.moved = download.moved + count
        download.isReading = true
        let done = inbox.later { (shard, isRead: Bool) in
            download.isReading = false
            download.hasFailed = !isRead
            download.ready = LongPart(piece, 0..<count)
            download.onReady?(&shard)
        }
        download.version.onReader { [version = download.version] in
            let room = unsafe UnsafeMutableRawBufferPointer(
                mutating: UnsafeRawBufferPointer(rebasing: piece.bytes[..<count]))
            done(unsafe (try? version.read(at: offset, into: room)) != nil)
        }
        return .more
    }
}
