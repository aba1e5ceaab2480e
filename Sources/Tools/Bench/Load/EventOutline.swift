import Safety
/// The outline of one event with its framing, which lets a subscriber skim the next ones.
///
/// Parsing an event costs about as much as a good server spends on sending it. But the events of a
/// busy topic differ only in digits. So bytes that begin and end as the last event did, and have a
/// stamp at the same offset, count as one event. Anything else goes to the parser.
struct EventOutline {
    let byteCount: Int
    private let stampOffset: Int
    /// The first four bytes, which hold a WebSocket frame's length, and the last two.
    private let first: UInt32
    private let last: UInt16

    /// nil if the event has no stamp.
    init?(_ event: RawSpan) {
        guard let offset = Stamp.findOffset(in: event) else { return nil }
        byteCount = event.count
        stampOffset = offset
        first = event.integer(at: 0)
        last = event.integer(at: event.count - 2)
    }

    /// The stamp of the event that the bytes begin with, if that event has this outline.
    @inline(__always)
    func stamp(in bytes: RawSpan) -> Stamp? {
        guard bytes.count >= byteCount, bytes.integer(at: 0) == first,
            bytes.integer(at: byteCount - 2) == last
        else {
            return nil
        }
        return Stamp(in: bytes, at: stampOffset)
    }
}
