/// The outline of one event with its framing, which lets a listener skim the next ones.
///
/// Parsing an event costs about as much as a good server spends on sending it. But the events of a
/// busy topic differ only in digits. So bytes that begin and end as the last event did, and have a
/// stamp at the same place, count as one event. Anything else goes to the parser.
struct EventShape {
    let byteCount: Int
    private let stampPlace: Int
    /// The first four bytes, which hold a WebSocket frame's length, and the last two.
    private let first: UInt32
    private let last: UInt16

    /// nil if the event has no stamp.
    init?(_ event: UnsafePointer<UInt8>, _ count: Int) {
        guard let place = unsafe Stamp.place(in: event, count) else { return nil }
        byteCount = count
        stampPlace = place
        (first, last) = unsafe Self.ends(event, count)
    }

    /// The stamp of the event that the bytes begin with, if that event has this shape.
    @inline(__always)
    func stamp(in bytes: UnsafePointer<UInt8>, _ count: Int) -> Stamp? {
        guard count >= byteCount, unsafe Self.ends(bytes, byteCount) == (first, last) else {
            return nil
        }
        return unsafe Stamp(at: bytes + stampPlace)
    }

    @inline(__always)
    private static func ends(_ bytes: UnsafeRawPointer, _ count: Int) -> (UInt32, UInt16) {
        unsafe (
            bytes.loadUnaligned(as: UInt32.self),
            bytes.loadUnaligned(fromByteOffset: count - 2, as: UInt16.self)
        )
    }
}
