public import Keyspace
public import Wire

/// The status and the fields of a reply of the Durable Streams protocol, and its error if it is one.
public struct DurableReply: Error {
    /// What a page of another origin may send and see, besides the fields of every route.
    public static var requestFields: StaticString {
        "Producer-Epoch, Producer-Id, Producer-Seq, Stream-Closed, Stream-Expires-At, Stream-Fork-Offset, Stream-Fork-Sub-Offset, Stream-Forked-From, Stream-Seq, Stream-TTL"
    }
    public static var exposedFields: StaticString {
        "Location, Producer-Epoch, Producer-Expected-Seq, Producer-Received-Seq, Producer-Seq, Stream-Closed, Stream-Cursor, Stream-Expires-At, Stream-Next-Offset, Stream-SSE-Data-Encoding, Stream-TTL, Stream-Up-To-Date"
    }

    public var status: HTTPStatus
    /// Each field begins with the line end of the one before, as in `HTTPReplyHead`.
    public private(set) var fields = ""
    public let error: ErrorText?
    /// The read has not been answered: it waits for memory, or for another turn.
    public var mustWait = false

    public init(_ status: HTTPStatus, error: ErrorText? = nil) {
        self.status = status
        self.error = error
    }

    public static func error(_ status: HTTPStatus, _ message: ErrorText) -> DurableReply {
        DurableReply(status, error: message)
    }

    public static func badRequest(_ message: ErrorText) -> DurableReply {
        .error(.badRequest, message)
    }

    public static func retryLater(_ message: ErrorText) -> DurableReply {
        .error(.serviceUnavailable, message).withField("Retry-After", "1")
    }

    public static var noLog: DurableReply {
        .error(.notFound, "There is no such log: create it with PUT")
    }

    public static var incomplete: DurableReply {
        .retryLater("A part of the log has not reached this node yet: try again")
    }

    public static var contentTypeMismatch: DurableReply {
        .error(.conflict, "The log has another Content-Type")
    }

    public static func deleted(_ status: HTTPStatus) -> DurableReply {
        .error(status, "The log is deleted, and its name is taken until its forks are deleted too")
    }

    public func withField(_ name: StaticString, _ value: String) -> DurableReply {
        var reply = self
        reply.fields += "\r\n\(name): \(value)"
        return reply
    }

    public func withNextOffset(_ offset: LogOffset, isClosed: Bool) -> DurableReply {
        let reply = withField("Stream-Next-Offset", offset.text)
        return isClosed ? reply.withField("Stream-Closed", "true") : reply
    }

    public func withLifetime(_ lifetime: DurableRequest.Lifetime?) -> DurableReply {
        switch lifetime {
        case nil: self
        case .sliding(let ms): withField("Stream-TTL", "\(ms / 1000)")
        case .until(let ms): withField("Stream-Expires-At", HTTPDate.rfc3339(epochMs: UInt64(ms)))
        }
    }
}
