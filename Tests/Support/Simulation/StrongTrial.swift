public import Cluster
import Keyspace

/// Simulates one group of a strong table on a few nodes that propose concurrently. A seed chooses
/// the faults: unanswered appends that may or may not take effect, late and duplicate messages,
/// stale reads, power cuts of one node or all, new disks and trimmed subjects.
///
/// Operations append tokens to lists, with and without a condition, or read them, and each answer
/// holds the list it saw. So a history is linearizable if every answer is a prefix of the final
/// list, and no operation saw less than one that had ended before it began.
///
/// With `isSpread` each list is in a group of its own, and the log also carries the map. A node drops
/// the entries of groups in which it has no role. `SpreadTrial` covers trimming under a map.
///
/// With `losesTail` the subject forgets acknowledged messages, as NATS does after damage to its
/// files. The nodes then exchange positions, and recover from their own records.
public struct StrongTrial {
    public struct Counts: Sendable {
        public var answered = 0
        public var unknown = 0
        public var crashes = 0
        public var copies = 0
        public var gains = 0
        public var recoveries = 0
        public init() {}

        public mutating func add(_ other: Counts) {
            answered += other.answered
            unknown += other.unknown
            crashes += other.crashes
            copies += other.copies
            gains += other.gains
            recoveries += other.recoveries
        }
    }

    private enum Operation: Sendable {
        case read(Int)
        case append(Int, UInt8)
        /// Appends only if the list has `count` elements.
        case appendIf(Int, UInt8, count: Int)
        /// The node that decides it gives itself its next role in a list's group.
        case move(Int)

        var key: Int {
            switch self {
            case .move(let key), .read(let key), .append(let key, _), .appendIf(let key, _, _): key
            }
        }
    }

    private struct Reply: Sendable {
        var list: [UInt8]
        var hasWritten: Bool
    }

    /// A request, and whether its node held the group when it came. An answer of nil says "not here".
    private typealias Request = (operation: Operation, wasHeld: Bool)
    private typealias Group = StrongGroup<Request, Reply?>

    /// Under a map these lists follow the three of the clients. The first has the roles, by group and
    /// node. The second is the node's own, and marks the groups that it has copied.
    private static let mapKey = 3
    private static let copiedKey = 4
    private static let noRole = UInt8.max
    private static let silenceMaxMs: Int64 = 1500

    private typealias State = (position: LogPosition, lists: [[UInt8]])

    private struct Disk: GroupRecords {
        /// The lists after each message that was applied since the last crash or copy.
        var states: [State] = [(.start, [[], [], []])]
        var synced = 0
        var index = 0

        var position: LogPosition { states[states.count - 1].position }
        var safeSequence: UInt64 { states[synced].position.sequence }
        var lists: [[UInt8]] { states[states.count - 1].lists }

        mutating func apply(_ proposal: Proposal, at position: LogPosition) {
            var lists = lists
            for entry in proposal.entries {
                let key = Int(entry.key[0])
                if key == mapKey || role(key, index, lists) != nil { lists[key] = entry.value }
            }
            for key in 0..<mapKey where role(key, index, lists) == nil { lists[copiedKey][key] = 0 }
            states.append((position, lists))
        }

        mutating func replace(with copy: GroupCopy) {
            states.append((copy.position, copy.entries.map(\.value)))
        }

        mutating func crash(keeping extra: Int) {
            states.removeLast(max(0, states.count - 1 - synced - extra))
            synced = states.count - 1
        }
    }

    private struct Node {
        var disk = Disk()
        var group: Group
        var monitor: LogMonitor
        /// What a kill leaves in the page cache, beyond the state that the node starts from.
        var furthest: State = (.start, [[], [], []])
        var epoch: UInt32 = 1
        var isUp = true
        var isCut = false

        init(_ origin: Origin, flaw: Flaw?) {
            group = Group(origin, epoch: epoch, flaw: flaw)
            monitor = LogMonitor(origin, silenceMaxMs: silenceMaxMs)
        }
    }

    private struct Call {
        var operation: Operation
        var begun: Int
        var ended = Int.max
        var reply: Reply?
    }

    private enum InFlight {
        case append(Int, UInt32, Proposal, expecting: UInt64)
        case appended(Int, UInt32, Proposal.ID, Appended)
        case live(Int, Proposal, UInt64, previous: UInt64)
        case read(Int, UInt32, after: UInt64)
        case wasRead(Int, UInt32, [(sequence: UInt64, previous: UInt64, proposal: Proposal)])
        case requestCopy(Int, UInt32)
        case copy(Int, UInt32, GroupCopy)
        case gain(Int, UInt32, key: Int, [UInt8], sequence: UInt64)
        case report(Int, LogReport, from: Origin)
    }

    private let seed: UInt64
    private let flaw: Flaw?
    private let isSpread: Bool
    private let losesTail: Bool
    /// The subject has lost messages, and the nodes have not recovered since.
    private var isDamaged = false
    private var hasRecoveredNeedlessly = false
    private var random: Random
    private var now: Int64 = 1_000_000
    private var moment = 0
    private var nodes: [Node] = []
    private var subject = SimulatedSubject<Proposal>()
    private var flights: [InFlight] = []
    private var calls: [Call] = []
    private var token: UInt8 = 0
    private var isHealed = false
    private var counts = Counts()

    public static func run(
        seed: UInt64, flaw: Flaw? = nil, isSpread: Bool = false, losesTail: Bool = false
    ) throws(Finding) -> Counts {
        var trial = StrongTrial(seed: seed, flaw: flaw, isSpread: isSpread, losesTail: losesTail)
        for _ in 0..<50 + trial.random.below(isSpread || losesTail ? 1000 : 400) { trial.step() }
        try trial.healAndVerify()
        return trial.counts
    }

    private init(seed: UInt64, flaw: Flaw?, isSpread: Bool, losesTail: Bool) {
        self.isSpread = isSpread
        self.losesTail = losesTail
        self.seed = seed
        self.flaw = flaw
        random = Random(seed: seed)
        for index in 0..<2 + random.below(3) {
            nodes.append(Node(Origin(index + 1), flaw: flaw))
        }
        guard isSpread else { return }
        let roles = (0..<Self.mapKey).flatMap { key in
            nodes.indices.map {
                ($0 + key) % nodes.count < 2 ? Placement.Role.serves.rawValue : Self.noRole
            }
        }
        for index in nodes.indices {
            nodes[index].disk.index = index
            nodes[index].disk.states[0].lists += [roles, [0, 0, 0]]
        }
    }

    // MARK: Fault injection

    private mutating func step() {
        moment += 1
        now += Int64(random.once(in: 4) ? random.below(400) : random.below(20))
        let index = random.below(nodes.count)
        switch random.below(100) {
        case 0..<15: call(index)
        case 15..<40: tick(index)
        case 40..<48: nodes[index].disk.synced = nodes[index].disk.states.count - 1
        case 48..<91: deliverOne()
        case 91: crash(index)
        case 92, 93: start(index)
        case 94: nodes[index].isCut.toggle()
        case 95: for other in nodes.indices where random.below(8) > 0 { crash(other) }
        case 96... where isSpread: move(index)
        case 97... where losesTail: loseTail()
        case 96..<99: trim(sparing: random.once(in: 4) ? index : nil)
        default:
            // Replace the disk only if the other nodes have every message that was trimmed from the
            // subject.
            let first = subject.messages.first?.previous ?? 0
            guard random.once(in: 3),
                nodes.indices.allSatisfy({
                    $0 == index || nodes[$0].disk.safeSequence >= first
                })
            else { return }
            crash(index)
            nodes[index].disk = Disk()
        }
    }

    private mutating func call(_ index: Int) {
        guard nodes[index].isUp else { return }
        if isSpread, random.once(in: 3) { return move(index) }
        let key = random.below(3)
        let operation: Operation
        switch random.below(3) {
        case 0: operation = .read(key)
        case 1:
            token += 1
            operation = .append(key, token)
        default:
            token += 1
            operation = .appendIf(key, token, count: nodes[index].disk.lists[key].count)
        }
        submit(operation, on: index)
    }

    private mutating func submit(_ operation: Operation, on index: Int) {
        let isHeld = Self.hasAll(operation.key, index, nodes[index].disk.lists)
        nodes[index].group.submit((operation, isHeld), ticket: UInt64(calls.count))
        calls.append(Call(operation: operation, begun: moment))
    }

    private func decide(_ requests: [Request], on disk: Disk) -> Group.Decision {
        var lists = disk.lists
        var changed: Set<Int> = []
        var replies: [Reply?] = []
        for (operation, wasHeld) in requests {
            let key = operation.key
            if case .move = operation {
                // A proposal has at most one new map.
                if !changed.contains(Self.mapKey), changeRole(key, on: disk, &lists) {
                    changed.insert(Self.mapKey)
                }
                replies.append(nil)
                continue
            }
            guard flaw == .draftsByOldMap ? wasHeld : Self.hasAll(key, disk.index, disk.lists)
            else {
                replies.append(nil)
                continue
            }
            var hasWritten = false
            switch operation {
            case .read, .move: break
            case .append(_, let token):
                lists[key].append(token)
                hasWritten = true
            case .appendIf(_, let token, let count):
                if lists[key].count == count {
                    lists[key].append(token)
                    hasWritten = true
                }
            }
            if hasWritten { changed.insert(key) }
            replies.append(Reply(list: lists[key], hasWritten: hasWritten))
        }
        let entries = changed.sorted().map {
            Entry(key: [UInt8($0)], value: lists[$0], stamp: Stamp(rawValue: 0))
        }
        return Group.Decision(entries: entries, replies: replies)
    }

    private mutating func tick(_ index: Int) {
        guard nodes[index].isUp else { return }
        if losesTail { watchLog(index) }
        withGroup(index) { _, _ in [] }
        let disk = nodes[index].disk
        var group = nodes[index].group
        let outputs = group.tick(at: now, disk) { decide($0, on: disk) }
        nodes[index].group = group
        execute(outputs, of: index)
    }

    private mutating func crash(_ index: Int) {
        guard nodes[index].isUp else { return }
        counts.crashes += 1
        nodes[index].isUp = false
        nodes[index].disk.crash(keeping: random.below(3))
    }

    private mutating func start(_ index: Int) {
        guard !nodes[index].isUp else { return }
        nodes[index].isUp = true
        nodes[index].epoch += 1
        let origin = Origin(index + 1)
        nodes[index].group = Group(origin, epoch: nodes[index].epoch, flaw: flaw)
        nodes[index].monitor = LogMonitor(origin, silenceMaxMs: Self.silenceMaxMs)
        let furthest = nodes[index].furthest.position
        if losesTail { withGroup(index) { $0.recordPosition(furthest, of: origin, &$1) } }
    }

    /// Trims the messages that all members have. One lagging member may be ignored.
    private mutating func trim(sparing index: Int?) {
        let synced = nodes.indices.filter { $0 != index }.map {
            flaw == .trimmedUnsynced
                ? nodes[$0].disk.sequence : nodes[$0].disk.safeSequence
        }
        // One later message stays, to hold the sequence.
        subject.trim(through: min(synced.min() ?? 0, max(subject.last, 1) - 1))
    }

    // MARK: A lost tail

    /// NATS loses only what a majority has stored, and each of those nodes has seen it. It then
    /// needs an election, which outlasts the nodes' reports.
    private mutating func loseTail() {
        let unawareCount = nodes.count { $0.furthest.position.sequence < subject.last }
        guard !isDamaged, subject.last > 0, 2 * unawareCount <= nodes.count else { return }
        isDamaged = true
        subject.loseTail(count: 1 + random.below(4))
        now += Self.silenceMaxMs + 1
        flights.removeAll { if case .report = $0 { true } else { false } }
    }

    private func others(than index: Int) -> [Origin] {
        nodes.indices.filter { $0 != index }.map { Origin($0 + 1) }
    }

    private mutating func watchLog(_ index: Int) {
        guard !nodes[index].isCut else { return }
        var node = nodes[index]
        let known = max(node.group.known, node.disk.sequence)
        node.monitor.recordLastSequence(of: .strongLog, last: subject.last, known: known, at: now)
        var conditions = LogMonitor.Conditions(others: others(than: index), membershipNumber: 1)
        conditions.isForked = node.group.isForked
        conditions.expectsProgress = false
        node.monitor.updateFaultState(conditions, at: now)
        nodes[index] = node
        if node.monitor.beginsRecovery, nodes.allSatisfy(\.isUp) { return recover() }
        var report = LogReport(
            position: node.furthest.position, stamp: Stamp(rawValue: 0), membershipNumber: 1)
        report.fault = node.monitor.fault
        report.wantsRecovery = node.monitor.wantsRecovery
        for other in nodes.indices where other != index {
            let flight = InFlight.report(other, report, from: Origin(index + 1))
            if random.once(in: 4) { flights.append(flight) } else { deliver(flight) }
        }
    }

    /// The nodes begin an empty subject, and merge their records. A longer list has a later stamp.
    private mutating func recover() {
        if !isDamaged { hasRecoveredNeedlessly = true }
        counts.recoveries += 1
        let lists = (0..<Self.mapKey).map { key in
            nodes.map { $0.furthest.lists[key] }.max { $0.count < $1.count } ?? []
        }
        isDamaged = false
        subject = SimulatedSubject()
        flights = []
        for index in nodes.indices {
            nodes[index].isUp = false
            nodes[index].furthest = (.start, lists)
            nodes[index].disk = Disk(states: [(.start, lists)])
            start(index)
        }
    }

    // MARK: The map

    private static func role(_ key: Int, _ index: Int, _ lists: [[UInt8]]) -> Placement.Role? {
        guard lists.count > mapKey else { return .serves }
        return Placement.Role(rawValue: lists[mapKey][key * lists[mapKey].count / mapKey + index])
    }

    private static func hasAll(_ key: Int, _ index: Int, _ lists: [[UInt8]]) -> Bool {
        guard lists.count > mapKey else { return true }
        let roles = role(key, index, lists).map { [Origin(index): $0] } ?? [:]
        let map = Placement(number: 1, replicas: 2, groups: [.init(primary: 0, roles: roles)])
        return map.hasAllRecords(of: 0, on: Origin(index))
    }

    private mutating func move(_ index: Int) {
        guard nodes[index].isUp else { return }
        let (key, disk) = (random.below(Self.mapKey), nodes[index].disk)
        submit(.move(key), on: index)
        // The source must have every entry that the gainer has dropped.
        guard Self.role(key, index, disk.lists) == .gains,
            let source = nodes.first(where: {
                $0.isUp && $0.disk.sequence >= disk.sequence
                    && Self.hasAll(key, $0.disk.index, $0.disk.lists)
            })
        else { return }
        flights.append(
            .gain(
                index, nodes[index].epoch, key: key, source.disk.lists[key], sequence: disk.sequence
            ))
    }

    private func changeRole(_ key: Int, on disk: Disk, _ lists: inout [[UInt8]]) -> Bool {
        let next: Placement.Role?
        switch Self.role(key, disk.index, lists) {
        case nil: next = .gains
        case .gains:
            let synced = disk.states[disk.synced...].allSatisfy {
                $0.lists[Self.copiedKey][key] == 1
            }
            guard synced else { return false }
            next = .serves
        case .serves:
            guard nodes.indices.count(where: { Self.role(key, $0, lists) == .serves }) > 1 else {
                return false
            }
            next = .leaves
        case .leaves: next = nil
        }
        lists[Self.mapKey][key * nodes.count + disk.index] = next?.rawValue ?? Self.noRole
        return true
    }

    // MARK: The network and the engine

    private mutating func execute(_ outputs: [Group.Output], of index: Int) {
        let epoch = nodes[index].epoch
        for output in outputs {
            switch output {
            case .append(let proposal, let expected):
                flights.append(.append(index, epoch, proposal, expecting: expected))
            case .read(let sequence): flights.append(.read(index, epoch, after: sequence))
            case .requestCopy: flights.append(.requestCopy(index, epoch))
            case .reply(let ticket, .completed(let reply)):
                guard calls[Int(ticket)].ended == .max else { continue }
                counts.answered += 1
                calls[Int(ticket)].reply = reply
                calls[Int(ticket)].ended = moment
            case .reply(_, .unknown): counts.unknown += 1
            }
        }
    }

    private mutating func deliverOne() {
        guard !flights.isEmpty else { return }
        let position = random.below(random.once(in: 3) ? flights.count : min(3, flights.count))
        let flight = flights[position]
        if isHealed || !random.once(in: 12) { flights.remove(at: position) }
        deliver(flight)
    }

    private func isRunning(_ index: Int, _ epoch: UInt32) -> Bool {
        nodes[index].isUp && nodes[index].epoch == epoch
    }

    private mutating func withGroup(
        _ index: Int, _ body: (inout Group, inout Disk) -> [Group.Output]
    ) {
        var node = nodes[index]
        let reachesMajority =
            !losesTail
            || node.monitor.hasRecentReportsFromMajority(of: others(than: index), at: now)
        var outputs = reachesMajority ? [] : node.group.update(reachesMajority: false, &node.disk)
        outputs += body(&node.group, &node.disk)
        outputs += node.group.update(reachesMajority: reachesMajority, &node.disk)
        if node.disk.sequence > node.furthest.position.sequence {
            node.furthest = (node.disk.position, node.disk.lists)
        }
        nodes[index] = node
        execute(outputs, of: index)
    }

    private mutating func deliver(_ flight: InFlight) {
        switch flight {
        case .append(let index, let epoch, let proposal, let expected):
            append(index, epoch, proposal, expected)
        case .appended(let index, let epoch, let id, let result):
            if isRunning(index, epoch) {
                withGroup(index) { $0.handleAppendResult(of: id, result, in: &$1) }
            }
        case .report(let index, let report, let sender):
            guard nodes[index].isUp, !nodes[index].isCut else { return }
            nodes[index].monitor.receive(report, from: sender, at: now)
            withGroup(index) { $0.recordPosition(report.position, of: sender, &$1) }
        case .live(let index, let proposal, let sequence, let previous):
            guard nodes[index].isUp, !nodes[index].isCut else { return }
            withGroup(index) { $0.receive(proposal, sequence: sequence, after: previous, &$1) }
        case .read(let index, let epoch, let sequence):
            guard isRunning(index, epoch), !nodes[index].isCut else { return }
            var messages = subject.messages.filter { $0.sequence > sequence }
            // A lagging server may answer the read.
            if !isHealed, random.once(in: 4) { messages.removeLast(random.below(messages.count)) }
            flights.append(
                .wasRead(index, epoch, messages.map { ($0.sequence, $0.previous, $0.message) }))
        case .wasRead(let index, let epoch, let messages):
            if isRunning(index, epoch) {
                withGroup(index) { $0.receiveStoredProposals(messages, &$1) }
            }
        case .requestCopy(let index, let epoch):
            let other = random.below(nodes.count)
            guard other != index, nodes[other].isUp, !nodes[other].isCut else { return }
            let disk = nodes[other].disk
            let entries = disk.lists.enumerated().map {
                Entry(key: [UInt8($0.offset)], value: $0.element, stamp: Stamp(rawValue: 0))
            }
            flights.append(
                .copy(index, epoch, GroupCopy(position: disk.position, entries: entries)))
        case .copy(let index, let epoch, let copy):
            guard isRunning(index, epoch) else { return }
            counts.copies += 1
            withGroup(index) { $0.applyCopy(copy, &$1) }
        case .gain(let index, let epoch, let key, let list, let sequence):
            let disk = nodes[index].disk
            guard isRunning(index, epoch),
                disk.states.allSatisfy({
                    $0.position.sequence < sequence || Self.role(key, index, $0.lists) == .gains
                })
            else { return }
            var lists = disk.lists
            // A longer list has a later stamp.
            if list.count > lists[key].count { lists[key] = list }
            lists[Self.copiedKey][key] = 1
            nodes[index].disk.states.append((disk.position, lists))
            counts.gains += 1
        }
    }

    private mutating func append(
        _ index: Int, _ epoch: UInt32, _ proposal: Proposal, _ expected: UInt64
    ) {
        if !isHealed, nodes[index].isCut || random.once(in: 6) {
            // No answer in time. The message is lost, or arrives later.
            flights.append(.appended(index, epoch, proposal.id, .unknown))
            if random.once(in: 2) {
                flights.append(.append(index, epoch, proposal, expecting: expected))
            }
            return
        }
        let result = subject.append(proposal, expecting: expected)
        if case .stored(let sequence) = result {
            for other in nodes.indices where isHealed || !random.once(in: 5) {
                flights.append(.live(other, proposal, sequence, previous: expected))
            }
        }
        let isLost = !isHealed && random.once(in: 6)
        flights.append(.appended(index, epoch, proposal.id, isLost ? .unknown : result))
    }

    // MARK: Final checks

    private mutating func healAndVerify() throws(Finding) {
        isHealed = true
        for index in nodes.indices {
            nodes[index].isCut = false
            start(index)
        }
        for _ in 0..<100 {
            moment += 1
            now += 400
            // A read on every node makes it catch up with the last message.
            if moment % 8 == 0 || !calls.contains(where: { $0.begun >= moment - 8 }) {
                for index in nodes.indices { submit(.read(0), on: index) }
            }
            for index in nodes.indices { tick(index) }
            while !flights.isEmpty { deliverOne() }
            let last = calls.suffix(nodes.count)
            if last.allSatisfy({ $0.ended != .max }),
                nodes.allSatisfy({ $0.disk.sequence == subject.last })
            {
                return try compareReplicas()
            }
        }
        throw finding("a read was never answered")
    }

    private func compareReplicas() throws(Finding) {
        if hasRecoveredNeedlessly { throw finding("the nodes gave up a log that was sound") }
        var lists: [[UInt8]] = []
        for key in 0..<Self.mapKey {
            let copies = nodes.map(\.disk).filter { Self.hasAll(key, $0.index, $0.lists) }.map {
                $0.lists[key]
            }
            guard Set(copies).count == 1 else { throw finding("two nodes have different records") }
            lists.append(copies[0])
        }
        for key in lists.indices {
            guard Set(lists[key]).count == lists[key].count else {
                throw finding("an operation took effect twice")
            }
            let replied = calls.filter { $0.operation.key == key && $0.reply != nil }
            for call in replied {
                let reply = call.reply!
                guard lists[key].starts(with: reply.list) else {
                    throw finding("an acknowledged write was lost")
                }
            }
            // Each operation must see at least the longest list seen by those that ended before it
            // began.
            for call in replied {
                let before = replied.lazy.filter { $0.ended < call.begun }
                let seen = before.map { $0.reply!.list.count }.max() ?? 0
                guard call.reply!.list.count >= seen + (call.reply!.hasWritten ? 1 : 0) else {
                    throw finding("an operation did not see one that had ended before it began")
                }
            }
        }
    }

    private func finding(_ what: String) -> Finding {
        Finding(seed: seed, what: "strong: " + what)
    }
}
