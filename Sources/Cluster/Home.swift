/// Decides which node is the home: the one node that may run read-modify-write commands, such as
/// INCR.
///
/// The home moves to the node that needs it. That node asks every live member. A member grants the
/// request at once, unless it is the home or has asked earlier; then it first finishes its own
/// work. A grant names the changes that its sender has, and the requester applies them before it
/// decides anything. This is the mutual exclusion algorithm of Ricart and Agrawala. A node stays
/// the home until another node asks.
///
/// A silent member is left out, so each side of a partition has a home of its own.
public struct Home: Sendable {
    /// The host's current view of the other members.
    public struct Outlook: Sendable {
        /// The other members that may be alive.
        public var living: Set<Origin>
        /// This node's position in each member's chain of changes. Includes dead members and this
        /// node itself.
        public var marks: [Origin: Mark]
        /// A node that lacks changes does not ask to be the home, because the others would wait
        /// while it catches up.
        public var isCaughtUp: Bool
        /// Some acknowledged writes of this node are not in its chain yet. A grant would not name
        /// them, so it has to wait.
        public var hasUnchainedWrites = false

        public init(living: Set<Origin>, marks: [Origin: Mark], isCaughtUp: Bool) {
            self.living = living
            self.marks = marks
            self.isCaughtUp = isCaughtUp
        }
    }

    public enum Output: Equatable, Sendable {
        case send(Note, to: Origin)
        /// The host applies all changes that it has received, then calls `arrived`. `hasMajority`:
        /// most members have granted, and this node has everything that they had.
        case arrive(hasMajority: Bool)
        /// The host finishes the writes in progress, puts them into its chain, then calls `left`.
        case leave
        /// This member is alive, but its grant or its changes did not come within `patienceMs`.
        case passedOver(Origin)
    }

    private enum Phase { case away, asking, arriving, here, leaving }

    /// How long to wait for a live member. This is longer than a leader election in the engine,
    /// during which gaps in a chain cannot be filled.
    public static let patienceMs: Int64 = 15_000
    /// How long to wait for a majority's changes if they must come from a dead member's chain.
    static let majorityWaitMs: Int64 = 3000
    static let repeatMs: Int64 = 100

    private let me: Origin
    private var phase = Phase.away
    private var wantedSinceMs: Int64?
    private var wantsMajority = false
    /// The grants may be out of date.
    private var isDoubtful = false
    /// The number of this node's request, and the highest of any node. The lower number goes first.
    private var ticket: UInt64 = 0
    private var highest: UInt64 = 0
    private var repeatDueMs: Int64 = 0
    private var grants: [Origin: [Origin: Mark]] = [:]
    /// The members that were alive when this node became the home.
    private var consulted: Set<Origin> = []
    /// Requests of other members that are not granted yet.
    private var requests: [Origin: UInt64] = [:]

    public init(_ me: Origin) { self.me = me }

    public var isHere: Bool { phase == .here && !isDoubtful }

    /// Notes that a write needs this node to be the home. With `anew`, the members are asked again
    /// even if it already is.
    public mutating func want(anew: Bool, at now: Int64) {
        if phase == .arriving || (phase == .here && !anew) { return }
        if phase == .here { isDoubtful = true }
        if anew { wantsMajority = true }
        wantedSinceMs = wantedSinceMs ?? now
    }

    /// Call after this node has stalled for so long that the others may have continued without it.
    public mutating func doubt(at now: Int64) {
        if phase == .asking { phase = .away }
        isDoubtful = true
        if wantedSinceMs != nil { wantedSinceMs = now }
    }

    public mutating func asked(by origin: Origin, ticket: UInt64) {
        highest = max(highest, ticket)
        requests[origin] = ticket
    }

    public mutating func granted(by origin: Origin, ticket: UInt64, marks: [Origin: Mark]) {
        if phase == .asking, ticket == self.ticket { grants[origin] = marks }
    }

    /// Call once the other members' changes are applied. False: this node is not the home after
    /// all, and asks again.
    public mutating func arrived() -> Bool {
        phase = isDoubtful ? .away : .here
        guard phase == .here else { return false }
        wantedSinceMs = nil
        wantsMajority = false
        return true
    }

    public mutating func left() { phase = .away }

    /// Call once a turn, after the node has published its chain up to its mark in `outlook`.
    public mutating func tick(at now: Int64, _ outlook: Outlook) -> [Output] {
        var outputs: [Output] = []
        if outlook.hasUnchainedWrites {
            requests = requests.filter { outlook.living.contains($0.key) }
        }
        if phase == .here {
            // A member that comes back may have been the home on its side of a partition.
            consulted.formIntersection(outlook.living)
            guard isDoubtful || !requests.isEmpty || consulted != outlook.living else { return [] }
            phase = .leaving
            return [.leave]
        }
        let grantable = outlook.hasUnchainedWrites ? [:] : requests
        for (origin, theirs) in grantable.sorted(by: { $0.key < $1.key })
        where phase == .away || (phase == .asking && (theirs, origin) < (ticket, me)) {
            requests[origin] = nil
            grants[origin] = nil
            outputs.append(.send(.grant(ticket: theirs, marks: outlook.marks), to: origin))
        }
        guard let sinceMs = wantedSinceMs else { return outputs }
        // A node that cannot catch up asks anyway, while a third of the timeout is left for the
        // answers.
        if phase == .away, outlook.isCaughtUp || now - sinceMs >= Self.patienceMs * 2 / 3 {
            // Base the ticket on the time, so that it differs from the tickets before a restart.
            highest = max(highest &+ 1, UInt64(max(0, now)) << 10)
            ticket = highest
            grants = [:]
            repeatDueMs = now
            isDoubtful = false
            phase = .asking
        }
        if phase == .asking { collect(at: now, waitedMs: now - sinceMs, outlook, &outputs) }
        return outputs
    }

    private mutating func collect(
        at now: Int64, waitedMs: Int64, _ outlook: Outlook, _ outputs: inout [Output]
    ) {
        grants = grants.filter { outlook.living.contains($0.key) }
        let living = outlook.living.sorted()
        if now >= repeatDueMs {
            repeatDueMs = now + Self.repeatMs
            for origin in living where grants[origin] == nil {
                outputs.append(.send(.ask(ticket: ticket), to: origin))
            }
        }
        let lacking = outlook.marks.filter { origin, mark in
            origin != me && grants.values.contains { $0[origin] ?? mark > mark }
        }
        let late = living.filter { grants[$0] == nil || lacking[$0] != nil }
        if !late.isEmpty, waitedMs < Self.patienceMs { return }
        if wantsMajority, !lacking.isEmpty, waitedMs < Self.majorityWaitMs { return }
        consulted = outlook.living
        phase = .arriving
        let areMost = 2 * (grants.count + 1) > outlook.marks.count
        outputs += late.map(Output.passedOver)
        outputs.append(.arrive(hasMajority: areMost && late.isEmpty && lacking.isEmpty))
    }
}
