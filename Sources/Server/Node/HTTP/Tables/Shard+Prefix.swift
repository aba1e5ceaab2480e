import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Pools
import Safety
import Storage
import Wire

/// `GET /{t}/count` and `DELETE /{t}/keys`: every shard goes through its own records with the prefix.
/// For a spread table, the shards of one replica of each group do.
extension Shard {
    /// Addresses are cheap, so clients without a token must leave some places to those with one.
    private var placesForStrangers: Int { settings.capacities.prefixRequests / 4 * 3 }

    @inline(never)
    mutating func routePrefix(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath
    ) {
        let deletes = request.method == .delete
        // Read before the token is checked, so that no revocation falls between the two.
        let endsSeen = accounts.authenticator.endsSoFar
        let credential = credential(connection, request, token: nil)
        let caller = credential.caller(atMs: turn.wallMs)
        if deletes, !caller.isSignedIn {
            return replyError(connection, shape, .unauthorized, tokenRefusal(request))
        }
        guard let consistency = request.consistency else {
            return replyError(connection, shape, .badRequest, .badConsistency)
        }
        // The query is decoded into the memory that has the table's name.
        let table = store.table(path.table, adding: false)
        let name = table == nil && mayBeElsewhere(path.table) ? Array(path.table) : nil
        let query: ListQuery
        switch ListQuery.parse(request.queryItems, request.span, scratch: http.scratch)
        {
        case .malformed(let message):
            return replyError(connection, shape, .badRequest, ErrorText(message))
        case .query(let parsed): query = parsed
        }
        if let table,
            let (status, why) = refusal(
                ofPrefix: query.prefix, in: table, to: caller, deletes: deletes)
        {
            let topic = store.text(in: table, key: Array(query.prefix), isKey: false)
            return replyError(
                connection, shape, status,
                caller.isSignedIn ? ErrorText(why).naming(topic) : tokenRefusal(request))
        }
        if deletes, !query.hasPrefix {
            return replyError(
                connection, shape, .badRequest,
                "Say which keys to delete with ?prefix=P: an empty prefix is the whole table")
        }
        let isStrong = needsAgreement(table, consistency, isRead: !deletes)
        if deletes, let refusal = isStrong ? PrefixDeletion.notInStrongTable : writeRefusal {
            return unsafe replyOutcome(connection, shape, refusal)
        }
        let address = client(of: request, on: connection)
        let payer = Payer(caller, network: address.network)
        guard caller.isSignedIn || mail.prefixRequests.count < placesForStrangers,
            let slot = replySlots.reserve(for: .request), mail.prefixRequests.take(1, for: payer)
        else { return replyError(connection, shape, .serviceUnavailable, .tooBusy) }
        // Later requests of the connection must see the result.
        let ticket = awaitAnswer(
            connection, store.isInCluster && deletes ? shape.union(.withToken) : shape, in: slot,
            pauses: true
        )
        let finish = { (shard: inout Shard, result: Result<PrefixResult, GatherFailure>) in
            shard.mail.prefixRequests.give(1, from: payer)
            shard.replyPrefixResult(
                PrefixResult(result), as: deletes ? "deleted" : "count", ticket: ticket)
        }
        let prefix = Array(query.prefix)
        let hasToken = request.value(of: .xNeedletailToken) != nil
        let freshness = freshness(of: table, deletes ? .eventual : consistency, hasToken: hasToken)
        let run = { (shard: inout Shard, table: TableNumber) in
            let walk = PrefixWalk(table, prefix: prefix)
            guard deletes else {
                let client = (shard: shard.number, ticket: ticket, askedMs: shard.turn.nowMs)
                let job = PrefixCount(walk: walk, credential: credential, client: client)
                return shard.gather(job, in: table, having: freshness, then: finish)
            }
            let job = PrefixDeletion(
                walk, credential, endsSeen: endsSeen, needsSync: consistency == .strong)
            shard.gather(job, in: table, having: freshness, then: finish)
        }
        if let table { return run(&self, table) }
        guard let name else { return finish(&self, .success(PrefixResult(count: 0))) }
        findTable(name, having: freshness) { shard, result in
            guard case .success(let table?) = result else {
                return finish(&shard, result.map { _ in PrefixResult(count: 0) })
            }
            let refusal = shard.refusal(
                ofPrefix: prefix.bytes, in: table, to: caller, deletes: deletes)
            guard let (status, why) = refusal else { return run(&shard, table) }
            unsafe finish(&shard, .success(PrefixResult(.error(status, why))))
        }
    }

    private mutating func replyPrefixResult(_ result: PrefixResult, as name: String, ticket: UInt64)
    {
        let count = result.count
        let failure = result.failure
        deliverInOrder(ticket) { shard, connection, shape in
            guard let (status, message) = failure else {
                return shard.replyText(
                    connection, shape, .ok, LongText(Array("{\"\(name)\":\(count)}".utf8)))
            }
            let warning = name == "deleted" ? " (some of the records may have been deleted)" : ""
            shard.replyError(connection, shape, status, ErrorText(message + warning))
        }
    }
}
