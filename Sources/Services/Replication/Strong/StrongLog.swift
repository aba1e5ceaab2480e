public import Cluster
import Engine
import Keyspace
import Machine
import Safety
import Synchronization

/// The log in which all members agree on strong writes. The shards draft them, the engine's log
/// orders them, and every node merges them from there. See docs/internals/decisions/0029.
public final class StrongLog: ClusterPart {
    /// The shards keep the requests. The group's only operation is a round, and its reply has
    /// the drafts that are in the proposal.
    private typealias Group = StrongGroup<Void, DraftRounds.Combined>

    static let subject = "s.strong"
    /// Space for the largest value plus some small ones. This size fits in one engine message.
    public static let proposalBytesMax = Keyspace.clusterValueBytesMax + (1 << 20)
    static let trimEveryBytes = 32 << 20
    /// Above this size, a member that lags or is dead no longer prevents trimming the log.
    private static let untrimmedBytesMax = 1 << 30
    /// An idle log gets an empty proposal this often. The proposal allows tombstones to be dropped,
    /// and shows a member whether it has missed the last message.
    private static let idleMs: Int64 = 1000
    private static let probeAfterMs: Int64 = 2000

    let core: MemberCore
    private let watch: LogWatch
    private let regrouping: Regrouping
    private let moves: Moves
    private var group = Group(0, epoch: 0)
    private var turns = AppendOrder()
    private var rounds = DraftRounds(shardCount: 0)
    /// The sequence at which this node began to wait for its turn to append; nil: it is not
    /// waiting.
    private var waitingSince: UInt64?
    private var claimedAt: UInt64?
    /// The shards have been asked for drafts since `waitingSince` was set.
    private var hasDrafted = false
    /// The ticket of the last append.
    private var lastTicket: UInt64 = 0
    private(set) var lastMessageMs: Int64 = 0
    /// When a read of the log last brought messages.
    private(set) var lastReadMs: Int64 = 0
    /// The last sequence that `LogWatch` knows to be applied.
    private var recordedSequence: UInt64 = 0
    /// The last sequence of the log that each member has on its disk.
    private var synced: [Origin: UInt64] = [:]
    private(set) var counts = StrongLogCounts()

    init(_ core: MemberCore, watch: LogWatch, regrouping: Regrouping, moves: Moves) {
        self.core = core
        self.watch = watch
        self.regrouping = regrouping
        self.moves = moves
    }

    public static func bytes(of entries: [Entry]) -> Int {
        entries.reduce(0) { $0 + $1.value.count + 32 }
    }

    private var sequence: UInt64 { local.journal.sequence }

    /// Call when an epoch has begun with a newly started engine.
    func restart() {
        group = Group(me, epoch: local.file.epoch)
        turns = AppendOrder()
        rounds = DraftRounds(shardCount: exchange.shardCount)
        (waitingSince, claimedAt) = (nil, nil)
        (lastTicket, lastMessageMs, lastReadMs) = (0, 0, 0)
        recordedSequence = sequence
        synced = [:]
        guard let saved = watch.restart() else { return }
        execute(group.recordPosition(saved, of: me, &local.journal))
    }

    // MARK: Proposing

    func requestRound(for shard: Int) { rounds.request(by: shard) }

    func receiveDraft(_ entries: [Entry], of shard: Int, round number: UInt64) {
        rounds.add(entries, of: shard, round: number)
    }

    func recordWait(by sender: Origin, since: UInt64) {
        turns.recordWait(by: sender, since: since, at: nowMs, delayMs: engine.queueDelayMs)
    }

    /// Once a turn.
    func poll() {
        pollElection()
        // The requests end at once, so that their clients can try another node.
        let awaitsRecovery = watch.fault != nil && !regrouping.isPlanned
        if rounds.refuseRequests(if: roster.isCutOffFromMajority || awaitsRecovery) {
            exchange.sendToAllShards(.noMajority)
        }
        guard local.replica?.isNew == false, engine.isConnected else { return }
        // The members wait for different times, so that usually one of them appends.
        let rank = local.membership.members.firstIndex { $0.origin == me }
        let isIdle = nowMs - lastMessageMs >= Self.idleMs + 200 * Int64(rank ?? 0)
        if waitingSince == nil, isIdle || rounds.isWanted || moves.wantsRound {
            waitingSince = sequence
            hasDrafted = false
            group.submit((), ticket: 0)
        }
        // On copies, because the closure calls other parts.
        var ticked = group
        let journal = local.journal
        let outputs = ticked.tick(at: nowMs, journal) { _ in combineDrafts() }
        group = ticked
        execute(outputs)
    }

    /// Combines the shards' drafts into one proposal. nil: the drafts for the current records are
    /// not ready yet.
    private func combineDrafts() -> Group.Decision? {
        guard rounds.hasRound(on: sequence) else {
            beginRound()
            return nil
        }
        guard let round = rounds.combine(bytesMax: Self.proposalBytesMax) else { return nil }
        var entries = round.entries
        if let map = moves.mapToPropose() { entries.append(Entry(map)) }
        // All later strong writes have greater stamps than the last entry.
        var stamps = HybridClock(
            origin: me, last: entries.reduce(local.file.committedStamp) { max($0, $1.stamp) })
        // A new hook begins with the millisecond after its round, whichever node appends next.
        let stampMs = entries.contains(where: \.isGuard) ? max(wallMs, round.timeMs + 1) : wallMs
        entries.append(Entry(endingProposalAt: stamps.next(at: stampMs), timeMs: round.timeMs))
        return .init(entries: entries, replies: [round])
    }

    private func beginRound() {
        // Without a majority, start no round. Clients can then get a definite error: nothing was
        // changed. And other members must be able to follow this node's stamps.
        guard let since = waitingSince, roster.hasMajority, clock.timeOfDay.isConfirmed,
            !clock.isFar,
            !regrouping.isPlanned, !local.file.isRegrouping, watch.fault != .forked,
            !rounds.awaitsDrafts
        else { return }
        let isTurn = turns.isTurnToAppend(of: me, since: since, at: nowMs)
        if !isTurn || since < sequence, claimedAt != sequence {
            claimedAt = sequence
            chain.sendToOthers(.awaitsTurn(since: since))
        }
        guard isTurn else { return }
        shards.flush()
        let number = host.makeNumber()
        // A renewal must not find a log that a node with a faster clock has let expire. But a time
        // that a majority has corrected since does not count.
        let agreedMs = local.journal.agreedTimeMs
        let timeMs = agreedMs - wallMs <= HybridClock.driftMaxMs ? max(wallMs, agreedMs) : wallMs
        rounds.begin(number, on: sequence, timeMs: timeMs)
        // Another node's proposal came first, while the shards drafted or while ours was in flight.
        if hasDrafted { counts.repeatedDrafts += 1 }
        hasDrafted = true
        exchange.sendToAllShards(
            .draft(
                number: number, after: local.file.committedStamp, atMs: timeMs,
                replicas: min(others.count + 1, EngineLink.replicasMax) / 2))
    }

    private func execute(_ outputs: [Group.Output]) {
        if sequence > recordedSequence {
            recordedSequence = sequence
            watch.recordProgress()
        }
        if local.journal.takeStrongWrites() {
            exchange.lastStrongWriteMs.store(UInt64(nowMs), ordering: .relaxed)
        }
        moves.adoptPendingMaps()
        for output in outputs {
            switch output {
            case .append(let proposal, let expected):
                lastTicket = engine.append(proposal, expecting: expected)
            case .read: read()
            case .requestCopy:
                if let origin = roster.living.randomElement() { incomingCopy.request(from: origin) }
            case .reply(_, let outcome):
                invariant(waitingSince != nil, "a strong round was answered twice")
                waitingSince = nil
                lastMessageMs = nowMs
                shards.flush()
                guard case .completed(let round) = outcome else {
                    exchange.sendToAllShards(.verdict(isCommitted: false))
                    continue
                }
                counts.recordAppend(of: round)
                exchange.committedStamp.store(
                    local.file.committedStamp.rawValue, ordering: .releasing)
                for shard in round.shards { exchange.send(.verdict(isCommitted: true), to: shard) }
            }
        }
    }

    func didAppend(_ id: Proposal.ID, _ result: Appended, ticket: UInt64, sentMs: Int64) {
        // An election leaves many attempts to time out. Each would repeat a later proposal.
        if case .unknown = result, ticket != lastTicket { return }
        if case .stored = result {
            watch.didFollowLog()
            turns.recordOwnAppend(tookMs: nowMs - sentMs)
        }
        execute(group.handleAppendResult(of: id, result, in: &local.journal))
    }

    // MARK: Elections

    /// When the append in flight was first sent, if an election could help it.
    private var appendPendingSinceMs: Int64? {
        group.pendingSinceMs.flatMap { engine.isConnected && roster.hasMajority ? $0 : nil }
    }

    var electionDueMs: Int64? { engine.elections.dueMs(appendPendingSinceMs: appendPendingSinceMs) }

    func expectLeaderChange() { group.expectEngineLeaderChange(at: nowMs) }

    private func pollElection() {
        let outputs = engine.elections.poll(at: nowMs, appendPendingSinceMs: appendPendingSinceMs) {
            // A node's heartbeats pass through its engine, so they show that the engine runs.
            let seen = roster.members(
                seenSince: $0 - 2 * settings.heartbeatMs - engine.queueDelayMs)
            return Set(seen.map { ElectionLink.id(ofEngine: $0.engineName) })
        }
        for output in outputs {
            switch output {
            case .expectLeader: expectLeaderChange()
            case .repeatAppend(let isLeaderNew): group.scheduleAppendRetry(evenIfLarge: isLeaderNew)
            case .requestVotes, .untested: break
            }
        }
    }

    // MARK: Following

    /// After a regrouping, the first proposal rests on the records of all members.
    private var acceptsProposals: Bool {
        local.replica?.isNew == false && !exchange.isMergeBacklogFull
            && !local.journal.next.isRegrouping
    }

    private var endSequence: UInt64 { group.endPosition(of: local.journal).sequence }

    func receive(_ message: StoredMessage) {
        guard acceptsProposals, let proposal = Proposal(packed: message.payload) else { return }
        lastMessageMs = nowMs
        watch.didFollowLog()
        turns.recordAppend(by: proposal.id.origin, sequence: message.sequence)
        execute(
            group.receive(
                proposal, sequence: message.sequence, after: message.previous, &local.journal))
    }

    func apply(_ copy: GroupCopy) { execute(group.applyCopy(copy, &local.journal)) }
    func markForked() { group.markForked() }
    func read() { engine.readProposals(after: endSequence) }

    func didRead(_ messages: [StoredMessage], isWhole: Bool) {
        let proposals = messages.compactMap { message in
            Proposal(packed: message.payload).map {
                (sequence: message.sequence, previous: message.previous, proposal: $0)
            }
        }
        guard acceptsProposals, let first = proposals.first else { return }
        lastReadMs = nowMs
        let before = endSequence
        if first.previous > before { local.recordStrongLogTrim(upTo: first.previous) }
        execute(group.receiveStoredProposals(proposals, &local.journal))
        if !isWhole, endSequence > before { read() }
    }

    func recordSync(upTo sequence: UInt64, of sender: Origin) { synced[sender] = sequence }

    /// Called once a second.
    func maintain() {
        // A read works without a majority.
        if acceptsProposals, nowMs - lastMessageMs > 2 * Self.idleMs { read() }
        chain.sendToOthers(.synced(sequence: local.journal.written.committed.sequence))
        trimIfLarge()
        // A node that is behind appends nothing, so no refusal would tell it that the log is too
        // short. And any server may answer a read, however far behind it is.
        guard watch.stalledMs >= Self.probeAfterMs else { return }
        engine.probeStrongLog(known: max(group.known, sequence))
    }

    private func trimIfLarge() {
        let own = local.journal.written.committed.sequence
        let living = roster.living
        let waitsForAll = local.journal.untrimmedBytes < Self.untrimmedBytesMax
        if waitsForAll, living.count < others.count,
            Trim.waitsForDeadMember(
                untrimmedBytes: local.journal.untrimmedBytes,
                dataBytes: exchange.backlog.appliedBytes.load(ordering: .relaxed))
        {
            return
        }
        guard local.journal.untrimmedBytes >= Self.trimEveryBytes,
            var first = Trim.firstToKeep(
                synced: [own] + living.map { synced[$0] ?? 0 }, members: others.count + 1,
                waitsForAll: waitsForAll)
        else { return }
        if let map = local.map {
            var synced = synced.filter { living.contains($0.key) }
            synced[me] = own
            first = min(first, map.firstSequenceToKeep(synced: synced, waitsForAll: waitsForAll))
        }
        guard local.journal.trimStrongLog(before: first) else { return }
        log.info("strong log trimmed", ("before", Int(first)))
        engine.trimStrongLog(before: first)
    }

    // MARK: Faults

    func receive(_ report: LogReport, from sender: Origin) {
        watch.receive(report, from: sender)
        execute(group.recordPosition(report.position, of: sender, &local.journal))
        updateMajority()
    }

    /// Call before a turn handles any message: the reports may have become old meanwhile.
    func updateMajority() {
        guard local.isMember else { return }
        // The survivors of a majority must still apply the last write that it has acknowledged.
        let reachesMajority = watch.hasReportsFromMajority || regrouping.isPlanned
        execute(group.update(reachesMajority: reachesMajority, &local.journal))
    }

    /// Begins a recovery if the data of NATS is damaged.
    func checkHealth(with monitor: EngineMonitor) {
        guard local.isMember else { return }
        var conditions = LogMonitor.Conditions(
            others: others, membershipNumber: local.membership.number)
        conditions.isForked = group.isForked
        conditions.isUnhealthy = monitor.isTooUnhealthyToRecover
        conditions.isEngineIncurable = monitor.needsRecovery
        // In a large cluster, the silent members may be most of those that have the streams.
        let mayLackReplicas = 2 * (others.count - watch.reports.count) > EngineLink.replicasMax
        // New streams would not help while shared engines are down.
        conditions.expectsProgress =
            engine.supervisor != nil && acceptsProposals && !incomingCopy.isActive
            && !mayLackReplicas
        if watch.beginsRecovery(under: conditions) { regrouping.planRecovery() }
    }
}

extension Entry {
    /// The last entry of a proposal is no record. Its time of day comes from a clock that a majority
    /// has confirmed. Its stamp may be seconds ahead of that.
    init(endingProposalAt stamp: Stamp, timeMs: Int64) {
        var packer = Packer()
        packer.put(timeMs)
        self.init(key: [], value: packer.bytes, stamp: stamp)
    }

    var proposalTimeMs: Int64? {
        var unpacker = Unpacker(value)
        let timeMs = unpacker.read(Int64.self)
        return unpacker.isValid ? timeMs : nil
    }
}
