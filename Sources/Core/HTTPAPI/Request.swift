public import Safety
public import Wire

/// One complete request, as the routes see it. Its memory belongs to the session and is valid only
/// during the call.
///
/// It is safe because only unsafe code can make one, and the routes borrow it and can't copy it.
@safe public struct Request: ~Copyable {
    /// Where the parser stored the head. It is large, so it is never copied.
    @usableFromInline let head: UnsafePointer<HTTPRequestHead>
    /// The request as it arrived. The head's ranges are offsets into these bytes.
    public let bytes: UnsafeRawBufferPointer
    public let body: UnsafeRawBufferPointer

    @inlinable
    public init(
        head: UnsafePointer<HTTPRequestHead>, bytes: UnsafeRawBufferPointer,
        body: UnsafeRawBufferPointer
    ) {
        unsafe self.head = head
        unsafe self.bytes = bytes
        unsafe self.body = body
    }

    @inlinable public var method: HTTPMethod { unsafe head.pointee.method }
    @inlinable public var target: HTTPRequestHead.TargetForm { unsafe head.pointee.target }
    @inlinable public var keepAlive: Bool { unsafe head.pointee.keepAlive }
    @inlinable public var expectsContinue: Bool { unsafe head.pointee.expectsContinue }
    /// Where `HTTPHeadCache` has the header fields; nil: they are not cached.
    @inlinable public var section: HTTPHeadCache.Section? {
        unsafe head.pointee.section == .none ? nil : head.pointee.section
    }
    /// What the reply needs to know about this request, if it is written later. `crossOrigin` is
    /// called for a request with an `Origin`.
    @inlinable @inline(__always)
    public func replyFormat(crossOrigin: () -> ReplyFormat) -> ReplyFormat {
        var format: ReplyFormat = []
        if unsafe head.pointee.method == .head { format.insert(.headOnly) }
        if unsafe head.pointee.minorVersion == 0 { format.insert(.version10) }
        if unsafe head.pointee.has(.origin) { format.formUnion(crossOrigin()) }
        return format
    }

    /// Adds the compression that the client accepts for a long reply to `format`. HTTP/1.0 gets
    /// none: it has no chunks, and the length of a compressed reply is known only at its end.
    @inlinable @inline(__always)
    public func addingCompression(to format: ReplyFormat) -> ReplyFormat {
        guard method == .get || method == .head, !format.contains(.version10),
            let field = value(of: .acceptEncoding)
        else { return format }
        return format.union(ReplyFormat(accepting: field))
    }

    /// Whether the request asks to switch to WebSocket.
    public var webSocketHandshake: WebSocketHandshake.Verdict {
        unsafe WebSocketHandshake.validate(head.pointee, in: bytes.bytes)
    }

    /// A field's value, or nil if the request does not have the field.
    @inlinable @inline(__always)
    public func field(_ field: HTTPKnownField) -> UnsafeRawBufferPointer? {
        guard let range = unsafe head.pointee.valueRange(of: field) else { return nil }
        return unsafe UnsafeRawBufferPointer(rebasing: bytes[Int(range.start)..<Int(range.end)])
    }

    /// The same as a span.
    @inlinable @inline(__always) @_lifetime(borrow self)
    public func value(of field: HTTPKnownField) -> RawSpan? {
        guard let range = unsafe head.pointee.valueRange(of: field) else { return nil }
        return slice(range)
    }

    /// The same as a copy.
    public func copiedValue(of field: HTTPKnownField) -> [UInt8]? {
        guard let value = value(of: field) else { return nil }
        return Array(value)
    }

    /// All field lines, for fields that may appear more than once.
    @inlinable var fieldLines: HTTPFieldLines { unsafe head.pointee.fieldLines }

    @inlinable @inline(__always)
    public var rawPath: UnsafeRawBufferPointer {
        let range = unsafe head.pointee.path
        return unsafe UnsafeRawBufferPointer(rebasing: bytes[Int(range.start)..<Int(range.end)])
    }

    /// The request line and the fields.
    public var headBytes: RawSpan {
        @_lifetime(borrow self) get { unsafe span.extracting(0..<Int(head.pointee.headByteCount)) }
    }

    /// Path and query, as the client sent them.
    @inlinable
    public var rawTarget: RawSpan {
        @_lifetime(borrow self) get {
            let path = unsafe head.pointee.path
            let end = unsafe head.pointee.hasQuery ? head.pointee.query.end : path.end
            return span.extracting(Int(path.start)..<Int(end))
        }
    }

    @inlinable public var queryItems: QueryItems { unsafe QueryItems(head.pointee.query) }

    @inlinable
    public var path: RawSpan {
        @inline(__always) @_lifetime(borrow self) get { unsafe slice(head.pointee.path) }
    }

    @_lifetime(borrow self)
    @inlinable @inline(__always)
    public func slice(_ range: ByteRange) -> RawSpan {
        span.slice(range)
    }

    /// `bytes` as a span.
    @inlinable
    public var span: RawSpan {
        @inline(__always) @_lifetime(borrow self) get { unsafe RawSpan(unsafeBuffer: bytes) }
    }

    @inlinable
    public var bodySpan: RawSpan {
        @inline(__always) @_lifetime(borrow self) get { unsafe RawSpan(unsafeBuffer: body) }
    }
}
