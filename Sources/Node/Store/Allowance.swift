import Keyspace
import Machine

/// Limits how many table numbers or content type numbers each user may take. All users share one
/// supply, which only a restart refills. The admin has no limit.
final class Allowance: Sendable {
    private let countMax: Int
    private let counts = Guarded<[UInt32: Int]>([:])

    init(countMax: Int) { self.countMax = countMax }

    /// Counts one more. False: the user has reached the limit.
    func take(for asker: Asker) -> Bool {
        if asker.isAdmin { return true }
        return counts.withLock { counts in
            let count = counts[asker.principal.rawValue] ?? 0
            guard count < countMax else { return false }
            counts[asker.principal.rawValue] = count + 1
            return true
        }
    }
}
