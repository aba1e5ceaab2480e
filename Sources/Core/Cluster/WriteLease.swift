import Safety

/// Decides which node is the leader: the one node that may run writes that read first, such as
/// INCR.
///
/// Leadership moves to the node that needs it. That node asks every live member. A member grants
/// the request at once, unless it is the write leader or has asked earlier; then it first finishes
/// its own work. A grant names the changes that its sender has, and the requester applies them
/// before it decides anything. This is the mutual exclusion algorithm of Ricart and Agrawala. A
/// node stays the write leader until another node asks.
///
/// A silent member is left out. Where the leader needs a majority, each grant is therefore also a
/// lease, which the leader renews. A request names the members that it leaves out, and is granted
/// only after their leases have expired: see `Promises`.
public struct WriteLease: Sendable {
    /// The host's current view of the other members.
    public struct Conditions: Sendable {
        /// The other members that may be alive, and have not reported that they are sick.
        public var living: Set<Origin>
        /// This node's position in each member's chain of changes. Includes dead members and this
        /// node itself.
        public var marks: [Origin: Mark]
        /// A node that lacks changes does not ask to be the write leader, because the others would
        /// wait while it catches up.
        public var isCaughtUp: Bool
        /// This node has acknowledged or confirmed writes that no chain has yet. A grant would not
        /// name them, so it has to wait.
        public var hasUnchainedWrites = false
        /// Members that may still hold writes which this node lost in a crash.
        public var membersWithLostChanges: Set<Origin> = []
        /// False: each side of a partition has a write leader of its own.
        public var needsMajority = false
        /// This node cannot write.
        public var isUnhealthy = false
        /// The time in the stamps that this node gives now.
        public var stampMs: Int64 = 0
        /// The other members that count towards a majority; nil: all in `marks`.
        public var voters: Set<Origin>?
        /// Under a map, the marks that a grant names: see `ReceivedMarks`.
        public var grantMarks: [Origin: Mark]?

        public init(living: Set<Origin>, marks: [Origin: Mark], isCaughtUp: Bool) {
            self.living = living
            self.marks = marks
            self.isCaughtUp = isCaughtUp
        }

        /// How many other members make a majority with this node.
        var quorum: Int { (voters.map { $0.count + 1 } ?? marks.count) / 2 }

        func isVoter(_ origin: Origin) -> Bool { voters?.contains(origin) ?? true }

        func isMajority(with others: some Sequence<Origin>) -> Bool {
            others.count(where: isVoter) >= quorum
        }
    }

    public enum Output: Equatable, Sendable {
        case send(PeerMessage, to: Origin)
        /// The host applies all changes that it has received, then calls `didAcquire`.
        /// `hasMajority`: most members have granted, and this node has everything that they had.
        /// Its stamps must be later than `afterMs`, or the last writes of a former leader could
        /// replace its own.
        case acquire(hasMajority: Bool, afterMs: Int64)
        /// The host finishes the writes in progress, puts them into its chain, then calls
        /// `didRelease`.
        case release
        /// This member is alive, but its grant or its changes did not come within `timeoutMs`.
        case skipped(Origin)
        /// Only this member has some changes of a silent one. The host gets them from it.
        case fetch(from: Origin)
        /// Others may have gone on without this node's writes so far. They can still arrive there,
        /// but may lose to later ones, so no receipt confirms them.
        case overtaken
    }

    private enum Phase { case away, requesting, acquiring, here, releasing }

    /// How long to wait for a live member. This is longer than a leader election in the engine,
    /// during which gaps in a chain cannot be filled.
    public static let timeoutMs: Int64 = 15_000
    /// How long to wait for changes that must come from a silent member's chain.
    static let majorityWaitMs: Int64 = 3000
    /// How long a plain write waits for the lease.
    static let slowMs: Int64 = 1000
    /// After this time the waiting writes are refused, whatever holds the lease up. That may be this
    /// node's own shards, which have to merge or finish their work first.
    public static let refusalMs: Int64 = 25_000
    static let repeatMs: Int64 = 100

    private let me: Origin
    private let leaseMs: Int64
    private let flaw: Flaw?
    private var phase = Phase.away
    private var wantedSinceMs: Int64?
    private var wantsMajority = false
    /// The grants may be out of date.
    private var isDoubtful = false
    /// This node's request, and the highest ticket of any node. The lower ticket goes first.
    private var ownRequest = LeaseRequest()
    private var highest: UInt64
    /// The time in the stamps that the request announces, less the monotonic time.
    private var stampOffsetMs: Int64 = 0
    /// The highest `afterMs` of an arrival.
    private var floorMs: Int64 = 0
    private var repeatDueMs: Int64 = 0
    private var fetchDueMs: Int64 = 0
    private var grants: [Origin: LeaseGrant] = [:]
    /// The members that this node has asked, and that are still alive.
    private var consulted: Set<Origin> = []
    /// Requests of other members that are not granted yet, oldest first.
    private var requests: [(origin: Origin, request: LeaseRequest, sinceMs: Int64, atMs: Int64)] =
        []
    private var promises: Promises
    /// What each member last said about going on without this node.
    private var bypasses: [Origin: UInt64] = [:]
    private var isOvertaken = false

    /// Living members that this node does not wait for, until they grant and it has their changes
    /// up to the mark.
    public private(set) var skipped: [Origin: Mark] = [:]
    /// Why writes do not get the lease: `slow`, `noMajority` or nil.
    public private(set) var block: WriteBlock?
    /// The end of the lease under which this node is the write leader.
    public private(set) var leaseEndMs = Int64.max

    /// `firstTicket` must differ from the tickets of earlier runs. `silenceMs` is the time after
    /// which a silent member counts as dead.
    public init(
        _ me: Origin, silenceMs: Int64, firstTicket: UInt64, at now: Int64, flaw: Flaw? = nil
    ) {
        self.me = me
        self.flaw = flaw
        leaseMs = silenceMs * 3 / 4
        highest = firstTicket
        promises = Promises(unknownUntilMs: now + silenceMs, firstBypass: firstTicket)
    }

    public var isHere: Bool { phase == .here && !isDoubtful }

    /// Whether a tick would do nothing but notice a majority's coming or going.
    var isIdle: Bool { phase == .away && !isWaiting }

    /// Whether this node or another one waits for a grant.
    var isWaiting: Bool { wantedSinceMs != nil || !requests.isEmpty }

    /// Whether a member has waited for this node's grant for nearly `timeoutMs`. The host tells
    /// all members, so that they do not wait in turn. Meanwhile this node does not ask.
    public func isGrantOverdue(at now: Int64) -> Bool {
        requests.first.map { now - $0.sinceMs >= Self.timeoutMs - Self.slowMs } ?? false
    }

    /// Records that a write needs this node to be the write leader. With `anew`, the members are
    /// asked again even if it already is.
    public mutating func request(anew: Bool, at now: Int64) {
        if (phase == .acquiring && !isDoubtful) || (phase == .here && !anew) { return }
        if phase == .here { isDoubtful = true }
        if anew { wantsMajority = true }
        wantedSinceMs = wantedSinceMs ?? now
    }

    /// Call after this node has stalled for so long that the others may have continued without it.
    public mutating func markInDoubt(at now: Int64) {
        if phase == .requesting { phase = .away }
        isDoubtful = true
        if wantedSinceMs != nil { wantedSinceMs = now }
    }

    /// Call when the members have changed. No earlier request or grant counts any longer.
    mutating func resetForNewMembers(at now: Int64) {
        requests = []
        markInDoubt(at: now)
    }

    /// Call when this node has got all records. It refused writes only because it lacked them, and
    /// the next tick finds any other reason.
    mutating func clearWriteBlock() { block = nil }

    // MARK: Messages

    /// Handles a message about the lease, and returns the reply if it is due at once.
    public mutating func receive(_ message: PeerMessage, from origin: Origin, at now: Int64)
        -> PeerMessage?
    {
        switch message {
        case .requestLease(let theirs):
            highest = max(highest, theirs.ticket)
            promises.stopRenewing(theirs.without)
            // A member that has skipped this node grants nothing until it gets a grant.
            if phase == .requesting, theirs.without.contains(me), theirs.ticket >= ownRequest.ticket
            {
                phase = .away
            }
            if let index = requests.firstIndex(where: { $0.origin == origin }) {
                requests[index].request = theirs
                requests[index].atMs = now
            } else {
                requests.append((origin, theirs, now, now))
            }
        case .grant(let grant):
            recordBypass(grant.bypass, by: origin)
            if skipped[origin] != nil { skipped[origin] = grant.marks[origin] }
            if phase == .requesting, grant.ticket == ownRequest.ticket { grants[origin] = grant }
        case .renew(let theirs):
            guard promises.renew(theirs, of: origin, at: now) else { return nil }
            return .renewed(ticket: theirs.ticket, requestedMs: theirs.sentMs)
        case .renewed(let ticket, let requestedMs):
            guard ticket == ownRequest.ticket, let grant = grants[origin] else { return nil }
            grants[origin]?.requestedMs = max(grant.requestedMs, requestedMs)
        case .receipt(_, let bypass): recordBypass(bypass, by: origin)
        case .farewell: promises.forget(origin)
        default: break
        }
        return nil
    }

    /// The message that confirms a member's chain up to the mark.
    public mutating func makeReceipt(upTo mark: Mark, for origin: Origin, at now: Int64)
        -> PeerMessage
    {
        .receipt(mark, bypass: promises.bypassNumberToReport(of: origin, at: now))
    }

    private mutating func recordBypass(_ number: UInt64, by origin: Origin) {
        guard number != 0, bypasses.updateValue(number, forKey: origin) != number else { return }
        isOvertaken = true
    }

    /// Call once the other members' changes are applied. False: this node is not the write leader
    /// after all, and asks again.
    public mutating func didAcquire() -> Bool {
        invariant(phase == .acquiring, "the lease arrived although it was not on its way")
        phase = isDoubtful ? .away : .here
        guard phase == .here else { return false }
        wantedSinceMs = nil
        wantsMajority = false
        block = nil
        return true
    }

    public mutating func didRelease() {
        invariant(phase == .releasing, "the lease left although it was not leaving")
        phase = .away
    }

    // MARK: A turn

    /// Call once a turn, after the node has published its chain up to its mark in `conditions`, and
    /// before it acts on receipts.
    public mutating func tick(at now: Int64, conditions: Conditions) -> [Output] {
        var conditions = conditions
        if flaw == .minorityDecides { conditions.needsMajority = false }
        var outputs: [Output] = []
        let reachable = conditions.living
        skipped = skipped.filter { reachable.contains($0) && conditions.marks[$0] ?? $1 < $1 }
        if conditions.needsMajority,
            !conditions.isMajority(with: reachable.subtracting(skipped.keys))
        {
            skipped = [:]
        }
        conditions.living.subtract(skipped.keys)
        updateWriteBlock(at: now, conditions: conditions)
        if isOvertaken, flaw != .overtakenIgnored { outputs.append(.overtaken) }
        isOvertaken = false
        if conditions.hasUnchainedWrites { requests.removeAll { !reachable.contains($0.origin) } }
        if phase == .here || phase == .acquiring {
            renewLease(at: now, conditions: conditions, into: &outputs)
        }
        if phase == .here {
            // A member that comes back may have been the write leader on its side of a partition.
            consulted.formIntersection(conditions.living)
            guard isDoubtful || !requests.isEmpty || consulted != conditions.living else {
                return outputs
            }
            phase = .releasing
            return outputs + [.release]
        }
        if !conditions.hasUnchainedWrites {
            grantRequests(at: now, conditions: conditions, into: &outputs)
        }
        guard var sinceMs = wantedSinceMs else { return outputs }
        if phase == .requesting, consulted != conditions.living { phase = .away }
        // A node that cannot catch up asks anyway, while a third of the timeout is left for the
        // replies.
        if phase == .away, conditions.isCaughtUp || now - sinceMs >= Self.timeoutMs * 2 / 3 {
            beginRequest(at: now, conditions: conditions)
            // A repeated request gets that third too: leases may have to expire first.
            sinceMs = max(sinceMs, now - Self.timeoutMs * 2 / 3)
            wantedSinceMs = sinceMs
        }
        if phase == .requesting {
            collectGrants(
                at: now, waitedMs: now - sinceMs, reachable: reachable, conditions: conditions,
                into: &outputs)
        }
        return outputs
    }

    private mutating func updateWriteBlock(at now: Int64, conditions: Conditions) {
        let isMinority =
            conditions.needsMajority && !conditions.isMajority(with: conditions.living)
        if isMinority || conditions.isUnhealthy || isGrantOverdue(at: now) {
            if isMinority, block != .noMajority { isOvertaken = true }
            block = .noMajority
            wantedSinceMs = nil
            markInDoubt(at: now)
        } else if let sinceMs = wantedSinceMs {
            if block == nil, now - sinceMs >= Self.slowMs { block = .slow }
            if now - sinceMs >= Self.refusalMs { block = .noMajority }
        } else {
            block = nil
        }
    }

    // MARK: Granting

    private mutating func grantRequests(
        at now: Int64, conditions: Conditions, into outputs: inout [Output]
    ) {
        guard phase == .away || phase == .requesting else { return }
        // A member repeats its request for as long as it waits.
        requests.removeAll { [leaseMs] in now - $0.atMs > leaseMs }
        // From here on a request waits for other members, so this node is not overdue.
        for index in requests.indices { requests[index].sinceMs = now }
        // A grant to one of these would renew the lease that an earlier request waits for.
        var leftOut = Set(phase == .requesting ? ownRequest.without : [])
        for (origin, theirs, _, atMs) in requests where !leftOut.contains(origin) {
            guard phase == .away || (theirs.ticket, origin) < (ownRequest.ticket, me) else {
                continue
            }
            guard promises.haveExpired(theirs.without, at: now) || flaw == .leaseIgnored else {
                leftOut.formUnion(theirs.without)
                continue
            }
            requests.removeAll { $0.origin == origin }
            grants[origin] = nil
            promises.grant(theirs, to: origin, at: atMs)
            let grant = LeaseGrant(
                ticket: theirs.ticket, marks: conditions.grantMarks ?? conditions.marks,
                requestedMs: theirs.sentMs,
                afterMs: promises.latestPossibleStampMs(of: theirs.without),
                bypass: promises.bypassNumberToReport(of: origin, at: now))
            outputs.append(.send(.grant(grant), to: origin))
        }
    }

    // MARK: Requesting

    private mutating func beginRequest(at now: Int64, conditions: Conditions) {
        highest &+= 1
        let absent = conditions.marks.keys.filter { $0 != me && !conditions.living.contains($0) }
        ownRequest = LeaseRequest(
            ticket: highest, without: conditions.needsMajority ? absent.sorted() : [])
        ownRequest.leaseMs = leaseMs
        stampOffsetMs = max(conditions.stampMs, floorMs) - now
        consulted = conditions.living
        grants = [:]
        repeatDueMs = now
        fetchDueMs = now + (conditions.grantMarks == nil ? Self.majorityWaitMs : 0)
        isDoubtful = false
        phase = .requesting
        promises.stopRenewing(ownRequest.without)
    }

    private mutating func collectGrants(
        at now: Int64, waitedMs: Int64, reachable: Set<Origin>, conditions: Conditions,
        into outputs: inout [Output]
    ) {
        grants = grants.filter { origin, grant in
            consulted.contains(origin)
                && (!conditions.needsMajority || now < grant.requestedMs + leaseMs)
        }
        func sources(of origin: Origin) -> [Origin] {
            guard origin != me, let mark = conditions.marks[origin] else { return [] }
            return grants.filter { $1.marks[origin] ?? mark > mark }.keys.sorted()
        }
        let late = consulted.sorted().filter {
            grants[$0] == nil || !sources(of: $0).isEmpty
                || conditions.membersWithLostChanges.contains($0)
        }
        let source = conditions.marks.keys.sorted().flatMap(sources).first
        if now >= repeatDueMs {
            repeatDueMs = now + Self.repeatMs
            (ownRequest.sentMs, ownRequest.stampMs) = (now, now + stampOffsetMs)
            // A member that was skipped is asked too: its grant shows that it has recovered.
            for origin in reachable.sorted() {
                // After a relay the source's grant names other marks.
                let needsGrant =
                    grants[origin] == nil || (conditions.grantMarks != nil && origin == source)
                outputs.append(
                    .send(needsGrant ? .requestLease(ownRequest) : .renew(ownRequest), to: origin))
            }
        }
        let mustWait =
            conditions.needsMajority
            ? source != nil && flaw != .absentChangesIgnored
            : source != nil && wantsMajority && waitedMs < Self.majorityWaitMs
        if late.isEmpty, !mustWait {
            guard promises.haveExpired(ownRequest.without, at: now) || flaw == .leaseIgnored else {
                return
            }
            return beginAcquiring(
                at: now, hasAll: source == nil, conditions: conditions, into: &outputs)
        }
        if late.isEmpty, conditions.needsMajority, let source, now >= fetchDueMs {
            fetchDueMs = now + (conditions.grantMarks == nil ? Self.timeoutMs : Self.repeatMs)
            outputs.append(.fetch(from: source))
        }
        guard waitedMs >= Self.timeoutMs else { return }
        let rest = consulted.subtracting(late)
        guard !late.isEmpty, !conditions.needsMajority || conditions.isMajority(with: rest) else {
            block = .noMajority
            return
        }
        for origin in late { skipped[origin] = Mark(.max, .max) }
        outputs += late.map(Output.skipped)
    }

    private mutating func beginAcquiring(
        at now: Int64, hasAll: Bool, conditions: Conditions, into outputs: inout [Output]
    ) {
        invariant(consulted.allSatisfy { grants[$0] != nil }, "the lease came without a grant")
        invariant(
            !conditions.needsMajority || conditions.isMajority(with: grants.keys),
            "the lease came without a majority")
        phase = .acquiring
        promises.recordBypass(of: ownRequest.without)
        let afterMs = grants.values.reduce(promises.latestPossibleStampMs(of: ownRequest.without)) {
            max($0, $1.afterMs)
        }
        floorMs = max(floorMs, afterMs)
        renewLease(at: now, conditions: conditions, into: &outputs)
        outputs.append(
            .acquire(
                hasMajority: hasAll && conditions.isMajority(with: grants.keys),
                afterMs: flaw == .formerStampsIgnored ? 0 : afterMs))
    }

    private mutating func renewLease(
        at now: Int64, conditions: Conditions, into outputs: inout [Output]
    ) {
        leaseEndMs = .max
        guard conditions.needsMajority, conditions.quorum > 0 else { return }
        grants = grants.filter { conditions.isVoter($0.key) }
        let newest = grants.values.map(\.requestedMs).sorted(by: >).dropFirst(conditions.quorum - 1)
        leaseEndMs = newest.first.map { $0 + leaseMs } ?? now
        // A stamp from a faster clock can carry this node's stamps past those that it has announced.
        // The next leader would not go above them, so the lease ends as if that time had passed.
        let stampMs = max(conditions.stampMs, floorMs)
        if max(now, stampMs - stampOffsetMs) >= leaseEndMs { isDoubtful = true }
        guard now >= ownRequest.sentMs + leaseMs / 4, !isDoubtful else { return }
        (ownRequest.sentMs, ownRequest.stampMs) = (now, now + stampOffsetMs)
        outputs += grants.keys.sorted().map { .send(.renew(ownRequest), to: $0) }
    }
}
