public import Identity
import Machine
public import Synchronization

/// A revocation of credentials that have not expired yet.
enum RevocationEvent: Hashable {
    /// A login or an API key, by the lower half of its identifier, which is random.
    case login(UInt64)
    /// All credentials of a user.
    case user(Identifier)
    /// A backend's revocation of a user or a login, by the lower half of its identifier. It spares
    /// backends and admins.
    case unprivileged(UInt64)
    /// A user has a new password. For the shards this is like `user`, but no record is stored.
    case password(Identifier)
    /// One of the keys in `--token-keys` was withdrawn. The node does not track which key signed
    /// which token, so all application tokens are verified again.
    case applicationKey
    /// Stands for dropped revocations that are very old.
    case everybody
}

/// The revocations that a shard has not seen yet.
public struct RevocationSet {
    private var logins: Set<UInt64> = []
    private var users: Set<Identifier> = []
    private var unprivileged: Set<UInt64> = []
    private var isOfEverybody = false
    private var hasApplicationKey = false

    mutating func add(_ end: RevocationEvent) {
        switch end {
        case .login(let login): logins.insert(login)
        case .user(let user), .password(let user): users.insert(user)
        case .unprivileged(let id): unprivileged.insert(id)
        case .applicationKey: hasApplicationKey = true
        case .everybody: isOfEverybody = true
        }
    }

    func covers(login: UInt64, of user: Identifier, opensTopics: Bool, isPrivileged: Bool = false)
        -> Bool
    {
        logins.contains(login) || users.contains(user) || isOfEverybody
            || (opensTopics && hasApplicationKey)
            || (!isPrivileged && (unprivileged.contains(login) || unprivileged.contains(user.low)))
    }
}

/// The logins that were revoked before their tokens expired, shared by all shards.
///
/// A revocation takes effect at once: a shard reads `changes` before it accepts a credential or
/// delivers an event, so it sees every acknowledged revocation. This costs one load per token. A
/// shard reads the revocations only when the counter has changed.
public final class RevocationRegistry: Sendable {
    /// At this many revocations the older half is dropped.
    private static let recentMax = 4096
    /// Beyond this many users in `dropped`, `everybody` stands for the older ones.
    static let droppedMax = 32_768

    private struct State: ~Copyable {
        var ended = EndedLogins()
        var revocations = Revocations()
        /// Once a revocation is dropped, `wider` stands for it: all credentials of its user. So a
        /// shard that is far behind ends too many sessions, but not those of other users.
        var recent: [(end: RevocationEvent, wider: RevocationEvent)] = []
        /// How many revocations were dropped from `recent`.
        var droppedCount = 0
        /// The number of the last dropped revocation that each key stands for.
        var dropped: [RevocationEvent: Int] = [:]
        var checkAdminPassword: (@Sendable () -> Void)?
    }

    private let state = Guarded(State())
    @usableFromInline let count = Atomic<Int>(0)

    /// Increases with every revocation.
    @inlinable public var changes: Int { count.load(ordering: .acquiring) }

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
            switch end {
            case .one(let login):
                recordRevocation(.login(login.id.low), wider: .user(login.user), in: &state)
            case .all(let user, _): recordRevocation(.user(user), wider: .user(user), in: &state)
            case .application(let revoked):
                guard state.revocations.add(revoked, nowS: nowS) else { break }
                if revoked.sparesPrivileged {
                    recordRevocation(
                        .unprivileged(revoked.session.low), wider: .unprivileged(revoked.user.low),
                        in: &state)
                    break
                }
                let user = RevocationEvent.user(revoked.user)
                recordRevocation(
                    revoked.session == revoked.user ? user : .login(revoked.session.low),
                    wider: user, in: &state)
            case .renewed: break
            }
            return state.ended.apply(end, nowS: nowS)
        }
    }

    /// Ends the logins that were made with another password than the account has now.
    public func updatePassword(of account: Account) {
        state.withLock { state in
            if state.ended.updatePassword(of: account) {
                recordRevocation(.password(account.id), wider: .user(account.id), in: &state)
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

    /// The memory of the revocations of application tokens.
    var bytes: Int { state.withLock { $0.revocations.bytes } }

    func revoke(key: StoredKey) {
        state.withLock { recordRevocation(.login(key.id.low), wider: .user(key.user), in: &$0) }
    }

    func revokeApplicationTokens() {
        state.withLock { recordRevocation(.applicationKey, wider: .applicationKey, in: &$0) }
    }

    private func recordRevocation(
        _ end: RevocationEvent, wider: RevocationEvent, in state: inout State
    ) {
        if state.recent.count >= Self.recentMax {
            for old in state.recent.prefix(Self.recentMax / 2) {
                state.droppedCount += 1
                state.dropped[old.wider] = state.droppedCount
            }
            state.recent.removeFirst(Self.recentMax / 2)
            if state.dropped.count > Self.droppedMax {
                let last = state.droppedCount - Self.droppedMax / 2
                state.dropped = state.dropped.filter { $0.value > last }
                state.dropped[.everybody] = state.dropped[.everybody] ?? last
            }
        }
        state.recent.append((end, wider))
        count.store(state.droppedCount + state.recent.count, ordering: .releasing)
    }

    /// Returns the revocations since `seen` and advances `seen`.
    func readRevocations(since seen: inout Int) -> RevocationSet {
        state.withLock { state in
            var revocations = RevocationSet()
            if seen < state.droppedCount {
                for (wider, number) in state.dropped where number > seen { revocations.add(wider) }
            }
            for new in state.recent.dropFirst(max(0, seen - state.droppedCount)) {
                revocations.add(new.end)
            }
            seen = state.droppedCount + state.recent.count
            return revocations
        }
    }

    /// The revocation of all the user's logins, if there was one since `seen`.
    func revocationOfAllLogins(of user: Identifier, since seen: Int) -> EndedLogins.End? {
        state.withLock { state in
            let new = state.recent.dropFirst(max(0, seen - state.droppedCount))
            guard new.contains(where: { $0.end == .user(user) }) else { return nil }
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
