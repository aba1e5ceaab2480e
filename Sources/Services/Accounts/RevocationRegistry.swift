public import Identity
import Machine
public import Storage

/// The logins that were revoked before their tokens expired, shared by all shards.
///
/// It decides whether a token is still accepted. What was accepted earlier is judged by `history`,
/// to which it reports each revocation. A shard compares `changes` before it believes a cached token.
public final class RevocationRegistry: Sendable {
    private struct State: ~Copyable {
        var ended = EndedLogins()
        var revocations = Revocations()
        var futureIssueTimes = FutureIssueTimes()
        var databaseReadMs = Int64.max
    }

    private let state = Guarded(State())
    public let history = RevocationHistory()

    /// Increases with every revocation.
    @inlinable public var changes: Int { history.count }

    func withEndedLogins<Value: Sendable>(_ body: (borrowing EndedLogins) -> Value) -> Value {
        state.withLock { body($0.ended) }
    }

    /// Call before any token is checked.
    func setAdminTags(_ adminTags: [AdminPasswordTag]) {
        state.withLock { $0.ended.setAdminTags(adminTags) }
    }

    /// Returns the keys of the records that `end` makes needless. Only `AccountService` checks refresh
    /// tokens, so the shards are not notified of a renewal.
    public func apply(_ end: EndedLogins.End, nowS: UInt64) -> [Identifier] {
        state.withLock { state in
            if case .application(let revoked) = end, !state.revocations.add(revoked, nowS: nowS) {
                return []
            }
            if let event = RevocationHistory.Event(end) { history.record(event, nowS: nowS) }
            return state.ended.apply(end, nowS: nowS)
        }
    }

    /// Ends the logins that were made with another password than the account has now, and all
    /// credentials of an account that was disabled.
    public func updatePassword(of account: Account) {
        state.withLock { state in
            if state.ended.updatePassword(of: account) {
                history.record(.init(of: account.id, .allLogins))
            }
        }
    }

    /// `session` is that of an application's token, or else the user.
    public func currentEra(
        of user: Identifier, session: Identifier, isPrivileged: Bool, nowS: UInt64
    )
        -> EndedLogins.Era
    {
        state.withLock { state in
            let era = state.ended.era(of: user)
            let revokedS = state.revocations.revokedUpToS(
                user: user, session: session, isPrivileged: isPrivileged, nowS: nowS)
            return EndedLogins.Era(
                password: era.password, loggedOutS: max(era.loggedOutS, revokedS))
        }
    }

    /// Whether this node has read `DATABASE_URL` since a time, and so knows the passwords and API keys
    /// that other nodes had then. Without a database it is always true.
    public func hasReadDatabase(sinceMs: Int64) -> Bool {
        state.withLock { $0.databaseReadMs >= sinceMs }
    }

    func didReadDatabase(asOfMs: Int64) { state.withLock { $0.databaseReadMs = asOfMs } }

    func isRevoked(_ claims: ApplicationClaims, nowS: UInt64) -> Bool {
        state.withLock { $0.revocations.isRevoked(claims, nowS: nowS) }
    }

    func mergedWithExisting(_ new: Revocation) -> Revocation {
        state.withLock { $0.revocations.mergedWithExisting(new) }
    }

    /// The user's logins with a start up to this time have ended.
    func loggedOutS(of user: Identifier) -> UInt64 {
        state.withLock { $0.ended.loggedOutS(of: user) }
    }

    /// Remembers the `iat` of a verified token, if a revocation up to this node's time would miss it.
    func recordIssueTime(of claims: ApplicationClaims) {
        guard let issuedAtS = claims.issuedAtS, issuedAtS > Clock.wallMs() / 1000 else { return }
        let user = claims.identifier
        state.withLock { $0.futureIssueTimes.record(issuedAtS, of: user) }
    }

    /// No token of the user that this node has seen is later than both this time and the clock.
    func newestIssueTimeS(of user: Identifier) -> UInt64 {
        state.withLock { $0.futureIssueTimes.newestS(of: user) }
    }

    /// The memory of the revocations of application tokens, and of the history.
    var bytes: Int {
        state.withLock { $0.revocations.bytes + $0.futureIssueTimes.bytes } + history.bytes
    }
}
