import Cluster

/// Finds the place among the shards' parcels at which a backup ends. See `BackupCut`.
extension ClusterThread {
    func beginCut(ofSnapshot snapshot: UInt64, _ groups: GroupSet) {
        endCutAttempt()
        cut = BackupCut(snapshot: snapshot, groups: groups, at: nowMs)
    }

    /// Call before `advanceLease`, which passes a lease on in the turn of its arrival.
    func advanceCut() {
        guard var cut, let replica else { return }
        let served = groupLeases.map?.served(by: replica.origin) ?? []
        let here = BackupCut.Leases(
            hasCommon: lease.isHere,
            groups: GroupSet { served.has($0) && groupLeases.leaseEndMs(of: $0) != nil })
        // No transaction runs in a group that has lost most of its replicas.
        let missing = cut.collect(here, writable: served.subtracting(groupLeases.refused))
        self.cut = cut
        if missing.isEmpty {
            // A strong proposal is applied in one step, so it too lies on one side of the cut.
            flush()
            exchange.sendAll(.cut(snapshot: cut.snapshot))
        }
        if missing.isEmpty || nowMs >= cut.endMs {
            endCutAttempt()
            self.cut = nil
            return
        }
        if nowMs >= cut.attemptEndMs { endCutAttempt() }
        if missing.hasCommon { lease.want(anew: false, at: nowMs) }
        for group in missing.groups { groupLeases.want(group, anew: false, at: nowMs) }
    }

    private func endCutAttempt() {
        guard let leaving = cut?.endAttempt(at: nowMs) else { return }
        if leaving.hasCommon { giveUpLease() }
        giveUpLeases(of: leaving.groups)
    }
}
