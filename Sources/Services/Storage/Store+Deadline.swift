import Keyspace
import Machine
import Safety

extension Store {
    /// When the store next has work, if no request comes before: an expiry, a deferred event, a
    /// clearing, the journal or a snapshot.
    public var nextDueMs: UInt64? {
        var due = clearings.dueMs
        if let upkeepMs = keyspace.nextUpkeepMs {
            due = earlier(due, monotonicMs(atWallMs: upkeepMs))
        }
        if keyspace.nextTaskMs != .max {
            due = earlier(due, monotonicMs(atWallMs: keyspace.nextTaskMs))
        }
        if events.hasSubscribers {
            if !events.deferred.isEmpty {
                due = earlier(due, events.deferred.dueNs / 1_000_000 + 1)
            }
            due = earlier(due, events.feedsDueMs)
            if !events.presences.isEmpty, let presenceMs = events.presences.dueMs {
                due = earlier(due, monotonicMs(atWallMs: presenceMs))
            }
        }
        guard let journal else { return due }
        // Requests that continued after the commit point may have written to the journal.
        if unsafe journal.unsafeValue.hasUnwritten { return 0 }
        return unsafe earlier(earlier(due, nextTimedSnapshotMs), journal.unsafeValue.nextDueMs)
    }

    /// At most an hour away, because a wait of centuries would overflow in nanoseconds.
    private func monotonicMs(atWallMs dueMs: Int64) -> UInt64 {
        nowMs + UInt64(min(max(0, dueMs - wallMs), 3_600_000))
    }
}
