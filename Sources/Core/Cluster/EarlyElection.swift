/// Decides when to make the engines elect a new leader of the strong log, instead of waiting 4 to
/// 9 s for their own timers. See docs/internals/decisions/0044.
///
/// One value lasts for one append that has no verdict. Once a tick, the host asks all engines for
/// their state in the Raft group. The rule counts ticks and not time, so that a stall of this node
/// is no evidence against the leader.
public struct EarlyElection: Sendable {
    /// What one engine says of itself. Engines are named by their ids in the group.
    public struct Report: Equatable, Sendable {
        public enum Role: Sendable { case follower, candidate, leader }

        public var engine: String
        /// The version of NATS, such as `2.15.1`.
        public var version = ""
        public var role = Role.follower
        public var term: UInt64 = 0
        /// The index of the last entry in its log; 0: the engine is empty.
        public var lastIndex: UInt64 = 0
        public var leader: String?
        public var votedFor: String?
        /// How many engines make a majority.
        public var quorum = 0
        /// The other engines of the group.
        public var peers: [String] = []

        public init(engine: String) { self.engine = engine }

        fileprivate func hasChanged(since last: Report) -> Bool {
            (role, term, lastIndex, votedFor) != (
                last.role, last.term, last.lastIndex, last.votedFor
            )
        }

        /// It has refused a vote, so its short timer may be running.
        fileprivate var mayCampaign: Bool { role == .follower && leader == nil && votedFor == nil }
    }

    public enum Output: Equatable, Sendable {
        /// Ask for votes for a candidate with an empty log. Each engine refuses, and campaigns soon.
        case requestVotes(term: UInt64, candidate: String)
        /// A new leader may begin to take appends at any moment.
        case expectLeader
        /// The leader may not have seen the append. That is certain if it is new.
        case repeatAppend(isLeaderNew: Bool)
        /// An engine has this version, so the rule leaves the election to the engines.
        case untested(version: String)
    }

    /// The first tick is this long after the append, too.
    public static let tickMs: Int64 = 50
    /// The vote request is private to NATS. Add a version once
    /// Tests/System/cluster/test_failover.py passes with it.
    static let testedVersions = ["2.15."]
    static let quietTicksMin = 3
    /// Longer than the short timer of 800 ms, which another request would restart.
    static let campaignTicks = 18
    static let requestsMax = 4
    /// An append is not repeated in its first 200 ms, in which it is usually only slow.
    static let graceTicks = 3

    private var last: [String: Report] = [:]
    private var ticks = 0
    /// The ticks in which a majority has answered, without a leader and without a change.
    private var quietTicks = 0
    private var requests = 0
    /// The term of the last leader that may have got the append.
    private var appendedTerm: UInt64?

    public init() {}

    /// - Parameters:
    ///   - replies: those since the last tick, oldest first.
    ///   - running: this node's engine, and those of the nodes that it has just seen.
    public mutating func tick(_ replies: [Report], running: Set<String>) -> [Output] {
        ticks += 1
        let reports = Dictionary(replies.map { ($0.engine, $0) }) { _, newer in newer }
        let hasChanged = reports.contains { last[$0].map($1.hasChanged) == true }
        last.merge(reports) { _, newer in newer }
        if let version = untestedVersion { return [.untested(version: version)] }
        guard let term = last.values.map(\.term).max() else { return [] }
        let current = reports.values.filter { $0.term == term }
        let hasLeader = current.contains { $0.role == .leader }
        let voterCount = reports.values.count { $0.lastIndex > 0 }
        let hasMajority = voterCount > 0 && reports.values.allSatisfy { voterCount >= $0.quorum }

        var outputs: [Output] = []
        if hasLeader, term > appendedTerm ?? term {
            outputs = [.expectLeader, .repeatAppend(isLeaderNew: true)]
        } else if hasLeader, ticks == Self.graceTicks + 1 {
            // It may have taken over before the first tick. More repeats would slow a busy one.
            outputs = [.repeatAppend(isLeaderNew: false)]
        } else if !hasLeader, hasMajority, ticks > Self.graceTicks {
            outputs = [.expectLeader]
        }
        if hasLeader || appendedTerm == nil { appendedTerm = term }
        if hasLeader || hasChanged {
            quietTicks = 0
        } else if hasMajority {
            quietTicks += 1
            let ticksMin =
                current.contains(where: \.mayCampaign) ? Self.campaignTicks : Self.quietTicksMin
            if quietTicks >= ticksMin {
                outputs += requestVotes(after: term, reports: reports, running: running)
            }
        }
        return outputs
    }

    private var untestedVersion: String? {
        last.values.map(\.version).first { !Self.testedVersions.contains(where: $0.hasPrefix) }
    }

    private mutating func requestVotes(
        after term: UInt64, reports: [String: Report], running: Set<String>
    ) -> [Output] {
        let peers = Set(reports.values.flatMap(\.peers))
        let silent = peers.subtracting(reports.keys)
        // An engine does not answer while it syncs its disk. It is only slow if its node is
        // reachable.
        guard silent.isDisjoint(with: running), requests < Self.requestsMax, term < .max,
            let candidate = silent.min() ?? peers.min()
        else { return [] }
        requests += 1
        quietTicks = 0
        return [.requestVotes(term: term + 1, candidate: candidate)]
    }
}
