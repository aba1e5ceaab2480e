import Accounts
import Buffers
import HTTPAPI
import Keyspace
import Monitoring
import Pools
import ShardRuntime
import Storage

/// One request to `/{t}/log/{k}`, from its arrival to its reply. It is executed in steps, each on
/// the shard of one log. Most requests take one step; a fork takes two for each slice.
final class DurableCall {
    let name: LogName
    var request: DurableRequest
    var credential: Credential
    let consistency: TableConsistency
    var format: ReplyFormat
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
    var tenant: Tenant { Tenant(credential.caller(atMs: .min), network: network) }
    /// Under a map: the request's head, from which a replica makes the same call.
    var head: [UInt8] = []

    init(
        _ name: LogName, request: DurableRequest, credential: Credential,
        consistency: TableConsistency, connection: Connection, format: ReplyFormat
    ) {
        self.name = name
        self.request = request
        self.credential = credential
        self.consistency = consistency
        self.connection = connection
        self.format = format
    }

    // MARK: Steps

    /// Runs a `KeyStep` with the client's rights. If the client has left, the call ends.
    func runStep<Value>(
        _ kind: KeyStep.Kind, at name: LogName, bytes: RawSpan = RawSpan(),
        skipsRules: Bool = false, on shard: inout Shard,
        run: @escaping (inout Shard, borrowing LentKey) throws(DurableReply) -> Value,
        then: @escaping (inout Shard, Result<Value, DurableReply>) -> Void
    ) {
        guard let connection = clientConnection(on: &shard) else {
            return finish(with: .retryLater(.tooBusy), on: &shard)
        }
        guard !shard.isServedElsewhere(KeyName(name)) else {
            return then(
                &shard, .failure(.retryLater("The log has moved to another node: try again")))
        }
        guard let table = name.tableNumber(on: &shard) else {
            return then(&shard, .failure(.noLog))
        }
        if shard.needsConsensus(table: table, requested: consistency, isRead: kind == .read)
            || (kind != .read && shard.store.logsNeedMajority(in: table))
        {
            format.insert(.committed)
        }
        stepCount += 1
        let caller = credential.caller(atMs: shard.turn.wallMs)
        var step = KeyStep(kind, key: name.key, in: table, as: caller)
        step.consistency = consistency
        shard.submit(
            skipsRules ? step.skippingRules() : step, value: bytes, from: connection,
            willWait: reserveReplySlot, run: run
        ) { shard, result in
            guard self.stepCount > Self.promptStepsMax else { return then(&shard, result) }
            self.reserveReplySlot(on: &shard)
            shard.runLater(onShard: shard.shardIndex) { then(&$0, result) }
        }
    }

    /// A call's further steps wait for the next turn, so that a long fork delays nobody.
    private static var promptStepsMax: Int { 2 }

    /// A step on the call's own log, whose failure is the call's reply.
    func runStep<Value>(
        _ kind: KeyStep.Kind, bytes: RawSpan = RawSpan(), on shard: inout Shard,
        run: @escaping (inout Shard, borrowing LentKey) throws(DurableReply) -> Value,
        next: @escaping (inout Shard, Value) -> Void
    ) {
        runStep(kind, at: name, bytes: bytes, on: &shard, run: run) { shard, result in
            switch result {
            case .success(let value): next(&shard, value)
            case .failure(let reply): self.finish(with: reply, on: &shard)
            }
        }
    }

    // MARK: The reply

    private func clientConnection(on shard: inout Shard) -> Connection? {
        guard let ticket else { return connection }
        return shard.connection(ofTicket: ticket)
    }

    /// Reserves the slot of the reply. It must be called before the call is left for later.
    func reserveReplySlot(on shard: inout Shard) {
        guard let connection = self.connection.take(),
            let slot = shard.reserveReplySlot(orDisconnect: connection)
        else { return }
        ticket = shard.enqueuePendingReply(
            connection, format: format, in: slot, pauses: pausesConnection)
    }

    /// Gives `body` the connection when it is the call's turn to reply, unless the client has left.
    func withConnection(on shard: inout Shard, _ body: (inout Shard, Connection) -> Void) {
        if let connection = self.connection.take() { return body(&shard, connection) }
        guard let ticket = self.ticket.take() else { return }
        shard.deliverReplyInOrder(ticket) { shard, connection, _ in body(&shard, connection) }
    }

    func finish(with reply: DurableReply, body: SharedBytes? = nil, on shard: inout Shard) {
        withConnection(on: &shard) { shard, connection in
            let caller = credential.caller(atMs: shard.turn.wallMs)
            if reply.status.isReportable {
                let topic = TopicText.make(table: name.table, key: name.key, isKey: true)
                shard.describePendingRefusal(of: caller, topic: topic, on: connection)
            }
            LogRoute.sendReply(
                reply, body: body, to: connection, format: format, by: caller, on: &shard)
        }
    }
}
