import Cluster
import Journal
import Keyspace
import Machine
import Replication
package import Storage

extension Shard {
    package mutating func beginAudit() { peers.exchange.sendToThread(.audit) }

    /// Takes the verdict of an audit. A record that an agreed write has made was acknowledged, so it
    /// yields only to a newer one. Otherwise the other replicas get it back.
    mutating func mendUnlessAgreed(_ entry: Entry, seen: Stamp, drops: Bool) {
        guard drops || entry.stamp < seen, let name = store.recordName(of: entry),
            let own = store.version(of: name), own.stamp == seen,
            store.isStrong(name.table) || (own.isLog && store.hasStrongLogs(name.table))
        else { return mend(entry, seen: seen, drops: drops) }
        log.warn(
            "agreed record kept", ("table", shownName(of: name.table)),
            ("hint", "most replicas lacked it, and get it from this node: check their disks"))
        proposeAgain(name) { _ in true }
    }

    /// Replaces or drops a record that an audit found to differ, unless it was written since.
    private mutating func mend(_ entry: Entry, seen: Stamp, drops: Bool) {
        unsafe entry.value.withUnsafeBytes { bytes in
            guard var record = unsafe JournalRecord(encoded: bytes),
                let table = unsafe store.findOrAddTable(in: record.space, named: record.table.bytes)
            else { return }
            let key = unsafe Key(table, record.key, hasher: store.keyspace.hasher)
            // The next audit finds what has to wait.
            guard unsafe store.keyspace.recordOrTombstone(for: key)?.stamp ?? seen == seen,
                !hasLocks || !mustWait(key.hash),
                store.hasJournalCapacity(changes: 2, valueBytes: bytes.count)
            else { return }
            guard drops else {
                if seen >= record.stamp { unsafe store.keyspace.dropEvicted(key, upTo: seen) }
                return unsafe merge(record)
            }
            // An eviction leaves no tombstone. This one must not reach the other nodes.
            record.kind = .evicted
            store.pendingChanges.isReplicating = false
            unsafe merge(record)
            store.pendingChanges.isReplicating = true
        }
    }

    /// For tests of the audit: changes the last byte of a value on this node alone, or drops it.
    package mutating func damage(_ name: RecordName, drops: Bool) {
        guard var entry = store.replicationEntry(of: name) else { return }
        if !drops { entry.value[entry.value.count - 1] ^= 1 }
        mend(entry, seen: entry.stamp, drops: drops)
    }
}
