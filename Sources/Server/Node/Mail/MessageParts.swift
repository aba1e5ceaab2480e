import Machine
import Safety
import Wire

/// Requests or replies that travel in one message. They follow its head, each as a ticket, a length
/// and that many bytes.
@safe struct MessageParts {
    /// The ticket and the length of a part.
    static var headBytes: Int { 16 }

    private var at: UnsafeRawPointer
    private let end: UnsafeRawPointer

    @inline(always)
    init(of message: UnsafeRawBufferPointer, after headBytes: Int) {
        let start = unsafe message.baseAddress.unsafelyUnwrapped
        unsafe at = unsafe start + headBytes
        unsafe end = unsafe start + message.count
    }

    @inline(always)
    mutating func next() -> (ticket: UInt64, bytes: UnsafeRawBufferPointer)? {
        guard unsafe at < end else { return nil }
        let ticket = unsafe at.loadUnaligned(as: UInt64.self)
        let count = unsafe at.loadUnaligned(fromByteOffset: 8, as: Int.self)
        let start = unsafe at + Self.headBytes
        unsafe at = unsafe start + count
        invariant(unsafe at <= end, "a part reaches past the end of its message")
        return unsafe (ticket, UnsafeRawBufferPointer(start: start, count: count))
    }
}

extension ByteWriter {
    /// Adds a part to a message, and returns the place for its bytes.
    @inline(always)
    mutating func addPart(ticket: UInt64, count: Int) -> UnsafeMutableRawPointer {
        let part = unsafe UnsafeMutableRawPointer(reserve(MessageParts.headBytes &+ count))
        unsafe part.storeBytes(of: ticket, as: UInt64.self)
        unsafe part.storeBytes(of: count, toByteOffset: 8, as: Int.self)
        return unsafe part + MessageParts.headBytes
    }
}

extension Mailbox.Writer {
    /// Begins a message with room for `partBytes` of parts; nil: the mailbox is full. Trim it to
    /// the writer's count before the next message begins.
    @inline(always)
    func begin<Head: BitwiseCopyable>(_ head: Head, partBytes: Int) -> ByteWriter? {
        let headBytes = MemoryLayout<Head>.size
        guard let place = unsafe reserve(headBytes &+ partBytes) else { return nil }
        unsafe place.storeBytes(of: head, as: Head.self)
        return unsafe ByteWriter(
            place.assumingMemoryBound(to: UInt8.self), capacity: headBytes &+ partBytes,
            count: headBytes)
    }
}
