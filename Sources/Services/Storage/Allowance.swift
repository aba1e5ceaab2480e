public import Keyspace
import Machine

/// Limits how many table numbers or content type numbers each user may take. All users share one
/// supply, which only a restart refills. A user may take only as many as stay free for the others.
/// The admin has no limit, and a backend may take the whole supply.
@usableFromInline final class Allowance: Sendable {
    private let countMax: Int
    private let counts: Guarded<(free: Int, ofUser: [UInt32: Int], newUsers: [Principal])>

    init(countMax: Int, supply: Int) {
        self.countMax = countMax
        counts = Guarded((free: supply, ofUser: [:], newUsers: []))
    }

    /// Counts one more. False: the user has reached the limit.
    @usableFromInline func acquire(for caller: Caller) -> Bool {
        if caller.isAdmin { return true }
        return counts.withLock { counts in
            let count = counts.ofUser[caller.principal.rawValue] ?? 0
            guard caller.isBackend ? counts.free > 0 : count < min(countMax, counts.free) else {
                return false
            }
            counts.ofUser[caller.principal.rawValue] = count + 1
            if count == 0 { counts.newUsers.append(caller.principal) }
            counts.free -= 1
            return true
        }
    }

    /// The users who have taken their first number since the last call.
    func takeNewUsers() -> [Principal] { counts.withLock { exchange(&$0.newUsers, with: []) } }
}
