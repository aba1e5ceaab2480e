import Machine

/// A version that is read from other nodes, piece by piece.
struct RemoteVersion: Sendable {
    /// The nodes that are left to ask.
    var nodes: [String]
    var piece: [UInt8] = []
    var offset = 0
}

/// Under a map, every node has the records of all files, but only the bytes of its groups. A
/// version's group follows from its id, so a rename moves nothing.
extension FileStore {
    /// Sets the groups that this node keeps, and for each group the nodes that must have it. Each
    /// shard reports each map, so an older one may come later. nil: there is no map.
    public func applyPlacement(map: UInt64?, keeping groups: UInt128, replicas: [[UInt8]]) {
        indexer.enqueue { [self] in
            withState { state in
                if let map, map <= state.map { return }
                state.map = map ?? 0
                state.replicas = replicas
                state.index.setKeptGroups(groups, nowMs: Clock.monotonicMs())
                for id in state.index.missing { fetchIfMissing(id, in: &state) }
            }
            countMissingFiles(isDue: false)
        }
    }

    /// The living nodes in the order in which they are asked: the one that took the upload, the
    /// replicas, and then the others, which may not have handed the bytes over yet.
    func candidateNodes(for id: VersionID) -> [String] {
        let (origin, replicas, source) = withState {
            (
                $0.index.versions[id]?.origin, $0.replicas.isEmpty ? [] : $0.replicas[id.group],
                $0.source
            )
        }
        func rank(_ node: UInt8) -> Int { node == origin ? 0 : replicas.contains(node) ? 1 : 2 }
        return (source?.nodes ?? [:]).shuffled().sorted { rank($0.key) < rank($1.key) }.map(\.value)
    }

    // MARK: Reading

    func findOnOtherNodes(_ id: VersionID, size: Int) -> Result<HeldVersion, FileFailure> {
        let source = withState { $0.source }
        let nodes = candidateNodes(for: id)
        guard
            let first = nodes.firstIndex(where: {
                source?.hasVersion(id, size: size, at: $0) == true
            })
        else { return .failure(Self.onNoLiveNode) }
        let remote = RemoteVersion(nodes: Array(nodes[first...] + nodes[..<first]))
        return .success(HeldVersion(id, in: self, remote: remote))
    }

    static var onNoLiveNode: FileFailure {
        .unavailable("No live node has the contents of this file")
    }

    func readRemote(
        _ id: VersionID, version: inout RemoteVersion, at offset: Int,
        into buffer: UnsafeMutableRawBufferPointer
    ) throws(FileFailure) {
        let source = withState { $0.source }
        var done = 0
        while done < buffer.count {
            let start = offset + done - version.offset
            if version.piece.indices.contains(start) {
                let bytes = version.piece[start...].prefix(buffer.count - done)
                unsafe bytes.withUnsafeBytes {
                    unsafe UnsafeMutableRawBufferPointer(rebasing: buffer[done...]).copyMemory(
                        from: $0)
                }
                done += bytes.count
                continue
            }
            guard let node = version.nodes.first else { throw Self.onNoLiveNode }
            version.offset = offset + done
            version.piece = source?.fetchPiece(of: id, at: version.offset, from: node).bytes ?? []
            if version.piece.isEmpty { version.nodes.removeFirst() }
        }
    }

    /// Another node reads a version. If its record has gone, the bytes stay for another while.
    func recordRemoteRead(of id: VersionID) {
        indexer.enqueue { [self] in
            withState {
                guard $0.index.versions[id]?.records == 0, !$0.replicas.isEmpty else { return }
                $0.index.updateVersion(id, nowMs: Clock.monotonicMs()) { _ in }
            }
        }
    }

    // MARK: Handing over

    /// Removes the versions of other nodes' groups, each once all of its replicas have it.
    func dropForeignVersions(nowMs: UInt64) {
        let due: [VersionID] = withState { state in
            guard state.waiting == nil, !state.isShedding else { return [] }
            let due = state.index.foreignVersions(dueAt: nowMs)
            state.isShedding = !due.isEmpty
            return due
        }
        if !due.isEmpty { fetchers.enqueue { [self] in dropIfReplicated(due[...]) } }
    }

    private func dropIfReplicated(_ due: ArraySlice<VersionID>) {
        guard let id = due.first else { return withState { $0.isShedding = false } }
        defer { fetchers.enqueue { [self] in dropIfReplicated(due.dropFirst()) } }
        let (size, replicas, map, source) = withState {
            (
                $0.index.versions[id]?.size ?? 0, $0.replicas.isEmpty ? [] : $0.replicas[id.group],
                $0.map, $0.source
            )
        }
        let living = source?.nodes ?? [:]
        let isSafe =
            !replicas.isEmpty && replicas.allSatisfy { living[$0] != nil }
            && replicas.allSatisfy {
                source?.hasVersion(id, size: size, at: living[$0] ?? "") == true
            }
        // On the indexer, a download that has begun holds the version by now.
        indexer.enqueue { [self] in
            let isGone = withState {
                if isSafe, $0.map == map, $0.backups == 0 {
                    return $0.index.dropForeignVersion(id, nowMs: Clock.monotonicMs())
                }
                if $0.index.versions[id]?.records ?? 0 > 0 {
                    $0.index.updateVersion(id, nowMs: Clock.monotonicMs()) { _ in }
                }
                return false
            }
            if isGone { directory.remove(FileDirectory.fileName(of: id)) }
        }
    }
}

extension FileSource {
    fileprivate func hasVersion(_ id: VersionID, size: Int, at node: String) -> Bool {
        fetchPiece(of: id, at: size, from: node) == .bytes([])
    }
}
