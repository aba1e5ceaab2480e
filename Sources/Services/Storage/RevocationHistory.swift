public import Identity
public import Keyspace
import Machine
public import Synchronization

/// Which credentials were revoked, and in which order. All shards share it.
///
/// Each revocation gets the next number, and a `Caller` has the number at which its credential was
/// checked. So a request or a session can be judged at any later time, without its token: a
/// revocation with a higher number that names its login or its user has ended it.
/// See docs/internals/decisions/0072.
public final class RevocationHistory: Sendable {
    /// Which of a user's credentials a revocation names.
    public enum Scope: Equatable, Sendable {
        /// A login, a session of the application, or an API key.
        case login(LoginTag)
        case allLogins
    }

    public struct Event: Sendable {
        let user: Identifier
        let scope: Scope
        var sparesPrivileged = false
        /// The credentials are refused until this time, so the event is needed until then.
        var untilS = UInt64.max

        public init(of user: Identifier, _ scope: Scope) {
            self.user = user
            self.scope = scope
        }
    }

    /// The most revocations that the history keeps for one user. Beyond that, it merges the oldest
    /// two into an end of all logins. Connections from before those two must then sign in again.
    static let eventsOfUserMax = 256

    private struct Entry {
        let scope: Scope
        let sparesPrivileged: Bool
        /// It repeats a revocation when the cluster has agreed on it. See `recordAgreement`.
        let isForForwarded: Bool
        let number: Int

        func replaces(_ other: Entry) -> Bool {
            scope == other.scope && sparesPrivileged == other.sparesPrivileged
                && isForForwarded == other.isForForwarded
        }

        func covers(_ caller: Caller) -> Bool {
            guard number > caller.checkedAt else { return false }
            if sparesPrivileged, caller.isPrivileged { return false }
            if isForForwarded, !caller.login.isForwarded { return false }
            guard case .login(let login) = scope else { return true }
            return caller.login.mayBe(login)
        }
    }

    private struct User {
        /// The oldest is first.
        var entries: [Entry] = []
        var untilS: UInt64 = 0
        /// Where in the strong log the user last lost a credential.
        var agreed = Stamp(rawValue: 0)
    }

    private struct State {
        var users: [Identifier: User] = [:]
        var entryCount = 0
        var sweepAtCount = 1024
        /// The number of the last `recordWithdrawnKey`.
        var withdrawnKey = 0
        /// Up to this stamp, the strong log may have revocations of any user that are not here.
        var unknownUpTo = Stamp(rawValue: 0)
    }

    private let state = Guarded(State())
    @usableFromInline let lastNumber = Atomic<Int>(0)

    public init() {}

    /// The number of the last revocation. Read it before the credential is checked.
    @inlinable public var count: Int { lastNumber.load(ordering: .acquiring) }

    /// The memory, if the table and each list have just grown.
    public var bytes: Int {
        state.withLock { 160 * $0.users.count + 2 * MemoryLayout<Entry>.stride * $0.entryCount }
    }

    // MARK: Recording

    /// `nowS` lets it drop the users whose revocations have all run out.
    public func record(_ event: Event, nowS: UInt64 = 0) {
        state.withLock { state in
            if nowS > 0, state.users.count >= state.sweepAtCount {
                state.users = state.users.filter { nowS < $0.value.untilS }
                state.entryCount = state.users.values.reduce(0) { $0 + $1.entries.count }
                state.sweepAtCount = max(1024, 2 * state.users.count)
            }
            add(event, isForForwarded: false, to: &state)
        }
    }

    /// The cluster has agreed on a revocation. This node may have had it earlier, and still have taken
    /// requests from a node that lacked it. So it ends those once more.
    public func recordAgreement(on event: Event, at stamp: Stamp) {
        state.withLock { state in
            add(event, isForForwarded: true, to: &state)
            let former = state.users[event.user]?.agreed ?? stamp
            state.users[event.user]?.agreed = max(former, stamp)
        }
    }

    /// The history lacks what the cluster has agreed on up to this stamp: the node has restarted since,
    /// or has got those guards in a copy, which does not say whose API keys were deleted.
    public func recordUnknownAgreements(upTo stamp: Stamp) {
        state.withLock { $0.unknownUpTo = max($0.unknownUpTo, stamp) }
    }

    /// One of the keys in `--token-keys` was withdrawn. The node does not track which key has signed
    /// which token, so all of the application's tokens have to be checked again.
    public func recordWithdrawnKey() {
        state.withLock { state in
            state.withdrawnKey = count + 1
            lastNumber.add(1, ordering: .releasing)
        }
    }

    private func add(_ event: Event, isForForwarded: Bool, to state: inout State) {
        let new = Entry(
            scope: event.scope, sparesPrivileged: event.sparesPrivileged,
            isForForwarded: isForForwarded, number: count + 1)
        var user = state.users.removeValue(forKey: event.user) ?? User()
        state.entryCount -= user.entries.count
        user.entries.removeAll(where: new.replaces)
        user.entries.append(new)
        if user.entries.count > Self.eventsOfUserMax {
            let (first, second) = (user.entries[0], user.entries[1])
            let merged = Entry(
                scope: .allLogins,
                sparesPrivileged: first.sparesPrivileged && second.sparesPrivileged,
                isForForwarded: false, number: second.number)
            user.entries.replaceSubrange(0...1, with: [merged])
        }
        user.untilS = max(user.untilS, event.untilS)
        state.entryCount += user.entries.count
        state.users[event.user] = user
        lastNumber.add(1, ordering: .releasing)
    }

    // MARK: Asking

    /// Whether a revocation since `caller.checkedAt` names the caller's credential. `user` is the
    /// identifier of its principal.
    public func covers(_ caller: Caller, of user: Identifier) -> Bool {
        state.withLock { state in
            if state.withdrawnKey > caller.checkedAt, caller.rights.contains(.opensTopics) {
                return true
            }
            return state.users[user]?.entries.contains { $0.covers(caller) } ?? false
        }
    }

    /// Whether the user may have lost a credential that a node at `stamp` of the strong log still accepts.
    public func mayHaveAgreedRevocation(of user: Identifier, after stamp: Stamp) -> Bool {
        state.withLock { max($0.users[user]?.agreed ?? stamp, $0.unknownUpTo) > stamp }
    }
}

extension RevocationHistory.Event {
    /// nil: it is a renewal, which ends only refresh tokens.
    public init?(_ end: EndedLogins.End) {
        switch end {
        case .one(let login): self.init(of: login.user, .login(LoginTag(id: login.id.low)))
        case .all(let user, _): self.init(of: user, .allLogins)
        case .application(let revoked):
            let isOfUser = revoked.session == revoked.user
            self.init(
                of: revoked.user, isOfUser ? .allLogins : .login(.init(id: revoked.session.low)))
            sparesPrivileged = revoked.sparesPrivileged
            untilS = revoked.untilS
        case .renewed: return nil
        }
    }

    public init(deleting key: StoredKey) {
        self.init(of: key.user, .login(LoginTag(id: key.id.low)))
    }
}
