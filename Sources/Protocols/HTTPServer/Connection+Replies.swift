import Buffers
public import Cluster
import Compression
public import HTTPAPI
import Keyspace
import Monitoring
import Safety
public import ShardRuntime
import Storage
public import Wire

/// Writes the replies of HTTP/1.1.
extension Connection {
    /// Refuses a connection that is over its `ConnectionLimit`, and closes it.
    public func refuseOverConnectionLimit(_ format: ReplyFormat, on shard: inout Shard) {
        closeAfterReply()
        replyUnavailable(format.union(.closes), Requests.noCapacityForConnection, on: &shard)
    }

    /// Sends a complete JSON reply with status 200. Head and body must fit `replyReserveBytes`.
    func replyJSON(_ format: ReplyFormat, _ body: RawSpan, on shard: inout Shard) {
        var writer: ByteWriter
        if format.isDisjoint(with: [.closes, .version10, .crossOrigin]) {
            writer = unsafe shard.outputWriter(for: self)
            shard.metrics.counters.replies2xx &+= 1
            shard[.http].templates.writeHead(.ok, length: body.count, into: &writer)
        } else {
            writer = unsafe beginReply(format, .ok, on: &shard)
            HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
            HTTPReplyHead.writeFramingField(.length(UInt64(body.count)), into: &writer)
        }
        HTTPReplyHead.writeEnd(into: &writer)
        if !format.contains(.headOnly) { writer.write(body) }
        shard.commitOutput(self, from: writer)
    }

    /// Sends a complete reply with an error as JSON, and with these further header fields.
    @inline(never)
    public func replyError(
        _ format: ReplyFormat, _ status: HTTPStatus, message: ErrorText,
        fields: [(name: StaticString, value: StaticString)] = [], on shard: inout Shard
    ) {
        var writer = unsafe beginReply(format, status, on: &shard)
        for field in fields { HTTPReplyHead.writeField(field.name, field.value, into: &writer) }
        finishErrorReply(format, status, message: message, writer: writer, on: &shard)
    }

    /// Ends the connection, so that a load balancer gives the client's next attempt to another node.
    public func replyNotReady(
        _ format: ReplyFormat, _ reason: NotReadyReason, on shard: inout Shard
    ) {
        shard.drainParentSession(of: self)
        closeAfterReply()
        replyUnavailable(format.union(.closes), ErrorText(reason.message), on: &shard)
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
            // Allows pages of other origins to read the reply, as far as `--cors-origin` permits.
            shard.settings.origins.writeAllowOrigin(format.origin, into: &writer)
            HTTPReplyHead.writeField(
                "Access-Control-Expose-Headers",
                "ETag, Idempotent-Replayed, Link, RateLimit-Limit, RateLimit-Remaining, RateLimit-Reset, Retry-After, X-Needletail-Token",
                into: &writer)
            if shard.store.limits.quota != nil {
                writer.write(
                    ", Quota-Keys-Limit, Quota-Keys-Remaining, Quota-Bytes-Limit, Quota-Bytes-Remaining"
                )
            }
        }
        if status == .unauthorized {
            HTTPReplyHead.writeField("WWW-Authenticate", "Bearer", into: &writer)
        }
        return writer
    }

    /// Begins a reply of unknown length. For HTTP/1.0, the end of the connection ends it.
    @unsafe @_lifetime(immortal)
    func beginProducedReply(_ format: ReplyFormat, as type: StaticString, on shard: inout Shard)
        -> ByteWriter
    {
        let isFramed = !format.contains(.version10)
        if !isFramed { beginUnframedReply() }
        var writer = unsafe beginReply(isFramed ? format : format.union(.closes), .ok, on: &shard)
        HTTPReplyHead.writeField("Content-Type", type, into: &writer)
        if isFramed { HTTPReplyHead.writeFramingField(.chunked, into: &writer) }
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
    /// `raw` begins with the request, for the log.
    @inline(never)
    public func refuseRequest(
        _ status: HTTPStatus, _ message: ErrorText, toHead: Bool = false, raw: RawSpan? = nil,
        on shard: inout Shard
    ) {
        let isHead = toHead || arriving.map { shard[.http].arriving[$0].head.method } == .head
        let head =
            if let arriving { shard[.http].arriving[arriving].copyHeadBytes() } else if let raw {
                Array(raw)
            } else { input.copyUnread() }
        let entry = LoggedRequest(requestLine: head.bytes)
        let isLogged = shard.logsRefusals && !shard.metrics.loggedRequests.isOpen
        if isLogged { shard.rememberRequestForLog(entry, on: self) }
        defer { if isLogged { shard.attachLoggedRequestToReply(on: self) } }
        var format = ReplyFormat(origin: shard.settings.origins.originID(inHead: head.bytes))
        format.formUnion(isHead ? [.closes, .headOnly] : .closes)
        var event = shard.activityEvent(for: self)
        if entry.path != "-" { event.request = "\(entry.method) \(entry.path)" }
        shard.describePendingRefusal(as: event, on: self)
        if let arriving { shard[.http].arriving.remove(arriving, from: self).release(on: &shard) }
        closeAfterReply()
        replyError(format, status, message: message, on: &shard)
    }

    /// While the node loads, a record that is not there yet may still appear. So the reply is 503
    /// and not 404.
    public func replyLoading(_ format: ReplyFormat, on shard: inout Shard) {
        replyUnavailable(format, .loading, on: &shard)
    }

    /// Answers OPTIONS, or a method that the path does not take. A browser sends OPTIONS as a CORS
    /// preflight before the real request.
    func replyAllowedMethods(
        _ format: ReplyFormat, _ allowed: String, to request: borrowing Request,
        isLog: Bool = false, on shard: inout Shard
    ) {
        let status: HTTPStatus = request.method == .options ? .noContent : .methodNotAllowed
        var writer = unsafe beginReply(format, status, on: &shard)
        allowed.withBytes { HTTPReplyHead.writeField("Allow", $0, into: &writer) }
        guard request.method == .options else {
            let message = ErrorText("This path takes only " + allowed)
            return finishErrorReply(format, status, message: message, writer: writer, on: &shard)
        }
        if format.contains(.crossOrigin), request.value(of: .accessControlRequestMethod) != nil {
            Router.anyMethod.withBytes {
                HTTPReplyHead.writeField("Access-Control-Allow-Methods", $0, into: &writer)
            }
            HTTPReplyHead.writeField(
                "Access-Control-Allow-Headers",
                "Authorization, Content-Type, Datastar-Request, Idempotency-Key, If-Match, If-None-Match, Last-Event-ID, X-API-Key, X-Consistency, X-Needletail-Token",
                into: &writer)
            if isLog {
                writer.write(", ")
                writer.write(DurableReply.requestFields)
            }
            HTTPReplyHead.writeField("Access-Control-Max-Age", "86400", into: &writer)
        }
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(self, from: writer)
    }

    // MARK: Results of work

    @unsafe @inline(always)
    func replyUnlessPending(_ format: ReplyFormat, _ submitted: Submitted, on shard: inout Shard) {
        switch submitted {
        case .done(let outcome): unsafe replyOutcome(format, outcome, on: &shard)
        case .pending: break
        case .busy: replyError(format, .serviceUnavailable, message: .tooBusy, on: &shard)
        }
    }

    /// Writes an outcome of this shard as a reply.
    @unsafe func replyOutcome(
        _ format: ReplyFormat, _ outcome: Outcome, on shard: inout Shard
    ) {
        if outcome.position > 0 {
            revealedCommit = shard.turn.commitNumber
        }
        if outcome.status.isRefusal {
            unsafe shard.reportRefusal(self, status: outcome.status, error: outcome.error)
        }
        let count = unsafe outcome.bodyByteCount(shard.store.owners)
        var writer = unsafe writeReplyHead(
            format, outcome.status, tag: outcome.tag, extras: outcome.extras,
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
            isSent = shard.appendOutput(
                self, part: LongPart(long, format: format, extras: outcome.extras))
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
        let writer = unsafe writeReplyHead(
            format, result.status, tag: result.tag, extras: result.extras,
            count: result.body.count, on: &shard)
        shard.commitOutput(self, from: writer)
        if format.contains(.headOnly) { return }
        let isSent =
            if let long {
                shard.appendOutput(
                    self, part: LongPart(long, format: format, extras: result.extras))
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
        let writer = unsafe writeReplyHead(
            format, status, tag: nil, extras: extras, count: bytes.count,
            on: &shard)
        shard.commitOutput(self, from: writer)
        if format.contains(.headOnly) { return }
        if !shard.appendOutput(self, bytes.bytes) { shard.close(self) }
    }

    /// Writes a reply whose text was put together here.
    func replyText(
        _ format: ReplyFormat, status: HTTPStatus, text: LongText, on shard: inout Shard
    ) {
        let writer = unsafe writeReplyHead(
            format, status, tag: nil, extras: .none, count: text.count,
            on: &shard)
        shard.commitOutput(self, from: writer)
        if !format.contains(.headOnly), !shard.appendOutput(self, text: text) { shard.close(self) }
    }

    @unsafe @inline(always) @_lifetime(immortal)
    private func writeReplyHead(
        _ format: ReplyFormat, _ status: HTTPStatus,
        tag: (version: UInt64, stamp: Stamp)?, extras: ReplyExtras, count: Int,
        on shard: inout Shard
    ) -> ByteWriter {
        var writer: ByteWriter
        let count = count &+ Int(extras.headLength)
        // Only a long body goes through the compressor, and a large log has a short description.
        let isCompressed =
            extras.isCompressible && format.coding != .identity && status == .ok
            && count > ReplyMemory.inlineBytesMax
        if let type = extras.valueType {
            writer = unsafe beginValueReply(format, status, type: type, count: count, on: &shard)
        } else if status == .ok || status == .created, !isCompressed,
            format.isDisjoint(with: [.closes, .version10, .crossOrigin])
        {
            writer = unsafe shard.outputWriter(for: self)
            shard.metrics.counters.replies2xx &+= 1
            shard[.http].templates.writeHead(status, length: count, into: &writer)
        } else {
            writer = unsafe beginReply(format, status, on: &shard)
            if status.allowsBody {
                HTTPReplyHead.writeField("Content-Type", "application/json", into: &writer)
                HTTPReplyHead.writeFramingField(
                    isCompressed ? .chunked : .length(UInt64(count)), into: &writer)
            }
            if isCompressed {
                HTTPReplyHead.writeField("Content-Encoding", format.coding.name, into: &writer)
            }
        }
        if extras.isCompressible {
            HTTPReplyHead.writeField("Vary", "Accept-Encoding", into: &writer)
        }
        if let tag {
            HTTPReplyHead.writeFieldName("ETag", into: &writer)
            EntityTag.write(
                version: tag.version, stamp: tag.stamp,
                isCompressed ? format.coding : extras.heldCoding, into: &writer)
        }
        if extras.retryAfterS > 0 {
            HTTPReplyHead.writeField(
                "Retry-After", decimal: UInt64(extras.retryAfterS), into: &writer)
        }
        if format.contains(.withToken) {
            KeyRoute.writeConsistencyToken(
                extras.isStrong ? format.union(.committed) : format, into: &writer, on: &shard)
        }
        if extras.quotaOwner != 0 {
            QuotaFields.writeQuota(of: extras.quotaOwner, into: &writer, on: &shard)
        }
        if extras.isReplayed {
            HTTPReplyHead.writeField("Idempotent-Replayed", "true", into: &writer)
        }
        if extras.noStore { HTTPReplyHead.writeField("Cache-Control", "no-store", into: &writer) }
        HTTPReplyHead.writeEnd(into: &writer)
        return writer
    }

    /// Writes the head of a reply whose body is user data. The data comes from our origin, so
    /// browsers must neither run it as one of our pages nor sniff its type.
    @unsafe @_lifetime(immortal)
    func beginValueReply(
        _ format: ReplyFormat, _ status: HTTPStatus, type: UInt16,
        count: Int, on shard: inout Shard
    ) -> ByteWriter {
        var writer = unsafe beginReply(format, status, on: &shard)
        HTTPReplyHead.writeFieldName("Content-Type", into: &writer)
        writer.write(shard.store.contentTypes.text(of: type))
        HTTPReplyHead.writeField("X-Content-Type-Options", "nosniff", into: &writer)
        HTTPReplyHead.writeField(
            "Content-Security-Policy", "sandbox; default-src 'none'", into: &writer)
        HTTPReplyHead.writeFramingField(.length(UInt64(count)), into: &writer)
        return writer
    }
}

extension LongPart {
    /// A long body, compressed if `writeReplyHead` has said so.
    fileprivate init(_ body: SharedBytes, format: ReplyFormat, extras: ReplyExtras) {
        if extras.isCompressible, format.coding != .identity {
            self.init(body, of: CompressedReply(format.coding), endsReply: true)
        } else {
            self.init(body)
        }
    }
}
