import Journal
package import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// What a transaction has written, and what it holds in order to write.
struct TransactionWrites {
    /// Whether any of its commands may write.
    let areExpected: Bool
    /// Space reserved in the coordinator's journal for the end record.
    let reservedBytes: Int
    /// A command that may write was sent. From then on, all commands are executed.
    private(set) var haveBegun = false
    /// The transaction may take long, so a snapshot waits for it before it stops short ones.
    private(set) var isLong = false
    /// It is counted in `OpenTransactions` as a writer.
    private var isCounted = false
    /// The transaction's id, if it relies on the write lease.
    private var leaseHolder: UInt64?
    /// The position of the transaction's last record in the journal of each participant.
    private var lastPositions: [TransactionEnd.Participant] = []

    init(areExpected: Bool, reservedBytes: Int) {
        self.areExpected = areExpected
        self.reservedBytes = reservedBytes
    }

    mutating func begin() { haveBegun = true }

    mutating func markLong() { isLong = true }

    /// 0: the participant has written nothing.
    mutating func recordLastPosition(_ last: CommitPosition, of shard: Int) {
        guard last > 0 else { return }
        guard let index = lastPositions.firstIndex(where: { $0.shard == shard }) else {
            return lastPositions.append(TransactionEnd.Participant(shard: shard, last: last))
        }
        lastPositions[index].last = max(lastPositions[index].last, last)
    }

    /// nil: nobody has written.
    func endRecord(of transaction: UInt64, coordinator: Int) -> TransactionEnd? {
        if lastPositions.isEmpty { return nil }
        return TransactionEnd(
            id: transaction, others: lastPositions.filter { $0.shard != coordinator })
    }

    mutating func count(in open: inout OpenTransactions) {
        invariant(!isCounted, "a writer was counted twice")
        isCounted = true
        open.activeWriters += 1
        if isLong { open.longWriters += 1 }
    }

    /// False: it was not counted.
    mutating func stopCounting(in open: inout OpenTransactions) -> Bool {
        guard exchange(&isCounted, with: false) else { return false }
        invariant(open.activeWriters > 0, "a writer ends that was not counted")
        open.activeWriters -= 1
        guard isLong else { return true }
        invariant(open.longWriters > 0, "a long writer ends that was not counted")
        open.longWriters -= 1
        return true
    }

    /// Keeps this node the cluster's write leader until the transaction ends, if it writes. A
    /// transaction that waits long before it runs can lose the lease.
    mutating func pinLease(for id: UInt64, on shard: inout Shard) {
        guard areExpected, shard.store.isInCluster else { return }
        leaseHolder = id
        let nowMs = shard.turn.nowMs
        shard.peers.groupWaiters.beginTransaction(id, at: nowMs)
    }

    /// nil: the transaction runs.
    func setWait(sinceMs: UInt64?, in peers: inout Peers) {
        guard let leaseHolder else { return }
        peers.groupWaiters.setWait(ofTransaction: leaseHolder, sinceMs: sinceMs)
    }

    func hasLostLease(in peers: inout Peers) -> Bool {
        guard let leaseHolder else { return false }
        return !peers.groupWaiters.hasTransaction(leaseHolder)
    }

    func unpinLease(in peers: inout Peers) {
        if let leaseHolder { peers.groupWaiters.endTransaction(leaseHolder) }
    }
}

extension Store {
    /// Reserves journal space for a transaction's end record, and returns its size. nil: the journal
    /// is full.
    mutating func reserveEndRecord() -> Int? {
        let bytes = TransactionEnd.encodedBytes(otherParticipants: shardCount - 1)
        return reserveJournalSpace(bytes) ? bytes : nil
    }
}

extension CommandMetadata {
    /// Whether a command that `writesSeveralKeys` names more than one, and is not part of a
    /// transaction already.
    @inline(never)
    func needsAtomicWrites(_ arguments: RESPArguments, in store: borrowing Store) -> Bool {
        store.transactions.current == 0 && (!hasKeys || arguments.count > Int(firstKey + keyStep))
    }
}

/// Which writers a snapshot keeps from beginning.
package enum WriterPause {
    case nobody, longWriters, everybody

    init(_ open: borrowing OpenTransactions) {
        if open.blocksAllWriters {
            self = .everybody
        } else {
            self = open.blocksLongWriters ? .longWriters : .nobody
        }
    }
}

/// Decides which writing transaction may go on. A user has one long transaction at a time, and none
/// may begin while a snapshot waits for it. The others wait here, without their locks.
package struct WriterAdmission<Writer> {
    /// The users, apart from the admin, whose long transaction is writing.
    private var longUsers = Set<Principal>()
    private var waiting: [(writer: Writer, user: Principal)] = []

    package init() {}

    package var waitingCount: Int { waiting.count }

    /// True: the writer must wait, and is kept until `endLong` or `releaseAll` returns it.
    package mutating func holdsBack(
        _ writer: Writer, of user: Principal, isLong: Bool, during pause: WriterPause
    ) -> Bool {
        let waitsIfLong = pause == .longWriters || longUsers.contains(user)
        guard pause == .everybody || isLong && waitsIfLong else { return false }
        waiting.append((writer, user))
        return true
    }

    package mutating func beginLong(of user: Principal) { longUsers.insert(user) }

    /// Returns the user's next writer. One that was never admitted passes the turn on, too.
    package mutating func endLong(of user: Principal, wasAdmitted: Bool) -> Writer? {
        if wasAdmitted { longUsers.remove(user) }
        guard let index = waiting.firstIndex(where: { $0.user == user }) else { return nil }
        return waiting.remove(at: index).writer
    }

    /// The snapshot has ended, so all waiting writers may ask again.
    package mutating func releaseAll() -> [Writer] { exchange(&waiting, with: []).map(\.writer) }
}

/// Transactions that are complete, in the order of their end records in the journal. The client
/// gets the reply once the end record is durable.
package struct CommitQueue<Transaction> {
    private var all: [(transaction: Transaction, end: CommitPosition)] = []

    package init() {}

    package var isEmpty: Bool { all.isEmpty }

    package mutating func append(_ transaction: Transaction, endingAt end: CommitPosition) {
        all.append((transaction, end))
    }

    package func hasFinished(safeThrough safe: CommitPosition, hasDiskFailed: Bool) -> Bool {
        !all.isEmpty && (all[0].end <= safe || hasDiskFailed)
    }

    /// The oldest transaction, if its end record is durable or never will be.
    package mutating func popFinished(safeThrough safe: CommitPosition, hasDiskFailed: Bool) -> (
        transaction: Transaction, isDurable: Bool
    )? {
        guard hasFinished(safeThrough: safe, hasDiskFailed: hasDiskFailed) else { return nil }
        let (transaction, end) = all.removeFirst()
        return (transaction, end <= safe)
    }
}
