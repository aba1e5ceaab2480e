package import Pools

/// Decides which streams get a round's events while their topic is late.
///
/// A round costs the same for each stream, so a tenant with thousands makes it long for everybody.
/// In a late round, such a tenant gets the events on only a few streams. From its other streams
/// they are *withheld*, as from a slow reader. That happens only while another tenant waits for the
/// same events: on any shard, and through any topic.
package struct StreamShares {
    package enum Verdict {
        case deliver
        /// The client is within its share, and has waited so long that the node has a problem.
        case deliverOverdue
        case withhold
    }

    private struct Tally {
        var visitCount = 0
        /// The tenant's streams on the whole node, once a verdict has needed them.
        var streamCount: Int? = nil
    }

    /// A tenant's fair share of streams on the node. It allows several tabs on several devices.
    package static let streamsMax = 32
    /// On each shard, a late round serves this many streams of every tenant.
    package static let servedStreams = 4

    /// This is more than one event needs for 5,000 subscribers on 100 Mbit/s.
    private static let lateMs: UInt64 = 250
    /// The limit instead of `lateMs` once a publisher has to wait for the topic.
    private static let lateForPublisherMs: UInt64 = 50
    private static let overdueMs: UInt64 = 1000
    /// Looking at the audience or at the backlog costs too much for every visit.
    private static let reviewPauseMs: UInt64 = 250
    /// Another tenant counts for several searches, because each sees only some of a prefix's keys.
    private static let othersValidMs: UInt64 = 2000
    /// A user who has written this part of the backlog is flooding the topic.
    private static let floodPart = 4

    private var tallies: [Tenant: Tally] = [:]
    private var needsSearch = false
    private var nextSearchMs: UInt64 = 0
    private var hasOthersUntilMs: UInt64 = 0
    private var nextBacklogReviewMs: UInt64 = 0
    private var isFlooded = false
    private var floodEndedMs: UInt64 = 0

    package init() {}

    /// Whether the rule applies to a topic whose oldest event has waited so long.
    package static func isLate(waitedMs: UInt64, slowsPublisher: Bool) -> Bool {
        waitedMs >= lateForPublisherMs && (slowsPublisher || waitedMs >= lateMs)
    }

    // MARK: Rounds

    /// Decides about the next stream of a late round, whose oldest event has waited since
    /// `queuedMs`.
    package mutating func verdict(
        forStreamOf tenant: Tenant, queuedMs: UInt64, nowMs: UInt64, countStreams: () -> Int
    ) -> Verdict {
        var tally = tallies[tenant, default: Tally()]
        defer { tallies[tenant] = tally }
        tally.visitCount += 1
        let mayLose = tally.visitCount > Self.servedStreams && tenant != .backend
        let isOverdue = !isFlooded && nowMs > max(queuedMs, floodEndedMs) + Self.overdueMs
        guard mayLose || isOverdue else { return .deliver }

        let streamCount = tally.streamCount ?? countStreams()
        tally.streamCount = streamCount
        if streamCount > Self.streamsMax {
            return mayLose && hasOtherTenants(atMs: nowMs) ? .withhold : .deliver
        }
        guard isOverdue else { return .deliver }
        // A tenant that is alone may be waiting for its own streams.
        let isBlameless = streamCount <= Self.servedStreams || hasOtherTenants(atMs: nowMs)
        return isBlameless ? .deliverOverdue : .deliver
    }

    package mutating func endRound() { tallies = [:] }

    // MARK: The audience

    /// True: the caller looks for a second tenant of the events, and calls `recordOtherTenant` if
    /// it finds one.
    package mutating func beginTenantSearchIfDue(atMs nowMs: UInt64) -> Bool {
        guard needsSearch, nowMs >= nextSearchMs else { return false }
        needsSearch = false
        nextSearchMs = nowMs + Self.reviewPauseMs
        return true
    }

    package mutating func recordOtherTenant(atMs nowMs: UInt64) {
        hasOthersUntilMs = nowMs + Self.othersValidMs
    }

    // MARK: The backlog

    func isBacklogReviewDue(atMs nowMs: UInt64) -> Bool { nowMs >= nextBacklogReviewMs }

    /// Time behind one user's flood makes no event overdue, or any user could cause a problem.
    package mutating func recordBacklog(bytesByWriter: [Tenant: Int], atMs nowMs: UInt64) {
        nextBacklogReviewMs = nowMs + Self.reviewPauseMs
        if isFlooded { floodEndedMs = nowMs }
        let totalBytes = bytesByWriter.values.reduce(0, +)
        isFlooded = bytesByWriter.contains { writer, bytes in
            writer != .backend && bytes * Self.floodPart >= totalBytes
        }
    }

    private mutating func hasOtherTenants(atMs nowMs: UInt64) -> Bool {
        needsSearch = true
        return nowMs < hasOthersUntilMs
    }
}
