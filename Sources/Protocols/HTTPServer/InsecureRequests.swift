import HTTPAPI
import Safety
import ShardRuntime
import Wire

/// Plain connections of a node that speaks only TLS.
enum InsecureRequests {
    /// The longest host and target that a redirect repeats. They must fit `replyReserveBytes`
    /// beside the rest of the reply, which takes about 800 bytes with the longest CORS fields.
    private static var redirectBytesMax: Int { 1024 }

    /// Redirects a plain read to `https://`, and refuses other requests. A read with a credential
    /// is refused too, so that its sender notices the leak.
    static func redirectOrRefuse(
        _ connection: Connection, request: borrowing Request, format: ReplyFormat,
        on shard: inout Shard
    ) {
        // Members speak plain HTTP to each other's ports, and seal the bodies themselves.
        if request.method == .post, request.rawTarget.equals("/cluster/join") {
            return JoinRoute.serve(connection, request: request, format: format, on: &shard)
        }
        if request.method == .post, request.rawTarget.equals("/cluster/file"),
            case let routes = shard[.routes].declared.matching(request.path),
            FeatureRouter.serve(
                connection, request: request, format: format, among: routes, on: &shard)
        {
            return
        }
        let reads = request.method == .get || request.method == .head
        var hasSecret =
            request.value(of: .authorization) != nil || request.value(of: .xAPIKey) != nil
        var items = request.queryItems
        while let item = items.next(in: request.span) {
            if request.slice(item.name).equals("access_token") { hasSecret = true }
        }
        guard reads, !hasSecret, let host = request.value(of: .host),
            request.target == .origin, host.count + request.rawTarget.count <= redirectBytesMax
        else {
            return connection.replyError(
                format, .forbidden, message: "This node answers over TLS only: use https://",
                on: &shard)
        }
        var reply = unsafe connection.beginReply(format, .permanentRedirect, on: &shard)
        HTTPReplyHead.writeFieldName("Location", into: &reply)
        reply.write("https://")
        reply.write(host)
        reply.write(request.rawTarget)
        connection.finishErrorReply(
            format, .permanentRedirect, message: "This node answers over TLS only", writer: reply,
            on: &shard)
    }
}
