import HTTPAPI
import Safety
public import ShardRuntime
public import Wire

/// Requests that are routed before their body has arrived, because it may be longer than any value.
public enum Uploads {
    /// The limits of a request whose receiver bounds the body itself.
    public static func uploadLimits(on shard: borrowing Shard) -> HTTPLimits {
        var limits = shard.settings.limits
        limits.bodyBytesMax = 1 << 60
        return limits
    }

    /// Whether the parsed head is that of an upload which the node will examine.
    @inline(never)
    static func isUpload(_ connection: Connection, _ raw: RawSpan, on shard: borrowing Shard)
        -> Bool
    {
        guard let prefix = shard[.routes].uploadPrefix else { return false }
        let path = shard[.http].head.path
        return shard[.http].head.method == .put
            && connection.flags.isDisjoint(with: [.refused, .needsTLS])
            && raw.slice(path).begins(with: prefix)
    }

    /// Parses a head again whose body is too long for a record. True: it is an upload.
    @inline(never)
    static func reparseAsUpload(_ connection: Connection, _ raw: RawSpan, on shard: inout Shard)
        -> Bool
    {
        HTTPRequestParser.parse(raw, limits: uploadLimits(on: shard), into: &shard[.http].head)
            == .head
            && isUpload(connection, raw, on: shard)
    }

    /// Routes an upload whose body has not arrived. A reply that comes before the body's end closes
    /// the connection.
    @inline(never)
    static func routeUpload(_ connection: Connection, _ raw: RawSpan, on shard: inout Shard) {
        let request = unsafe shard[.http].request(raw)
        let format = Requests.replyFormat(connection, request, on: &shard)
        connection.flags.insert(.closeAfterReply)
        Requests.beginLogEntry(connection, request, on: &shard)
        Router.route(connection, request: request, format: format.union(.closes), on: &shard)
        shard.attachLoggedRequestToReply(on: connection)
        if uploadReceiver(for: connection, on: shard)?.expectBody(
            keepingAlive: !format.contains(.closes))
            == true
        {
            connection.flags.remove(.closeAfterReply)
        }
    }

    @inline(never)
    static func receiveUploadBody(_ connection: Connection, _ bytes: RawSpan, on shard: inout Shard)
        -> Int
    {
        uploadReceiver(for: connection, on: shard)?.receiveBody(bytes, from: connection, on: &shard)
            ?? 0
    }

    static func uploadReceiver(for connection: Connection, on shard: borrowing Shard) -> (
        any UploadReceiver
    )? {
        shard.producer(of: connection) as? any UploadReceiver
    }
}
