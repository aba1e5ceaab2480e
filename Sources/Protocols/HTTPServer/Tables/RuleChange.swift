import HTTPAPI
import Keyspace
import Replication
import Safety
import ShardRuntime
import Storage
import Wire

/// `PUT /{t}`: the admin changes a table's rules. They take effect, and the admin gets a reply, when
/// they are safe. After an error of the disk they may hold all the same.
final class RuleChange {
    private var settings: TableSettings
    private let table: TableNumber
    private let author: Author
    private var ticket: UInt64 = 0
    /// A member that does not know the new rule yet would go on with eventual writes.
    private var needsAllMembers = false
    private var hasPinnedLease = false

    init(_ settings: TableSettings, of table: TableNumber, by author: Author) {
        self.settings = settings
        self.table = table
        self.author = author
    }

    func begin(for connection: Connection, format: ReplyFormat, on shard: inout Shard) {
        // Later requests of the connection must not overtake the change, or miss its effect.
        guard
            let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format, pauses: true)
        else { return }
        self.ticket = ticket
        let dependsOnRules =
            settings.consistency != nil || settings.logs != nil || settings.spread != nil
        guard shard.store.isInCluster, dependsOnRules else { return checkAndStore(on: &shard) }
        let step = { (shard: inout Shard, isCurrent: Bool) in
            if isCurrent { return self.checkAndStore(on: &shard) }
            self.finish(with: GuardFailure.noMajority.refusal, on: &shard)
        }
        if !shard.afterReadBarrier(step) { step(&shard, false) }
    }

    /// Some changes of how the cluster writes a table need all nodes, or an empty table.
    private func checkAndStore(on shard: inout Shard) {
        let isSpread = shard.store.isSpreadByRule(of: table)
        if settings.spread == isSpread,
            shard.store.mapView == nil || shard.store.isSpread(table) == isSpread
        {
            settings.spread = nil
        }
        guard shard.store.isInCluster else { return store(on: &shard) }
        let changesLogs = settings.logs.map { $0 != shard.store.logConsistency(of: table) } ?? false
        if changesLogs, !shard.clusterNodes.allSatisfy(\.isAlive) {
            return finish(with: Shard.needsAllNodes, on: &shard)
        }
        let isStrong = shard.store.isStrong(table)
        let changesConsistency = settings.consistency.map { ($0 == .strong) != isStrong } ?? false
        // An earlier try may have changed the rule, and got 503 because a member was away.
        needsAllMembers = changesConsistency || changesLogs || settings.consistency == .strong
        guard changesConsistency || settings.spread == false && shard.store.mapView != nil else {
            return store(on: &shard)
        }
        shard.checkConsistencyChange(of: table) { shard, refusal in
            if let refusal { return self.finish(with: refusal, on: &shard) }
            self.hasPinnedLease = true
            shard.pinLease()
            self.store(on: &shard)
        }
    }

    private func store(on shard: inout Shard) {
        let name = RecordName(table: ReservedTable.settings, key: shard.store.name(of: table))
        shard.changeGuard(name, by: author, usesReserve: true) { [settings, table] shard, stored in
            shard.store.updateTables()
            var info = shard.store.tables[table]
            let inherited = shard.store.tables.inherited
            // The record may have changes that are not safe yet, and so not in effect.
            stored.value.flatMap(TableSettingsBody.readStored)?.apply(
                to: &info, inherited: inherited)
            settings.apply(to: &info, inherited: inherited)
            let value = [UInt8](capacity: TableSettingsBody.rulesBytesMax) {
                TableSettingsBody.writeStored(info, into: &$0)
            }
            return (.put(value), ())
        } then: { shard, result in
            if self.hasPinnedLease { shard.unpinLease() }
            if case .failure(let failure) = result {
                return self.finish(with: failure.refusal, on: &shard)
            }
            guard self.settings.logs != nil else { return self.awaitMembers(on: &shard) }
            // The admin's next change must not overlap this one. If it restored the former rule, a
            // shard that has seen neither change would seem to have seen both.
            shard.afterLogRulesChange { self.awaitMembers(on: &$0) }
        }
    }

    private func awaitMembers(on shard: inout Shard) {
        guard needsAllMembers else { return awaitMap(on: &shard) }
        confirm(.strongLogOnAll, on: &shard) { self.awaitMap(on: &$0) }
    }

    private func awaitMap(on shard: inout Shard) {
        guard shard.store.mapView != nil, let spread = settings.spread else {
            return finish(with: nil, on: &shard)
        }
        confirm(.spread(table: shard.store.name(of: table), spread), on: &shard) {
            self.finish(with: nil, on: &$0)
        }
    }

    private func confirm(
        _ subject: PeerQuery.Subject, on shard: inout Shard, then: @escaping (inout Shard) -> Void
    ) {
        shard.queryPeers(subject) { shard, result in
            if result != nil { return then(&shard) }
            self.finish(with: GuardFailure.unconfirmed.refusal, on: &shard)
        }
    }

    private func finish(with refusal: RequestRefusal?, on shard: inout Shard) {
        shard.deliverReplyInOrder(ticket) { [table] shard, connection, format in
            guard let refusal else {
                return TableRoutes.replySettings(
                    connection, format: format, table: table, on: &shard)
            }
            connection.replyError(format, refusal.status, message: refusal.message, on: &shard)
        }
    }
}
