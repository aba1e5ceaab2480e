import Cluster
import Journal
import Keyspace
import Machine
import Replication
package import Storage

extension Shard {
    package mutating func startReplicaAudit() { peers.exchange.sendToThread(.audit) }

    /// Not API keys and hooks. If most replicas lack one, it may have been deleted before a recovery
    /// or an upgrade, and to give access back is worse than to lose it.
    private static let keptInternalTables = [
        ReservedTable.settings, ReservedTable.accounts, ReservedTable.logins, ReservedTable.logs,
    ]

    /// Applies the verdict of an audit. No number of replicas outvotes a record that a committed
    /// write has made: it yields only to a newer one, and otherwise the other replicas get it back.
    /// Had it been deleted, the strong log or a copy would have told this node.
    mutating func repairRecordUnlessCommitted(_ entry: Entry, seen: Stamp, drops: Bool) {
        guard drops || seen.replaces(entry.stamp), let name = store.recordName(of: entry),
            store.stamp(of: name) == seen, wasCommitted(name)
        else { return repairRecord(entry, seen: seen, drops: drops) }
        log.warn(
            "agreed record kept", ("table", displayName(of: name.table)),
            ("hint", "most replicas lacked it, and get it from this node: check their disks"))
        reproposeRecord(name)
    }

    private mutating func wasCommitted(_ name: RecordName) -> Bool {
        if Self.keptInternalTables.contains(name.table) || store.isStrong(name.table) {
            return true
        }
        return unsafe store.lastVersion(of: name).map { unsafe store.isAgreed($0) } == true
    }

    /// Replaces or drops a record that an audit found to differ, unless it was written since.
    private mutating func repairRecord(_ entry: Entry, seen: Stamp, drops: Bool) {
        // The next audit finds what has to wait.
        guard let name = store.recordName(of: entry), store.stamp(of: name) ?? seen == seen,
            !hasLocks || !mustWaitForLock(store.hash(of: name)),
            store.hasJournalCapacity(changes: 2, valueBytes: entry.value.count)
        else { return }
        guard !drops else { return dropRecord(name) }
        unsafe entry.value.withUnsafeBytes { bytes in
            guard let record = unsafe JournalRecord(encoded: bytes) else { return }
            let outranks = seen >= record.stamp || seen.replaces(record.stamp)
            unsafe mergeRemoteRecord(record, into: name.table, replacing: outranks ? seen : nil)
        }
    }

    /// Removes a record from this node alone. It leaves no tombstone, which could reach the others.
    mutating func dropRecord(_ name: RecordName) {
        guard let stamp = store.stamp(of: name) else { return }
        store.dropForRepair(name, upTo: stamp)
        applyInternalRecord(name, value: nil, at: stamp)
    }

    /// For tests of the audit: changes the last byte of a value on this node alone, or drops it.
    package mutating func corruptRecordForTest(_ name: RecordName, drops: Bool) {
        guard var entry = store.replicationEntry(of: name) else { return }
        if !drops { entry.value[entry.value.count - 1] ^= 1 }
        repairRecord(entry, seen: entry.stamp, drops: drops)
    }
}
