public import Cluster
import Keyspace

/// Simulates four to eight nodes whose groups move, with the faults of `EventualTrial`. The admin
/// changes the number of copies, the weights and a table's rule, and adds and forgets members.
/// Strong writes and the maps go through one log.
///
/// Each map is checked when it is made, and each node's records after every round. Then the faults
/// stop, and the groups must come to rest on equal replicas.
public struct SpreadTrial {
    public struct Counts: Sendable {
        public var writes = 0
        public var crashes = 0
        public var maps = 0
        public var gains = 0
        public var otherCopies = 0
        public var forgotten = 0
        public init() {}

        public mutating func add(_ other: Counts) {
            writes += other.writes
            crashes += other.crashes
            maps += other.maps
            gains += other.gains
            otherCopies += other.otherCopies
            forgotten += other.forgotten
        }
    }

    struct Write {
        var key: Int
        var version: SpreadRecords.Version
        var node: SpreadNode
        /// Its position in its node's chain. For a strong write, epoch 0 and its sequence.
        var mark: Mark
        var isSplice = false
        /// It was synced, or agreed, and its only copy was not destroyed.
        var mustSurvive = false
        /// Its group had lost all replicas by force, and had not begun again.
        var isOrphan = false
    }

    struct Committed {
        var stamp: Stamp
        var entry: Entry?
        var map: Placement?
    }

    let seed: UInt64
    let flaw: Flaw?
    var random: Random
    var now: Int64 = 1_000_000
    var nodes: [SpreadNode] = []
    var flights: [InFlight] = []
    var engine: [Origin: SimulatedSubject<Batch>] = [:]
    /// The strong log. The first message has sequence 1.
    var log: [Committed] = []
    var trimmed: UInt64 = 0
    var map: Placement?
    var planner: Planner
    var reports: [Origin: Report] = [:]
    var writes: [Write] = []
    var nextOrigin: Origin = 1
    /// One message in so many is lost, and as many are late or come twice. 0: none.
    var lossRate = 0
    /// A piece of a copy, a relay or a sweep takes about this many rounds.
    var slowness = 1
    /// Nothing but live messages may carry changes, and only to those who keep them.
    var isCalm = false
    /// Each trial has a few kinds of fault far more often than the others.
    private var favourites: [Int] = []
    var copyCount = 0
    var counts = Counts()
    var found: String?
    var trace: ((String) -> Void)?

    /// `trace` receives one line per event, to trace a replayed seed.
    public static func run(
        seed: UInt64, flaw: Flaw? = nil, trace: ((String) -> Void)? = nil
    ) throws(Finding) -> Counts {
        var trial = SpreadTrial(seed: seed, flaw: flaw)
        trial.trace = trace
        try trial.runWithFaults()
        try trial.healAndVerify()
        if trial.cutsLinks {
            try trial.planWithoutOneLink()
        } else if seed % 4 == 3 {
            try trial.healWithoutOne()
        }
        return trial.counts
    }

    private init(seed: UInt64, flaw: Flaw?) {
        self.seed = seed
        self.flaw = flaw
        random = Random(seed: seed)
        planner = Planner(replicas: 2 + random.below(2))
        planner.groupCount = SpreadKeys.groups
        if random.once(in: 2) { planner.exceptions = [SpreadKeys.changingTable] }
        for _ in 0..<4 + (random.once(in: 6) ? random.below(5) : 0) { addNode(isNew: false) }
        for node in nodes { start(node) }
    }

    /// In these trials the nodes stand in two or three zones.
    var zones: Int { seed % 5 == 0 ? 2 + Int(seed % 2) : 1 }

    /// In these trials single links fail too, and the members elect the planner. In the others the
    /// first node plans even without a majority, which the records must survive as well.
    var cutsLinks: Bool { seed % 7 > 4 }

    func cutLink(_ one: SpreadNode, _ other: SpreadNode) {
        guard one !== other else { return }
        one.cutLinks.insert(other.origin)
        other.cutLinks.insert(one.origin)
        trace?("\(now) the link between \(one.origin) and \(other.origin) is cut")
    }

    @discardableResult private mutating func addNode(isNew: Bool) -> SpreadNode {
        let node = SpreadNode(nextOrigin, isNew: isNew)
        node.clockMs = Int64(random.below(1000))
        engine[nextOrigin] = SimulatedSubject()
        nextOrigin += 1
        for other in nodes { other.replica.addMember(node.origin) }
        nodes.append(node)
        return node
    }

    func start(_ node: SpreadNode) {
        node.start(among: nodes.map(\.origin), flaw: flaw)
        if seed % 3 == 0 { node.replica.batchBytesMax = 1 + Int(seed % 4) }
        trace?("\(now) \(node.origin) starts epoch \(node.replica.epoch)")
    }

    // MARK: Faults

    private mutating func runWithFaults() throws(Finding) {
        let faultRate = [1, 2, 3, 8][random.below(4)]
        let adminRate = 2 + random.below(4)
        let writeRate = 2 + random.below(6)
        favourites = (0..<3).map { _ in random.below(1 << 20) }
        for count in 0..<20 + random.below(50) {
            if count % 10 == 0 {
                lossRate = [0, 0, 5, 10, 30][random.below(5)]
                slowness = [1, 1, 2, 6][random.below(4)]
                if random.once(in: 2) { reviveAll() }
            }
            if random.once(in: adminRate) { administer() }
            try runRound(writes: random.below(writeRate), faultRate: faultRate)
        }
    }

    mutating func reviveAll() {
        for node in nodes {
            (node.isCut, node.cutLinks, node.isLost, node.ailment) = (false, [], false, nil)
            if !node.isUp { start(node) }
        }
    }

    mutating func runRound(writes: Int = 0, faultRate: Int = 0) throws(Finding) {
        now += 500
        let faultAt = faultRate > 0 && random.once(in: faultRate) ? random.below(nodes.count) : -1
        let first = random.below(nodes.count)
        for index in nodes.indices {
            let node = nodes[(first + index) % nodes.count]
            for _ in 0..<writes where random.once(in: nodes.count) { write(node) }
            if node.isUp, !isFaulty { turn(node) }
            if lossRate > 0, random.once(in: 3) { deliverAll() }
            if index == faultAt { injectFault() }
        }
        deliverAll()
        plan()
        if found == nil { checkRecords() }
        if let found { throw Finding(seed: seed, what: "spread: \(found)") }
    }

    var isFaulty: Bool { mutating get { lossRate > 0 && random.once(in: lossRate) } }

    private mutating func pick(below bound: Int) -> Int {
        random.once(in: 3)
            ? random.below(bound) : favourites[random.below(favourites.count)] % bound
    }

    private mutating func injectFault() {
        let node = nodes[random.below(nodes.count)]
        if cutsLinks, random.once(in: 2) { return cutLink(node, nodes[random.below(nodes.count)]) }
        let choice = pick(below: 22)
        switch choice {
        case 0, 1: crash(node)
        case 2, 3:
            crash(node)
            start(node)
        case 4, 5, 6:
            if let node = nodes.first(where: { !$0.isUp }) { start(node) }
            nodes.first(where: \.isCut)?.isCut = false
        case 7, 8:
            node.isCut.toggle()
            trace?("\(now) \(node.origin) is cut off: \(node.isCut)")
        case 9: node.clockMs = Int64(random.below(4000)) - 2000
        case 10:
            trace?("\(now) the chain of \(node.origin) is trimmed")
            engine[node.origin]?.trim(to: random.below(3))
        case 11: trimLog()
        case 12: if node.isUp { requestCopy(node, of: nodes[random.below(nodes.count)].origin) }
        case 13:
            for node in nodes where !node.isReachable || !node.cutLinks.isEmpty {
                node.isLost = true
            }
        default:
            let kind = SpreadNode.Ailment.allCases[choice % 4]
            node.ailment = (kind, now + Int64(random.below(8000)))
            trace?("\(now) \(node.origin) \(node.ailment!)")
        }
    }

    mutating func crash(_ node: SpreadNode) {
        guard node.isUp else { return }
        counts.crashes += 1
        trace?("\(now) \(node.origin) crashes")
        node.isUp = false
        node.records.crash(&random)
    }

    private mutating func trimLog() {
        var synced: [Origin: UInt64] = [:]
        for node in nodes where node.isReachable {
            synced[node.origin] = node.records.written.sequence
        }
        guard
            let end = Trim.firstToKeep(
                synced: Array(synced.values), members: nodes.count, waitsForAll: true)
        else { return }
        let first = min(end, map?.firstSequenceToKeep(synced: synced, waitsForAll: true) ?? end)
        trimmed = max(trimmed + 1, first) - 1
        trace?("\(now) the strong log is trimmed up to \(trimmed)")
    }

    private mutating func administer() {
        let node = nodes[random.below(nodes.count)]
        switch seed % 8 == 2 && !random.once(in: 4) ? 7 : pick(below: 13) {
        case 0, 1, 2: planner.replicas = 2 + random.below(3)
        case 3, 4, 5: planner.weights[node.origin] = [0, 30, 300][random.below(3)]
        case 6: planner.weights = planner.weights.mapValues { _ in 100 }
        case 7: planner.exceptions.formSymmetricDifference([SpreadKeys.changingTable])
        case 8: if nodes.count < 8 { start(addNode(isNew: true)) }
        case 9: if random.once(in: 4), node.isUp { node.replica.refuseGains(at: now - 595_000) }
        case 10: forget(nodes.first { !$0.isReachable } ?? node)
        case 11: if random.once(in: 4) { regroup() }
        default: planner.weights[node.origin] = planner.weights[node.origin] == 0 ? 300 : 0
        }
    }

    private mutating func forget(_ gone: SpreadNode) {
        let origins = nodes.map(\.origin)
        guard nodes.count > 3, nodes.count(where: { !$0.records.written.found.isNew }) > 2,
            map?.groupsLost(without: gone.origin).isEmpty ?? true,
            // The last member that was forgotten is out of the map, and read to its end everywhere.
            map?.groups.allSatisfy({ $0.roles.keys.allSatisfy(origins.contains) }) ?? true,
            nodes.allSatisfy({ node in
                [node.records.written, node.records.next].allSatisfy {
                    $0.found.cursors.keys.allSatisfy(origins.contains)
                }
            })
        else { return }
        trace?("\(now) \(gone.origin) is forgotten")
        counts.forgotten += 1
        let horizon = newestHorizon
        let stored = engine[gone.origin]!.messages.flatMap(\.message.entries).filter {
            !$0.isSplice
        }
        for (index, write) in writes.enumerated()
        where write.node === gone && write.mark.epoch > 0 && write.version.stamp > horizon {
            if !stored.contains(where: { $0.stamp == write.version.stamp }) {
                writes[index].mustSurvive = false
            }
        }
        gone.isUp = false
        nodes.removeAll { $0 === gone }
        reports[gone.origin] = nil
        for node in nodes where node.isUp { node.replica.forgetMember(gone.origin, &node.records) }
    }

    /// Removes the silent members by force. The others begin all streams again.
    private mutating func regroup() {
        let survivors = nodes.filter(\.isReachable)
        guard survivors.count > 1, survivors.count < nodes.count,
            !survivors.contains(where: \.records.written.found.isNew)
        else { return }
        trace?("\(now) \(survivors.map(\.origin)) regroup")
        counts.forgotten += nodes.count - survivors.count
        for node in nodes { node.isUp = false }
        nodes = survivors
        (flights, log, trimmed, reports) = ([], [], 0, [:])
        map = nodes.compactMap(\.replica.map).max { $0.number < $1.number }
        for (index, write) in writes.enumerated() {
            let isPresent = nodes.contains {
                $0.records.versions[write.key].map { $0.stamp >= write.version.stamp } ?? false
            }
            if isOrphan(write.key) || !isPresent && write.version.stamp > newestHorizon {
                writes[index].mustSurvive = false
            }
            writes[index].mark.position = .max
        }
        let stamp = nodes.map(\.records.next.committedStamp).max()!
        log = [Committed(stamp: stamp, map: map)]
        for node in nodes {
            engine[node.origin] = SimulatedSubject()
            node.records.regroup(after: stamp)
            start(node)
        }
    }

    private func isOrphan(_ key: Int) -> Bool {
        guard let map, let group = SpreadKeys.group(of: key, under: map) else { return false }
        return !nodes.contains { map.groups[group].roles[$0.origin] ?? .gains != .gains }
    }

    // MARK: Writes

    mutating func write(_ node: SpreadNode) {
        var key =
            seed % 8 == 2 && random.once(in: 3)
            ? SpreadKeys.changing : random.below(SpreadKeys.count)
        func isDull(_ key: Int) -> Bool {
            let roles = map?.groups[key % SpreadKeys.groups].roles.values
            return !node.serves(key) || roles?.contains(.gains) != true
        }
        for _ in 0..<random.below(8) where key != SpreadKeys.changing && isDull(key) {
            key = random.below(SpreadKeys.count)
        }
        let isStrong = SpreadKeys.strong.contains(key)
        // A shard may go on writing for a moment under a map that its node has left.
        guard node.isUp, !node.replica.isNew,
            node.serves(key) || !isStrong && key != SpreadKeys.changing
        else { return }
        if isStrong { follow(node) }
        let existing = node.records.versions[key].flatMap { $0.isTombstone ? nil : $0 }
        let isDelete = existing != nil && (key == SpreadKeys.changing || random.once(in: 2))
        var entry = Entry(
            key: SpreadKeys.names[key], value: [], stamp: nextCommittedStamp(by: node),
            isTombstone: isDelete)
        if isStrong {
            guard canAppend(node), node.serves(key) else { return }
            log.append(Committed(stamp: entry.stamp, entry: entry))
        } else {
            guard let stamp = node.replica.nextStamp(at: now + node.clockMs) else { return }
            entry.stamp = stamp
            if seed % 4 == 1, !isDelete, let existing, existing.stamp < stamp {
                entry = entry.splice(on: existing.stamp)
                node.spliced.append(key)
            }
            node.replica.writeLocalChange(entry, &node.records)
        }
        counts.writes += 1
        writes.append(
            Write(
                key: key, version: .init(stamp: entry.stamp, isTombstone: isDelete), node: node,
                mark: isStrong ? Mark(0, UInt64(log.count)) : node.replica.end,
                isSplice: entry.isSplice, mustSurvive: isStrong, isOrphan: isOrphan(key)))
        trace?("\(now) \(node.origin) writes \(describe(entry)) at \(writes.last!.mark)")
    }

    private func canAppend(_ node: SpreadNode) -> Bool {
        node.isReachable && !node.replica.isNew && node.records.next.sequence == log.count
    }

    private func nextCommittedStamp(by node: SpreadNode) -> Stamp {
        var clock = HybridClock(origin: node.origin, last: log.last?.stamp ?? Stamp(rawValue: 0))
        return clock.next(at: now + node.clockMs)
    }

    private func ballots(seenBy node: SpreadNode) -> [Origin: Ballot] {
        let reachable = nodes.filter { $0 !== node && node.receives(from: $0) }
        return Dictionary(uniqueKeysWithValues: reachable.map { ($0.origin, $0.ballot) })
    }

    func isElected(_ node: SpreadNode) -> Bool {
        node.isReachable
            && node.ballot.electsAsPlanner(
                node.origin, reachable: ballots(seenBy: node), members: nodes.count, flaw: flaw)
    }

    /// Each node that plans appends the next map. Without one, the log gets an empty message.
    private mutating func plan() {
        if let node = nodes.first(where: \.isReachable) { follow(node) }
        guard let first = nodes.first(where: canAppend) else { return }
        guard cutsLinks else { return plan(on: first) }
        log.append(Committed(stamp: nextCommittedStamp(by: first)))
        for node in nodes.filter(isElected) {
            follow(node)
            if canAppend(node) { plan(on: node) }
        }
    }

    private mutating func plan(on leader: SpreadNode) {
        planner.members.removeAll(keepingCapacity: true)
        for node in nodes {
            planner.members[node.origin] = Planner.Member(
                state: leader.receives(from: node) ? .living : node.isLost ? .lost : .silent,
                zone: ["a", "b", "c"][Int(node.origin) % zones], report: reports[node.origin])
            if cutsLinks { planner.members[node.origin]?.isReady = node.ballot.isReady }
        }
        let isEmpty = nodes.allSatisfy {
            $0.records.versions[SpreadKeys.changing]?.isTombstone != false
        }
        planner.emptyTables = isEmpty ? planner.tablesToStopSpreading(map) : []
        let next = planner.nextMap(after: leader.replica.map)
        log.append(Committed(stamp: nextCommittedStamp(by: leader), map: next))
        guard let next else { return }
        trace?("\(now) at \(log.count) \(describe(next))")
        check(next)
        map = next
        counts.maps += 1
    }

    // MARK: A node's turn

    mutating func turn(_ node: SpreadNode) {
        follow(node)
        endSync(node)
        execute(node.replica.tick(at: now, &node.records), of: node)
        if node.isRepeatDue, node.replica.isFenced {
            node.isRepeatDue = false
            send(.walk(after: node.records.next.storedStamp, isRelay: false, key: 0), to: node)
        }
        if now >= node.copying?.endMs ?? now, !node.replica.isSweeping { node.copying = nil }
        var living = Set<Origin>(minimumCapacity: nodes.count)
        for other in nodes where other !== node && !node.isCut {
            if node.receives(from: other) {
                living.insert(other.origin)
            } else {
                execute(node.replica.pollChain(of: other.origin), of: node)
            }
        }
        if cutsLinks {
            let isWell = !node.replica.isNew && now >= node.ailment?.endMs ?? now
            node.ballot = Ballot(
                of: node.origin, isReady: isWell && 2 * (living.count + 1) > nodes.count,
                reachable: ballots(seenBy: node))
        }
        for move in node.replica.advanceMoves(
            at: now, living: living, reports: reports, sequence: node.records.next.sequence,
            &node.records)
        {
            switch move {
            case .copy(let request, let source): requestCopy(node, of: source, request)
            case .sweep(let groups, let stamp): send(.sweep(groups, upTo: stamp, key: 0), to: node)
            case .sync: break
            }
        }
        if lossRate == 0 || random.once(in: 2) {
            for (origin, mark) in node.replica.gaps.sorted(by: { $0.key < $1.key })
            where living.contains(origin) && !node.suffers(.readsNoChain, at: now) {
                let other = nodes.first { $0.origin == origin }!
                execute(other.replica.resendChanges(after: mark, to: node.origin), of: other)
            }
        }
        // The others need a round or two to have a splice on their disks.
        if node.sync == nil, node.spliced.isEmpty || random.once(in: 3) {
            confirmSplices(node)
            node.beginSync(at: now, writes: writes.count)
        }
        if lossRate == 0 { endSync(node) }
        if !node.isCut, !isFaulty, let report = node.replica.report {
            reports[node.origin] = report
        }
    }

    private mutating func endSync(_ node: SpreadNode) {
        guard let count = node.sync?.writes, !isFaulty else { return }
        node.endSync()
        for index in (0..<count).reversed() where writes[index].node === node {
            if writes[index].mark.epoch == 0 || writes[index].isOrphan { continue }
            if writes[index].mustSurvive || writes[index].mark.epoch != node.replica.epoch { break }
            writes[index].mustSurvive = true
        }
    }

    /// Writes a spliced record whole, unless every member confirms that it has it on its disk.
    private func confirmSplices(_ node: SpreadNode) {
        for key in node.spliced {
            guard let entry = node.records.entry(of: key) else { continue }
            let group = SpreadKeys.group(of: key, under: node.replica.map)
            let isEverywhere = nodes.allSatisfy { other in
                guard other !== node else { return true }
                let isKept = group.map { other.replica.inventory?.kept.has($0) ?? true } ?? true
                return other.isUp
                    && other.replica.mayConfirmSplices(underMap: node.replica.map?.number ?? 0)
                    && (!isKept
                        || other.records.synced[key].map { $0.stamp >= entry.stamp } ?? false)
            }
            if !isEverywhere { node.replica.writeLocalChange(entry, &node.records) }
        }
        node.spliced = []
    }

    private mutating func follow(_ node: SpreadNode) {
        guard node.isReachable, !node.replica.isNew, !node.suffers(.followsNoLog, at: now) else {
            return
        }
        if node.records.next.sequence < trimmed {
            node.replica.recordStrongLogTrim(upTo: trimmed)
            guard now >= node.strongCopyDueMs else { return }
            node.strongCopyDueMs = now + 1000
            return requestCopy(node, of: nodes[random.below(nodes.count)].origin)
        }
        while node.records.next.sequence < log.count, !isFaulty {
            let message = log[Int(node.records.next.sequence)]
            node.records.next.sequence += 1
            node.records.next.committedStamp = message.stamp
            if let map = message.map { node.replica.adoptMap(map, &node.records) }
            guard let entry = message.entry else { continue }
            let group = SpreadKeys.group(of: Int(entry.key[0]), under: node.replica.map)
            if group.map(node.replica.inventory?.kept.has ?? { _ in true }) ?? true {
                node.records.merge(entry)
            }
        }
    }
}
