import Cluster
import Journal
import Keyspace
import Machine
import Replication
import Safety
import Storage

/// A shard's part in moving groups: it sweeps what has moved away, and takes the admin's commands.
extension Shard {
    /// Takes the next slice of a sweep. False: it has to be tried again.
    ///
    /// A locked record is left to the next sweep, unless its group returns. Then there is no next one,
    /// and the record may have been deleted on the other nodes. So that sweep waits for the lock.
    mutating func continueMovedGroupCleanup(
        _ request: ClusterWalk, of groups: GroupSet, upTo stamp: Stamp
    )
        -> Bool
    {
        guard store.hasJournalCapacity(changes: 1) else {
            peers.merging.pauseForJournalSpace(atMs: turn.nowMs)
            return false
        }
        // A gain begins with a sweep. Its copy could end before the shard has met an unknown table.
        if store.registry.isFull { peers.exchange.sendToThread(.outOfMemory) }
        var walk = peers.walks.position(of: request.number)
        let endNs = Clock.monotonicNs() + Peers.sliceNsMax
        var isClean = true
        var awaitedKey: UInt64?
        repeat {
            if let name = walk.leftOver.popLast() {
                guard store.isSpread(name), !store.isTooLongToReplicate(name) else { continue }
                let isLocked = hasLocks && mustWaitForLock(store.hash(of: name))
                if isLocked, isSweepOfGain(request) {
                    walk.leftOver.append(name)
                    awaitedKey = store.hash(of: name)
                    break
                }
                if isLocked || !store.removeLocalCopy(of: name, upTo: stamp) { isClean = false }
            } else if walk.isAtEnd {
                break
            } else {
                let (names, isMore) = store.scanForLeftoverRecords(in: groups, cursor: &walk.cursor)
                walk.leftOver = names
                walk.isAtEnd = !isMore
            }
        } while Clock.monotonicNs() < endNs && store.hasJournalCapacity(changes: 1)
        let isEnd = peers.walks.didFinishSlice(of: request.number, at: walk)
        // The cluster thread answers this with the request for the next slice.
        let report = ClusterExchange.ForThread.swept(
            number: request.number, isClean: isClean, isEnd: isEnd)
        if let awaitedKey {
            whenUnlocked(KeyLocks.LockSet(keys: [awaitedKey])) {
                $0.peers.exchange.sendToThread(report)
            }
        } else {
            peers.exchange.sendToThread(report)
        }
        return true
    }

    private func isSweepOfGain(_ request: ClusterWalk) -> Bool {
        guard case .sweep(let groups, _) = request.scope, let kept = store.mapView?.kept else {
            return false
        }
        return !groups.intersection(kept).isEmpty
    }

    /// The limits of memory and of tables refuse no merge, so a copy of new groups has to be stopped.
    mutating func checkMemoryForIncomingGroups() {
        guard let mapView = store.mapView, mapView.kept != mapView.served else { return }
        let lacksMemory = !store.limits.evicts && store.keyspace.freeBytes == 0
        guard lacksMemory || store.registry.isFull else { return }
        peers.exchange.sendToThread(.outOfMemory)
    }

    mutating func reportIfTableIsEmpty(_ name: [UInt8]) {
        guard let table = store.findOrAddTable(in: .shared, named: name.bytes) else {
            return
        }
        checkConsistencyChange(of: table) { shard, refusal in
            if refusal == nil { shard.peers.exchange.sendToThread(.foundEmpty(table: name)) }
        }
    }
}

extension ClusterWalk.Scope {
    /// Not for the parts of logs.
    func includes(_ record: Record, tables: borrowing Tables) -> Bool {
        guard case .copy(let groups, let withUnspread, let map) = self else { return true }
        let info = unsafe tables[record.table]
        guard unsafe record.table >= ReservedTable.count,
            let name = unsafe tables.name(of: record.table),
            unsafe map.isSpread(info.space, table: name)
        else { return withUnspread }
        return unsafe groups.has(slot: Slot.forKey(record.key.bytes, offset: info.slotOffset))
    }

    /// A part of a log whose anchor is gone may be of either kind of table.
    func includes(_ entry: Entry) -> Bool {
        guard case .copy(let groups, let withUnspread, let map) = self else { return true }
        if let group = map.group(of: entry) { return groups.has(group) }
        let slot = unsafe entry.value.withUnsafeBytes { unsafe JournalRecord(encoded: $0)?.slot }
        return withUnspread || entry.key.isEmpty && slot.map(groups.has(slot:)) == true
    }
}
