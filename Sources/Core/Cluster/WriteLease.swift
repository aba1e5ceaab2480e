import Safety

/// Decides which node is the *write leader*: the one node that may run read-modify-writes, such as
/// INCR, on eventual tables. If two nodes ran them at once, one of the updates would be lost. The
/// host calls `request` when a write needs the lease, passes in messages, calls `tick` once a turn,
/// and writes only while `isHere`.
///
/// Leadership moves to the node that needs it. That node asks every living member for a *grant*. A
/// member grants at once, unless it is the write leader or has asked earlier; then it first
/// finishes its own work. A grant names the changes that its sender has, and the requester applies
/// them before it writes. This is the mutual exclusion algorithm of Ricart and Agrawala. A node
/// stays the write leader until another node asks.
///
/// The requester does not wait for a silent member, but that member may be a write leader that is
/// only cut off. So if `Conditions.needsMajority` is set, each grant is also a lease, which expires
/// unless the leader renews it. A request names the members that it leaves out, and is granted only
/// after their leases have expired. See `Promises`.
public struct WriteLease: Sendable {
    /// The host's current view of the other members.
    public struct Conditions: Sendable {
        /// The other members that may be alive, and have not reported that they are unhealthy.
        public var living: Set<Origin>
        /// This node's position in each member's chain of changes. Includes dead members and this
        /// node itself.
        public var marks: [Origin: Mark]
        /// This node has all changes that it knows of. If not, it delays its request, because the
        /// others would have to wait while it catches up.
        public var isCaughtUp: Bool
        /// This node has acknowledged or confirmed writes that are in no chain yet. It grants
        /// nothing meanwhile, because a grant would not name them, and the next leader would miss
        /// them.
        public var hasUnchainedWrites = false
        /// Members that may still hold writes which this node lost in a crash.
        public var membersWithLostChanges: Set<Origin> = []
        /// Whether a write leader needs grants from a majority. If not, each side of a partition
        /// can have a write leader of its own.
        public var needsMajority = false
        /// This node cannot write.
        public var isUnhealthy = false
        /// The time in the stamps that this node issues now.
        public var stampMs: Int64 = 0
        /// The other members that count towards a majority; nil: all in `marks`.
        public var voters: Set<Origin>?
        /// The marks that this node's grants name instead of `marks`, in a cluster with a map. See
        /// `ReceivedMarks`.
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
        /// The lease has been granted. The host applies all changes that it has received, and then
        /// calls `didAcquire`. Its new stamps must be later than `afterMs`, or the last writes of a
        /// former leader could replace its own.
        ///
        /// `hasMajority` says that a majority has granted, and that this node has all changes which
        /// those members had.
        case acquire(hasMajority: Bool, afterMs: Int64)
        /// This node must give up the lease. The host finishes the writes in progress, puts them
        /// into its chain, and then calls `didRelease`.
        case release
        /// This node no longer waits for the member. It is alive, but its grant or its changes did
        /// not come within `timeoutMs`.
        case skipped(Origin)
        /// This member has changes of a silent member that this node lacks. The host fetches them
        /// from it.
        case fetch(from: Origin)
        /// Another write leader may have gone on without the writes that this node has made so far.
        /// Those writes can still reach the others, but may lose to later ones there. So the host
        /// must not treat any receipt as a confirmation of them.
        case overtaken
    }

    private enum Phase { case away, requesting, acquiring, here, releasing }

    /// How long to wait for a living member. This is longer than a leader election in NATS, during
    /// which gaps in a chain cannot be filled.
    public static let timeoutMs: Int64 = 15_000
    /// How long to wait for changes that must come from a silent member's chain.
    static let majorityWaitMs: Int64 = 3000
    /// How long a plain write, such as SET, waits for the lease before it goes on without it.
    static let slowMs: Int64 = 1000
    /// After this time the waiting writes are refused, whatever delays the lease. The cause may be
    /// this node's own shards, which must first merge changes or finish their work.
    public static let refusalMs: Int64 = 25_000
    static let repeatMs: Int64 = 100

    private let me: Origin
    private let leaseMs: Int64
    private let flaw: Flaw?
    private var phase = Phase.away
    private var wantedSinceMs: Int64?
    private var wantsMajority = false
    /// The grants may be out of date, so this node must ask again before it writes.
    private var isDoubtful = false
    /// This node's request, and the highest ticket seen from any node. If two nodes ask at once,
    /// the one with the lower ticket goes first.
    private var ownRequest = LeaseRequest()
    private var highest: UInt64
    /// The stamp time minus the monotonic time, fixed when a request begins. The request and its
    /// renewals use it to announce their `stampMs`.
    private var stampOffsetMs: Int64 = 0
    /// The highest `afterMs` of any `Output.acquire` so far. This node's stamps are later than it.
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
    /// The last bypass number from each member. A new one means that the member has helped another
    /// leader to go on without this node. See `Promises.bypassNumberToReport`.
    private var bypasses: [Origin: UInt64] = [:]
    private var isOvertaken = false

    /// Living members that timed out, and that this node no longer waits for. A member leaves this
    /// list when it has granted, and this node has its chain up to the mark in that grant.
    public private(set) var skipped: [Origin: Mark] = [:]
    /// Why writes do not get the lease at the moment: `slow` or `noMajority`; nil if nothing is
    /// wrong.
    public private(set) var block: WriteBlock?
    /// When this node's lease expires, in monotonic time. The host must not write after that.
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

    /// Whether this node neither has nor wants the lease, and has no request to answer. A tick
    /// would then only update `block`.
    var isIdle: Bool { phase == .away && !isWaiting }

    /// Whether this node or another one waits for a grant.
    var isWaiting: Bool { wantedSinceMs != nil || !requests.isEmpty }

    /// Whether a member has waited for this node's grant for nearly `timeoutMs`. The host reports
    /// that to all members, so that each of them need not wait for its own timeout. Meanwhile this
    /// node does not ask for the lease.
    public func isGrantOverdue(at now: Int64) -> Bool {
        requests.first.map { now - $0.sinceMs >= Self.timeoutMs - Self.slowMs } ?? false
    }

    /// Records that a write needs this node to be the write leader. With `anew`, this node asks the
    /// members again even if it is the leader already.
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

    /// Call when a new map has arrived. Earlier requests and grants no longer count.
    mutating func resetForNewMembers(at now: Int64) {
        requests = []
        markInDoubt(at: now)
    }

    /// Call when this node has received all records of the lease's group. It refused writes because
    /// it lacked them. If there is another reason too, the next tick finds it.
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
            // A member that leaves this node out will not grant its present request. So withdraw
            // the request: this node then grants the member's, and asks again with a new ticket.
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

    /// Makes the receipt which tells a member that this node has applied its chain up to the mark.
    public mutating func makeReceipt(upTo mark: Mark, for origin: Origin, at now: Int64)
        -> PeerMessage
    {
        .receipt(mark, bypass: promises.bypassNumberToReport(of: origin, at: now))
    }

    private mutating func recordBypass(_ number: UInt64, by origin: Origin) {
        guard number != 0, bypasses.updateValue(number, forKey: origin) != number else { return }
        isOvertaken = true
    }

    /// Call after `Output.acquire`, once the other members' changes are applied. Returns false if
    /// the grants have become doubtful meanwhile. This node is then not the write leader, and asks
    /// again.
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

    /// Call once a turn. The node must first have published its chain up to its own mark in
    /// `conditions`, because grants name that mark. It must act on receipts only afterwards,
    /// because the tick may return `Output.overtaken`.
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
            // Give up the lease if it is doubtful, if another node wants it, or if a member has
            // come back. That member may have been the write leader on its side of a partition.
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
        // A node that cannot catch up asks anyway after two thirds of the timeout. That leaves a
        // third for the replies.
        if phase == .away, conditions.isCaughtUp || now - sinceMs >= Self.timeoutMs * 2 / 3 {
            beginRequest(at: now, conditions: conditions)
            // A repeated request also gets at least a third of the timeout, because other leases
            // may have to expire first.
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
        // A member repeats its request for as long as it waits, so an old request was abandoned.
        requests.removeAll { [leaseMs] in now - $0.atMs > leaseMs }
        // This node is ready to grant. Any further delay is caused by other members, so it must not
        // count towards `isGrantOverdue`.
        for index in requests.indices { requests[index].sinceMs = now }
        // The members whose leases must expire before an earlier request can succeed. They get no
        // grant, because that would extend their leases.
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
                // With a map, ask the source for a new grant. Once it has relayed the missing
                // changes, its grant no longer names them. See `ReceivedMarks`.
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
        // Merging a stamp from a faster clock can push this node's stamps past the time that it has
        // announced. The next leader starts only above the announced time, so its writes could lose
        // to this node's. The lease therefore also ends when the stamps reach its end.
        let stampMs = max(conditions.stampMs, floorMs)
        if max(now, stampMs - stampOffsetMs) >= leaseEndMs { isDoubtful = true }
        guard now >= ownRequest.sentMs + leaseMs / 4, !isDoubtful else { return }
        (ownRequest.sentMs, ownRequest.stampMs) = (now, now + stampOffsetMs)
        outputs += grants.keys.sorted().map { .send(.renew(ownRequest), to: $0) }
    }
}
