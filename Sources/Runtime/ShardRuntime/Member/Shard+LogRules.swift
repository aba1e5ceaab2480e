public import Keyspace
import Machine
import Options
import Replication
import Storage
import Synchronization

/// Which logs a shard treats as strong, and whether the other members are known to do the same.
struct LogRules {
    /// See `Store.digestOfLogRules`. nil: the shard has not loaded its rules yet.
    var digest: [UInt8]?
    var changeCount = 0
    /// The writes that wait for the end of a change; nil: there is no change.
    var waiting: [(inout Shard) -> Void]?
}

/// Logs change between eventual and strong with a table's rule, with `--minority-writes`, and when
/// `Membership.keepsLogsStrong` changes. The members learn of that at different times, and an append
/// of one kind would replace a concurrent one of the other kind. So a shard holds its writes to logs
/// until all members have changed, and it has all that they wrote before.
extension Shard {
    /// Call when anything that decides about strong logs may have changed.
    @inline(never)
    mutating func updateStrongLogRules() {
        guard store.journal != nil else { return }
        let options = nodeState.options
        let keepsLogsStrong = peers.exchange.keepsLogsStrong.load(ordering: .relaxed)
        store.usesConsensusForLogs = store.isInCluster && keepsLogsStrong
        store.acceptsMinorityWrites = options.current.minorityWrites
        store.updateStrongTables(evicts: options.evicts)
        // A new member has no rules before its first copy, and writes nothing.
        guard !peers.isNew else { return }
        let digest = store.digestOfLogRules()
        guard digest != peers.logRules.digest else { return }
        let isRestart = peers.logRules.digest == nil && !peers.exchange.startsNew
        peers.logRules.digest = digest
        peers.logRules.changeCount += 1
        guard !isRestart, store.isInCluster else {
            peers.exchange.setLogRulesDigest(digest, of: shardIndex)
            return endLogRulesChange()
        }
        beginLogRulesChange(to: digest)
    }

    private mutating func beginLogRulesChange(to digest: [UInt8]) {
        if peers.logRules.waiting == nil { peers.logRules.waiting = [] }
        let change = peers.logRules.changeCount
        afterPendingLogWrites { shard in
            guard change == shard.peers.logRules.changeCount else { return }
            shard.peers.exchange.setLogRulesDigest(digest, of: shard.shardIndex)
            shard.queryPeers(.logRules(digest)) { shard, result in
                guard change == shard.peers.logRules.changeCount else { return }
                if result == nil {
                    shard.log.warn(
                        "rule logs is not confirmed by all nodes",
                        ("hint", "appends that a silent or older node takes meanwhile may be lost"))
                }
                shard.endLogRulesChange()
            }
        }
    }

    /// Waits for the strong writes under the former rules.
    private mutating func afterPendingLogWrites(_ step: @escaping (inout Shard) -> Void) {
        guard peers.requests.contains(where: { $0.role != .plain }) else { return step(&self) }
        scheduleRetry { $0.afterPendingLogWrites(step) }
    }

    private mutating func endLogRulesChange() {
        for step in peers.logRules.waiting.take() ?? [] { step(&self) }
    }

    /// The shard's copy of the tables can get a new rule in the middle of a turn. The change must
    /// then begin before a write runs by that rule.
    mutating func beginLogRulesChangeIfNeeded() {
        if store.registry.generation != store.registryGeneration { updateStrongLogRules() }
    }

    /// Whether an eventual write to a log of this table has to wait for the end of a change.
    public mutating func mustWaitForLogRulesChange(in table: TableNumber) -> Bool {
        store.ensureTableIsKnown(table)
        beginLogRulesChangeIfNeeded()
        guard peers.logRules.waiting != nil else { return false }
        // The logs of such a database were never strong.
        return !(store.tables[table].isDatabase && store.tables[table].logs == .inherited)
    }

    mutating func mustWaitForLogRulesChange(_ work: TableWork) -> Bool {
        unsafe work.writesLog && mustWaitForLogRulesChange(in: work.table)
    }

    /// While a write to a log waited for the lease, the log may have become strong and then eventual
    /// again. The write would replace the strong appends that are still under way.
    mutating func refusalAfterLeaseWait(in table: TableNumber) -> Outcome? {
        guard mustWaitForLogRulesChange(in: table), !store.hasStrongLogs(table) else { return nil }
        return Self.outcome(of: .logRuleChanged)
    }

    /// Whether the request would write a log by consensus, although this shard has the rule
    /// `eventual` for it. Its result would replace the appends of the write leader.
    mutating func contradictsLogRules(_ request: StrongRequest) -> Bool {
        guard request.writes, !request.names.isEmpty else { return false }
        return !request.names.contains { store.hasStrongLogs($0.table) || store.isStrong($0.table) }
    }

    /// Calls `step` at once, unless the rules are changing.
    public mutating func afterLogRulesChange(_ step: @escaping (inout Shard) -> Void) {
        beginLogRulesChangeIfNeeded()
        guard peers.logRules.waiting != nil else { return step(&self) }
        peers.logRules.waiting?.append(step)
    }

    /// Pauses a connection during a change. `then` gets it, unless it has closed.
    package mutating func pauseForLogRulesChange(
        _ connection: Connection, then: @escaping (inout Shard, Connection?) -> Void
    ) {
        peers.leaseWaiters.lastWait += 1
        let index = connection.number
        let wait = ClusterWait.logRules(wait: peers.leaseWaiters.lastWait)
        pauseForCluster(connection, until: wait)
        afterLogRulesChange { shard in
            let connection = shard.endClusterWait(ofConnection: index, wait: wait)
            then(&shard, connection)
        }
    }
}
