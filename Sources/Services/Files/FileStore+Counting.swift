import Machine

/// What a node lacks of the files that it must have.
///
/// New uploads are always on their way, so a move or a removal waits only for the *old* files: those
/// that were missing when the map or the living nodes last changed.
public struct Shortfall: Sendable {
    /// The other living nodes; nil: records are still to come, so the counts may be too low.
    public var heard: Set<UInt8>?
    /// A bit for each kept group that lacks no old file which a living node may have.
    public var whole: UInt128 = 0
    /// By group: the missing files that are old, and those that are old or overdue.
    public var old: [Int: Int] = [:]
    public var late: [Int: Int] = [:]
    /// How many missing files no living node has, and how many find no room on the disk.
    public var lost = 0
    public var withoutRoom = 0
    /// By group: all files, wherever their bytes are.
    public var totals: [Int] = []
    /// Grows while fetches make progress.
    public var fetchedPieces: UInt64 = 0
}

extension FileStore {
    /// When one of these changes, all files that are missing at that moment become old.
    struct ClusterConditions: Equatable {
        var map: UInt64 = 0
        var heard: Set<UInt8> = []
        var isCaughtUp = false
        var isReturning = false
    }

    /// A member confirms a record within this time too.
    private static let lateMs: UInt64 = 3000
    /// One failure may be that of a busy node.
    private static let failuresUntilLost = 3

    /// On the indexer. It visits every missing file, so unless it `isDue` it counts only after a change.
    func countMissing(isDue: Bool) {
        guard let source = locked({ $0.waiting == nil ? $0.source : nil }) else { return }
        let heard = Set(source.nodes.keys)
        let isCaughtUp = source.isCaughtUp
        let isReturning = source.isReturning
        let nowMs = Clock.monotonicMs()
        let shortfall: Shortfall? = locked { state in
            let present = ClusterConditions(
                map: state.map, heard: heard, isCaughtUp: isCaughtUp, isReturning: isReturning)
            guard isDue || present != state.counted else { return nil }
            if !heard.isSubset(of: state.counted.heard) {
                // A node that has returned may have what no other one had.
                for (id, fetch) in state.fetches where fetch.retryMs != nil {
                    state.fetches[id] = Fetch(retryMs: nowMs, progress: nil)
                }
            }
            if present != state.counted {
                state.counted = present
                state.oldUntilMs = nowMs
            }
            return Self.shortfall(of: state, nowMs: nowMs)
        }
        guard let shortfall else { return }
        source.report(shortfall)
        let files = "\(shortfall.lost) file\(shortfall.lost == 1 ? "" : "s")"
        problems.raiseOrClear(
            .filesLost, shortfall.lost == 0 ? nil : "No live node has the contents of \(files).")
    }

    private static func shortfall(of state: State, nowMs: UInt64) -> Shortfall {
        var found = Shortfall(
            heard: state.counted.isReturning ? nil : state.counted.heard,
            totals: state.index.totals,
            fetchedPieces: state.fetchedPieces)
        // A node that catches up has not seen all records.
        if state.counted.isCaughtUp { found.whole = state.index.groups }
        for id in state.index.missing {
            let sinceMs = state.index.versions[id]?.missedMs ?? 0
            let fetch = state.fetches[id]
            let isOld = sinceMs <= state.oldUntilMs
            let isLost = fetch?.failure == nowhere && fetch?.failures ?? 0 >= failuresUntilLost
            if isOld { found.old[id.group, default: 0] += 1 }
            if isOld || sinceMs + lateMs <= nowMs { found.late[id.group, default: 0] += 1 }
            if isOld, !isLost { found.whole &= ~(1 << UInt128(id.group)) }
            if isLost { found.lost += 1 }
            if fetch?.failure == .diskFull { found.withoutRoom += 1 }
        }
        return found
    }
}
