import Storage
import Keyspace
import Machine

/// Removes the expired fields of hashes that no transaction has locked.
extension Shard {
    /// The time per turn for removing expired fields.
    private static var expiringNsMax: UInt64 { 250_000 }

    /// The retry delay for a hash that is locked, or whose update found no memory.
    private static var expiringRetryMs: Int64 { 10 }

    /// The retry delay for a hash whose fields may not expire by this node's clock.
    private static var agreedTimeRetryMs: Int64 { 3000 }

    /// Runs before the requests of a turn, so that they see no expired field unless many expire at once.
    @inline(never)
    mutating func runDueKeyspaceTasks() {
        expireDueHashFields()
        if store.keyspace.sweepDueMs <= turn.wallMs { sweepLogs() }
        announceKeyChangesIfAny()
    }

    private mutating func expireDueHashFields() {
        let endNs = Clock.monotonicNs() + Self.expiringNsMax
        while let hash = store.keyspace.nextKeyHashWithExpiredFields(at: turn.wallMs) {
            // A hash must not change while a command works on it over several turns.
            var pauseMs = hasLocks && mustWaitForLock(hash) ? Self.expiringRetryMs : 0
            if pauseMs == 0,
                let record = unsafe store.keyspace.hashWithExpiringFields(hash, at: turn.wallMs)
            {
                if unsafe !store.mayExpireFields(in: record.table) {
                    pauseMs = Self.agreedTimeRetryMs
                } else if unsafe store.expireFields(of: record) == .refused {
                    pauseMs = Self.expiringRetryMs
                }
            }
            store.scheduleFieldExpiry(hash, afterMs: pauseMs)
            if Clock.monotonicNs() > endNs { return }
        }
    }
}
