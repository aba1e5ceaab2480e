import Machine
import Safety

/// The other nodes of a cluster. `piece` waits for the network.
public protocol FileSource: Sendable {
    /// The origins and addresses of the living ones.
    var nodes: [UInt8: String] { get }
    /// This node has the records that the others had when it started.
    var isCaughtUp: Bool { get }
    /// This node was away, and is getting the records that it has missed.
    var isReturning: Bool { get }
    /// Tells the other nodes what this one lacks.
    func report(_ shortfall: Shortfall)
    /// Bytes of a version from an offset on, none at its end; nil: that node does not give them.
    func piece(of id: VersionID, at offset: Int, from node: String) -> [UInt8]?
}

/// A version on its way from another node.
struct Fetch {
    var waiters: [FileStore.Reply<Void>] = []
    /// When it is tried again; nil while it runs or is in the queue.
    var retryMs: UInt64?
    var failures = 0
    /// Why the last try failed.
    var failure: FileFailure?
    /// A task for it is in the queue, and the first such task to run takes it.
    var progress: Progress? = Progress()

    struct Progress {
        var offset = 0
        var checksum = Checksum()
        /// The nodes that are left to ask; nil before the first piece.
        var nodes: [String]?
    }
}

/// Fetches the bytes that a record names and this disk lacks. Each task moves one piece, and then
/// goes to the end of the queue, so a large file does not hold up small ones.
extension FileStore {
    public static let pieceBytes = 1 << 20
    private static let retryMsMax: UInt64 = 60_000

    /// The other side: up to `pieceBytes` for another node; nil if they are not here. For a worker.
    public func piece(of id: VersionID, at offset: Int) -> [UInt8]? {
        let name = FileDirectory.name(id)
        guard let size = directory.status(name)?.size, (0...size).contains(offset) else {
            return nil
        }
        noteReader(of: id)
        var bytes = [UInt8](repeating: 0, count: min(size - offset, Self.pieceBytes))
        let isRead = unsafe bytes.withUnsafeMutableBytes {
            unsafe (try? directory.read(name, at: offset, into: $0)) != nil
        }
        return isRead ? bytes : nil
    }

    func fetchIfMissing(_ id: VersionID, _ state: inout State) {
        guard state.index.missing.contains(id), state.fetches[id] == nil else { return }
        state.fetches[id] = Fetch()
        fetchers.run { [self] in advance(id) }
    }

    /// The caller has found the bytes missing or of the wrong length. A fetch may have ended since.
    func awaitFetch(_ id: VersionID, isUrgent: Bool, then reply: @escaping Reply<Void>) {
        let settled: Result<Void, FileFailure>? = locked { state in
            guard let version = state.index.versions[id], version.records > 0 else {
                return .failure(.changed)
            }
            if version.isHere {
                if directory.status(FileDirectory.name(id))?.size == version.size {
                    return .success(())
                }
                state.index.change(id, nowMs: Clock.monotonicMs()) { $0.isHere = false }
            }
            var fetch = state.fetches[id] ?? Fetch()
            if fetch.retryMs.take() != nil { fetch.progress = Fetch.Progress() }
            fetch.waiters.append(reply)
            state.fetches[id] = fetch
            fetchers.run(isUrgent: isUrgent) { [self] in advance(id) }
            return nil
        }
        if let settled { reply(settled) }
    }

    func retryFetches(nowMs: UInt64, _ state: inout State) {
        for (id, fetch) in state.fetches where fetch.retryMs ?? .max <= nowMs {
            state.fetches[id] = nil
            guard state.index.missing.contains(id) else { continue }
            state.fetches[id] = Fetch(failures: fetch.failures, failure: fetch.failure)
            fetchers.run { [self] in advance(id) }
        }
    }

    private func advance(_ id: VersionID) {
        let (taken, version, source, isKept) = locked {
            (
                $0.fetches[id]?.progress.take(), $0.index.versions[id], $0.source,
                $0.index.keeps(id)
            )
        }
        guard var progress = taken, let source else { return }
        guard let version, version.records > 0, isKept else { return end(id, .failure(.changed)) }
        do throws(FileFailure) {
            if try step(id, version, source, &progress) { return end(id, .success(())) }
        } catch {
            return end(id, .failure(error))
        }
        locked { $0.fetches[id]?.progress = progress }
        fetchers.run { [self] in advance(id) }
    }

    /// True: the version is complete.
    private func step(
        _ id: VersionID, _ version: VersionIndex.Version, _ source: any FileSource,
        _ progress: inout Fetch.Progress
    ) throws(FileFailure) -> Bool {
        let name = FileDirectory.name(arriving: id)
        let nodes = progress.nodes ?? self.nodes(for: id)
        progress.nodes = nodes
        if progress.offset == 0 {
            try directory.requireRoom(version.size)
            try directory.resize(name, to: 0)
        }
        if progress.offset < version.size {
            guard let node = nodes.first else { throw Self.nowhere }
            guard let piece = source.piece(of: id, at: progress.offset, from: node), !piece.isEmpty
            else {
                progress.nodes?.removeFirst()
                return false
            }
            progress.checksum.add(piece.bytes)
            try directory.write(piece.bytes, to: name, at: progress.offset)
            progress.offset += piece.count
            locked { $0.fetchedPieces += 1 }
            if progress.offset < version.size { return false }
        }
        guard progress.offset == version.size, progress.checksum.text == version.sha256 else {
            directory.log.error("file damaged", ("id", "\(id)"), ("node", nodes.first ?? ""))
            if nodes.isEmpty { throw .unavailable("The file's checksum is wrong") }
            progress = Fetch.Progress(nodes: Array(nodes.dropFirst()))
            return false
        }
        try directory.publish(name, as: id)
        return true
    }

    private func end(_ id: VersionID, _ result: Result<Void, FileFailure>) {
        directory.remove(FileDirectory.name(arriving: id))
        let nowMs = Clock.monotonicMs()
        let fetch = locked { state in
            let fetch = state.fetches.removeValue(forKey: id) ?? Fetch()
            if case .success = result { state.index.change(id, nowMs: nowMs) { $0.isHere = true } }
            guard state.index.missing.contains(id) else { return fetch }
            let pauseMs = min(UInt64(500) << min(fetch.failures, 8), Self.retryMsMax)
            state.fetches[id] = Fetch(
                retryMs: nowMs + pauseMs, failures: fetch.failures + 1, progress: nil)
            if case .failure(let why) = result { state.fetches[id]?.failure = why }
            return fetch
        }
        // The first tries after a start may come before the other nodes are heard.
        if case .failure(let why) = result, fetch.failures == 3 {
            directory.log.warn("file missing", ("id", "\(id)"), ("why", why.message))
        }
        // To a reader, a full disk is a reason to ask another node.
        let told = result.mapError { $0 == .diskFull ? .unavailable($0.message) : $0 }
        for waiter in fetch.waiters { waiter(told) }
    }
}
