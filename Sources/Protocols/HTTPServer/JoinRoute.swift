import HTTPAPI
import Machine
import Replication
import Safety
import ShardRuntime
import Wire

/// The route by which a node joins a cluster.
enum JoinRoute {
    /// `POST /cluster/join`. The cluster's thread answers; a node that was alone starts it now.
    static func serve(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        // Limit the size: anybody may send this request, and it is queued before it is
        // authenticated.
        guard request.bodySpan.count <= 8 * 1024 else {
            return connection.replyError(
                format, .contentTooLarge, message: "A join request must be at most 8 KiB",
                on: &shard)
        }
        guard !shard.isLoading else { return connection.replyLoading(format, on: &shard) }
        guard shard.peers.exchange.startThread() else {
            return connection.replyError(
                format, .forbidden,
                message:
                    "This node runs alone: nobody can join it without CLUSTER_SECRET in its environment",
                on: &shard)
        }
        let body = Array(request.bodySpan)
        guard let ticket = shard.enqueuePendingReplyOrRefuse(connection, format: format) else {
            return
        }
        var call = JoinCall(shard: shard.shardIndex, ticket: ticket)
        call.host =
            SocketAddress.local(of: shard.transport.fd(of: connection)).map(ClusterBootstrap.host)
            ?? ""
        shard.peers.exchange.sendToThread(.joinRequested(call, body: body))
    }
}
