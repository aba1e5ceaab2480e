public import Cluster
import Engine
import Keyspace
import Machine
import Synchronization

/// A client that waits until other members have applied this node's changes.
public struct ReceiptWait: Sendable {
    var shard: Int
    public var number: UInt64
    /// How many members must acknowledge; nil: all live members.
    var count: Int?
    /// Only the replicas of these groups count, and the group with the fewest decides.
    var groups: GroupSet
    var timeoutMs: Int64

    public init(shard: Int, number: UInt64, count: Int?, groups: GroupSet, timeoutMs: Int64) {
        self.shard = shard
        self.number = number
        self.count = count
        self.groups = groups
        self.timeoutMs = timeoutMs
    }
}

/// The cluster thread's part in moving the lease (see `WriteLease`) and in collecting
/// acknowledgements. It exchanges messages with other members and sets barriers for the shards.
extension ClusterThread {
    /// How long a node that has received no messages assumes that all members are alive.
    static let doubtMs: Int64 = 10_000
    private static let relayWaitMs: Int64 = 5000
    private static let checkEveryMs: Int64 = 100

    // MARK: Who is alive

    /// Assumes for a while that silent members are alive, because this node could not receive.
    func beginLivenessGracePeriod() {
        doubtSinceMs = nowMs
        doubtUntilMs = nowMs + Self.doubtMs
        awaitsContact = true
        exchange.leaseUntilMs.store(0, ordering: .releasing)
        lease.markInDoubt(at: nowMs)
        groupLeases.markInDoubt(at: nowMs)
        updateLeaseDeadlines(of: .all)
    }

    func markAlive(_ origin: Origin) {
        members.markAlive(origin, at: nowMs)
        if !alive.contains(origin), members.isAlive(origin, at: nowMs) { recordReturn(of: origin) }
        doubtUntilMs = min(doubtUntilMs, nowMs + 2 * settings.silenceMaxMs)
        guard awaitsContact else { return }
        awaitsContact = false
        // Until now no member could answer, and this node could not see which changes it lacks.
        // So its request for the lease starts again, with the whole timeout.
        lease.markInDoubt(at: nowMs)
        groupLeases.markInDoubt(at: nowMs)
    }

    var others: [Origin] { journal.next.membership.origins.filter { $0 != journal.next.origin } }

    var living: Set<Origin> {
        Set(others.filter { nowMs < doubtUntilMs || members.isAlive($0, at: nowMs) })
    }

    var hasMajority: Bool { 2 * (living.count + 1) > others.count + 1 }

    /// Whether the lease needs a majority. With two members it would stop when either one does.
    var needsMajority: Bool { others.count >= 2 && !acceptsMinorityWrites }

    private var healthy: Set<Origin> { living.filter { health.others[$0]?.isUnhealthy != true } }

    /// The members that are worth waiting for.
    var responsive: Set<Origin> { healthy.subtracting(lease.skipped.keys) }

    /// Whether this node has acknowledged writes that its chain may lack. After a restart, only a
    /// majority lets it add them. A minority must keep working, so it does not wait for that.
    var hasUnchainedWrites: Bool {
        hasDroppedUnstored || isSavingEpoch || (replica?.isRepeating == true && hasMajority)
    }

    /// The shards may act as the write leader for this long after the thread's last turn. The lease
    /// stops a process that was frozen from continuing as the write leader.
    private var leaseMs: UInt64 { UInt64(max(250, settings.silenceMaxMs / 2)) }

    /// Called at the beginning of a turn.
    func detectStall() {
        let before = turnMs
        turnMs = UInt64(nowMs)
        guard turnMs >= before + leaseMs else { return }
        beginLivenessGracePeriod()
        if Int64(turnMs - before) + settings.heartbeatMs > settings.silenceMaxMs {
            markFallenBehind()
        }
    }

    private func updateLeaseDeadline() {
        guard lease.isHere else { return }
        exchange.leaseUntilMs.store(
            shardLeaseDeadlineMs(leaseEndMs: lease.leaseEndMs), ordering: .releasing)
    }

    func shardLeaseDeadlineMs(leaseEndMs: Int64) -> UInt64 {
        min(turnMs + leaseMs, UInt64(max(0, leaseEndMs)))
    }

    // MARK: Messages

    func send(_ message: PeerMessage, to origin: Origin) {
        if message.namesOwnMark { execute(replica?.sendUnsentChanges(to: origin) ?? []) }
        link?.publish("h.\(origin)", message.packed(from: journal.next.origin))
    }

    /// The stamps of a node with a wrong clock would become those of the next write leader.
    func isFarInFuture(_ message: PeerMessage) -> Bool {
        switch message {
        case .requestLease(let request), .renew(let request): isFarInFuture(ms: request.stampMs)
        default: false
        }
    }

    func receivePeerMessage(_ payload: [UInt8]) {
        guard let (sender, message) = PeerMessage.unpack(payload),
            journal.next.membership[sender] != nil
        else { return }
        markAlive(sender)
        if isFarInFuture(message) { return }
        if let reply = lease.receive(message, from: sender, at: nowMs) { send(reply, to: sender) }
        switch message {
        case .requestLease, .grant, .renew, .renewed: break
        case .groups(let map, let messages): receive(messages, under: map, from: sender)
        case .requestRelay: relaySilentMembersChanges()
        case .serving(let report, let senderCounts):
            receive(report, counts: senderCounts, from: sender)
        case .health(let reported, let clocks, let ballot):
            readiness.ballots[sender] = ballot
            clock.record(clocks, of: sender, at: nowMs)
            self.recordHealth(reported, of: sender)
        case .check(let wanted):
            guard let mark = replica?.marks(of: nil)[sender], mark >= wanted else { return }
            awaitShardBarrier(.merged) {
                $0.send($0.lease.makeReceipt(upTo: mark, for: sender, at: $0.nowMs), to: sender)
            }
        case .receipt(let mark, _): receipts[sender] = max(mark, receipts[sender] ?? mark)
        case .farewell:
            members.add(sender, at: nil)
            groupLeases.receiveFarewell(from: sender, at: nowMs)
            strong.group.expectEngineLeaderChange(at: nowMs)
        case .resend(let mark): execute(replica?.resendChanges(after: mark, to: sender) ?? [])
        case .awaitsTurn(let since):
            strong.turns.recordWait(by: sender, since: since, at: nowMs, delayMs: queueDelayMs)
        case .synced(let sequence): strong.synced[sender] = sequence
        case .strongLog(let report): receive(report, from: sender)
        case .regroup(let membership, let id): planRegrouping(as: membership, clusterID: id)
        case .requestEnd(let id, isPrompt: false): sendChainEndAfterBarrier(id: id, to: sender)
        case .requestEnd(let id, isPrompt: true): sendChainEndPromptly(id: id, to: sender)
        case .end(let id, let mark) where id == readiness.round?.id:
            readiness.round?.ends[sender] = mark
        case .end(let id, let mark): queries[id]?.marks[sender] = mark
        case .applied(let id, let sequence) where id == readiness.round?.id:
            readiness.round?.sequences[sender] = sequence
        case .applied(let id, let sequence):
            // The end that belongs to this sequence follows.
            queries[id]?.marks[sender] = nil
            queries[id]?.sequences[sender] = sequence
        case .requestSubscribers(let id, let table, let key):
            exchange.sendToAllShards(
                .countSubscribers(table: table, key: key, id: id, caller: sender))
        case .subscribers(let id, let count): queries[id]?.counts[sender] = Int(count)
        case .requestClients(let id, let question):
            exchange.send(.adminQuery(question, id: id, caller: sender), to: 0)
        case .requestProblems(let id): replyWithProblems(id: id, to: sender)
        case .problems(let rows): sharedProblems.others[sender] = rows
        case .connections(let id, let rows):
            // A repeated request finds the connection closed, so the first reply counts.
            if queries[id]?.connections[sender] == nil { queries[id]?.connections[sender] = rows }
        case .mapStatus(let zone, let report):
            recordMapStatus(of: sender, zone: zone, report: report)
        case .requestVersions(let id, let versions, let map):
            guard !isClosed, !isMergeBacklogFull, replica?.mayConfirmSplices(underMap: map) == true
            else {
                return
            }
            awaitShardBarrier(.stored(versions)) { $0.send(.hasVersions(id: id), to: sender) }
        case .hasVersions(let id): queries[id]?.counts[sender] = 1
        }
    }

    // MARK: Barriers

    /// Calls `next` once every shard has passed the barrier.
    func awaitShardBarrier(_ barrier: Barrier, then next: @escaping (ClusterThread) -> Void) {
        flushToShards()
        lastTicket += 1
        barriers[lastTicket] = (exchange.shardCount, next)
        exchange.sendToAllShards(.barrier(barrier, number: lastTicket))
    }

    func shardDidPassBarrier(_ number: UInt64) {
        barriers[number]?.left -= 1
        guard barriers[number]?.left == 0 else { return }
        barriers.removeValue(forKey: number)?.next(self)
    }

    // MARK: The lease

    func advanceLease() {
        let ownBlock: WriteBlock? =
            membershipBlock ?? (clock.isFar ? .clock : health.cannotWrite ? .diskFull : nil)
        if let replica {
            let conditions = leaseConditions(of: replica, isSick: ownBlock != nil)
            advanceGroupLeases(cluster: conditions, replica: replica)
            for output in lease.tick(
                at: nowMs, conditions: commonLeaseConditions(from: conditions, replica: replica))
            {
                execute(output)
            }
            updateLeaseDeadline()
        }
        let block = ownBlock ?? lease.block
        guard block != health.block else { return }
        health.block = block
        exchange.sendToAllShards(.block(block))
        viewDueMs = 0
    }

    private func commonLeaseConditions(from cluster: WriteLease.Conditions, replica: Replica)
        -> WriteLease.Conditions
    {
        guard replica.map != nil else { return cluster }
        var conditions = cluster
        conditions.grantMarks = groupLeases.received.marksForGrant(
            of: nil, me: replica.origin, marks: cluster.marks, horizon: replica.horizon)
        return conditions
    }

    private func leaseConditions(of replica: Replica, isSick isUnhealthy: Bool)
        -> WriteLease.Conditions
    {
        let healthy = healthy
        var conditions = WriteLease.Conditions(
            living: healthy, marks: replica.marks(of: nil),
            isCaughtUp: replica.isCaughtUp(with: healthy))
        conditions.hasUnchainedWrites = hasUnchainedWrites
        conditions.isUnhealthy = isUnhealthy
        conditions.stampMs = stampMs
        guard needsMajority else { return conditions }
        conditions.needsMajority = true
        conditions.isCaughtUp = conditions.isCaughtUp && unread.isEmpty
        // A relay brings back the writes that this node confirmed, and their origin lost in a crash.
        // A long one follows a long absence, during which a write leader has fetched them.
        relayingSinceMs = replica.isRelaying ? relayingSinceMs ?? nowMs : nil
        if nowMs - (relayingSinceMs ?? .min / 2) < Self.relayWaitMs {
            conditions.hasUnchainedWrites = true
        }
        conditions.membersWithLostChanges = replica.membersWithLostChanges
        return conditions
    }

    private func execute(_ output: WriteLease.Output) {
        switch output {
        case .send(let message, let origin): send(message, to: origin)
        case .acquire(let hasMajority, let afterMs):
            unread = []
            let stamp = floorStamp(afterMs: afterMs)
            awaitShardBarrier(.merged) { $0.activateLease(hasMajority: hasMajority, after: stamp) }
        case .release: if cut?.deferCommonLeaseRelease() != true { releaseLease() }
        case .fetch(let origin):
            if replica?.map == nil {
                requestCopy(from: origin)
            } else {
                send(.requestRelay, to: origin)
            }
        case .overtaken: exchange.sendToAllShards(.overtaken(nil))
        case .skipped(let origin): warnOfSkippedMember(origin)
        }
    }

    func releaseLease() {
        awaitShardBarrier(.closed(nil)) { $0.awaitShardBarrier(.drained) { $0.lease.didRelease() } }
    }

    /// The stamp after which a new write leader writes.
    func floorStamp(afterMs: Int64) -> Stamp {
        Stamp(milliseconds: isFarInFuture(ms: afterMs) ? 0 : afterMs, counter: 0, origin: 0)
    }

    func warnOfSkippedMember(_ origin: Origin) {
        log.warn(
            "member passed over", ("addr", journal.next.membership[origin]?.address ?? ""),
            (
                "hint",
                "it does not hand over its changes: those that WAIT did not confirm may be lost"
            ))
    }

    private func activateLease(hasMajority: Bool, after stamp: Stamp) {
        guard lease.didAcquire() else { return }
        arrivalCount += 1
        replica?.advanceClock(to: stamp)
        updateLeaseDeadline()
        exchange.sendToAllShards(.lease(hasMajority: hasMajority, after: stamp))
    }

    // MARK: Receipts

    func begin(_ wait: ReceiptWait) {
        let endMs = nowMs + wait.timeoutMs
        awaitShardBarrier(.sent) { thread in
            thread.receiptWaits.append((wait, nil, endMs))
            thread.checkDueMs = 0
        }
    }

    func pollReceipts() {
        guard !receiptWaits.isEmpty else { return }
        let others = others
        let living = responsive
        // For each member and lease, the lowest mark that a client waits for.
        var wanted: [Origin: [Int?: Mark]] = [:]
        for index in receiptWaits.indices where !hasUnchainedWrites {
            receiptWaits[index].mark = receiptWaits[index].mark ?? replica?.end
        }
        receiptWaits = receiptWaits.filter { wait, mark, endMs in
            let mark = mark ?? Mark(.max, .max)
            var fewest: Receipts?
            var isEnough = true
            for group in wait.groups.isEmpty ? [nil] : wait.groups.map(Optional.some) {
                let (all, missing) =
                    group.map { groupLeases.replicaConfirmations(of: $0, upTo: mark) }
                    ?? (others, others.filter { receipts[$0] ?? Mark(0, 0) < mark })
                let count = all.count - missing.count
                if count < fewest?.count ?? .max {
                    fewest = Receipts(count: count, others: all.count)
                }
                if wait.count.map({ count >= min($0, all.count) })
                    ?? living.isDisjoint(with: missing)
                {
                    continue
                }
                isEnough = false
                for origin in missing {
                    wanted[origin, default: [:]][group] = min(mark, wanted[origin]?[group] ?? mark)
                }
            }
            guard isEnough || nowMs >= endMs, let fewest else { return true }
            exchange.send(.receipts(number: wait.number, fewest), to: wait.shard)
            return false
        }
        guard nowMs >= checkDueMs else { return }
        checkDueMs = nowMs + Self.checkEveryMs
        for (origin, marks) in wanted {
            if let mark = marks[nil] { send(.check(mark), to: origin) }
            let messages = marks.compactMap { group, mark in
                group.map { GroupMessage($0, .check(mark)) }
            }
            if !messages.isEmpty { send(.groups(map: groupLeases.mapNumber, messages), to: origin) }
        }
    }
}
