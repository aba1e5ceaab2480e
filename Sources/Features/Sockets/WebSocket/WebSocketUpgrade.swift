import Accounts
@_spi(Runtime) import FeatureKit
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
enum WebSocketUpgrade {
    /// For a path that supports only WebSocket.
    static func open(
        _ call: Call, request: borrowing Request, for purpose: WebSocketSession.Purpose,
        on shard: inout Shard
    ) {
        guard let connection = call.takeOver(on: &shard) else { return }
        let format = call.format
        if case .open = request.webSocketHandshake {
            let token = request.parameter("access_token", scratch: shard.requestScratch)
            let credential = Authorization.credential(
                connection, request, accessToken: token.map { Array($0.utf8) }, on: &shard)
            // The socket opens for an anonymous client, and later errors no longer know the token.
            if !credential.hasSignedIn, let tokenRange = request.tokenRange {
                let reason = shard.accounts.tokenRefusal(
                    request, accessToken: Array(request.span.extracting(tokenRange)), in: shard.turn
                )
                shard.recordRefusal(connection, status: .unauthorized, error: reason)
            }
            _ = upgrade(
                connection, request: request, format: format, for: purpose, as: credential,
                on: &shard)
        } else {
            connection.refuseHandshake(request.webSocketHandshake, format: format, on: &shard)
        }
    }

    /// For a subscribe URL. `topics` is nil if the node has too many tables.
    static func openEventStream(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        topics: [Streams.RequestedTopic]?, subscriber: Streams.SubscriberOptions,
        on shard: inout Shard
    ) {
        guard
            let session = upgrade(
                connection, request: request, format: format, for: .events,
                as: subscriber.credential, on: &shard)
        else { return }
        // The keys' shards know the owners of the records. If the client may not read one, the
        // connection is ended later.
        var subscriber = subscriber
        subscriber.needsOwnerCheck = false
        guard let topics,
            Streams.openStream(
                connection, format: .webSocket, topics: topics, options: subscriber, on: &shard)
        else {
            shard.recordRefusal(
                connection, status: .serviceUnavailable, error: .noCapacityForStream)
            return session.beginClose(.tryAgainLater, "There are too many streams", on: &shard)
        }
        Streams.startStream(connection, options: subscriber, on: &shard)
    }

    /// Replies 101. From the next byte on, the connection speaks WebSocket. nil: it was refused, or
    /// is ending already.
    static func upgrade(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        for purpose: WebSocketSession.Purpose, as credential: Credential, on shard: inout Shard
    ) -> WebSocketSession? {
        guard case .open(let key) = request.webSocketHandshake else {
            connection.refuseHandshake(request.webSocketHandshake, format: format, on: &shard)
            return nil
        }
        // Browsers apply no CORS rule to WebSockets, so `--cors-origin` is enforced here.
        guard !RefusedRequests.hasForeignOrigin(request, under: shard.settings) else {
            connection.replyError(
                format, .forbidden,
                message: ErrorText(RefusedRequests.logOriginRefusal(of: request, on: &shard)),
                on: &shard)
            return nil
        }
        let address = shard.clientAddress(of: request, on: connection)
        let tenant = Tenant(credential.caller(atMs: shard.turn.wallMs), network: address.network)
        guard shard.admitSubscriber(connection, as: tenant) else {
            connection.refuseOverConnectionLimit(format, on: &shard)
            return nil
        }
        shard.counters.countReply(.switchingProtocols)
        let date = shard.turn.date
        shard.writeOutput(to: connection) { writer in
            HTTPReplyHead.writeStatusAndCommonFields(
                .switchingProtocols, keepAlive: true, date: date, into: &writer)
            WebSocketHandshake.writeAcceptFields(key: request.span.slice(key), into: &writer)
            HTTPReplyHead.writeEnd(into: &writer)
        }

        let session = WebSocketSession(
            connection, for: purpose, as: credential, at: address, on: shard)
        shard.installHandler(session, on: connection)
        SocketMetrics.opened.add(1, onShard: shard.shardIndex)
        SocketMetrics.open.add(1, onShard: shard.shardIndex)
        if shard.seemsNotReady {
            shard.drainParentSession(of: connection)
        }
        if shard.refusesNewStreams { session.drain(connection, on: &shard) }
        return session.isEnding ? nil : session
    }

}

extension Connection {
    fileprivate func refuseHandshake(
        _ opening: WebSocketHandshake.Verdict, format: ReplyFormat,
        on shard: inout Shard
    ) {
        var status = HTTPStatus.upgradeRequired
        var message: ErrorText =
            "This path speaks WebSocket: open it with new WebSocket(\"ws://HOST/ws\")"
        if case .refused(let refusal) = opening {
            status = refusal.status
            message = ErrorText(refusal.message)
        }
        // RFC 9110 15.5.22 and RFC 6455 4.4 require these fields.
        let fields: [(name: StaticString, value: StaticString)] = [
            ("Upgrade", "websocket"), ("Connection", "Upgrade"),
            ("Sec-WebSocket-Version", WebSocketHandshake.version),
        ]
        replyError(
            format, status, message: message, fields: status == .upgradeRequired ? fields : [],
            on: &shard)
    }
}
