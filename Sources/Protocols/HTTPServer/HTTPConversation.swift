import Accounts
import Buffers
import Glibc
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
                Listings.listing(of: connection, on: shard)?.isReplyHeadPending == true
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
        case .idle:
            if let listing = Listings.listing(of: connection, on: shard), listing.isReplyHeadPending
            {
                return listing.fail(.outOfClientMemory, for: connection, on: &shard)
            }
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
            // A minimum number of bytes must arrive in each period.
            let bytesDue = shard.settings.bodyBytesDue
            let upload = shard.producer(of: connection) as? any UploadReceiver
            if connection.arriving.map({
                shard[.http].arriving[$0].checkProgress(bytesDue: bytesDue)
            }) == true
                || upload?.checkBodyProgress(of: connection, on: &shard) == true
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
        Listings.listing(of: connection, on: shard)?.drop(from: connection, on: &shard)
        if let id = connection.arriving {
            shard[.http].arriving.remove(id, from: connection).release(on: &shard)
        }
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

    static func beginsSubscription(
        _ input: RawSpan, on connection: Connection, in shard: inout Shard
    ) -> Bool {
        guard case .http = connection.session, connection.phase == .head else { return false }
        return Requests.beginsSubscription(input, on: &shard)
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
        let many = shard[.http].awaitedKeys.remove(SlotID(rawValue: request))
        unsafe many.receive(reply, sharedBody: long, at: index, on: &shard)
    }

    static func replyTicket(of request: UInt32, in states: borrowing ModuleStates) -> UInt64 {
        states[.http].awaitedKeys[SlotID(rawValue: request)].ticket
    }

    static func produceOutput(for connection: Connection, on shard: inout Shard) {
        if let listing = Listings.listing(of: connection, on: shard) {
            return listing.advance(for: connection, on: &shard)
        }
        if case .filler = connection.stream { TestRoutes.produceFiller(connection, on: &shard) }
        shard.producer(of: connection)?.produceOutput(for: connection, on: &shard)
    }

    static func writeStreamHead(
        to connection: Connection, format: ReplyFormat, on shard: inout Shard
    ) {
        connection.writeStreamHead(format, on: &shard)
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
        let reads = shard[.http].forwardedReads
        let count = reads.queue(message, after: earlier, on: &shard)
        guard count >= PlainRead.batchMax else { return count }
        serveQueuedReads(count: count, from: sender, on: &shard)
        return 0
    }

    static func serveQueuedReads(count: Int, from sender: Int, on shard: inout Shard) {
        let reads = shard[.http].forwardedReads
        reads.serve(count: count, from: sender, on: &shard)
    }

    static func dateDidChange(on shard: inout Shard) {
        shard[.http].templates = ReplyTemplates(date: shard.turn.date)
    }
}
