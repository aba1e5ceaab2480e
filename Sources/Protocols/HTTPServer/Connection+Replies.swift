public import Buffers
import Glibc
public import HTTPAPI
import Monitoring
import Safety
public import ShardRuntime
import Storage
public import Wire

/// Writes the replies of HTTP/1.1.
extension Connection {
    func refuseBody(_ raw: RawSpan?, on shard: inout Shard) {
        refuseRequest(
            .serviceUnavailable, "Too many request bodies are arriving at once: try again",
            toHead: raw?.begins(with: "HEAD ") == true, raw: raw, on: &shard)
    }

    /// Refuses a connection that is over its `ConnectionLimit`, and closes it.
    public func replyFull(_ shape: ReplyFormat, on shard: inout Shard) {
        flags.insert(.closeAfterReply)
        var reply = unsafe beginReply(shape.union(.closes), .serviceUnavailable, on: &shard)
        HTTPReplyHead.writeField("Retry-After", "1", into: &reply)
        finishError(shape, .serviceUnavailable, Requests.noRoomForConnection, reply, on: &shard)
    }

    /// Answers with 503 if there is no memory for a copy of a body. Once the head of a reply is
    /// written, only closing the connection is left. True: the request is answered.
    public func refuseBody(_ shape: ReplyFormat, bytes: Int, on shard: inout Shard) -> Bool {
        if shape.contains(.headOnly) || shard.hasCapacity(forCopyOf: bytes) { return false }
        var reply = unsafe beginReply(shape, .serviceUnavailable, on: &shard)
        HTTPReplyHead.writeField("Retry-After", "1", into: &reply)
        finishError(
            shape, .serviceUnavailable, "Clients have filled --client-memory", reply, on: &shard)
        return true
    }

    /// Sends a complete JSON reply with status 200. Head and body must fit `replyReserveBytes`.
    func replyJSON(_ shape: ReplyFormat, _ body: RawSpan, on shard: inout Shard) {
        guard shape.isDisjoint(with: [.closes, .version10, .crossOrigin]) else {
            return reply(shape, .ok, contentType: "application/json", body, on: &shard)
        }
        var writer = unsafe shard.outputWriter(for: self)
        shard.metrics.counters.replies2xx &+= 1
        shard[.http].okHead.write(contentLength: body.count, into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        if !shape.contains(.headOnly) { writer.write(body) }
        shard.commitOutput(self, from: writer)
    }

    /// Sends a complete reply. Head and body must fit `replyReserveBytes`.
    public func reply(
        _ shape: ReplyFormat, _ status: HTTPStatus, contentType: StaticString, _ body: RawSpan,
        on shard: inout Shard
    ) {
        var writer = unsafe beginReply(shape, status, on: &shard)
        HTTPReplyHead.writeField("Content-Type", contentType, into: &writer)
        HTTPReplyHead.writeFramingField(.length(UInt64(body.count)), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        if !shape.contains(.headOnly) { writer.write(body) }
        shard.commitOutput(self, from: writer)
    }

    /// Sends a complete reply with an error as JSON.
    public func replyError(
        _ shape: ReplyFormat, _ status: HTTPStatus, _ message: ErrorText, on shard: inout Shard
    ) {
        let writer = unsafe beginReply(shape, status, on: &shard)
        finishError(shape, status, message, writer, on: &shard)
    }

    /// Writes the status line and the fields that every reply has. The caller adds its own.
    @unsafe @_lifetime(immortal)
    public func beginReply(_ shape: ReplyFormat, _ status: HTTPStatus, on shard: inout Shard)
        -> ByteWriter
    {
        shard.metrics.counters.countReply(status)
        var writer = unsafe shard.outputWriter(for: self)
        HTTPReplyHead.writeStatusAndCommonFields(
            status, keepAlive: !shape.contains(.closes),
            minorVersion: shape.contains(.version10) ? 0 : 1, date: shard.turn.date, into: &writer)
        if shape.contains(.crossOrigin) { Requests.allowOrigin(shape, into: &writer, on: &shard) }
        if status == .unauthorized {
            HTTPReplyHead.writeField("WWW-Authenticate", "Bearer", into: &writer)
        }
        return writer
    }

    /// Completes a reply that `beginReply` has begun, with an error as JSON.
    public func finishError(
        _ shape: ReplyFormat, _ status: HTTPStatus, _ message: ErrorText, _ begun: ByteWriter,
        on shard: inout Shard
    ) {
        if status.isRefusal { shard.reportRefusal(self, status: status, error: message) }
        var writer = begun
        HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
        HTTPReplyHead.writeFramingField(.length(UInt64(message.bodyByteCount)), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        if !shape.contains(.headOnly) { message.write(into: &writer) }
        shard.commitOutput(self, from: writer)
    }

    /// Replies to a request that can't be served, and closes the connection. A reply to HEAD never
    /// has a body, even if the request was malformed.
    public func refuseRequest(
        _ status: HTTPStatus, _ message: ErrorText, toHead: Bool = false, on shard: inout Shard
    ) {
        refuseRequest(status, message, toHead: toHead, raw: nil, on: &shard)
    }

    /// `raw` begins with the request, for the log.
    @inline(never)
    func refuseRequest(
        _ status: HTTPStatus, _ message: ErrorText, toHead: Bool, raw: RawSpan?,
        on shard: inout Shard
    ) {
        let isNoted = Requests.beginNote(self, unserved: raw, on: &shard)
        defer { if isNoted { shard.attachLoggedRequestToReply(on: self) } }
        let head = Requests.unserved(self, raw, on: shard)
        var shape = ReplyFormat(origin: shard.settings.origins.originID(inHead: head.bytes))
        shape.insert(.closes)
        let method = arriving.map { shard[.http].arriving[$0].head.method }
        if toHead || method == .head {
            shape.insert(.headOnly)
        }
        var event = shard.activityEvent(for: self)
        let note = LoggedRequest(requestLine: head.bytes)
        if note.path != "-" { event.request = "\(note.method) \(note.path)" }
        shard.describePendingRefusal(as: event, on: self)
        RequestBodies.dropArriving(self, on: &shard)
        flags.insert(.closeAfterReply)
        replyError(shape, status, message, on: &shard)
    }

    /// While the node loads, a record that is not there yet may still appear. So the reply is 503
    /// and not 404.
    public func replyLoading(_ shape: ReplyFormat, on shard: inout Shard) {
        var writer = unsafe beginReply(shape, .serviceUnavailable, on: &shard)
        HTTPReplyHead.writeField("Retry-After", "1", into: &writer)
        finishError(shape, .serviceUnavailable, "The node is still loading", writer, on: &shard)
    }

    /// Writes an outcome of this shard as a reply.
    @unsafe public func replyOutcome(
        _ shape: ReplyFormat, _ outcome: Outcome, on shard: inout Shard
    ) {
        if outcome.position > 0 {
            revealedTurn = shard.turn.number
        }
        if outcome.status.isRefusal {
            unsafe shard.reportRefusal(self, status: outcome.status, error: outcome.error)
        }
        let count = unsafe outcome.bodyByteCount(shard.store.owners)
        var writer = unsafe KeyRoute.beginAnswer(
            self, shape, outcome.status, tag: outcome.tag, outcome.extras, count: count, on: &shard)
        guard !shape.contains(.headOnly), count > 0 else {
            return shard.commitOutput(self, from: writer)
        }
        if writer.hasCapacity(count) {
            unsafe outcome.writeBody(shard.store.owners, into: &writer)
            return shard.commitOutput(self, from: writer)
        }
        shard.commitOutput(self, from: writer)
        let isSent: Bool
        if let long = unsafe shard.sharedText(outcome, count: count) {
            isSent = KeyRoute.append(self, long, shape, outcome.extras, on: &shard)
        } else {
            let body = unsafe outcome.copyBody(shard.store.owners, count: count)
            isSent = shard.appendOutput(self, body.bytes)
        }
        if !isSent { shard.close(self) }
    }

    /// Writes a reply from another shard's answer. A long body is sent without a copy.
    @unsafe func replyAnswer(
        _ shape: ReplyFormat, _ answer: WorkReply, _ long: SharedBytes?, on shard: inout Shard
    ) {
        if answer.status.isRefusal {
            unsafe shard.reportRefusal(self, status: answer.status, error: answer.error)
        }
        let writer = unsafe KeyRoute.beginAnswer(
            self, shape, answer.status, tag: answer.tag, answer.extras, count: answer.body.count,
            on: &shard)
        shard.commitOutput(self, from: writer)
        if shape.contains(.headOnly) { return }
        let isSent =
            if let long {
                KeyRoute.append(self, long, shape, answer.extras, on: &shard)
            } else {
                unsafe shard.appendOutput(self, answer.body.bytes)
            }
        if !isSent { shard.close(self) }
    }

    /// Sends a complete reply of any length.
    public func replyBody(
        _ shape: ReplyFormat, _ status: HTTPStatus, _ extras: ReplyExtras, _ body: ReplyBody,
        on shard: inout Shard
    ) {
        if status.isRefusal { shard.reportRefusal(self, status: status, error: body.error) }
        let bytes = body.bytes
        let writer = unsafe KeyRoute.beginAnswer(
            self, shape, status, tag: nil, extras, count: bytes.count, on: &shard)
        shard.commitOutput(self, from: writer)
        if shape.contains(.headOnly) { return }
        if !shard.appendOutput(self, bytes.bytes) { shard.close(self) }
    }

    /// Writes a reply whose text was put together here.
    public func replyText(
        _ shape: ReplyFormat, _ status: HTTPStatus, _ text: LongText, on shard: inout Shard
    ) {
        let writer = unsafe KeyRoute.beginAnswer(
            self, shape, status, tag: nil, .none, count: text.count, on: &shard)
        shard.commitOutput(self, from: writer)
        if !shape.contains(.headOnly), !shard.appendOutput(self, text: text) { shard.close(self) }
    }
}
