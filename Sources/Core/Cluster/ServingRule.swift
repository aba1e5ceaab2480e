import Keyspace

/// Why a node is not ready to serve. Such a node disconnects its clients, so that they move to
/// other nodes.
public enum NotReadyReason: UInt8, Sendable {
    case cutOff = 1
    case diskStalled, brokenLink
    /// The node runs alone, at an address where a cluster expects one of its members. It also
    /// refuses reads and writes.
    case wrongData
    case tooManyTables

    public var message: StaticString {
        switch self {
        case .cutOff: "The node can reach fewer than half of the nodes"
        case .diskStalled: "A sync of the node's disk has waited for over 5 s"
        case .brokenLink: "The node's link to another node is broken"
        case .wrongData: "The node runs alone, but a cluster lists its address: see its output"
        case .tooManyTables: "The node has too many tables to follow its cluster: restart it"
        }
    }
}

/// Decides whether this node is ready to serve clients. The host passes in the members' reports,
/// calls `updateReadiness`, and sends `report` with each heartbeat.
///
/// The hard case is a broken link between two living nodes. Their clients would miss each other's
/// messages, so one of the two must stop serving. But each of them sees only silence, as if the
/// other had died. So a *witness*, a third member that reaches both, *chooses* the one that stops.
/// See docs/internals/decisions/0046.
public struct ServingRule: Sendable {
    /// What the node knows of itself.
    public struct Conditions: Sendable {
        /// The other members that this node can reach.
        public var reachable: Set<Origin>
        public var memberCount: Int
        public var acceptsMinorityWrites = false
        public var isDiskStalled = false
        public var hasTooManyTables = false
        /// A cluster expects a member at this node's address, but this node has other data.
        public var hasWrongData = false
        /// Messages of the strong log arrive, which shows that this node reaches the leader of
        /// NATS.
        public var receivesLog = true

        public init(reachable: Set<Origin>, memberCount: Int) {
            self.reachable = reachable
            self.memberCount = memberCount
        }
    }

    /// How badly placed a node is to serve, from best to worst. Of the two ends of a broken link,
    /// the witness chooses the worse one to stop serving.
    enum Handicap: UInt8, Sendable {
        case none, lacksLog
        /// The node has just started or was cut off, and its links are coming back one by one.
        case returning
        case chosen, notReady
    }

    /// Sent to all members with each heartbeat.
    public struct Report: Equatable, Sendable {
        var reachable: Set<Origin> = []
        var handicap = Handicap.returning
        /// The members that the sender, as a witness, has chosen to stop serving.
        public internal(set) var chosen: Set<Origin> = []
    }

    private struct Link: Hashable {
        let low: Origin
        let high: Origin
    }

    static let cutOffMs: Int64 = 5000
    /// How long a link must be broken before a witness acts. NATS retries a lost route every
    /// second, so a mere restart breaks a link for less than this.
    static let brokenMs: Int64 = 3000
    /// A chosen node stays unready for this long after the last report that chose it, so that
    /// another witness has time to take over.
    static let chosenMs: Int64 = 1000
    private static let returningMs: Int64 = 15_000

    public private(set) var report = Report()
    private let me: Origin
    private var others: [Origin: (report: Report, atMs: Int64)] = [:]
    private var brokenSinceMs: [Link: Int64] = [:]
    private var minoritySinceMs: Int64?
    private var returningUntilMs = Int64.min
    private var chosenUntilMs = Int64.min

    public init(_ me: Origin) { self.me = me }

    /// The members that are alive according to the members that this node can reach.
    public var reachableByOthers: Set<Origin> { Set(others.values.flatMap(\.report.reachable)) }

    public mutating func receive(_ report: Report, from sender: Origin, at now: Int64) {
        others[sender] = (report, now)
    }

    /// Updates `report`. Returns why the node is not ready, or nil if it is ready.
    public mutating func updateReadiness(_ conditions: Conditions, at now: Int64) -> NotReadyReason?
    {
        others = others.filter { conditions.reachable.contains($0.key) }
        let reachableCount = conditions.reachable.count + 1
        let isMinority = 2 * reachableCount < conditions.memberCount
        minoritySinceMs = isMinority ? minoritySinceMs ?? now : nil
        if isMinority { returningUntilMs = now + Self.returningMs }
        if reachableCount == conditions.memberCount { returningUntilMs = .min }
        if others.values.contains(where: { $0.report.chosen.contains(me) }) {
            chosenUntilMs = now + Self.chosenMs
        }
        let reason = notReadyReason(under: conditions, at: now)
        let chosen = chooseEndsOfBrokenLinks(at: now)
        report = Report(
            reachable: conditions.reachable,
            handicap: handicap(for: reason, under: conditions, at: now), chosen: chosen)
        return reason
    }

    private func notReadyReason(under conditions: Conditions, at now: Int64) -> NotReadyReason? {
        if conditions.hasWrongData { return .wrongData }
        if conditions.isDiskStalled { return .diskStalled }
        if conditions.hasTooManyTables { return .tooManyTables }
        if let minoritySinceMs, now - minoritySinceMs >= Self.cutOffMs,
            !conditions.acceptsMinorityWrites
        {
            return .cutOff
        }
        return now < chosenUntilMs ? .brokenLink : nil
    }

    private func handicap(for reason: NotReadyReason?, under conditions: Conditions, at now: Int64)
        -> Handicap
    {
        if let reason { return reason == .brokenLink ? .chosen : .notReady }
        if now < returningUntilMs { return .returning }
        return conditions.receivesLog ? .none : .lacksLog
    }

    // MARK: As a witness

    private mutating func chooseEndsOfBrokenLinks(at now: Int64) -> Set<Origin> {
        let ends = others.filter { $0.value.report.reachable.contains(me) }.sorted {
            $0.key < $1.key
        }
        var broken: [Link: Int64] = [:]
        var chosen: Set<Origin> = []
        for (low, one) in ends {
            for (high, other) in ends where low < high {
                if one.report.reachable.contains(high), other.report.reachable.contains(low) {
                    continue
                }
                let link = Link(low: low, high: high)
                let sinceMs = brokenSinceMs[link] ?? now
                broken[link] = sinceMs
                // Both ends must have kept reporting for `brokenMs` after the link broke. A dead
                // node cannot do that, so a death is never mistaken for a broken link.
                guard min(one.atMs, other.atMs) - sinceMs >= Self.brokenMs else { continue }
                let firstWitness = one.report.reachable.intersection(other.report.reachable).min()
                guard firstWitness == me, chosen.isDisjoint(with: [low, high]) else { continue }
                chosen.insert(
                    rank(of: low, reporting: one.report) > rank(of: high, reporting: other.report)
                        ? low : high)
            }
        }
        brokenSinceMs = broken
        return chosen
    }

    private func rank(of origin: Origin, reporting theirs: Report) -> (UInt8, Int) {
        // The member's report may be older than this node's last choice. Keep to that choice, so
        // that clients have to move only once.
        let minimum: Handicap = report.chosen.contains(origin) ? .chosen : .none
        return (max(theirs.handicap.rawValue, minimum.rawValue), -theirs.reachable.count)
    }
}

extension Packer {
    mutating func put(_ report: ServingRule.Report) {
        put(report.reachable.sorted())
        put(report.handicap.rawValue)
        put(report.chosen.sorted())
    }
}

extension Unpacker {
    mutating func readServingReport() -> ServingRule.Report {
        ServingRule.Report(
            reachable: Set(readBytes()), handicap: .init(rawValue: read(UInt8.self)) ?? .notReady,
            chosen: Set(readBytes()))
    }
}
