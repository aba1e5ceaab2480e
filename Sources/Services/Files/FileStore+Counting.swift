import Machine

/// The files that a node must have, but does not.
///
/// New uploads are always on their way, so a move or a removal waits only for the *old* files: those
/// that were missing when the map or the living nodes last changed.
public struct MissingFiles: Sendable {
    /// The other living nodes; nil: records are still to come, so the counts may be too low.
    public var livingNodes: Set<UInt8>?
    /// A bit for each kept group that lacks no old file which a living node may have.
    public var completeGroups: UInt128 = 0
    /// By group: the missing files that are old, and those that are old or overdue.
    public var old: [Int: Int] = [:]
    public var late: [Int: Int] = [:]
    /// How many missing files no living node has, and how many find no space on the disk.
    public var lost = 0
    public var withoutSpace = 0
    /// By group: all files, wherever their bytes are.
    public var totals: [Int] = []
    /// Grows while fetches make progress.
    public var fetchedPieces: UInt64 = 0
}

extension FileStore {
    /// When one of these changes, all files that are missing at that moment become old.
    struct ClusterConditions: Equatable {
        var map: UInt64 = 0
        var livingNodes: Set<UInt8> = []
        var isCaughtUp = false
        var isReturning = false
    }

    /// A member confirms a record within this time too.
    private static let lateMs: UInt64 = 3000
    /// A node that has just started may not know its files yet.
    private static let failuresUntilLost = 3

    /// On the indexer. It visits every missing file, so unless it `isDue` it counts only after a change.
    func countMissingFiles(isDue: Bool) {
        guard let source = withState({ $0.waiting == nil ? $0.source : nil }) else { return }
        let livingNodes = Set(source.nodes.keys)
        let isCaughtUp = source.isCaughtUp
        let isReturning = source.isReturning
        let nowMs = Clock.monotonicMs()
        let missingFiles: MissingFiles? = withState { state in
            let present = ClusterConditions(
                map: state.map, livingNodes: livingNodes, isCaughtUp: isCaughtUp,
                isReturning: isReturning)
            guard isDue || present != state.counted else { return nil }
            if !livingNodes.isSubset(of: state.counted.livingNodes) {
                // A node that has returned may have what no other one had.
                for (id, fetch) in state.fetches where fetch.retryMs != nil {
                    state.fetches[id] = Fetch(retryMs: nowMs, progress: nil)
                }
            }
            if present != state.counted {
                state.counted = present
                state.oldUntilMs = nowMs
            }
            return Self.missingFiles(of: state, nowMs: nowMs)
        }
        guard let missingFiles else { return }
        source.report(missingFiles)
        let files = "\(missingFiles.lost) file\(missingFiles.lost == 1 ? "" : "s")"
        problems.raiseOrClear(
            .filesLost, missingFiles.lost == 0 ? nil : "No live node has the contents of \(files).")
    }

    private static func missingFiles(of state: State, nowMs: UInt64) -> MissingFiles {
        var found = MissingFiles(
            livingNodes: state.counted.isReturning ? nil : state.counted.livingNodes,
            totals: state.index.totals,
            fetchedPieces: state.fetchedPieces)
        // A node that catches up has not seen all records.
        if state.counted.isCaughtUp { found.completeGroups = state.index.groups }
        for id in state.index.missing {
            let sinceMs = state.index.versions[id]?.missedMs ?? 0
            let fetch = state.fetches[id]
            let isOld = sinceMs <= state.oldUntilMs
            let isLost = fetch?.failure == onNoLiveNode && fetch?.failures ?? 0 >= failuresUntilLost
            if isOld { found.old[id.group, default: 0] += 1 }
            if isOld || sinceMs + lateMs <= nowMs { found.late[id.group, default: 0] += 1 }
            if isOld, !isLost { found.completeGroups &= ~(1 << UInt128(id.group)) }
            if isLost { found.lost += 1 }
            if fetch?.failure == .diskFull { found.withoutSpace += 1 }
        }
        return found
    }
}
