public import Cluster
import Keyspace

/// Simulates eventual tables on a few nodes, with faults chosen by a seed. Messages are lost,
/// delayed and duplicated, appends have unknown outcomes, and reads are stale. Nodes lose power,
/// are partitioned, get a new disk or have their clock changed.
///
/// Then the faults stop, and all nodes must converge. Each record must be as new as the newest
/// write that had to survive.
///
/// With `ordersTables`, the strong log orders one table after another during the storm. A node that
/// is behind in the log still takes plain writes. The last agreed write of a key must win.
public struct EventualTrial {
    public struct Counts: Sendable {
        public var writes = 0
        public var crashes = 0
        public var wipes = 0
        public var copies = 0
        public var lost = 0
        public var agreed = 0
        /// Plain writes that lose to an agreed write with an earlier stamp.
        public var outranked = 0
        public init() {}

        public mutating func add(_ other: Counts) {
            writes += other.writes
            crashes += other.crashes
            wipes += other.wipes
            copies += other.copies
            lost += other.lost
            agreed += other.agreed
            outranked += other.outranked
        }
    }

    private struct Node {
        var origin: Origin
        var records: SimulatedRecords
        var replica: Replica
        var isUp = true
        var isCut = false
        var clockMs: Int64 = 0
        /// Distinguishes replies to this run from replies to earlier runs.
        var runs = 0
        var sync: (Replica.SyncPoint, count: Int)?
        /// Distinguishes the current copy's records from those of earlier copies.
        var copies = 0
        /// The position in the strong log that the current copy brings.
        var copiedPosition = 0

        mutating func run<Result>(
            _ body: (inout Replica, inout SimulatedRecords) -> Result
        ) -> Result { body(&replica, &records) }
    }

    /// A message or an operation in flight.
    private enum InFlight {
        case live(Int, Batch)
        case append(Int, run: Int, Batch, expecting: UInt64)
        case appended(Int, run: Int, Appended)
        case read(Int, run: Int, Origin, after: UInt64)
        case wasRead(Int, run: Int, Origin, [(sequence: UInt64, batch: Batch)])
        case requestCopy(Int, run: Int, of: Int)
        case copy(Int, run: Int, CopyHead, position: Int, from: Int, sourceRun: Int)
        /// One record of a copy. Records are read key by key, each in its state at that moment.
        case copied(Int, run: Int, number: Int, from: Int, sourceRun: Int, key: UInt8, Entry?)
        case relay(Int, run: Int, after: Stamp, key: UInt8)
    }

    private struct Write {
        var entry: Entry
        var mayBeLost = false
        /// A crash took the write from its node's outbox and disk. A later write may hide the loss.
        var wasDropped = false
    }

    private static let keys: UInt8 = 5

    private let seed: UInt64
    private let flaw: Flaw?
    private let ordersTables: Bool
    private var random: Random
    private var now: Int64 = 1_000_000
    private var nodes: [Node] = []
    private var flights: [InFlight] = []
    private var engine: [Origin: SimulatedSubject<Batch>] = [:]
    private var log = SimulatedStrongLog()
    private var writes: [Write] = []
    private var nextOrigin: Origin = 1
    private var trimmed: Set<Origin> = []
    private var isHealed = false
    /// A node has sent what only a node with a map may send.
    private var isFiltering = false
    private var counts = Counts()
    private var trace: ((String) -> Void)?

    /// `trace` receives one line per event, to trace a replayed seed.
    public static func run(
        seed: UInt64, flaw: Flaw? = nil, ordersTables: Bool = false,
        trace: ((String) -> Void)? = nil
    ) throws(Finding) -> Counts {
        var trial = EventualTrial(seed: seed, flaw: flaw, ordersTables: ordersTables)
        trial.trace = trace
        for _ in 0..<50 + trial.random.below(400) {
            if ordersTables { try trial.stepStrongLog() }
            trial.step()
        }
        try trial.healAndVerify()
        return trial.counts
    }

    private init(seed: UInt64, flaw: Flaw?, ordersTables: Bool) {
        self.seed = seed
        self.flaw = flaw
        self.ordersTables = ordersTables
        random = Random(seed: seed)
        let count = 2 + random.below(3)
        let origins = (1...count).map { Origin($0) }
        nextOrigin = Origin(count + 1)
        for origin in origins {
            engine[origin] = SimulatedSubject()
            var records = SimulatedRecords(flaw: flaw)
            let (epoch, found) = records.recover()
            nodes.append(
                Node(
                    origin: origin, records: records,
                    replica: replica(origin, epoch, origins, found),
                    clockMs: Int64(random.below(4000))))
        }
    }

    private func replica(
        _ origin: Origin, _ epoch: UInt32, _ members: [Origin], _ found: Replica.Recovered
    ) -> Replica {
        var replica = Replica(origin, epoch: epoch, members: members, from: found, flaw: flaw)
        // Batches of one entry or a few.
        if seed % 3 == 0 { replica.batchBytesMax = 1 + Int(seed % 10) }
        return replica
    }

    // MARK: Fault injection

    /// Whether this trial has more faults, and fault-free periods of any length.
    private var isRough: Bool { seed % 7 == 2 || ordersTables && seed % 2 == 0 }

    private mutating func step() {
        now += Int64(random.once(in: 4) ? random.below(400) : random.below(20))
        let index = random.below(nodes.count)
        switch isRough && random.once(in: 10) ? 92 + random.below(9) : random.below(100) {
        case 0..<18: write(index)
        case 18..<40: tick(index)
        case 40..<46: beginSync(index)
        case 46..<52: endSync(index)
        case 52..<92: deliverOne()
        case 92: crash(index)
        case 93, 94: if !nodes[index].isUp { start(index) }
        case 95, 96: nodes[index].isCut.toggle()
        case 97: nodes[index].clockMs = Int64(random.below(8000)) - 4000
        case 98:
            let origin = nodes[index].origin
            trimmed.insert(origin)
            engine[origin]?.trim(to: random.below(4))
            markPossibleLosses()
        default:
            if random.once(in: 3) {
                wipe(index)
            } else if random.once(in: 4) {
                now += 86_400_000
            } else {
                runWithoutFaults(rounds: isRough ? random.below(30) : 8)
            }
        }
    }

    /// Runs without faults for a while, so that tombstones are dropped. Messages already in flight
    /// arrive afterwards.
    private mutating func runWithoutFaults(
        rounds: Int, until isDone: (Self) -> Bool = { _ in false }
    ) {
        let delayed = flights
        flights = []
        isHealed = true
        for index in nodes.indices {
            nodes[index].isCut = false
            if !nodes[index].isUp { start(index) }
        }
        // One node may stay behind in the strong log, while its claims go on.
        let behind = ordersTables && random.once(in: 3) ? random.below(nodes.count) : nil
        for _ in 0..<rounds where !isDone(self) { runRound(behind: behind) }
        isHealed = false
        flights += delayed
    }

    private mutating func runRound(behind: Int? = nil) {
        now += 600
        if ordersTables { propose(.idle, at: behind == 0 ? 1 : 0) }
        for index in nodes.indices {
            if index != behind { followLog(index, to: log.end) }
            tick(index)
            beginSync(index)
            endSync(index)
        }
        while !flights.isEmpty { deliverOne() }
    }

    private func clock(_ index: Int) -> Int64 { now + nodes[index].clockMs }

    /// In these trials a change of an existing record travels as a splice.
    private var hasCollections: Bool { seed % 4 == 1 }

    private mutating func randomKey() -> [UInt8] { [UInt8(random.below(Int(EventualTrial.keys)))] }

    private mutating func write(_ index: Int, key: [UInt8]? = nil) {
        guard nodes[index].isUp, !nodes[index].replica.isNew else { return }
        guard let stamp = nodes[index].replica.nextStamp(at: clock(index)) else {
            beginSync(index)
            return endSync(index)
        }
        let key = key ?? randomKey()
        guard !log.isOrdered(key, at: nodes[index].records.logPosition) else { return }
        let existing = nodes[index].records.records[key]
        let isDelete =
            existing.map { !$0.isTombstone } ?? false && random.once(in: hasCollections ? 5 : 2)
        let value = isDelete ? [] : [UInt8(truncatingIfNeeded: writes.count), nodes[index].origin]
        var entry = Entry(key: key, value: value, stamp: stamp, isTombstone: isDelete)
        if hasCollections, !isDelete, let existing, !existing.isTombstone {
            entry = entry.splice(on: existing.stamp)
        }
        nodes[index].run { $0.writeLocalChange(entry, &$1) }
        writes.append(Write(entry: entry))
        trace?("\(now) node \(stamp.origin) writes \(describe(entry))")
        counts.writes += 1
    }

    private mutating func tick(_ index: Int) {
        guard nodes[index].isUp else { return }
        let time = clock(index)
        let before = nodes[index].replica.agreedHorizon
        execute(nodes[index].run { $0.tick(at: time, &$1) }, of: index)
        let after = nodes[index].replica.agreedHorizon
        if after > before { nodes[index].records.dropAgreedTombstones(upTo: after) }
    }

    private mutating func beginSync(_ index: Int) {
        guard nodes[index].isUp, nodes[index].sync == nil else { return }
        if flaw != .spliceUnconfirmed { confirmSplices(index) }
        var point = nodes[index].replica.beginSync(at: clock(index))
        if ordersTables { point.limitCoverage(to: log.stamp(at: nodes[index].records.logPosition)) }
        point.advanceClaim(to: nodes[index].replica.advanceClock(at: clock(index)))
        nodes[index].records.keep(point)
        nodes[index].sync = (point, nodes[index].records.count)
    }

    /// Writes a spliced record whole, unless every member has it and syncs it.
    private mutating func confirmSplices(_ index: Int) {
        let others = nodes.indices.filter { $0 != index }
        for key in nodes[index].records.splicedKeys {
            guard let entry = nodes[index].records.records[key],
                entry.stamp.origin == nodes[index].origin
            else { continue }
            let isEverywhere = others.allSatisfy { other in
                nodes[other].isUp && !nodes[other].replica.isNew
                    && nodes[other].records.records[key].map { $0.stamp >= entry.stamp } ?? false
            }
            if isEverywhere {
                for other in others { nodes[other].records.sync(nodes[other].records.count) }
            } else {
                nodes[index].run { $0.writeLocalChange(entry, &$1) }
            }
        }
    }

    private mutating func endSync(_ index: Int) {
        guard nodes[index].isUp, let (point, count) = nodes[index].sync else { return }
        nodes[index].sync = nil
        nodes[index].records.sync(count)
        nodes[index].replica.didSync(point)
    }

    private mutating func crash(_ index: Int) {
        guard nodes[index].isUp else { return }
        counts.crashes += 1
        trace?("\(now) node \(nodes[index].origin) crashes")
        nodes[index].isUp = false
        nodes[index].sync = nil
        nodes[index].records.crash(keeping: random.once(in: 2) ? 0 : random.below(20))
        for entry in nodes[index].replica.unstored where entry.stamp.origin == nodes[index].origin {
            guard nodes[index].records.records[entry.key].map({ $0.stamp < entry.stamp }) ?? true,
                let position = writes.firstIndex(where: { $0.entry.stamp == entry.stamp })
            else { continue }
            writes[position].wasDropped = true
        }
        markPossibleLosses()
    }

    private mutating func start(_ index: Int) {
        let (epoch, found) = nodes[index].records.recover()
        nodes[index].runs += 1
        nodes[index].isUp = true
        trace?(
            "\(now) node \(nodes[index].origin) starts epoch \(epoch), found \(found.last) stored \(found.stored)"
        )
        nodes[index].replica = replica(nodes[index].origin, epoch, nodes.map(\.origin), found)
    }

    /// Replaces a node's disk, which makes it a new member. Like an administrator, this waits until
    /// all other nodes are up.
    private mutating func wipe(_ index: Int) {
        let others = nodes.indices.filter { $0 != index }
        guard counts.wipes < 3, others.allSatisfy({ nodes[$0].isUp && !nodes[$0].replica.isNew }),
            !nodes[index].replica.isNew,
            // Every node must have finished reading the chain of the last removed member.
            nodes.allSatisfy({ $0.records.followed.isSubset(of: nodes.map(\.origin)) })
        else { return }
        counts.wipes += 1
        trace?("\(now) node \(nodes[index].origin) gets a new disk and is \(nextOrigin) now")
        let old = nodes[index].origin
        nodes[index].isUp = false
        let unstored = Set(nodes[index].replica.unstored.map(\.stamp.rawValue))
        nodes[index].records = SimulatedRecords(flaw: flaw)
        // Writes that have left the queue of unstored changes are in `E`, unless they were dropped or trimmed.
        let mustSurvive = writes.filter {
            $0.entry.stamp.origin == old && !trimmed.contains(old) && !$0.mayBeLost
                && !$0.wasDropped && !$0.entry.isSplice
                && !unstored.contains($0.entry.stamp.rawValue)
        }
        markPossibleLosses()
        for write in mustSurvive {
            for position in writes.indices where writes[position].entry.stamp == write.entry.stamp {
                writes[position].mayBeLost = false
            }
        }
        nodes[index].origin = nextOrigin
        engine[nextOrigin] = SimulatedSubject()
        nextOrigin += 1
        for other in others {
            let new = nodes[index].origin
            nodes[other].run {
                $0.forgetMember(old, &$1)
                $0.addMember(new)
            }
            nodes[other].records.sync(nodes[other].records.count)
        }
        nodes[index].records.keepNew()
        let (epoch, found) = nodes[index].records.recover()
        nodes[index].runs += 1
        nodes[index].sync = nil
        nodes[index].isUp = true
        nodes[index].replica = replica(nodes[index].origin, epoch, nodes.map(\.origin), found)
    }

    /// Marks the writes that may be lost: those on no disk, in no memory, and not whole in `E`.
    private mutating func markPossibleLosses() {
        let known = nodes.reduce(Stamp(rawValue: 0)) { max($0, $1.replica.horizon) }
        let read = engine.filter { subject in
            nodes.contains {
                $0.origin == subject.key || $0.replica.isReadingChain(of: subject.key)
            }
        }
        let entries = read.values.flatMap { $0.messages.flatMap(\.message.entries) }
        let stored = Set(entries.filter { !$0.isSplice }.map(\.stamp.rawValue))
        for position in writes.indices where !writes[position].mayBeLost {
            let entry = writes[position].entry
            if entry.stamp <= known || stored.contains(entry.stamp.rawValue) { continue }
            if nodes.contains(where: {
                $0.records.records[entry.key].map { $0.stamp >= entry.stamp } ?? false
            }) {
                continue
            }
            writes[position].mayBeLost = true
            counts.lost += 1
        }
    }

    // MARK: The strong log

    private mutating func stepStrongLog() throws(Finding) {
        let index = random.below(nodes.count)
        let key = randomKey()
        let other = random.below(nodes.count)
        switch random.below(100) {
        case 0..<3:
            guard canPropose(index), !log.isOrdered(key, at: log.end) else { return }
            propose(.mark(key), at: index)
            if !random.once(in: 4) { try draft(key, at: index) }
            // A stale write matters most if its stamp is ahead of the log's.
            if random.once(in: 2) { nodes[other].clockMs = 4000 }
            write(other, key: key)
        case 3..<9: try draft(key, at: index)
        case 9: propose(.idle, at: index)
        case 10: followLog(index, to: random.below(log.end + 1))
        case 11:
            // A node asks for a copy when the log is trimmed beyond its position.
            guard other != index, nodes[index].records.logPosition < log.end else { return }
            flights.append(.requestCopy(index, run: nodes[index].runs, of: other))
        case 12..<20:
            // These faults make the nodes merge old writes again, just after a tombstone has gone.
            guard let last = log.agreed[key], last.isTombstone,
                last.stamp > nodes[index].replica.agreedHorizon
            else { return }
            runWithoutFaults(rounds: 60) { $0.nodes[index].replica.agreedHorizon >= last.stamp }
            if random.once(in: 2) { wipe(other) } else { crash(other) }
        default: break
        }
    }

    private func reachesLog(_ index: Int) -> Bool {
        nodes[index].isUp && !nodes[index].isCut && !nodes[index].replica.isNew
    }

    private func canPropose(_ index: Int) -> Bool {
        reachesLog(index) && 2 * nodes.count { $0.isUp && !$0.isCut } > nodes.count
    }

    private mutating func followLog(_ index: Int, to end: Int) {
        guard reachesLog(index) else { return }
        while nodes[index].records.logPosition < end {
            let position = nodes[index].records.logPosition
            if case .record(let entry) = log.proposals[position].change {
                nodes[index].records.merge(entry)
            }
            nodes[index].records.advanceLog(to: position + 1)
        }
    }

    private mutating func propose(_ change: SimulatedStrongLog.Change, at index: Int) {
        guard canPropose(index) else { return }
        if case .mark(let key) = change {
            trace?("\(now) node \(nodes[index].origin) orders \(key[0])")
        }
        log.append(change, stamp: log.nextStamp(at: clock(index)))
        followLog(index, to: log.end)
    }

    /// Deletes, replaces or appends to the record that the node has at the log's end.
    private mutating func draft(_ key: [UInt8], at index: Int) throws(Finding) {
        guard canPropose(index), log.isOrdered(key, at: log.end) else { return }
        followLog(index, to: log.end)
        let existing = nodes[index].records.living[key]
        guard log.allows(existing, for: key) else {
            throw finding("a draft did not read the last agreed write")
        }
        let stamp = log.nextStamp(at: clock(index), after: nodes[index].replica.newestStamp)
        var entry = Entry(key: key, value: [UInt8(truncatingIfNeeded: log.end)], stamp: stamp)
        if let existing, random.once(in: 2) {
            entry.value = existing.value + entry.value
        } else if existing != nil, !random.once(in: 4) {
            entry = Entry(key: key, value: [], stamp: stamp, isTombstone: true)
        }
        trace?("\(now) node \(nodes[index].origin) drafts \(describe(entry))")
        counts.agreed += 1
        log.append(.record(entry), stamp: stamp)
        followLog(index, to: log.end)
    }

    // MARK: The network and the engine

    private mutating func execute(_ outputs: [Output], of index: Int) {
        let run = nodes[index].runs
        for output in outputs {
            switch output {
            case .publish(let batch):
                if batch.filter != nil { isFiltering = true }
                guard !nodes[index].isCut else { continue }
                for other in nodes.indices where other != index {
                    if isHealed || !random.once(in: 5) { flights.append(.live(other, batch)) }
                }
            case .send: isFiltering = true
            case .append(let batch, let expected):
                flights.append(.append(index, run: run, batch, expecting: expected))
            case .read(let origin, let sequence):
                flights.append(.read(index, run: run, origin, after: sequence))
            case .requestCopy(let origin):
                if let other = nodes.firstIndex(where: { $0.origin == origin }) {
                    flights.append(.requestCopy(index, run: run, of: other))
                }
            case .relay(let stamp):
                flights.append(.relay(index, run: run, after: stamp, key: 0))
            }
        }
    }

    private mutating func deliverOne() {
        guard !flights.isEmpty else { return }
        // Deliver mostly in order, so that the trial makes progress. Sometimes pick any message.
        let position = random.below(random.once(in: 3) ? flights.count : min(3, flights.count))
        let flight = flights[position]
        // A message may be delivered twice, with a long delay in between.
        var comesAgain = !isHealed && random.once(in: 12)
        // A relay is the node's scan of its own records, not a message, so it is never duplicated.
        if case .relay = flight { comesAgain = false }
        if !comesAgain { flights.remove(at: position) }
        deliver(flight)
    }

    private func isRunning(_ index: Int, _ run: Int) -> Bool {
        nodes[index].isUp && nodes[index].runs == run
    }

    private mutating func deliver(_ flight: InFlight) {
        trace?("\(now) \(describe(flight))")
        switch flight {
        case .live(let index, let batch):
            guard nodes[index].isUp, !nodes[index].isCut else { return }
            nodes[index].run { $0.receiveLiveBatch(batch, &$1) }
        case .append(let index, let run, let batch, let expected):
            append(index, run, batch, expected)
        case .appended(let index, let run, let result):
            guard isRunning(index, run) else { return }
            let time = clock(index)
            execute(nodes[index].run { $0.handleAppendResult(result, at: time, &$1) }, of: index)
        case .read(let index, let run, let origin, let sequence):
            guard isRunning(index, run), !nodes[index].isCut, let subject = engine[origin] else {
                return
            }
            var messages = subject.messages.filter { $0.sequence > sequence }
            // A lagging server may answer the read.
            if !isHealed, random.once(in: 4) { messages.removeLast(random.below(messages.count)) }
            flights.append(
                .wasRead(
                    index, run: run, origin, messages.map { ($0.sequence, $0.message) }))
        case .wasRead(let index, let run, let origin, let messages):
            guard isRunning(index, run) else { return }
            let time = clock(index)
            nodes[index].run { $0.receiveStoredBatches(messages, of: origin, at: time, &$1) }
        case .requestCopy(let index, let run, let other):
            guard nodes[other].isUp, !nodes[other].isCut, !nodes[index].isCut,
                let copy = nodes[other].replica.makeCopyHead()
            else { return }
            flights.append(
                .copy(
                    index, run: run, copy, position: nodes[other].records.logPosition, from: other,
                    sourceRun: nodes[other].runs))
        case .copy(let index, let run, let copy, let position, let other, let otherRun):
            guard isRunning(index, run), nodes[index].run({ $0.beginReceivingCopy(copy, &$1) })
            else { return }
            nodes[index].copies += 1
            nodes[index].copiedPosition = position
            flights.append(
                .copied(
                    index, run: run, number: nodes[index].copies, from: other, sourceRun: otherRun,
                    key: 0,
                    nodes[other].records.records[[0]]))
        case .copied(let index, let run, let number, let other, let otherRun, let key, let entry):
            guard isRunning(index, run), nodes[index].copies == number else { return }
            if let entry { _ = nodes[index].run { $0.merge(copied: [entry], &$1) } }
            guard key + 1 < EventualTrial.keys else {
                counts.copies += 1
                // A copy that has ended early brings no position.
                if ordersTables, nodes[index].run({ $0.merge(copied: [], &$1) }) {
                    nodes[index].records.advanceLog(to: nodes[index].copiedPosition)
                }
                return nodes[index].run { $0.finishReceivingCopy(&$1) }
            }
            guard isRunning(other, otherRun) else { return }
            flights.append(
                .copied(
                    index, run: run, number: number, from: other, sourceRun: otherRun, key: key + 1,
                    nodes[other].records.records[[key + 1]]))
        case .relay(let index, let run, let stamp, let key):
            guard isRunning(index, run) else { return }
            guard key < EventualTrial.keys else {
                return nodes[index].run { $0.didWriteRelay(&$1) }
            }
            if let entry = nodes[index].records.records[[key]], entry.stamp > stamp {
                nodes[index].run { $0.writeLocalChange(entry, &$1) }
            }
            flights.append(.relay(index, run: run, after: stamp, key: key + 1))
        }
    }

    private mutating func append(_ index: Int, _ run: Int, _ batch: Batch, _ expected: UInt64) {
        if batch.isEnd {
            _ = engine[batch.origin]?.append(batch, expecting: expected)
            return
        }
        if !isHealed {
            if nodes[index].isCut || random.once(in: 6) {
                // No answer in time. The message is lost, or arrives later.
                flights.append(.appended(index, run: run, .unknown))
                if random.once(in: 2) {
                    flights.append(.append(index, run: run, batch, expecting: expected))
                }
                return
            }
        }
        let result = engine[batch.origin]!.append(batch, expecting: expected)
        let isLost = !isHealed && random.once(in: 6)
        flights.append(.appended(index, run: run, isLost ? .unknown : result))
    }

    // MARK: Final checks

    private mutating func healAndVerify() throws(Finding) {
        isHealed = true
        for index in nodes.indices {
            nodes[index].isCut = false
            if !nodes[index].isUp { start(index) }
        }
        counts.outranked = writes.count { write in
            log.agreed[write.entry.key].map { $0.stamp < write.entry.stamp } ?? false
        }
        let newest = writes.reduce(log.stamp(at: log.end)) { max($0, $1.entry.stamp) }
        for _ in 0..<200 {
            runRound()
            let horizons = nodes.map {
                ordersTables ? $0.replica.agreedHorizon : $0.replica.horizon
            }
            if horizons.allSatisfy({ $0 > newest }) { return try compareReplicas() }
        }
        throw finding("the nodes never agreed on what everybody has")
    }

    private func compareReplicas() throws(Finding) {
        if isFiltering { throw finding("a node without a map filtered its chain") }
        guard Set(writes.map(\.entry.stamp.rawValue)).count == writes.count else {
            throw finding("two writes have the same stamp")
        }
        // Compare only live records: one node may have dropped a tombstone that another still
        // keeps.
        let first = nodes[0].records.living
        for node in nodes {
            trace?(
                "node \(node.origin): \(node.records.entries(after: Stamp(rawValue: 0)).map(describe))"
            )
        }
        for node in nodes.dropFirst() where node.records.living != first {
            throw finding("nodes \(nodes[0].origin) and \(node.origin) have different records")
        }
        for key in 0..<EventualTrial.keys {
            guard log.allows(first[[key]], for: [key]) else {
                throw finding("a key does not hold its last agreed write")
            }
            if log.agreed[[key]] != nil { continue }
            let all = writes.lazy.map(\.entry.whole).filter { $0.key == [key] }
            let kept = writes.lazy.filter { $0.entry.key == [key] && !$0.mayBeLost }
            guard let newest = kept.map(\.entry).max(by: { $0.stamp < $1.stamp }) else { continue }
            if let found = first[[key]] {
                guard found.stamp >= newest.stamp else {
                    trace?("expected \(describe(newest))")
                    throw finding(
                        newest.isTombstone
                            ? "a deleted record came back" : "an acknowledged write was lost")
                }
                guard all.contains(found) else { throw finding("a record nobody wrote") }
            } else if !all.contains(where: { $0.isTombstone && $0.stamp >= newest.stamp }) {
                trace?("expected \(describe(newest))")
                throw finding("an acknowledged record is gone")
            }
        }
    }

    private func describe(_ entry: Entry) -> String {
        let value =
            entry.isTombstone ? "deleted" : "\(entry.isSplice ? "+" : "")\(entry.whole.value[0])"
        return "\(entry.key[0])=\(value)@\(entry.stamp.milliseconds).\(entry.stamp.counter)"
            + ".\(entry.stamp.origin)"
    }

    private func describe(_ batch: Batch) -> String {
        "\(batch.origin):\(batch.epoch).\(batch.previous)+\(batch.entries.map(describe))"
            + " claim \(batch.claim.milliseconds) complete \(batch.complete.milliseconds)"
    }

    private func describe(_ flight: InFlight) -> String {
        switch flight {
        case .live(let index, let batch): "live to \(nodes[index].origin) \(describe(batch))"
        case .append(_, _, let batch, let expected): "append at \(expected) \(describe(batch))"
        case .appended(let index, _, let result): "to \(nodes[index].origin): \(result)"
        case .read(let index, _, let origin, let sequence):
            "\(nodes[index].origin) reads \(origin) after \(sequence)"
        case .wasRead(let index, _, let origin, let messages):
            "\(nodes[index].origin) has read \(origin): "
                + "\(messages.map { describe($0.batch) })"
        case .requestCopy(let index, _, let other):
            "\(nodes[index].origin) asks \(nodes[other].origin) for a copy"
        case .copy(let index, _, let copy, _, let other, _):
            "\(nodes[other].origin) begins a copy for \(nodes[index].origin), complete "
                + "\(copy.complete.milliseconds)"
        case .copied(let index, _, _, _, _, let key, _): "copy to \(nodes[index].origin) of \(key)"
        case .relay(let index, _, _, let key): "\(nodes[index].origin) relays \(key)"
        }
    }

    private func finding(_ what: String) -> Finding {
        Finding(seed: seed, what: ordersTables ? "ordered: \(what)" : what)
    }
}
