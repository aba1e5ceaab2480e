import Journal
import Keyspace
import Machine
import Wire

/// The transaction of the records that are being logged, and their positions.
struct LogMark: BitwiseCopyable {
    /// 0: none.
    var transaction: UInt64 = 0
    var first: CommitPosition = 0
    var last: CommitPosition = 0
    /// Whether the log has reserved room for the transaction's end record.
    var keepsRoom = false
}

/// Makes a transaction all or nothing after a crash: its records carry its id, and count only if
/// its end record is in the log, too. See docs/transactions.md.
extension Shard {
    static var busy: StaticString { "ERR the server has too much to do" }

    /// The id of a new transaction, unique in this run of the node.
    mutating func nextTransaction() -> UInt64 {
        store.transactions.begunCount += 1
        return store.transactions.begunCount << 8 | UInt64(number)
    }

    // MARK: On this shard alone

    /// Whether a command may write more than one record, and is not part of a transaction already.
    @inline(never)
    mutating func mayWriteSeveral(_ facts: CommandFacts, _ words: RESPWords) -> Bool {
        guard store.logMark.transaction == 0, facts.flags.contains(.write) else { return false }
        switch facts.command {
        case .flushdb, .flushall: return true
        case .copy, .lmpop, .zmpop, .blpop, .brpop, .blmpop, .bzpopmin, .bzpopmax, .bzmpop,
            .sinterstore, .sunionstore, .sdiffstore, .zrangestore, .zunionstore, .zinterstore,
            .zdiffstore, .sort, .bitop, .pfmerge, .geosearchstore, .georadius,
            .georadiusbymember:
            return false
        case .move: return true
        default:
            let keys = facts.keys(words)
            return facts.countAt != 0 || words.count > (keys.first ?? 0) + keys.step
        }
    }

    /// All writes from here to `endAtomicWrites`, in the same turn, are one transaction.
    mutating func beginAtomicWrites() {
        store.logMark = LogMark(transaction: nextTransaction())
        store.logMark.keepsRoom = reserveLog(TransactionEnd.fixedBytes)
    }

    mutating func endAtomicWrites() {
        let mark = store.logMark
        store.logMark = LogMark()
        if mark.keepsRoom { releaseLogRoom(TransactionEnd.fixedBytes) }
        guard mark.last > 0 else { return }
        let resp = unsafe resp
        unsafe resp.pointee.revealedWrite = logEnd(TransactionEnd(id: mark.transaction))
    }

    /// Begins a transaction whose only command writes on this shard alone, in several turns. False: a
    /// snapshot has to end first.
    mutating func beginWriting(_ transaction: UInt64) -> Bool {
        if store.transactions.blocksLongWriters { return false }
        store.transactions.longWriters += 1
        // If the log has no room for the end record, the command's first write fails too.
        _ = keepLogRoom(TransactionEnd.fixedBytes, for: transaction)
        return true
    }

    /// Ends a transaction begun by `beginWriting`. The caller releases its locks.
    mutating func endWriting(_ transaction: UInt64, hasWritten: Bool) {
        let resp = unsafe resp
        store.transactions.longWriters -= 1
        releaseLogRoom(for: transaction)
        guard hasWritten else { return }
        unsafe resp.pointee.revealedWrite = logEnd(TransactionEnd(id: transaction))
        if store.hasStrongTables { syncBeforeRevealing() }
    }

    // MARK: Over shards

    /// This shard has uncommitted writes of a transaction. Subscribers do not receive them before
    /// it commits.
    mutating func noteUncommitted(_ mark: LogMark) {
        guard mark.transaction != 0, mark.last > 0 else { return }
        guard !store.transactions.uncommitted.contains(where: { $0.id == mark.transaction })
        else { return }
        store.transactions.uncommitted.append((mark.transaction, mark.first))
    }

    /// Changes up to this position may be delivered to subscribers. They are safe, and come before
    /// the first uncommitted write of a transaction.
    var deliverable: CommitPosition {
        mutating get {
            guard let first = store.transactions.uncommitted.first else {
                return store.commitPoint.safe
            }
            return min(store.commitPoint.safe, first.position - 1)
        }
    }

    mutating func reserveLog(_ bytes: Int) -> Bool {
        guard let keeper = unsafe store.keeper else { return false }
        return unsafe keeper.pointee.reserve(bytes)
    }

    mutating func releaseLogRoom(_ bytes: Int) {
        guard bytes > 0, let keeper = unsafe store.keeper else { return }
        unsafe keeper.pointee.releaseReserved(bytes)
    }

    /// Reserves log room for a later step of a transaction: once another shard has written its
    /// part, this shard's part must not fail. The room is released when the next step comes, or
    /// with the locks.
    mutating func keepLogRoom(_ bytes: Int, for transaction: UInt64) -> Bool {
        guard reserveLog(bytes) else { return false }
        store.transactions.keptLogBytes[transaction, default: 0] += bytes
        return true
    }

    mutating func releaseLogRoom(for transaction: UInt64) {
        guard !store.transactions.keptLogBytes.isEmpty,
            let bytes = store.transactions.keptLogBytes.removeValue(forKey: transaction)
        else { return }
        releaseLogRoom(bytes)
    }

    /// Refuses a transaction because the log has no room for its end record.
    mutating func refuseUnlogged(_ kind: RESPTransaction.Kind, into out: inout RESPWriter) {
        guard kind == .exec else { return writeFailure(.unwritable, into: &out) }
        out.error(
            "EXECABORT Transaction discarded because of: MISCONF The node cannot write to its disk, so it takes no writes; see /ready"
        )
    }

    private mutating func logEnd(_ end: TransactionEnd) -> CommitPosition {
        let position = store.keyspace.passPosition()
        guard let keeper = unsafe store.keeper else { return position }
        let logged = unsafe keeper.pointee.append(end)
        invariant(logged == position, "the log counts other positions than the keyspace")
        return position
    }

    /// Commits a transaction after all its commands have run: its end record goes into the log. The
    /// client gets the reply when that record is safe.
    mutating func decide(
        _ transaction: UnsafeMutablePointer<RESPTransaction>, _ reply: [UInt8]?
    ) {
        let others = unsafe transaction.pointee.lasts.filter { $0.shard != number }
        unsafe transaction.pointee.reply = reply
        unsafe transaction.pointee.decided = logEnd(
            TransactionEnd(id: transaction.pointee.id, others: others))
        if unsafe mayEndAtOnce(transaction) {
            if let index = unsafe connection(of: transaction.pointee.ticket) {
                transport.line(index).revealedTurn = turn.number
            }
            return unsafe end(transaction, reply)
        }
        unsafe store.transactions.decided.append(transaction)
        guard store.hasStrongTables else { return }
        // The parts on other shards are synced, but recovery applies them only if the end record is
        // on disk, too.
        for entry in unsafe transaction.pointee.queue.entries { syncIfStrong(entry.context.table) }
    }

    /// A script on this shard alone is safe at the turn's commit point, like a plain write. Holding
    /// its locks until then would limit a busy key to one script per turn.
    private func mayEndAtOnce(_ transaction: UnsafeMutablePointer<RESPTransaction>) -> Bool {
        guard !store.commitPoint.waitsForDisk, !store.hasStrongTables else { return false }
        let shard = number
        return unsafe transaction.pointee.kind == .single && transaction.pointee.queue.runsScripts
            && transaction.pointee.claims.allSatisfy { $0.shard == shard }
    }

    /// Whether the reply to a committed transaction can be sent.
    mutating func hasDecided() -> Bool {
        guard let first = unsafe store.transactions.decided.first else { return false }
        return unsafe first.pointee.decided <= store.commitPoint.safe || hasLogFailed
    }

    private var hasLogFailed: Bool {
        mutating get {
            guard let keeper = unsafe store.keeper else { return false }
            return unsafe keeper.pointee.logFailure != nil
        }
    }

    /// Finishes the transactions whose end record is safe. Requests that wait for their keys then
    /// continue, so this must happen before the turn's commit point.
    mutating func endDecided() {
        while hasDecided(), let first = unsafe store.transactions.decided.first {
            _ = unsafe store.transactions.decided.removeFirst()
            if unsafe first.pointee.decided <= store.commitPoint.safe {
                unsafe end(first, first.pointee.reply)
            } else {
                let refusal =
                    "-MISCONF The disk failed at this write: it may or may not have been made\r\n"
                unsafe end(first, Array(refusal.utf8))
            }
        }
    }
}
