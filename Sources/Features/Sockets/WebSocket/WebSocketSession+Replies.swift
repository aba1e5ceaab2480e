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
    /// `sharedBody` contains the reply's body, if that is sent from shared memory.
    func send(
        _ reply: SocketReply, error: @autoclosure () -> ErrorText?, sharedBody: SharedBytes? = nil,
        on shard: inout Shard
    ) {
        if reply.status.isReportable {
            shard.recordRefusal(connection, status: reply.status, error: error())
        }
        if connection.logsRefusals {
            shard.logOperationIfRefused(
                id: reply.id, on: connection, status: reply.status, error: error())
        }
        var writer = unsafe shard.outputWriter(for: connection)
        WebSocketFrame.writeHead(.text, payloadCount: reply.byteCount, into: &writer)
        reply.writeHead(into: &writer)
        let rest = reply.rest
        if writer.hasCapacity(rest.count + 1) {
            writer.write(rest)
            writer.write(SocketReply.tail)
            return shard.commitOutput(connection, from: writer)
        }
        shard.commitOutput(connection, from: writer)
        let tail = SocketReply.tail
        let isSent: Bool
        if let sharedBody, !rest.isEmpty, let range = sharedBody.span.byteOffsets(of: rest) {
            isSent = shard.appendOutput(connection, part: LongPart(sharedBody, range))
        } else {
            isSent = shard.appendOutput(connection, rest)
        }
        let isWhole = isSent && shard.appendOutput(connection, tail.bytes)
        if !isWhole { shard.close(connection) }
    }

    func sendOK(id: RawSpan, on shard: inout Shard) {
        send(SocketReply(id: id, status: .ok, body: RawSpan()), error: nil, on: &shard)
    }

    @unsafe func send(_ outcome: Outcome, id: RawSpan, on shard: inout Shard) {
        // The request's decoded text is no longer needed, so the scratch memory can be reused.
        unsafe shard.withBody(of: outcome) { shard, body, long in
            let reply = SocketReply(
                id: id, status: outcome.status, body: body, isRecord: outcome.tag != nil)
            unsafe send(reply, error: outcome.error, sharedBody: long, on: &shard)
        }
    }

    func sendError(id: RawSpan, _ status: HTTPStatus, _ message: ErrorText, on shard: inout Shard) {
        ByteWriter.withScratch(capacity: message.bodyByteCount) { writer in
            message.write(into: &writer)
            let body = writer.bytes()
            send(SocketReply(id: id, status: status, body: body), error: message, on: &shard)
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
        let keys = page.json
        let head = Array("{\"id\":".utf8) + id + ",\"status\":200,\"keys\":".utf8
        let cursorName: StaticString = ",\"cursor\":\""
        var count = head.count + keys.count + 1
        if let last = page.last {
            count += cursorName.utf8CodeUnitCount + Cursor.byteCount(last.bytes) + 1
        }
        var writer = unsafe shard.outputWriter(for: connection)
        WebSocketFrame.writeHead(.text, payloadCount: count, into: &writer)
        writer.write(head.bytes)
        shard.commitOutput(connection, from: writer)
        guard shard.appendOutput(connection, keys.bytes) else { return shard.close(connection) }
        writer = unsafe shard.outputWriter(for: connection)
        if let last = page.last {
            writer.write(cursorName)
            Cursor.write(last.bytes, into: &writer)
            writer.write(byte: UInt8(ascii: "\""))
        }
        writer.write(SocketReply.tail)
        shard.commitOutput(connection, from: writer)
    }
}
