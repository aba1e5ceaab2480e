import Accounts
@_spi(Runtime) import FeatureKit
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
struct RevocationCall {
    private let call: Call
    private let revocation: Revocation
    private let replyTimeMs: UInt64

    static func declare(in server: inout Declarations) {
        server.route(
            .post, "/token/revoke", summary: "Revoke the tokens of an application's user",
            body: .bytes, access: .backend, traits: .servedWithoutMemory,
            handler: serve)
    }

    private static func serve(_ call: Call, request: borrowing Request, on shard: inout Shard)
        throws
    {
        let caller = call.credential.caller(atMs: shard.turn.wallMs)
        guard caller.isSignedIn else { throw Refusal(.unauthorized, call.tokenRefusal.string) }
        guard caller.isBackend || caller.mayAdminister else {
            throw Refusal(
                .forbidden,
                "Only a backend or the admin may revoke tokens: see needletail token --backend")
        }
        if !caller.mayAdminister, caller.rights.contains(.writesNothing) {
            throw Refusal(.forbidden, "The API key has no scope write")
        }
        if let lists = shard.store.topicLists(of: caller),
            !Grants(packed: lists).hasTopic(for: .write)
        {
            throw Refusal(.forbidden, "A backend that may write nothing may not revoke tokens")
        }
        let wanted = try AccountBody.parseRevocation(request.jsonBody(bytesMax: Token.bytesMax))
        // The signer of the next token has the machine's clock, not the cluster's.
        let nowMs = Clock.wallMs()
        let newestSeenS = shard.accounts.authenticator.newestIssueTimeS(of: wanted.user)
        var revocation = wanted.makeRevocation(nowS: nowMs / 1000, newestSeenS: newestSeenS)
        revocation.sparesPrivileged = !caller.mayAdminister
        let owners = shard.store.owners
        shard.log.info(
            "tokens revoked", ("user", owners.displayName(of: revocation.user)),
            ("devices", revocation.session == revocation.user ? "all" : "one"),
            ("by", owners.displayName(of: owners.identifier(of: caller.principal.rawValue))),
            ("as", caller.mayAdminister ? "admin" : "backend"))
        let replyTimeMs = wanted.replyTimeMs(for: revocation, nowMs: nowMs)
        Self(call: call, revocation: revocation, replyTimeMs: replyTimeMs)
            .apply(nowS: nowMs / 1000, on: &shard)
    }

    private func apply(nowS: UInt64, on shard: inout Shard) {
        let end = EndedLogins.End.application(revocation)
        shard.applyRevocation(end)
        shard.storeRevocation(key: Array(end.identifier.text.utf8), usesReserve: true) { shard in
            let merged = shard.accounts.authenticator.mergedWithExisting(revocation)
            let endMs = shard.turn.wallMs + Int64(merged.untilS - nowS) * 1000
            return .put(EndedLogins.End.application(merged).encoded, expiry: .at(endMs))
        } then: { shard, failure in
            shard.run(onShard: 0) {
                $0.hooks.service.deleteRevokedHooks(of: revocation.user, in: &$0.store)
            }
            guard let failure else { return reply(on: &shard) }
            call.resume(on: &shard) { _ in throw refusal(for: failure) }
        }
    }

    private func refusal(for failure: GuardFailure) -> any Error {
        switch failure {
        case .unconfirmed:
            Refusal(
                .serviceUnavailable,
                "No majority of the nodes confirmed the revocation, so it may hold only on this node: repeat it until you get 200"
            )
        case .refused(let refusal) where refusal.status == .insufficientStorage:
            Refusal(
                .insufficientStorage,
                "The node is full, so the revocation is not stored: free memory and repeat it")
        default: failure.refusal
        }
    }

    /// Waits, so that the `iat` of a token that is signed after the reply is greater.
    private func reply(on shard: inout Shard) {
        let waitMs = Int64(replyTimeMs) - Int64(Clock.wallMs())
        // A longer wait means that the clock was set back.
        if (1...Int64(RevocationRequest.replyDelayMsMax)).contains(waitMs) {
            return shard.after(ms: UInt64(waitMs)) { reply(on: &$0) }
        }
        // A wrong `sub` or a missing `iss` would otherwise go unnoticed.
        let isKnown = shard.store.owners.contains(revocation.user)
        call.resume(on: &shard) { _ in call.reply(json: ["message": "Revoked", "known": isKnown]) }
    }
}
