import Accounts
import HTTPAPI
import HTTPServer
import Machine
import Pusher
import Safety
import ShardRuntime
import Wire

/// Pusher's HTTP API at `/apps/ID/…`, and its WebSockets at `/app/KEY`, on one shard.
final class PusherPaths: PathHandler {
    private let app: PusherApp
    /// The members of the presence channels that this shard's sockets have joined.
    private let rosters = Rosters()

    init(_ app: PusherApp) { self.app = app }

    func acceptsBody(at path: RawSpan) -> Bool { isAPIPath(path) }

    /// Whether the app's backend has signed the request's head.
    func isFromBackend(_ request: borrowing Request, atMs nowMs: Int64) -> Bool {
        guard isAPIPath(request.path) else { return false }
        let target = Array(request.rawTarget)
        return (try? APIRequest(request.method, target: target, for: app, atMs: nowMs)) != nil
    }

    func serveIfMatching(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        if isAPIPath(request.path) {
            PusherCall.serveAPI(
                of: app, for: connection, request: request, format: format, on: &shard)
            return true
        }
        guard request.path.begins(with: "/app/"), !connection.isOnOperationsListener else {
            return false
        }
        let isKnown = Array(request.path).dropFirst("/app/".utf8.count).elementsEqual(app.key)
        // With another key, only a WebSocket learns why it is refused.
        switch request.webSocketHandshake {
        case .open: break
        case .none, .refused: guard isKnown else { return false }
        }
        guard
            let session = WebSocketUpgrade.upgrade(
                connection, request: request, format: format, for: .pusher, as: Credential(),
                on: &shard)
        else { return true }
        var refusal: PusherClose?
        if !isKnown {
            refusal = .unknownApp
        } else if !supportsProtocolVersion(of: request) {
            refusal = .unknownProtocol
        }
        // 0 stands for no socket.
        let client = PusherClient(
            app, socket: SocketID(rawValue: max(1, Randomness.uint64())),
            network: session.address.network, rosters: rosters)
        PusherConnection(session, client).open(refusing: refusal, on: &shard)
        return true
    }

    private func isAPIPath(_ path: RawSpan) -> Bool {
        path.begins(with: "/apps/") && APIRequest.isAppPath(Array(path), of: app)
    }

    private func supportsProtocolVersion(of request: borrowing Request) -> Bool {
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            guard QueryName.isNamed(all.slice(item.name), "protocol") else { continue }
            return PusherClient.supportsVersion(Array(all.slice(item.value)))
        }
        return true
    }
}
