import Cluster
import Keyspace
import Machine
import Replication
import Safety
import Storage
import Synchronization

/// Lets a copy from another node replace this shard's agreed records. `CopyCoverage` has the rule.
extension Shard {
    mutating func rememberCopiedKeys(of entries: [Entry]) {
        let comparison = peers.walks.comparisonWithCopy()
        for entry in entries where !entry.isTombstone {
            if let name = store.recordName(of: entry) { comparison.remember(name, in: &store) }
        }
        let bytes = entries.reduce(0) { $0 + $1.value.count }
        peers.exchange.backlog.mergingBytes.subtract(bytes, ordering: .relaxed)
    }

    /// Drops the API keys and hooks that the copy lacks, as guards of this stamp. False: that is not
    /// finished yet.
    mutating func dropGuards(missingFrom copy: CopyCoverage, at stamp: Stamp, until endNs: UInt64)
        -> Bool
    {
        guard dropRecords(missingFrom: copy, asGuardsAt: stamp, until: endNs) else { return false }
        putGuardsIntoEffect()
        return true
    }

    /// Drops the agreed records that the copy lacks: the guards if there is a `guardStamp`, and
    /// otherwise all others. False: that is not finished yet.
    mutating func dropRecords(
        missingFrom copy: CopyCoverage, asGuardsAt guardStamp: Stamp? = nil, until endNs: UInt64
    ) -> Bool {
        let comparison = peers.walks.comparisonWithCopy()
        repeat {
            switch comparison.nextStep(in: &store, of: copy, onlyGuards: guardStamp != nil) {
            case .scanned: break
            case .examine(let name):
                guard store.hasJournalCapacity(changes: 1) else {
                    peers.merging.pauseForJournalSpace(atMs: turn.nowMs)
                    return false
                }
                let isDeleted = wasDeleted(name, accordingTo: copy)
                if isDeleted {
                    if let guardStamp { recordRevocation(ifAPIKey: name, at: guardStamp) }
                    dropRecordOnceUnlocked(name)
                }
                comparison.didExamine(isDropped: isDeleted)
            case .done(let count):
                if count > 0 { log.info("missed deletions applied", ("records", count)) }
                return true
            }
        } while Clock.monotonicNs() < endNs
        return false
    }

    private mutating func dropRecordOnceUnlocked(_ name: RecordName) {
        guard let key = blockingKey(of: name) else { return dropRecord(name) }
        let stamp = store.stamp(of: name)
        let drop = { (shard: inout Shard) in
            // The copy knows nothing of a version that the lock's holder has written.
            if shard.store.stamp(of: name) == stamp { shard.dropRecord(name) }
        }
        park(.step(Callback(drop)), behind: key)
    }

    /// Whether the source must have had this record, which its copy lacks.
    private mutating func wasDeleted(_ name: RecordName, accordingTo copy: CopyCoverage) -> Bool {
        let agreement = store.agreement(on: name)
        guard agreement != .eventual,
            let entry = store.replicationEntry(of: name, withValue: false),
            !entry.isTombstone
        else { return false }
        var group = copy.map?.group(of: entry)
        if name.table == ReservedTable.logs, entry.key.isEmpty, copy.map != nil {
            // Without its anchor, a part may belong to a spread table.
            group = store.group(of: name.key.bytes, in: name.table)
        }
        guard copy.includes(group: group),
            copy.includes(writeAt: entry.stamp, isDrafted: agreement == .drafted)
        else { return false }
        return !store.isTooLongToReplicate(name)
    }
}
