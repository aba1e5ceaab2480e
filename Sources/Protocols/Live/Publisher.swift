import Keyspace
import Storage

/// This shard's own changes on their way to subscribers, on this shard or another.
struct Publisher: ~Copyable {
    /// The reply to a subscription's catch-up request. It is delivered after all changes up to
    /// `seq`.
    struct PendingPage {
        let target: Int
        let seq: UInt64
        /// The page reveals writes up to this position, so they must be safe first.
        let position: CommitPosition
        let page: EventPage
    }

    /// The state of delivery to another shard. A shard whose mailbox is full is *behind*: its
    /// undelivered changes wait in `recent`. It loses them only if `recent` drops them.
    struct Outlet {
        var isBehind = false
        /// The first change that the shard lacks.
        var cursor: RecentChanges.Cursor
        var seq: UInt64 = 0
        var pendingPages: [PendingPage] = []
    }

    /// Clients whose connection broke come back within seconds. So the changes of a topic are still
    /// recorded for this long after its last subscriber has left.
    static let keptMs: UInt64 = 60_000
    private static let behindBytesMax = 8 << 20
    /// How many topics are forgotten in one turn.
    private static let forgottenPerTurn = 1024

    /// Changes up to this one were delivered, or skipped because they had no subscribers.
    var deliveredSeq: UInt64 = 0
    var deliveredCursor: RecentChanges.Cursor
    /// In the order of their `seq`.
    var pendingPages: [PendingPage] = []
    var outlets: [Outlet]
    var behindCount = 0

    init(_ events: borrowing ChangeEvents, shards: Int) {
        deliveredCursor = events.recent.end
        outlets = Array(repeating: Outlet(cursor: events.recent.end), count: shards)
    }

    func lastSeq(sentTo shard: Int) -> UInt64 {
        outlets[shard].isBehind ? outlets[shard].seq - 1 : deliveredSeq
    }

    /// The changes up to this one may be dropped. Those that a shard lacks are kept up to a limit,
    /// well before which updates are conflated and publishers wait.
    func droppableSeq(recentBytes: Int) -> UInt64 {
        guard behindCount > 0, recentBytes < Self.behindBytesMax else { return deliveredSeq }
        return outlets.reduce(deliveredSeq) { $1.isBehind ? min($0, $1.seq - 1) : $0 }
    }

    /// Drops topics whose subscribers did not reconnect. When the last topic is gone, drops all
    /// other state too.
    mutating func dropLingeringTopics(at nowMs: UInt64, in events: inout ChangeEvents) {
        guard nowMs > Self.keptMs else { return }
        events.interest.dropAbandonedTopics(
            before: nowMs - Self.keptMs, limit: Self.forgottenPerTurn)
        guard events.interest.isEmpty, pendingPages.isEmpty, behindCount == 0,
            events.presences.isEmpty,
            events.feedsDueMs == nil
        else { return }
        events.hasSubscribers = false
        events.deferred.clear()
        events.recent.removeAll()
        deliveredSeq = events.recent.lastSeq
        deliveredCursor = events.recent.end
    }
}
