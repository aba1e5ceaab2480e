@testable import Cluster
import Keyspace
import Machine
@testable import Replication
import Synchronization

/// Plays the part of one node's cluster thread, through the real `ClusterExchange`.
///
/// It sends the shards what `ShardFeed`, `StrongLog`, `Leases` and `PeerQueries` would, in the same
/// order. It has no timeouts, no spread tables, and asks for no copy. A test can `send` any other message.
public final class PlayedThread: TestThread {
    /// The node gets nothing from the others, neither plain writes nor the strong log. Its own strong
    /// requests go on until another node appends to that log, and then wait.
    public var isLagging = false
    /// The shards draft their requests, but the proposal is not stored yet.
    public var holdsProposals = false
    /// The proposal is stored, but its verdict comes after later proposals of other nodes.
    public var holdsVerdicts = false
    /// A backup does not get the write leases, so its snapshot waits for its cut.
    public var holdsCuts = false
    /// All that the shards have sent to this thread.
    public private(set) var received: [ClusterExchange.ForThread] = []

    private let me: Origin
    private let exchange: ClusterExchange
    private let network: PlayedNetwork
    private var journal: ReplicaJournal
    private var guardOrder = GuardOrder<[Entry]>()
    private var rounds: DraftRounds
    private var isDrafting = false
    private var proposal: (round: DraftRounds.Combined, sequence: UInt64)?
    private var roundAwaitingVerdict: DraftRounds.Combined?
    private var incoming: [(entries: [Entry], sender: Origin, guardStamp: Stamp)] = []
    private var barriers: [UInt64: (left: Int, then: (_ isPassed: Bool) -> Void)] = [:]
    private var waits: [(isOver: () -> Bool, then: () -> Void)] = []
    private var lastNumber: UInt64 = 0

    init(_ me: Origin, of count: Int, exchange: ClusterExchange, in network: PlayedNetwork) {
        self.me = me
        self.exchange = exchange
        self.network = network
        journal = ReplicaJournal(ClusterFile(), shards: exchange.shardCount)
        rounds = DraftRounds(shardCount: exchange.shardCount)
        super.init()
        network.add(self)
        let nodes = (1...Origin(count)).map {
            ClusterView.Node(
                origin: $0, isMe: $0 == me, address: "node\($0):6660", nodeID: "node\($0)",
                isAlive: true, lastSeenMs: 0, isLeader: $0 == 1, lagMs: 0, zone: "", problems: nil)
        }
        send(.share(origin: me, after: Stamp(rawValue: 0), isNew: false))
        ClusterView(caughtUpWith: nodes).publish(in: exchange)
    }

    // MARK: What a test can do

    /// Sends a message to all shards.
    public func send(_ message: ClusterExchange.ForShard) { exchange.sendToAllShards(message) }

    public func send(_ message: ClusterExchange.ForShard, toShard shard: Int) {
        exchange.send(message, to: shard)
    }

    /// Lets the plain writes that wait because of `isLagging` overtake the strong log.
    public func mergePlainWrites() {
        for (entries, _, _) in Swift.exchange(&incoming, with: []) {
            for entry in entries { journal.merge(entry) }
        }
        flush()
    }

    /// Tells all shards that an incoming copy has these records.
    public func sendCopiedKeys(_ entries: [Entry]) {
        for shard in 0..<exchange.shardCount {
            countAsMerging(entries)
            exchange.send(.copiedKeys(entries), to: shard)
        }
    }

    /// How many shards have answered a message `sync`.
    public var syncedShardCount: Int {
        received.count { if case .synced = $0 { true } else { false } }
    }

    /// The other members have not renewed this node's write lease in time.
    public func endLeaseTime() { exchange.leaseUntilMs.store(0, ordering: .releasing) }

    /// Whether a proposal waits because of `holdsProposals`.
    public var hasProposal: Bool { proposal != nil }

    /// The node will never learn what has become of its proposal. `isStored` says what has.
    public func loseVerdict(isStored: Bool) {
        if isStored { _ = appendProposal() }
        proposal = nil
        isDrafting = false
        send(.verdict(isCommitted: false))
    }

    /// The node is cut off from the majority, so its shards give up their strong requests.
    public func loseMajority() {
        holdsProposals = true
        send(.noMajority)
    }

    /// Gives the shards a whole copy of another node's records, as a node gets it that has missed too
    /// much of the strong log. It must have no guards that this node lacks.
    public func receiveCopy(_ entries: [Entry], from source: PlayedThread) {
        let (zero, stamp) = (Stamp(rawValue: 0), source.journal.next.committedStamp)
        let head = CopyHead(complete: stamp, horizon: zero, cursors: [:])
        let coverage = CopyCoverage(head, stamp: stamp, history: LogHistory(), receiverStamp: nil)!
        for case (let shard?, let own) in Dictionary(grouping: entries, by: journal.shard) {
            countAsMerging(own + own)
            exchange.send(.merge(own), to: shard)
            exchange.send(.copiedKeys(own), to: shard)
        }
        send(.dropRecords(missingFrom: coverage))
        send(.copyEnded)
    }

    /// Asks all shards to reach a barrier. The closure says whether all have passed it.
    public func requestBarrier(_ barrier: Barrier) -> () -> Bool {
        var hasPassed = false
        after(barrier) { hasPassed = true }
        return { hasPassed }
    }

    override func endFaults() {
        (isLagging, holdsProposals, holdsVerdicts, holdsCuts) = (false, false, false, false)
        super.endFaults()
    }

    // MARK: A turn

    @discardableResult
    override public func step() -> Bool {
        let messages = exchange.drainThreadMessages()
        received += messages
        for message in messages { handle(message) }
        let results = [followStrongLog(), mergeIncomingChanges(), advanceRound(), endWaits()]
        return !messages.isEmpty || results.contains(true)
    }

    private var others: [PlayedThread] { network.threads.filter { $0 !== self } }

    private func handle(_ message: ClusterExchange.ForThread) {
        switch message {
        case .changed(let entries):
            for other in others { other.incoming.append((entries, me, journal.guardStamp)) }
        case .wantRound(let shard): rounds.request(by: shard)
        case .drafted(let number, let shard, let entries):
            rounds.add(entries, of: shard, round: number)
        case .barrierPassed(let number):
            barriers[number]?.left -= 1
            if barriers[number]?.left == 0 { barriers.removeValue(forKey: number)?.then(true) }
        case .barrierFailed(let number): barriers.removeValue(forKey: number)?.then(false)
        case .wantLease: network.requestLease(for: me)
        case .queryPeers(let query): begin(query)
        case .wantReceipts(let wait): begin(wait)
        case .wantCut(let snapshot, _): cut(snapshot)
        case .disk(_, let isFull): send(.block(isFull ? .diskFull : nil))
        case .message(let message): for other in others { other.exchange.deliverToShards(message) }
        case .published(let channel, let message, let isSharded):
            for other in others {
                other.exchange.deliverToShards(
                    channel: channel, message: message, isSharded: isSharded)
            }
        default: break
        }
    }

    private func cut(_ snapshot: UInt64) {
        wait(until: { [unowned self] in !holdsCuts }) { [unowned self] in
            send(.cut(snapshot: snapshot))
        }
    }

    private func makeNumber() -> UInt64 {
        lastNumber += 1
        return lastNumber
    }

    // MARK: Changes of other nodes

    private var hasWholeLog: Bool { journal.sequence == network.strongLog.count }
    private var hasAllChanges: Bool { incoming.isEmpty && guardOrder.senders.isEmpty }

    private func followStrongLog() -> Bool {
        guard !isLagging, !hasWholeLog else { return false }
        applyNextProposal()
        return true
    }

    private func applyNextProposal() {
        let position = LogPosition(sequence: journal.sequence + 1, hash: LogPosition.unknownHash)
        journal.apply(network.strongLog[Int(journal.sequence)], at: position)
        flush()
        send(.logProgress(journal.next.committedStamp, timeMs: journal.agreedTimeMs))
    }

    private func mergeIncomingChanges() -> Bool {
        guard !isLagging else { return false }
        for (entries, sender, guardStamp) in Swift.exchange(&incoming, with: []) {
            _ = guardOrder.hold(entries, bytes: 0, from: sender, guardStamp: guardStamp)
        }
        let passed = exchange.appliedGuardBatches.load(ordering: .acquiring)
        let released = guardOrder.release(afterFence: passed)
        for entry in released.joined() { journal.merge(entry) }
        flush()
        return !released.isEmpty
    }

    /// Guards go first, and a fence follows them.
    private func flush() {
        var fence: UInt64?
        for case (let shard?, let own) in Dictionary(
            grouping: journal.takeGuards(), by: journal.shard)
        {
            countAsMerging(own)
            exchange.send(.guards(own, stamp: journal.guardStamp), to: shard)
            fence = exchange.sentGuardBatches.add(1, ordering: .relaxed).newValue
        }
        if let fence { send(.fence(fence, stamp: journal.guardStamp)) }
        guardOrder.didSendLog(upTo: journal.next.committedStamp, fence: fence)
        for (shard, entries) in journal.takeMerges().enumerated() where !entries.isEmpty {
            countAsMerging(entries)
            exchange.send(.merge(entries), to: shard)
        }
    }

    private func countAsMerging(_ entries: [Entry]) {
        exchange.backlog.mergingBytes.add(
            entries.reduce(0) { $0 + $1.value.count }, ordering: .relaxed)
    }

    // MARK: Rounds

    private func advanceRound() -> Bool {
        if roundAwaitingVerdict != nil { return sendVerdictUnlessHeld() }
        if proposal != nil { return !holdsProposals && commitProposal() }
        guard isDrafting || rounds.isWanted, !rounds.awaitsDrafts else { return false }
        if rounds.hasRound(on: journal.sequence),
            let round = rounds.combine(bytesMax: StrongLog.proposalBytesMax)
        {
            proposal = (round, journal.sequence)
        } else {
            beginRound()
        }
        return true
    }

    private func beginRound() {
        let (number, timeMs) = (makeNumber(), Int64(Clock.wallMs()))
        isDrafting = true
        rounds.begin(number, on: journal.sequence, timeMs: timeMs)
        send(
            .draft(
                number: number, after: journal.next.committedStamp, atMs: timeMs,
                replicas: network.threads.count / 2))
    }

    /// If another node's proposal has come first, the shards draft again once this node has it.
    private func commitProposal() -> Bool {
        guard hasWholeLog, let round = proposal?.round else { return false }
        let isStored = appendProposal()
        proposal = nil
        guard isStored else { return true }
        isDrafting = false
        applyNextProposal()
        exchange.committedStamp.store(journal.next.committedStamp.rawValue, ordering: .releasing)
        roundAwaitingVerdict = round
        _ = sendVerdictUnlessHeld()
        return true
    }

    private func sendVerdictUnlessHeld() -> Bool {
        guard !holdsVerdicts, let round = roundAwaitingVerdict.take() else { return false }
        for shard in round.shards { exchange.send(.verdict(isCommitted: true), to: shard) }
        return true
    }

    private func appendProposal() -> Bool {
        guard let (round, sequence) = proposal else { return false }
        let newest = round.entries.reduce(journal.next.committedStamp) { max($0, $1.stamp) }
        var stamps = HybridClock(origin: me, last: newest)
        let stamp = stamps.next(at: max(Int64(Clock.wallMs()), round.timeMs + 1))
        let end = Entry(endingProposalAt: stamp, timeMs: round.timeMs)
        let id = Proposal.ID(origin: me, epoch: 1, number: makeNumber())
        return network.append(
            Proposal(id: id, predecessorHash: 0, entries: round.entries + [end]), after: sequence)
    }

    // MARK: The write lease

    func releaseLease(then: @escaping () -> Void) {
        after(.closed(nil)) { [unowned self] in after(.drained, then) }
    }

    func acquireLease(then: @escaping () -> Void) {
        wait(until: { [unowned self] in hasAllChanges }) { [unowned self] in
            after(.merged) { [unowned self] in
                exchange.leaseUntilMs.store(.max, ordering: .releasing)
                send(.lease(hasMajority: true, after: Stamp(rawValue: 0)))
                then()
            }
        }
    }

    // MARK: Questions of the shards

    private func begin(_ query: PeerQuery) {
        let answer = { [unowned self] (result: Int?) in
            after(query.barrier) { [unowned self] in
                exchange.send(.queryEnded(number: query.number, result), to: query.shard)
            }
        }
        if case .versions(let versions) = query.subject {
            return afterOthers(.stored(versions)) { answer($0 ? 0 : nil) }
        }
        afterOthers(.sent) { [unowned self] _ in
            wait(until: { [unowned self] in hasAllChanges && hasWholeLog }) { answer(0) }
        }
    }

    private func begin(_ request: ReceiptWait) {
        let answer = { [unowned self] (_: Bool) in
            let receipts = Receipts(count: others.count, others: others.count)
            exchange.send(.receipts(number: request.number, receipts), to: request.shard)
        }
        after(.sent) { [unowned self] in
            wait(until: { [unowned self] in others.allSatisfy(\.hasAllChanges) }) {
                [unowned self] in afterOthers(.merged, answer)
            }
        }
    }

    // MARK: Waiting

    private func after(_ barrier: Barrier, _ then: @escaping () -> Void) {
        afterPassingOrFailing(barrier) { if $0 { then() } }
    }

    private func afterPassingOrFailing(_ barrier: Barrier, _ then: @escaping (Bool) -> Void) {
        let number = makeNumber()
        barriers[number] = (exchange.shardCount, then)
        send(.barrier(barrier, number: number))
    }

    private func afterOthers(_ barrier: Barrier, _ then: @escaping (_ allPassed: Bool) -> Void) {
        var results: [Bool] = []
        let count = others.count
        for other in others { other.afterPassingOrFailing(barrier) { results.append($0) } }
        wait(until: { results.count == count }) { then(!results.contains(false)) }
    }

    private func wait(until isOver: @escaping () -> Bool, then: @escaping () -> Void) {
        waits.append((isOver, then))
    }

    private func endWaits() -> Bool {
        guard let index = waits.firstIndex(where: { $0.isOver() }) else { return false }
        waits.remove(at: index).then()
        return true
    }
}
