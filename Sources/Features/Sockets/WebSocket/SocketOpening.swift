import Accounts
import HTTPAPI
import HTTPServer
import Live
import Monitoring
import Pools
import Safety
import ShardRuntime
import Storage
import Wire

/// Answers the requests that ask for a WebSocket.
enum SocketOpening {
    /// For a path that supports only WebSocket.
    static func open(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        for purpose: WebSocketSession.Purpose, on shard: inout Shard
    ) {
        if case .open = request.webSocketHandshake {
            let token = request.parameter("access_token", scratch: shard.requestScratch)
            let credential = Authorization.credential(
                connection, request, accessToken: token.map { Array($0.utf8) }, on: &shard)
            // The socket opens for an anonymous client, and later errors no longer know the token.
            if !credential.hasSignedIn, let place = request.tokenRange {
                let reason = Authorization.tokenRefusal(
                    request, Array(request.span.extracting(place)), on: &shard)
                shard.recordRefusal(connection, status: .unauthorized, error: reason)
            }
            _ = upgrade(connection, request, shape, for: purpose, as: credential, on: &shard)
        } else {
            refuse(request.webSocketHandshake, connection, shape, on: &shard)
        }
    }

    /// For a subscribe URL. `topics` is nil if the node has too many tables.
    static func openEvents(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        topics: [Streams.Wanted]?, listener: Streams.Listener, on shard: inout Shard
    ) {
        guard
            let session = upgrade(
                connection, request, shape, for: .events, as: listener.credential, on: &shard)
        else { return }
        // The keys' shards know the owners of the records. If the client may not read one, the
        // connection is ended later.
        var listener = listener
        listener.mustAsk = false
        guard let topics,
            Streams.openStream(connection, format: .webSocket, topics, listener, on: &shard)
        else {
            shard.recordRefusal(connection, status: .serviceUnavailable, error: .noRoomForStream)
            return session.end(.tryAgainLater, "There are too many streams", on: &shard)
        }
        Streams.startStream(connection, listener, on: &shard)
    }

    /// Replies 101. From the next byte on, the connection speaks WebSocket. nil: it was refused, or
    /// is ending already.
    static func upgrade(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        for purpose: WebSocketSession.Purpose, as credential: Credential, on shard: inout Shard
    ) -> WebSocketSession? {
        guard case .open(let key) = request.webSocketHandshake else {
            refuse(request.webSocketHandshake, connection, shape, on: &shard)
            return nil
        }
        // Browsers apply no CORS rule to WebSockets, so `--cors-origin` is enforced here.
        guard !RefusedRequests.hasForeignOrigin(request, on: &shard) else {
            connection.replyError(
                shape, .forbidden, ErrorText(RefusedRequests.refuseOrigin(of: request, on: &shard)),
                on: &shard)
            return nil
        }
        let address = shard.clientAddress(of: request, on: connection)
        let payer = Tenant(credential.caller(atMs: shard.turn.wallMs), network: address.network)
        guard shard.admitSubscriber(connection, as: payer) else {
            connection.replyFull(shape, on: &shard)
            return nil
        }
        var writer = unsafe shard.outputWriter(for: connection)
        shard.counters.countReply(.switchingProtocols)
        HTTPReplyHead.writeStatusAndCommonFields(
            .switchingProtocols, keepAlive: true, date: shard.turn.date, into: &writer)
        WebSocketHandshake.writeAcceptFields(key: request.span.slice(key), into: &writer)
        HTTPReplyHead.writeEnd(into: &writer)
        shard.commitOutput(connection, from: writer)

        let session = WebSocketSession(
            connection, for: purpose, as: credential, at: address, on: shard)
        shard.installHandler(session, on: connection)
        shard.counters.webSocketsOpened &+= 1
        shard.counters.webSocketsOpen &+= 1
        if shard.seemsNotReady { Interruptions.dismissCarrier(of: connection, on: &shard) }
        if Shedding.takesNoStreams(on: &shard) { session.drain(connection, on: &shard) }
        return session.isEnding ? nil : session
    }

    private static func refuse(
        _ opening: WebSocketHandshake.Verdict, _ connection: Connection, _ shape: ReplyFormat,
        on shard: inout Shard
    ) {
        var status = HTTPStatus.upgradeRequired
        var message: ErrorText =
            "This path speaks WebSocket: open it with new WebSocket(\"ws://HOST/ws\")"
        if case .refused(let refusal) = opening {
            status = refusal.status
            message = ErrorText(refusal.message)
        }
        var writer = unsafe connection.beginReply(shape, status, on: &shard)
        // RFC 9110 15.5.22 and RFC 6455 4.4 require these fields.
        if status == .upgradeRequired {
            HTTPReplyHead.writeField("Upgrade", "websocket", into: &writer)
            HTTPReplyHead.writeField("Connection", "Upgrade", into: &writer)
            HTTPReplyHead.writeField(
                "Sec-WebSocket-Version", WebSocketHandshake.version, into: &writer)
        }
        connection.finishError(shape, status, message, writer, on: &shard)
    }
}
