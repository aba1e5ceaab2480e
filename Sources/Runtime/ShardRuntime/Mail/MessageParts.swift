public import Machine
public import Safety
public import Wire

/// Requests or replies that travel in one message. They follow its head, each as a ticket, a length
/// and that many bytes.
///
/// It is safe because it cannot outlive its message, and checks that each part lies within it.
@usableFromInline @safe package struct MessageParts: ~Escapable {
    @usableFromInline package struct Part: ~Escapable {
        @usableFromInline package let ticket: UInt64
        @usableFromInline package let bytes: RawSpan

        @inlinable @inline(always) @_lifetime(copy bytes)
        init(ticket: UInt64, bytes: RawSpan) {
            self.ticket = ticket
            self.bytes = bytes
        }
    }

    /// The ticket and the length of a part.
    @inlinable package static var headBytes: Int { 16 }

    @usableFromInline var cursor: UnsafeRawPointer
    @usableFromInline var remaining: Int

    @inline(always) @_lifetime(copy message)
    package init(of message: MessageView, after headBytes: Int) {
        checkIndex(headBytes, count: message.count &+ 1)
        unsafe cursor = message.bytes.unsafeBuffer.baseAddress! + headBytes
        remaining = message.count &- headBytes
    }

    @inline(always) @_lifetime(copy self)
    @inlinable package mutating func next() -> Part? {
        guard remaining >= Self.headBytes else { return nil }
        let ticket = unsafe cursor.loadUnaligned(as: UInt64.self)
        let count = unsafe Int(cursor.loadUnaligned(fromByteOffset: 8, as: UInt32.self))
        remaining &-= Self.headBytes &+ count
        invariant(remaining >= 0, "a part reaches past the end of its message")
        let bytes = unsafe UnsafeRawBufferPointer(start: cursor + Self.headBytes, count: count)
        unsafe cursor += Self.headBytes &+ count
        return unsafe Part(ticket: ticket, bytes: RawSpan(unsafeBuffer: bytes))
    }
}

extension ByteWriter {
    /// Adds a part to a message, and returns the address for its bytes.
    @inlinable @inline(__always)
    package mutating func reservePart(ticket: UInt64, count: Int) -> UnsafeMutableRawPointer {
        let part = unsafe UnsafeMutableRawPointer(
            appendUninitialized(MessageParts.headBytes &+ count))
        unsafe part.storeBytes(of: ticket, as: UInt64.self)
        unsafe part.storeBytes(
            of: UInt32(truncatingIfNeeded: count), toByteOffset: 8, as: UInt32.self)
        return unsafe part + MessageParts.headBytes
    }
}

extension Mailbox.Writer {
    /// Begins a message with space for `partBytes` of parts; nil: the mailbox is full. Trim it to
    /// the writer's count before the next message begins.
    @inline(__always)
    @inlinable @unsafe @_lifetime(immortal)
    package func beginMessage<Head: BitwiseCopyable>(_ head: Head, partBytes: Int) -> ByteWriter? {
        let headBytes = MemoryLayout<Head>.size
        guard let pointer = unsafe reserve(headBytes &+ partBytes) else { return nil }
        unsafe pointer.storeBytes(of: head, as: Head.self)
        return unsafe ByteWriter(
            pointer.assumingMemoryBound(to: UInt8.self), capacity: headBytes &+ partBytes,
            count: headBytes)
    }
}
