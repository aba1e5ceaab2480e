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

    /// Whose tokens the body of `POST /token/revoke` names. nil: `sub` is missing, or a member is
    /// empty or of the wrong type. An empty `sid` must not sign out all devices.
    public static func target(of body: JSONText) -> (user: Identifier, session: Identifier)? {
        guard let subject = body.name("sub"), !body.hasField("sid") || body.name("sid") != nil,
            let issuer = body.hasField("iss") ? body.string(forField: "iss") : []
        else { return nil }
        let user = ApplicationClaims.identifier(issuer: issuer, subject: subject)
        return (user, ApplicationClaims.session(body.name("sid"), of: user))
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
    public func issuedUpToS(user: Identifier, session: Identifier, isPrivileged: Bool, nowS: UInt64)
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
    public func refuses(_ claims: ApplicationClaims, nowS: UInt64) -> Bool {
        guard !entries.isEmpty else { return false }
        let lastS = issuedUpToS(
            user: claims.identifier, session: claims.session,
            isPrivileged: claims.isAdmin || claims.isBackend, nowS: nowS)
        return lastS > 0 && claims.issuedAtS ?? 0 <= lastS
    }

    /// The revocation together with an earlier one of the same tokens, which it must not shorten.
    public func joined(_ new: Revocation) -> Revocation {
        guard let old = entries[new.key] else { return new }
        var joined = new
        joined.issuedUpToS = max(new.issuedUpToS, old.issuedUpToS)
        joined.untilS = max(new.untilS, old.untilS)
        return joined
    }

    /// False: it revokes no further token.
    public mutating func add(_ new: Revocation, nowS: UInt64) -> Bool {
        if entries.count >= sweepAtCount {
            entries = entries.filter { nowS < $0.value.untilS }
            sweepAtCount = max(1024, 2 * entries.count)
        }
        let joined = joined(new)
        let old = entries.updateValue((joined.issuedUpToS, joined.untilS), forKey: new.key)
        return old?.issuedUpToS != joined.issuedUpToS
    }
}
