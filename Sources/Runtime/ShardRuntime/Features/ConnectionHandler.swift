public import Accounts
public import Identity
public import Pools
public import Safety

/// A feature's protocol on a connection. One handler may serve several connections.
///
/// The shard may call a handler while that is calling the shard, as `updateState` calls
/// `updateDeadline`. So a handler must not lend one of its own properties as `inout` to such a
/// call.
public protocol ConnectionHandler: AnyObject {
    /// Who has signed in. The shard watches for its revocation.
    var credential: Credential { get }

    /// Consumes the first command or frame, and returns how many bytes it was; 0 if more are needed.
    func consumeInput(_ bytes: RawSpan, from connection: Connection, on shard: inout Shard) -> Int

    /// Something has happened to the connection. Sets the deadline for what comes next.
    func updateDeadline(of connection: Connection, on shard: inout Shard)

    /// The deadline that `updateDeadline` set has passed.
    func handleTimeout(of connection: Connection, on shard: inout Shard)

    /// The node shuts down: ends the conversation as the protocol prescribes.
    func drain(_ connection: Connection, on shard: inout Shard)

    /// The socket receives no more; `result` is 0 or a negative errno. False: it ends like any other.
    func inputDidEnd(of connection: Connection, result: Int32, on shard: inout Shard) -> Bool

    /// The connection is closed, and the shard has forgotten its handler.
    func didClose(_ connection: Connection, on shard: inout Shard)

    /// The reply to `Shard.beginLogin` has come.
    func loginDidComplete(_ reply: LoginReply, on shard: inout Shard)

    /// `credential` has been revoked.
    func loginWasRevoked(on shard: inout Shard)

    /// Describes the client for operators.
    func describeClient(of connection: Connection) -> ClientDescription

    /// How much the connection holds of `requestBodies`, or of a pool that its feature has added.
    func usage(of pool: PoolName, heldBy connection: Connection) -> Int

    /// Whether the client sends so fast that the connection should keep the memory of its input.
    var keepsInputMemory: Bool { get }
}

extension ConnectionHandler {
    /// Lets the connection end like any other.
    public func inputDidEnd(of connection: Connection, result: Int32, on shard: inout Shard) -> Bool
    {
        false
    }
    /// Does nothing.
    public func loginDidComplete(_ reply: LoginReply, on shard: inout Shard) {}
    /// False.
    public var keepsInputMemory: Bool { false }
}

/// What a handler knows of its client.
public struct ClientDescription {
    let protocolName: String?
    let address: IPAddress?
    let userName: String?

    /// `protocolName` is nil for a socket that has no client, such as a listener. Without `address` and
    /// `userName`, the socket's peer and the credential's user are shown.
    public init(protocolName: String?, address: IPAddress? = nil, userName: String? = nil) {
        self.protocolName = protocolName
        self.address = address
        self.userName = userName
    }
}

@usableFromInline package typealias HandlerID = SlotID<HandlerSlot>

/// What the shard keeps for a connection that has a handler. The connection has only its number.
@usableFromInline package struct HandlerSlot {
    let handler: any ConnectionHandler
    package var translator: (any StreamTranslator)? = nil
    /// A page of keys that is being collected.
    package var listing: UInt32? = nil
}

extension Shard {
    /// What writes the events of a connection's stream, unless `Live` does.
    package func translator(of number: UInt32) -> (any StreamTranslator)? {
        transport.connection(number).handlerID.flatMap { handlers[$0].translator }
    }

    /// From its next byte on, the handler serves the connection.
    public mutating func installHandler(_ handler: any ConnectionHandler, on connection: Connection)
    {
        invariant(connection.handlerID == nil, "a connection gets a second handler")
        connection.session = .handler(
            handlers.insertAssumingCapacity(HandlerSlot(handler: handler)))
        // `Connection: close` applied only to HTTP.
        connection.keepOpenAfterReply()
        updateSpareSlotBytes()
    }

    /// Ends the handler's part in a connection that has opened a stream. It goes on as a stream of
    /// HTTP does, and closes when that ends.
    package mutating func leaveToStream(_ connection: Connection) {
        guard let id = connection.handlerID else { return }
        removeHandler(id, from: connection)
        connection.session = .http
    }

    /// The connection's handler; nil if it speaks one of the node's own protocols.
    public func handler(of connection: Connection) -> (any ConnectionHandler)? {
        connection.handlerID.map { handlers[$0].handler }
    }

    /// Unlike `listing(of:)` it touches no reference count, so hot paths may ask.
    @inline(__always)
    package func listingID(of connection: Connection) -> UInt32? {
        if case .listing(let id) = connection.stream { return id }
        guard let id = connection.handlerID else { return nil }
        return handlers[id].listing
    }

    @inline(never)
    mutating func updateHandlerDeadline(_ id: HandlerID, of connection: Connection) {
        let handler = handlers[id].handler
        handler.updateDeadline(of: connection, on: &self)
    }

    @inline(never)
    mutating func removeHandler(_ id: HandlerID, from connection: Connection) {
        connection.session = .unknown
        let slot = handlers.remove(id)
        updateSpareSlotBytes()
        slot.handler.didClose(connection, on: &self)
    }
}

/// Passes a connection's input to its handler.
enum HandlerInput: InputReader {
    /// Kept apart, so that the other protocols count no reference.
    @inline(never)
    static func consumeNextRequest(_ connection: Connection, bytes: RawSpan, on shard: inout Shard)
        -> Int
    {
        shard.handler(of: connection)?.consumeInput(bytes, from: connection, on: &shard) ?? 0
    }
}
