import Safety
import Wire

/// Logins that were revoked before their tokens expired, and how often each login was renewed.
///
/// A login needs no entry until it is renewed or revoked. From then on it has one, until its tokens
/// have expired. A revocation overrides everything older, in whatever order nodes receive it.
///
/// The upper half of a login's id names the password that it was made with. So a login ends with
/// its password, even if a node that had not learned of the change issued it later. The lower half
/// begins with the login's *start*, which a renewal keeps. The end of all logins covers the starts up
/// to a certain second.
///
/// A start is not the time of the login, because a node with a slower clock could not end that. It
/// is the second after the user's last end of all logins, or a time in the past if that is later.
/// The next end is later than the last one on any clock, so it covers that start.
public struct EndedLogins: ~Copyable {
    /// The most entries of one user, which take about 150 kB in the store. The admin has no limit.
    public static let ofUserMax = 1024

    public struct Login: Equatable, Sendable, BitwiseCopyable {
        /// The `sid`.
        public var id: Identifier
        public var user: Identifier
        /// The end of all logins up to this time covers every token of the login.
        var atS: UInt64
        /// The entry can be dropped after this time.
        public var untilS: UInt64
    }

    /// The end of tokens. It must be stored, so that it applies after a restart and on other nodes.
    public enum End: Equatable, Sendable, BitwiseCopyable {
        case one(Login)
        /// The first `count` refresh tokens of a login were used.
        case renewed(Login, count: UInt64)
        /// All of a user's logins with a start up to `issuedUpToS`.
        case all(user: Identifier, issuedUpToS: UInt64)
        /// Tokens that the application has signed. `Revocations` keeps these.
        case application(Revocation)
    }

    private struct Entry { var atS: UInt64 = 0, untilS: UInt64 = 0, renewals: UInt64 = 0 }

    /// The entries of each user, by the keys of their records.
    private var entries: [Identifier: [Identifier: Entry]] = [:]
    private var issuedUpToS: [Identifier: UInt64] = [:]
    /// The tag of each account's present password.
    private var passwordTags: [Identifier: UInt32] = [:]
    private var inactiveUsers: Set<Identifier> = []
    /// The tags of `ADMIN_PASSWORD`. New logins get the first.
    private var adminTags: [UInt32] = []
    /// Begins the id of a login that has a tag and a start. The ids of 1.3.0 have only a tag, and
    /// those of an admin without a password were random up to 2.0.0.
    private static let marker: UInt64 = 0x9d3a_51c8
    private static let undatedMarker: UInt64 = 0x9d3a_51c7
    /// How many entries may be written before the expired ones are removed.
    private var writesUntilSweep = 1024

    public init() {}

    public var count: Int { entries.values.reduce(issuedUpToS.count) { $0 + $1.count } }

    /// Whether the login of a verified token is still active.
    public func isInForce(_ claims: Claims) -> Bool {
        guard entries[claims.subject]?[claims.login] == nil,
            !inactiveUsers.contains(claims.subject)
        else { return false }
        if let tag = Self.tag(of: claims.login), tag != passwordTags[claims.subject] ?? tag {
            return false
        }
        if claims.subject == .admin, !hasPresentAdminPassword(claims) { return false }
        let startS = Self.startS(of: claims.login) ?? claims.issuedAtS
        return issuedUpToS[claims.subject].map { startS > $0 } ?? true
    }

    private static func startS(of login: Identifier) -> UInt64? {
        login.high >> 32 == marker ? login.low >> 32 : nil
    }

    private static func tag(of login: Identifier) -> UInt32? {
        let start = login.high >> 32
        return start == marker || start == undatedMarker
            ? UInt32(truncatingIfNeeded: login.high) : nil
    }

    /// A login without a tag ends, because its password is unknown.
    private func hasPresentAdminPassword(_ claims: Claims) -> Bool {
        if adminTags.isEmpty || claims.token.isForLocalAdmin { return true }
        return Self.tag(of: claims.login).map(adminTags.contains) ?? false
    }

    /// The user's logins with a start up to this time have ended; 0 if none has.
    public func loggedOutS(of user: Identifier) -> UInt64 { issuedUpToS[user] ?? 0 }

    /// The id of a new login with the user's present password. It outlasts the ends of all logins
    /// that this node knows, and also those before `earliestStartS`.
    public func makeLoginID(of user: Identifier, random: Identifier, earliestStartS: UInt64)
        -> Identifier
    {
        let tag = user == .admin ? adminTags.first : passwordTags[user]
        let startS = max(earliestStartS, loggedOutS(of: user) + 1)
        return Identifier(
            high: Self.marker << 32 | UInt64(tag ?? 0), low: startS << 32 | random.low >> 32)
    }

    /// Changes with each new password of a user, and each end of all their logins.
    public struct Era: Equatable, Sendable {
        public let password: UInt32
        public let loggedOutS: UInt64

        public init(password: UInt32, loggedOutS: UInt64) {
            self.password = password
            self.loggedOutS = loggedOutS
        }

        public func hasEnded(by present: Era) -> Bool {
            present.password != password || present.loggedOutS > loggedOutS
        }
    }

    /// A disabled account counts as logged out, also if the revocation of its ban is not stored yet.
    public func era(of user: Identifier) -> Era {
        let lastS = inactiveUsers.contains(user) ? .max : loggedOutS(of: user)
        return Era(password: passwordTags[user] ?? 0, loggedOutS: lastS)
    }

    // MARK: Deciding

    /// The revocation of all logins of a user.
    public func makeRevocation(ofAll user: Identifier, nowS: UInt64) -> End {
        .all(user: user, issuedUpToS: max(nowS, loggedOutS(of: user) + 1))
    }

    /// The revocation that a login asks for: of itself, or of all logins of its user. `lifetimeS` is
    /// the longest lifetime of the login's tokens. A user who has no capacity for another entry
    /// loses all logins.
    public func makeRevocation(
        login: Identifier, of user: Identifier, everywhere: Bool = false, nowS: UInt64,
        lifetimeS: UInt64
    ) -> End {
        let startS = Self.startS(of: login)
        // The login has ended while its request was in flight, so it must not end newer ones. That
        // end is stored again, because its own request may have failed.
        if let startS, startS <= loggedOutS(of: user) {
            return .all(user: user, issuedUpToS: loggedOutS(of: user))
        }
        guard !everywhere, hasCapacity(for: login, of: user, nowS: nowS) else {
            // The login may follow an end that has not reached this node yet.
            return makeRevocation(ofAll: user, nowS: max(nowS, startS ?? 0))
        }
        return .one(makeLogin(login, of: user, nowS: nowS, lifetimeS: lifetimeS))
    }

    public enum Renewal: Equatable, Sendable {
        /// The login continues. `next` is the `jti` of its next refresh token.
        case renewed(End, next: Identifier)
        /// The token was used before. Somebody else has a copy of it, so its login must end.
        case reused
        case ended
        /// The user has no capacity for another entry.
        case tooMany
    }

    /// Decides about a verified refresh token, which can be exchanged for new tokens only once.
    ///
    /// The `jti` of a login's first refresh token is random. Each later one is the upper half of
    /// the `sid` and the number of renewals. So one counter detects every token that was used.
    public func decideRenewal(_ claims: Claims, nowS: UInt64, lifetimeS: UInt64) -> Renewal {
        guard isInForce(claims) else { return .ended }
        let id = claims.login
        let user = claims.subject
        let number = claims.token.high == id.high ? claims.token.low : 0
        guard number >= entries[user]?[id.counterKey]?.renewals ?? 0 else { return .reused }
        guard hasCapacity(for: id, of: user, nowS: nowS) else { return .tooMany }
        return .renewed(
            .renewed(makeLogin(id, of: user, nowS: nowS, lifetimeS: lifetimeS), count: number &+ 1),
            next: Identifier(high: id.high, low: number &+ 1))
    }

    private func hasCapacity(for login: Identifier, of user: Identifier, nowS: UInt64) -> Bool {
        guard user != .admin, let own = entries[user], own[login.counterKey] == nil,
            own.count >= Self.ofUserMax
        else { return true }
        return own.values.count(where: { $0.untilS > nowS }) < Self.ofUserMax
    }

    private func makeLogin(_ id: Identifier, of user: Identifier, nowS: UInt64, lifetimeS: UInt64)
        -> Login
    {
        let atS = Self.startS(of: id) ?? max(nowS, loggedOutS(of: user) + 1)
        return Login(id: id, user: user, atS: atS, untilS: nowS + lifetimeS + Token.clockSkewMaxS)
    }

    // MARK: Applying

    /// Records an account's present password and state. True: logins have ended, because the
    /// password has changed or the account was disabled.
    public mutating func updatePassword(of account: Account) -> Bool {
        var isNewlyDisabled = false
        if account.state == .active {
            inactiveUsers.remove(account.id)
        } else {
            isNewlyDisabled = inactiveUsers.insert(account.id).inserted
        }
        let tag = account.password.tag
        guard let formerTag = passwordTags.updateValue(tag, forKey: account.id) else {
            return false
        }
        return formerTag != tag || isNewlyDisabled
    }

    public mutating func setAdminTags(_ tags: [AdminPasswordTag]) {
        adminTags = tags.map(\.password)
    }

    /// Applies a decision of this node, or a stored one. Returns the keys of the records that it
    /// makes needless.
    public mutating func apply(_ end: End, nowS: UInt64) -> [Identifier] {
        switch end {
        case .renewed(let login, let count):
            updateEntry(login, at: end.identifier, renewals: count, nowS: nowS)
            return []
        case .one(let login):
            updateEntry(login, at: end.identifier, renewals: 0, nowS: nowS)
            let counter = login.id.counterKey
            return entries[login.user]?.removeValue(forKey: counter) == nil ? [] : [counter]
        case .all(let user, let lastS):
            issuedUpToS[user] = max(lastS, issuedUpToS[user] ?? 0)
            let own = entries[user] ?? [:]
            let later = own.filter { $0.value.atS > lastS }
            entries[user] = later.isEmpty ? nil : later
            return own.keys.filter { later[$0] == nil }
        case .application: return []
        }
    }

    private mutating func updateEntry(
        _ login: Login, at key: Identifier, renewals: UInt64, nowS: UInt64
    ) {
        let old = entries[login.user]?[key] ?? Entry()
        entries[login.user, default: [:]][key] = Entry(
            atS: max(old.atS, login.atS), untilS: max(old.untilS, login.untilS),
            renewals: max(old.renewals, renewals))
        writesUntilSweep -= 1
        guard writesUntilSweep == 0 else { return }
        entries = entries.mapValues { own in own.filter { $0.value.untilS > nowS } }
            .filter { !$0.value.isEmpty }
        writesUntilSweep = max(1024, count)
    }
}

extension Identifier {
    /// A login's renewals are not stored under the key of its revocation. Otherwise a renewal on
    /// another node could overwrite the revocation.
    fileprivate var counterKey: Identifier { twin }

    /// The key of a second record about the same thing. The twin's twin is the identifier itself.
    var twin: Identifier { Identifier(high: high, low: ~low) }
}

/// The stored form: a flat JSON object under the key `identifier`.
extension EndedLogins.End {
    public var identifier: Identifier {
        switch self {
        case .one(let login): login.id
        case .renewed(let login, _): login.id.counterKey
        case .all(let user, _): user
        case .application(let revocation): revocation.key
        }
    }

    /// How long the record of `all` is kept: until the longest-lived token has expired.
    public static let allKeptS = Token.lifetimeMaxS + Token.clockSkewMaxS

    public var encoded: [UInt8] {
        func json(for login: EndedLogins.Login, renewals: (any JSONWritable)?) -> JSONText {
            JSONText([
                "until": login.untilS, "at": login.atS, "user": login.user.text,
                "renewals": renewals,
            ])
        }
        return switch self {
        case .one(let login): json(for: login, renewals: nil).bytes
        case .renewed(let login, let count): json(for: login, renewals: count).bytes
        case .all(_, let lastS): JSONText(["issued_up_to": lastS]).bytes
        case .application(let revocation):
            JSONText([
                "issued_up_to": revocation.issuedUpToS, "until": revocation.untilS,
                "user": revocation.user.text, "by": revocation.sparesPrivileged ? "backend" : nil,
            ]).bytes
        }
    }

    /// Whether a version before 1.3.0 has stored this end of a login, without its user.
    public static func isOfOlderVersion(_ encoded: RawSpan) -> Bool {
        JSONText(object: Array(encoded)).map { $0.hasField("until") && !$0.hasField("user") }
            ?? false
    }

    public init?(_ identifier: Identifier, encoded: RawSpan) {
        guard let object = JSONText(object: Array(encoded)) else {
            return nil
        }
        let user = object.string(forField: "user").flatMap { Identifier($0.bytes) }
        if let lastS = object.seconds("issued_up_to") {
            if let user, let untilS = object.seconds("until") {
                let isByBackend = object.hasField("by")
                var revocation = Revocation(
                    user: user, session: isByBackend ? identifier.twin : identifier,
                    issuedUpToS: lastS, untilS: untilS)
                revocation.sparesPrivileged = isByBackend
                self = .application(revocation)
            } else {
                self = .all(user: identifier, issuedUpToS: lastS)
            }
            return
        }
        guard let user, let untilS = object.seconds("until") else { return nil }
        let count = object.seconds("renewals")
        let login = EndedLogins.Login(
            id: count == nil ? identifier : identifier.counterKey,
            user: user, atS: object.seconds("at") ?? 0, untilS: untilS)
        self = count.map { .renewed(login, count: $0) } ?? .one(login)
    }
}
