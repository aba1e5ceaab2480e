public import Accounts
import Identity
import Safety
import Storage

extension Shard {
    /// Who a token or an API key names.
    public mutating func authenticate(token: RawSpan) -> Authentication {
        accounts.authenticator.authenticate(
            token: token, nowS: turn.wallMs / 1000, owners: store.owners)
    }

    /// The user who has just logged in.
    public mutating func authenticate(loginReply reply: LoginReply) -> Authentication {
        let token = reply.token
        return authenticate(token: token.bytes)
    }

    /// What a connection remembers of an authentication. It is anonymous unless that names a user.
    public mutating func credential(of authentication: Authentication) -> Credential {
        guard case .user(let principal) = authentication else { return Credential() }
        if let owner = accounts.authenticator.takeNewOwner() {
            storeOwnerName(id: owner.id, name: owner.name)
        }
        let endsAtS = Int64(clamping: principal.expiresAtS)
        return Credential(
            caller: authentication.caller,
            endsAtMs: endsAtS > Int64.max / 1000 ? Int64.max : endsAtS * 1000)
    }
}
