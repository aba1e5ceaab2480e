import HTTPAPI
import HTTPServer
public import Machine
public import Options
import Pusher
import Safety
public import ShardRuntime

/// WebSockets: `/ws`, subscribe URLs that ask for one, and Pusher's protocol with its HTTP API.
public struct SocketFeature: Feature {
    /// Nil without the variables.
    private let pusherApp: PusherApp?
    private let hasTestRoutes: Bool

    public init(_ configuration: Configuration, shardCount: Int, log: Logger) {
        pusherApp = PusherApp(configuration)
        hasTestRoutes = configuration.testRoutes
    }

    public func attach(to shard: inout Shard) {
        shard[.routes].serve(.socket) { SocketOpening.open($0, $1, $2, for: .operations, on: &$3) }
        shard[.routes].upgradeSubscriptions(with: SocketOpening.openEvents)
        if hasTestRoutes { shard[.routes].servePaths(with: EchoPath()) }

        if let pusherApp { shard[.routes].servePaths(with: PusherPaths(pusherApp)) }
        shard[.routes].serve(.channels) {
            PusherCall.serveChannels(of: pusherApp, $0, $1, $2, on: &$3)
        }
        shard.extensions.acceptFlows(of: .channels, with: ChannelCensus.serve)
    }
}

/// For tests only: a WebSocket that sends every message back.
private struct EchoPath: PathHandler {
    func serve(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        guard request.path.equals("/_test/ws") else { return false }
        SocketOpening.open(connection, request, shape, for: .echo, on: &shard)
        return true
    }
}
