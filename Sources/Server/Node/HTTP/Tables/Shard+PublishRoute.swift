import HTTPAPI
import Keyspace
import Safety
import Storage
import Wire

extension Shard {
    /// `POST /{t}/publish/{k}`. Nothing is stored, so the cluster has nothing to agree on.
    @inline(never)
    mutating func routePublish(
        _ line: Line, _ request: borrowing Request, _ shape: ReplyShape, _ path: TablePath
    ) {
        var work = unsafe TableWork(kind: .publish, table: 0, hash: 0, key: path.key.unsafeBuffer)
        guard identify(request, &work) else {
            return replyError(line, shape, .unauthorized, tokenRefusal(request))
        }
        if let refusal = prepareWrite(&work, request) {
            return replyError(line, shape, refusal.status, refusal.sentence)
        }
        guard let table = store.table(path.table, for: work.asker, writes: true) else {
            return replyOutcome(line, shape, tableRefusal(Array(path.table), work))
        }
        work.table = table
        work.hash = unsafe store.keyspace.hashing.hash(table, work.key.bytes)
        addLocalRights(&work, line, request)
        switch submit(work, ticket: { $0.awaitAnswer(line, shape) }) {
        case .done(let outcome): replyOutcome(line, shape, outcome)
        case .pending: break
        case .busy: replyError(line, shape, .serviceUnavailable, .tooBusy)
        }
    }
}
