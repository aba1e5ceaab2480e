import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// `GET /{t}/count` and `DELETE /{t}/keys`: every shard goes through its own records with the prefix.
/// For a spread table, the shards of one replica of each group do.
enum PrefixRoutes {
    private static var missingPrefix: ErrorText {
        "Say which keys to delete with ?prefix=P: an empty prefix is the whole table"
    }

    /// Addresses are cheap, so clients without a token must leave some slots to those with one.
    private static func anonymousRequestsMax(on shard: borrowing Shard) -> Int {
        shard.settings.capacities.prefixRequests / 4 * 3
    }

    @inline(never)
    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        path: TablePath, on shard: inout Shard
    ) {
        let deletes = request.method == .delete
        // Read before the token is checked, so that no revocation falls between the two.
        let revocationsSeen = shard.accounts.authenticator.revocationCursor
        let credential = Authorization.credential(connection, request, token: nil, on: &shard)
        let caller = credential.caller(atMs: shard.turn.wallMs)
        if deletes, !caller.isSignedIn {
            return connection.replyError(
                format, .unauthorized, message: Authorization.tokenRefusal(request, on: &shard),
                on: &shard)
        }
        guard let consistency = request.consistency else {
            return connection.replyError(format, .badRequest, message: .badConsistency, on: &shard)
        }
        // The query is decoded into the memory that has the table's name.
        let table = shard.store.table(path.table, adding: false)
        let name =
            table == nil && shard.mayTableExistElsewhere(path.table) ? Array(path.table) : nil
        let query: ListQuery
        switch ListQuery.parse(request.queryItems, in: request.span, scratch: shard.requestScratch)
        {
        case .malformed(let message):
            return connection.replyError(
                format, .badRequest, message: ErrorText(message), on: &shard)
        case .query(let parsed): query = parsed
        }
        if let table,
            let (status, reason) = TableRoutes.accessRefusal(
                forPrefix: query.prefix, in: table, caller: caller, deletes: deletes, on: &shard)
        {
            let topic = shard.store.displayText(in: table, key: Array(query.prefix), isKey: false)
            return connection.replyError(
                format, status,
                message: caller.isSignedIn
                    ? ErrorText(reason).addingTopic(topic)
                    : Authorization.tokenRefusal(request, on: &shard), on: &shard)
        }
        if deletes, !query.hasPrefix {
            return connection.replyError(format, .badRequest, message: missingPrefix, on: &shard)
        }
        let isOrdered =
            shard.store.isInCluster && table.map { shard.store.consistency(of: $0) } == .ordered
        if deletes, let refusal = deletionRefusal(in: table, requested: consistency, on: &shard) {
            return unsafe connection.replyOutcome(format, refusal, on: &shard)
        }
        let address = shard.clientAddress(of: request, on: connection)
        let tenant = Tenant(caller, network: address.network)
        guard
            caller.isSignedIn || shard.mail.prefixRequests.count < anonymousRequestsMax(on: shard),
            let slot = shard.replySlots.reserve(for: .request),
            shard.mail.prefixRequests.tryAcquire(1, for: tenant)
        else {
            return connection.replyError(format, .serviceUnavailable, message: .tooBusy, on: &shard)
        }
        // Later requests of the connection must see the result.
        let token: ReplyFormat = isOrdered ? [.withToken, .committed] : .withToken
        let ticket = shard.enqueuePendingReply(
            connection, format: shard.store.isInCluster && deletes ? format.union(token) : format,
            in: slot, pauses: true)
        let finish = { (shard: inout Shard, result: Result<PrefixResult, GatherFailure>) in
            shard.mail.prefixRequests.release(1, from: tenant)
            replyPrefixResult(PrefixResult(result), deletes: deletes, ticket: ticket, on: &shard)
        }
        let author = shard.author(of: caller)
        let prefix = Array(query.prefix)
        let hasToken = request.value(of: .xNeedletailToken) != nil
        // A deletion in an ordered table has to find every key that a majority has agreed on.
        let freshness = Listings.requiredFreshness(
            of: table, consistency: !deletes ? consistency : isOrdered ? .strong : .eventual,
            hasToken: hasToken, on: &shard)
        let run = { (shard: inout Shard, table: TableNumber) in
            let walk = PrefixWalk(table, prefix: prefix)
            guard deletes else {
                let client = (shard: shard.shardIndex, ticket: ticket, checkedMs: shard.turn.nowMs)
                let job = PrefixCount(walk: walk, credential: credential, client: client)
                return shard.gather(job, in: table, having: freshness, then: finish)
            }
            let job = PrefixDeletion(
                walk, credential, by: author, endsSeen: revocationsSeen,
                needsSync: consistency == .strong)
            shard.gather(job, in: table, having: freshness, then: finish)
        }
        if let table { return run(&shard, table) }
        guard let name else { return finish(&shard, .success(PrefixResult(count: 0))) }
        findTable(
            named: name, prefix: prefix, for: caller, deletes: deletes, having: freshness,
            on: &shard, run: run, finish: finish)
    }

    private static func deletionRefusal(
        in table: TableNumber?, requested: TableConsistency, on shard: inout Shard
    ) -> Outcome? {
        let isStrong =
            table.map { shard.store.consistency(of: $0) } != .ordered
            && shard.needsConsensus(table: table, requested: requested, isRead: false)
        return isStrong ? PrefixDeletion.notInStrongTable : shard.writeRefusal
    }

    /// Asks the replicas for a table that this node does not know, and runs the request if they have it.
    private static func findTable(
        named name: [UInt8], prefix: [UInt8], for caller: Caller, deletes: Bool,
        having freshness: Freshness, on shard: inout Shard,
        run: @escaping (inout Shard, TableNumber) -> Void,
        finish: @escaping (inout Shard, Result<PrefixResult, GatherFailure>) -> Void
    ) {
        shard.findTableOnReplicas(name, having: freshness) { shard, result in
            guard case .success(let table?) = result else {
                return finish(&shard, result.map { _ in PrefixResult(count: 0) })
            }
            let refusal = TableRoutes.accessRefusal(
                forPrefix: prefix.bytes, in: table, caller: caller, deletes: deletes, on: &shard)
            guard let (status, reason) = refusal else { return run(&shard, table) }
            unsafe finish(&shard, .success(PrefixResult(.error(status, reason))))
        }
    }

    private static func replyPrefixResult(
        _ result: PrefixResult, deletes: Bool, ticket: UInt64, on shard: inout Shard
    ) {
        let (name, count) = (deletes ? "deleted" : "count", result.count)
        let refusal = deletes && count == 0 ? shard.refusalOfBlindDeletion : nil
        let failure = result.failure ?? refusal.flatMap { unsafe PrefixResult($0).failure }
        shard.deliverReplyInOrder(ticket) { shard, connection, format in
            guard let (status, message) = failure else {
                return connection.replyText(
                    format, status: .ok, text: LongText(Array("{\"\(name)\":\(count)}".utf8)),
                    on: &shard)
            }
            let warning = deletes ? " (some of the records may have been deleted)" : ""
            connection.replyError(format, status, message: ErrorText(message + warning), on: &shard)
        }
    }
}
