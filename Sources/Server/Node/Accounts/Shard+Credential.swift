public import Accounts
public import HTTPAPI
import Identity
import Keyspace
import Safety
import Storage
import Wire

extension Shard {
    /// Who sent a request, by its header fields.
    @inline(__always)
    public mutating func authenticate(of request: borrowing Request) -> Authentication {
        let authorization = unsafe request.field(.authorization)
        let apiKey = unsafe request.field(.xAPIKey)
        if unsafe authorization == nil, unsafe apiKey == nil { return .nobody }
        return unsafe accounts.authenticator.authenticate(
            authorization: authorization?.bytes, apiKey: apiKey?.bytes, nowS: turn.wallMs / 1000,
            owners: store.owners)
    }

    /// Who a token or an API key names.
    public mutating func authenticate(token: RawSpan) -> Authentication {
        accounts.authenticator.authenticate(
            token: token, nowS: turn.wallMs / 1000, owners: store.owners)
    }

    /// Authenticates a new stream or WebSocket by a header field, or by `?access_token=` where a
    /// browser cannot set one. An invalid credential counts as anonymous.
    mutating func credential(
        _ connection: Connection, _ request: borrowing Request, token: RawSpan?
    ) -> Credential {
        var authentication = self.authenticate(of: request)
        if authentication == .nobody, let token = token {
            authentication = self.authenticate(token: token)
        }
        var credential = credential(of: authentication)
        if isLocal(connection, request) { credential.addLocalRights() }
        return credential
    }

    /// Who sent a request, by its header fields or by `?access_token=`.
    mutating func caller(of request: borrowing Request) -> Caller {
        var authentication = self.authenticate(of: request)
        var items = request.queryItems
        while authentication == .nobody, let item = unsafe items.next(in: request.bytes.bytes) {
            guard request.slice(item.name).equals("access_token") else { continue }
            authentication = self.authenticate(token: request.slice(item.value))
        }
        return credential(of: authentication).caller(atMs: turn.wallMs)
    }

    /// The user who has just logged in.
    public mutating func authenticate(of reply: LoginReply) -> Authentication {
        let token = reply.token
        return authenticate(token: token.bytes)
    }

    /// What a connection remembers of an authentication. It is anonymous unless that names a user.
    public mutating func credential(of authentication: Authentication) -> Credential {
        guard case .user(let principal) = authentication else { return Credential() }
        if let met = accounts.authenticator.takeNewOwner() { storeOwner(met.id, met.name) }
        let endsAtS = Int64(clamping: principal.expiresAtS)
        return Credential(
            caller: authentication.caller,
            endsAtMs: endsAtS > Int64.max / 1000 ? Int64.max : endsAtS * 1000,
            login: principal.login.low)
    }

    /// Gives a local request access to records without an owner.
    mutating func addLocalRights(
        _ work: inout TableWork, _ connection: Connection, _ request: borrowing Request
    ) {
        addLocalRights(to: &work.caller, connection, request)
    }

    @inline(always)
    mutating func addLocalRights(
        to caller: inout Caller, _ connection: Connection, _ request: borrowing Request
    ) {
        guard settings.isLocalMode, isLocal(connection, request) else { return }
        caller = caller.adding(.ownerless)
    }
}
