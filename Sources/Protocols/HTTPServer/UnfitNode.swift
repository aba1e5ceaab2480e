public import Cluster
public import HTTPAPI
import Live
public import ShardRuntime
import Wire

/// The requests that a node refuses while it is not fit to serve.
public enum UnfitNode {
    /// True: the request is answered.
    @inline(never)
    static func refuseAsUnfit(
        _ route: Route, _ connection: Connection, _ request: borrowing Request,
        _ shape: ReplyFormat,
        on shard: inout Shard
    ) -> Bool {
        guard let why = shard.notReadyReason else { return false }
        switch route {
        case .publish: break
        // A WebSocket is opened and then closed, as in a drain.
        case .health, .page, .join, .socket: return false
        case .home where request.method != .post: return false
        case .subscribe, .subscribeKey, .subscribeTable, .privateStream, .privateStreams:
            guard request.webSocketHandshake == .none else { return false }
            Interruptions.dismissCarrier(of: connection, on: &shard)
            SubscribeRoutes.postponeStream(
                connection, shape, .serviceUnavailable, ErrorText(why.message), on: &shard)
            return true
        default: if why != .wrongData || route.isForOperators { return false }
        }
        replyUnfit(why, connection, shape, on: &shard)
        return true
    }

    /// Ends the connection, so that a load balancer gives the client's next attempt to another node.
    public static func replyUnfit(
        _ why: NotReadyReason, _ connection: Connection, _ shape: ReplyFormat, on shard: inout Shard
    ) {
        Interruptions.dismissCarrier(of: connection, on: &shard)
        connection.flags.insert(.closeAfterReply)
        let shape = shape.union(.closes)
        var writer = unsafe connection.beginReply(shape, .serviceUnavailable, on: &shard)
        HTTPReplyHead.writeField("Retry-After", "1", into: &writer)
        connection.finishError(
            shape, .serviceUnavailable, ErrorText(why.message), writer, on: &shard)
    }
}
