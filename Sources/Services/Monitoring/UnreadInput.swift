/// The sockets of one shard whose input may pile up in the kernel, and what becomes of them when
/// the pool `unread_input` is full.
///
/// A fast upload fills its receive buffer too, whenever the disk or the shard is slower than the
/// link. So a socket first loses only its large buffer, and is closed if it does not drain.
public struct UnreadInput: Sendable {
    public enum Verdict: Sendable {
        case keep
        /// The socket must take no more input until the node has read what it holds.
        case limit
        case close
    }

    /// How often the kernel is asked what the sockets hold.
    public static let periodMs: UInt64 = 50
    /// A limited socket must give back `drainedBytesMin` in each such time.
    private static let graceMs: UInt64 = 1000
    private static let drainedBytesMin = 1 << 20

    /// When a socket's grace began, and what it held then.
    private struct Grace {
        let startMs: UInt64
        let bytes: Int
    }

    /// The numbers of the connections.
    public private(set) var watched = Set<UInt32>()
    private var graces: [UInt32: Grace] = [:]
    private var isCheckScheduled = false

    public init() {}

    public mutating func watch(_ socket: UInt32) { watched.insert(socket) }

    public mutating func forget(_ socket: UInt32) {
        watched.remove(socket)
        graces[socket] = nil
    }

    /// True: the caller must start a timer, and call `beginCheck` when it ends.
    public mutating func scheduleCheck() -> Bool {
        guard !isCheckScheduled, !watched.isEmpty else { return false }
        isCheckScheduled = true
        return true
    }

    public mutating func beginCheck() { isCheckScheduled = false }

    /// `isInExcess`: the pool is over its limit, and the socket's tenant is above its share.
    public mutating func judge(
        _ socket: UInt32, bytes: Int, isInExcess: Bool, readsReplies: Bool, nowMs: UInt64
    ) -> Verdict {
        guard isInExcess, bytes > 0 else {
            graces[socket] = nil
            return .keep
        }
        guard readsReplies else { return .close }
        if let grace = graces[socket], grace.bytes - bytes < Self.drainedBytesMin {
            return nowMs < grace.startMs + Self.graceMs ? .limit : .close
        }
        graces[socket] = Grace(startMs: nowMs, bytes: bytes)
        return .limit
    }
}
