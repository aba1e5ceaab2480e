import Machine
public import Cluster
import Engine
import Keyspace
import Safety
import Synchronization

/// The thread's state of the log in which all members agree on strong writes.
public struct StrongLog {
    /// The shards keep the requests. The group's only operation is a round, and its reply names
    /// the shards whose drafts are in the proposal.
    typealias Group = StrongGroup<Void, [Int]>

    /// One round of strong requests. Each shard runs its requests in a draft, on the records as of
    /// `sequence`.
    struct Round {
        var number: UInt64
        var sequence: UInt64
        /// The time of day at which the requests run.
        var timeMs: Int64
        var drafts: [(shard: Int, entries: [Entry])] = []
    }

    static let subject = "s.strong"
    /// Space for the largest value plus some small ones. This size fits in one engine message.
    public static let proposalBytesMax = Keyspace.clusterValueBytesMax + (1 << 20)

    var group = Group(0, epoch: 0)
    var turns = AppendOrder()
    var round: Round?
    /// The shards with requests that are not in a draft yet.
    var wanting: Set<Int> = []
    /// The sequence at which this node began to wait for its turn to append; nil: it is not
    /// waiting.
    var waitingSince: UInt64?
    var claimedAt: UInt64?
    /// The ticket of the last append.
    var ticket: UInt64 = 0
    var lastMessageMs: Int64 = 0
    /// When a read of the log last brought messages.
    var lastReadMs: Int64 = 0
    /// The last sequence that `LogWatch` knows to be applied.
    var recordedSequence: UInt64 = 0
    /// The log's stamp that the shards were last told, and when they may be told another.
    var announced = (stamp: Stamp(rawValue: 0), dueMs: Int64(0))
    /// Requests are refused, because the node reaches no majority or can't trust the log.
    var isRefusing = false
    /// The last sequence of the log that each member has on its disk.
    var synced: [Origin: UInt64] = [:]

    public static func bytes(of entries: [Entry]) -> Int {
        entries.reduce(0) { $0 + $1.value.count + 32 }
    }
}

/// Strong writes: the shards draft them, the engine's log orders them, and every node merges them
/// from there. See docs/internals/decisions/0029.
extension ClusterThread {
    /// An idle log gets an empty proposal this often. The proposal allows tombstones to be dropped,
    /// and shows a member whether it has missed the last message.
    private static let idleMs: Int64 = 1000
    fileprivate static let trimEveryBytes = 32 << 20
    /// Above this size, a live but lagging member no longer prevents trimming the log.
    private static let untrimmedBytesMax = 1 << 30

    func beginStrongLog() {
        strong = StrongLog(group: .init(journal.next.origin, epoch: journal.next.epoch))
        strong.wanting = Set(0..<exchange.shardCount)
        strong.recordedSequence = journal.sequence
    }

    // MARK: Proposing

    func pollStrongLog() {
        refuseStrongRequestsIfUnavailable()
        guard replica?.isNew == false, isConnected else { return }
        // The members wait for different times, so that usually one of them appends.
        let rank = journal.next.membership.members.firstIndex { $0.origin == journal.next.origin }
        let isIdle = nowMs - strong.lastMessageMs >= Self.idleMs + 200 * Int64(rank ?? 0)
        if strong.waitingSince == nil, isIdle || !strong.wanting.isEmpty || moves.wantsRound {
            strong.waitingSince = journal.sequence
            strong.group.submit((), ticket: 0)
        }
        var group = strong.group
        let outputs = group.tick(at: nowMs, journal) { _ in combineDrafts() }
        strong.group = group
        execute(strong: outputs)
    }

    /// Ends the requests at once, so that their clients can try another node.
    private func refuseStrongRequestsIfUnavailable() {
        let all = journal.next.membership.members
        let reachableCount = all.count {
            members.isAlive($0.origin, at: nowMs) || admissions.awaited[$0.origin] != nil
        }
        // A node that could not receive gives the members `--ttl` to send a message. `hasMajority`
        // doubts for longer, because going on without a member is dangerous, and a refusal is not.
        let hasWaited = nowMs >= min(doubtUntilMs, doubtSinceMs + settings.silenceMaxMs)
        let wasRefusing = strong.isRefusing
        let awaitsRecovery = logWatch.monitor.fault != nil && regroupPlan == nil
        strong.isRefusing = (2 * reachableCount <= all.count && hasWaited) || awaitsRecovery
        guard strong.isRefusing, !wasRefusing || !strong.wanting.isEmpty else { return }
        strong.wanting = []
        exchange.sendToAllShards(.noMajority)
    }

    /// Combines the shards' drafts into one proposal. nil: the drafts for the current records are
    /// not ready yet.
    private func combineDrafts() -> StrongLog.Group.Decision? {
        guard let round = strong.round, round.sequence == journal.sequence else {
            beginStrongRound()
            return nil
        }
        guard round.drafts.count == exchange.shardCount else { return nil }
        strong.round = nil
        var entries: [Entry] = []
        var shards: [Int] = []
        var freeBytes = StrongLog.proposalBytesMax
        for (shard, draft) in round.drafts.shuffled() {
            let bytes = StrongLog.bytes(of: draft)
            guard bytes <= freeBytes else {
                strong.wanting.insert(shard)
                continue
            }
            freeBytes -= bytes
            entries += draft
            shards.append(shard)
        }
        if let map = mapToPropose() { entries.append(Entry(map)) }
        // All later strong writes have greater stamps than the last entry.
        var clock = HybridClock(
            origin: journal.next.origin,
            last: entries.reduce(journal.next.committedStamp) { max($0, $1.stamp) })
        // A new hook begins with the millisecond after its round, whichever node appends next.
        let stampMs = entries.contains(where: \.isGuard) ? max(wallMs, round.timeMs + 1) : wallMs
        entries.append(Entry(endingProposalAt: clock.next(at: stampMs), timeMs: round.timeMs))
        return .init(entries: entries, replies: [shards])
    }

    private func beginStrongRound() {
        // Without a majority, start no round. Clients can then get a definite error: nothing was
        // changed.
        guard let since = strong.waitingSince, hasMajority, hasTrustedClock,
            regroupPlan == nil, !journal.next.isRegrouping, logWatch.monitor.fault != .forked,
            strong.round.map({ $0.drafts.count == exchange.shardCount }) ?? true
        else { return }
        let isTurn = strong.turns.isTurnToAppend(of: journal.next.origin, since: since, at: nowMs)
        if !isTurn || since < journal.sequence, strong.claimedAt != journal.sequence {
            strong.claimedAt = journal.sequence
            for origin in others { send(.awaitsTurn(since: since), to: origin) }
        }
        guard isTurn else { return }
        flushToShards()
        lastTicket += 1
        // A renewal must not find a log that a node with a faster clock has let expire. But a time
        // that a majority has corrected since does not count.
        let isAgreedTimeNear = journal.agreedTimeMs - wallMs <= HybridClock.driftMaxMs
        let timeMs = isAgreedTimeNear ? max(wallMs, journal.agreedTimeMs) : wallMs
        strong.round = StrongLog.Round(
            number: lastTicket, sequence: journal.sequence, timeMs: timeMs)
        exchange.sendToAllShards(
            .draft(
                number: lastTicket, after: journal.next.committedStamp, atMs: timeMs,
                replicas: min(others.count + 1, EngineLink.replicasMax) / 2))
    }

    func receiveDraft(round number: UInt64, entries: [Entry], from shard: Int) {
        guard strong.round?.number == number else { return }
        strong.wanting.remove(shard)
        strong.round?.drafts.append((shard, entries))
    }

    func execute(strong outputs: [StrongLog.Group.Output]) {
        if journal.sequence > strong.recordedSequence {
            strong.recordedSequence = journal.sequence
            recordStrongProgress()
        }
        if journal.hasStrongWrites {
            journal.hasStrongWrites = false
            exchange.lastStrongWriteMs.store(UInt64(nowMs), ordering: .relaxed)
        }
        adoptPendingMaps()
        for output in outputs {
            switch output {
            case .append(let proposal, let expected):
                strong.ticket = makeTicket(for: .strong(proposal.id, sentMs: nowMs))
                link?.append(
                    StrongLog.subject, proposal.packed, expecting: expected, ticket: strong.ticket)
            case .read: readStrongLog()
            case .requestCopy: if let origin = living.randomElement() { requestCopy(from: origin) }
            case .reply(_, let outcome):
                invariant(strong.waitingSince != nil, "a strong round was answered twice")
                strong.waitingSince = nil
                strong.lastMessageMs = nowMs
                flushToShards()
                guard case .completed(let shards) = outcome else {
                    exchange.sendToAllShards(.verdict(isCommitted: false))
                    continue
                }
                exchange.committedStamp.store(
                    journal.next.committedStamp.rawValue, ordering: .releasing)
                for shard in shards { exchange.send(.verdict(isCommitted: true), to: shard) }
            }
        }
    }

    func handleStrongAppendResult(of id: Proposal.ID, _ result: Appended, tookMs: Int64) {
        if case .stored = result {
            logWatch.hasFollowed = true
            strong.turns.recordOwnAppend(tookMs: tookMs)
        }
        execute(strong: strong.group.handleAppendResult(of: id, result, in: &journal))
    }

    // MARK: Following

    /// After a regrouping, the first proposal rests on the records of all members.
    var acceptsProposals: Bool {
        replica?.isNew == false && !isMergeBacklogFull && !journal.next.isRegrouping
    }

    func receiveProposal(_ message: StoredMessage) {
        guard acceptsProposals, let proposal = Proposal(packed: message.payload) else { return }
        strong.lastMessageMs = nowMs
        logWatch.hasFollowed = true
        strong.turns.recordAppend(by: proposal.id.origin, sequence: message.sequence)
        execute(
            strong: strong.group.receive(
                proposal, sequence: message.sequence, after: message.previous, &journal)
        )
    }

    /// Whether this node has come as far in the log as these members.
    func hasAppliedStrongLog(upTo sequences: [Origin: UInt64]) -> Bool {
        sequences.values.allSatisfy { $0 <= journal.sequence }
    }

    func readStrongLog() {
        // Keep only one read in flight. Under load, every live message would start another.
        guard
            !engineRequests.values.contains(where: {
                if case .proposals = $0 { true } else { false }
            })
        else { return }
        let end = strong.group.endPosition(of: journal).sequence
        link?.requestMessages(StrongLog.subject, after: end, ticket: makeTicket(for: .proposals))
    }

    func didReadProposals(_ messages: [StoredMessage], isWhole: Bool) {
        let proposals = messages.compactMap { message in
            Proposal(packed: message.payload).map {
                (sequence: message.sequence, previous: message.previous, proposal: $0)
            }
        }
        guard acceptsProposals, !proposals.isEmpty else { return }
        strong.lastReadMs = nowMs
        let before = strong.group.endPosition(of: journal).sequence
        if proposals[0].previous > before {
            ownReplica.recordStrongLogTrim(upTo: proposals[0].previous)
        }
        execute(strong: strong.group.receiveStoredProposals(proposals, &journal))
        if !isWhole, strong.group.endPosition(of: journal).sequence > before { readStrongLog() }
    }

    /// Called once a second. Reads the log if no message has arrived lately, which works without a
    /// majority. Trims the log if it has grown large.
    func maintainStrongLog() {
        if acceptsProposals, nowMs - strong.lastMessageMs > 2 * Self.idleMs { readStrongLog() }
        let own = journal.written.committed.sequence
        for origin in others { send(.synced(sequence: own), to: origin) }
        let waitsForAll = journal.untrimmedBytes < Self.untrimmedBytesMax
        guard journal.untrimmedBytes >= Self.trimEveryBytes,
            var sequence = Trim.firstToKeep(
                synced: [own] + living.map { strong.synced[$0] ?? 0 }, members: others.count + 1,
                waitsForAll: waitsForAll)
        else { return }
        if let map = replica?.map {
            var synced = strong.synced.filter { living.contains($0.key) }
            synced[journal.next.origin] = own
            sequence = min(
                sequence, map.firstSequenceToKeep(synced: synced, waitsForAll: waitsForAll))
        }
        guard sequence >= journal.trimmableSequence else { return }
        journal.untrimmedBytes = 0
        log.info("strong log trimmed", ("before", Int(sequence)))
        link?.trim(StrongLog.subject, before: sequence, ticket: makeTicket(for: .trim))
    }
}

extension ReplicaJournal: GroupRecords {
    var position: LogPosition { next.committed }

    mutating func apply(_ proposal: Proposal, at position: LogPosition) {
        for entry in proposal.entries.dropLast() {
            if let map = entry.map { maps.append(map) } else { merge(committed: entry) }
        }
        if untrimmedBytes < ClusterThread.trimEveryBytes { trimmableSequence = position.sequence }
        // The engine stores a subject and headers with each message.
        untrimmedBytes += StrongLog.bytes(of: proposal.entries) + 200
        advance(to: position, stamp: proposal.entries.last?.stamp)
        if let timeMs = proposal.entries.last?.proposalTimeMs { agreedTimeMs = timeMs }
        let guardCount = proposal.entries.count(where: \.isGuard)
        if guardCount > 0 { guardStamp = next.committedStamp }
        if proposal.entries.count > guardCount + 1 { hasStrongWrites = true }
    }

    /// Takes only the log's position and stamp from the copy. The records came with the full copy
    /// of all tables.
    mutating func replace(with copy: GroupCopy) {
        advance(to: copy.position, stamp: copy.entries.last?.stamp)
        guardStamp = next.committedStamp
    }

    private mutating func advance(to position: LogPosition, stamp: Stamp?) {
        invariant(position.sequence > sequence, "the strong log was applied twice")
        next.committed = position
        next.committedStamp = max(next.committedStamp, stamp ?? next.committedStamp)
    }
}

extension Entry {
    /// The last entry of a proposal is no record. Its time of day comes from a clock that a majority
    /// has confirmed. Its stamp may be seconds ahead of that.
    fileprivate init(endingProposalAt stamp: Stamp, timeMs: Int64) {
        var packer = Packer()
        packer.put(timeMs)
        self.init(key: [], value: packer.bytes, stamp: stamp)
    }

    fileprivate var proposalTimeMs: Int64? {
        var unpacker = Unpacker(value)
        let timeMs = unpacker.read(Int64.self)
        return unpacker.isValid ? timeMs : nil
    }
}
