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
        var checkAdminPassword: (@Sendable () -> Void)?
    }

    private let state = Guarded(State())
    public let history = RevocationHistory()

    /// Increases with every revocation.
    @inlinable public var changes: Int { history.count }

    /// `body` may ask only about `user`.
    func withEndedLogins<Value: Sendable>(
        of user: Identifier, _ body: (borrowing EndedLogins) -> Value
    ) -> Value {
        prepareLookup(of: user)
        return state.withLock { body($0.ended) }
    }

    private func prepareLookup(of user: Identifier) {
        guard user == .admin else { return }
        let checkAdminPassword = state.withLock { $0.checkAdminPassword }
        checkAdminPassword?()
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

    /// Ends the logins that were made with another password than the account has now.
    public func updatePassword(of account: Account) {
        state.withLock { state in
            if state.ended.updatePassword(of: account) {
                history.record(.init(of: account.id, .allImplicitly))
            }
        }
    }

    /// `session` is that of an application's token, or else the user.
    public func currentEra(
        of user: Identifier, session: Identifier, isPrivileged: Bool, nowS: UInt64
    )
        -> EndedLogins.Era
    {
        prepareLookup(of: user)
        return state.withLock { state in
            let era = state.ended.era(of: user)
            let revokedS = state.revocations.revokedUpToS(
                user: user, session: session, isPrivileged: isPrivileged, nowS: nowS)
            return EndedLogins.Era(
                password: era.password, loggedOutS: max(era.loggedOutS, revokedS))
        }
    }

    func isRevoked(_ claims: ApplicationClaims, nowS: UInt64) -> Bool {
        state.withLock { $0.revocations.isRevoked(claims, nowS: nowS) }
    }

    func mergedWithExisting(_ new: Revocation) -> Revocation {
        state.withLock { $0.revocations.mergedWithExisting(new) }
    }

    /// The memory of the revocations of application tokens, and of the history.
    var bytes: Int { state.withLock { $0.revocations.bytes } + history.bytes }

    /// The revocation of all the user's logins, if there was one since `seen`.
    func revocationOfAllLogins(of user: Identifier, since seen: Int) -> EndedLogins.End? {
        state.withLock { state in
            guard history.hasEndedAllLogins(of: user, after: seen) else { return nil }
            return .all(user: user, issuedUpToS: state.ended.issueTimeS(for: user, nowS: 0) - 1)
        }
    }
}

// MARK: For `AdminPassword`

extension RevocationRegistry {
    /// Call before any token is checked.
    func beforeEachLookupOfAdmin(_ check: @escaping @Sendable () -> Void) {
        state.withLock { $0.checkAdminPassword = check }
    }

    func setAdminTags(_ adminTags: [AdminPasswordTag]) {
        state.withLock { $0.ended.setAdminTags(adminTags) }
    }

    /// The admin's tokens up to this time are revoked.
    var adminLoggedOutS: UInt64 { state.withLock { $0.ended.era(of: .admin).loggedOutS } }

    /// Revokes without notifying the shards, which have not accepted a login of the admin yet. A
    /// notification would end the admin's new session.
    func applyBeforeFirstLookup(_ end: EndedLogins.End, nowS: UInt64) {
        // The records that this makes needless expire by themselves.
        state.withLock { _ = $0.ended.apply(end, nowS: nowS) }
    }
}
