package import Keyspace
import Storage

/// Puts this shard's changes and catch-up pages in the order in which subscribers get them.
///
/// A change is rendered as text when it happens, and published in order once it is committed.
/// Pages follow the same order: a page that shows the state after change 17 is sent after that
/// change and before the next. So a subscriber takes every change that follows the page, ignores
/// those before it, and compares nothing.
package struct Publisher<Page>: ~Copyable {
    /// A page that is delivered after all changes up to `seq`.
    package struct PendingPage {
        package let page: Page
        /// A shard, or the outlet of a feed.
        let target: Int
        fileprivate let seq: UInt64
        /// The page reveals writes up to this position, so they must be safe first.
        fileprivate let position: CommitPosition
    }

    /// What a shard that is behind gets next.
    package enum Missed {
        case change(RecentChanges.EntryView)
        case page(PendingPage)
        /// Its changes were dropped, so its subscribers restart from the current state.
        case lost
    }

    /// A shard whose mailbox is full is *behind*: its undelivered changes wait in `RecentChanges`.
    private struct Backlog {
        /// The first change that the shard lacks. nil: it was dropped.
        var cursor: RecentChanges.Cursor?
        var seq: UInt64
        var pages: [PendingPage] = []
    }

    /// Clients whose connection broke come back within seconds. So the changes of a topic are still
    /// recorded for this long after its last subscriber has left.
    private static var keptMs: UInt64 { 60_000 }
    private static var behindBytesMax: Int { 8 << 20 }
    /// How many topics are forgotten in one turn.
    private static var forgottenPerTurn: Int { 1024 }

    /// Changes up to this one were delivered, or skipped because they had no subscribers.
    private var deliveredSeq: UInt64 = 0
    /// Before and after the change that `nextChange` has returned last.
    private var previousCursor: RecentChanges.Cursor
    private var cursor: RecentChanges.Cursor
    /// In the order of their `seq`. `finishDelivery` removes the first `deliveredPageCount`.
    private var pages: [PendingPage] = []
    private var deliveredPageCount = 0
    /// By shard.
    private var backlogs: [Backlog?]
    private var behindCount = 0

    package init(after recent: borrowing RecentChanges, shards: Int) {
        previousCursor = recent.end
        cursor = recent.end
        backlogs = Array(repeating: nil, count: shards)
    }

    // MARK: Delivering

    package mutating func add(
        _ page: Page, for target: Int, after seq: UInt64, revealing position: CommitPosition
    ) {
        pages.append(PendingPage(page: page, target: target, seq: seq, position: position))
    }

    /// Delivers a page after all changes so far.
    mutating func enqueue(
        _ page: Page, for target: Int, revealing position: CommitPosition = 0, in store: inout Store
    ) {
        // Its request may have waited until after the last subscriber had left.
        store.events.beginRecording()
        add(page, for: target, after: store.events.recent.lastSeq, revealing: position)
    }

    /// Whether a page is ready for delivery in the next turn.
    mutating func hasPageToDeliver(in store: inout Store) -> Bool {
        !pages.isEmpty && pages[0].position <= store.deliverable
    }

    /// nil: there is no further change, it is not safe yet, or a page comes before it.
    @inline(always)
    package mutating func nextChange(
        committedThrough limit: CommitPosition, in recent: borrowing RecentChanges
    ) -> RecentChanges.EntryView? {
        // Changes that were numbered but not recorded count as delivered with the change before them.
        guard let change = recent.peek(at: &cursor) else {
            deliveredSeq = recent.lastSeq
            return nil
        }
        deliveredSeq = change.entry.seq - 1
        guard change.entry.position <= limit, !isPageDue else { return nil }
        previousCursor = cursor
        recent.advance(&cursor, over: change)
        return change
    }

    /// Whether a page comes before the next change.
    @inline(always) private var isPageDue: Bool {
        deliveredPageCount < pages.count && pages[deliveredPageCount].seq <= deliveredSeq
    }

    /// nil: there is no further page, it is not safe yet, or a change comes before it.
    @inline(always)
    package mutating func nextPage(committedThrough limit: CommitPosition) -> PendingPage? {
        guard isPageDue, pages[deliveredPageCount].position <= limit else { return nil }
        deliveredPageCount += 1
        return pages[deliveredPageCount - 1]
    }

    /// Drops what was delivered. Changes that a shard lacks are kept up to a limit, well before
    /// which updates are conflated and publishers wait.
    @inline(always)
    package mutating func finishDelivery(from recent: inout RecentChanges) {
        if deliveredPageCount > 0 { pages.removeFirst(exchange(&deliveredPageCount, with: 0)) }
        var droppableSeq = deliveredSeq
        if behindCount > 0, recent.bytes < Self.behindBytesMax {
            for case let backlog? in backlogs { droppableSeq = min(droppableSeq, backlog.seq - 1) }
        }
        recent.trim(publishedThrough: droppableSeq)
        // Dropping a large change drops everything before it as well, which may include the change
        // at this cursor.
        if !recent.contains(cursor) { cursor = recent.start }
    }

    /// Drops topics whose subscribers did not reconnect. When the last topic is gone, drops all
    /// other state too.
    mutating func dropLingeringTopics(at nowMs: UInt64, in events: inout ChangeEvents) {
        guard nowMs > Self.keptMs else { return }
        events.interest.dropAbandonedTopics(
            before: nowMs - Self.keptMs, limit: Self.forgottenPerTurn)
        guard pages.isEmpty, behindCount == 0, events.endRecordingIfUnused() else { return }
        deliveredSeq = events.recent.lastSeq
        cursor = events.recent.end
    }

    // MARK: Shards that are behind

    package var isAnyShardBehind: Bool { behindCount > 0 }

    func isBehind(_ shard: Int) -> Bool { behindCount > 0 && backlogs[shard] != nil }

    package func lastSeq(sentTo shard: Int) -> UInt64 {
        backlogs[shard].map { $0.seq - 1 } ?? deliveredSeq
    }

    /// The shard's mailbox has no space for the change that `nextChange` has just returned.
    package mutating func markBehind(_ shard: Int) {
        backlogs[shard] = Backlog(cursor: previousCursor, seq: deliveredSeq + 1)
        behindCount += 1
    }

    /// True: the page's shard is behind, so the page now waits with the changes that it lacks.
    package mutating func parkIfBehind(_ pending: PendingPage) -> Bool {
        guard pending.target < backlogs.count, isBehind(pending.target) else { return false }
        backlogs[pending.target]?.pages.append(pending)
        return true
    }

    /// nil: the shard has caught up. A change comes again until `didResend` is called.
    package mutating func nextMissed(by shard: Int, in recent: borrowing RecentChanges) -> Missed? {
        guard var backlog = backlogs[shard].take() else { return nil }
        let missed = nextMissed(of: &backlog, shard: shard, in: recent)
        if missed == nil { behindCount -= 1 } else { backlogs[shard] = backlog }
        return missed
    }

    package mutating func didResend(
        _ change: RecentChanges.EntryView, to shard: Int, in recent: borrowing RecentChanges
    ) {
        guard var cursor = backlogs[shard]?.cursor else { return }
        recent.advance(&cursor, over: change)
        backlogs[shard]?.cursor = cursor
    }

    private func nextMissed(
        of backlog: inout Backlog, shard: Int, in recent: borrowing RecentChanges
    ) -> Missed? {
        if var cursor = backlog.cursor {
            guard recent.contains(cursor) else {
                backlog.cursor = nil
                return .lost
            }
            while let change = recent.peek(at: &cursor), change.entry.seq <= deliveredSeq {
                (backlog.cursor, backlog.seq) = (cursor, change.entry.seq)
                if let first = backlog.pages.first, first.seq < backlog.seq { break }
                if change.entry.interest.contains(shard % ShardSet.shardsMax) {
                    return .change(change)
                }
                recent.advance(&cursor, over: change)
            }
        }
        return backlog.pages.isEmpty ? nil : .page(backlog.pages.removeFirst())
    }
}
