import HTTPAPI
import Safety
import Storage
import Wire

extension Shard {
    /// `POST /{t}/publish/{k}`. Nothing is stored, so the cluster has nothing to agree on.
    @inline(never)
    mutating func routePublish(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath
    ) {
        guard let caller = identify(request) else {
            return replyError(connection, shape, .unauthorized, tokenRefusal(request))
        }
        var work = unsafe TableWork(kind: .publish, caller: caller, key: path.key.unsafeBuffer)
        if let refusal = unsafe prepareWrite(&work, request) {
            return replyError(connection, shape, refusal.status, refusal.message)
        }
        guard let table = store.table(path.table, for: work.caller, writes: true) else {
            return unsafe replyOutcome(connection, shape, tableRefusal(Array(path.table), work))
        }
        unsafe address(&work, to: table, connection, request)
        let submitted = unsafe submit(work, ticket: { $0.awaitAnswer(connection, shape, in: $1) })
        unsafe replyUnlessPending(connection, shape, submitted)
    }
}
