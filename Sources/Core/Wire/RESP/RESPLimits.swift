/// The size limits of one request.
///
/// Stricter limits apply before login, so an unauthenticated client gets almost no memory. The
/// error messages are those of Redis, because clients inspect them.
public struct RESPLimits: Sendable, BitwiseCopyable {
    /// Arguments of one command, its name included.
    public var argumentsMax = 1024 * 1024
    /// The longest argument.
    public var bulkBytesMax = 512 << 20
    /// All arguments of one command together.
    public var requestBytesMax = 512 << 20
    /// Whether inline commands (lines of plain text) are accepted on this connection.
    public var allowsInline = false
    /// Whether these are the limits before login, which have their own error messages.
    public var isUnauthenticated = false

    /// The longest length line or inline command (Redis: 64 KiB).
    public static let lineBytesMax = 64 * 1024

    public init() {}

    /// The limits before login, on a node that requires authentication.
    public static var unauthenticated: RESPLimits {
        var limits = RESPLimits()
        limits.argumentsMax = 10
        limits.bulkBytesMax = 16 * 1024
        limits.requestBytesMax = 32 * 1024
        limits.isUnauthenticated = true
        return limits
    }
}
