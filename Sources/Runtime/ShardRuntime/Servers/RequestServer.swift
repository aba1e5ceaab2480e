package import Accounts
package import Buffers
package import HTTP2
package import HTTPAPI
import Machine
package import Pools
package import Wire

/// What the runtime asks of the server of requests, which is `HTTPServer`. It serves each connection
/// that no other protocol has taken.
package protocol RequestServer: Conversation, KeyFinder {
    // MARK: Connections

    /// Who gets the long reply that is in progress, if a revocation must end it.
    static func credential(of connection: Connection, on shard: inout Shard) -> Credential?
    /// The memory of the body that is arriving; nil if there is none.
    static func bodyBytes(of connection: Connection, on shard: inout Shard) -> Int?
    /// The memory of the long reply that is in progress.
    static func bufferBytes(of connection: Connection, on shard: inout Shard) -> Int

    // MARK: HTTP/2

    /// Serves the connections that carry streams of HTTP/2.
    static var http2: any Conversation.Type { get }
    /// Makes a connection such a carrier. False: there is no memory for that.
    static func beginHTTP2(for connection: Connection, on shard: inout Shard) -> Bool
    /// Adds the frames of this turn to a carrier's output.
    static func produceFrames(
        of session: HTTP2Session, for connection: Connection, on shard: inout Shard)

    // MARK: Replies

    static func reply(
        to connection: Connection, shape: ReplyFormat, status: HTTPStatus, extras: AnswerExtras,
        body: ReplyBody, on shard: inout Shard)
    /// `long` contains the answer's body, if that is in shared memory.
    @unsafe static func reply(
        to connection: Connection, shape: ReplyFormat, with answer: WorkAnswer, long: SharedBytes?,
        on shard: inout Shard)
    /// Takes an answer whose recipient is `Recipient.part`.
    @unsafe static func receive(
        _ answer: WorkAnswer, long: SharedBytes?, asPart index: Int, of request: UInt32,
        on shard: inout Shard)
    /// The ticket of the reply to a request that has parts.
    static func ticket(of request: UInt32, on shard: inout Shard) -> UInt64
    /// Continues a reply that is produced while its client reads it.
    static func produce(for connection: Connection, on shard: inout Shard)
    /// Writes the head of a reply whose body is a stream of events.
    static func writeStreamHead(
        to connection: Connection, shape: ReplyFormat, on shard: inout Shard)
    /// Replies with an error instead of that head.
    static func refuse(_ stream: SubscriberID, with refusal: RequestRefusal, on shard: inout Shard)

    // MARK: Messages and time

    /// Takes a message of the kind `list` or `readAnswer`.
    static func receive(_ message: MessageView, from sender: Int, on shard: inout Shard)
    /// For whose turn a message of the kind `read` or `list` waits on a busy shard.
    static func payer(of message: MessageView) -> Tenant
    /// Queues the reads of a message behind `earlier` ones, and returns how many are queued now.
    static func queueReads(
        of message: MessageView, after earlier: Int, from sender: Int, on shard: inout Shard
    ) -> Int
    /// Answers the queued reads together.
    static func answerReads(count: Int, from sender: Int, on shard: inout Shard)
    /// `Turn.date` has changed.
    static func dateDidChange(on shard: inout Shard)
}
