package import Cluster
import Keyspace
import Replication
import Safety
public import Storage

/// The leases that a command of RESP needs.
package struct NeededLeases {
    package var groups: GroupSet = []
    /// The lease of the tables that are not spread.
    package var needsCommon = true

    package init(groups: GroupSet = [], needsCommon: Bool = true) {
        self.groups = groups
        self.needsCommon = needsCommon
    }
}

/// Each group of the spread tables has a lease of its own. See `GroupLeases`.
extension Shard {
    /// The group whose write leader runs the writes of a key; nil: the key's table is not spread.
    @inline(never)
    mutating func leaseGroup(of key: RawSpan, in table: TableNumber) -> Int? {
        store.isSpread(table) ? store.group(of: key, in: table) : nil
    }

    /// The group whose lease covers a record; nil if its table is not spread.
    public mutating func leaseGroup(of name: RecordName) -> Int? {
        let key = name.key
        return leaseGroup(of: key.bytes, in: name.table)
    }

    /// Whether this node has every record of a group, and so may run its writes.
    func hasAllRecords(ofGroup group: Int) -> Bool {
        store.mapView.map { $0.map.hasAllRecords(of: group, on: $0.me) } ?? true
    }

    /// Whether a request waits for a lease or a draft, in one of these groups that this node no
    /// longer serves.
    mutating func hasPendingRequests(inUnserved groups: GroupSet) -> Bool {
        let groups = groups.subtracting(store.mapView?.served ?? .all)
        let queued = peers.drafts.queued
        return peers.groupWaiters.hasSteps(of: groups)
            || queued.contains {
                $0.request.names.first.flatMap { leaseGroup(of: $0) }.map(groups.has) == true
            }
    }

    // MARK: Claiming

    mutating func requestLease(ofGroup group: Int, isBlindWrite: Bool) -> LeaseStatus {
        if let block = leaseRefusal(ofGroup: group) {
            return isBlindWrite && !block.refusesAll ? .granted : .refused(block)
        }
        let hasExpired = turn.nowMs >= peers.exchange.leaseDeadlineMs(of: group)
        let (status, mustAsk) = peers.groupWaiters.request(
            group, isBlindWrite: isBlindWrite, hasExpired: hasExpired)
        if mustAsk {
            let isOpen = peers.groupWaiters.open.has(group)
            peers.exchange.sendToThread(.wantGroupLease(group, anew: isOpen))
        }
        return status
    }

    private mutating func leaseRefusal(ofGroup group: Int) -> WriteBlock? {
        guard hasAllRecords(ofGroup: group) else { return .moved }
        if let refusal = peers.leaseWaiters.refusal { return refusal }
        guard peers.groupWaiters.refused.has(group) else { return nil }
        let nodes = clusterNodes
        return 2 * nodes.count(where: \.isAlive) > nodes.count ? .noMajorityOfGroup : .noMajority
    }

    /// Requests all leases at once. Returns the worst status, and the lease that gave it.
    package mutating func requestLeases(_ leases: NeededLeases, isBlindWrite: Bool) -> (
        LeaseStatus, group: Int?
    ) {
        var worst: (LeaseStatus, group: Int?) =
            (leases.needsCommon ? requestLease(isBlindWrite: isBlindWrite) : .granted, nil)
        for group in leases.groups {
            if case .refused = worst.0 { break }
            let status = requestLease(ofGroup: group, isBlindWrite: isBlindWrite)
            if case .granted = status { continue }
            worst = (status, group)
        }
        return worst
    }

    // MARK: Resuming

    mutating func didAcquireLeases(of groups: GroupSet) {
        peers.groupWaiters.didOpen(groups)
        peers.leaseWaiters.groupLeaseDidOpen(inTurn: turn.number)
        applyNewGuards()
        commandServer?.serveBlockedClients(on: &self)
        resumeLeaseWaiters(of: groups)
    }

    mutating func setGroupWriteBlocks(slow: GroupSet, refused: GroupSet) {
        peers.groupWaiters.blocksDidChange(slow: slow, refused: refused)
        recheckGroupLeaseWaiters()
    }

    /// Call when the map or a reason to refuse writes has changed.
    mutating func recheckGroupLeaseWaiters() {
        resumeLeaseWaiters(of: GroupSet { leaseRefusal(ofGroup: $0) != nil })
        // A blind write goes on without a slow lease, and a command may belong to another node now.
        wakeConnectionsAwaitingGroupLease { connection, _ in connection.sendsCommands }
        wakeRefusedBlockedClients()
    }

    /// Each of these groups has its lease here, or a refusal.
    private mutating func resumeLeaseWaiters(of groups: GroupSet) {
        for step in peers.groupWaiters.takeSteps(of: groups) {
            let refusal = leaseRefusal(ofGroup: step.group)
            step.run(&self, refusal)
        }
        wakeConnectionsAwaitingGroupLease { _, group in groups.has(group) }
    }

    private mutating func wakeConnectionsAwaitingGroupLease(
        where mayResume: (Connection, _ group: Int) -> Bool
    ) {
        for (number, wait) in peers.connectionWaits.byConnection {
            guard case .lease(let group?) = wait, mayResume(transport.connection(number), group)
            else {
                continue
            }
            endClusterWait(ofConnection: number, wait: wait)
        }
    }
}
