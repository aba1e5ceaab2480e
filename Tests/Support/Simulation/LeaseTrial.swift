public import Cluster
import Keyspace

/// Simulates the lease of a few nodes that share one queue, with faults chosen by a seed. Messages
/// are lost, delayed and duplicated. Links are cut, and nodes crash, pause or are sick.
///
/// Two nodes must never be able to write at once. After the faults, each node must get the lease,
/// and each job that a majority confirmed must be in the queue or have been popped.
///
/// With `isSpread` the queue is in a group of three replicas, and the map changes all the time.
public struct LeaseTrial {
    public struct Counts: Sendable {
        public var writes = 0
        public var confirmed = 0
        public var arrivals = 0
        public var faults = 0
        public var fetches = 0
        public var passedOver = 0
        public var maps = 0
        public init() {}

        public mutating func add(_ other: Counts) {
            writes += other.writes
            confirmed += other.confirmed
            arrivals += other.arrivals
            faults += other.faults
            fetches += other.fetches
            passedOver += other.passedOver
            maps += other.maps
        }
    }

    /// The whole queue. The later stamp wins.
    private struct Version {
        var stamp: Int64 = 0
        var origin = 0
        var jobs: [Int] = []
    }

    /// A later change of a chain replaces the earlier ones, so the last stands for them all.
    private struct Changes {
        var marks: [Origin: Mark]
        var queue = Version()
        /// The position of the queue's last change in the chain.
        var queueAt = Mark(0, 0)
        var clock: Int64 = 0
    }

    private enum Message {
        case note([UInt8])
        case heartbeat(end: Mark, isUnhealthy: Bool, map: Int)
        case changes(Changes)
        case fetch
    }

    private enum Fault: CaseIterable {
        case crash, pause, unhealthy, neverGrants, cutOff, cutMinority, cutPair, deaf, dumb
    }

    /// What a node loses in a crash.
    private struct Run {
        var lease: SimulatedLease
        /// The monotonic time, less the true time.
        var zeroMs: Int64
        var peers: [(lastSeenMs: Int64, end: Mark, isUnhealthy: Bool, receipt: Mark)]
        var turnMs: Int64
        var wantedSinceMs: Int64?
        var barrier: (dueMs: Int64, output: WriteLease.Output)?
        var waits: [(job: Int, mark: Mark)] = []
    }

    private struct Node {
        var run: Run
        var disk: Changes
        var chain: Changes
        var skewMs: Int64
        var fault: Fault?
        var inbox: [(dueMs: Int64, from: Int, message: Message)] = []
        var wroteMs: Int64 = 0
        var longPauses = 0
        /// A client comes once in so many turns.
        var idleTurns = 8
        /// The node's map, as an index in `maps`.
        var map = 0
        /// As a gainer, it has its copy.
        var hasCopy = false
    }

    private static let stepMs: Int64 = 25
    private static let silenceMs: Int64 = 1500
    /// A stamp is a time in milliseconds and a counter.
    private static let stampsPerMs: Int64 = 1 << 16

    private let seed: UInt64
    private let flaw: Flaw?
    private let trace: ((String) -> Void)?
    private var random: Random
    private var now: Int64 = 1_000_000
    private var nodes: [Node] = []
    private var cuts: Set<SIMD2<Int>> = []
    private var isLossy = false
    private var mayLoseJobs = false
    private var confirmed: [Int] = []
    private var popped: Set<Int> = []
    private var counts = Counts()
    private var maps: [Placement] = []
    private var isMoving = false
    /// The map has changed while most replicas were out of reach. Those may continue until they
    /// learn of it.
    private var isRepaired = false

    /// `trace` receives one line per event, to trace a replayed seed.
    public static func run(
        seed: UInt64, flaw: Flaw? = nil, isSpread: Bool = false, trace: ((String) -> Void)? = nil
    ) throws(Finding) -> Counts {
        var trial = LeaseTrial(seed: seed, flaw: flaw, isSpread: isSpread, trace: trace)
        if trial.random.once(in: 12) {
            try trial.runWithOneFaultyMember()
        } else {
            try trial.runWithFaults()
        }
        try trial.healAndVerify()
        return trial.counts
    }

    private init(seed: UInt64, flaw: Flaw?, isSpread: Bool, trace: ((String) -> Void)?) {
        (self.seed, self.flaw, self.trace) = (seed, flaw, trace)
        random = Random(seed: seed)
        let count = (isSpread ? [4, 5, 6, 7] : [3, 3, 4, 5])[random.below(4)]
        let skewMsMax = [1, 300, 9000, 9000][random.below(4)]
        let marks = Dictionary(uniqueKeysWithValues: (0..<count).map { (Origin($0), Mark(1, 0)) })
        if isSpread {
            let group = Placement.Group(primary: 0, roles: [0: .serves, 1: .serves, 2: .serves])
            maps = [Placement(number: 1, replicas: 3, groups: [group])]
        }
        for me in 0..<count {
            let node = Node(
                run: start(me, of: count), disk: Changes(marks: marks),
                chain: Changes(marks: [Origin(me): Mark(1, 0)]), skewMs: ms(below: skewMsMax))
            nodes.append(node)
            adoptMap(me)
        }
    }

    private mutating func start(_ me: Int, of count: Int) -> Run {
        let zeroMs = ms(below: 10_000_000) - now + 1
        let lease = WriteLease(
            Origin(me), silenceMs: Self.silenceMs, firstTicket: UInt64(now) << 16,
            at: now + zeroMs, flaw: flaw)
        let groups = GroupLeases(
            Origin(me), silenceMs: Self.silenceMs, firstTicket: UInt64(now) << 16, flaw: flaw)
        return Run(
            lease: SimulatedLease(common: lease, groups: maps.isEmpty ? nil : groups),
            zeroMs: zeroMs,
            peers: Array(repeating: (now, Mark(1, 0), false, Mark(1, 0)), count: count), turnMs: now
        )
    }

    private mutating func ms(below bound: Int) -> Int64 { Int64(random.below(bound)) }

    private func log(_ line: @autoclosure () -> String) { trace?("home, \(now) ms: \(line())") }

    // MARK: Fault injection

    private mutating func runWithFaults() throws(Finding) {
        // A restart forgets bypass numbers and stamps, so no job is safe from a crash together with
        // another fault. Such a storm still has to keep the other rules.
        let crashesAnyTime = random.once(in: 5)
        let isLossy = random.once(in: 2)
        for _ in 0..<2 + random.below(5) {
            let fault = Fault.allCases[random.below(Fault.allCases.count)]
            let isAlone = fault == .crash && !crashesAnyTime
            if fault == .crash, !isAlone { mayLoseJobs = true }
            if isAlone || random.once(in: 2) { heal() }
            if isAlone { try runUntilAllWrite() }
            self.isLossy = isLossy && !isAlone
            isMoving = !maps.isEmpty && !random.once(in: 4)
            for me in nodes.indices { nodes[me].idleTurns = [2, 8, 400, 400][random.below(4)] }
            try advance(byMs: ms(below: 3000))
            // A plain write to another key moves the clocks without the lease.
            let writer = random.below(nodes.count)
            if nodes[writer].fault == nil { append(nil, toChainOf: writer) }
            try advance(byMs: ms(below: 150))
            let leader = random.once(in: 2) ? nodes.indices.first(where: mayWrite) : nil
            inflict(fault, on: leader ?? random.below(nodes.count))
            for me in nodes.indices where random.once(in: 2) { nodes[me].idleTurns = 8 }
            try advance(byMs: ms(below: random.once(in: 12) ? 20_000 : 4000))
            if isAlone {
                heal()
                try runUntilAllWrite()
            }
        }
    }

    private mutating func inflict(_ fault: Fault, on victim: Int) {
        log("\(fault) \(victim)")
        counts.faults += 1
        let next = (victim + 1) % nodes.count
        let group = nodes.count >= 5 && random.once(in: 2) ? [victim, next] : [victim]
        switch fault {
        case .crash, .pause, .unhealthy, .neverGrants:
            for me in group where 2 * (nodes.count { $0.fault != nil } + 1) < nodes.count {
                nodes[me].fault = nodes[me].fault ?? fault
            }
        case .cutPair: cuts.formUnion([[victim, next], [next, victim]])
        case .cutOff, .cutMinority, .deaf, .dumb:
            let side = fault == .cutMinority && nodes.count > 3 ? [victim, next] : [victim]
            for me in side {
                for other in nodes.indices where !side.contains(other) {
                    if fault != .deaf { cuts.insert([me, other]) }
                    if fault != .dumb { cuts.insert([other, me]) }
                }
            }
        }
    }

    private mutating func heal() {
        log("healed")
        (cuts, isLossy) = ([], false)
        for me in nodes.indices {
            if nodes[me].fault == .crash {
                nodes[me].run = start(me, of: nodes.count)
                adoptMap(me)
            }
            nodes[me].fault = nil
        }
    }

    private mutating func runWithOneFaultyMember() throws(Finding) {
        try advance(byMs: 2000)
        inflict(random.once(in: 3) ? .unhealthy : .neverGrants, on: random.below(nodes.count))
        let allowed = nodes.count { $0.fault != nil }
        try advance(byMs: 3 * WriteLease.timeoutMs + 5000)
        // Two members can be most of a group.
        if allowed > 1, !maps.isEmpty { return }
        for (me, node) in nodes.enumerated() where node.fault == nil && hasAll(me) {
            guard node.longPauses > allowed || now - node.wroteMs > 5000 else { continue }
            throw Finding(seed: seed, what: "home: one member holds up node \(me) again and again")
        }
    }

    /// Runs until each node has written again.
    private mutating func runUntilAllWrite() throws(Finding) {
        for me in nodes.indices { nodes[me].idleTurns = 8 }
        isMoving = false
        let sinceMs = now + 2 * Self.silenceMs
        while let late = nodes.indices.first(where: {
            nodes[$0].wroteMs < sinceMs && hasAll($0, under: maps.count - 1)
        }) {
            guard now < sinceMs + 2 * WriteLease.timeoutMs else {
                throw Finding(seed: seed, what: "home: node \(late) never gets the home")
            }
            try advance(byMs: Self.stepMs)
        }
        isRepaired = false
    }

    private mutating func healAndVerify() throws(Finding) {
        heal()
        try runUntilAllWrite()
        for node in nodes { merge(node.chain, into: 0) }
        let kept = popped.union(nodes[0].disk.queue.jobs)
        if !mayLoseJobs, let job = confirmed.first(where: { !kept.contains($0) }) {
            log("job \(job) is gone")
            throw Finding(seed: seed, what: "home: a confirmed job is gone")
        }
    }

    // MARK: The hosts

    private mutating func advance(byMs durationMs: Int64) throws(Finding) {
        for _ in 0..<durationMs / Self.stepMs {
            now += Self.stepMs
            if isMoving, random.once(in: 8) { plan(on: random.below(nodes.count)) }
            for me in nodes.indices where nodes[me].fault != .crash && nodes[me].fault != .pause {
                try turn(me)
            }
        }
    }

    private func mayWrite(_ me: Int) -> Bool {
        nodes[me].fault != .crash && nodes[me].run.lease.mayWrite(at: now + nodes[me].run.zeroMs)
    }

    private mutating func send(_ message: Message, from me: Int, to other: Int) {
        guard other != me, !cuts.contains([me, other]), nodes[other].fault != .crash else { return }
        for _ in 0..<(isLossy ? [0, 1, 1, 1, 1, 1, 1, 2][random.below(8)] : 1) {
            let delayMs = ms(below: !isLossy ? 30 : random.once(in: 20) ? 2500 : 120)
            nodes[other].inbox.append((now + delayMs, me, message))
        }
    }

    private mutating func send(_ note: PeerMessage, from me: Int, to other: Int) {
        send(.note(note.packed(from: Origin(me))), from: me, to: other)
    }

    private mutating func turn(_ me: Int) throws(Finding) {
        let localMs = now + nodes[me].run.zeroMs
        if now - nodes[me].run.turnMs >= Self.silenceMs / 2 {
            nodes[me].run.lease.doubt(at: localMs)
            for other in nodes.indices { nodes[me].run.peers[other].lastSeenMs = now }
        }
        nodes[me].run.turnMs = now
        if let (dueMs, output) = nodes[me].run.barrier, now >= dueMs {
            nodes[me].run.barrier = nil
            if case .acquire(_, let afterMs) = output {
                if nodes[me].run.lease.arrived() {
                    nodes[me].disk.clock = max(nodes[me].disk.clock, afterMs * Self.stampsPerMs)
                    counts.arrivals += 1
                }
            } else {
                nodes[me].run.lease.left()
            }
        }
        if !hasAll(me) {
            nodes[me].run.wantedSinceMs = nil
        } else if random.once(in: nodes[me].idleTurns) {
            nodes[me].run.wantedSinceMs = nodes[me].run.wantedSinceMs ?? now
        }
        if mayWrite(me) {
            if let other = nodes.indices.first(where: { $0 != me && mayWrite($0) }), !isRepaired {
                throw Finding(seed: seed, what: "home: nodes \(me) and \(other) may both write")
            }
            if nodes[me].run.wantedSinceMs != nil { write(me) }
        }
        if nodes[me].run.wantedSinceMs != nil { nodes[me].run.lease.want(at: localMs) }
        // No write comes between a merge and the tick that sees its stamps.
        let due = nodes[me].inbox.filter { $0.dueMs <= now }
        nodes[me].inbox.removeAll { [now] in $0.dueMs <= now }
        for (_, other, message) in due { receive(message, from: other, by: me, at: localMs) }
        let isUnhealthy =
            nodes[me].fault == .unhealthy || nodes[me].run.lease.isOverdue(at: localMs)
        tick(me, at: localMs)
        confirmWaitingJobs(me)
        guard (now / Self.stepMs + Int64(me)) % 10 == 0 else { return }
        for other in nodes.indices {
            send(
                .heartbeat(end: end(of: me), isUnhealthy: isUnhealthy, map: nodes[me].map),
                from: me, to: other)
            send(.changes(nodes[me].chain), from: me, to: other)
        }
    }

    private mutating func receive(_ message: Message, from other: Int, by me: Int, at ms: Int64) {
        switch message {
        case .heartbeat(let end, let isUnhealthy, let map):
            while nodes[me].map < map {
                nodes[me].map += 1
                adoptMap(me)
            }
            if !maps.isEmpty, map == nodes[me].map { copyGroup(from: other, to: me) }
            let receipt = nodes[me].run.peers[other].receipt
            nodes[me].run.peers[other] = (now, end, isUnhealthy, receipt)
        case .changes(let changes): applyChanges(changes, of: other, by: me)
        case .fetch where maps.isEmpty: send(.changes(nodes[me].disk), from: me, to: other)
        case .fetch:
            guard nodes[me].run.lease.groups?.received.beginRelay() == true else { return }
            extendChain(of: me, with: nodes[me].disk.queue, clock: nodes[me].disk.clock)
            nodes[me].run.lease.groups?.received.endRelay()
        case .note(let bytes):
            guard let (sender, note) = PeerMessage.unpack(bytes) else { return }
            let mark = nodes[me].disk.marks[sender]
            for reply in nodes[me].run.lease.receive(note, from: sender, mark: mark, at: ms) {
                send(reply, from: me, to: other)
            }
            if case .receipt(let mark, _) = note, mark > nodes[me].run.peers[other].receipt {
                nodes[me].run.peers[other].receipt = mark
            }
        }
    }

    private mutating func tick(_ me: Int, at localMs: Int64) {
        var conditions = WriteLease.Conditions(
            living: [], marks: nodes[me].disk.marks, isCaughtUp: true)
        for (other, peer) in nodes[me].run.peers.enumerated()
        where other != me && now - peer.lastSeenMs <= Self.silenceMs && !peer.isUnhealthy {
            conditions.living.insert(Origin(other))
            if conditions.marks[Origin(other)] ?? peer.end < peer.end {
                conditions.isCaughtUp = false
            }
        }
        conditions.needsMajority = true
        conditions.isUnhealthy = nodes[me].fault == .unhealthy
        conditions.hasUnchainedWrites = nodes[me].fault == .neverGrants
        conditions.stampMs = max(now + nodes[me].skewMs, nodes[me].disk.clock / Self.stampsPerMs)
        for output in nodes[me].run.lease.tick(at: localMs, conditions) {
            log("node \(me): \(output)")
            switch output {
            case .send(let note, let other): send(note, from: me, to: Int(other))
            case .acquire, .release:
                let delayMs = ms(below: isLossy && random.once(in: 20) ? 2000 : 50)
                nodes[me].run.barrier = (now + delayMs, output)
            case .skipped: counts.passedOver += 1
            case .fetch(let source):
                counts.fetches += 1
                send(.fetch, from: me, to: Int(source))
            case .overtaken: nodes[me].run.waits = []
            }
        }
    }

    private mutating func confirmWaitingJobs(_ me: Int) {
        while let (job, mark) = nodes[me].run.waits.first {
            guard isConfirmed(mark, on: me) else {
                guard now / Self.stepMs % 4 == 0 else { return }
                for other in nodes.indices {
                    send(nodes[me].run.lease.check(mark), from: me, to: other)
                }
                return
            }
            log("node \(me) confirms job \(job)")
            nodes[me].run.waits.removeFirst()
            confirmed.append(job)
            counts.confirmed += 1
        }
    }

    private func isConfirmed(_ mark: Mark, on me: Int) -> Bool {
        guard
            let (all, missing) = nodes[me].run.lease.groups?.replicaConfirmations(of: 0, upTo: mark)
        else {
            return 2 * (nodes[me].run.peers.count { $0.receipt >= mark } + 1) > nodes.count
        }
        return 2 * (all.count - missing.count + 1) > all.count + 1
    }

    // MARK: The map

    private func hasAll(_ me: Int, under map: Int? = nil) -> Bool {
        maps.isEmpty || maps[map ?? nodes[me].map].hasAllRecords(of: 0, on: Origin(me))
    }

    private func role(of me: Int) -> Placement.Role? {
        maps[nodes[me].map].groups[0].roles[Origin(me)]
    }

    private mutating func adoptMap(_ me: Int) {
        guard !maps.isEmpty else { return }
        if role(of: me) == nil { nodes[me].hasCopy = false }
        let node = nodes[me]
        nodes[me].run.lease.groups?.adoptMap(
            maps[node.map], marks: node.disk.marks, stamp: Stamp(rawValue: 1),
            at: now + node.run.zeroMs)
    }

    private func isInContact(_ me: Int, _ other: Int) -> Bool {
        other == me || now - nodes[me].run.peers[other].lastSeenMs <= Self.silenceMs
    }

    /// Makes the next map as `Planner` does: one member at a time, once the living ones have the last.
    private mutating func plan(on me: Int) {
        guard var map = maps.last, nodes[me].fault == nil, nodes[me].map == maps.count - 1 else {
            return
        }
        let reached = nodes.indices.filter {
            nodes[$0].fault != .crash && nodes[$0].fault != .pause && !cuts.contains([me, $0])
                && !cuts.contains([$0, me])
        }
        var roles = map.groups[0].roles
        let members = roles.keys.sorted().map(Int.init)
        guard 2 * reached.count > nodes.count,
            members.allSatisfy({ !isInContact(me, $0) || nodes[$0].map == nodes[me].map })
        else { return }
        let replicas = members.filter { roles[Origin($0)] == .serves }
        if let leaver = members.first(where: { roles[Origin($0)] == .leaves }) {
            roles[Origin(leaver)] = nil
        } else if let gainer = members.first(where: { roles[Origin($0)] == .gains }) {
            guard nodes[gainer].hasCopy || !isInContact(me, gainer) else { return }
            roles[Origin(gainer)] = isInContact(me, gainer) ? .serves : nil
        } else if replicas.count > map.replicas {
            let silent = replicas.first { !isInContact(me, $0) }
            roles[Origin(silent ?? replicas[random.below(replicas.count)])] = .leaves
        } else {
            let gainer = random.below(nodes.count)
            guard roles[Origin(gainer)] == nil, isInContact(me, gainer) else { return }
            roles[Origin(gainer)] = .gains
        }
        if 2 * replicas.count(where: reached.contains) <= replicas.count {
            (isRepaired, mayLoseJobs) = (true, true)
        }
        (map.number, map.groups[0].roles) = (map.number + 1, roles)
        log("map \(map.number): \(roles.sorted { $0.key < $1.key }.map { "\($0) \($1)" })")
        maps.append(map)
        counts.maps += 1
        nodes[me].map += 1
        adoptMap(me)
    }

    /// A gainer's cursors have passed changes of the group, so it takes those of its source.
    private mutating func copyGroup(from other: Int, to me: Int) {
        guard role(of: me) == .gains, !nodes[me].hasCopy, hasAll(other),
            nodes[other].map == nodes[me].map
        else { return }
        nodes[me].hasCopy = true
        nodes[me].disk.marks = nodes[other].disk.marks
        merge(nodes[other].disk, into: me)
        merge(nodes[me].chain, into: me)
    }

    private mutating func applyChanges(_ changes: Changes, of other: Int, by me: Int) {
        guard !maps.isEmpty else { return merge(changes, into: me) }
        var changes = changes
        let origin = Origin(other)
        if role(of: me) == nil {
            changes.queue = Version()
        } else if let mark = changes.marks[origin],
            nodes[me].disk.marks[origin] ?? mark < changes.queueAt
        {
            nodes[me].run.lease.groups?.received.record(
                mark, of: origin, for: 0, stamp: Stamp(rawValue: 1))
        }
        merge(changes, into: me)
    }

    // MARK: The queue

    private func end(of me: Int) -> Mark { nodes[me].chain.marks[Origin(me)] ?? Mark(1, 0) }

    private mutating func write(_ me: Int) {
        if now - (nodes[me].run.wantedSinceMs ?? now) > 5000 { nodes[me].longPauses += 1 }
        nodes[me].run.wantedSinceMs = nil
        nodes[me].wroteMs = now
        counts.writes += 1
        var jobs = nodes[me].disk.queue.jobs
        let pops = !jobs.isEmpty && random.once(in: 4)
        if pops { popped.insert(jobs.removeFirst()) } else { jobs.append(counts.writes) }
        append(jobs, toChainOf: me)
        log("node \(me) writes \(jobs.suffix(6)) at \(nodes[me].disk.clock / Self.stampsPerMs)")
        if !pops { nodes[me].run.waits.append((counts.writes, end(of: me))) }
    }

    private mutating func append(_ jobs: [Int]?, toChainOf me: Int) {
        let stamp = max(nodes[me].disk.clock + 1, (now + nodes[me].skewMs) * Self.stampsPerMs)
        extendChain(
            of: me, with: jobs.map { Version(stamp: stamp, origin: me, jobs: $0) }, clock: stamp)
    }

    private mutating func extendChain(of me: Int, with queue: Version?, clock: Int64) {
        nodes[me].chain.clock = clock
        nodes[me].chain.marks[Origin(me)]?.position += 1
        if let queue { (nodes[me].chain.queue, nodes[me].chain.queueAt) = (queue, end(of: me)) }
        merge(nodes[me].chain, into: me)
        for other in nodes.indices { send(.changes(nodes[me].chain), from: me, to: other) }
    }

    private mutating func merge(_ changes: Changes, into me: Int) {
        let (theirs, own) = (changes.queue, nodes[me].disk.queue)
        if (theirs.stamp, theirs.origin) > (own.stamp, own.origin) { nodes[me].disk.queue = theirs }
        nodes[me].disk.clock = max(nodes[me].disk.clock, changes.clock)
        nodes[me].disk.marks.merge(changes.marks, uniquingKeysWith: max)
    }
}
