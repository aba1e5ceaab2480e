public import Accounts
public import HTTPAPI
public import Keyspace
import Machine
import Safety
public import ShardRuntime
import Storage
import Wire

extension ErrorText {
    /// The error for a stream that the node has no capacity for.
    public static var noCapacityForStream: ErrorText {
        "The node has no room for this stream: see --max-connections and --client-memory"
    }

    /// For 401. The token itself is never repeated.
    public init(_ fault: TokenFault) {
        switch fault {
        case .missing:
            self =
                "This needs a token: get one with POST /auth/NAME and send it as Authorization: Bearer TOKEN"
        case .refused(let reason): self = .tokenRefused(reason)
        case .expired(let seconds):
            self.init("The token expired at " + Logger.formatTime(epochMs: 1000 * seconds))
        case .noAdmin:
            self =
                "This node has no ADMIN_PASSWORD any more: an admin's token comes from needletail token --admin"
        case .notLocal:
            self = "This token is from local mode, and the node is not in local mode: log in again"
        case .ended: self = "This login has ended: get a new token with POST /auth/NAME"
        case .revoked(hasIssueTime: true): self = "This token was revoked: sign in again"
        case .revoked(hasIssueTime: false):
            self =
                "This user's earlier tokens were revoked: add the claim iat, in seconds, to show that a token is newer"
        case .tooManyTopics:
            self =
                "The node has reached its limit of distinct topic lists: use fewer different ones"
        case .noKey:
            self = "This API key is unknown or has expired: create one with POST /apikeys"
        }
    }
}

extension ShardAccounts {
    /// Why the request is not authenticated. Computed only after a refusal. `token` is the value of
    /// `?access_token=`, on routes that accept it.
    public func tokenRefusal(
        _ request: borrowing Request, accessToken token: [UInt8]? = nil, in turn: Turn
    ) -> ErrorText {
        let authorization = request.value(of: .authorization)
        let apiKey = request.value(of: .xAPIKey)
        let nowS = turn.wallMs / 1000
        if authorization == nil, apiKey == nil, let token {
            return ErrorText(authenticator.rejectionReason(token: token.bytes, nowS: nowS))
        }
        return ErrorText(
            authenticator.rejectionReason(authorization: authorization, apiKey: apiKey, nowS: nowS))
    }

    /// The same as a 401.
    func unauthorized(_ request: borrowing Request, accessToken: [UInt8]? = nil, in turn: Turn)
        -> RequestRefusal
    {
        RequestRefusal(
            status: .unauthorized,
            message: tokenRefusal(request, accessToken: accessToken, in: turn))
    }
}

/// Finds out who has sent a request.
public enum Authorization {
    /// Who sent a request, with the rights of a local client if it is one. An invalid credential counts
    /// as anonymous. `accessToken` is the value of `?access_token=`, where a browser can't set a field.
    public static func credential(
        _ connection: Connection, _ request: borrowing Request, accessToken: [UInt8]?,
        on shard: inout Shard
    ) -> Credential {
        var authentication = authenticate(of: request, on: &shard)
        if authentication == .nobody, let accessToken {
            authentication = shard.authenticate(token: accessToken.bytes)
        }
        var credential = shard.credential(of: authentication)
        if isLocalRequest(connection, request, on: &shard) { credential.addLocalRights() }
        shard.keepUser(credential.principal, for: connection)
        return credential
    }

    /// Who sent the request. Nil: it has no valid credentials, so it may not write.
    @inline(__always)
    public static func signedInCaller(of request: borrowing Request, on shard: inout Shard)
        -> Caller?
    {
        if let section = request.section, let known = cachedCaller(of: section, on: &shard),
            known.isSignedIn
        {
            return known
        }
        return authenticateAndCache(request, on: &shard)
    }

    /// The same, but it throws 401.
    @inline(__always)
    static func requireCaller(of request: borrowing Request, on shard: inout Shard)
        throws(RequestRefusal) -> Caller
    {
        if let caller = signedInCaller(of: request, on: &shard) { return caller }
        throw shard.accounts.unauthorized(request, in: shard.turn)
    }

    /// Throws 403 unless the caller is the admin.
    static func requireAdmin(_ caller: Caller, under settings: ShardSettings) throws(RequestRefusal)
    {
        if caller.mayAdminister { return }
        let message: ErrorText =
            if settings.isLocalMode {
                "Only the admin may do this: send {} to POST /auth/admin on the node's machine, or take a token from needletail token --admin"
            } else if settings.hasAdmin {
                "Only the admin may do this: log in with POST /auth/admin and the node's ADMIN_PASSWORD"
            } else {
                "Only the admin may do this: start the node with ADMIN_PASSWORD, or take a token from needletail token --admin"
            }
        throw RequestRefusal(status: .forbidden, message: message)
    }

    /// Who sent a request, by its header fields.
    @inline(__always)
    public static func authenticate(of request: borrowing Request, on shard: inout Shard)
        -> Authentication
    {
        let authorization = unsafe request.field(.authorization)
        let apiKey = unsafe request.field(.xAPIKey)
        if unsafe authorization == nil, unsafe apiKey == nil { return .nobody }
        return unsafe shard.accounts.authenticator.authenticate(
            authorization: authorization?.bytes, apiKey: apiKey?.bytes,
            nowS: shard.turn.wallMs / 1000,
            owners: shard.store.owners)
    }

    /// Who has sent earlier requests with this section, unless the token has expired or may be revoked,
    /// or the user has been forgotten.
    @inline(__always)
    static func cachedCaller(of section: HTTPHeadCache.Section, on shard: inout Shard) -> Caller? {
        let caller = shard[.http].callers.caller(
            for: section, nowMs: shard.turn.wallMs,
            revocationCount: shard.accounts.authenticator.revocationCount)
        guard let caller, shard.store.owners.keep(caller.principal) else { return nil }
        return caller
    }

    /// Who sent a request, or nil if it has no valid credentials. Later requests with the same section
    /// find the sender in `cachedCaller`.
    @inline(never)
    private static func authenticateAndCache(_ request: borrowing Request, on shard: inout Shard)
        -> Caller?
    {
        let authentication = authenticate(of: request, on: &shard)
        guard case .user = authentication else { return nil }
        cacheCaller(authentication, of: request, on: &shard)
        return authentication.caller
    }

    /// Also records a new user's name.
    static func cacheCaller(
        _ authentication: Authentication, of request: borrowing Request,
        on shard: inout Shard
    ) {
        // All requests share one head, so it is read before anything is written.
        let section = request.section
        let isLocal =
            section != nil && shard.shardCount > 1 && shard.settings.isLocalMode
            && request.namesThisMachine
        let credential = shard.credential(of: authentication)
        // A node that loads may not know yet that this credential has ended.
        guard let section, !shard.isLoading else { return }
        shard[.http].callers.store(
            section, caller: credential.caller(atMs: shard.turn.wallMs),
            endsAtMs: min(credential.endsAtMs, shard.turn.wallMs + CallerCache.lifetimeMs),
            hasLocalHeaders: isLocal)
    }

    /// Who sent a request, by its header fields or by `?access_token=`.
    static func caller(of request: borrowing Request, on shard: inout Shard) -> Caller {
        var authentication = authenticate(of: request, on: &shard)
        var items = request.queryItems
        while authentication == .nobody, let item = unsafe items.next(in: request.bytes.bytes) {
            guard request.slice(item.name).equals("access_token") else { continue }
            authentication = shard.authenticate(token: request.slice(item.value))
        }
        return shard.credential(of: authentication).caller(atMs: shard.turn.wallMs)
    }

    /// Gives a local request access to records without an owner.
    @inline(always)
    static func addLocalRights(
        to caller: inout Caller, for connection: Connection, request: borrowing Request,
        on shard: inout Shard
    ) {
        guard shard.settings.isLocalMode, isLocalRequest(connection, request, on: &shard) else {
            return
        }
        caller = caller.adding(.ownerless)
    }

    /// Whether a request comes from the OS user who runs the node, on this machine, and not from a
    /// foreign web page.
    ///
    /// The peer address is not enough: a local proxy forwards remote clients, and nginx's usual
    /// WebSocket configuration passes on neither their address nor the requested host. But the
    /// proxy runs as another user.
    public static func isLocalRequest(
        _ connection: Connection, _ request: borrowing Request, on shard: inout Shard
    ) -> Bool {
        shard.settings.isLocalMode && request.namesThisMachine && shard.isFromSameOSUser(connection)
    }

}
