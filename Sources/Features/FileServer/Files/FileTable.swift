import Cluster
import Files
import Keyspace
import Replication
import ShardRuntime
import Storage

/// The table `files`, and its ties to the node's `FileStore`.
enum FileTable {
    /// Starts the store if there are files. A node without any has neither the table nor the threads.
    static func startStoreIfFilesExist(on shard: inout Shard) {
        guard !shard.fileStore.hasStarted, !shard.isLoading else { return }
        if shard.fileStore.hasDirectory || shard.store.table(Tables.filesName, adding: false) != nil
        {
            _ = openTable(on: &shard)
        }
    }

    /// The map or the living members have changed.
    static func updateReplicas(on shard: inout Shard) {
        if shard.fileStore.hasStarted { shard.fileStore.apply(shard.store.mapView) }
    }

    /// The table `files`; nil: the node has too many tables.
    static func openTable(on shard: inout Shard) -> TableNumber? {
        guard let table = shard.store.table(Tables.filesName, adding: true) else { return nil }
        let files = shard.fileStore
        guard !files.hasStarted else { return table }
        let sync = shard.inbox.makeCallback { (shard, reply: @escaping @Sendable (Bool) -> Void) in
            shard.runOnAllShards(JournalSync()) { _, results in reply(!results.contains(false)) }
        }
        if files.start(
            source: ClusterFileSource(port: shard.filePort), isInCluster: shard.store.isInCluster,
            sync: sync)
        {
            files.apply(shard.store.mapView)
            shard.runOnAllShards(FileScan(walk: PrefixWalk(table))) { _, _ in
                files.markRecordsLoaded()
            }
        }
        return table
    }
}

extension FileStore {
    fileprivate func apply(_ mapView: MapView?) {
        let replicas = mapView?.map.groups.map {
            Array($0.roles.filter { $0.value != .leaves }.keys)
        }
        applyPlacement(
            map: mapView?.map.number, keeping: (mapView?.kept ?? .all).rawValue,
            replicas: replicas ?? [])
    }
}

private struct ClusterFileSource: FileSource {
    let port: FilePort

    var nodes: [UInt8: String] { port.nodes }
    var isCaughtUp: Bool { port.isCaughtUp }
    var isReturning: Bool { port.isReturning }

    func report(_ shortfall: MissingFiles) {
        let counts = FileCounts(
            reachable: shortfall.livingNodes, whole: GroupSet(rawValue: shortfall.completeGroups),
            old: shortfall.old, late: shortfall.late
        )
        port.report(
            counts, totals: shortfall.totals, lacksSpace: shortfall.withoutSpace > 0,
            fetchedPieces: shortfall.fetchedPieces)
    }

    func fetchPiece(of id: VersionID, at offset: Int, from node: String) -> FetchedPiece {
        switch port.request("\(id) \(offset)", from: node) {
        case .bytes(let bytes): .bytes(bytes)
        case .refused: .absent
        case .unanswered: .unanswered
        }
    }
}

/// Notifies the store of one shard's records, and from then on of their changes.
private struct FileScan: ShardJob {
    var walk: PrefixWalk

    mutating func step(on shard: inout Shard) -> JobStep<Bool> {
        guard !shard.isLoading else { return .waits }
        let files = shard.fileStore
        let report = { (record: RecordCopy) in
            files.applyRecordChange(
                key: record.key, value: record.json, origin: record.stamp.origin)
        }
        shard.store.watchFiles(in: walk.table, report)
        walk.copyRecords(in: &shard.store, steps: 128).forEach(report)
        return walk.isAtEnd ? .done(true) : .more
    }
}

/// Waits until no crash can undo a shard's changes so far. False: its disk has not confirmed them.
private struct JournalSync: ShardJob {
    private var goal: (position: CommitPosition, endMs: UInt64)?

    mutating func step(on shard: inout Shard) -> JobStep<Bool> {
        let (position, endMs) = goal ?? (shard.store.keyspace.position, shard.turn.nowMs + 10_000)
        goal = (position, endMs)
        guard shard.store.hasJournal, shard.turn.nowMs < endMs else { return .done(false) }
        shard.store.requestSync(upTo: position)
        let isCommitted = position <= shard.store.transactions.committed
        return isCommitted && shard.store.isSynced(upTo: position) ? .done(true) : .waits
    }
}
