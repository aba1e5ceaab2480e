import Buffers
import HTTPAPI
import HTTPServer
import Keyspace
import Live
import Safety
import ShardRuntime
import Wire

/// The replies to the operations on `/ws`.
extension WebSocketSession {
    /// `long` contains the reply's body, if that is sent from shared memory.
    func send(_ reply: SocketReply, error: ErrorText?, long: SharedBytes?, on shard: inout Shard) {
        shard.recordRefusal(connection, status: reply.status, error: error)
        if connection.logsRefusals {
            shard.logOperationIfRefused(
                id: reply.id, on: connection, status: reply.status, error: error)
        }
        let rest = reply.rest
        var fits = false
        shard.writeOutput(to: connection) { writer in
            WebSocketFrame.writeHead(.text, payloadCount: reply.byteCount, into: &writer)
            reply.writeHead(into: &writer)
            fits = writer.hasCapacity(rest.count + 1)
            guard fits else { return }
            writer.write(rest)
            writer.write(SocketReply.tail)
        }
        if fits { return }
        let tail = SocketReply.tail
        let isSent: Bool
        if let long, !rest.isEmpty, let range = long.span.byteOffsets(of: rest) {
            isSent = shard.appendOutput(connection, part: LongPart(long, range))
        } else {
            isSent = shard.appendOutput(connection, rest)
        }
        let isWhole = isSent && shard.appendOutput(connection, tail.bytes)
        if !isWhole { shard.close(connection) }
    }

    func sendOK(id: RawSpan, on shard: inout Shard) {
        send(SocketReply(id: id, status: .ok, body: RawSpan()), error: nil, long: nil, on: &shard)
    }

    func sendError(id: RawSpan, _ status: HTTPStatus, _ message: ErrorText, on shard: inout Shard) {
        ByteWriter.withScratch(capacity: message.bodyByteCount) { writer in
            message.write(into: &writer)
            let body = writer.bytes()
            send(
                SocketReply(id: id, status: status, body: body), error: message, long: nil,
                on: &shard)
        }
    }

    /// Sends the error for a topic that the client may not read.
    func sendRefusal(
        id: RawSpan, of topic: Streams.RequestedTopic, to caller: Caller, on shard: inout Shard
    ) {
        guard caller.isSignedIn else {
            return sendError(id: id, .unauthorized, tokenRefusal, on: &shard)
        }
        let reason = shard.readDeniedError(
            in: topic.table, key: topic.key, isKey: topic.isKey, caller: caller)
        sendError(id: id, .forbidden, reason, on: &shard)
    }

    /// A page of keys: `{"id":1,"status":200,"keys":["a"],"cursor":"…"}`.
    func sendKeys(_ page: KeyPage, id: [UInt8], on shard: inout Shard) {
        var text = Array(#"{"id":"#.utf8) + id
        text += #","status":200,"keys":"#.utf8
        text += page.json
        if let last = page.last {
            text += #","cursor":""#.utf8
            text += [UInt8](capacity: Cursor.byteCount(last.bytes)) {
                Cursor.write(last.bytes, into: &$0)
            }
            text += "\"".utf8
        }
        text += "}".utf8
        sendFrame(text.bytes, as: .text, on: &shard)
    }
}
