import Cluster
import Journal
import Keyspace
import Machine
import Pools
import Replication
import Storage

/// The strong log carries the edits of a log's head. After damage, a member's record may not be the
/// one that an edit was made on. It then asks through the strong log, and the other members propose
/// the whole head. Until it arrives, the member drafts nothing on that key, because its result would
/// replace committed entries.
extension Shard {
    /// Call after a record of another node was merged.
    @unsafe mutating func updateMissingLogHeads(after record: borrowing JournalRecord, entry: Entry)
    {
        guard let name = store.recordName(of: entry) else { return }
        let own = store.stamp(of: name) ?? Stamp(rawValue: 0)
        peers.missingHeads.didMerge(name, ownStamp: own)
        guard entry.stamp.replaces(own) else {
            if entry.key == MissingHeads.requestMark { reproposeRecord(name) }
            return
        }
        let expiresAt = record.expiresAt
        let hasExpired = expiresAt != 0 && expiresAt <= turn.wallMs
        guard entry.key == MissingHeads.editMark, !hasExpired,
            leaseGroup(of: name).map({ hasAllRecords(ofGroup: $0) }) ?? true
        else { return }
        if peers.missingHeads.isEmpty {
            log.info("log fetched from other nodes", ("table", displayName(of: name.table)))
        }
        if let search = peers.missingHeads.editDidNotMatch(entry, of: name) { advance(search) }
    }

    private mutating func advance(_ search: MissingHeads.Search) {
        let isInCluster = store.isInCluster
        switch peers.missingHeads.advance(search, isInCluster: isInCluster) {
        case .stop: break
        case .request: requestLogHead(for: search)
        // Only the head that is lost could say how many entries it had.
        case .reportLoss: store.reportLostEntries(1, of: search.name, cause: .lostHead)
        }
    }

    private mutating func requestLogHead(for search: MissingHeads.Search) {
        let requestAgain = { (shard: inout Shard) in
            shard.after(ms: MissingHeads.replyTimeoutMs) { $0.advance(search) }
        }
        let request = StrongRequest(
            run: { shard in
                shard.currentDraft?.add([search.request])
                return { shard in
                    // A member that is away may be the one that has the head.
                    shard.queryPeers(.strongLogOnAll) { shard, result in
                        if result != nil { search.allMembersDidReadRequest() }
                        requestAgain(&shard)
                    }
                }
            }, fail: { shard, _ in requestAgain(&shard) })
        proposeStrongRequest(request, bytes: search.edit.value.count, for: .backend, on: shardIndex)
    }

    /// Sends this node's record through the strong log, with the stamp that it has.
    mutating func reproposeRecord(_ name: RecordName) {
        let request = StrongRequest(
            [name],
            run: { shard in
                if let entry = shard.store.replicationEntry(of: name) {
                    shard.currentDraft?.add([entry])
                }
                return { _ in }
            }, fail: { _, _ in })
        proposeStrongRequest(request, bytes: name.key.count, for: .backend, on: shardIndex)
    }

    mutating func displayName(of table: TableNumber) -> String {
        String(decoding: store.name(of: table), as: UTF8.self)
    }
}
