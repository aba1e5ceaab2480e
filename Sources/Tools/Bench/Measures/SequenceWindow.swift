/// The events of one key that a subscriber has received, to detect duplicates and reordering.
///
/// It remembers the last 64 numbers, as an anti-replay window does: enough for any reordering that
/// is not plainly a fault, in 24 bytes a subscriber.
struct SequenceWindow {
    enum Verdict {
        case new
        /// Received after a later event. That is allowed, because the two writes were concurrent.
        case overtaken
        case outOfOrder
        case duplicate
    }

    private static let span: UInt32 = 64

    private(set) var highest: UInt32 = 0
    private var window: UInt64 = 0
    /// All events up to this one were acknowledged before one of the received events was sent.
    private(set) var acknowledgedUpTo: UInt32 = 0

    /// An event older than the window cannot be recognised as a duplicate, so it counts as late.
    mutating func recordEvent(_ sequence: UInt32, acknowledgedUpTo before: UInt32) -> Verdict {
        let isLate = sequence <= acknowledgedUpTo
        acknowledgedUpTo = max(acknowledgedUpTo, before)
        if sequence > highest {
            let ahead = sequence - highest
            window = ahead < Self.span ? window << UInt64(ahead) | 1 : 1
            highest = sequence
            return .new
        }
        let behind = highest - sequence
        if behind < Self.span {
            let bit = UInt64(1) << UInt64(behind)
            if window & bit != 0 { return .duplicate }
            window |= bit
        }
        return isLate ? .outOfOrder : .overtaken
    }
}
