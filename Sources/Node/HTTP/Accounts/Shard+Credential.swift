import Accounts
import HTTPAPI
import Storage
import Identity
import Keyspace
import Wire

extension Shard {
    /// Authenticates a new stream or WebSocket by a header field, or by `?access_token=` where a
    /// browser cannot set one. An invalid credential counts as anonymous.
    mutating func credential(
        _ line: Line, _ request: borrowing Request, token: UnsafeRawBufferPointer?
    ) -> Credential {
        let authorization = unsafe request.field(.authorization)
        let apiKey = unsafe request.field(.xAPIKey)
        var caller = unsafe accounts.authenticator.caller(
            authorization: authorization?.bytes, apiKey: apiKey?.bytes, nowS: turn.wallMs / 1000,
            owners: store.owners)
        if caller == .nobody, let token = unsafe token {
            caller = unsafe accounts.authenticator.caller(
                token: token.bytes, nowS: turn.wallMs / 1000, owners: store.owners)
        }
        var credential = credential(of: caller)
        if isLocal(line, request) { credential.asker = credential.asker.adding(.ownerless) }
        return credential
    }

    /// The user whose token is in the body of a `LoginReply`.
    mutating func caller(inLoginReply body: UnsafeRawBufferPointer) -> Caller {
        guard case .found(let range) = unsafe JSONScanner.find("token", in: body), range.count > 2
        else { return .invalid }
        let token = unsafe UnsafeRawBufferPointer(
            rebasing: body[(range.lowerBound + 1)..<(range.upperBound - 1)])
        return unsafe accounts.authenticator.caller(
            token: token.bytes, nowS: turn.wallMs / 1000, owners: store.owners)
    }

    mutating func credential(of caller: Caller) -> Credential {
        guard case .user(let principal) = caller else { return Credential() }
        if let met = accounts.authenticator.takeNewOwner() { storeOwner(met.id, met.name) }
        let endsAtS = Int64(clamping: principal.expiresAtS)
        return Credential(
            asker: caller.asker,
            endsAtMs: endsAtS > Int64.max / 1000 ? Int64.max : endsAtS * 1000,
            login: principal.login.low)
    }

    /// Gives a local request access to records without an owner.
    mutating func addLocalRights(
        _ work: inout TableWork, _ line: Line, _ request: borrowing Request
    ) {
        guard settings.isLocalMode, isLocal(line, request) else { return }
        work.asker = work.asker.adding(.ownerless)
    }
}
