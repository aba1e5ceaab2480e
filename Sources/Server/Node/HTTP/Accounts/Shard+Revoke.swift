import Accounts
import HTTPAPI
import HookDelivery
import Identity
import Keyspace
import Machine
import Replication
import Storage
import Wire

/// `POST /token/revoke`. A revocation is stored and spread as a logout is.
extension Shard {
    @inline(never)
    mutating func routeRevocation(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        if isLoading { return replyLoading(connection, shape) }
        let caller = credential(of: authenticate(of: request)).caller(atMs: turn.wallMs)
        guard caller.isSignedIn else {
            return replyError(connection, shape, .unauthorized, tokenRefusal(request))
        }
        guard caller.isBackend || caller.mayAdminister else {
            return replyError(
                connection, shape, .forbidden,
                "Only a backend or the admin may revoke tokens: see needletail token --backend")
        }
        if !caller.mayAdminister, caller.rights.contains(.writesNothing) {
            return replyError(connection, shape, .forbidden, "The API key has no scope write")
        }
        if let lists = store.topicLists(of: caller), !Grants(packed: lists).hasTopic(for: .write) {
            return replyError(
                connection, shape, .forbidden,
                "A backend that may write nothing may not revoke tokens")
        }
        guard let body = accountBody(connection, request, shape, bytesMax: Token.bytesMax) else {
            return
        }
        // The signer of the next token has the machine's clock, not the cluster's.
        let nowS = Clock.wallMs() / 1000
        do throws(RequestRefusal) {
            var revocation = try AccountBody.revocation(body, nowS: nowS)
            revocation.sparesPrivileged = !caller.mayAdminister
            let owners = store.owners
            log.info(
                "tokens revoked", ("user", owners.label(of: revocation.user)),
                ("devices", revocation.session == revocation.user ? "all" : "one"),
                ("by", owners.label(of: owners.identifier(of: caller.principal.rawValue))),
                ("as", caller.mayAdminister ? "admin" : "backend"))
            revoke(revocation, connection, shape)
        } catch {
            replyError(connection, shape, error.status, error.message)
        }
    }

    private mutating func revoke(_ asked: Revocation, _ connection: Connection, _ shape: ReplyShape)
    {
        let nowS = asked.issuedUpToS
        let revocation = accounts.authenticator.joined(asked)
        let end = EndedLogins.End.application(revocation)
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        let home = number
        applyEnd(end)
        store(
            Array(end.identifier.text.utf8), end.encoded, in: ReservedTable.logins,
            ttlMs: Int64(revocation.untilS - nowS) * 1000, usesReserve: true
        ) { shard, answer in
            if answer?.status == .insufficientStorage {
                return shard.deliverInOrder(ticket) {
                    $0.replyError(
                        $1, $2, .insufficientStorage,
                        "The node is full, so the revocation is not stored: free memory and repeat it"
                    )
                }
            }
            guard answer?.status == .created else { return shard.deliverStoreBusy(ticket) }
            shard.run(on: 0) { shard in
                shard.hooks.service.deleteEnded(of: revocation.user, &shard.store)
                shard.afterReceipts { shard, receipts in
                    shard.run(on: home) { shard in
                        guard receipts.isMajority else { return shard.replyUnconfirmed(ticket) }
                        shard.confirm(asked, ticket: ticket)
                    }
                }
            }
        }
    }

    private mutating func replyUnconfirmed(_ ticket: UInt64) {
        sendAnswer(
            .serviceUnavailable, AnswerExtras(retryAfterS: 1),
            .error("No majority of the nodes confirmed the revocation: repeat it on another node"),
            ticket: ticket)
    }

    /// Answers in the next second, so that the `iat` of a token that is signed afterwards is greater.
    private mutating func confirm(_ revocation: Revocation, ticket: UInt64) {
        let waitMs = Int64(revocation.issuedUpToS + 1) * 1000 - Int64(Clock.wallMs())
        // More than a second means that the clock was set back.
        if (1...1000).contains(waitMs) {
            return after(ms: UInt64(waitMs)) { $0.confirm(revocation, ticket: ticket) }
        }
        // A wrong `sub` or a missing `iss` would otherwise go unnoticed.
        let text = "{\"message\":\"Revoked\",\"known\":\(store.owners.has(revocation.user))}"
        deliverInOrder(ticket) { $0.replyBody($1, $2, .ok, .none, ReplyBody(json: text)) }
    }
}
