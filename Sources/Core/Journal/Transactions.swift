public import Keyspace
import Safety

/// A transaction's commit record, in its coordinator's journal. The transaction's records carry its
/// id. They apply only if this record exists and every participant's journal reaches the position
/// listed here.
///
/// ```
///  0  u32  bytes of this record
///  4  u8   8, where records have their kind
///  5  u8   other participants
///  6  u16  zero
///  8  u64  the transaction: unique within the epoch, and never 0
/// 16  u64  zero
///     of each other participant: u64 the position of its last record, u64 its shard
/// ```
///
/// This record takes a position, so that output that reveals the transaction can wait for it.
public struct TransactionEnd: Hashable, Sendable {
    public struct Participant: Hashable, Sendable {
        public var shard: Int
        /// The position of the last record of the transaction in this shard's journal.
        public var last: CommitPosition

        public init(shard: Int, last: CommitPosition) {
            self.shard = shard
            self.last = last
        }
    }

    public var id: UInt64
    /// The other shards with records of the transaction. The coordinator's own records precede this
    /// one in its journal.
    public var others: [Participant]

    public init(id: UInt64, others: [Participant] = []) {
        self.id = id
        self.others = others
    }

    static let kind: UInt8 = 8
    /// The encoded size with no other participants.
    public static let fixedBytes = 24
    private static let participantBytes = 16

    public static func encodedBytes(otherParticipants count: Int) -> Int {
        fixedBytes + count * participantBytes
    }

    var encodedBytes: Int { TransactionEnd.encodedBytes(otherParticipants: others.count) }

    func encode(at base: UnsafeMutableRawPointer) {
        unsafe base.put(UInt32(encodedBytes), at: 0)
        unsafe base.put(TransactionEnd.kind, at: 4)
        unsafe base.put(UInt8(others.count), at: 5)
        unsafe base.put(UInt16(0), at: 6)
        unsafe base.put(id, at: 8)
        unsafe base.put(UInt64(0), at: 16)
        var offset = TransactionEnd.fixedBytes
        for other in others {
            unsafe base.put(other.last, at: offset)
            unsafe base.put(UInt64(other.shard), at: offset + 8)
            offset += TransactionEnd.participantBytes
        }
    }

    /// Returns nil if the bytes are not a valid end record.
    static func decode(_ bytes: RawSpan) -> TransactionEnd? {
        guard bytes.count >= fixedBytes,
            bytes[4] == kind, bytes.integer(at: 6, as: UInt16.self) == 0,
            bytes.integer(at: 16, as: UInt64.self) == 0
        else { return nil }
        let count = Int(bytes[5])
        guard bytes.count == fixedBytes + count * participantBytes else { return nil }
        var end = TransactionEnd(id: bytes.integer(at: 8, as: UInt64.self))
        end.others.reserveCapacity(count)
        for index in 0..<count {
            let offset = fixedBytes + index * participantBytes
            let shard = bytes.integer(at: offset + 8, as: UInt64.self)
            guard shard < UInt64(Slot.shardsMax) else { return nil }
            end.others.append(
                Participant(shard: Int(shard), last: bytes.integer(at: offset, as: UInt64.self)))
        }
        return end
    }
}

/// The transactions found while examining one journal. Only numbers are kept, so even for a journal
/// full of transactions this takes an eighth of the journal's size.
struct TransactionsSeen: Sendable {
    /// The ids of transactions with records in this journal, possibly repeated.
    private(set) var begun: [UInt64] = []
    /// For each transaction that ended in this journal: its id, the number of other participants,
    /// then each participant's shard and last position.
    private var ended: [UInt64] = []

    mutating func add(_ record: borrowing JournalRecord) {
        guard record.transaction != 0, record.transaction != begun.last else { return }
        begun.append(record.transaction)
    }

    mutating func add(_ end: TransactionEnd) {
        ended.append(end.id)
        ended.append(UInt64(end.others.count))
        for other in end.others {
            ended.append(UInt64(other.shard))
            ended.append(other.last)
        }
    }

    /// The transactions that ended in this journal and have all their parts.
    private func completeTransactions(_ reaches: (Int, CommitPosition) -> Bool) -> [UInt64] {
        var whole: [UInt64] = []
        var index = 0
        while index < ended.count {
            let id = ended[index]
            let count = Int(ended[index + 1])
            index += 2
            var isWhole = true
            for _ in 0..<count {
                isWhole = reaches(Int(ended[index]), ended[index + 1]) && isWhole
                index += 2
            }
            if isWhole { whole.append(id) }
        }
        return whole
    }

    /// The epoch's transactions that lack some records or their end record. There are few: only
    /// those in flight when the run ended.
    static func incompleteTransactions(_ verdicts: [JournalSource.Verdict]) -> Set<UInt64> {
        var whole: [UInt64] = []
        for verdict in verdicts {
            whole += verdict.transactions.completeTransactions { shard, last in
                shard < verdicts.count && verdicts[shard].last >= last
            }
        }
        whole.sort()
        var incomplete: Set<UInt64> = []
        for verdict in verdicts {
            var next = 0
            for id in verdict.transactions.begun.sorted() {
                while next < whole.count, whole[next] < id { next += 1 }
                if next == whole.count || whole[next] != id { incomplete.insert(id) }
            }
        }
        return incomplete
    }
}
