import Cluster
import Journal
import Keyspace
import Machine
import Replication
package import Storage

extension Shard {
    package mutating func startReplicaAudit() { peers.exchange.sendToThread(.audit) }

    /// Not API keys and hooks: one that most replicas lack was probably deleted.
    private static let keptInternalTables = [
        ReservedTable.settings, ReservedTable.accounts, ReservedTable.logins, ReservedTable.logs,
    ]

    /// Applies the verdict of an audit. A record that a committed write has made was acknowledged,
    /// so it yields only to a newer one. Otherwise the other replicas get it back.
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
        unsafe entry.value.withUnsafeBytes { bytes in
            guard var record = unsafe JournalRecord(encoded: bytes),
                let table = unsafe store.findOrAddTable(in: record.space, named: record.table.bytes)
            else { return }
            let key = unsafe Key(table, record.key, hasher: store.keyspace.hasher)
            // The next audit finds what has to wait.
            guard unsafe store.keyspace.recordOrTombstone(for: key)?.stamp ?? seen == seen,
                !hasLocks || !mustWaitForLock(key.hash),
                store.hasJournalCapacity(changes: 2, valueBytes: bytes.count)
            else { return }
            guard drops else {
                let outranks = seen >= record.stamp || seen.replaces(record.stamp)
                return unsafe mergeRemoteRecord(record, replacing: outranks ? seen : nil)
            }
            // An eviction leaves no tombstone. This one must not reach the other nodes.
            record.kind = .evicted
            unsafe mergeRemoteRecord(record, isRepair: true)
            if let name = store.recordName(of: entry) {
                applyInternalRecord(name, value: nil, at: seen)
            }
        }
    }

    /// For tests of the audit: changes the last byte of a value on this node alone, or drops it.
    package mutating func corruptRecordForTest(_ name: RecordName, drops: Bool) {
        guard var entry = store.replicationEntry(of: name) else { return }
        if !drops { entry.value[entry.value.count - 1] ^= 1 }
        repairRecord(entry, seen: entry.stamp, drops: drops)
    }
}
