public import Keyspace

/// A message about the lease of one group.
public struct GroupMessage: Equatable, Sendable {
    public var group: UInt8
    public var message: PeerMessage

    public init(_ group: Int, _ message: PeerMessage) {
        self.group = UInt8(group)
        self.message = message
    }
}

/// The write leases of the spread tables: one `WriteLease` for each group, shared among the members
/// that hold the group. The host drives it like a single `WriteLease`, and calls `adoptMap` for
/// each new map.
///
/// Each message names its sender's map, and counts only on a node with the same map. A new map ends
/// every lease. A node's first request for a group under a map goes to all members of the cluster.
/// Any of them may have been the write leader under an earlier map, or may have granted a lease
/// then. But only the group's members count towards the majority, and later requests go only to
/// them.
public struct GroupLeases: Sendable {
    /// The `WriteLease.Output`s of all groups in one tick. They are combined so that the host waits
    /// for its shards once, and not once for each group.
    public struct Outputs: Sendable {
        public var messages: [Origin: [GroupMessage]] = [:]
        public var acquire: GroupSet = []
        public var afterMs: Int64 = 0
        public var release: GroupSet = []
        public var overtaken: GroupSet = []
        public var skipped: Set<Origin> = []
        /// These members have changes of a silent member that this node lacks. The host asks them
        /// for a relay.
        public var fetch: Set<Origin> = []
        /// The groups whose `leaseEndMs` may have changed.
        public var ticked: GroupSet = []
    }

    /// How often the leases that need nothing but renewal are checked. They are checked all at
    /// once, so that their renewals share a message.
    private static let idleCheckMs: Int64 = 100
    /// A node that lacks the others' map for this long reports that its grants are overdue, so that
    /// the others stop waiting for it.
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
    /// The groups whose lease this node has acquired at least once under the present map.
    private var visited: GroupSet = []
    private var busy: GroupSet = []
    private var idleUntilMs: Int64 = 0
    private var stampOffsetMs: Int64 = 0
    private var behind: (number: UInt64, sinceMs: Int64)?
    private var next = Outputs()

    public private(set) var map: Placement?
    public var received = ReceivedMarks()
    /// The groups whose `WriteLease.block` is `slow`. In `refused` are those where it is
    /// `noMajority`.
    public private(set) var slow: GroupSet = []
    public private(set) var refused: GroupSet = []

    public init(_ me: Origin, silenceMs: Int64, firstTicket: UInt64, flaw: Flaw? = nil) {
        self.me = me
        self.silenceMs = silenceMs
        self.firstTicket = firstTicket
        self.flaw = flaw
    }

    /// The number of the map that this node's messages name; 0: it has none.
    public var mapNumber: UInt64 { map?.number ?? 0 }

    /// Adopts a new map, which ends every lease. `stamp` is the present time, and `marks` is this
    /// node's position in each member's chain.
    public mutating func adoptMap(
        _ new: Placement, marks: [Origin: Mark], stamp: Stamp, at now: Int64
    ) {
        if leases.isEmpty {
            let lease = WriteLease(
                me, silenceMs: silenceMs, firstTicket: firstTicket, at: now, flaw: flaw)
            leases = Array(repeating: lease, count: new.groups.count)
        }
        if map?.exceptions != new.exceptions { received.recordForAllLeases(marks, at: stamp) }
        let before = whole
        whole = []
        for group in new.groups.indices where new.hasAllRecords(of: group, on: me) {
            whole.insert(group: group)
        }
        map = new
        receipts = Array(repeating: [:], count: leases.count)
        if behind?.number ?? 0 <= new.number { behind = nil }
        next.messages = [:]
        visited = []
        idleUntilMs = now
        for group in leases.indices { leases[group].resetForNewMembers(at: now) }
        for group in whole.subtracting(before) { leases[group].clearWriteBlock() }
    }

    /// The time until which this node's shards may act as a group's write leader; nil if this node
    /// does not have the lease.
    public func leaseEndMs(of group: Int) -> Int64? {
        leases[group].isHere ? leases[group].leaseEndMs : nil
    }

    /// See `WriteLease.isGrantOverdue`. A node that lacks the others' map cannot grant, so it
    /// becomes overdue too.
    public func isGrantOverdue(at now: Int64) -> Bool {
        behind.map { now - $0.sinceMs >= Self.behindMs } == true
            || busy.contains { leases[$0].isGrantOverdue(at: now) }
    }

    public mutating func requestLease(ofGroup group: Int, anew: Bool, at now: Int64) {
        guard whole.has(group) else { return }
        leases[group].request(anew: anew, at: now)
        busy.insert(group: group)
    }

    public mutating func markInDoubt(at now: Int64) {
        for group in leases.indices { leases[group].markInDoubt(at: now) }
        idleUntilMs = now
    }

    /// See `WriteLease.didAcquire`. Returns the groups of which this node is now the write leader.
    public mutating func didAcquire(_ groups: GroupSet) -> GroupSet {
        var here: GroupSet = []
        for group in groups where leases[group].didAcquire() { here.insert(group: group) }
        visited.formUnion(here)
        busy.formUnion(groups)
        return here
    }

    public mutating func didRelease(_ groups: GroupSet) {
        for group in groups { leases[group].didRelease() }
        busy.formUnion(groups)
    }

    // MARK: Messages

    /// Handles a member's messages. `mark` returns this node's position in the sender's chain, for
    /// one group.
    ///
    /// Returns the mark to confirm for each group in which the sender wants a receipt. The host
    /// first applies the changes that it has received, and then passes these marks to
    /// `sendReceipts`.
    public mutating func receive(
        _ messages: [GroupMessage], under mapNumber: UInt64, from origin: Origin, at now: Int64,
        mark: (Int) -> Mark?
    ) -> [Int: Mark] {
        if mapNumber > self.mapNumber { behind = (mapNumber, behind?.sinceMs ?? now) }
        guard let map, mapNumber == map.number || flaw == .leaseByOldMap else { return [:] }
        var checked: [Int: Mark] = [:]
        for one in messages where Int(one.group) < leases.count {
            let group = Int(one.group)
            if let reply = leases[group].receive(one.message, from: origin, at: now) {
                send(reply, about: group, to: origin)
            }
            switch one.message {
            case .check(let wanted):
                guard map.hasAllRecords(of: group, on: me), let mark = mark(group), mark >= wanted
                else {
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

    /// The replies of a new node that is still receiving its first copy. It has never been a write
    /// leader, so it grants every request, under any map.
    public static func repliesOfNewNode(to messages: [GroupMessage]) -> [GroupMessage] {
        messages.compactMap {
            guard case .requestLease(let request) = $0.message else { return nil }
            let grant = LeaseGrant(ticket: request.ticket, marks: [:], requestedMs: request.sentMs)
            return GroupMessage(Int($0.group), .grant(grant))
        }
    }

    public mutating func receiveFarewell(from origin: Origin, at now: Int64) {
        for group in leases.indices { _ = leases[group].receive(.farewell, from: origin, at: now) }
    }

    private mutating func send(_ message: PeerMessage, about group: Int, to origin: Origin) {
        next.messages[origin, default: []].append(GroupMessage(group, message))
    }

    // MARK: Receipts

    public mutating func sendReceipts(upTo marks: [Int: Mark], to origin: Origin, at now: Int64) {
        for (group, mark) in marks.sorted(by: { $0.key < $1.key }) {
            send(
                leases[group].makeReceipt(upTo: mark, for: origin, at: now), about: group,
                to: origin)
        }
    }

    /// Returns the other replicas of a group, and those of them that have not yet confirmed this
    /// node's chain up to the mark.
    public func replicaConfirmations(of group: Int, upTo mark: Mark) -> (
        all: [Origin], missing: [Origin]
    ) {
        let all = map?.replicas(of: group).filter { $0 != me } ?? []
        return (all, all.filter { receipts[group][$0] ?? Mark(0, 0) < mark })
    }

    // MARK: A turn

    /// Call it like `WriteLease.tick`, with the conditions of the whole cluster. `marks` returns
    /// this node's positions in the members' chains, for one group.
    public mutating func tick(
        at now: Int64, cluster: WriteLease.Conditions, horizon: Stamp,
        marks: (Int) -> [Origin: Mark]
    ) -> Outputs {
        guard let map else { return Outputs() }
        // Check the quiet leases at intervals, and at once if the stamp time has jumped. A stamp
        // from a faster clock can end every lease.
        if now >= idleUntilMs || cluster.stampMs - now > stampOffsetMs + Self.idleCheckMs {
            idleUntilMs = now + Self.idleCheckMs
            stampOffsetMs = cluster.stampMs - now
            for group in leases.indices where !leases[group].isIdle || refused.has(group) {
                busy.insert(group: group)
            }
        }
        next.ticked = busy
        for group in busy {
            let conditions = conditions(
                of: group, in: map, cluster: cluster, marks: marks(group), horizon: horizon)
            for output in leases[group].tick(at: now, conditions: conditions) {
                queueOutput(output, of: group)
            }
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

    private func conditions(
        of group: Int, in map: Placement, cluster: WriteLease.Conditions, marks: [Origin: Mark],
        horizon: Stamp
    ) -> WriteLease.Conditions {
        var conditions = cluster
        conditions.marks = marks
        let voters = Set(map.groups[group].roles.keys).subtracting([me])
        conditions.voters = voters
        conditions.grantMarks = received.marksForGrant(
            of: group, me: me, marks: cluster.marks, horizon: horizon)
        if visited.has(group) || flaw == .leaseByOldMap {
            conditions.living.formIntersection(voters)
            conditions.marks = conditions.marks.filter { $0.key == me || voters.contains($0.key) }
        }
        // A node that reaches no majority of the whole cluster must not write, even if it reaches
        // the group's members. It may have missed a map that gave the group to others.
        if cluster.needsMajority, !cluster.isMajority(with: cluster.living) {
            conditions.living = []
            conditions.isUnhealthy = true
        }
        if !whole.has(group) { conditions.isUnhealthy = true }
        return conditions
    }

    private mutating func queueOutput(_ output: WriteLease.Output, of group: Int) {
        switch output {
        case .send(let message, let origin): send(message, about: group, to: origin)
        case .acquire(_, let afterMs):
            next.acquire.insert(group: group)
            next.afterMs = max(next.afterMs, afterMs)
        case .release: next.release.insert(group: group)
        case .skipped(let origin): next.skipped.insert(origin)
        case .fetch(let origin): next.fetch.insert(origin)
        case .overtaken: next.overtaken.insert(group: group)
        }
    }
}

extension Placement {
    /// Whether a member has every record of a group, and so may run its writes. That includes a
    /// member with the role `leaves`, which still finishes the requests that it has accepted.
    public func hasAllRecords(of group: Int, on origin: Origin) -> Bool {
        groups[group].roles[origin].map { $0 != .gains } ?? false
    }
}
