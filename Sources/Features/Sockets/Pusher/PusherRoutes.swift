import Accounts
@_spi(Runtime) import FeatureKit
import HTTPAPI
import HTTPServer
import Machine
import Pusher
import Safety
import ShardRuntime
import Wire

/// Pusher's HTTP API at `/apps/ID/…`, its WebSockets at `/app/KEY`, and the admin's list of channels.
///
/// The first two are fallback routes, because they exist only if the options name an app, and
/// because tables may be called `apps` and `app`.
enum PusherRoutes {
    static func declare(in server: inout Declarations) {
        let app = server.setUp { configuration, _ in PusherApp(configuration) }
        // Pusher's clients expect Pusher's own errors for a wrong method or query.
        let traits: DeclaredRoute.Traits = [
            .anyMethod, .anyQuery, .servedWhileNotReady, .servedWithoutMemory, .readsRequestItself,
        ]
        server.route(
            .post, "/apps/{id}/{path...}", summary: "Pusher's HTTP API", body: .bytes,
            traits: traits,
            fallbackIf: { _, request in
                guard let app = app.value else { return false }
                return isAPIPath(request.path, of: app)
            },
            handler: { call, request, shard in
                guard let app = app.value else { return }
                PusherCall.serveAPI(of: app, to: call, request: request, on: &shard)
            })
        server.route(
            .get, "/app/{key...}", summary: "Pusher's WebSocket",
            traits: traits.union(.servedWhileLoading),
            fallbackIf: { connection, request in
                guard let app = app.value, !connection.isOnOperationsListener else { return false }
                return isForSocket(request, of: app)
            },
            handler: { call, request, shard in
                guard let app = app.value else { return }
                openSocket(of: app, for: call, request: request, on: &shard)
            })
        server.route(
            .get, "/admin/channels", summary: "List Pusher's channels", query: ["prefix"],
            access: .admin, traits: .readsRequestItself, handler: PusherCall.serveChannelList)
        server.onEachShard { shard in
            guard let app = app.value else { return }
            shard[.routes].registerBackendCheck { isSigned($0, byBackendOf: app, atMs: $1) }
        }
    }

    private static func isAPIPath(_ path: RawSpan, of app: PusherApp) -> Bool {
        path.begins(with: "/apps/") && APIRequest.isAppPath(Array(path), of: app)
    }

    private static func isSigned(
        _ request: borrowing Request, byBackendOf app: PusherApp, atMs nowMs: Int64
    ) -> Bool {
        guard isAPIPath(request.path, of: app) else { return false }
        let target = Array(request.rawTarget)
        return (try? APIRequest(request.method, target: target, for: app, atMs: nowMs)) != nil
    }

    /// With another key than the app's, only a WebSocket learns why it is refused.
    private static func isForSocket(_ request: borrowing Request, of app: PusherApp) -> Bool {
        guard request.path.begins(with: "/app/") else { return false }
        if case .open = request.webSocketHandshake { return true }
        return hasKey(of: app, request)
    }

    private static func hasKey(of app: PusherApp, _ request: borrowing Request) -> Bool {
        Array(request.path).dropFirst("/app/".utf8.count).elementsEqual(app.key)
    }

    private static func openSocket(
        of app: PusherApp, for call: Call, request: borrowing Request, on shard: inout Shard
    ) {
        guard let connection = call.takeOver(on: &shard),
            let session = WebSocketUpgrade.upgrade(
                connection, request: request, format: call.format, for: .pusher, as: Credential(),
                on: &shard)
        else { return }
        var refusal: PusherClose?
        if !hasKey(of: app, request) {
            refusal = .unknownApp
        } else if !supportsProtocolVersion(of: request) {
            refusal = .unknownProtocol
        }
        let rosters = shard[.routes].state(orMake: Rosters.init)
        // 0 stands for no socket.
        let client = PusherClient(
            app, socket: SocketID(rawValue: max(1, Randomness.uint64())),
            network: session.address.network, rosters: rosters)
        PusherConnection(session, client).open(refusing: refusal, on: &shard)
    }

    private static func supportsProtocolVersion(of request: borrowing Request) -> Bool {
        let all = request.span
        var items = request.queryItems
        while let item = items.next(in: all) {
            guard QueryName.isNamed(all.slice(item.name), "protocol") else { continue }
            return PusherClient.supportsVersion(Array(all.slice(item.value)))
        }
        return true
    }
}
