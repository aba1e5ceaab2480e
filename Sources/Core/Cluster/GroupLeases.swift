public import Keyspace

/// A note about the lease of one group.
public struct GroupNote: Equatable, Sendable {
    public var group: UInt8
    public var note: PeerMessage

    public init(_ group: Int, _ note: PeerMessage) {
        self.group = UInt8(group)
        self.note = note
    }
}

/// The leases of the spread tables: a `WriteLease` for each group, among the group's members.
///
/// A note counts only under the map that it names, and a new map ends every lease. A node's first
/// request under a map goes to all members of the cluster, because any of them may have been the
/// write leader under an earlier map, or have granted a lease there. Only the group's members vote,
/// and later requests go to them alone.
public struct GroupLeases: Sendable {
    /// As in `WriteLease`, for many groups at once, so that they share one barrier.
    public struct Outputs: Sendable {
        public var notes: [Origin: [GroupNote]] = [:]
        public var arrive: GroupSet = []
        public var afterMs: Int64 = 0
        public var leave: GroupSet = []
        public var overtaken: GroupSet = []
        public var passedOver: Set<Origin> = []
        /// Only these members have some changes of a silent one. The host asks them for a relay.
        public var fetch: Set<Origin> = []
        /// The groups whose `leaseEndMs` may have changed.
        public var ticked: GroupSet = []
    }

    /// Leases that only have to be renewed are looked at this often, so their notes travel together.
    private static let restMs: Int64 = 100
    /// The others do not wait longer than this for a member that lacks their map.
    private static let behindMs: Int64 = 1000

    private let me: Origin
    private let silenceMs: Int64
    private let firstTicket: UInt64
    private let flaw: Flaw?
    private var leases: [WriteLease] = []
    /// How far each replica has applied this node's chain, by group.
    private var receipts: [[Origin: Mark]] = []
    /// The groups of which this node has every record.
    private var whole: GroupSet = []
    /// The groups that have had their lease here under this map.
    private var visited: GroupSet = []
    private var busy: GroupSet = []
    private var restUntilMs: Int64 = 0
    private var stampOffsetMs: Int64 = 0
    private var behind: (number: UInt64, sinceMs: Int64)?
    private var next = Outputs()

    public private(set) var map: Placement?
    public var taken = TakenMarks()
    /// See `WriteLease.block`.
    public private(set) var slow: GroupSet = []
    public private(set) var refused: GroupSet = []

    public init(_ me: Origin, silenceMs: Int64, firstTicket: UInt64, flaw: Flaw? = nil) {
        self.me = me
        self.silenceMs = silenceMs
        self.firstTicket = firstTicket
        self.flaw = flaw
    }

    /// The number of the map that this node's notes name; 0: it has none.
    public var number: UInt64 { map?.number ?? 0 }

    /// `stamp` is the present time, and `marks` this node's place in each chain.
    public mutating func adopt(_ new: Placement, marks: [Origin: Mark], stamp: Stamp, at now: Int64)
    {
        if leases.isEmpty {
            let lease = WriteLease(
                me, silenceMs: silenceMs, firstTicket: firstTicket, at: now, flaw: flaw)
            leases = Array(repeating: lease, count: new.groups.count)
        }
        if map?.exceptions != new.exceptions { taken.assume(marks, at: stamp) }
        let before = whole
        whole = []
        for group in new.groups.indices where new.hasAll(of: group, me) {
            whole.insert(group: group)
        }
        map = new
        receipts = Array(repeating: [:], count: leases.count)
        if behind?.number ?? 0 <= new.number { behind = nil }
        next.notes = [:]
        visited = []
        restUntilMs = now
        for group in leases.indices { leases[group].startAnew(at: now) }
        for group in whole.subtracting(before) { leases[group].recover() }
    }

    /// The time until which the shards may act as a group's write leader; nil: they may not.
    public func leaseEndMs(of group: Int) -> Int64? {
        leases[group].isHere ? leases[group].leaseEndMs : nil
    }

    /// See `WriteLease.isOverdue`. A node that cannot get the others' map is overdue too.
    public func isOverdue(at now: Int64) -> Bool {
        behind.map { now - $0.sinceMs >= Self.behindMs } == true
            || busy.contains { leases[$0].isOverdue(at: now) }
    }

    public mutating func want(_ group: Int, anew: Bool, at now: Int64) {
        guard whole.has(group) else { return }
        leases[group].want(anew: anew, at: now)
        busy.insert(group: group)
    }

    public mutating func doubt(at now: Int64) {
        for group in leases.indices { leases[group].doubt(at: now) }
        restUntilMs = now
    }

    /// Returns the groups whose lease is here now.
    public mutating func arrived(_ groups: GroupSet) -> GroupSet {
        var here: GroupSet = []
        for group in groups where leases[group].arrived() { here.insert(group: group) }
        visited.formUnion(here)
        busy.formUnion(groups)
        return here
    }

    public mutating func left(_ groups: GroupSet) {
        for group in groups { leases[group].left() }
        busy.formUnion(groups)
    }

    // MARK: Notes

    /// `mark` gives this node's place in the sender's chain, for a group. Returns the marks with
    /// which the host calls `confirm`, once it has applied the changes that it has received.
    public mutating func receive(
        _ notes: [GroupNote], under number: UInt64, from origin: Origin, at now: Int64,
        mark: (Int) -> Mark?
    ) -> [Int: Mark] {
        if number > self.number { behind = (number, behind?.sinceMs ?? now) }
        guard let map, number == map.number || flaw == .leaseByOldMap else { return [:] }
        var checked: [Int: Mark] = [:]
        for one in notes where Int(one.group) < leases.count {
            let group = Int(one.group)
            if let answer = leases[group].receive(one.note, from: origin, at: now) {
                send(answer, about: group, to: origin)
            }
            switch one.note {
            case .check(let wanted):
                guard map.hasAll(of: group, me), let mark = mark(group), mark >= wanted else {
                    continue
                }
                checked[group] = mark
            case .receipt(let mark, _):
                receipts[group][origin] = max(mark, receipts[group][origin] ?? mark)
                busy.insert(group: group)
            case .renew, .renewed: break
            default: busy.insert(group: group)
            }
        }
        return checked
    }

    /// The answers of a node that is still taking its first copy. It has never been a write leader,
    /// so it grants under any map.
    public static func answersOfNewNode(to notes: [GroupNote]) -> [GroupNote] {
        notes.compactMap {
            guard case .ask(let ask) = $0.note else { return nil }
            let grant = Grant(ticket: ask.ticket, marks: [:], askedMs: ask.sentMs)
            return GroupNote(Int($0.group), .grant(grant))
        }
    }

    public mutating func farewell(of origin: Origin, at now: Int64) {
        for group in leases.indices { _ = leases[group].receive(.farewell, from: origin, at: now) }
    }

    private mutating func send(_ note: PeerMessage, about group: Int, to origin: Origin) {
        next.notes[origin, default: []].append(GroupNote(group, note))
    }

    // MARK: Receipts

    public mutating func confirm(_ marks: [Int: Mark], for origin: Origin, at now: Int64) {
        for (group, mark) in marks.sorted(by: { $0.key < $1.key }) {
            send(leases[group].receipt(mark, for: origin, at: now), about: group, to: origin)
        }
    }

    /// The other replicas of a group, and those of them that have not confirmed this node's chain
    /// up to the mark.
    public func replicas(of group: Int, upTo mark: Mark) -> (all: [Origin], missing: [Origin]) {
        let all = map?.replicas(of: group).filter { $0 != me } ?? []
        return (all, all.filter { receipts[group][$0] ?? Mark(0, 0) < mark })
    }

    // MARK: A turn

    /// Call as `WriteLease.tick`, with the outlook of the whole cluster. `marks` gives this node's
    /// places in the chains, for one group.
    public mutating func tick(
        at now: Int64, _ cluster: WriteLease.Outlook, horizon: Stamp, marks: (Int) -> [Origin: Mark]
    ) -> Outputs {
        guard let map else { return Outputs() }
        // A stamp from a faster clock can end every lease.
        if now >= restUntilMs || cluster.stampMs - now > stampOffsetMs + Self.restMs {
            restUntilMs = now + Self.restMs
            stampOffsetMs = cluster.stampMs - now
            for group in leases.indices where !leases[group].isIdle || refused.has(group) {
                busy.insert(group: group)
            }
        }
        next.ticked = busy
        for group in busy {
            let outlook = outlook(of: group, in: map, cluster, marks(group), horizon: horizon)
            for output in leases[group].tick(at: now, outlook) { collect(output, of: group) }
            let block = whole.has(group) ? leases[group].block : nil
            if block == .slow { slow.insert(group: group) } else { slow.remove(group: group) }
            if block == .noMajority {
                refused.insert(group: group)
            } else {
                refused.remove(group: group)
            }
            if !leases[group].isWaiting { busy.remove(group: group) }
        }
        defer { next = Outputs() }
        return next
    }

    private func outlook(
        of group: Int, in map: Placement, _ cluster: WriteLease.Outlook, _ marks: [Origin: Mark],
        horizon: Stamp
    ) -> WriteLease.Outlook {
        var outlook = cluster
        outlook.marks = marks
        let voters = Set(map.groups[group].roles.keys).subtracting([me])
        outlook.voters = voters
        outlook.named = taken.named(for: group, me, cluster.marks, horizon: horizon)
        if visited.has(group) || flaw == .leaseByOldMap {
            outlook.living.formIntersection(voters)
            outlook.marks = outlook.marks.filter { $0.key == me || voters.contains($0.key) }
        }
        // A node that hears no majority of the cluster may have missed the map that replaced it.
        if cluster.needsMajority, !cluster.isMajority(with: cluster.living) {
            outlook.living = []
            outlook.isSick = true
        }
        if !whole.has(group) { outlook.isSick = true }
        return outlook
    }

    private mutating func collect(_ output: WriteLease.Output, of group: Int) {
        switch output {
        case .send(let note, let origin): send(note, about: group, to: origin)
        case .arrive(_, let afterMs):
            next.arrive.insert(group: group)
            next.afterMs = max(next.afterMs, afterMs)
        case .leave: next.leave.insert(group: group)
        case .passedOver(let origin): next.passedOver.insert(origin)
        case .fetch(let origin): next.fetch.insert(origin)
        case .overtaken: next.overtaken.insert(group: group)
        }
    }
}

extension Placement {
    /// Whether a member has every record of a group, and so may run its writes. A member that
    /// leaves still finishes the requests that it has accepted.
    public func hasAll(of group: Int, _ origin: Origin) -> Bool {
        groups[group].roles[origin].map { $0 != .gains } ?? false
    }
}
