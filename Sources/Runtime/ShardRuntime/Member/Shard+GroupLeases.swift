package import Cluster
import Keyspace
import Replication
import Safety
public import Storage

/// One shard's view of the groups' leases, and its work that waits for them.
package struct GroupWaiters {
    var open: GroupSet = []
    var asked: GroupSet = []
    var slow: GroupSet = []
    var refused: GroupSet = []
    var steps: [(group: Int, run: (inout Shard, WriteBlock?) -> Void)] = []

    /// Counts the barriers that have closed a lease. Other leases stay open meanwhile, so a barrier
    /// waits only for the transactions of earlier rounds.
    private(set) var round: UInt32 = 1
    private var transactions: [UInt32: Int] = [:]

    package mutating func beginTransaction() -> UInt32 {
        transactions[round, default: 0] += 1
        return round
    }

    package mutating func endTransaction(of round: UInt32) {
        transactions[round] = transactions[round].flatMap { $0 > 1 ? $0 - 1 : nil }
    }

    /// Returns the round that has ended.
    mutating func endRound() -> UInt32 {
        defer { round = max(1, round &+ 1) }
        return round
    }

    func hasTransactions(upTo end: UInt32) -> Bool {
        transactions.keys.contains { Int32(bitPattern: end &- $0) >= 0 }
    }
}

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
    func hasAll(of group: Int) -> Bool {
        store.mapView.map { $0.map.hasAllRecords(of: group, on: $0.me) } ?? true
    }

    /// Whether a request waits for a lease or a draft, in one of these groups that this node no
    /// longer serves.
    mutating func hasRequests(of groups: GroupSet) -> Bool {
        let groups = groups.subtracting(store.mapView?.served ?? .all)
        let requests = peers.requests
        return peers.groupWaiters.steps.contains { groups.has($0.group) }
            || requests.contains {
                $0.names.first.flatMap { leaseGroup(of: $0) }.map(groups.has) == true
            }
    }

    // MARK: Claiming

    mutating func requestLease(ofGroup group: Int, isPlain: Bool) -> LeaseWaiters.Status {
        if let block = refusal(of: group) {
            return isPlain && !block.refusesAll ? .here : .refused(block)
        }
        let isOpen = peers.groupWaiters.open.has(group)
        if isOpen, turn.nowMs < peers.exchange.leaseDeadlineMs(of: group) { return .here }
        if !peers.groupWaiters.asked.has(group) {
            peers.groupWaiters.asked.insert(group: group)
            peers.exchange.sendToThread(.wantGroupLease(group, anew: isOpen))
        }
        return isPlain && peers.groupWaiters.slow.has(group) ? .here : .waits
    }

    private mutating func refusal(of group: Int) -> WriteBlock? {
        guard hasAll(of: group) else { return .moved }
        if let refusal = peers.leaseWaiters.refusal { return refusal }
        guard peers.groupWaiters.refused.has(group) else { return nil }
        let nodes = clusterNodes
        return 2 * nodes.count(where: \.isAlive) > nodes.count ? .noMajorityOfGroup : .noMajority
    }

    /// Asks for all leases at once. Returns the worst answer, and the lease that gave it.
    package mutating func requestLeases(_ leases: NeededLeases, isPlain: Bool) -> (
        LeaseWaiters.Status, group: Int?
    ) {
        var worst: (LeaseWaiters.Status, group: Int?) =
            (leases.needsCommon ? requestLease(isPlain: isPlain) : .here, nil)
        for group in leases.groups {
            if case .refused = worst.0 { break }
            let status = requestLease(ofGroup: group, isPlain: isPlain)
            if case .here = status { continue }
            worst = (status, group)
        }
        return worst
    }

    // MARK: Resuming

    mutating func openLeases(of groups: GroupSet) {
        peers.groupWaiters.open.formUnion(groups)
        peers.leaseWaiters.openedTurn = turn.number
        takeNewRules()
        commandServer?.serveBlockedClients(on: &self)
        resumeWaiters(of: groups)
    }

    mutating func setBlocks(slow: GroupSet, refused: GroupSet) {
        peers.groupWaiters.slow = slow
        peers.groupWaiters.refused = refused
        reviewGroupWaiters()
    }

    /// Call when the map or a reason to refuse writes has changed.
    mutating func reviewGroupWaiters() {
        resumeWaiters(of: GroupSet { refusal(of: $0) != nil })
        // A plain write goes on without a slow lease, and a command may belong to another node now.
        wakeConnections { connection, _ in connection.sendsCommands }
        commandServer?.retryBlocked(peers.leaseWaiters.woken, on: &self)
        peers.leaseWaiters.woken = []
    }

    /// Each of these groups has its lease here, or a refusal.
    private mutating func resumeWaiters(of groups: GroupSet) {
        peers.groupWaiters.asked.subtract(groups)
        let steps = peers.groupWaiters.steps
        peers.groupWaiters.steps.removeAll { groups.has($0.group) }
        for step in steps where groups.has(step.group) {
            let refusal = refusal(of: step.group)
            step.run(&self, refusal)
        }
        wakeConnections { _, group in groups.has(group) }
    }

    private mutating func wakeConnections(where mayGoOn: (Connection, _ group: Int) -> Bool) {
        for (number, wait) in peers.waits {
            guard case .lease(let group?) = wait, mayGoOn(transport.connection(number), group)
            else {
                continue
            }
            endWait(of: number, wait)
        }
    }
}
