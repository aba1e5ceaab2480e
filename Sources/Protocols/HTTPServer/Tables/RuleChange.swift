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
    private let author: Caller
    private var ticket: UInt64 = 0
    /// A member that does not know the new rule yet would go on with eventual writes.
    private var needsAllMembers = false
    private var hasPinnedLease = false

    init(_ settings: TableSettings, of table: TableNumber, by author: Caller) {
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
        let dependsOnRules = settings.consistency != nil || settings.spread != nil
        guard shard.store.isInCluster, dependsOnRules else { return checkAndStore(on: &shard) }
        let step = { (shard: inout Shard, isCurrent: Bool) in
            if isCurrent { return self.checkAndStore(on: &shard) }
            self.finish(with: GuardFailure.noMajority.refusal, on: &shard)
        }
        if !shard.afterReadBarrier(awaitsLockedKeys: false, step) { step(&shard, false) }
    }

    /// Some changes of how the cluster writes a table need all nodes, or an empty table.
    private func checkAndStore(on shard: inout Shard) {
        let isSpread = shard.store.isSpreadByRule(of: table)
        if settings.spread == isSpread,
            shard.store.mapView == nil || shard.store.isSpread(table) == isSpread
        {
            settings.spread = nil
        }
        if let refusal = Self.refusal(of: settings, for: shard.store.tables[table]) {
            return finish(with: refusal, on: &shard)
        }
        guard shard.store.isInCluster else { return store(on: &shard) }
        let isStrong = shard.store.isStrong(table)
        let changesStrong = settings.consistency.map { ($0 == .strong) != isStrong } ?? false
        // An earlier try may have changed the rule, and got 503 because a member was away.
        needsAllMembers = changesStrong || settings.consistency == .strong
        guard changesStrong || settings.spread == false && shard.store.mapView != nil else {
            return store(on: &shard)
        }
        shard.checkConsistencyChange(of: table) { shard, refusal in
            if let refusal { return self.finish(with: refusal, on: &shard) }
            self.hasPinnedLease = true
            shard.pinLease()
            self.store(on: &shard)
        }
    }

    private static func refusal(of settings: TableSettings, for table: TableInfo) -> RequestRefusal?
    {
        let message: ErrorText
        if settings.consistency == .ordered, table.isDatabase {
            message = "Redis' databases are eventual or strong, and never ordered"
        } else if settings.consistency == .eventual, table.isOrdered {
            message = "A table that is ordered, or has held a log, never becomes eventual again"
        } else {
            return nil
        }
        return RequestRefusal(status: .conflict, message: message)
    }

    private func store(on shard: inout Shard) {
        shard.changeRules(of: table, by: author) { [settings] present in
            Self.refusal(of: settings, for: present).map { .failure($0) } ?? .success(settings)
        } then: { shard, failure in
            if self.hasPinnedLease { shard.unpinLease() }
            if let failure { return self.finish(with: failure.refusal, on: &shard) }
            guard self.settings.consistency == .eventual, !shard.store.isInCluster else {
                return self.awaitMembers(on: &shard)
            }
            self.finishUnlessOrdered(on: &shard)
        }
    }

    /// On a single node, a shard may take a first log while the rule waits for the disk. Once all shards
    /// know the rule, the table has that log's mark, or never gets it.
    private func finishUnlessOrdered(on shard: inout Shard) {
        let check = SingleStep { [table] shard in
            shard.store.catalog.refresh()
            return shard.store.isOrdered(table)
        }
        shard.runOnAllShards(check) { shard, areOrdered in
            guard areOrdered.contains(true) else { return self.finish(with: nil, on: &shard) }
            let message: ErrorText =
                "The table has just got its first log, so it is ordered. Only its other rules were changed"
            self.finish(with: RequestRefusal(status: .conflict, message: message), on: &shard)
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
                let body = shard.store.settingsJSON(of: table)
                return connection.replyJSON(format, body.bytes, on: &shard)
            }
            connection.replyError(format, refusal.status, message: refusal.message, on: &shard)
        }
    }
}
