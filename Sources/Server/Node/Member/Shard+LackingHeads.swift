import Cluster
import Journal
import Keyspace
import Machine
import Pools
import Replication
import Storage

/// The logs whose head on this shard did not fit an agreed edit.
struct LackingHeads {
    final class Lack {
        /// The last edit that did not fit.
        var edit: Entry
        /// Another write came between the base and the edit, perhaps on all members.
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
    mutating func lacksHead(_ name: RecordName) -> Bool { peers.lackingHeads.byName[name] != nil }

    /// Call after a record of another node was merged.
    @unsafe mutating func checkHead(after record: borrowing JournalRecord, _ entry: Entry) {
        guard let table = unsafe store.table(record.space, record.table.bytes) else { return }
        let name = unsafe RecordName(table: table, key: Array(record.key))
        let own = unsafe store.lastVersion(of: name)?.stamp ?? Stamp(rawValue: 0)
        if let lack = peers.lackingHeads.byName[name], own >= lack.edit.stamp {
            peers.lackingHeads.byName[name] = nil
        }
        if entry.key == LackingHeads.requestMark, own >= entry.stamp { return proposeHead(name) }
        let expiresAt = record.expiresAt
        let hasExpired = expiresAt != 0 && expiresAt <= turn.wallMs
        guard entry.key == LackingHeads.editMark, own < entry.stamp, !hasExpired,
            leaseGroup(of: name).map({ hasAll(of: $0) }) ?? true
        else { return }
        if let lack = peers.lackingHeads.byName[name] { return lack.edit = entry }
        let lack = LackingHeads.Lack(entry, isReplaced: own > record.base)
        if peers.lackingHeads.isEmpty {
            log.info("log fetched from other nodes", ("table", shownName(of: table)))
        }
        peers.lackingHeads.byName[name] = lack
        askForHead(name, lack)
    }

    private mutating func askForHead(_ name: RecordName, _ lack: LackingHeads.Lack) {
        guard peers.lackingHeads.byName[name] === lack else { return }
        guard lack.asksLeft > 0, store.isInCluster else {
            peers.lackingHeads.byName[name] = nil
            return log.warn(
                "append lost to another write", ("table", shownName(of: name.table)),
                ("hint", "don't PUT a key while it gets its first appends"))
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

    private mutating func proposeHead(_ name: RecordName) {
        let request = StrongRequest(
            [name],
            run: { shard in
                if unsafe shard.store.lastVersion(of: name)?.kind == .log,
                    let head = shard.store.entry(of: name)
                {
                    shard.currentDraft?.add(head)
                }
                return { _ in }
            }, fail: { _, _ in })
        propose(request, bytes: name.key.count, for: .backend, on: number)
    }

    private mutating func shownName(of table: TableNumber) -> String {
        unsafe String(decoding: store.tableName(table), as: UTF8.self)
    }
}
