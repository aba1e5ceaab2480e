import Buffers
import Glibc
public import HTTPAPI
import Monitoring
import Safety
public import ShardRuntime
import Storage
public import Wire

/// Writes the replies of HTTP/1.1.
extension Connection {
    func refuseBodyOverBudget(_ raw: RawSpan?, on shard: inout Shard) {
        refuseRequest(
            .serviceUnavailable, "Too many request bodies are arriving at once: try again",
            toHead: raw?.begins(with: "HEAD ") == true, raw: raw, on: &shard)
    }

    /// Refuses a connection that is over its `ConnectionLimit`, and closes it.
    public func refuseOverConnectionLimit(_ format: ReplyFormat, on shard: inout Shard) {
        flags.insert(.closeAfterReply)
        replyUnavailable(format.union(.closes), Requests.noCapacityForConnection, on: &shard)
    }

    /// Sends a complete JSON reply with status 200. Head and body must fit `replyReserveBytes`.
    func replyJSON(_ format: ReplyFormat, _ body: RawSpan, on shard: inout Shard) {
        guard format.isDisjoint(with: [.closes, .version10, .crossOrigin]) else {
            return reply(
                format, status: .ok, contentType: "application/json", body: body, on: &shard)
        }
        var writer = unsafe shard.outputWriter(for: self)
        shard.metrics.counters.replies2xx &+= 1
        shard[.http].okHead.write(contentLength: body.count, into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        if !format.contains(.headOnly) { writer.write(body) }
        shard.commitOutput(self, from: writer)
    }

    /// Sends a complete reply. Head and body must fit `replyReserveBytes`.
    func reply(
        _ format: ReplyFormat, status: HTTPStatus, contentType: StaticString, body: RawSpan,
        on shard: inout Shard
    ) {
        var writer = unsafe beginReply(format, status, on: &shard)
        HTTPReplyHead.writeField("Content-Type", contentType, into: &writer)
        HTTPReplyHead.writeFramingField(.length(UInt64(body.count)), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        if !format.contains(.headOnly) { writer.write(body) }
        shard.commitOutput(self, from: writer)
    }

    /// Sends a complete reply with an error as JSON.
    public func replyError(
        _ format: ReplyFormat, _ status: HTTPStatus, message: ErrorText, on shard: inout Shard
    ) {
        let writer = unsafe beginReply(format, status, on: &shard)
        finishErrorReply(format, status, message: message, writer: writer, on: &shard)
    }

    /// The same with further header fields.
    public func replyError(
        _ format: ReplyFormat, _ status: HTTPStatus, message: ErrorText,
        fields: [(name: StaticString, value: StaticString)], on shard: inout Shard
    ) {
        var writer = unsafe beginReply(format, status, on: &shard)
        for field in fields { HTTPReplyHead.writeField(field.name, field.value, into: &writer) }
        finishErrorReply(format, status, message: message, writer: writer, on: &shard)
    }

    /// Sends 503, and asks the client to try again in a second.
    func replyUnavailable(_ format: ReplyFormat, _ message: ErrorText, on shard: inout Shard) {
        replyError(
            format, .serviceUnavailable, message: message, fields: [("Retry-After", "1")],
            on: &shard)
    }

    /// Writes the status line and the fields that every reply has. The caller adds its own.
    @unsafe @_lifetime(immortal)
    public func beginReply(_ format: ReplyFormat, _ status: HTTPStatus, on shard: inout Shard)
        -> ByteWriter
    {
        shard.metrics.counters.countReply(status)
        var writer = unsafe shard.outputWriter(for: self)
        HTTPReplyHead.writeStatusAndCommonFields(
            status, keepAlive: !format.contains(.closes),
            minorVersion: format.contains(.version10) ? 0 : 1, date: shard.turn.date, into: &writer)
        if format.contains(.crossOrigin) {
            Requests.writeCORSFields(format, into: &writer, on: &shard)
        }
        if status == .unauthorized {
            HTTPReplyHead.writeField("WWW-Authenticate", "Bearer", into: &writer)
        }
        return writer
    }

    /// Completes a reply that `beginReply` has begun, with an error as JSON.
    func finishErrorReply(
        _ format: ReplyFormat, _ status: HTTPStatus, message: ErrorText, writer begun: ByteWriter,
        on shard: inout Shard
    ) {
        if status.isRefusal { shard.reportRefusal(self, status: status, error: message) }
        var writer = begun
        HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
        HTTPReplyHead.writeFramingField(.length(UInt64(message.bodyByteCount)), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        if !format.contains(.headOnly) { message.write(into: &writer) }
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
        let isLogged = Requests.beginLogEntry(self, unrouted: raw, on: &shard)
        defer { if isLogged { shard.attachLoggedRequestToReply(on: self) } }
        let head = Requests.unroutedBytes(self, raw, on: shard)
        var format = ReplyFormat(origin: shard.settings.origins.originID(inHead: head.bytes))
        format.insert(.closes)
        let method = arriving.map { shard[.http].arriving[$0].head.method }
        if toHead || method == .head {
            format.insert(.headOnly)
        }
        var event = shard.activityEvent(for: self)
        let entry = LoggedRequest(requestLine: head.bytes)
        if entry.path != "-" { event.request = "\(entry.method) \(entry.path)" }
        shard.describePendingRefusal(as: event, on: self)
        RequestBodies.dropArrivingRequest(self, on: &shard)
        flags.insert(.closeAfterReply)
        replyError(format, status, message: message, on: &shard)
    }

    /// While the node loads, a record that is not there yet may still appear. So the reply is 503
    /// and not 404.
    public func replyLoading(_ format: ReplyFormat, on shard: inout Shard) {
        replyUnavailable(format, .loading, on: &shard)
    }

    /// Writes an outcome of this shard as a reply.
    @unsafe func replyOutcome(
        _ format: ReplyFormat, _ outcome: Outcome, on shard: inout Shard
    ) {
        if outcome.position > 0 {
            revealedTurn = shard.turn.number
        }
        if outcome.status.isRefusal {
            unsafe shard.reportRefusal(self, status: outcome.status, error: outcome.error)
        }
        let count = unsafe outcome.bodyByteCount(shard.store.owners)
        var writer = unsafe KeyRoute.writeReplyHead(
            self, format: format, status: outcome.status, tag: outcome.tag, extras: outcome.extras,
            count: count, on: &shard)
        guard !format.contains(.headOnly), count > 0 else {
            return shard.commitOutput(self, from: writer)
        }
        if writer.hasCapacity(count) {
            unsafe outcome.writeBody(shard.store.owners, into: &writer)
            return shard.commitOutput(self, from: writer)
        }
        shard.commitOutput(self, from: writer)
        let isSent: Bool
        if let long = unsafe shard.sharedText(outcome, count: count) {
            isSent = KeyRoute.appendLongBody(
                self, body: long, format: format, extras: outcome.extras, on: &shard)
        } else {
            let body = unsafe outcome.copyBody(shard.store.owners, count: count)
            isSent = shard.appendOutput(self, body.bytes)
        }
        if !isSent { shard.close(self) }
    }

    /// Writes a reply from another shard's result. A long body is sent without a copy.
    @unsafe func replyWithResult(
        _ format: ReplyFormat, _ result: WorkReply, sharedBody long: SharedBytes?,
        on shard: inout Shard
    ) {
        if result.status.isRefusal {
            unsafe shard.reportRefusal(self, status: result.status, error: result.error)
        }
        let writer = unsafe KeyRoute.writeReplyHead(
            self, format: format, status: result.status, tag: result.tag, extras: result.extras,
            count: result.body.count, on: &shard)
        shard.commitOutput(self, from: writer)
        if format.contains(.headOnly) { return }
        let isSent =
            if let long {
                KeyRoute.appendLongBody(
                    self, body: long, format: format, extras: result.extras, on: &shard)
            } else {
                unsafe shard.appendOutput(self, result.body.bytes)
            }
        if !isSent { shard.close(self) }
    }

    /// Sends a complete reply of any length.
    func replyBody(
        _ format: ReplyFormat, status: HTTPStatus, extras: ReplyExtras, body: ReplyBody,
        on shard: inout Shard
    ) {
        if status.isRefusal { shard.reportRefusal(self, status: status, error: body.error) }
        let bytes = body.bytes
        let writer = unsafe KeyRoute.writeReplyHead(
            self, format: format, status: status, tag: nil, extras: extras, count: bytes.count,
            on: &shard)
        shard.commitOutput(self, from: writer)
        if format.contains(.headOnly) { return }
        if !shard.appendOutput(self, bytes.bytes) { shard.close(self) }
    }

    /// Writes a reply whose text was put together here.
    func replyText(
        _ format: ReplyFormat, status: HTTPStatus, text: LongText, on shard: inout Shard
    ) {
        let writer = unsafe KeyRoute.writeReplyHead(
            self, format: format, status: status, tag: nil, extras: .none, count: text.count,
            on: &shard)
        shard.commitOutput(self, from: writer)
        if !format.contains(.headOnly), !shard.appendOutput(self, text: text) { shard.close(self) }
    }
}
