import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Machine
import Monitoring
import Pools
import Safety
import Storage
import Wire

/// One request to `/{t}/log/{k}`, from its arrival to its reply. It is carried out in steps, each on
/// the shard of one log. Most requests take one step; a fork takes two for each slice.
final class DurableCall {
    let name: LogName
    var request: DurableRequest
    var credential: Credential
    let consistency: TableConsistency
    var shape: ReplyShape
    var retention = AppendOptions()
    /// The connection, until the call has to wait. Then the ticket of its reply leads to it.
    var connection: Connection?
    var ticket: UInt64?
    var stepCount = 0
    /// The connection's later requests wait for the reply.
    var pausesConnection = true
    /// For PUT: the body, and the URL for `Location`.
    var body: SharedBytes?
    var location: String?
    /// For a live read: the client's network.
    var network: UInt64 = 0
    var payer: Payer { Payer(credential.caller(atMs: .min), network: network) }
    /// Under a map: the request's head, from which a replica makes the same call.
    var head: [UInt8] = []

    init(
        _ name: LogName, _ request: DurableRequest, _ credential: Credential,
        _ consistency: TableConsistency, _ connection: Connection, _ shape: ReplyShape
    ) {
        self.name = name
        self.request = request
        self.credential = credential
        self.consistency = consistency
        self.connection = connection
        self.shape = shape
    }
}

extension Log {
    var type: MediaType { MediaType(unsafe Array(contentType)) }
}

private final class StepResult<Value> {
    var value: Result<Value, DurableReply>?
}

extension Shard {
    // MARK: Steps

    /// Calls `run` on the shard of a log (if it writes, at the leader or in a draft), and then
    /// `then` on this one, once the writes that the result reveals are safe. A draft may call `run`
    /// twice.
    ///
    /// `run` checks access itself. `bytes` become its `work.value`. If the client has left, the call ends.
    mutating func step<Value>(
        _ call: DurableCall, at name: LogName, writes: Bool, bytes: RawSpan = RawSpan(),
        run: @escaping (inout Shard, TableWork, Key) throws(DurableReply) -> Value,
        then: @escaping (inout Shard, Result<Value, DurableReply>) -> Void
    ) {
        guard let connection = connection(of: call) else { return finish(call, .later(.tooBusy)) }
        guard !isForeign(name) else {
            return then(&self, .failure(.later("The log has moved to another node: try again")))
        }
        guard let table = table(named: name) else { return then(&self, .failure(.noLog)) }
        let result = StepResult<Value>()
        let logStep = unsafe LogStep { shard, work, key in
            do throws(DurableReply) {
                result.value = unsafe .success(try run(&shard, work, key))
                return true
            } catch {
                result.value = .failure(error)
                return !error.mustWait
            }
        }
        call.stepCount += 1
        func answered(_ shard: inout Shard, _ status: HTTPStatus, _ error: ErrorText?) {
            let failure = DurableReply(status, error: error)
            // Any other status is the node's: the step did not run, or its write is not safe.
            let value = (status == .ok ? result.value : nil) ?? .failure(failure)
            guard call.stepCount > Self.promptStepsMax else { return then(&shard, value) }
            shard.wait(call)
            shard.mail.postponed.append { then(&$0, value) }
        }
        let submitted = unsafe name.key.withUnsafeBytes { key in
            var work = unsafe TableWork(
                kind: writes ? .logStep : .get, form: .log,
                caller: call.credential.caller(atMs: turn.wallMs),
                table: table, hash: store.keyspace.hashing.hash(table, key.bytes), key: key,
                value: bytes.unsafeBuffer)
            work.consistency = call.consistency
            work.needsSync = writes && call.consistency == .strong
            if store.isInCluster, unsafe needsAgreement(work) { call.shape.insert(.agreed) }
            return unsafe work.with(logStep) { work in
                unsafe submit(work, from: connection) { shard, slot in
                    shard.wait(call)
                    return shard.mail.pending.ticket(in: slot) { shard, answer in
                        withExtendedLifetime(logStep) {}
                        unsafe answered(&shard, answer.status, answer.error)
                    }
                }
            }
        }
        switch submitted {
        case .pending: break
        case .busy: then(&self, .failure(.later(.tooBusy)))
        case .done(let outcome):
            if outcome.position > 0 { connection.revealedTurn = turn.number }
            unsafe answered(&self, outcome.status, outcome.error)
        }
        withExtendedLifetime(logStep) {}
    }

    /// A call's further steps wait for the next turn, so that a long fork delays nobody.
    private static var promptStepsMax: Int { 2 }

    /// A step whose failure is the call's reply.
    mutating func step<Value>(
        _ call: DurableCall, at name: LogName, writes: Bool, bytes: RawSpan = RawSpan(),
        run: @escaping (inout Shard, TableWork, Key) throws(DurableReply) -> Value,
        next: @escaping (inout Shard, Value) -> Void
    ) {
        unsafe step(
            call, at: name, writes: writes, bytes: bytes, run: run,
            then: { shard, result in
                switch result {
                case .success(let value): next(&shard, value)
                case .failure(let reply): shard.finish(call, reply)
                }
            })
    }

    mutating func table(named name: LogName) -> TableNumber? {
        store.table(name.table.bytes, adding: false)
    }

    // MARK: On the log's shard

    /// The record that a client asks for, if it may read or write it.
    mutating func record(for work: TableWork, _ key: Key) throws(DurableReply) -> Record? {
        let record = unsafe store.keyspace.get(key, at: turn.wallMs)
        let refusal =
            unsafe work.kind == .get ? readRefusal(work, record) : accessRefusal(work, record)
        if let refusal { throw unsafe DurableReply(namingKey(of: work, refusal)) }
        if work.grows, !work.isDraft, store.isHeldBack(work.caller) {
            throw .later("Writes arrive faster than snapshots can compact the journal: try again")
        }
        return unsafe record
    }

    /// The log that a client asks for, if it may; nil if the key is free.
    mutating func log(for work: TableWork, _ key: Key) throws(DurableReply) -> Record? {
        guard let record = try unsafe record(for: work, key) else { return nil }
        guard unsafe record.kind == .log else {
            throw .error(.conflict, "The key does not hold a log")
        }
        guard unsafe Log(record).durableStatus != .unfinished else {
            throw .later("The fork is still being created")
        }
        return unsafe record
    }

    /// The same for a request that needs a log.
    mutating func livingLog(for work: TableWork, _ key: Key) throws(DurableReply) -> Record {
        guard let record = try unsafe log(for: work, key) else { throw .noLog }
        guard unsafe Log(record).durableStatus != .deleted else { throw .deleted(.gone) }
        return unsafe record
    }

    mutating func logWrite(by work: TableWork, _ key: Key) -> LogWrite {
        unsafe LogWrite(
            key, by: work.caller.principal,
            reach: store.writing(work.table, work.caller).reach(at: work.key.bytes))
    }

    // MARK: The reply

    private mutating func connection(of call: DurableCall) -> Connection? {
        guard let ticket = call.ticket else { return call.connection }
        return connection(of: ticket)
    }

    /// Reserves the place of the reply. It must be called before the call is left for later.
    mutating func wait(_ call: DurableCall) {
        guard let connection = call.connection.take(),
            let slot = reserveSlot(orDisconnect: connection)
        else { return }
        call.ticket = awaitAnswer(connection, call.shape, in: slot, pauses: call.pausesConnection)
    }

    /// Gives `body` the connection when it is the call's turn to reply, unless the client has left.
    mutating func resume(_ call: DurableCall, _ body: (inout Shard, Connection) -> Void) {
        if let connection = call.connection.take() { return body(&self, connection) }
        guard let ticket = call.ticket.take() else { return }
        deliverInOrder(ticket) { shard, connection, _ in body(&shard, connection) }
    }

    mutating func finish(_ call: DurableCall, _ reply: DurableReply, _ body: SharedBytes? = nil) {
        resume(call) { shard, connection in
            let caller = call.credential.caller(atMs: shard.turn.wallMs)
            if reply.status.isTrouble {
                let topic = TopicText.of(table: call.name.table, key: call.name.key, isKey: true)
                shard.expectRefusal(of: caller, topic: topic, on: connection)
            }
            shard.send(reply, body, on: connection, call.shape, by: caller)
        }
    }

    /// `isEndless`: events follow the body, which has its own framing.
    mutating func send(
        _ reply: DurableReply, _ body: SharedBytes? = nil, on connection: Connection,
        _ shape: ReplyShape, by caller: Caller = .nobody, isEndless: Bool = false
    ) {
        var writer = unsafe beginReply(connection, shape, reply.status)
        HTTPReplyHead.field("X-Content-Type-Options", "nosniff", into: &writer)
        HTTPReplyHead.field("Content-Security-Policy", "sandbox; default-src 'none'", into: &writer)
        HTTPReplyHead.field("Cross-Origin-Resource-Policy", "same-origin", into: &writer)
        if shape.contains(.crossOrigin) {
            HTTPReplyHead.field(
                "Access-Control-Expose-Headers", DurableReply.exposedFields, into: &writer)
        }
        if shape.contains(.withToken) { writeToken(shape, into: &writer) }
        if caller.isSignedIn, body == nil {
            writeQuota(of: caller.principal.rawValue, into: &writer)
        }
        let errorBody = reply.error?.body ?? []
        if let error = reply.error {
            HTTPReplyHead.field("Content-Type", "application/json", into: &writer)
            HTTPReplyHead.field("Cache-Control", "no-store", into: &writer)
            if reply.status.isRefusal { reportRefusal(connection, reply.status, error) }
        }
        let hasBody = reply.status.allowsBody && !shape.contains(.headOnly)
        if isEndless {
            if !shape.contains(.version10) { HTTPReplyHead.framing(.chunked, into: &writer) }
        } else if hasBody {
            let count = body?.count ?? errorBody.count
            HTTPReplyHead.framing(.length(UInt64(count)), into: &writer)
        }
        commit(connection, writer)
        // `Location` can be longer than the room of a head.
        var rest = Array(reply.fields.utf8) + "\r\n\r\n".utf8 + (hasBody ? errorBody : [])
        // The body is counted already, and a copy outside the blocks might be refused.
        let copiedMax = transport.pool.isExhausted ? 0 : ReplyMemory.inlineBytesMax
        let long = body.flatMap { hasBody && $0.count > copiedMax ? $0 : nil }
        if let body, hasBody, long == nil { rest.append(bytes: body.span) }
        let isSent = append(connection, rest.bytes)
        if !isSent || long.map({ append(connection, LongPart($0)) }) == false { close(connection) }
    }
}
