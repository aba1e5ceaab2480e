package import Journal
public import Keyspace
import Safety

/// A transaction, and the positions of the records that it has journaled in one step.
public struct JournalRange: BitwiseCopyable {
    /// 0: none.
    public let transaction: UInt64
    public fileprivate(set) var first: CommitPosition = 0
    public fileprivate(set) var last: CommitPosition = 0
    /// Whether the journal has reserved space for the transaction's end record.
    fileprivate var hasReservedSpace = false

    @inlinable
    public init(transaction: UInt64 = 0) { self.transaction = transaction }
}

/// The transactions that are open in a shard's journal.
public struct JournalTransactions {
    private let shard: Int
    private var begunCount: UInt64 = 0
    /// The transaction of the records that are being journaled. Only this file changes it; it is not
    /// private because `enter` and `leave` are inlined into each command from another shard.
    @usableFromInline var range = JournalRange()
    /// Transactions that have written on this shard and still hold their locks, each with the journal
    /// position of its first record. In journal order.
    @usableFromInline private(set) var uncommitted: [(id: UInt64, position: CommitPosition)] = []
    /// Space reserved in the journal for later steps of a transaction, by transaction id.
    fileprivate var keptBytes: [UInt64: Int] = [:]

    init(shard: Int) { self.shard = shard }

    /// The transaction that the next records belong to; 0: none.
    @inlinable public var current: UInt64 { range.transaction }

    /// The writes up to this position belong to no transaction that is still open.
    @inlinable public var committed: CommitPosition {
        uncommitted.first.map { $0.position - 1 } ?? .max
    }

    /// The id of a new transaction, unique in this run of the node.
    public mutating func nextID() -> UInt64 {
        begunCount += 1
        return begunCount << 8 | UInt64(shard)
    }

    /// The next records belong to this transaction, or to none if it is 0. Returns what `leave` needs.
    @inlinable @discardableResult
    public mutating func enter(_ transaction: UInt64) -> JournalRange {
        exchange(&range, with: JournalRange(transaction: transaction))
    }

    /// Returns the range that ends.
    @inlinable @discardableResult
    public mutating func leave(for outer: JournalRange = JournalRange()) -> JournalRange {
        exchange(&range, with: outer)
    }

    /// Returns the transaction of the record.
    mutating func addRecord(at position: CommitPosition) -> UInt64 {
        if range.last == 0 { range.first = position }
        range.last = position
        return range.transaction
    }

    /// Keeps the writes since `enter` from subscribers until `didEnd`. Returns the position of the
    /// last one; 0: there is none.
    @discardableResult
    public mutating func markUncommitted() -> CommitPosition {
        if range.last > 0, !uncommitted.contains(where: { $0.id == range.transaction }) {
            uncommitted.append((range.transaction, range.first))
        }
        return range.last
    }

    /// The transaction has released its locks.
    public mutating func didEnd(_ transaction: UInt64) {
        uncommitted.removeAll { $0.id == transaction }
    }
}

/// Makes a transaction all or nothing after a crash: its records carry its id, and count only if
/// its end record is in the journal, too. See docs/reference/transactions.md.
extension Store {

    /// All writes from here to `endAtomicWrites`, in the same turn, are one transaction.
    public mutating func beginAtomicWrites() {
        transactions.enter(transactions.nextID())
        transactions.range.hasReservedSpace = reserveJournalSpace(TransactionEnd.fixedBytes)
    }

    public mutating func endAtomicWrites() {
        let range = transactions.leave()
        if range.hasReservedSpace { releaseJournalSpace(TransactionEnd.fixedBytes) }
        guard range.last > 0 else { return }
        commitPoint.reveal(upTo: appendTransactionEnd(TransactionEnd(id: range.transaction)))
    }

    /// Changes up to this position may be delivered to subscribers. They are safe, and come before
    /// the first uncommitted write of a transaction.
    @inlinable
    public var deliverable: CommitPosition { min(commitPoint.safe, transactions.committed) }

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
        transactions.keptBytes[transaction, default: 0] += bytes
        return true
    }

    public mutating func releaseJournalSpace(for transaction: UInt64) {
        guard !transactions.keptBytes.isEmpty,
            let bytes = transactions.keptBytes.removeValue(forKey: transaction)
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
