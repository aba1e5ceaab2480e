/// Tracks the closing handshake (RFC 6455 7) and whether the peer is still alive.
///
/// Each side sends Close once, and the receiver replies with the same code. Then the server closes
/// the connection. Anything a client sends after its Close is ignored.
public struct WebSocketCloseState: Equatable, Sendable, BitwiseCopyable {
    public enum Stage: UInt8, Sendable, BitwiseCopyable {
        case open
        /// We have sent Close. Messages from the client may still be in flight.
        case waiting
        /// Both sides have sent Close, and the connection ends.
        case closed
    }

    /// How to respond to a received Close.
    public enum CloseReaction: Equatable, Sendable {
        /// Send a Close with this code (nil: an empty Close), then end the connection.
        case echo(WebSocketCode?)
        /// The peer has replied to our Close: end the connection.
        case end
        /// The closing handshake is already complete.
        case nothing
    }

    /// After this many unanswered pings, the peer counts as dead when the next ping is due.
    public static let unansweredMax: UInt8 = 2

    public private(set) var stage = Stage.open
    private var unanswered: UInt8 = 0

    public init() {}

    /// Starts the closing handshake. Returns false if either side has already sent Close.
    public mutating func startClosing() -> Bool {
        guard stage == .open else { return false }
        stage = .waiting
        return true
    }

    public mutating func handleClose(_ code: WebSocketCode?) -> CloseReaction {
        switch stage {
        case .open:
            stage = .closed
            return .echo(code)
        case .waiting:
            stage = .closed
            return .end
        case .closed: return .nothing
        }
    }

    /// Records that the peer sent something and so is alive.
    public mutating func recordActivity() { unanswered = 0 }

    /// Call when a heartbeat is due. Returns true to send a ping, or false if too many pings went
    /// unanswered.
    public mutating func tryStartPing() -> Bool {
        guard unanswered < Self.unansweredMax else { return false }
        unanswered += 1
        return true
    }
}
