public import Wire

/// The end of the tokens that an application has signed for a user, or for one of the user's
/// devices.
public struct Revocation: Equatable, Sendable, BitwiseCopyable {
    public let user: Identifier
    /// See `ApplicationClaims.session`. It equals `user` if all of the user's tokens end.
    public let session: Identifier
    public var issuedUpToS: UInt64
    /// The tokens are refused until this time.
    public var untilS: UInt64
    /// A backend has asked for it, so it spares the tokens of backends and admins.
    public var sparesPrivileged = false

    /// The key of its record. A backend's revocation has its own, so it never replaces the admin's.
    var key: Identifier { sparesPrivileged ? session.twin : session }

    public init(user: Identifier, session: Identifier, issuedUpToS: UInt64, untilS: UInt64) {
        self.user = user
        self.session = session
        self.issuedUpToS = issuedUpToS
        self.untilS = untilS
    }
}

/// What `POST /token/revoke` asks for.
public struct RevocationRequest: Sendable {
    /// The longest wait of a reply, which allows for a signer whose clock is a second slow.
    public static let replyDelayMsMax: UInt64 = 2000

    public let user: Identifier
    private let session: Identifier
    private let keepS: UInt64
    /// The time on the clock that signs the tokens, if the request says it.
    private let beforeS: UInt64?

    /// nil: `sub` is missing, or a field is empty or of the wrong type. An empty `sid` must not sign
    /// out all devices.
    public init?(_ body: JSONText, keepS: UInt64) {
        guard let subject = body.nonEmptyName("sub"),
            !body.hasField("sid") || body.nonEmptyName("sid") != nil,
            !body.hasField("before") || body.seconds("before") != nil,
            let issuer = body.hasField("iss") ? body.string(forField: "iss") : []
        else { return nil }
        user = ApplicationClaims.userIdentifier(issuer: issuer, subject: subject)
        session = ApplicationClaims.sessionIdentifier(body.nonEmptyName("sid"), of: user)
        beforeS = body.seconds("before")
        self.keepS = keepS
    }

    /// `newestSeenS` is the newest `iat` that the node has seen from the user. The limit keeps a
    /// wrong time, such as one in milliseconds, from locking the user out for long.
    public func makeRevocation(nowS: UInt64, newestSeenS: UInt64) -> Revocation {
        let latestS = max(nowS, newestSeenS, beforeS ?? 0)
        let upToS = min(latestS, nowS + Token.clockSkewMaxS)
        return Revocation(
            user: user, session: session, issuedUpToS: upToS, untilS: upToS + 1 + keepS)
    }

    /// When to reply to a request that came at `nowMs`, so that a token which is signed afterwards
    /// has a greater `iat` than `revocation` covers.
    ///
    /// A signer whose clock is ahead had reached that second before the request, and is past it one
    /// second later. So the reply need not wait until the node's own clock gets there.
    public func replyTimeMs(for revocation: Revocation, nowMs: UInt64) -> UInt64 {
        let upToS = revocation.issuedUpToS
        // Nothing says that the signer's clock differs from the node's.
        if beforeS == nil, upToS == nowMs / 1000 { return (upToS + 1) * 1000 }
        return nowMs + (beforeS == upToS - 1 ? Self.replyDelayMsMax : 1000)
    }
}

/// The revocations of application tokens that are in force.
public struct Revocations {
    /// The memory of an entry, in a table that has just grown.
    private static let entryBytes = 96

    private var entries: [Identifier: (issuedUpToS: UInt64, untilS: UInt64)] = [:]
    private var sweepAtCount = 1024

    public init() {}

    public var bytes: Int { entries.count * Self.entryBytes }

    /// Up to when the tokens of a session are revoked, alone or with all of its user's; 0 if none is.
    public func revokedUpToS(
        user: Identifier, session: Identifier, isPrivileged: Bool, nowS: UInt64
    )
        -> UInt64
    {
        func lastS(_ id: Identifier) -> UInt64 {
            guard let entry = entries[id], nowS < entry.untilS else { return 0 }
            return entry.issuedUpToS
        }
        let byAdmin = max(lastS(user), lastS(session))
        return isPrivileged ? byAdmin : max(byAdmin, lastS(user.twin), lastS(session.twin))
    }

    /// A token without `iat` counts as issued before every revocation.
    public func isRevoked(_ claims: ApplicationClaims, nowS: UInt64) -> Bool {
        guard !entries.isEmpty else { return false }
        let lastS = revokedUpToS(
            user: claims.identifier, session: claims.session,
            isPrivileged: claims.isAdmin || claims.isBackend, nowS: nowS)
        return lastS > 0 && claims.issuedAtS ?? 0 <= lastS
    }

    /// The revocation together with an earlier one of the same tokens, which it must not shorten.
    public func mergedWithExisting(_ new: Revocation) -> Revocation {
        guard let old = entries[new.key] else { return new }
        var merged = new
        merged.issuedUpToS = max(new.issuedUpToS, old.issuedUpToS)
        merged.untilS = max(new.untilS, old.untilS)
        return merged
    }

    /// False: it revokes no further token.
    public mutating func add(_ new: Revocation, nowS: UInt64) -> Bool {
        if entries.count >= sweepAtCount {
            entries = entries.filter { nowS < $0.value.untilS }
            sweepAtCount = max(1024, 2 * entries.count)
        }
        let merged = mergedWithExisting(new)
        let old = entries.updateValue((merged.issuedUpToS, merged.untilS), forKey: new.key)
        return old?.issuedUpToS != merged.issuedUpToS
    }
}
