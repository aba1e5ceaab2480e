import Machine
import Pools
import Safety

/// The other nodes of a cluster. `fetchPiece` waits for the network.
public protocol FileSource: Sendable {
    /// The origins and addresses of the living ones.
    var nodes: [UInt8: String] { get }
    /// This node has the records that the others had when it started.
    var isCaughtUp: Bool { get }
    /// This node was away, and is getting the records that it has missed.
    var isReturning: Bool { get }
    /// Tells the other nodes which files are missing here.
    func report(_ missingFiles: MissingFiles)
    /// Asks a node for the bytes of a version from an offset on. At its end there are none.
    func fetchPiece(of id: VersionID, at offset: Int, from node: String) -> FetchedPiece
}

public enum FetchedPiece: Equatable {
    case bytes([UInt8])
    /// The node does not have the version.
    case absent
    /// The node is busy or out of reach, so it may well have the version.
    case unanswered

    var bytes: [UInt8]? { if case .bytes(let bytes) = self { bytes } else { nil } }
}

/// A version on its way from another node.
struct Fetch {
    var waiters: [Callback<FileStore.Reply<Void>>] = []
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
        /// A node has not answered, so this try can't show that the file is lost.
        var hasUnansweredRequest = false
    }
}

/// Fetches the bytes that a record names and this disk lacks. Each task moves one piece, and then
/// goes to the end of the queue, so a large file does not hold up small ones.
extension FileStore {
    public static let pieceBytes = 1 << 20
    private static let retryMsMax: UInt64 = 60_000

    private static var onBusyNode: FileFailure {
        .unavailable("A node that may have the contents of this file is busy or does not answer")
    }

    /// The other side: up to `pieceBytes` for another node; nil if they are not here. For a worker.
    public func readPieceForPeer(of id: VersionID, at offset: Int) -> [UInt8]? {
        let name = FileDirectory.fileName(of: id)
        guard let size = directory.sizeAndChangeTime(of: name)?.size, (0...size).contains(offset)
        else {
            return nil
        }
        recordRemoteRead(of: id)
        var bytes = [UInt8](repeating: 0, count: min(size - offset, Self.pieceBytes))
        let isRead = unsafe bytes.withUnsafeMutableBytes {
            unsafe (try? directory.read(name, at: offset, into: $0)) != nil
        }
        return isRead ? bytes : nil
    }

    func fetchIfMissing(_ id: VersionID, in state: inout State) {
        guard state.index.missing.contains(id), state.fetches[id] == nil else { return }
        state.fetches[id] = Fetch()
        enqueueFetch(id, in: state.index.versions[id]?.chargedFolder)
    }

    /// Folders take turns, so one user's many files do not hold up those of others.
    private func enqueueFetch(_ id: VersionID, in folder: Tag?, isUrgent: Bool = false) {
        let tenant = folder.map { Tenant.user(named: $0) }
        fetchers.enqueue(for: tenant, isUrgent: isUrgent) { [self] in continueFetch(id) }
    }

    /// The caller has found the bytes missing or of the wrong length. A fetch may have ended since.
    func awaitFetch(_ id: VersionID, isUrgent: Bool, then reply: @escaping Reply<Void>) {
        let knownResult: Result<Void, FileFailure>? = withState { state in
            guard let version = state.wantedVersion(id) else { return .failure(.changed) }
            if version.isHere {
                if directory.sizeAndChangeTime(of: FileDirectory.fileName(of: id))?.size
                    == version.size
                {
                    return .success(())
                }
                state.index.updateVersion(id, nowMs: Clock.monotonicMs()) { $0.isHere = false }
            }
            var fetch = state.fetches[id] ?? Fetch()
            if fetch.retryMs.take() != nil { fetch.progress = Fetch.Progress() }
            fetch.waiters.append(Callback(reply))
            state.fetches[id] = fetch
            enqueueFetch(id, in: version.chargedFolder, isUrgent: isUrgent)
            return nil
        }
        if let knownResult { reply(knownResult) }
    }

    func retryFetches(nowMs: UInt64, in state: inout State) {
        for (id, fetch) in state.fetches where fetch.retryMs ?? .max <= nowMs {
            state.fetches[id] = nil
            guard state.index.missing.contains(id) else { continue }
            state.fetches[id] = Fetch(failures: fetch.failures, failure: fetch.failure)
            enqueueFetch(id, in: state.index.versions[id]?.chargedFolder)
        }
    }

    private func continueFetch(_ id: VersionID) {
        let (taken, version, source, isKept) = withState {
            (
                $0.fetches[id]?.progress.take(), $0.wantedVersion(id), $0.source,
                $0.index.isInKeptGroup(id)
            )
        }
        guard var progress = taken, let source else { return }
        guard let version, isKept else {
            return finishFetch(of: id, with: .failure(.changed))
        }
        do throws(FileFailure) {
            if try fetchNextPiece(of: id, version: version, from: source, progress: &progress) {
                return finishFetch(of: id, with: .success(()))
            }
        } catch {
            return finishFetch(of: id, with: .failure(error))
        }
        withState { $0.fetches[id]?.progress = progress }
        enqueueFetch(id, in: version.chargedFolder)
    }

    /// True: the version is complete.
    private func fetchNextPiece(
        of id: VersionID, version: VersionIndex.Version, from source: any FileSource,
        progress: inout Fetch.Progress
    ) throws(FileFailure) -> Bool {
        let name = FileDirectory.fileName(arriving: id)
        let nodes = progress.nodes ?? self.candidateNodes(for: id)
        progress.nodes = nodes
        if progress.offset == 0 {
            try directory.requireFreeSpace(version.size)
            try directory.resize(name, to: 0)
        }
        if progress.offset < version.size {
            guard let node = nodes.first else {
                throw progress.hasUnansweredRequest ? Self.onBusyNode : Self.onNoLiveNode
            }
            let fetched = source.fetchPiece(of: id, at: progress.offset, from: node)
            guard let piece = fetched.bytes, !piece.isEmpty else {
                if fetched == .unanswered { progress.hasUnansweredRequest = true }
                progress.nodes?.removeFirst()
                return false
            }
            progress.checksum.add(piece.bytes)
            try directory.write(piece.bytes, to: name, at: progress.offset)
            progress.offset += piece.count
            withState { $0.fetchedPieces += 1 }
            if progress.offset < version.size { return false }
        }
        guard progress.offset == version.size, progress.checksum.text == version.sha256 else {
            directory.log.error("file damaged", ("id", "\(id)"), ("node", nodes.first ?? ""))
            if nodes.isEmpty { throw .unavailable("The file's checksum is wrong") }
            progress = Fetch.Progress(
                nodes: Array(nodes.dropFirst()),
                hasUnansweredRequest: progress.hasUnansweredRequest)
            return false
        }
        try directory.commitFile(name, as: id)
        return true
    }

    private func finishFetch(of id: VersionID, with result: Result<Void, FileFailure>) {
        directory.remove(FileDirectory.fileName(arriving: id))
        let nowMs = Clock.monotonicMs()
        let fetch = withState { state in
            let fetch = state.fetches.removeValue(forKey: id) ?? Fetch()
            if case .success = result {
                state.index.updateVersion(id, nowMs: nowMs) { $0.isHere = true }
                state.lateForBackup[id] = nil
            }
            guard state.index.missing.contains(id) else { return fetch }
            let pauseMs = min(UInt64(500) << min(fetch.failures, 8), Self.retryMsMax)
            state.fetches[id] = Fetch(
                retryMs: nowMs + pauseMs, failures: fetch.failures + 1, progress: nil)
            if case .failure(let reason) = result { state.fetches[id]?.failure = reason }
            return fetch
        }
        // The first tries after a start may come before the other nodes are known to be alive.
        if case .failure(let reason) = result, fetch.failures == 3 {
            directory.log.warn("file missing", ("id", "\(id)"), ("why", reason.message))
        }
        // To a reader, a full disk is a reason to ask another node.
        let reported = result.mapError { $0 == .diskFull ? .unavailable($0.message) : $0 }
        for waiter in fetch.waiters { waiter.invoke(reported) }
    }
}
