public import Buffers
public import HTTPAPI
public import Keyspace
import Safety
import Storage

/// A handler whose connection may carry a stream of events, and operations whose replies come in
/// any order. The shard writes the events itself, and leaves the end of the stream to the handler.
public protocol StreamHandler: ConnectionHandler {
    /// Whether the handler has begun to end the connection.
    var isEnding: Bool { get }

    /// The stream can't go on. `mayRetry`: the same subscription may succeed later.
    func endStream(because reason: StaticString, mayRetry: Bool, on shard: inout Shard)

    /// The reply for a ticket of `Shard.makeTicket(in:forOperation:of:on:)` has come, perhaps after
    /// the connection was closed. `long` contains its body, if that is in shared memory.
    func operationDidComplete(
        with reply: SocketReply, error: ErrorText?, long: SharedBytes?, on shard: inout Shard)

    /// Sends the reply to an operation that has needed no ticket.
    func send(_ reply: SocketReply, error: ErrorText?, long: SharedBytes?, on shard: inout Shard)
}

/// Speaks another protocol on a WebSocket's stream. Its client gets no ids, no control messages and
/// no event as it is. Its keys carry messages, and its prefixes records.
public protocol StreamTranslator: AnyObject {

    /// Not nil while the client may get what `translateEvent` returns, unless that is `except`
    /// this.
    var sharingID: UInt64? { get }

    /// A message for all clients; nil if each must `receiveEvent` it. `except` is 0 or a
    /// `sharingID`.
    func translateEvent(_ text: [UInt8], of key: [UInt8]) -> (text: [UInt8], except: UInt64)?

    func receiveEvent(_ text: [UInt8], of key: [UInt8], in shard: inout Shard)

    /// A subscription has become live, perhaps not for the first time.
    func didSubscribe(to topic: [UInt8], isKey: Bool, in shard: inout Shard)

    /// The records of all prefixes will be received again.
    func beginResync()

    /// The client has missed an event. It must get no later one.
    func didMissEvent(in shard: inout Shard)
}

/// An operation whose reply is pending. The reply's slot has only the operation's number.
@usableFromInline package struct PendingOperation {
    let id: [UInt8]
    let handler: any StreamHandler
    let connection: UInt32
}

extension Shard {
    /// A ticket whose reply goes to the handler, outside the order of the connection's replies.
    public mutating func makeTicket(
        in slot: consuming SlotReservation, forOperation id: [UInt8], of handler: any StreamHandler,
        on connection: Connection
    ) -> UInt64 {
        let operation = PendingOperation(id: id, handler: handler, connection: connection.number)
        return mail.pending.makeTicket(
            in: slot, for: .operation(mail.operations.insertAssumingCapacity(operation)))
    }

    @inline(never)
    mutating func completeOperation(
        _ id: SlotID<PendingOperation>, with reply: WorkReply, long: SharedBytes?
    ) {
        let operation = mail.operations.remove(id)
        let text = unsafe SocketReply(
            id: operation.id.bytes, status: reply.status, body: reply.body.bytes,
            isRecord: reply.tag != nil)
        unsafe operation.handler.operationDidComplete(
            with: text, error: reply.error, long: long, on: &self)
    }

    /// Carries out an operation of a handler's client. The handler sends the reply at once, unless
    /// `ticket` is called. Returns the table if a write to it is now waiting for a majority.
    public mutating func submit(
        _ operation: KeyOperation, id: RawSpan, of handler: any StreamHandler,
        on connection: Connection, ticket: (inout Shard, consuming SlotReservation) -> UInt64
    ) -> TableNumber? {
        var orderedTable: TableNumber?
        let submitted = unsafe withWork(of: operation) { shard, work, isKnown in
            let submitted = unsafe shard.submit(
                work, inUnknownTable: isKnown ? nil : operation.table, from: connection,
                ticket: ticket)
            if isKnown, shard.store.isInCluster, unsafe shard.isOrderedWrite(work) {
                orderedTable = work.table
            }
            return submitted
        }
        guard let outcome = immediateOutcome(of: submitted) else { return orderedTable }
        markUncommittedReply(revealing: outcome, to: connection)
        unsafe withBody(of: outcome) { shard, body, long in
            let reply = SocketReply(
                id: id, status: outcome.status, body: body, isRecord: outcome.tag != nil)
            unsafe handler.send(reply, error: outcome.error, long: long, on: &shard)
        }
        return nil
    }

    @inline(never)
    package func streamHandler(of connection: Connection) -> (any StreamHandler)? {
        handler(of: connection) as? any StreamHandler
    }
}
