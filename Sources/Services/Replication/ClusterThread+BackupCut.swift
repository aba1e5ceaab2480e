import Cluster

/// Finds the position among the shards' messages at which a backup ends. See `BackupCut`.
extension ClusterThread {
    func beginBackupCut(ofSnapshot snapshot: UInt64, groups: GroupSet) {
        endBackupCutAttempt()
        cut = BackupCut(snapshot: snapshot, groups: groups, at: nowMs)
    }

    /// Call before `advanceLease`, which hands a lease over in the turn of its arrival.
    func advanceBackupCut() {
        guard var cut, let replica else { return }
        let served = groupLeases.map?.groups(servedBy: replica.origin) ?? []
        let here = BackupCut.Leases(
            hasCommon: lease.isHere,
            groups: GroupSet { served.has($0) && groupLeases.leaseEndMs(of: $0) != nil })
        // No transaction runs in a group that has lost most of its replicas.
        let missing = cut.findMissingLeases(
            held: here, writable: served.subtracting(groupLeases.refused))
        self.cut = cut
        if missing.isEmpty {
            // A strong proposal is applied in one step, so it too lies on one side of the cut.
            flushToShards()
            exchange.sendToAllShards(.cut(snapshot: cut.snapshot))
        }
        if missing.isEmpty || nowMs >= cut.endMs {
            endBackupCutAttempt()
            self.cut = nil
            return
        }
        if nowMs >= cut.attemptEndMs { endBackupCutAttempt() }
        if missing.hasCommon { lease.request(anew: false, at: nowMs) }
        for group in missing.groups {
            groupLeases.requestLease(ofGroup: group, anew: false, at: nowMs)
        }
    }

    private func endBackupCutAttempt() {
        guard let leaving = cut?.endAttempt(at: nowMs) else { return }
        if leaving.hasCommon { releaseLease() }
        releaseLeases(of: leaving.groups)
    }
}
