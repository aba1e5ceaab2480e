import Safety
public import Wire

/// A reply on `/ws`: `{"id":1,"status":200,…}`, or `{"id":1,"error":"one
/// sentence","status":404}`.
///
/// The body from a key's shard, which HTTP sends as it is, becomes a part of the reply: a record
/// becomes the member `record`, an error becomes two members.
public struct SocketReply: ~Escapable {
    /// The id of the request, as it was sent; empty if it had none.
    public let id: RawSpan
    public let status: HTTPStatus
    public let body: RawSpan
    private let name: StaticString
    /// The body is an object, and its members become members of the reply.
    private let isInlined: Bool

    /// `body` is what HTTP would send with the status: a record, another object, or nothing.
    @_lifetime(copy id, copy body)
    public init(id: RawSpan, status: HTTPStatus, body: RawSpan, isRecord: Bool = false) {
        self.id = id
        self.status = status
        self.body = body
        isInlined = !isRecord && !body.isEmpty
        name = body.isEmpty || isInlined ? "" : ",\"record\":"
    }

    /// The error for a failed precondition. The body is then the present record, and has no error
    /// text.
    private var message: StaticString {
        !isInlined && status == .preconditionFailed
            ? ",\"error\":\"The precondition failed\"" : ""
    }

    public var byteCount: Int {
        var count = 6 + idCount + message.utf8CodeUnitCount + 10 + 3 + 1
        count += name.utf8CodeUnitCount
        let shown = body.count - (isInlined ? 1 : 0)
        return count + shown
    }

    private var idCount: Int { id.isEmpty ? 4 : id.count }

    /// Writes what comes before the record; the record and `tail` follow.
    public func writeHead(into writer: inout ByteWriter) {
        writer.write("{\"id\":")
        if id.isEmpty { writer.write("null") } else { writer.write(id) }
        if isInlined {
            // `{"error":"…"}` without its braces.
            writer.write(byte: UInt8(ascii: ","))
            let members = body.extracting(1..<body.count - 1)
            writer.write(members)
        }
        writer.write(message)
        writer.write(",\"status\":")
        writer.write(decimal: UInt64(status.rawValue))
        writer.write(name)
    }

    /// What follows the head unchanged; empty if the head contains everything.
    public var rest: RawSpan {
        @_lifetime(copy self) get { isInlined ? RawSpan() : body }
    }

    public static let tail: StaticString = "}"
}
