/// Logins that were revoked before their tokens expired, and refresh tokens that were used.
///
/// A valid token needs no entry. A revocation is kept until the token would have expired, so memory
/// grows with logouts, not with logins. A revocation overrides everything older, in whatever order
/// nodes receive it.
public struct EndedLogins: ~Copyable {
    /// An entry takes 40 bytes. Above this limit, ending one login ends all logins of its user.
    public static let endedMaxDefault = 1 << 20

    /// A revocation. It must be stored, so that it applies after a restart and on other nodes.
    public enum End: Equatable, Sendable, BitwiseCopyable {
        /// A login (`sid`) or a refresh token (`jti`). The entry can be dropped after `untilS`.
        case one(Identifier, untilS: UInt64)
        /// All of a user's tokens that were issued up to `issuedUpToS`.
        case all(user: Identifier, issuedUpToS: UInt64)
    }

    private let endedMax: Int
    /// Maps each revoked identifier to the time after which it can be dropped.
    private var ended: [Identifier: UInt64] = [:]
    private var issuedUpToS: [Identifier: UInt64] = [:]
    /// The size of `ended` that triggers the next sweep of expired entries.
    private var sweepAtCount = 1024

    public init(endedMax: Int = endedMaxDefault) { self.endedMax = endedMax }

    public var count: Int { ended.count + issuedUpToS.count }

    /// Whether the login of a verified token is still active.
    public func isInForce(_ claims: Claims) -> Bool {
        isInForce(login: claims.login, of: claims.subject, issuedAtS: claims.issuedAtS)
    }

    public func isInForce(login: Identifier, of user: Identifier, issuedAtS: UInt64) -> Bool {
        if ended[login] != nil { return false }
        guard let last = issuedUpToS[user] else { return true }
        return issuedAtS > last
    }

    /// The `iat` of a user's next token: now, but at least a second after all revoked tokens.
    public func issueTimeS(for user: Identifier, nowS: UInt64) -> UInt64 {
        max(nowS, (issuedUpToS[user] ?? 0) + 1)
    }

    // MARK: Ending

    /// Revokes a login. `lifetimeS` is the longest lifetime of any of its tokens.
    public mutating func end(
        login: Identifier, of user: Identifier, nowS: UInt64, lifetimeS: UInt64 = Token.lifetimeMaxS
    ) -> End {
        sweep(nowS: nowS)
        guard ended.count < endedMax else { return endAll(of: user, nowS: nowS) }
        let end = End.one(login, untilS: nowS + lifetimeS + Token.clockSkewMaxS)
        apply(end)
        return end
    }

    /// Ends all logins of a user who logs out everywhere, changes the secret or is locked out.
    public mutating func endAll(of user: Identifier, nowS: UInt64) -> End {
        let end = End.all(user: user, issuedUpToS: issueTimeS(for: user, nowS: nowS))
        apply(end)
        return end
    }

    public enum Renewal: Equatable, Sendable {
        /// The login continues with new tokens. The caller stores the used token's revocation.
        case renewed(End)
        /// The token was used before. Somebody else has a copy of it, so its login ends.
        case reused(End)
        case ended
    }

    /// Uses a verified refresh token. It can be exchanged for new tokens only once.
    public mutating func renew(_ claims: Claims, nowS: UInt64) -> Renewal {
        guard isInForce(claims) else { return .ended }
        guard ended[claims.token] == nil else {
            return .reused(end(login: claims.login, of: claims.subject, nowS: nowS))
        }
        let left = claims.expiresAtS > nowS ? claims.expiresAtS - nowS : 0
        return .renewed(
            end(login: claims.token, of: claims.subject, nowS: nowS, lifetimeS: left))
    }

    /// Applies a stored revocation, at start or from another node.
    public mutating func apply(_ end: End) {
        switch end {
        case .one(let login, let untilS): ended[login] = max(untilS, ended[login] ?? 0)
        case .all(let user, let lastS): issuedUpToS[user] = max(lastS, issuedUpToS[user] ?? 0)
        }
    }

    /// Removes expired entries once their total count has doubled since the last sweep.
    private mutating func sweep(nowS: UInt64) {
        guard ended.count >= min(sweepAtCount, endedMax) else { return }
        ended = ended.filter { $0.value > nowS }
        sweepAtCount = max(1024, 2 * ended.count)
    }
}

/// The stored form of a revocation: a flat JSON object, keyed by the revoked identifier.
extension EndedLogins.End {
    public var identifier: Identifier {
        switch self {
        case .one(let login, _): login
        case .all(let user, _): user
        }
    }

    public var encoded: [UInt8] {
        var output: [UInt8] = []
        switch self {
        case .one(_, let untilS):
            output.append(ascii: #"{"until":"#)
            output.append(decimal: untilS)
        case .all(_, let lastS):
            output.append(ascii: #"{"issued_up_to":"#)
            output.append(decimal: lastS)
        }
        output.append(ascii: "}")
        return output
    }

    public init?(_ identifier: Identifier, encoded: RawSpan) {
        var object = FlatObject(encoded)
        guard case .member(let name, .number(let number)) = object.next(), object.next() == .end
        else { return nil }
        if encoded.matches("until", at: name) {
            self = .one(identifier, untilS: number)
        } else if encoded.matches("issued_up_to", at: name) {
            self = .all(user: identifier, issuedUpToS: number)
        } else {
            return nil
        }
    }
}
