import Safety
public import Storage
public import Identity
public import Keyspace
import Machine

/// The identity behind a request.
public enum Authentication: Equatable {
    /// The request has no credential.
    case nobody
    /// The keyspace compares the principal's `owner`. Its `scopes` show whether this is an admin.
    case user(Identity.Principal)
    /// The credential is not valid: 401 where one is needed, ignored on open reads.
    case invalid

    /// The same identity in the form that the rules of tables use.
    @inlinable
    public var caller: Caller {
        guard case .user(let principal) = self else { return .nobody }
        var rights: Caller.Rights = []
        if !principal.scopes.contains(.read) { rights.insert(.readsNothing) }
        if !principal.scopes.contains(.write) { rights.insert(.writesNothing) }
        // An API key of the admin without the admin scope has no admin rights.
        if principal.user == .admin, !principal.scopes.contains(.admin) { rights.insert(.plain) }
        // A token with a topic list grants only those topics, not all records without an owner.
        if principal.scopes.contains(.admin) {
            rights = principal.topics == 0 ? [.admin, .ownerless] : .admin
        }
        if principal.scopes.contains(.backend) { rights.insert(.backend) }
        if principal.opensTopics { rights.insert(.opensTopics) }
        return Caller(
            RecordOwner(rawValue: principal.owner), rights, grants: principal.topics,
            login: LoginTag(id: principal.login.low), checkedAt: principal.checkedAt)
    }
}

/// Why a credential is not accepted.
public enum TokenFault {
    case missing, noAdmin, notLocal, noKey, ended, tooManyTopics, refused(TokenRefusal)
    case revoked(hasIssueTime: Bool)
    /// An application's token. Its user has no account to log in with.
    case expired(atS: UInt64)
}

/// The credential state that all shards share.
public struct SharedCredentials: Sendable {
    public let revocations = RevocationRegistry()
    public let grants: GrantRegistry
    public let keys: KeyRing

    public init() {
        grants = GrantRegistry()
        keys = KeyRing(grants)
    }

    /// Takes over the logins and API keys of earlier runs.
    public func restore(from loaded: Loading.Loaded) {
        for account in loaded.shards[0].value.accounts { apply(account) }
        // Loading has left out those that have expired.
        for end in loaded.found.endedLogins { _ = revocations.apply(end, nowS: 0) }
        for key in loaded.found.apiKeys { keys.add(key) }
    }

    /// Puts an account's password and state into effect for its tokens and API keys. At a start this
    /// must precede its API keys, because other shards serve before shard 0 has the accounts.
    func apply(_ account: Account) {
        // The keys come first. Otherwise a shard could drop one from its cache, and accept it again.
        keys.setKeys(of: account.id, enabled: account.state == .active)
        revocations.updatePassword(of: account)
    }
}

/// Checks the credentials of one shard's requests.
///
/// A token that was verified before is found in the cache, unless its user has been forgotten since.
/// Any other token costs an HMAC or two: tokens
/// of our own are tried first, then those that the application signs. If it is valid, it also costs the locks
/// of the registries of users and topics. Tokens that fail are not cached.
public struct TokenAuthenticator: ~Copyable {
    /// Tokens cached per shard. Each takes 521 bytes, which the kernel provides only when they are
    /// used.
    static let cachedTokensMax = 4096
    /// Tokens of login services are long. Each entry takes 8 KiB, which the kernel provides on
    /// first use.
    private static let cachedLongTokensMax = 512

    private let verifier: TokenVerifier
    private var application: ApplicationVerifier
    private let keys: TokenKeys?
    private var keysSeen = 0
    private var signatures = SignatureVerdicts()
    private let hasAdmin: Bool
    private let isLocalMode: Bool
    @usableFromInline let shared: SharedCredentials
    private var cache: TokenCache
    private var longTokens: TokenCache
    private var revocationsSeen = 0
    /// The API key whose use was recorded last, and when to record its use again.
    private var usedKey = OwnerNumbers.nobody
    private var usedAgainS: UInt64 = 0
    /// A user first seen in a token. Kept until `takeNewOwner` is called.
    @usableFromInline var newOwner: (id: Identifier, name: [UInt8])?

    /// `key` is from `SigningKey`. `hasAdmin`: there is an `ADMIN_PASSWORD`. A node that was started
    /// again without it has no user `admin`, even if somebody still has their token.
    init(
        key: [UInt8], formerKey: [UInt8]? = nil, keys: TokenKeys? = nil,
        expectations: ApplicationVerifier.Expectations = .init(), hasAdmin: Bool,
        isLocalMode: Bool = false, shared: SharedCredentials = SharedCredentials()
    ) {
        self.keys = keys
        self.hasAdmin = hasAdmin
        self.isLocalMode = isLocalMode
        self.shared = shared
        invariant(key.count >= Token.keyBytesMin, "a signing key that is too short")
        verifier = TokenVerifier(key: key.bytes, formerKey: formerKey)!
        application = ApplicationVerifier(
            secret: key.bytes, formerSecret: formerKey, keys: keys?.current(),
            expectations: expectations)!
        cache = TokenCache(capacity: Self.cachedTokensMax, seed: Randomness.sipKey())
        longTokens = TokenCache(
            capacity: Self.cachedLongTokensMax, tokenBytesMax: ApplicationVerifier.tokenBytesMax,
            seed: Randomness.sipKey())
    }

    public init(_ settings: AccountSettings) {
        self.init(
            key: settings.jwtKey, formerKey: settings.formerKey, keys: settings.keys,
            expectations: settings.expectations, hasAdmin: settings.adminPassword != nil,
            isLocalMode: settings.isLocalMode,
            shared: settings.shared)
    }

    /// Returns the user who was first seen since the last call. The caller must store the user,
    /// because stored records name their owner only by identifier.
    @inlinable
    public mutating func takeNewOwner() -> (id: Identifier, name: [UInt8])? {
        guard newOwner != nil else { return nil }
        defer { newOwner = nil }
        return newOwner
    }

    /// Takes the values of the two headers; nil where the request has none.
    public mutating func authenticate(
        authorization: RawSpan?, apiKey: RawSpan?, nowS: Int64, owners: OwnerNumbers
    ) -> Authentication {
        if let apiKey { return authenticate(token: apiKey, nowS: nowS, owners: owners) }
        guard let authorization else { return .nobody }
        switch AuthorizationHeader.parse(authorization) {
        case .none: return .nobody
        case .other: return .invalid
        case .bearer(let range):
            return authenticate(token: authorization.extracting(range), nowS: nowS, owners: owners)
        }
    }

    /// Takes the token alone, as in `?access_token=`.
    public mutating func authenticate(token: RawSpan, nowS: Int64, owners: OwnerNumbers)
        -> Authentication
    {
        if shared.revocations.changes != revocationsSeen { evictRevokedTokens() }
        let found = identify(token, nowS: UInt64(clamping: nowS), owners: owners)
        guard case .user(var principal) = found else { return found }
        // This count is from before the check, so no revocation falls between the two.
        principal.checkedAt = revocationsSeen
        return .user(principal)
    }

    @inline(always)
    private mutating func identify(_ token: RawSpan, nowS: UInt64, owners: OwnerNumbers)
        -> Authentication
    {
        if token.byteCount <= cache.tokenBytesMax {
            if let principal = cache.principal(for: token, nowS: nowS),
                owners.keep(RecordOwner(rawValue: principal.owner))
            {
                if principal.login == principal.credential {
                    recordKeyUse(by: principal, nowS: nowS)
                }
                return .user(principal)
            }
        } else if let principal = longTokens.principal(for: token, nowS: nowS),
            owners.keep(RecordOwner(rawValue: principal.owner))
        {
            return .user(principal)
        }
        return verifyUncached(token, nowS: nowS, owners: owners)
    }

    /// How many logins were revoked before their tokens expired.
    @inlinable @inline(__always)
    public var revocationCount: Int { shared.revocations.changes }

    /// A login was renewed or has ended on another node. Returns the keys of needless records.
    public func apply(_ end: EndedLogins.End, nowS: Int64) -> [Identifier] {
        shared.revocations.apply(end, nowS: UInt64(clamping: nowS))
    }

    public var revocationBytes: Int { shared.revocations.bytes }

    public func mergedWithExisting(_ new: Revocation) -> Revocation {
        shared.revocations.mergedWithExisting(new)
    }

    public func loggedOutS(of user: Identifier) -> UInt64 {
        shared.revocations.loggedOutS(of: user)
    }

    public func newestIssueTimeS(of user: Identifier) -> UInt64 {
        shared.revocations.newestIssueTimeS(of: user)
    }

    @inline(never)
    private mutating func evictRevokedTokens() {
        let history = shared.revocations.history
        let checkedAt = revocationsSeen
        revocationsSeen = history.count
        func isRevoked(_ token: Identity.Principal) -> Bool {
            let caller = Authentication.user(token).caller.with(checkedAt: checkedAt)
            return history.covers(caller, of: token.user)
        }
        cache.revoke(where: isRevoked)
        longTokens.revoke(where: isRevoked)
    }

    /// Makes each credential pass the whole check again.
    public mutating func clearCaches() {
        cache.revoke { _ in true }
        longTokens.revoke { _ in true }
    }

    /// Why `caller` did not accept these header values.
    public func rejectionReason(authorization: RawSpan?, apiKey: RawSpan?, nowS: Int64)
        -> TokenFault
    {
        if apiKey != nil { return .noKey }
        guard let authorization,
            case .bearer(let range) = AuthorizationHeader.parse(authorization)
        else { return .missing }
        return rejectionReason(token: authorization.extracting(range), nowS: nowS)
    }

    public func rejectionReason(token: RawSpan, nowS: Int64) -> TokenFault {
        if APIKey.digest(of: token) != nil { return .noKey }
        let nowS = UInt64(clamping: nowS)
        switch verifier.verify(token, for: .access, nowS: nowS) {
        case .refused(.expired): return .refused(.expired)
        case .refused(.wrongUse): return .refused(.wrongUse)
        case .refused(.notYetValid): return .refused(.notYetValid)
        case .valid(let claims):
            if !isInForce(claims) { return .ended }
            // The token is valid, but for another node.
            guard claims.subject == .admin, !isValidAdminCredential(id: claims.token) else {
                return .refused(.wrongClaims)
            }
            return claims.token.isForLocalAdmin ? .notLocal : .noAdmin
        case .refused: break
        }
        let isSigned = signatures.cachedVerdict(for: token)
        return switch application.verify(token, nowS: nowS, isSigned: isSigned) {
        case .refused(.expired):
            .expired(
                atS: application.claimsForDiagnostics(of: token, isSigned: isSigned)?.expiresAtS
                    ?? 0)
        case .refused(let reason): .refused(reason)
        case .unknownKey: .refused(.wrongSignature)
        case .valid(let claims) where shared.revocations.isRevoked(claims, nowS: nowS):
            .revoked(hasIssueTime: claims.issuedAtS != nil)
        case .valid: .tooManyTopics
        }
    }

    /// Whose token this is, if its signature is good. It need not be valid.
    public func subjectForDiagnostics(of token: RawSpan) -> (
        name: [UInt8], lists: (read: [[UInt8]], write: [[UInt8]])?
    )? {
        if let user = verifier.userNameForDiagnostics(in: token) {
            var name: [UInt8] = []
            user.append(to: &name)
            return (name, nil)
        }
        guard
            let claims = application.claimsForDiagnostics(
                of: token, isSigned: signatures.cachedVerdict(for: token))
        else { return nil }
        return (claims.name, claims.read.map { ($0.topics, claims.write?.topics ?? []) })
    }

    /// Whether the admin's token or API key with this id is valid on this node.
    private func isValidAdminCredential(id: Identifier) -> Bool {
        id.isForLocalAdmin ? isLocalMode : hasAdmin
    }

    private func isInForce(_ claims: Claims) -> Bool {
        shared.revocations.withEndedLogins { $0.isInForce(claims) }
    }

    @inline(never)
    private mutating func verifyUncached(
        _ token: RawSpan, nowS: UInt64, owners: OwnerNumbers
    ) -> Authentication {
        let baseline = cache.baseline
        if let digest = APIKey.digest(of: token) {
            return verifyAPIKey(
                token, digest: digest, baseline: baseline, nowS: nowS, owners: owners)
        }
        guard case .valid(let claims) = verifier.verify(token, for: .access, nowS: nowS) else {
            return verifyApplicationToken(token, nowS: nowS, owners: owners)
        }
        let isAdmin = claims.subject == .admin
        // In our own tokens, subject and name agree on who is the admin. A name alone must not
        // grant system rights.
        guard isAdmin == (claims.name == .admin),
            !isAdmin || isValidAdminCredential(id: claims.token),
            isInForce(claims)
        else { return .invalid }
        var name: [UInt8] = []
        claims.name.append(to: &name)
        guard let owner = ownerNumber(of: claims.subject, name: name, in: owners) else {
            return .invalid
        }
        let principal = Identity.Principal(
            claims, owner: owner, scopes: isAdmin ? [.read, .write, .admin] : [.read, .write])
        cache.remember(token, as: principal, asOf: baseline, nowS: nowS)
        return .user(principal)
    }

    private mutating func verifyAPIKey(
        _ token: RawSpan, digest: Digest, baseline: TokenCache.Baseline, nowS: UInt64,
        owners: OwnerNumbers
    ) -> Authentication {
        guard let found = shared.keys.find(digest, nowMs: nowS * 1000),
            found.key.user != .admin || isValidAdminCredential(id: found.key.id)
        else { return .invalid }
        var name: [UInt8] = []
        found.key.owner.append(to: &name)
        guard let owner = ownerNumber(of: found.key.user, name: name, in: owners) else {
            return .invalid
        }
        let endsAtS = found.key.expiresAtMs == 0 ? UInt64.max : found.key.expiresAtMs / 1000
        let principal = Identity.Principal(
            user: found.key.user, login: found.key.id, credential: found.key.id,
            expiresAtS: endsAtS, owner: owner, scopes: found.key.scopes, topics: found.topics,
            opensTopics: found.key.opensTopics)
        cache.remember(token, as: principal, asOf: baseline, nowS: nowS)
        recordKeyUse(by: principal, nowS: nowS)
        return .user(principal)
    }

    /// Remembers when an API key was last used, once a minute.
    private mutating func recordKeyUse(by principal: Identity.Principal, nowS: UInt64) {
        if principal.credential == usedKey, nowS < usedAgainS { return }
        usedKey = principal.credential
        usedAgainS = nowS + KeyRing.recordedEveryMs / 1000
        shared.keys.recordUse(of: principal.credential, atMs: nowS * 1000)
    }

    /// Revokes a deleted API key. Every shard refuses it from the next request on.
    public func revoke(key: StoredKey) {
        shared.revocations.history.record(.init(deleting: key))
    }

    /// Verifies one of our refresh tokens. `AccountService` checks whether it was used before.
    public func verifyRefreshToken(_ token: RawSpan, nowS: Int64) -> TokenVerdict {
        verifier.verify(token, for: .refresh, nowS: UInt64(clamping: nowS))
    }

    /// Verifies a token that the application or its login service has signed. Such a token never
    /// identifies an account of this node, whatever its `sub` says.
    private mutating func verifyApplicationToken(
        _ token: RawSpan, nowS: UInt64, owners: OwnerNumbers
    ) -> Authentication {
        let baseline = longTokens.baseline
        let shortBaseline = cache.baseline
        reloadPublicKeysIfChanged()
        let verdict = application.verify(
            token, nowS: nowS, isSigned: signatures.cachedVerdict(for: token))
        if verdict == .unknownKey { keys?.requestReload() }
        if case .valid(let claims) = verdict { shared.revocations.recordIssueTime(of: claims) }
        guard case .valid(let claims) = verdict, !shared.revocations.isRevoked(claims, nowS: nowS),
            let owner = ownerNumber(of: claims.identifier, name: claims.name, in: owners)
        else { return .invalid }
        var topics: GrantsNumber = 0
        if claims.read != nil || claims.write != nil {
            var list = Grants()
            for topic in claims.read?.topics ?? [] { list.add(topic, for: .read) }
            for topic in claims.write?.topics ?? [] { list.add(topic, for: .write) }
            for topic in claims.mark?.topics ?? [] { list.add(topic, for: .mark) }
            let number = shared.grants.findOrAddNumber(
                of: list, endsAtS: claims.expiresAtS, nowS: nowS)
            guard let number else { return .invalid }
            topics = number
        }
        var scopes: Scopes = [.read, .write]
        if claims.isAdmin { scopes.insert(.admin) }
        if claims.isBackend { scopes.insert(.backend) }
        let principal = Identity.Principal(
            user: claims.identifier, login: claims.session, credential: claims.identifier,
            expiresAtS: claims.expiresAtS, owner: owner, scopes: scopes, topics: topics,
            opensTopics: true)
        if token.byteCount <= cache.tokenBytesMax {
            cache.remember(token, as: principal, asOf: shortBaseline, nowS: nowS)
        } else {
            longTokens.remember(token, as: principal, asOf: baseline, nowS: nowS)
        }
        return .user(principal)
    }

    private mutating func reloadPublicKeysIfChanged() {
        guard let keys, keys.changes != keysSeen else { return }
        keysSeen = keys.changes
        application.keys = keys.current()
        signatures.removeAll()
    }

    /// The public keys with which a worker must check the signature first, and their change
    /// counter. nil: the token is already known, or has no public-key signature.
    public mutating func keysForSignatureCheck(_ token: RawSpan, nowS: Int64, owners: OwnerNumbers)
        -> (PublicKeys, seen: Int)?
    {
        if shared.revocations.changes != revocationsSeen { evictRevokedTokens() }
        let nowS = UInt64(clamping: nowS)
        let cached =
            token.byteCount <= cache.tokenBytesMax
            ? cache.principal(for: token, nowS: nowS) : longTokens.principal(for: token, nowS: nowS)
        let isKnown = cached.map { owners.keep(RecordOwner(rawValue: $0.owner)) } ?? false
        guard !isKnown, ApplicationVerifier.usesPublicKeyAlgorithm(token) else { return nil }
        reloadPublicKeysIfChanged()
        guard signatures.cachedVerdict(for: token) == nil, let keys = application.keys else {
            return nil
        }
        return (keys, keysSeen)
    }

    /// Keeps the worker's result, unless the public keys have changed since the check began.
    public mutating func recordSignatureCheck(of token: [UInt8], isSigned: Bool, keysSeen: Int) {
        if keysSeen == self.keysSeen { signatures.add(token, isSigned: isSigned) }
    }

    private mutating func ownerNumber(
        of id: Identifier, name: [UInt8], in owners: OwnerNumbers
    ) -> UInt32? {
        guard let (number, isNew) = owners.signIn(id, name: name.bytes) else { return nil }
        if isNew { newOwner = (id, name) }
        return number
    }
}
