import HTTPAPI
import Machine
import Replication
import Safety
import Wire

extension Shard {
    /// `POST /cluster/join`. The cluster's thread answers; a node that was alone starts it now.
    mutating func routeJoin(
        _ connection: Connection, _ request: borrowing Request, _ shape: ReplyShape
    ) {
        // Limit the size: anybody may send this request, and it is queued before it is
        // authenticated.
        guard request.bodySpan.count <= 8 * 1024 else {
            return replyError(
                connection, shape, .contentTooLarge, "A join request must be at most 8 KiB")
        }
        guard !isLoading else { return replyLoading(connection, shape) }
        guard peers.exchange.start() else {
            return replyError(
                connection, shape, .forbidden,
                "This node runs alone: nobody can join it without CLUSTER_SECRET in its environment"
            )
        }
        let body = Array(request.bodySpan)
        guard let ticket = awaitAnswerOrRefuse(connection, shape) else { return }
        var call = JoinCall(shard: number, ticket: ticket)
        call.host =
            SocketAddress.local(of: transport.fd(of: connection)).map(ClusterBootstrap.host) ?? ""
        peers.exchange.send(.asked(call, body: body))
    }
}
