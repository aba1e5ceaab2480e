import Cluster
import Replication
import Safety

/// The steps that wait for the cluster thread: for the receipts of this node's writes, or for the
/// result of a query to the other members. Each question has a number, which its answer brings back.
struct ClusterQuestions {
    /// `result` is nil if there was none in time. Only a query for connections has `rows`.
    typealias QueryStep = Callback<(inout Shard, _ result: Int?, _ rows: Rows) -> Void>
    typealias ReceiptStep = Callback<(inout Shard, Receipts) -> Void>
    typealias Rows = [Origin: ConnectionRows]

    /// Queries outlive disconnected clients, so the connection limit does not bound them.
    private static var queriesMax: Int { 4096 }

    private var queries = AwaitedAnswers<QueryStep>()
    private var receiptWaits = AwaitedAnswers<ReceiptStep>()
    private var lastNumber: UInt64 = 0

    var queryCount: Int { queries.count }
    var receiptWaitCount: Int { receiptWaits.count }
    var isEmpty: Bool { queryCount + receiptWaitCount == 0 }

    /// Returns the number of the query; nil: too many wait.
    mutating func beginQuery(_ step: QueryStep, atMs nowMs: UInt64) -> UInt64? {
        guard queries.count < Self.queriesMax else { return nil }
        lastNumber += 1
        queries.add(step, number: lastNumber, dueMs: nowMs + UInt64(PeerQuery.timeoutMs))
        return lastNumber
    }

    /// Returns the number of the wait. `dueMs` is the end of the cluster thread's timeout.
    mutating func beginReceiptWait(_ step: ReceiptStep, dueMs: UInt64) -> UInt64 {
        lastNumber += 1
        receiptWaits.add(step, number: lastNumber, dueMs: dueMs)
        return lastNumber
    }

    /// Both return nil if the answer comes too late.
    mutating func endQuery(_ number: UInt64) -> QueryStep? { queries.take(number) }
    mutating func endReceiptWait(_ number: UInt64) -> ReceiptStep? { receiptWaits.take(number) }

    mutating func takeOverdueQueries(atMs nowMs: UInt64) -> [QueryStep] {
        queries.takeOverdue(atMs: nowMs)
    }

    mutating func takeOverdueReceiptWaits(atMs nowMs: UInt64) -> [ReceiptStep] {
        receiptWaits.takeOverdue(atMs: nowMs)
    }

    /// Call when no answer will come any more.
    mutating func takeAll() -> (receiptWaits: [ReceiptStep], queries: [QueryStep]) {
        (receiptWaits.takeAll(), queries.takeAll())
    }
}
