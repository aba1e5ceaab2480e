import Cluster
import Journal
import Keyspace
import Machine
import Pools
import Storage

/// The logs whose head on this shard did not match a committed edit.
struct MissingHeads {
    final class MissingHead {
        /// The last edit that did not match.
        var edit: Entry
        /// Another write came between the base and the edit, perhaps on all members. That can't
        /// happen to a strong log, whose head some member keeps.
        let isReplaced: Bool
        var requestsLeft: Int

        init(_ edit: Entry, isReplaced: Bool) {
            self.edit = edit
            self.isReplaced = isReplaced
            requestsLeft = isReplaced ? 1 : MissingHeads.requestsMax
        }
    }

    /// The `key` of an edit in the strong log, and of one that a member repeats to ask for the head.
    static let editMark = Array("edit".utf8)
    static let requestMark = Array("lacks".utf8)
    static let replyTimeoutMs: UInt64 = 2000
    /// No member may have the head any more, and the key must not stay blocked for ever.
    static let requestsMax = 15
    /// How long, and how often, a node waits for another member to resolve a conflict.
    static let conflictWaitMs: UInt64 = 250
    static let conflictWaitsMax = 120

    var byName: [RecordName: MissingHead] = [:]

    var isEmpty: Bool { byName.isEmpty }

    /// A restart forgets which heads are missing, so it has to read their edits again.
    var blocksSyncs: Bool { byName.values.contains { !$0.isReplaced } }
}

/// The strong log carries the edits of a log's head. Rarely, a member's record is not the one that an
/// edit was made on: for example, it took a PUT of the key before it knew of the log. It then asks
/// through the strong log, and the other members propose the whole head. Until it arrives, the
/// member drafts nothing on that key, because its result would replace committed entries.
extension Shard {
    /// Whether the key's record may not be the committed head, because of an edit or a conflict.
    mutating func isLogHeadMissing(_ name: RecordName) -> Bool {
        peers.missingHeads.byName[name] != nil || peers.logConflicts.contains(name)
    }

    /// Call after a record of another node was merged.
    @unsafe mutating func updateMissingLogHeads(after record: borrowing JournalRecord, entry: Entry)
    {
        guard let name = store.recordName(of: entry) else { return }
        let own = store.version(of: name)?.stamp ?? Stamp(rawValue: 0)
        if let missing = peers.missingHeads.byName[name], own >= missing.edit.stamp {
            peers.missingHeads.byName[name] = nil
        }
        if entry.key == MissingHeads.requestMark, own >= entry.stamp {
            return reproposeRecord(name, if: \.isLog)
        }
        let expiresAt = record.expiresAt
        let hasExpired = expiresAt != 0 && expiresAt <= turn.wallMs
        guard entry.key == MissingHeads.editMark, own < entry.stamp, !hasExpired,
            leaseGroup(of: name).map({ hasAllRecords(ofGroup: $0) }) ?? true
        else { return }
        if let missing = peers.missingHeads.byName[name] { return missing.edit = entry }
        let base = record.base
        let missing = MissingHeads.MissingHead(
            entry, isReplaced: own > base && !store.hasStrongLogs(name.table))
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
            return warnOfLostAppend(in: name.table)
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
                    missing.requestsLeft -= 1
                    requestAgain(&shard)
                }
            }, fail: { shard, _ in requestAgain(&shard) })
        proposeStrongRequest(
            request, bytes: missing.edit.value.count, for: .backend, on: shardIndex)
    }

    /// Sends this node's record through the strong log, with the stamp that it has.
    mutating func reproposeRecord(
        _ name: RecordName, if isWanted: @escaping (RecordVersion) -> Bool
    ) {
        let request = StrongRequest(
            [name],
            run: { shard in
                if shard.store.version(of: name).map(isWanted) == true,
                    let entry = shard.store.replicationEntry(of: name)
                {
                    shard.currentDraft?.add(entry)
                }
                return { _ in }
            }, fail: { _, _ in })
        proposeStrongRequest(request, bytes: name.key.count, for: .backend, on: shardIndex)
    }

    // MARK: Conflicts with eventual writes

    /// Runs `LogConflicts.admitForMerge`, and begins to resolve a new conflict.
    mutating func admitsRemoteEntry(_ entry: Entry) -> Bool {
        guard entry.key != MissingHeads.requestMark,
            let (incoming, own) = store.versions(conflictingWith: entry)
        else { return true }
        let mayConflict = own.isLiveLog(replacedBy: incoming) || incoming.isLiveLog(replacedBy: own)
        guard mayConflict || !peers.logConflicts.isEmpty, let name = store.recordName(of: entry),
            leaseGroup(of: name).map({ hasAllRecords(ofGroup: $0) }) ?? true
        else { return true }
        let isKnown = peers.logConflicts.contains(name)
        let isAdmitted = peers.logConflicts.admitForMerge(
            entry, version: incoming, over: own, for: name)
        if !isKnown, peers.logConflicts.contains(name) { resolveLogConflict(on: name) }
        return isAdmitted
    }

    private mutating func resolveLogConflict(
        on name: RecordName, waitsLeft: Int = MissingHeads.conflictWaitsMax
    ) {
        guard store.isInCluster else { return peers.logConflicts.remove(name) }
        let request = StrongRequest(
            [name], writes: true,
            run: { shard in
                let stamp = shard.peers.logConflicts.newestStamp(for: name)
                let isResolved = shard.draftConflictResolution(for: name)
                return { shard in
                    let newest = shard.peers.logConflicts.newestStamp(for: name)
                    if isResolved, newest == stamp || newest == nil {
                        shard.peers.logConflicts.remove(name)
                    } else if waitsLeft == 0 {
                        shard.peers.logConflicts.remove(name)
                        shard.warnOfLostAppend(in: name.table)
                    } else {
                        shard.after(ms: MissingHeads.conflictWaitMs) {
                            $0.resolveLogConflict(
                                on: name, waitsLeft: waitsLeft - (isResolved ? 0 : 1))
                        }
                    }
                }
            },
            fail: { shard, failure in
                guard failure != .notHere else { return shard.peers.logConflicts.remove(name) }
                shard.after(ms: MissingHeads.conflictWaitMs) {
                    $0.resolveLogConflict(on: name, waitsLeft: waitsLeft)
                }
            })
        request.resolvesConflict = true
        proposeStrongRequest(request, bytes: name.key.count, for: .backend, on: shardIndex)
    }

    /// False: another member has to resolve the conflict.
    private mutating func draftConflictResolution(for name: RecordName) -> Bool {
        let head: Entry?
        let stamp: Stamp
        // A node that returns may merge a write before the rule that has made it right.
        let own = store.hasStrongLogs(name.table) ? store.version(of: name) : nil
        switch peers.logConflicts.resolution(for: name, own: own) {
        case .nothing: return true
        case .wait: return false
        case .write(let write):
            currentDraft?.add(write)
            return true
        case .ownHead(let writeStamp):
            (head, stamp) = (store.replicationEntry(of: name), writeStamp)
        case .head(let lost, let writeStamp): (head, stamp) = (lost, writeStamp)
        }
        store.keyspace.advanceClock(to: stamp)
        if let renewed = head?.restamped(store.keyspace.stampBeforeFutureChanges(at: turn.wallMs)) {
            currentDraft?.add(renewed)
        }
        return true
    }

    private mutating func warnOfLostAppend(in table: TableNumber) {
        log.warn(
            "append lost to another write", ("table", displayName(of: table)),
            ("hint", "don't PUT a key while it gets its first appends"))
    }

    mutating func displayName(of table: TableNumber) -> String {
        unsafe String(decoding: store.tableName(table), as: UTF8.self)
    }
}
