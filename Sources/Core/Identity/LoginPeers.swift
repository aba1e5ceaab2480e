/// The other nodes that accept this node's logins, and may end them.
///
/// They decide how far a login's start is dated back. See `EndedLogins`. An earlier start is safe
/// against a clock that is further off. But a node that has missed an end of all logins issues dead
/// tokens for as long as it dates them back to before that end.
public enum LoginPeers: Equatable, Sendable {
    case none
    /// The nodes share their revocations. `agreedS` is the last time that a majority has confirmed.
    case cluster(agreedS: UInt64)
    /// The nodes share the accounts of `DATABASE_URL`, and never learn of each other's logouts. So
    /// only their clocks can tell that a login came after one.
    case database

    public func earliestStartS(nowS: UInt64) -> UInt64 {
        switch self {
        case .none:
            return nowS - min(nowS, Token.lifetimeMaxS)
        case .cluster(let agreedS):
            // This node's own clock may be far ahead. A node whose clock is more than a minute slow
            // acknowledges no revocation, and the second minute is a margin.
            let confirmedS = min(nowS, agreedS)
            return confirmedS - min(confirmedS, 2 * Token.clockSkewMaxS)
        case .database:
            return nowS
        }
    }
}
