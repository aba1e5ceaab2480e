import HTTPAPI
import Safety
public import Wire

/// Requests that are routed before their body has arrived, because it may be longer than any value.
extension Shard {
    /// The limits of a request whose receiver bounds the body itself.
    public var uploadLimits: HTTPLimits {
        var limits = settings.limits
        limits.bodyBytesMax = 1 << 60
        return limits
    }

    /// Whether the parsed head is that of an upload which the node will look at.
    @inline(never)
    func isUpload(_ connection: Connection, _ raw: RawSpan) -> Bool {
        guard let prefix = extensions.uploadPrefix else { return false }
        let path = http.head.path
        return http.head.method == .put && connection.flags.isDisjoint(with: [.refused, .needsTLS])
            && raw.slice(path).begins(with: prefix)
    }

    /// Parses a head again whose body is too long for a record. True: it is an upload.
    @inline(never)
    mutating func parsesAsUpload(_ connection: Connection, _ raw: RawSpan) -> Bool {
        HTTPRequestParser.parse(raw, limits: uploadLimits, into: &http.head) == .head
            && isUpload(connection, raw)
    }

    /// Routes an upload whose body has not arrived. A reply that comes before the body's end closes
    /// the connection.
    @inline(never)
    mutating func answerUpload(_ connection: Connection, _ raw: RawSpan) {
        let request = unsafe http.request(raw)
        let shape = shape(connection, request)
        connection.flags.insert(.closeAfterReply)
        beginNote(connection, request)
        route(connection, request, shape.union(.closes))
        endNote(connection)
        if upload(on: connection)?.expectBody(keepingAlive: !shape.contains(.closes)) == true {
            connection.flags.remove(.closeAfterReply)
        }
    }

    @inline(never)
    mutating func takeUploadBody(_ connection: Connection, _ bytes: RawSpan) -> Int {
        upload(on: connection)?.receiveBody(bytes, from: connection, on: &self) ?? 0
    }

    func upload(on connection: Connection) -> (any UploadReceiver)? {
        producer(of: connection) as? any UploadReceiver
    }
}
