/// How long one request has waited for its reply, as far as the checks have seen.
///
/// It counts checks and reads no clock. So a process that was frozen blames no request for that.
struct ObservedWait {
    enum Kind: UInt8 {
        /// No check has seen the request yet, or its client had left by then.
        case unknown
        case http, redis, websocket
        /// Work on a key for a feature, for another node, or for the node itself.
        case work
        /// It takes longer the more records there are, so no time is too long.
        case lengthy
    }

    /// The longest timeout of any wait is 90 s, for a Redis command on another node.
    static let stalledS: UInt8 = 120

    private(set) var kind = Kind.unknown
    private var seconds: UInt8 = 0

    var isStalled: Bool { seconds == Self.stalledS }

    mutating func allowAnyTime() { kind = .lengthy }

    mutating func didProgress() { seconds = 0 }

    /// Call once a second. True: the request has stalled just now.
    mutating func countSecond(of seen: Kind) -> Bool {
        guard !isStalled else { return false }
        // The request keeps its kind when its client leaves.
        if kind == .unknown { kind = seen }
        seconds += 1
        return isStalled
    }
}
