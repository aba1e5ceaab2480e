import Cluster
import Journal
import Keyspace
import Machine
import Pools
import Replication
import Storage

/// The logs whose head on this shard did not match a committed edit.
struct MissingHeads {
    final class MissingHead {
        /// The last edit that did not match.
        var edit: Entry
        var requestsLeft = MissingHeads.requestsMax

        init(_ edit: Entry) { self.edit = edit }
    }

    /// The `key` of an edit in the strong log, and of one that a member repeats to ask for the head.
    static let editMark = Array("edit".utf8)
    static let requestMark = Array("lacks".utf8)
    static let replyTimeoutMs: UInt64 = 2000
    /// If every member has read so many requests, none has the head any more.
    static let requestsMax = 15

    var byName: [RecordName: MissingHead] = [:]

    var isEmpty: Bool { byName.isEmpty }

    func contains(_ name: RecordName) -> Bool { byName[name] != nil }
}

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
        if let missing = peers.missingHeads.byName[name], !missing.edit.stamp.replaces(own) {
            peers.missingHeads.byName[name] = nil
        }
        guard entry.stamp.replaces(own) else {
            if entry.key == MissingHeads.requestMark { reproposeRecord(name) }
            return
        }
        let expiresAt = record.expiresAt
        let hasExpired = expiresAt != 0 && expiresAt <= turn.wallMs
        guard entry.key == MissingHeads.editMark, !hasExpired,
            leaseGroup(of: name).map({ hasAllRecords(ofGroup: $0) }) ?? true
        else { return }
        if let missing = peers.missingHeads.byName[name] { return missing.edit = entry }
        let missing = MissingHeads.MissingHead(entry)
        if peers.missingHeads.isEmpty {
            log.info("log fetched from other nodes", ("table", displayName(of: name.table)))
        }
        peers.missingHeads.byName[name] = missing
        requestLogHead(name, missing: missing)
    }

    private mutating func requestLogHead(_ name: RecordName, missing: MissingHeads.MissingHead) {
        guard peers.missingHeads.byName[name] === missing else { return }
        guard missing.requestsLeft > 0, store.isInCluster else {
            peers.missingHeads.byName[name] = nil
            // Only the head that is lost could say how many entries it had.
            return store.reportLostEntries(1, of: name, cause: .lostHead)
        }
        let requestAgain = { (shard: inout Shard) in
            shard.after(ms: MissingHeads.replyTimeoutMs) {
                $0.requestLogHead(name, missing: missing)
            }
        }
        let request = StrongRequest(
            run: { shard in
                var entry = missing.edit
                entry.key = MissingHeads.requestMark
                shard.currentDraft?.add(entry)
                return { shard in
                    // A member that is away may be the one that has the head.
                    shard.queryPeers(.strongLogOnAll) { shard, result in
                        if result != nil { missing.requestsLeft -= 1 }
                        requestAgain(&shard)
                    }
                }
            }, fail: { shard, _ in requestAgain(&shard) })
        proposeStrongRequest(
            request, bytes: missing.edit.value.count, for: .backend, on: shardIndex)
    }

    /// Sends this node's record through the strong log, with the stamp that it has.
    mutating func reproposeRecord(_ name: RecordName) {
        let request = StrongRequest(
            [name],
            run: { shard in
                if let entry = shard.store.replicationEntry(of: name) {
                    shard.currentDraft?.add(entry)
                }
                return { _ in }
            }, fail: { _, _ in })
        proposeStrongRequest(request, bytes: name.key.count, for: .backend, on: shardIndex)
    }

    mutating func displayName(of table: TableNumber) -> String {
        String(decoding: store.name(of: table), as: UTF8.self)
    }
}
