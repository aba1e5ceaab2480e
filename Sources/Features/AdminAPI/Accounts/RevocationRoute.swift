import Accounts
import HTTPAPI
import HTTPServer
import HookDelivery
import Identity
import Keyspace
import Machine
import ShardRuntime
import Storage
import Wire

/// `POST /token/revoke`. A revocation is stored and spread as a logout is.
enum RevocationRoute {
    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        if shard.isLoading { return connection.replyLoading(format, on: &shard) }
        let caller = shard.credential(of: Authorization.authenticate(of: request, on: &shard))
            .caller(
                atMs: shard.turn.wallMs)
        guard caller.isSignedIn else {
            return connection.replyError(
                format, .unauthorized, message: Authorization.tokenRefusal(request, on: &shard),
                on: &shard)
        }
        guard caller.isBackend || caller.mayAdminister else {
            return connection.replyError(
                format, .forbidden,
                message:
                    "Only a backend or the admin may revoke tokens: see needletail token --backend",
                on: &shard)
        }
        if !caller.mayAdminister, caller.rights.contains(.writesNothing) {
            return connection.replyError(
                format, .forbidden, message: "The API key has no scope write", on: &shard)
        }
        if let lists = shard.store.topicLists(of: caller),
            !Grants(packed: lists).hasTopic(for: .write)
        {
            return connection.replyError(
                format, .forbidden,
                message: "A backend that may write nothing may not revoke tokens", on: &shard)
        }
        guard
            let body = SignupRoutes.requireJSONBody(
                connection, request: request, format: format, bytesMax: Token.bytesMax, on: &shard)
        else {
            return
        }
        // The signer of the next token has the machine's clock, not the cluster's.
        let nowS = Clock.wallMs() / 1000
        do throws(RequestRefusal) {
            var revocation = try AccountBody.parseRevocation(body, nowS: nowS)
            revocation.sparesPrivileged = !caller.mayAdminister
            let owners = shard.store.owners
            shard.log.info(
                "tokens revoked", ("user", owners.displayName(of: revocation.user)),
                ("devices", revocation.session == revocation.user ? "all" : "one"),
                ("by", owners.displayName(of: owners.identifier(of: caller.principal.rawValue))),
                ("as", caller.mayAdminister ? "admin" : "backend"))
            revoke(revocation, for: connection, format: format, on: &shard)
        } catch {
            connection.replyError(format, error.status, message: error.message, on: &shard)
        }
    }

    private static func revoke(
        _ requested: Revocation, for connection: Connection, format: ReplyFormat,
        on shard: inout Shard
    ) {
        let nowS = requested.issuedUpToS
        let end = EndedLogins.End.application(requested)
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        shard.applyRevocation(end)
        shard.storeRevocation(key: Array(end.identifier.text.utf8), usesReserve: true) { shard in
            let merged = shard.accounts.authenticator.mergedWithExisting(requested)
            let endMs = shard.turn.wallMs + Int64(merged.untilS - nowS) * 1000
            return .put(EndedLogins.End.application(merged).encoded, expiry: .at(endMs))
        } then: { shard, failure in
            shard.run(onShard: 0) {
                $0.hooks.service.deleteRevokedHooks(of: requested.user, in: &$0.store)
            }
            guard let failure else { return replyRevoked(requested, ticket: ticket, on: &shard) }
            let refusal = refusal(for: failure)
            shard.sendReply(
                status: refusal.status,
                extras: refusal.status == .serviceUnavailable ? .retrySoon : .none,
                body: .error(refusal.message), ticket: ticket)
        }
    }

    private static func refusal(for failure: GuardFailure) -> RequestRefusal {
        switch failure {
        case .unconfirmed:
            RequestRefusal(
                status: .serviceUnavailable,
                message:
                    "No majority of the nodes confirmed the revocation, so it may hold only on this node: repeat it until you get 200"
            )
        case .refused(let refusal) where refusal.status == .insufficientStorage:
            RequestRefusal(
                status: .insufficientStorage,
                message:
                    "The node is full, so the revocation is not stored: free memory and repeat it")
        default: failure.refusal
        }
    }

    /// Answers in the next second, so that the `iat` of a token that is signed afterwards is greater.
    private static func replyRevoked(
        _ revocation: Revocation, ticket: UInt64, on shard: inout Shard
    ) {
        let waitMs = Int64(revocation.issuedUpToS + 1) * 1000 - Int64(Clock.wallMs())
        // More than a second means that the clock was set back.
        if (1...1000).contains(waitMs) {
            return shard.after(ms: UInt64(waitMs)) {
                replyRevoked(revocation, ticket: ticket, on: &$0)
            }
        }
        // A wrong `sub` or a missing `iss` would otherwise go unnoticed.
        let text = JSONText([
            "message": "Revoked", "known": shard.store.owners.contains(revocation.user),
        ])
        shard.deliverReplyInOrder(ticket) { shard, connection, format in
            connection.replyBody(
                format, status: .ok, extras: .none, body: .json(text.bytes), on: &shard)
        }
    }
}
