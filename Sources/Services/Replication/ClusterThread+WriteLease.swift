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
/// acknowledgements. It exchanges notes with other members and sets barriers for the shards.
extension ClusterThread {
    /// How long a node that has received no messages assumes that all members are alive.
    static let doubtMs: Int64 = 10_000
    private static let relayWaitMs: Int64 = 5000
    private static let checkEveryMs: Int64 = 100

    // MARK: Who is alive

    /// Assumes for a while that silent members are alive, because this node could not receive.
    func beginDoubt() {
        doubtSinceMs = nowMs
        doubtUntilMs = nowMs + Self.doubtMs
        awaitsContact = true
        exchange.leaseUntilMs.store(0, ordering: .releasing)
        lease.doubt(at: nowMs)
        groupLeases.doubt(at: nowMs)
        lendLeases(of: .all)
    }

    func noteAlive(_ origin: Origin) {
        members.noteAlive(origin, at: nowMs)
        if !alive.contains(origin), members.isAlive(origin, at: nowMs) { noteReturn(of: origin) }
        doubtUntilMs = min(doubtUntilMs, nowMs + 2 * settings.silenceMaxMs)
        guard awaitsContact else { return }
        awaitsContact = false
        // The wait for a member's report of its clocks has an end.
        health.clockCheckedMs = min(health.clockCheckedMs, nowMs + settings.silenceMaxMs)
        // Until now no member could answer, and this node could not see which changes it lacks.
        // So its request for the lease starts again, with the whole timeout.
        lease.doubt(at: nowMs)
        groupLeases.doubt(at: nowMs)
    }

    var others: [Origin] { journal.next.membership.origins.filter { $0 != journal.next.origin } }

    var living: Set<Origin> {
        Set(others.filter { nowMs < doubtUntilMs || members.isAlive($0, at: nowMs) })
    }

    var hasMajority: Bool { 2 * (living.count + 1) > others.count + 1 }

    /// Whether the lease needs a majority. With two members it would stop when either one does.
    var needsMajority: Bool { others.count >= 2 && !takesMinorityWrites }

    private var healthy: Set<Origin> { living.filter { health.others[$0]?.isSick != true } }

    /// The members that are worth waiting for.
    var responsive: Set<Origin> { healthy.subtracting(lease.passedOver.keys) }

    /// Whether this node has acknowledged writes that its chain may lack. After a restart, only a
    /// majority lets it add them. A minority must keep working, so it does not wait for that.
    var hasUnchainedWrites: Bool {
        hasDroppedUnstored || isSavingEpoch || (replica?.isRepeating == true && hasMajority)
    }

    /// The shards may act as the write leader for this long after the thread's last turn. The lease
    /// stops a process that was frozen from continuing as the write leader.
    private var leaseMs: UInt64 { UInt64(max(250, settings.silenceMaxMs / 2)) }

    /// Called at the beginning of a turn.
    func noticeStall() {
        let before = turnMs
        turnMs = UInt64(nowMs)
        guard turnMs >= before + leaseMs else { return }
        beginDoubt()
        if Int64(turnMs - before) + settings.heartbeatMs > settings.silenceMaxMs { fallBehind() }
    }

    private func lendLease() {
        guard lease.isHere else { return }
        exchange.leaseUntilMs.store(lentUntilMs(lease.leaseEndMs), ordering: .releasing)
    }

    func lentUntilMs(_ leaseEndMs: Int64) -> UInt64 {
        min(turnMs + leaseMs, UInt64(max(0, leaseEndMs)))
    }

    // MARK: Notes

    func send(_ note: PeerMessage, to origin: Origin) {
        if note.namesOwnMark { carryOut(replica?.catchUp(origin) ?? []) }
        link?.publish("h.\(origin)", note.packed(from: journal.next.origin))
    }

    /// The stamps of a node with a wrong clock would become those of the next write leader.
    func comesFromFuture(_ note: PeerMessage) -> Bool {
        switch note {
        case .ask(let ask), .renew(let ask): isFarAhead(ms: ask.stampMs)
        default: false
        }
    }

    func receiveMessage(_ payload: [UInt8]) {
        guard let (sender, note) = PeerMessage.unpack(payload),
            journal.next.membership[sender] != nil
        else { return }
        noteAlive(sender)
        if comesFromFuture(note) { return }
        if let answer = lease.receive(note, from: sender, at: nowMs) { send(answer, to: sender) }
        switch note {
        case .ask, .grant, .renew, .renewed: break
        case .groups(let map, let notes): receive(notes, under: map, from: sender)
        case .askRelay: relayForLease()
        case .serving(let report, let tallies): receive(report, tallies, from: sender)
        case .health(let reported, let clocks, let ballot):
            fitness.ballots[sender] = ballot
            clock.note(clocks, of: sender, at: nowMs)
            health.clockCheckedMs = min(health.clockCheckedMs, nowMs + 1)
            self.note(reported, of: sender)
        case .check(let wanted):
            guard let mark = replica?.marks(of: nil)[sender], mark >= wanted else { return }
            setBarrier(.merged) {
                $0.send($0.lease.receipt(mark, for: sender, at: $0.nowMs), to: sender)
            }
        case .receipt(let mark, _): receipts[sender] = max(mark, receipts[sender] ?? mark)
        case .farewell:
            members.add(sender, at: nil)
            groupLeases.farewell(of: sender, at: nowMs)
            strong.group.expectHandover(at: nowMs)
        case .resend(let mark): carryOut(replica?.resend(after: mark, to: sender) ?? [])
        case .awaitsTurn(let since):
            strong.turns.waits(sender, since: since, at: nowMs, delayMs: queueDelayMs)
        case .synced(let sequence): strong.synced[sender] = sequence
        case .strongLog(let report): receive(report, from: sender)
        case .regroup(let membership, let id): regroup(as: membership, clusterID: id)
        case .askEnd(let id, isPrompt: false): sendEnd(id, to: sender)
        case .askLogRules(let id, let digest):
            if exchange.allShardsHave(logRules: digest) { sendEnd(id, to: sender) }
        case .askEnd(let id, isPrompt: true): sendEndPromptly(id, to: sender)
        case .end(let id, let mark) where id == fitness.round?.id:
            fitness.round?.ends[sender] = mark
        case .end(let id, let mark): queries[id]?.marks[sender] = mark
        case .agreed(let id, let sequence) where id == fitness.round?.id:
            fitness.round?.sequences[sender] = sequence
        case .agreed(let id, let sequence): queries[id]?.sequences[sender] = sequence
        case .askSubscribers(let id, let table, let key):
            exchange.sendAll(.countSubscribers(table: table, key: key, id: id, caller: sender))
        case .subscribers(let id, let count): queries[id]?.counts[sender] = Int(count)
        case .askAboutClients(let id, let question):
            exchange.send(.answerAdmin(question, id: id, caller: sender), to: 0)
        case .askProblems(let id): sendProblems(id, to: sender)
        case .problems(let rows): sharedProblems.others[sender] = rows
        case .connections(let id, let rows):
            // A repeated question finds the connection closed, so the first answer counts.
            if queries[id]?.connections[sender] == nil { queries[id]?.connections[sender] = rows }
        case .standing(let zone, let report): noteStanding(of: sender, zone: zone, report)
        case .askVersions(let id, let versions, let map):
            guard !isClosed, !isCrowded, replica?.confirmsSplices(underMap: map) == true else {
                return
            }
            setBarrier(.stored(versions)) { $0.send(.hasVersions(id: id), to: sender) }
        case .hasVersions(let id): queries[id]?.counts[sender] = 1
        }
    }

    // MARK: Barriers

    /// Calls `next` once every shard has passed the barrier.
    func setBarrier(_ barrier: Barrier, then next: @escaping (ClusterThread) -> Void) {
        flush()
        lastTicket += 1
        barriers[lastTicket] = (exchange.shardCount, next)
        exchange.sendAll(.barrier(barrier, number: lastTicket))
    }

    func passed(_ number: UInt64) {
        barriers[number]?.left -= 1
        guard barriers[number]?.left == 0 else { return }
        barriers.removeValue(forKey: number)?.next(self)
    }

    // MARK: The lease

    func advanceLease() {
        let trouble: WriteBlock? =
            standing ?? (clock.isFar ? .clock : health.cannotWrite ? .diskFull : nil)
        if let replica {
            let outlook = outlook(replica, isSick: trouble != nil)
            advanceGroupLeases(outlook, replica)
            for output in lease.tick(at: nowMs, commonOutlook(outlook, replica)) {
                carryOut(output)
            }
            lendLease()
        }
        let block = trouble ?? lease.block
        guard block != health.block else { return }
        health.block = block
        exchange.sendAll(.block(block))
        viewDueMs = 0
    }

    private func commonOutlook(_ cluster: WriteLease.Outlook, _ replica: Replica)
        -> WriteLease.Outlook
    {
        guard replica.map != nil else { return cluster }
        var outlook = cluster
        outlook.named = groupLeases.taken.named(
            for: nil, replica.origin, cluster.marks, horizon: replica.horizon)
        return outlook
    }

    private func outlook(_ replica: Replica, isSick: Bool) -> WriteLease.Outlook {
        let healthy = healthy
        var outlook = WriteLease.Outlook(
            living: healthy, marks: replica.marks(of: nil),
            isCaughtUp: replica.isCaughtUp(with: healthy))
        outlook.hasUnchainedWrites = hasUnchainedWrites
        outlook.isSick = isSick
        outlook.stampMs = stampMs
        guard needsMajority else { return outlook }
        outlook.needsMajority = true
        outlook.isCaughtUp = outlook.isCaughtUp && unread.isEmpty
        // A relay brings back the writes that this node confirmed, and their origin lost in a crash.
        // A long one follows a long absence, during which a write leader has fetched them.
        relayingSinceMs = replica.isRelaying ? relayingSinceMs ?? nowMs : nil
        if nowMs - (relayingSinceMs ?? .min / 2) < Self.relayWaitMs {
            outlook.hasUnchainedWrites = true
        }
        outlook.owing = replica.owing
        return outlook
    }

    private func carryOut(_ output: WriteLease.Output) {
        switch output {
        case .send(let note, let origin): send(note, to: origin)
        case .arrive(let hasMajority, let afterMs):
            unread = []
            let stamp = floor(afterMs: afterMs)
            setBarrier(.merged) { $0.openLease(hasMajority: hasMajority, after: stamp) }
        case .leave: if cut?.keepCommonLease() != true { giveUpLease() }
        case .fetch(let origin):
            if replica?.map == nil { askCopy(of: origin) } else { send(.askRelay, to: origin) }
        case .overtaken: exchange.sendAll(.overtaken(nil))
        case .passedOver(let origin): warnOfPassing(origin)
        }
    }

    func giveUpLease() {
        setBarrier(.closed(nil)) { $0.setBarrier(.drained) { $0.lease.left() } }
    }

    /// The stamp after which a new write leader writes.
    func floor(afterMs: Int64) -> Stamp {
        Stamp(milliseconds: isFarAhead(ms: afterMs) ? 0 : afterMs, counter: 0, origin: 0)
    }

    func warnOfPassing(_ origin: Origin) {
        log.warn(
            "member passed over", ("addr", journal.next.membership[origin]?.address ?? ""),
            (
                "hint",
                "it does not hand over its changes: those that WAIT did not confirm may be lost"
            ))
    }

    private func openLease(hasMajority: Bool, after stamp: Stamp) {
        guard lease.arrived() else { return }
        arrivalCount += 1
        replica?.observe(stamp)
        lendLease()
        exchange.sendAll(.lease(hasMajority: hasMajority, after: stamp))
    }

    // MARK: Receipts

    func begin(_ wait: ReceiptWait) {
        let endMs = nowMs + wait.timeoutMs
        setBarrier(.sent) { thread in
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
        for place in receiptWaits.indices where !hasUnchainedWrites {
            receiptWaits[place].mark = receiptWaits[place].mark ?? replica?.end
        }
        receiptWaits = receiptWaits.filter { wait, mark, endMs in
            let mark = mark ?? Mark(.max, .max)
            var fewest: Receipts?
            var isEnough = true
            for group in wait.groups.isEmpty ? [nil] : wait.groups.map(Optional.some) {
                let (all, missing) =
                    group.map { groupLeases.replicas(of: $0, upTo: mark) }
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
            let notes = marks.compactMap { group, mark in group.map { GroupNote($0, .check(mark)) }
            }
            if !notes.isEmpty { send(.groups(map: groupLeases.number, notes), to: origin) }
        }
    }
}
