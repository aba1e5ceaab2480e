import Accounts
import Cluster
import Identity
import Keyspace
import Machine
import Replication
import Safety
import Storage
import Synchronization

/// Puts the guards of the strong log into effect on all shards, before any shard merges a later
/// record. See `GuardOrder`.
extension Shard {
    /// False: not all of them are merged yet.
    mutating func mergeGuards(_ entries: [Entry], at stamp: Stamp, until endNs: UInt64) -> Bool {
        // The merge forgets whose a deleted API key was.
        if !peers.merging.hasBegunRecords {
            for entry in entries where entry.isTombstone {
                guard let name = store.recordName(of: entry) else { continue }
                let isKnown = recordRevocation(ifAPIKey: name, at: stamp)
                // After a restart, the journal may have had this deletion already. A later stamp comes
                // from a copy, and other nodes need not ever reach it.
                if name.table == ReservedTable.apiKeys, !isKnown, entry.stamp < stamp {
                    store.revocationHistory.recordUnknownAgreements(upTo: entry.stamp)
                }
            }
        }
        guard mergeRemoteEntries(entries, until: endNs) else { return false }
        for end in entries.compactMap({ endedLogins(in: $0) }) {
            guard let event = RevocationHistory.Event(end) else { continue }
            store.revocationHistory.recordAgreement(on: event, at: stamp)
        }
        sendArrivedAccountsToService()
        putGuardsIntoEffect()
        return true
    }

    /// Call once for each batch of guards, when this shard has changed their records.
    mutating func putGuardsIntoEffect() {
        // No crash may leave a later entry on the disk without these guards. One journal keeps its
        // order by itself. And shard 0 has accounts and hooks to take in, by earlier steps.
        whenCommitted(needsSync: peers.exchange.shardCount > 1) { shard, _ in
            shard.runLater(onShard: 0) { $0.applyGuardsOnAllShards() }
        }
    }

    private mutating func applyGuardsOnAllShards() {
        let step = SingleStep { $0.applyNewGuards() }
        runOnAllShards(step, for: nil) { shard, _ in shard.peers.exchange.didApplyGuardBatch() }
    }

    /// False: later messages must wait, because a guard is not in effect yet.
    mutating func passFence(_ number: UInt64, at stamp: Stamp) -> Bool {
        let applied = peers.exchange.appliedGuardBatches.load(ordering: .acquiring)
        if peers.guards.passFence(number, at: stamp, appliedBatches: applied) { return true }
        // The message `guardsApplied` ends this pause.
        peers.merging.pauseUntilResumed()
        return false
    }

    /// Call before the record is deleted. False: it is no API key that this node has.
    @discardableResult
    mutating func recordRevocation(ifAPIKey name: RecordName, at stamp: Stamp) -> Bool {
        guard name.table == ReservedTable.apiKeys, let id = Identifier(name.key.bytes),
            let key = accounts.keyRing.key(id)
        else { return false }
        store.revocationHistory.recordAgreement(on: .init(deleting: key), at: stamp)
        return true
    }

    /// A ban and a new password end the user's logins by a revocation of their own.
    private mutating func endedLogins(in entry: Entry) -> EndedLogins.End? {
        guard let name = store.recordName(of: entry), name.table == ReservedTable.logins,
            let id = Identifier(name.key.bytes), let value = store.value(of: name)
        else { return nil }
        return EndedLogins.End(id, encoded: value.bytes)
    }
}
