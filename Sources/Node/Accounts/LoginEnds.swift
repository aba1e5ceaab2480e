import Identity
import Machine
import Synchronization

/// A revocation of credentials that have not expired yet.
enum EarlyEnd: Equatable {
    case login(EndedLogins.End)
    /// An API key was deleted.
    case key(Identifier)
    /// One of the keys in `--token-keys` was withdrawn. The node does not track which key signed
    /// which token, so all application tokens are verified again.
    case applicationKey
}

/// The logins that were revoked before their tokens expired, shared by all shards.
///
/// A revocation takes effect at once: a shard reads `changes` before it accepts a credential or
/// delivers an event, so it sees every acknowledged revocation. This costs one load per token. A
/// shard reads the revocations only when the counter has changed.
final class LoginEnds: Sendable {
    /// A shard that misses more revocations than this clears its cache of verified credentials.
    private static let recentMax = 4096

    private struct State: ~Copyable {
        var ended = EndedLogins()
        var recent: [EarlyEnd] = []
        /// How many revocations were dropped from `recent`.
        var forgotten = 0
    }

    private let state = Guarded(State())
    private let count = Atomic<Int>(0)

    /// Increases with every revocation.
    var changes: Int { count.load(ordering: .acquiring) }

    func isInForce(_ claims: Claims) -> Bool {
        state.withLock { $0.ended.isInForce(claims) }
    }

    func issueTimeS(for user: Identifier, nowS: UInt64) -> UInt64 {
        state.withLock { $0.ended.issueTimeS(for: user, nowS: nowS) }
    }

    /// Revokes one login, or all logins of a user. The caller must store the result.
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

    /// Applies a revocation from the store.
    func apply(_ end: EndedLogins.End) {
        state.withLock { state in
            state.ended.apply(end)
            note(.login(end), &state)
        }
    }

    /// Redeems a refresh token, which works once. Only `AccountDesk` tracks used tokens, so the
    /// shards are not notified.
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

    /// Returns the revocations since `seen` and advances `seen`. nil: some of them were already
    /// dropped.
    func takeNew(since seen: inout Int) -> [EarlyEnd]? {
        state.withLock { state in
            let from = seen - state.forgotten
            seen = state.forgotten + state.recent.count
            return from < 0 ? nil : Array(state.recent[from...])
        }
    }
}
