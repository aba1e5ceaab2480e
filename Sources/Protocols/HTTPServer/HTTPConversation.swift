import Accounts
import Buffers
import Glibc
import HTTP2
import HTTPAPI
import Keyspace
import Live
import Machine
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// HTTP/1.1 on a connection: requests with their bodies, and event streams.
enum HTTPConversation: RequestServer {
    /// Longer keys are not prefetched. They are served correctly, only without the head start.
    private static var prefetchedKeyBytesMax: Int { 64 }

    @inline(always)
    static func consumeNextRequest(_ connection: Connection, bytes: RawSpan, on shard: inout Shard)
        -> Int
    {
        // What follows an upgrade belongs to the new protocol.
        if case .handler = connection.session { return 0 }
        if connection.phase == .body {
            return RequestBodies.receiveBody(connection, bytes, on: &shard)
        }
        return Requests.readRequest(connection, bytes, on: &shard)
    }

    static func updateDeadline(of connection: Connection, on shard: inout Shard) {
        if connection.phase == .body {
            if connection.deadlineMeaning != .body {
                shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
            }
        } else if connection.flags.contains(.awaitsLoading) {
            shard.setDeadline(connection, .idle, after: ShardSettings.loadingWaitMs)
        } else if connection.phase == .streaming {
            if connection.flags.contains(.peerEnded) {
                shard.liveResponse(on: connection)?.interrupt(on: &shard)
            }
            // The client waits for the node here, so pipelined requests get no header deadline.
            let waitMs =
                Listings.isReplyHeadPending(connection, on: &shard)
                ? 2 * ShardSettings.memoryWaitMs : shard.settings.idleTimeoutMs
            shard.setDeadline(connection, .idle, after: waitMs)
        } else if connection.input.count > 0, !connection.flags.contains(.runnable) {
            // Further bytes do not extend the deadline: the whole head must arrive in this time.
            if connection.deadlineMeaning != .head {
                shard.setDeadline(connection, .head, after: shard.settings.headerTimeoutMs)
            }
        } else {
            shard.setDeadline(connection, .idle, after: shard.settings.idleTimeoutMs)
        }
    }

    static func handleTimeout(of connection: Connection, on shard: inout Shard) {
        switch connection.deadlineMeaning {
        case .heartbeat: Streams.handleDeadline(of: connection, on: &shard)
        case .idle where Listings.isReplyHeadPending(connection, on: &shard):
            Listings.refuseTimedOutListing(connection, on: &shard)
        case .idle:
            // The client waits for the node, as for the snapshot of a backup, however long that takes.
            if case .produced = connection.stream {
                return updateDeadline(of: connection, on: &shard)
            }
            shard.close(connection)
        case .send, .linger: shard.close(connection)
        case .head:
            connection.refuseRequest(
                .requestTimeout, "The request headers took too long to arrive", on: &shard)
        case .body:
            // A minimum number of bytes must arrive in each period. A fast start must not let a
            // client hold the body budget for long.
            if let id = connection.arriving {
                let arrived =
                    shard[.http].arriving[id].receivedCount
                    - shard[.http].arriving[id].receivedBefore
                if arrived >= shard.settings.bodyBytesDue {
                    shard[.http].arriving[id].receivedBefore =
                        shard[.http].arriving[id].receivedCount
                    return shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
                }
            }
            if Uploads.uploadReceiver(for: connection, on: shard)?.checkBodyProgress(
                of: connection, on: &shard)
                == true
            {
                return shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
            }
            connection.refuseRequest(
                .requestTimeout, "The request body took too long to arrive", on: &shard)
        }
    }

    static func drain(_ connection: Connection, on shard: inout Shard) {
        if case .events = connection.stream {
            Streams.endStream(connection, goesAway: true, on: &shard)
        } else if let response = shard.liveResponse(on: connection) {
            response.interrupt(on: &shard)
        } else {
            shard.closeIfIdle(connection)
        }
    }

    static func close(_ connection: Connection, on shard: inout Shard) {
        Listings.dropListing(connection, on: &shard)
        RequestBodies.dropArrivingRequest(connection, on: &shard)
        shard.producer(of: connection)?.cancel(for: connection, on: &shard)
    }

    // MARK: Connections

    @inline(always)
    static func hashOfFirstKey(
        from connection: Connection, in bytes: RawSpan, on shard: borrowing Shard
    ) -> UInt64? {
        guard !connection.sendsCommands, let input = unsafe bytes.unsafeBuffer.baseAddress else {
            return nil
        }
        let start = unsafe shard[.http].tableCache.keyOffsetOfGetOrPut(
            in: input.assumingMemoryBound(to: UInt8.self), count: bytes.count)
        guard start > 0 else { return nil }
        let key = unsafe input + start
        let limit = min(bytes.count &- start, prefetchedKeyBytesMax)
        guard let end = unsafe memchr(key, 0x20, limit) else { return nil }
        let name = unsafe UnsafeRawBufferPointer(start: key, count: UnsafeRawPointer(end) - key)
        return unsafe shard.store.keyspace.hasher.hash(shard[.http].tableCache.number, name.bytes)
    }

    static func credential(of connection: Connection, on shard: inout Shard) -> Credential? {
        Listings.listing(of: connection, on: shard)?.credential
    }

    static func arrivingBodyBytes(of connection: Connection, in states: borrowing ModuleStates)
        -> Int?
    {
        connection.arriving.map { states[.http].arriving[$0].bodyCapacity }
    }

    static func replyBufferBytes(of connection: Connection, on shard: inout Shard) -> Int {
        Listings.listing(of: connection, on: shard)?.bufferBytes ?? 0
    }

    // MARK: HTTP/2

    static var http2: any ConnectionServer.Type { HTTP2Conversation.self }

    static func beginHTTP2(for connection: Connection, on shard: inout Shard) {
        HTTP2Connections.beginHTTP2(connection, on: &shard)
    }

    static func produceFrames(
        of session: HTTP2Session, for connection: Connection, on shard: inout Shard
    ) {
        unsafe HTTP2Connections.produceFrames(connection, session, on: &shard)
    }

    // MARK: Replies

    static func sendReply(
        to connection: Connection, format: ReplyFormat, status: HTTPStatus, extras: ReplyExtras,
        body: ReplyBody, on shard: inout Shard
    ) {
        connection.replyBody(format, status: status, extras: extras, body: body, on: &shard)
    }

    @unsafe static func sendReply(
        to connection: Connection, format: ReplyFormat, with reply: WorkReply, long: SharedBytes?,
        on shard: inout Shard
    ) {
        unsafe connection.replyWithResult(format, reply, sharedBody: long, on: &shard)
    }

    @unsafe static func receivePartReply(
        _ reply: WorkReply, long: SharedBytes?, asPart index: Int, of request: UInt32,
        on shard: inout Shard
    ) {
        unsafe ManyKeysRoutes.receivePartReply(
            for: SlotID(rawValue: request), slot: index, result: reply, sharedBody: long, on: &shard
        )
    }

    static func replyTicket(of request: UInt32, in states: borrowing ModuleStates) -> UInt64 {
        states[.http].awaitedKeys[SlotID(rawValue: request)].ticket
    }

    static func produceOutput(for connection: Connection, on shard: inout Shard) {
        Requests.produceReply(connection, on: &shard)
    }

    static func writeStreamHead(
        to connection: Connection, format: ReplyFormat, on shard: inout Shard
    ) {
        SubscribeRoutes.writeStreamHead(connection, format, on: &shard)
    }

    static func refuseStream(
        _ stream: SubscriberID, with refusal: RequestRefusal, on shard: inout Shard
    ) {
        SubscribeRoutes.refuseStream(stream, refusal, on: &shard)
    }

    // MARK: Messages and time

    static func handleMessage(_ message: MessageView, from sender: Int, on shard: inout Shard) {
        if message.kind == .list {
            Listings.receivePageRequest(message, from: sender, on: &shard)
        } else {
            ForwardedReads.receiveReadReplies(message, on: &shard)
        }
    }

    static func tenant(of message: MessageView) -> Tenant {
        message.kind == .read
            ? message.head(as: Message.Reads.self).tenant
            : message.head(as: Message.List.self).tenant
    }

    static func queueReads(
        of message: MessageView, after earlier: Int, from sender: Int, on shard: inout Shard
    ) -> Int {
        let count = ForwardedReads.queueForwardedReads(message, after: earlier, on: &shard)
        guard count >= PlainRead.batchMax else { return count }
        serveQueuedReads(count: count, from: sender, on: &shard)
        return 0
    }

    static func serveQueuedReads(count: Int, from sender: Int, on shard: inout Shard) {
        ForwardedReads.serveForwardedReads(count, from: sender, on: &shard)
    }

    static func dateDidChange(on shard: inout Shard) {
        shard[.http].okHead = ReplyTemplate(.ok, date: shard.turn.date)
        shard[.http].createdHead = ReplyTemplate(.created, date: shard.turn.date)
    }
}
