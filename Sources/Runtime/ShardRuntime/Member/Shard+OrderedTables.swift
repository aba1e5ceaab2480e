package import HTTPAPI
package import Keyspace
import Replication
import Safety
import Storage
import Wire

/// Makes tables ordered. The mark is one of a table's rules, and so a guard: each node has it before
/// any record that is agreed under it. See docs/internals/decisions/0065.
extension Shard {
    /// Changes a table's stored rules by what `decide` returns for the present ones. See
    /// `changeGuard`.
    package mutating func changeRules(
        of table: TableNumber, by author: Caller?,
        decide: @escaping (TableInfo) -> Result<TableSettings, RequestRefusal>,
        then: @escaping (inout Shard, GuardFailure?) -> Void
    ) {
        let name = RecordName(table: ReservedTable.settings, key: store.name(of: table))
        changeGuard(name, by: author, usesReserve: author != nil) {
            (shard, stored) -> (GuardUpdate, RequestRefusal?) in
            shard.store.catalog.refresh()
            var info = shard.store.tables[table]
            let inherited = shard.store.tables.inherited
            // The record may have changes that are not safe yet, and so not in effect.
            stored.value.flatMap(TableSettingsBody.readStored)?.apply(
                to: &info, inherited: inherited)
            switch decide(info) {
            case .failure(let refusal): return (.keep, refusal)
            case .success(let change): change.apply(to: &info, inherited: inherited)
            }
            let value = [UInt8](capacity: TableSettingsBody.rulesBytesMax) {
                TableSettingsBody.writeStored(info, into: &$0)
            }
            return (author == nil && value == stored.value ? .keep : .put(value), nil)
        } then: { shard, result in
            switch result {
            case .success(let refusal): then(&shard, refusal.map(GuardFailure.refused))
            case .failure(let failure): then(&shard, failure)
            }
        }
    }

    /// Call when the tables' rules have changed, or whether the node is in a cluster.
    @inline(never)
    mutating func updateTableConsistency() {
        guard store.hasJournal else { return }
        store.updateStrongTables(evicts: nodeState.options.evicts)
        storeOrderedMarks()
        settleTablesInAdvance()
    }

    /// A table's first write on this node may come when another has just died. `settleTable` would
    /// then wait until that one counts as dead.
    private mutating func settleTablesInAdvance() {
        guard store.isInCluster, !isLoading, !peers.orderedTables.isSettlingInAdvance else {
            return
        }
        let tables = (0..<TableNumber(store.tables.count)).filter {
            store.tables[$0].isOrdered && !peers.orderedTables.isSettled($0)
        }
        guard !tables.isEmpty else { return }
        peers.orderedTables.beginSettlingInAdvance()
        queryPeers(.writesBeforeLog) { shard, result in
            if result != nil { shard.peers.orderedTables.didSettle(tables) }
            shard.after(ms: 100) { shard in
                shard.peers.orderedTables.endSettlingInAdvance()
                shard.settleTablesInAdvance()
            }
        }
    }

    /// Stores the marks that `Store.markOrdered` has set, one after the other.
    private mutating func storeOrderedMarks() {
        guard !isLoading, !peers.orderedTables.isStoringMark,
            let table = store.registry.takeUnstoredMark()
        else { return }
        peers.orderedTables.beginStoringMark()
        storeOrderedMark(of: table)
    }

    private mutating func storeOrderedMark(of table: TableNumber) {
        changeRules(of: table, by: nil) { _ in
            .success(.firstLog)
        } then: { shard, failure in
            guard failure == nil else {
                return shard.after(ms: 1000) { $0.storeOrderedMark(of: table) }
            }
            shard.peers.orderedTables.didStoreMark()
            shard.storeOrderedMarks()
        }
    }

    // MARK: Requests that have to wait

    /// Call before a draft, when the shard has the rules at the end of the strong log.
    mutating func holdRequestsOfWaitingTables() {
        var steps: [TableNumber: Callback<(inout Shard) -> Void>] = [:]
        for queued in peers.drafts.queued {
            guard let table = queued.request.names.first?.table, steps[table] == nil,
                let step = stepBefore(queued.request, in: table, untilMs: queued.deadlineMs)
            else { continue }
            steps[table] = Callback(step)
        }
        guard !steps.isEmpty else { return }
        peers.drafts.holdRequests(of: steps.keys)
        for step in steps.values { runLater(onShard: shardIndex) { step.invoke(&$0) } }
    }

    /// What has to happen before a request can be drafted. It ends with `releaseRequests`.
    private mutating func stepBefore(
        _ request: StrongRequest, in table: TableNumber, untilMs: UInt64
    ) -> ((inout Shard) -> Void)? {
        guard request.writes else { return nil }
        if store.consistency(of: table) == .ordered {
            guard !peers.orderedTables.isSettled(table) else { return nil }
            return { $0.settleTable(table, untilMs: untilMs) }
        }
        guard let name = request.newLog, let author = request.author,
            store.refusalOfNewLog(in: table) == .notOrdered, mayWrite(name, as: author)
        else { return nil }
        // The draft refuses a log at a key that holds a value, unless it deletes that first.
        guard
            unsafe request.mayDeleteFirst || store.isStrong(table)
                || store.record(named: name) == nil
        else { return nil }
        return { $0.orderTable(table, for: author, untilMs: untilMs) }
    }

    private mutating func mayWrite(_ name: RecordName, as author: Caller) -> Bool {
        let key = name.key
        let access = store.writeAccess(to: name.table, for: author)
        return unsafe access.writableOwners(at: key.bytes) != .nothing
    }

    /// A draft that lacks a plain write from the table's eventual time would replace it on all nodes.
    private mutating func settleTable(_ table: TableNumber, untilMs: UInt64) {
        afterPlainWrites(untilMs: untilMs) { shard, refusal in
            if refusal == nil { shard.peers.orderedTables.didSettle([table]) }
            shard.releaseRequests(of: table) { _ in refusal.map { .refused($0) } }
        }
    }

    /// Calls `then` once this node has what the others wrote before they had its present rules.
    private mutating func afterPlainWrites(
        untilMs: UInt64, then: @escaping (inout Shard, RequestRefusal?) -> Void
    ) {
        guard store.isInCluster, turn.nowMs < untilMs else {
            let message: ErrorText =
                "The node is catching up with its cluster, so nothing was changed: try again"
            return then(&self, RequestRefusal(status: .serviceUnavailable, message: message))
        }
        queryPeers(.writesBeforeLog) { shard, result in
            guard result == nil else { return then(&shard, nil) }
            shard.after(ms: 10) { $0.afterPlainWrites(untilMs: untilMs, then: then) }
        }
    }

    /// Ordering makes all writes to a table wait for a majority, for good. A user may do that only to
    /// a table that has no values.
    private mutating func orderTable(_ table: TableNumber, for caller: Caller, untilMs: UInt64) {
        let finish = { (shard: inout Shard, failure: GuardFailure?) in
            shard.releaseRequests(of: table) { request in
                guard let failure, request.newLog != nil,
                    request.author?.principal == caller.principal
                else { return nil }
                if case .refused(let refusal) = failure { return .refused(refusal) }
                return .noMajority
            }
        }
        let storeMark = { (shard: inout Shard, hasValues: Bool) in
            shard.changeRules(
                of: table, by: nil, decide: { Self.firstLog(in: $0, hasValues: hasValues) },
                then: finish)
        }
        if caller.isPrivileged || caller.isTrusted || store.isStrong(table) {
            return storeMark(&self, false)
        }
        afterPlainWrites(untilMs: untilMs) { shard, refusal in
            if let refusal { return finish(&shard, .refused(refusal)) }
            shard.findAnyRecord(in: table) { shard, result in
                switch result {
                case .success(let hasValues): storeMark(&shard, hasValues)
                case .failure(let refusal): finish(&shard, .refused(refusal))
                }
            }
        }
    }

    private static func firstLog(in table: TableInfo, hasValues: Bool) -> Result<
        TableSettings, RequestRefusal
    > {
        guard !table.isOrdered, hasValues || table.consistency == .eventual else {
            return .success(.firstLog)
        }
        let message = table.consistency == .eventual ? logInEventualTable : logAmongValues
        return .failure(RequestRefusal(status: .conflict, message: ErrorText(message)))
    }

    /// Queues the table's requests again, except those for which `failure` gives one.
    private mutating func releaseRequests(
        of table: TableNumber, failure: (StrongRequest) -> StrongRequest.Failure? = { _ in nil }
    ) {
        for request in peers.drafts.releaseRequests(of: table) {
            if let failure = failure(request) {
                request.fail(&self, failure)
            } else {
                enqueueStrongRequest(request)
            }
        }
    }

    // MARK: Errors

    static var logInEventualTable: StaticString {
        "The table has the rule \"consistency\":\"eventual\", so it takes no log: use another table, or make it ordered"
    }

    private static var logAmongValues: StaticString {
        "The table holds values, so a user can't give it its first log: use another table, or let the admin set its rule \"consistency\":\"ordered\". All its writes then need a majority, for good"
    }

    /// The reply to the deletion of something that this node lacks, while it may have missed it.
    public var refusalOfBlindDeletion: Outcome? {
        guard clusterRefusal != nil else { return nil }
        var outcome = Outcome.error(
            .serviceUnavailable,
            "The node is not ready, and may not have heard of this key, so nothing was changed: try again"
        )
        outcome.extras.retryAfterS = 1
        return outcome
    }
}
