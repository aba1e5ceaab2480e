public import Cluster
public import HTTPAPI
import Wire

/// The requests that a node refuses while it is not fit to serve.
extension Shard {
    /// True: the request is answered.
    @inline(never)
    mutating func refuseAsUnfit(
        _ route: Route, _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) -> Bool {
        guard let why = unfitness else { return false }
        switch route {
        case .publish: break
        // A WebSocket is opened and then closed, as in a drain.
        case .health, .page, .join, .socket: return false
        case .home where request.method != .post: return false
        case .subscribe, .subscribeKey, .subscribeTable, .ownStream, .ownStreams:
            guard request.opening == .none else { return false }
            dismissCarrier(of: connection)
            postponeStream(connection, shape, .serviceUnavailable, ErrorText(why.message))
            return true
        default: if why != .wrongData || route.isForOperators { return false }
        }
        replyUnfit(why, connection, shape)
        return true
    }

    /// Ends the connection, so that a load balancer gives the client's next attempt to another node.
    public mutating func replyUnfit(_ why: Unfitness, _ connection: Connection, _ shape: ReplyShape)
    {
        dismissCarrier(of: connection)
        connection.flags.insert(.closeAfterReply)
        let shape = shape.union(.closes)
        var writer = unsafe beginReply(connection, shape, .serviceUnavailable)
        HTTPReplyHead.field("Retry-After", "1", into: &writer)
        finishError(connection, shape, .serviceUnavailable, ErrorText(why.message), writer)
    }
}
