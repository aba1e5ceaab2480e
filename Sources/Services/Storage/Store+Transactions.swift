package import Journal
public import Keyspace
import Machine
import Safety

/// The transaction of the records that are being journaled, and their positions.
public struct JournalRange: BitwiseCopyable {
    /// 0: none.
    public var transaction: UInt64 = 0
    public var first: CommitPosition = 0
    public var last: CommitPosition = 0
    /// Whether the journal has reserved space for the transaction's end record.
    var hasReservedSpace = false

    @inlinable
    public init(transaction: UInt64 = 0) { self.transaction = transaction }
}

/// Makes a transaction all or nothing after a crash: its records carry its id, and count only if
/// its end record is in the journal, too. See docs/reference/transactions.md.
extension Store {
    /// The id of a new transaction, unique in this run of the node.
    public mutating func nextTransactionID() -> UInt64 {
        begunCount += 1
        return begunCount << 8 | UInt64(shard)
    }

    /// All writes from here to `endAtomicWrites`, in the same turn, are one transaction.
    public mutating func beginAtomicWrites() {
        journalRange = JournalRange(transaction: nextTransactionID())
        journalRange.hasReservedSpace = reserveJournalSpace(TransactionEnd.fixedBytes)
    }

    public mutating func endAtomicWrites() {
        let range = journalRange
        journalRange = JournalRange()
        if range.hasReservedSpace { releaseJournalSpace(TransactionEnd.fixedBytes) }
        guard range.last > 0 else { return }
        revealedWrite = appendTransactionEnd(TransactionEnd(id: range.transaction))
    }

    /// This shard has uncommitted writes of a transaction. Subscribers do not receive them before
    /// it commits.
    public mutating func markUncommitted(_ range: JournalRange) {
        guard range.transaction != 0, range.last > 0 else { return }
        guard !uncommitted.contains(where: { $0.id == range.transaction })
        else { return }
        uncommitted.append((range.transaction, range.first))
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

    public mutating func reserveJournalSpace(_ bytes: Int) -> Bool {
        guard let journal else { return false }
        return unsafe journal.unsafeValue.reserveSpace(bytes)
    }

    public mutating func releaseJournalSpace(_ bytes: Int) {
        guard bytes > 0, let journal else { return }
        unsafe journal.unsafeValue.releaseReservedSpace(bytes)
    }

    /// Reserves journal space for a later step of a transaction: once another shard has written its
    /// part, this shard's part must not fail. The space is released when the next step comes, or
    /// with the locks.
    public mutating func reserveJournalSpace(_ bytes: Int, for transaction: UInt64) -> Bool {
        guard reserveJournalSpace(bytes) else { return false }
        keptJournalBytes[transaction, default: 0] += bytes
        return true
    }

    public mutating func releaseJournalSpace(for transaction: UInt64) {
        guard !keptJournalBytes.isEmpty,
            let bytes = keptJournalBytes.removeValue(forKey: transaction)
        else { return }
        releaseJournalSpace(bytes)
    }

    package mutating func appendTransactionEnd(_ end: TransactionEnd) -> CommitPosition {
        let position = keyspace.reserveCommitPosition()
        guard let journal else { return position }
        let journaled = unsafe journal.unsafeValue.append(end)
        invariant(journaled == position, "the journal counts other positions than the keyspace")
        return position
    }
}
