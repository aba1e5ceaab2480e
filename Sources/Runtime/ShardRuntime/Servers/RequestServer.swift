package import Accounts
package import Buffers
package import HTTP2
package import HTTPAPI
import Machine
package import Pools
package import Wire

/// What the runtime asks of the server of requests, which is `HTTPServer`. It serves each connection
/// that no other protocol has taken.
package protocol RequestServer: ConnectionServer, KeyFinder {
    // MARK: Connections

    /// Whether the input begins with a whole request for a stream of events, or for a WebSocket.
    static func beginsSubscription(
        _ input: RawSpan, on connection: Connection, in shard: inout Shard
    ) -> Bool
    /// Who gets the long reply that is in progress, if a revocation must end it.
    static func credential(of connection: Connection, on shard: inout Shard) -> Credential?
    /// The memory of the body that is arriving; nil if there is none.
    static func arrivingBodyBytes(of connection: Connection, in states: borrowing ModuleStates)
        -> Int?
    /// The memory of the long reply that is in progress.
    static func replyBufferBytes(of connection: Connection, on shard: inout Shard) -> Int

    // MARK: HTTP/2

    /// Serves the connections that carry streams of HTTP/2.
    static var http2: any ConnectionServer.Type { get }
    /// Switches a connection to HTTP/2.
    static func beginHTTP2(for connection: Connection, on shard: inout Shard)
    /// Adds the frames of this turn to the output of an HTTP/2 connection.
    static func produceFrames(
        of session: HTTP2Session, for connection: Connection, on shard: inout Shard)

    // MARK: Replies

    static func sendReply(
        to connection: Connection, format: ReplyFormat, status: HTTPStatus, extras: ReplyExtras,
        body: ReplyBody, on shard: inout Shard)
    /// `long` contains the reply's body, if that is in shared memory.
    @unsafe static func sendReply(
        to connection: Connection, format: ReplyFormat, with reply: WorkReply, long: SharedBytes?,
        on shard: inout Shard)
    /// Handles a reply whose recipient is `Recipient.part`.
    @unsafe static func receivePartReply(
        _ reply: WorkReply, long: SharedBytes?, asPart index: Int, of request: UInt32,
        on shard: inout Shard)
    /// The ticket of the reply to a request that has parts.
    static func replyTicket(of request: UInt32, in states: borrowing ModuleStates) -> UInt64
    /// Continues a reply that is produced while its client reads it.
    static func produceOutput(for connection: Connection, on shard: inout Shard)
    /// Writes the head of a reply whose body is a stream of events.
    static func writeStreamHead(
        to connection: Connection, format: ReplyFormat, on shard: inout Shard)
    /// Replies with an error instead of that head.
    static func refuseStream(
        _ stream: SubscriberID, with refusal: RequestRefusal, on shard: inout Shard)

    // MARK: Messages and time

    /// Handles a message of the kind `list` or `readReply`.
    static func handleMessage(_ message: MessageView, from sender: Int, on shard: inout Shard)
    /// For whose turn a message of the kind `read` or `list` waits on a busy shard.
    static func tenant(of message: MessageView) -> Tenant
    /// Queues the reads of a message behind `earlier` ones, and returns how many are queued now.
    static func queueReads(
        of message: MessageView, after earlier: Int, from sender: Int, on shard: inout Shard
    ) -> Int
    /// Answers the queued reads together.
    static func serveQueuedReads(count: Int, from sender: Int, on shard: inout Shard)
    /// `Turn.date` has changed.
    static func dateDidChange(on shard: inout Shard)
}
