/// Limits on a request that apply before its sender is authenticated.
public struct HTTPLimits: Sendable, BitwiseCopyable {
    /// Bytes of a request line and its fields, with the empty line that ends them. 16 KiB is what
    /// most servers and proxies accept; a longer head is answered 431.
    public var headBytesMax = 16 * 1024 {
        didSet { headBytesMax = min(headBytesMax, Self.headBytesCeiling) }
    }

    /// Field lines in a head, and lines in trailers; one more is answered 431.
    public var headerCountMax = 100

    /// Bytes of a request target; a longer one is answered 414. RFC 9112 3 asks for at least 8000.
    public var targetBytesMax = 8 * 1024

    /// The maximum size of a body without its framing. A longer body is answered 413. The default
    /// fits the largest value (8 MiB) and the JSON around it.
    public var bodyBytesMax: UInt64 = 8 * 1024 * 1024 + 64 * 1024

    /// Bytes of chunk extensions in one body. In practice they only waste a server's time, so the
    /// limit is about enough for a signature on every chunk of a real upload.
    public var chunkExtensionBytesMax = 16 * 1024

    /// Bytes after the last chunk of a body, trailers and the empty line; more is answered 431.
    public var trailerBytesMax = 8 * 1024

    public init() {}

    /// A head keeps its offsets in 16 bits.
    public static let headBytesCeiling = 65_535

    /// Longer than any registered method. A longer method is answered 501 (RFC 9112 3).
    public static let methodBytesMax = 32

    /// Empty lines accepted before a request. RFC 9112 2.2 asks for at least one, because old
    /// clients send an extra CRLF after a body.
    public static let emptyLinesMax = 4

    /// Fifteen hexadecimal digits can't overflow 64 bits. The body limit stops a sum of chunk sizes
    /// before it overflows.
    public static let chunkSizeDigitsMax = 15
}
