import Accounts
import HTTPAPI
import Safety
import Storage
import Identity
import Keyspace
import Wire

extension Shard {
    /// Who sent a request, by its header fields.
    @inline(__always)
    mutating func caller(of request: borrowing Request) -> Caller {
        let authorization = unsafe request.field(.authorization)
        let apiKey = unsafe request.field(.xAPIKey)
        if unsafe authorization == nil, unsafe apiKey == nil { return .nobody }
        return unsafe accounts.authenticator.caller(
            authorization: authorization?.bytes, apiKey: apiKey?.bytes, nowS: turn.wallMs / 1000,
            owners: store.owners)
    }

    mutating func caller(token: RawSpan) -> Caller {
        accounts.authenticator.caller(token: token, nowS: turn.wallMs / 1000, owners: store.owners)
    }

    /// Authenticates a new stream or WebSocket by a header field, or by `?access_token=` where a
    /// browser cannot set one. An invalid credential counts as anonymous.
    mutating func credential(
        _ line: Line, _ request: borrowing Request, token: RawSpan?
    ) -> Credential {
        var caller = self.caller(of: request)
        if caller == .nobody, let token = token {
            caller = self.caller(token: token)
        }
        var credential = credential(of: caller)
        if isLocal(line, request) { credential.addLocalRights() }
        return credential
    }

    /// Who sent a request, by its header fields or by `?access_token=`.
    mutating func asker(of request: borrowing Request) -> Asker {
        var caller = self.caller(of: request)
        var items = request.queryItems
        while caller == .nobody, let item = unsafe items.next(in: request.bytes.bytes) {
            guard request.slice(item.name).equals("access_token") else { continue }
            caller = self.caller(token: request.slice(item.value))
        }
        return credential(of: caller).asker(atMs: turn.wallMs)
    }

    /// The user who has just logged in.
    mutating func caller(of reply: LoginReply) -> Caller {
        let token = reply.token
        return caller(token: token.bytes)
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
