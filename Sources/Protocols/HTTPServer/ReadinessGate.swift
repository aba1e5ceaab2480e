public import Cluster
public import HTTPAPI
import Live
public import ShardRuntime
import Wire

/// The requests that a node refuses while it is not ready to serve.
public enum ReadinessGate {
    /// True: the request is answered.
    @inline(never)
    static func refuseIfNotReady(
        _ route: Route, for connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        guard let reason = shard.notReadyReason else { return false }
        switch route {
        case .publish: break
        case .health, .ready, .join: return false
        case .subscribe, .subscribeKey, .subscribeTable, .privateStream, .privateStreams:
            // A WebSocket is opened and then closed, as in a drain.
            guard request.webSocketHandshake == .none else { return false }
            shard.drainParentSession(of: connection)
            SubscribeRoutes.refuseStreamForNow(
                connection, format: format, status: .serviceUnavailable,
                reason: ErrorText(reason.message), on: &shard)
            return true
        default: if reason != .wrongData { return false }
        }
        replyNotReady(reason, to: connection, format: format, on: &shard)
        return true
    }

    /// Ends the connection, so that a load balancer gives the client's next attempt to another node.
    public static func replyNotReady(
        _ reason: NotReadyReason, to connection: Connection, format: ReplyFormat,
        on shard: inout Shard
    ) {
        shard.drainParentSession(of: connection)
        connection.flags.insert(.closeAfterReply)
        connection.replyUnavailable(format.union(.closes), ErrorText(reason.message), on: &shard)
    }
}
