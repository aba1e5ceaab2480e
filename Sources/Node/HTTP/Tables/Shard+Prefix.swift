import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Machine
import Storage
import Wire

/// `GET /{t}/count` and `DELETE /{t}/keys`: every shard goes through its own records with the prefix.
extension Shard {
    /// The work goes on after its client has left, so the connection limit does not bound it.
    private static var prefixRequestsMax: Int { 256 }
    /// Counts need no token, so they must leave room for deletes.
    private static var placesOnlyForDeletes: Int { 64 }

    @inline(never)
    mutating func routePrefix(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ path: TablePath
    ) {
        let deletes = request.method == .delete
        // Read before the token is checked, so that no revocation falls between the two.
        let endsSeen = accounts.authenticator.endsSoFar
        let credential = unsafe credential(line, request, token: nil)
        let asker = credential.asker
        if deletes, !asker.isSignedIn {
            return replyError(line, shape, .unauthorized, tokenRefusal(request))
        }
        guard let consistency = request.consistency else {
            return replyError(line, shape, .badRequest, .badConsistency)
        }
        // The query is decoded into the memory that has the table's name.
        let table = unsafe store.table(path.table, adding: false)
        let query: ListQuery
        switch unsafe ListQuery.parse(
            request.queryItems, request.bytes, scratch: http.scratch,
            scratchBytes: HTTPState.scratchBytes)
        {
        case .malformed(let sentence):
            return replyError(line, shape, .badRequest, ErrorText(sentence))
        case .query(let parsed): query = parsed
        }
        if let table {
            let access = deletes ? store.writing(table, asker) : store.reading(table, asker)
            guard unsafe access.admits(prefix: query.prefix) else {
                let rules = store.rules(of: table)
                let why = deletes ? Store.mayNotWrite(rules, asker) : Store.mayNotRead(rules, asker)
                return asker.isSignedIn
                    ? replyError(line, shape, .forbidden, ErrorText(why))
                    : replyError(line, shape, .unauthorized, tokenRefusal(request))
            }
        }
        if deletes, !query.hasPrefix {
            return replyError(
                line, shape, .badRequest,
                "Say which keys to delete with ?prefix=P: an empty prefix is the whole table")
        }
        let isStrong = needsAgreement(table, consistency, isRead: !deletes)
        if deletes, let refusal = isStrong ? PrefixDeletion.notInStrongTable : writeRefusal {
            return replyOutcome(line, shape, refusal)
        }
        let places = Self.prefixRequestsMax - (deletes ? 0 : Self.placesOnlyForDeletes)
        guard mail.prefixRequests < places else {
            return replyError(line, shape, .serviceUnavailable, .tooBusy)
        }
        mail.prefixRequests += 1
        // Later requests of the connection must see the result.
        line.flags.insert(.servesManyKeys)
        let ticket = awaitAnswer(
            line, store.isInCluster && deletes ? shape.union(.withToken) : shape)
        let finish = { (shard: inout Shard, parts: [PrefixTally]) in
            shard.replyTally(parts, as: deletes ? "deleted" : "count", ticket: ticket)
        }
        guard let table else { return finish(&self, []) }
        let walk = PrefixWalk(table, prefix: unsafe Array(query.prefix))
        if deletes {
            let job = PrefixDeletion(
                walk, credential, endsSeen: endsSeen, needsSync: consistency == .strong)
            return runOnAllShards(job, then: finish)
        }
        let job = PrefixCount(walk: walk, credential: credential)
        guard isStrong else { return runOnAllShards(job, then: finish) }
        let refused = [PrefixTally(.error(.serviceUnavailable, Self.noMajority))]
        let isWaiting = afterAgreement { shard, isAgreed in
            isAgreed ? shard.runOnAllShards(job, then: finish) : finish(&shard, refused)
        }
        if !isWaiting { finish(&self, refused) }
    }

    private mutating func replyTally(_ parts: [PrefixTally], as name: String, ticket: UInt64) {
        mail.prefixRequests -= 1
        let count = parts.reduce(0) { $0 + $1.count }
        let failure = parts.compactMap(\.failure).first
        deliver(ticket) { shard, line, shape in
            line.flags.remove(.servesManyKeys)
            guard let (status, sentence) = failure else {
                return shard.replyText(
                    line, shape, .ok, LongText(Array("{\"\(name)\":\(count)}".utf8)))
            }
            let text: ErrorText =
                name == "deleted"
                ? "\(sentence) (some of the records may have been deleted)" : ErrorText(sentence)
            shard.replyError(line, shape, status, text)
        }
    }
}
