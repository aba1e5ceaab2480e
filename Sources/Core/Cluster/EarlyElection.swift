/// Decides when to make the NATS servers (the *engines*) elect a new Raft leader for the strong
/// log. Their own election timeout is 4 to 9 s, and strong writes would wait that long. See
/// docs/internals/decisions/0044.
///
/// The host makes a new value for each append that gets no reply. Every `tickMs` it asks all
/// engines for their Raft state, and passes the replies to `tick`. The rule counts ticks and not
/// time, so that a stall of this node does not look like a dead leader.
public struct EarlyElection: Sendable {
    /// One engine's Raft state. Engines are named by their ids in the Raft group.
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

        /// The engine seems to have refused a vote, so it may be about to campaign.
        fileprivate var mayCampaign: Bool { role == .follower && leader == nil && votedFor == nil }
    }

    public enum Output: Equatable, Sendable {
        /// Send a vote request for a candidate with an empty log. Each engine refuses it, because
        /// its own log is better, and then campaigns within 800 ms.
        case requestVotes(term: UInt64, candidate: String)
        /// A new leader may begin to take appends at any moment.
        case expectLeader
        /// Send the append again, because the leader may not have seen it. A new leader certainly
        /// has not.
        case repeatAppend(isLeaderNew: Bool)
        /// An engine runs this version, which is not in `testedVersions`. No early election is
        /// tried.
        case untested(version: String)
    }

    /// The time between two ticks, and between the append and the first tick.
    public static let tickMs: Int64 = 50
    /// The vote request is private to NATS. Add a version once
    /// Tests/System/cluster/test_failover.py passes with it.
    static let testedVersions = ["2.15."]
    static let quietTicksMin = 3
    /// How long to wait if an engine may be about to campaign. This is longer than the engine's
    /// timer of up to 800 ms, because another vote request would restart that timer.
    static let campaignTicks = 18
    static let requestsMax = 4
    /// An append is not repeated in its first 200 ms, in which it is usually only slow.
    static let graceTicks = 3

    private var last: [String: Report] = [:]
    private var ticks = 0
    /// The number of ticks in which a majority has answered, with no leader and no change of state.
    private var quietTicks = 0
    private var requests = 0
    /// The term of the last leader that may have got the append.
    private var appendedTerm: UInt64?

    public init() {}

    /// - Parameters:
    ///   - replies: the engines' reports since the last tick, oldest first.
    ///   - running: this node's engine, and the engines of the nodes that it has just heard from.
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
            // The leader may have taken over before the first tick, and so have missed the append.
            // Repeat it only once, because more repeats would slow down a busy leader.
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
        // An engine does not answer while it syncs its disk. If its node is still reachable, the
        // engine is slow and not dead, so no election is forced.
        guard silent.isDisjoint(with: running), requests < Self.requestsMax, term < .max,
            let candidate = silent.min() ?? peers.min()
        else { return [] }
        requests += 1
        quietTicks = 0
        return [.requestVotes(term: term + 1, candidate: candidate)]
    }
}
