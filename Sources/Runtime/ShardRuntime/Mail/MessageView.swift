package import Buffers
import Machine
public import Safety
public import Wire

// Only this file and `MessageParts` turn messages into bytes and back. A message is aligned to 8
// bytes. It has a head, and then a body of bytes that the head describes.

/// The start of a message: plain data whose first field is its kind.
@usableFromInline package protocol MessageHead {
    /// No two types have the same.
    static var kind: Message.Kind { get }
}

extension MessageHead {
    @inlinable @inline(__always)
    package static func messageBytes(bodyCount: Int) -> Int {
        MemoryLayout<Self>.stride + bodyCount
    }

    /// `pointer` must have space for `messageBytes(bodyCount:)`.
    @inlinable @inline(always)
    func write(
        to pointer: UnsafeMutableRawPointer, bodyCount: Int, body: (inout ByteWriter) -> Void
    ) {
        unsafe pointer.storeBytes(of: self, as: Self.self)
        let start = unsafe (pointer + MemoryLayout<Self>.stride).assumingMemoryBound(to: UInt8.self)
        var writer = unsafe ByteWriter(start, capacity: bodyCount)
        body(&writer)
    }

    /// Makes a message that does not leave this shard, and lends it to `use`.
    package func withMessage(
        bodyCount: Int = 0, body: (inout ByteWriter) -> Void = { _ in }, use: (MessageView) -> Void
    ) {
        let size = Self.messageBytes(bodyCount: bodyCount)
        unsafe withUnsafeTemporaryAllocation(byteCount: size, alignment: 8) { buffer in
            unsafe write(to: buffer.baseAddress!, bodyCount: bodyCount, body: body)
            unsafe use(MessageView(unchecked: UnsafeRawBufferPointer(buffer).bytes))
        }
    }
}

/// A message that is lent to its handler.
@usableFromInline package struct MessageView: ~Escapable {
    @usableFromInline package let bytes: RawSpan

    /// The bytes must be a whole message.
    @unsafe @inline(always) @_lifetime(copy bytes)
    init(unchecked bytes: RawSpan) { self.bytes = bytes }

    @inlinable package var count: Int { bytes.count }

    @inlinable @inline(__always)
    package var kind: Message.Kind {
        unsafe bytes.unsafeLoad(fromUncheckedByteOffset: 0, as: Message.Kind.self)
    }

    @inlinable @inline(__always)
    package func head<Head: MessageHead>(as type: Head.Type) -> Head {
        invariant(kind == Head.kind, "a message is read as another kind")
        return unsafe bytes.unsafeBuffer.load(as: Head.self)
    }

    @inline(always) @_lifetime(copy self)
    @inlinable package func body<Head: MessageHead>(after head: Head) -> MessageBody {
        MessageBody(bytes, from: MemoryLayout<Head>.stride)
    }
}

/// Reads the fields of a message's body, one after another.
@usableFromInline package struct MessageBody: ~Escapable {
    @usableFromInline let bytes: RawSpan
    @usableFromInline var offset: Int

    @inlinable @inline(always) @_lifetime(copy bytes)
    init(_ bytes: RawSpan, from offset: Int) {
        self.bytes = bytes
        self.offset = offset
    }

    @inline(always) @_lifetime(copy self)
    @inlinable package mutating func read(count: some BinaryInteger) -> RawSpan {
        let start = offset
        offset += Int(count)
        return bytes.extracting(start..<offset)
    }
}

/// A message that waits outside a mailbox.
@usableFromInline package struct OwnedMessage {
    package let storage: OwnedBytes

    /// The storage must hold a whole message before it is read.
    @unsafe init(unchecked storage: OwnedBytes) { self.storage = storage }

    package init(copying message: MessageView) { storage = OwnedBytes(copying: message.bytes) }

    package init<Head: MessageHead>(_ head: Head, bodyCount: Int, body: (inout ByteWriter) -> Void)
    {
        storage = unsafe OwnedBytes(uninitializedCount: Head.messageBytes(bodyCount: bodyCount))
        unsafe head.write(to: storage.start, bodyCount: bodyCount, body: body)
    }

    var count: Int { storage.count }

    package var view: MessageView {
        @_lifetime(borrow self) borrowing get {
            unsafe MessageView(unchecked: RawSpan(unsafeBuffer: .init(storage.memory)))
        }
    }
}

/// Space for one message in a mailbox, for a sender that has more to do before it can write the
/// message. Use it before the turn ends. If it is dropped, the receiver skips the space.
///
/// It is safe because a mailbox's memory is never freed, and the space fits the head and the body.
@safe package struct MailReservation<Head: MessageHead>: ~Copyable {
    private let start: UnsafeMutableRawPointer
    private let bodyCount: Int

    /// nil: the mailbox is full.
    @inline(always)
    static func make(in mailbox: Mailbox.Writer, bodyCount: Int) -> Self? {
        let size = Head.messageBytes(bodyCount: bodyCount)
        guard let start = unsafe mailbox.reserve(size) else { return nil }
        unsafe start.storeBytes(of: .unused, as: Message.Kind.self)
        return unsafe Self(start: start, bodyCount: bodyCount)
    }

    @inline(always)
    consuming func post(_ head: Head, body: (inout ByteWriter) -> Void) {
        unsafe head.write(to: start, bodyCount: bodyCount, body: body)
    }
}

extension Mailbox.Writer {
    /// False: the mailbox is full, and `head` was not evaluated.
    @inline(always)
    func post<Head: MessageHead>(
        _ head: @autoclosure () -> Head, bodyCount: Int = 0,
        body: (inout ByteWriter) -> Void = { _ in }
    ) -> Bool {
        guard let space = MailReservation<Head>.make(in: self, bodyCount: bodyCount) else {
            return false
        }
        space.post(head(), body: body)
        return true
    }

    /// False: the mailbox is full.
    package func post(copyOf message: MessageView) -> Bool {
        guard let pointer = unsafe reserve(message.count) else { return false }
        unsafe pointer.copyMemory(
            from: message.bytes.unsafeBuffer.baseAddress!, byteCount: message.count)
        return true
    }
}

/// Messages that must not get lost. If there is a backlog, everything queues behind it, so that
/// replies to one connection keep their order.
extension Shard {
    /// With `revealsWrite`, the message is a reply that becomes an error if this turn's commit
    /// fails.
    @inlinable @inline(__always)
    package mutating func postMessage<Head: MessageHead>(
        _ head: Head, to target: Int, revealsWrite: Bool = false, bodyCount: Int = 0,
        body: (inout ByteWriter) -> Void = { _ in }
    ) {
        let pointer = unsafe reserveMessage(
            bytes: Head.messageBytes(bodyCount: bodyCount), to: target)
        unsafe head.write(to: pointer, bodyCount: bodyCount, body: body)
        if revealsWrite { unsafe mail.revealingReplies.append(pointer) }
    }

    package mutating func postMessageCopy(_ message: MessageView, to target: Int) {
        if !mail.hasBacklog(to: target), mailbox(to: target).post(copyOf: message) { return }
        mail.addToBacklog(OwnedMessage(copying: message), to: target)
    }

    /// The pointer is valid until the mailboxes are published.
    @usableFromInline mutating func reserveMessage(bytes size: Int, to target: Int)
        -> UnsafeMutableRawPointer
    {
        if !mail.hasBacklog(to: target), let pointer = unsafe mailbox(to: target).reserve(size) {
            return unsafe pointer
        }
        return unsafe reserveInMailBacklog(bytes: size, to: target)
    }

    @inline(never)
    private mutating func reserveInMailBacklog(bytes size: Int, to target: Int)
        -> UnsafeMutableRawPointer
    {
        let storage = unsafe OwnedBytes(uninitializedCount: size)
        unsafe mail.addToBacklog(OwnedMessage(unchecked: storage), to: target)
        return unsafe UnsafeMutableRawPointer(storage.start)
    }
}
