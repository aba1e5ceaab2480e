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
struct PrefixRequest {
    private let deletes: Bool
    private let prefix: [UInt8]
    private let credential: Credential
    private let caller: Caller
    private let freshness: Freshness
    private let needsSync: Bool
    private let tenant: Tenant
    private let ticket: UInt64

    @inline(never)
    static func serve(
        _ request: borrowing Request, at path: TablePath, to connection: Connection,
        format: ReplyFormat, on shard: inout Shard
    ) throws(RequestRefusal) {
        let deletes = request.method == .delete
        let credential = Authorization.credential(connection, request, accessToken: nil, on: &shard)
        let caller = credential.caller(atMs: shard.turn.wallMs)
        if deletes, !caller.isSignedIn {
            throw shard.accounts.unauthorized(request, in: shard.turn)
        }
        let consistency = try request.requireConsistency()
        // The query is decoded into the memory that has the table's name.
        let table = shard.store.table(path.table, adding: false)
        let name =
            table == nil && shard.mayTableExistElsewhere(path.table) ? Array(path.table) : nil
        let query: ListQuery
        switch ListQuery.parse(request.queryItems, in: request.span, scratch: shard.requestScratch)
        {
        case .malformed(let message): throw .badRequest(ErrorText(message))
        case .query(let parsed): query = parsed
        }
        if let table,
            let (status, reason) = shard.store.accessRefusal(
                forPrefix: query.prefix, in: table, caller: caller, deletes: deletes)
        {
            let topic = shard.store.displayText(in: table, key: Array(query.prefix), isKey: false)
            guard caller.isSignedIn else {
                throw shard.accounts.unauthorized(request, in: shard.turn)
            }
            throw RequestRefusal(status: status, message: ErrorText(reason).addingTopic(topic))
        }
        if deletes, !query.hasPrefix {
            throw .badRequest(
                "Say which keys to delete with ?prefix=P: an empty prefix is the whole table")
        }
        let hasOrderedRule = table.map { shard.store.consistency(of: $0) } == .ordered
        let isOrdered = shard.store.isInCluster && hasOrderedRule
        if deletes {
            let isStrong =
                !hasOrderedRule
                && shard.needsConsensus(table: table, requested: consistency, isRead: false)
            if let refusal = isStrong ? PrefixDeletion.notInStrongTable : shard.writeRefusal {
                return unsafe connection.replyOutcome(format, refusal, on: &shard)
            }
        }
        let address = shard.clientAddress(of: request, on: connection)
        let tenant = Tenant(caller, network: address.network)
        // Addresses are cheap, so clients without a token must leave some slots to those with one.
        let anonymousMax = shard.settings.capacities.prefixRequests / 4 * 3
        guard caller.isSignedIn || shard.mail.prefixRequests.count < anonymousMax,
            let slot = shard.replySlots.reserve(for: .request),
            shard.mail.prefixRequests.tryAcquire(1, for: tenant)
        else { throw .tooBusy }
        // Later requests of the connection must see the result.
        let token: ReplyFormat = isOrdered ? [.withToken, .committed] : .withToken
        let ticket = shard.enqueuePendingReply(
            connection, format: shard.store.isInCluster && deletes ? format.union(token) : format,
            in: slot, pauses: true)
        shard.allowAnyTime(forReply: ticket)
        // A deletion in an ordered table has to find every key that a majority has agreed on.
        let freshness = Freshness(
            toRead: table, consistency: !deletes ? consistency : isOrdered ? .strong : .eventual,
            hasToken: request.value(of: .xNeedletailToken) != nil, on: &shard)
        let pending = PrefixRequest(
            deletes: deletes, prefix: Array(query.prefix), credential: credential, caller: caller,
            freshness: freshness,
            needsSync: consistency == .strong, tenant: tenant, ticket: ticket)
        if let table { return pending.run(in: table, on: &shard) }
        guard let name else { return pending.finish(with: PrefixResult(count: 0), on: &shard) }
        pending.run(inUnknownTable: name, on: &shard)
    }

    private func run(in table: TableNumber, on shard: inout Shard) {
        let walk = PrefixWalk(table, prefix: prefix)
        guard deletes else {
            let client = (shard: shard.shardIndex, ticket: ticket, checkedMs: shard.turn.nowMs)
            let job = PrefixCount(walk: walk, credential: credential, client: client)
            return shard.gather(job, in: table, having: freshness, for: tenant) {
                finish(with: PrefixResult($1), on: &$0)
            }
        }
        let job = PrefixDeletion(walk, credential, by: caller, needsSync: needsSync)
        shard.gather(job, in: table, having: freshness, for: tenant) {
            finish(with: PrefixResult($1), on: &$0)
        }
    }

    /// Asks the replicas for a table that this node does not know, and runs the request if they have it.
    private func run(inUnknownTable name: [UInt8], on shard: inout Shard) {
        shard.findTableOnReplicas(name, having: freshness, for: tenant) { shard, result in
            guard case .success(let table?) = result else {
                return finish(
                    with: PrefixResult(result.map { _ in PrefixResult(count: 0) }), on: &shard)
            }
            let refusal = shard.store.accessRefusal(
                forPrefix: prefix.bytes, in: table, caller: caller, deletes: deletes)
            guard let (status, reason) = refusal else { return run(in: table, on: &shard) }
            unsafe finish(with: PrefixResult(.error(status, reason)), on: &shard)
        }
    }

    private func finish(with result: PrefixResult, on shard: inout Shard) {
        shard.mail.prefixRequests.release(1, from: tenant)
        // A walk sees nothing once its caller is revoked, and a replica may count later records. This
        // node has the revocation by now, because a replica's reply waits for the replica's guards.
        var result = result
        if shard.store.isRevoked(caller) { result = deletes ? .loginEnded : .revoked }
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
