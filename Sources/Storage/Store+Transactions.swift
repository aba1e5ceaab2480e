public import Journal
public import Keyspace
import Machine

/// The transaction of the records that are being logged, and their positions.
public struct JournalMark: BitwiseCopyable {
    /// 0: none.
    public var transaction: UInt64 = 0
    public var first: CommitPosition = 0
    public var last: CommitPosition = 0
    /// Whether the journal has reserved room for the transaction's end record.
    var keepsRoom = false

    @inlinable
    public init(transaction: UInt64 = 0) { self.transaction = transaction }
}

/// Makes a transaction all or nothing after a crash: its records carry its id, and count only if
/// its end record is in the journal, too. See docs/reference/transactions.md.
extension Store {
    /// The id of a new transaction, unique in this run of the node.
    public mutating func nextTransaction() -> UInt64 {
        begunCount += 1
        return begunCount << 8 | UInt64(shard)
    }

    /// All writes from here to `endAtomicWrites`, in the same turn, are one transaction.
    public mutating func beginAtomicWrites() {
        journalMark = JournalMark(transaction: nextTransaction())
        journalMark.keepsRoom = reserveJournal(TransactionEnd.fixedBytes)
    }

    public mutating func endAtomicWrites() {
        let mark = journalMark
        journalMark = JournalMark()
        if mark.keepsRoom { releaseJournalRoom(TransactionEnd.fixedBytes) }
        guard mark.last > 0 else { return }
        revealedWrite = journalEnd(TransactionEnd(id: mark.transaction))
    }

    /// This shard has uncommitted writes of a transaction. Subscribers do not receive them before
    /// it commits.
    public mutating func noteUncommitted(_ mark: JournalMark) {
        guard mark.transaction != 0, mark.last > 0 else { return }
        guard !uncommitted.contains(where: { $0.id == mark.transaction })
        else { return }
        uncommitted.append((mark.transaction, mark.first))
    }

    /// Changes up to this position may be delivered to subscribers. They are safe, and come before
    /// the first uncommitted write of a transaction.
    @inlinable
    public var deliverable: CommitPosition {
        mutating get {
            guard let first = uncommitted.first else {
                return commitPoint.safe
            }
            return min(commitPoint.safe, first.position - 1)
        }
    }

    public mutating func reserveJournal(_ bytes: Int) -> Bool {
        guard let journal = unsafe journal else { return false }
        return unsafe journal.pointee.reserve(bytes)
    }

    public mutating func releaseJournalRoom(_ bytes: Int) {
        guard bytes > 0, let journal = unsafe journal else { return }
        unsafe journal.pointee.releaseReserved(bytes)
    }

    /// Reserves log room for a later step of a transaction: once another shard has written its
    /// part, this shard's part must not fail. The room is released when the next step comes, or
    /// with the locks.
    public mutating func keepJournalRoom(_ bytes: Int, for transaction: UInt64) -> Bool {
        guard reserveJournal(bytes) else { return false }
        keptJournalBytes[transaction, default: 0] += bytes
        return true
    }

    public mutating func releaseJournalRoom(for transaction: UInt64) {
        guard !keptJournalBytes.isEmpty,
            let bytes = keptJournalBytes.removeValue(forKey: transaction)
        else { return }
        releaseJournalRoom(bytes)
    }

    public mutating func journalEnd(_ end: TransactionEnd) -> CommitPosition {
        let position = keyspace.passPosition()
        guard let journal = unsafe journal else { return position }
        let logged = unsafe journal.pointee.append(end)
        invariant(logged == position, "the log counts other positions than the keyspace")
        return position
    }
}
