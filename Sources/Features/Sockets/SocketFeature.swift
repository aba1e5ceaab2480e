import HTTPAPI
import HTTPServer
public import Machine
public import Options
import Pusher
import Safety
public import ShardRuntime

/// WebSockets: `/ws`, subscribe URLs that ask for one, and Pusher's protocol with its HTTP API.
public struct SocketFeature: ShardModule {
    /// Nil without the variables.
    private let pusherApp: PusherApp?
    private let hasTestRoutes: Bool

    public init(_ configuration: Configuration, shardCount: Int, log: Logger) {
        pusherApp = PusherApp(configuration)
        hasTestRoutes = configuration.testRoutes
    }

    public func attach(to shard: inout Shard) {
        shard[.routes].register(.socket) { connection, request, format, shard in
            WebSocketUpgrade.open(
                connection, request: request, format: format, for: .operations, on: &shard)
        }
        shard[.routes].registerUpgradeHandler(WebSocketUpgrade.openEventStream)
        if hasTestRoutes { shard[.routes].registerPathHandler(EchoPath()) }

        if let pusherApp { shard[.routes].registerPathHandler(PusherPaths(pusherApp)) }
        shard[.routes].register(.channels) { connection, request, format, shard in
            PusherCall.serveChannelList(
                of: pusherApp, for: connection, request: request, format: format, on: &shard)
        }
        shard.extensions.acceptFlows(of: .channels, with: ChannelCensus.servePeerQuery)
    }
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
