import Identity
import Machine
import Synchronization

/// Credentials that are not believed any more, though they have not expired.
enum EarlyEnd: Equatable {
    case login(EndedLogins.End)
    /// An API key was deleted.
    case key(Identifier)
    /// One of the keys in `--token-keys` was withdrawn. Nobody notes which key has signed what, so all
    /// tokens of the application are verified again.
    case applicationKey
}

/// The logins that have ended before their tokens did, for all shards of the node.
///
/// An end takes effect at once: a shard reads `changes` before it accepts a credential or delivers
/// an event, so it sees every end that was acknowledged. Shards ask at each token, which is one
/// load, and look at what ended only when the number has changed.
final class LoginEnds: Sendable {
    /// A shard that missed more forgets all credentials that it had verified.
    private static let recentMax = 4096

    private struct State: ~Copyable {
        var ended = EndedLogins()
        var recent: [EarlyEnd] = []
        /// Ends before those in `recent`.
        var forgotten = 0
    }

    private let state = Guarded(State())
    private let count = Atomic<Int>(0)

    /// Grows with every end.
    var changes: Int { count.load(ordering: .acquiring) }

    func isInForce(_ claims: Claims) -> Bool {
        state.withLock { $0.ended.isInForce(claims) }
    }

    func issueTimeS(for user: Identifier, nowS: UInt64) -> UInt64 {
        state.withLock { $0.ended.issueTimeS(for: user, nowS: nowS) }
    }

    /// Ends a login, or all logins of a user. The result is to be stored.
    func end(login: Identifier?, of user: Identifier, nowS: UInt64, lifetimeS: UInt64)
        -> EndedLogins.End
    {
        state.withLock { state in
            let end =
                login.map {
                    state.ended.end(login: $0, of: user, nowS: nowS, lifetimeS: lifetimeS)
                } ?? state.ended.endAll(of: user, nowS: nowS)
            note(.login(end), &state)
            return end
        }
    }

    /// Takes an end from the store.
    func apply(_ end: EndedLogins.End) {
        state.withLock { state in
            state.ended.apply(end)
            note(.login(end), &state)
        }
    }

    /// Redeems a refresh token, which works once. Only the desk tracks used tokens, so the shards
    /// are not notified.
    func renew(_ claims: Claims, nowS: UInt64) -> EndedLogins.Renewal {
        state.withLock { state in
            let renewal = state.ended.renew(claims, nowS: nowS)
            if case .reused(let end) = renewal { note(.login(end), &state) }
            return renewal
        }
    }

    func end(key: Identifier) { state.withLock { note(.key(key), &$0) } }

    func endApplicationKey() { state.withLock { note(.applicationKey, &$0) } }

    private func note(_ end: EarlyEnd, _ state: inout State) {
        if state.recent.count >= Self.recentMax {
            state.forgotten += state.recent.count
            state.recent.removeAll(keepingCapacity: true)
        }
        state.recent.append(end)
        count.store(state.forgotten + state.recent.count, ordering: .releasing)
    }

    /// What has ended since `seen`, which is brought up to date; nil: more than is remembered.
    func takeNew(since seen: inout Int) -> [EarlyEnd]? {
        state.withLock { state in
            let from = seen - state.forgotten
            seen = state.forgotten + state.recent.count
            return from < 0 ? nil : Array(state.recent[from...])
        }
    }
}
