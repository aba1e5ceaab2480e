import Accounts
import HookDelivery
import Keyspace
import Machine
import Safety
public import Storage

/// A shard while the files of earlier runs are read, and the moment when it takes over their
/// records. Until then it replies that the node is loading.
extension Shard {
    /// Also while a node that has joined a cluster waits for the first copy of its records.
    @inlinable public var isLoading: Bool { !store.hasJournal || peers.status.isNew }

    /// Takes over this shard's loaded records and its journal, once those of all shards are loaded.
    ///
    /// Called each turn, and again when another shard sends work: that shard may have seen the end
    /// of loading a moment earlier.
    mutating func installLoadedRecords() {
        guard !store.hasJournal, store.durability.isLoaded else { return }
        let loaded = nodeState.loaded.withLock { $0[shardIndex] }.take()
        if let service = accounts.service {
            let hasDatabase = accounts.database != nil
            unsafe service.unsafeValue.addLoadedAccounts(
                loaded.accounts, areFromDatabase: hasDatabase)
        }
        store.takeOverLoadedData(
            loaded.keyspace, loaded.writer, waker: nodeState.wakers[shardIndex],
            evicts: nodeState.options.evicts)
        updateTableConsistency()
        store.loadPresenceMarkers()
        reportUnfinishedRestore()
        updateKeyspaceMetrics()
        store.durability.markShardReady()
        if store.keyspace.recordCount(of: ReservedTable.hooks) > 0 || hooks.isInUse {
            hooks.wakeService()
        }
        if !isLoading { didFinishLoading() }
        notifyObservers(of: .recordsArrived)
    }

    /// Call when `isLoading` has become false.
    mutating func didFinishLoading() {
        // A credential that was shown meanwhile may have been checked before its account was known.
        accounts.authenticator.clearCaches()
        streamServer.handle(.loaded, on: &self)
    }
}
