public import Keyspace
import Machine

/// Limits how many table numbers or content type numbers each user may take. All users share one
/// supply, which only a restart refills. A user may take only as many as stay free for the others.
/// The admin has no limit, and a backend may take the whole supply.
@usableFromInline final class Allowance: Sendable {
    private let countMax: Int
    private let counts: Guarded<(free: Int, ofUser: [UInt32: Int])>

    init(countMax: Int, supply: Int) {
        self.countMax = countMax
        counts = Guarded((free: supply, ofUser: [:]))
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
            counts.free -= 1
            return true
        }
    }
}
