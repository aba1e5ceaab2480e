import Keyspace
import Machine
import Options
import Synchronization

/// A shard while the files of earlier runs are read, and the moment when it takes over their
/// records. Until then it replies that the node is loading.
extension Shard {
    /// Also while a node that has joined a cluster waits for the first copy of its records.
    var isLoading: Bool { unsafe store.keeper == nil || store.peers.isNew }

    /// Takes over this shard's loaded records and its log, once those of all shards are loaded.
    ///
    /// Called each turn, and again when another shard sends work: that shard may have seen the end
    /// of loading a moment earlier.
    mutating func takeLoaded() {
        guard unsafe store.keeper == nil, store.durability.isLoaded else { return }
        let place = unsafe store.durability.loaded(number)
        let loaded = unsafe place.move()
        unsafe place.deallocate()
        store.keyspace = loaded.keyspace
        if let desk = unsafe accounts.desk {
            for account in loaded.accounts { unsafe desk.pointee.adopt(account) }
        }
        if store.durability.policy == .always { store.commitPoint.waitForDisk(until: .max) }
        // Everything that was read is durable: it was synced before this run began.
        store.commitPoint.synced(0, store.keyspace.clock.last)
        let kept = UnsafeMutablePointer<LogKeeper>.allocate(capacity: 1)
        unsafe kept.initialize(
            to: LogKeeper(
                loaded.writer, disk: store.durability.disk, policy: store.durability.policy,
                workers: store.durability.workers, waker: state.pointee.wakers[number]))
        unsafe store.keeper = unsafe kept
        store.registry.update(&store.tables)
        noteStrongTables()
        for table in ReservedTable.count..<TableNumber(store.tables.count)
        where store.tables[table].space != .shared {
            store.ownSpaceKeys += store.keyspace.count(of: table)
        }
        snapshots.nextMs = turn.nowMs + store.durability.snapshotEveryMs
        // This number belongs to an earlier run's snapshot. The shard must not take part in it.
        unsafe snapshots.walk.number = store.durability.signals.pointee.number.load(
            ordering: .relaxed)
        measureKeyspace()
        store.durability.countTakenOver()
        if !isLoading { resumeAwaitingStreams() }
    }

    /// Writes and closes the log. This is the last step before the shard's thread ends.
    mutating func finishLog() {
        guard let keeper = unsafe store.keeper else { return }
        if let end = unsafe keeper.pointee.finish(at: turn.nowMs) {
            store.durability.snapshotter?.finished(number, end)
        }
        unsafe keeper.deinitialize(count: 1)
        unsafe keeper.deallocate()
        unsafe self.store.keeper = nil
    }
}
