@_spi(Runtime) public import FeatureKit
import HTTPAPI
import HTTPServer
import Monitoring
import Options
import Pusher
import Safety
import ShardRuntime

/// WebSockets: `/ws`, subscribe URLs that ask for one, and Pusher's protocol with its HTTP API.
public enum SocketFeature: Feature {
    public static func declare(in server: inout Declarations) {
        // A node that can't serve opens the socket and then closes it, as in a drain.
        server.routeWithoutCall(
            .get, "/ws", summary: "Read, write and subscribe over one WebSocket",
            query: ["access_token"], body: .none, access: .anyone,
            traits: [.upgrades, .servedWhileNotReady]
        ) { connection, request, format, shard in
            WebSocketUpgrade.open(
                connection, request: request, format: format, for: .operations, on: &shard)
        }
        server.routeWithoutCall(
            .get, "/admin/channels", summary: "List Pusher's channels", query: ["prefix"],
            body: .none, access: .admin, traits: [], handler: PusherCall.serveChannelList)
        server.onEachShard { attach(to: &$0) }
        server.publish(SocketMetrics.open, SocketMetrics.opened)
    }

    private static func attach(to shard: inout Shard) {
        shard[.routes].registerUpgradeHandler(WebSocketUpgrade.openEventStream)
        if shard.configuration.testRoutes { shard[.routes].registerPathHandler(EchoPath()) }
        if let app = PusherApp(shard.configuration) {
            shard[.routes].registerPathHandler(PusherPaths(app))
        }
        shard.extensions.acceptFlows(of: .channels, with: ChannelCensus.servePeerQuery)
    }
}

enum SocketMetrics {
    static let open = DeclaredMetric(
        "needletail_websockets_open", .gauge, of: .shards, help: "WebSocket connections open now.")
    static let opened = DeclaredMetric(
        "needletail_websockets_opened", .counter, of: .shards, help: "WebSocket connections served."
    )
}

/// For tests only: a WebSocket that sends every message back.
private struct EchoPath: PathHandler {
    func serveIfMatching(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        guard request.path.equals("/_test/ws") else { return false }
        WebSocketUpgrade.open(connection, request: request, format: format, for: .echo, on: &shard)
        return true
    }
}
