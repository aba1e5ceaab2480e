import Cluster
import Engine
import Machine
import Synchronization

/// A client that waits until other members have applied this node's changes.
struct ReceiptWait: Sendable {
    var shard: Int
    var number: UInt64
    /// How many members must acknowledge; nil: all live members.
    var count: Int?
    var timeoutMs: Int64
}

/// The cluster thread's part in moving the home (see `Home`) and in collecting acknowledgements. It
/// exchanges notes with other members and sets barriers for the shards.
extension ClusterThread {
    /// How long a node that has received no messages assumes that all members are alive.
    static let doubtMs: Int64 = 10_000
    private static let checkEveryMs: Int64 = 100

    // MARK: Who is alive

    /// Assumes for a while that silent members are alive, because this node could not receive.
    func beginDoubt() {
        doubtUntilMs = nowMs + Self.doubtMs
        awaitsContact = true
        exchange.homeUntilMs.store(0, ordering: .releasing)
        home.doubt(at: nowMs)
    }

    func noteAlive(_ origin: Origin) {
        members.noteAlive(origin, at: nowMs)
        doubtUntilMs = min(doubtUntilMs, nowMs + 2 * settings.silenceMaxMs)
        guard awaitsContact else { return }
        awaitsContact = false
        // Until now no member could answer, and this node could not see which changes it lacks.
        // So its request for the home starts again, with the whole timeout.
        home.doubt(at: nowMs)
    }

    var others: [Origin] { ledger.next.membership.origins.filter { $0 != ledger.next.origin } }

    var living: Set<Origin> {
        Set(others.filter { nowMs < doubtUntilMs || members.isAlive($0, at: nowMs) })
    }

    var hasMajority: Bool { 2 * (living.count + 1) > others.count + 1 }

    /// Whether this node has acknowledged writes that its chain may lack. After a restart, only a
    /// majority lets it add them. A minority must keep working, so it does not wait for that.
    private var hasUnchainedWrites: Bool {
        hasDroppedOutbox || (replica?.isRepeating == true && hasMajority)
    }

    /// The shards may act as the home for this long after the thread's last turn. The lease stops a
    /// process that was frozen from continuing as the home.
    private var leaseMs: UInt64 { UInt64(max(250, settings.silenceMaxMs / 2)) }

    /// Called at the beginning of a turn.
    func renewLease() {
        let before = turnMs
        turnMs = Clock.monotonicMs()
        if turnMs - before >= leaseMs { beginDoubt() }
        if home.isHere { exchange.homeUntilMs.store(turnMs + leaseMs, ordering: .releasing) }
    }

    // MARK: Notes

    func send(_ note: Note, to origin: Origin) {
        link?.publish("h.\(origin)", note.packed(from: ledger.next.origin))
    }

    func receiveNote(_ payload: [UInt8]) {
        guard let (sender, note) = Note.unpack(payload), ledger.next.membership[sender] != nil
        else { return }
        noteAlive(sender)
        switch note {
        case .ask(let ticket): home.asked(by: sender, ticket: ticket)
        case .grant(let ticket, let marks): home.granted(by: sender, ticket: ticket, marks: marks)
        case .check(let wanted):
            guard let mark = replica?.marks[sender], mark >= wanted else { return }
            setBarrier(.merged) { $0.send(.receipt(mark), to: sender) }
        case .receipt(let mark): receipts[sender] = max(mark, receipts[sender] ?? mark)
        case .farewell:
            members.add(sender, at: 0)
            strong.group.expectHandover(at: nowMs)
        case .resend(let mark): carryOut(replica?.resend(after: mark) ?? [])
        case .claimTurn(let since): strong.turns.claimed(by: sender, since: since, at: nowMs)
        case .synced(let sequence): strong.synced[sender] = sequence
        case .regroup(let membership, let stamp): regroup(as: membership, after: stamp)
        case .askEnd(let id): sendEnd(id, to: sender)
        case .end(let id, let mark): inquiries[id]?.mark = mark
        case .askSubscribers(let id, let table, let key):
            exchange.sendAll(.countSubscribers(table: table, key: key, id: id, asker: sender))
        case .subscribers(let id, let count): inquiries[id]?.counts[sender] = Int(count)
        case .askVersions(let id, let versions):
            guard !isClosed, !isCrowded else { return }
            setBarrier(.stored(versions)) { $0.send(.hasVersions(id: id), to: sender) }
        case .hasVersions(let id): inquiries[id]?.counts[sender] = 1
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

    // MARK: The home

    /// A node that was removed from its cluster is its own home, and has no majority.
    func tendHome() {
        let living = living
        var outlook = Home.Outlook(
            living: replica == nil ? [] : living, marks: replica?.marks ?? [:],
            isCaughtUp: replica?.isCaughtUp(with: living) ?? true)
        outlook.hasUnchainedWrites = hasUnchainedWrites
        for output in home.tick(at: nowMs, outlook) {
            switch output {
            case .send(let note, let origin): send(note, to: origin)
            case .arrive(let hasMajority):
                setBarrier(.merged) { $0.openHome(hasMajority: hasMajority && $0.replica != nil) }
            case .leave: setBarrier(.closed) { $0.setBarrier(.drained) { $0.home.left() } }
            case .passedOver(let origin):
                log.warn(
                    "member passed over", ("addr", ledger.next.membership[origin]?.address ?? ""),
                    ("hint", "it does not hand over its changes: concurrent updates may be lost"))
            }
        }
    }

    private func openHome(hasMajority: Bool) {
        guard home.arrived() else { return }
        arrivalCount += 1
        exchange.homeUntilMs.store(turnMs + leaseMs, ordering: .releasing)
        exchange.sendAll(.home(hasMajority: hasMajority))
    }

    // MARK: Receipts

    func begin(_ wait: ReceiptWait) {
        let endMs = nowMs + wait.timeoutMs
        setBarrier(.sent) { thread in
            thread.receiptWaits.append((wait, nil, endMs))
            thread.checkDueMs = 0
        }
    }

    func tendReceipts() {
        guard !receiptWaits.isEmpty else { return }
        let (others, living) = (others, living)
        var wanted: [Origin: Mark] = [:]
        for place in receiptWaits.indices where !hasUnchainedWrites {
            receiptWaits[place].mark = receiptWaits[place].mark ?? replica?.end
        }
        receiptWaits = receiptWaits.filter { wait, mark, endMs in
            let mark = mark ?? Mark(.max, .max)
            let missing = others.filter { receipts[$0] ?? Mark(0, 0) < mark }
            let count = others.count - missing.count
            let isEnough =
                wait.count.map { count >= min($0, others.count) }
                ?? living.isDisjoint(with: missing)
            guard isEnough || nowMs >= endMs else {
                for origin in missing { wanted[origin] = min(mark, wanted[origin] ?? mark) }
                return true
            }
            exchange.send(
                .receipts(number: wait.number, Receipts(count: count, others: others.count)),
                to: wait.shard)
            return false
        }
        guard nowMs >= checkDueMs else { return }
        checkDueMs = nowMs + Self.checkEveryMs
        for (origin, mark) in wanted { send(.check(mark), to: origin) }
    }
}
