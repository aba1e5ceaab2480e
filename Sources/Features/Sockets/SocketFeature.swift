@_spi(Runtime) public import FeatureKit
import HTTPAPI
import HTTPServer
import Monitoring
import Options
import Safety
import ShardRuntime

/// WebSockets: `/ws`, subscribe URLs that ask for one, and Pusher's protocol with its HTTP API.
public enum SocketFeature: Feature {
    public static func declare(in server: inout Declarations) {
        // A node that can't serve opens the socket and then closes it, as in a drain.
        server.route(
            .get, "/ws", summary: "Read, write and subscribe over one WebSocket",
            query: ["access_token"], traits: [.upgrades, .servedWhileNotReady, .readsRequestItself]
        ) { call, request, shard in
            WebSocketUpgrade.open(call, request: request, for: .operations, on: &shard)
        }
        declareEcho(in: &server)
        PusherRoutes.declare(in: &server)
        server.onEachShard { attach(to: &$0) }
        server.publish(SocketMetrics.open, SocketMetrics.opened)
    }

    /// For tests only: a WebSocket that sends every message back.
    private static func declareEcho(in server: inout Declarations) {
        let isEnabled = server.setUp { configuration, _ in configuration.testRoutes }
        server.route(
            .get, "/_test/ws", summary: "Echo each message",
            traits: [.anyMethod, .anyQuery, .alwaysServed, .readsRequestItself],
            fallbackIf: { _, request in request.path.equals("/_test/ws") && isEnabled.value },
            handler: { call, request, shard in
                WebSocketUpgrade.open(call, request: request, for: .echo, on: &shard)
            })
    }

    private static func attach(to shard: inout Shard) {
        shard[.routes].registerUpgradeHandler(WebSocketUpgrade.openEventStream)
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
