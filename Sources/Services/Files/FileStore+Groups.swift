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
    /// Takes the groups that this node keeps, and for each group the nodes that must have it. Each
    /// shard reports each map, so an older one may come later. nil: there is no map.
    public func place(map: UInt64?, keeping groups: UInt128, replicas: [[UInt8]]) {
        indexer.run { [self] in
            locked { state in
                if let map, map <= state.map { return }
                state.map = map ?? 0
                state.replicas = replicas
                state.index.keep(groups: groups, nowMs: Clock.monotonicMs())
                for id in state.index.missing { fetchIfMissing(id, &state) }
            }
            countMissing(isDue: false)
        }
    }

    /// The living nodes in the order in which they are asked: the one that took the upload, the
    /// replicas, and then the others, which may not have handed the bytes over yet.
    func nodes(for id: VersionID) -> [String] {
        let (origin, replicas, source) = locked {
            (
                $0.index.versions[id]?.origin, $0.replicas.isEmpty ? [] : $0.replicas[id.group],
                $0.source
            )
        }
        func rank(_ node: UInt8) -> Int { node == origin ? 0 : replicas.contains(node) ? 1 : 2 }
        return (source?.nodes ?? [:]).shuffled().sorted { rank($0.key) < rank($1.key) }.map(\.value)
    }

    // MARK: Reading

    func find(_ id: VersionID, size: Int) -> Result<HeldVersion, FileFailure> {
        let source = locked { $0.source }
        let nodes = nodes(for: id)
        guard let first = nodes.firstIndex(where: { source?.has(id, size: size, at: $0) == true })
        else { return .failure(Self.nowhere) }
        let remote = RemoteVersion(nodes: Array(nodes[first...] + nodes[..<first]))
        return .success(HeldVersion(id, in: self, remote: remote))
    }

    static var nowhere: FileFailure { .unavailable("No live node has the contents of this file") }

    func read(
        _ id: VersionID, _ version: inout RemoteVersion, at offset: Int,
        into room: UnsafeMutableRawBufferPointer
    ) throws(FileFailure) {
        let source = locked { $0.source }
        var done = 0
        while done < room.count {
            let start = offset + done - version.offset
            if version.piece.indices.contains(start) {
                let bytes = version.piece[start...].prefix(room.count - done)
                unsafe bytes.withUnsafeBytes {
                    unsafe UnsafeMutableRawBufferPointer(rebasing: room[done...]).copyMemory(
                        from: $0)
                }
                done += bytes.count
                continue
            }
            guard let node = version.nodes.first else { throw Self.nowhere }
            version.offset = offset + done
            version.piece = source?.piece(of: id, at: version.offset, from: node) ?? []
            if version.piece.isEmpty { version.nodes.removeFirst() }
        }
    }

    /// Another node reads a version. If its record has gone, the bytes stay for another while.
    func noteReader(of id: VersionID) {
        indexer.run { [self] in
            locked {
                guard $0.index.versions[id]?.records == 0, !$0.replicas.isEmpty else { return }
                $0.index.change(id, nowMs: Clock.monotonicMs()) { _ in }
            }
        }
    }

    // MARK: Handing over

    /// Removes the versions of other nodes' groups, each once all of its replicas have it.
    func shedForeign(nowMs: UInt64) {
        let due: [VersionID] = locked { state in
            guard state.waiting == nil, !state.isShedding else { return [] }
            let due = state.index.foreign(dueAt: nowMs)
            state.isShedding = !due.isEmpty
            return due
        }
        if !due.isEmpty { fetchers.run { [self] in shed(due[...]) } }
    }

    private func shed(_ due: ArraySlice<VersionID>) {
        guard let id = due.first else { return locked { $0.isShedding = false } }
        defer { fetchers.run { [self] in shed(due.dropFirst()) } }
        let (size, replicas, map, source) = locked {
            (
                $0.index.versions[id]?.size ?? 0, $0.replicas.isEmpty ? [] : $0.replicas[id.group],
                $0.map, $0.source
            )
        }
        let living = source?.nodes ?? [:]
        let isSafe =
            !replicas.isEmpty && replicas.allSatisfy { living[$0] != nil }
            && replicas.allSatisfy { source?.has(id, size: size, at: living[$0] ?? "") == true }
        // On the indexer, a download that has begun holds the version by now.
        indexer.run { [self] in
            let isGone = locked {
                if isSafe, $0.map == map, $0.backups == 0 {
                    return $0.index.giveUp(id, nowMs: Clock.monotonicMs())
                }
                if $0.index.versions[id]?.records ?? 0 > 0 {
                    $0.index.change(id, nowMs: Clock.monotonicMs()) { _ in }
                }
                return false
            }
            if isGone { directory.remove(FileDirectory.name(id)) }
        }
    }
}

extension FileSource {
    fileprivate func has(_ id: VersionID, size: Int, at node: String) -> Bool {
        piece(of: id, at: size, from: node)?.isEmpty == true
    }
}
