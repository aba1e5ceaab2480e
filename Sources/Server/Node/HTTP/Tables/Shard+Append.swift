import Cluster
import HTTPAPI
import Safety
import Storage
import Keyspace
import Wire

/// `POST /{t}/append/{k}`, and where a reader of a log would begin.
extension Shard {
    @inline(never)
    mutating func routeAppend(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape,
        _ path: TablePath
    ) {
        if seemsUnfit, unfitness == .cutOff { return replyUnfit(.cutOff, connection, shape) }
        var shape = shape
        guard let caller = identify(request) else {
            return replyError(connection, shape, .unauthorized, tokenRefusal(request))
        }
        var work = unsafe TableWork(kind: .append, caller: caller, key: path.key.unsafeBuffer)
        if store.isInCluster { shape.insert(.withToken) }
        let options: AppendOptions
        do throws(RequestRefusal) {
            options = try unsafe prepareAppend(&work, request)
        } catch {
            return replyError(connection, shape, error.status, error.message)
        }
        guard let table = store.table(path.table, for: work.caller, writes: true) else {
            return unsafe replyOutcome(connection, shape, tableRefusal(Array(path.table), work))
        }
        unsafe address(&work, to: table, connection, request)
        let submitted = unsafe work.with(options) { [shape] work in
            unsafe submit(work, from: connection) { $0.awaitAnswer(connection, shape, in: $1) }
        }
        unsafe replyUnlessPending(connection, shape, submitted)
    }

    private mutating func prepareAppend(
        _ work: inout TableWork, _ request: borrowing Request
    ) throws(RequestRefusal) -> AppendOptions {
        guard let consistency = request.consistency else { throw .bad(.badConsistency) }
        work.consistency = consistency
        work.needsSync = consistency == .strong
        if let refusal = unsafe prepareWrite(&work, request) {
            throw RequestRefusal(status: refusal.status, message: refusal.message)
        }
        var options = try AppendOptions(request)
        unsafe work.ifMatch = request.field(.ifMatch)
        if let field = try request.idempotencyKey() {
            options.idempotencyKey = unsafe store.digest(
                ofIdempotencyKey: field, for: work.key, by: work.caller.principal)
        }
        return options
    }

    /// A GET with a query asks for the offset of `from`, or for the count of `after`.
    @inline(never)
    mutating func preparePlace(
        _ work: inout TableWork, _ request: borrowing Request
    ) -> (status: HTTPStatus, message: ErrorText)? {
        do throws(RequestRefusal) {
            guard let text = try LogFrom.text(in: request.queryItems, request.span) else {
                return nil
            }
            work.form = .place
            unsafe work.from = text.unsafeBuffer
        } catch {
            return (error.status, error.message)
        }
        return nil
    }
}
