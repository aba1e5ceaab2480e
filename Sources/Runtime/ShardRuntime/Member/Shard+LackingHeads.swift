import Cluster
import Journal
import Keyspace
import Machine
import Pools
import Storage

/// The logs whose head on this shard did not fit an agreed edit.
struct LackingHeads {
    final class Lack {
        /// The last edit that did not fit.
        var edit: Entry
        /// Another write came between the base and the edit, perhaps on all members. That can't
        /// happen to a strong log, whose head some member keeps.
        let isReplaced: Bool
        var asksLeft: Int

        init(_ edit: Entry, isReplaced: Bool) {
            self.edit = edit
            self.isReplaced = isReplaced
            asksLeft = isReplaced ? 1 : LackingHeads.asksMax
        }
    }

    /// The `key` of an edit in the strong log, and of one that a member repeats to ask for the head.
    static let editMark = Array("edit".utf8)
    static let requestMark = Array("lacks".utf8)
    static let answerMs: UInt64 = 2000
    /// No member may have the head any more, and the key must not stay blocked for ever.
    static let asksMax = 15
    /// How long, and how often, a node waits for another member to resolve a conflict.
    static let conflictWaitMs: UInt64 = 250
    static let conflictWaitsMax = 120

    var byName: [RecordName: Lack] = [:]

    var isEmpty: Bool { byName.isEmpty }

    /// A restart forgets the lacks, so it has to read their edits again.
    var holdsSyncs: Bool { byName.values.contains { !$0.isReplaced } }
}

/// The strong log carries the edits of a log's head. Rarely, a member's record is not the one that an
/// edit was made on: for example, it took a PUT of the key before it knew of the log. It then asks
/// through the strong log, and the other members propose the whole head. Until it arrives, the
/// member drafts nothing on that key, because its result would replace agreed entries.
extension Shard {
    /// Whether the key's record may not be the agreed head, because of an edit or a conflict.
    mutating func lacksHead(_ name: RecordName) -> Bool {
        peers.lackingHeads.byName[name] != nil || peers.logConflicts.contains(name)
    }

    /// Call after a record of another node was merged.
    @unsafe mutating func checkHead(after record: borrowing JournalRecord, _ entry: Entry) {
        guard let name = store.recordName(of: entry) else { return }
        let own = store.version(of: name)?.stamp ?? Stamp(rawValue: 0)
        if let lack = peers.lackingHeads.byName[name], own >= lack.edit.stamp {
            peers.lackingHeads.byName[name] = nil
        }
        if entry.key == LackingHeads.requestMark, own >= entry.stamp {
            return proposeAgain(name, if: \.isLog)
        }
        let expiresAt = record.expiresAt
        let hasExpired = expiresAt != 0 && expiresAt <= turn.wallMs
        guard entry.key == LackingHeads.editMark, own < entry.stamp, !hasExpired,
            leaseGroup(of: name).map({ hasAll(of: $0) }) ?? true
        else { return }
        if let lack = peers.lackingHeads.byName[name] { return lack.edit = entry }
        let base = record.base
        let lack = LackingHeads.Lack(
            entry, isReplaced: own > base && !store.hasStrongLogs(name.table))
        if peers.lackingHeads.isEmpty {
            log.info("log fetched from other nodes", ("table", shownName(of: name.table)))
        }
        peers.lackingHeads.byName[name] = lack
        askForHead(name, lack)
    }

    private mutating func askForHead(_ name: RecordName, _ lack: LackingHeads.Lack) {
        guard peers.lackingHeads.byName[name] === lack else { return }
        guard lack.asksLeft > 0, store.isInCluster else {
            peers.lackingHeads.byName[name] = nil
            return warnOfLostAppend(in: name.table)
        }
        let askAgain = { (shard: inout Shard) in
            shard.after(ms: LackingHeads.answerMs) { $0.askForHead(name, lack) }
        }
        let request = StrongRequest(
            run: { shard in
                var entry = lack.edit
                entry.key = LackingHeads.requestMark
                shard.currentDraft?.add(entry)
                return { shard in
                    lack.asksLeft -= 1
                    askAgain(&shard)
                }
            }, fail: { shard, _ in askAgain(&shard) })
        propose(request, bytes: lack.edit.value.count, for: .backend, on: number)
    }

    /// Sends this node's record through the strong log, with the stamp that it has.
    mutating func proposeAgain(_ name: RecordName, if isWanted: @escaping (RecordVersion) -> Bool) {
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
        propose(request, bytes: name.key.count, for: .backend, on: number)
    }

    // MARK: Conflicts with eventual writes

    /// Runs `LogConflicts.admitForMerge`, and begins to resolve a new conflict.
    mutating func admits(_ entry: Entry) -> Bool {
        guard entry.key != LackingHeads.requestMark,
            let (incoming, own) = store.versions(conflictingWith: entry)
        else { return true }
        let mayConflict = own.isLiveLog(replacedBy: incoming) || incoming.isLiveLog(replacedBy: own)
        guard mayConflict || !peers.logConflicts.isEmpty, let name = store.recordName(of: entry),
            leaseGroup(of: name).map({ hasAll(of: $0) }) ?? true
        else { return true }
        let isKnown = peers.logConflicts.contains(name)
        let isAdmitted = peers.logConflicts.admitForMerge(
            entry, version: incoming, over: own, for: name)
        if !isKnown, peers.logConflicts.contains(name) { resolveConflict(on: name) }
        return isAdmitted
    }

    private mutating func resolveConflict(
        on name: RecordName, waitsLeft: Int = LackingHeads.conflictWaitsMax
    ) {
        guard store.isInCluster else { return peers.logConflicts.remove(name) }
        let request = StrongRequest(
            [name], writes: true,
            run: { shard in
                let stamp = shard.peers.logConflicts.newestStamp(for: name)
                let isResolved = shard.draftResolution(for: name)
                return { shard in
                    let newest = shard.peers.logConflicts.newestStamp(for: name)
                    if isResolved, newest == stamp || newest == nil {
                        shard.peers.logConflicts.remove(name)
                    } else if waitsLeft == 0 {
                        shard.peers.logConflicts.remove(name)
                        shard.warnOfLostAppend(in: name.table)
                    } else {
                        shard.after(ms: LackingHeads.conflictWaitMs) {
                            $0.resolveConflict(
                                on: name, waitsLeft: waitsLeft - (isResolved ? 0 : 1))
                        }
                    }
                }
            },
            fail: { shard, failure in
                guard failure != .notHere else { return shard.peers.logConflicts.remove(name) }
                shard.after(ms: LackingHeads.conflictWaitMs) {
                    $0.resolveConflict(on: name, waitsLeft: waitsLeft)
                }
            })
        request.resolvesConflict = true
        propose(request, bytes: name.key.count, for: .backend, on: number)
    }

    /// False: another member has to resolve the conflict.
    private mutating func draftResolution(for name: RecordName) -> Bool {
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
            "append lost to another write", ("table", shownName(of: table)),
            ("hint", "don't PUT a key while it gets its first appends"))
    }

    mutating func shownName(of table: TableNumber) -> String {
        unsafe String(decoding: store.tableName(table), as: UTF8.self)
    }
}
