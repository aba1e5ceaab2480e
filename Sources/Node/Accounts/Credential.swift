import HTTPAPI
import Storage
import Identity
import Keyspace
import Machine
import Wire

/// The identity of a stream or a WebSocket, and when it expires.
struct Credential: BitwiseCopyable {
    var asker = Asker.nobody
    /// In milliseconds since 1970.
    var endsAtMs = Int64.max
    /// The lower half of the login's identifier, which is random.
    var login: UInt64 = 0

    /// How long before the credential expires the client is asked to renew it.
    static let noticeMs: Int64 = 30_000

    /// The current identity; `.nobody` once the token has expired.
    func asker(atMs nowMs: Int64) -> Asker { nowMs < endsAtMs ? asker : .nobody }

    func isEnded(by ends: EarlyEnds, _ owners: OwnerNumbers) -> Bool {
        asker.isSignedIn
            && ends.revoke(
                login: login, of: owners.identifier(of: asker.principal.rawValue),
                opensTopics: asker.rights.contains(.opensTopics))
    }
}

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
