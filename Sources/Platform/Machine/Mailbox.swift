public import Safety
public import Synchronization

/// Messages from one shard to one other, without a lock: a ring of bytes with one writing and one
/// reading thread.
///
/// A message is written in place and never copied. `reserve` returns space, and `publish` makes all
/// reserved messages visible with one store. `next` lends a message's bytes, and
/// `releaseReadMessages` frees all read messages with one store. Each side caches the other's
/// position and reloads it only when needed, so a batch transfers each of the two shared cache
/// lines about once.
///
/// A record is 8 bytes of header and the message, rounded up to 8. One that would cross the end of
/// the ring starts over at its beginning; a header there says to skip the rest.
///
/// A full ring is not an error: `reserve` returns nil, and the caller retries later. Two shards
/// that write to each other must keep *reading* meanwhile, or they deadlock.
public struct Mailbox: ~Copyable, @unchecked Sendable {
    /// 256 KiB hold about two thousand requests of 100 bytes, more than a busy shard sends in a
    /// turn. On 16 cores all mailboxes together take 60 MiB, and only when all are full.
    public static let capacityDefault = 256 * 1024

    /// A smaller ring could not fit a message and its header at every position.
    public static let capacityMin = 64

    @usableFromInline static let headerBytes = 8
    /// A length value that marks the rest of the ring as unused.
    @usableFromInline static let skipMark = UInt32.max

    /// The writer's and the reader's fields are two cache lines apart, because processors fetch
    /// lines in pairs.
    private static let tailOffset = 0
    private static let writingOffset = 128
    private static let headOffset = 256
    private static let readingOffset = 384
    private static let dataOffset = 512

    public let capacity: Int

    /// The sending and receiving ends. Their memory lasts until the process ends.
    /// An end may be copied, but only one thread may use it at a time.
    public let writer: Writer
    public let reader: Reader

    /// `capacity` is a power of two. Pages become resident when messages first use them.
    /// With more than `unreadBytesMax` the ring counts as full, so a test can fill one that must
    /// still fit the longest message.
    public init(capacity: Int = capacityDefault, unreadBytesMax: Int = .max) throws(SystemError) {
        invariant(
            capacity >= Mailbox.capacityMin && capacity.nonzeroBitCount == 1
                && capacity <= 1 << 30,
            "a mailbox of \(capacity) bytes is no power of two within bounds")
        let memory = Immortal(try Pages(byteCount: Mailbox.dataOffset + capacity))
        self.capacity = capacity
        let base = unsafe memory.value.base
        let tail = unsafe (base + Mailbox.tailOffset)
            .bindMemory(to: Atomic<UInt64>.self, capacity: 1)
        let head = unsafe (base + Mailbox.headOffset)
            .bindMemory(to: Atomic<UInt64>.self, capacity: 1)
        unsafe tail.initialize(to: Atomic(0))
        unsafe head.initialize(to: Atomic(0))
        let writing = unsafe (base + Mailbox.writingOffset)
            .bindMemory(to: Writing.self, capacity: 1)
        unsafe writing.initialize(to: Writing(unreadMax: UInt64(min(unreadBytesMax, capacity))))
        let reading = unsafe (base + Mailbox.readingOffset)
            .bindMemory(to: Reading.self, capacity: 1)
        unsafe reading.initialize(to: Reading())
        let data = unsafe base + Mailbox.dataOffset
        unsafe writer = Writer(
            tail: tail, head: head, state: writing, data: data, capacity: capacity)
        unsafe reader = Reader(
            tail: tail, head: head, state: reading, data: data, capacity: capacity)
    }

    /// The writer's own positions; they grow for ever, and are taken modulo the capacity.
    @usableFromInline struct Writing {
        @usableFromInline var reserved: UInt64 = 0
        @usableFromInline var published: UInt64 = 0
        @usableFromInline var lastRecord: UInt64 = 0
        @usableFromInline var headSeen: UInt64 = 0
        @usableFromInline let unreadMax: UInt64
    }

    @usableFromInline struct Reading {
        @usableFromInline var read: UInt64 = 0
        @usableFromInline var consumed: UInt64 = 0
        @usableFromInline var tailSeen: UInt64 = 0
    }

    /// The sending shard's end.
    ///
    /// It is safe because the ring is never freed, and each position is taken modulo its size.
    @safe public struct Writer: @unchecked Sendable {
        @usableFromInline let tail: UnsafeMutablePointer<Atomic<UInt64>>
        @usableFromInline let head: UnsafeMutablePointer<Atomic<UInt64>>
        @usableFromInline let state: UnsafeMutablePointer<Writing>
        @usableFromInline let data: UnsafeMutableRawPointer
        @usableFromInline let capacity: Int

        @usableFromInline init(
            tail: UnsafeMutablePointer<Atomic<UInt64>>, head: UnsafeMutablePointer<Atomic<UInt64>>,
            state: UnsafeMutablePointer<Writing>, data: UnsafeMutableRawPointer, capacity: Int
        ) {
            unsafe self.tail = tail
            unsafe self.head = head
            unsafe self.state = state
            unsafe self.data = data
            self.capacity = capacity
        }

        /// The longest message: half the ring, since a record that meets the ring's end may have
        /// to leave almost its own length unused.
        public var messageBytesMax: Int { capacity / 2 - Mailbox.headerBytes }

        /// Returns space for a message of `byteCount` bytes, aligned to 8, or nil while the ring is
        /// full. Reserved messages use space even before they are published.
        @inlinable
        public func reserve(_ byteCount: Int) -> UnsafeMutableRawPointer? {
            invariant(
                byteCount >= 0 && byteCount <= messageBytesMax,
                "a message of \(byteCount) bytes in a mailbox of \(capacity)")
            guard let end = endOfRecord(byteCount) else { return nil }
            var position = unsafe state.pointee.reserved
            var index = Int(truncatingIfNeeded: position) & (capacity - 1)
            let skipped = capacity - index < Mailbox.recordBytes(byteCount) ? capacity - index : 0
            if skipped > 0 {
                unsafe (data + index).storeBytes(of: Mailbox.skipMark, as: UInt32.self)
                position += UInt64(skipped)
                index = 0
            }
            unsafe (data + index).storeBytes(of: UInt32(byteCount), as: UInt32.self)
            unsafe state.pointee.lastRecord = position
            unsafe state.pointee.reserved = end
            return unsafe data + index + Mailbox.headerBytes
        }

        /// Whether `reserve` would succeed. A shard that waits for space must check this again
        /// after `markAsleep` and before it blocks. The reader must then call `tryClaimWake` on
        /// that shard's `Doorbell` after `releaseReadMessages`.
        @inlinable
        public func hasCapacity(for byteCount: Int) -> Bool { endOfRecord(byteCount) != nil }

        /// The ring position after a record of this size; nil if the reader has not freed the
        /// space.
        @inlinable @inline(__always)
        func endOfRecord(_ byteCount: Int) -> UInt64? {
            let size = Mailbox.recordBytes(byteCount)
            let position = unsafe state.pointee.reserved
            let rest = capacity - Int(truncatingIfNeeded: position) & (capacity - 1)
            let end = position + UInt64(rest < size ? rest + size : size)
            if unsafe end - state.pointee.headSeen > state.pointee.unreadMax {
                unsafe state.pointee.headSeen = head.pointee.load(ordering: .acquiring)
                let writing = unsafe state.pointee
                if end - writing.headSeen > UInt64(capacity) { return nil }
                if position - writing.headSeen > writing.unreadMax { return nil }
            }
            return end
        }

        /// Shortens the message reserved last, for one whose length is only known once it is
        /// written. It must not be published yet.
        @inlinable
        public func trimLastMessage(to byteCount: Int) {
            let position = unsafe state.pointee.lastRecord
            let index = Int(truncatingIfNeeded: position) & (capacity - 1)
            let before = unsafe Int((data + index).load(as: UInt32.self))
            invariant(
                unsafe state.pointee.reserved > state.pointee.published && byteCount >= 0
                    && byteCount <= before,
                "trims \(before) bytes to \(byteCount)")
            unsafe (data + index).storeBytes(of: UInt32(byteCount), as: UInt32.self)
            unsafe state.pointee.reserved = position + UInt64(Mailbox.recordBytes(byteCount))
        }

        /// Whether any reserved message is not published yet.
        @inlinable
        public var hasUnpublished: Bool {
            unsafe state.pointee.reserved != state.pointee.published
        }

        /// Makes all reserved messages visible. Afterwards, ring the reader's `Doorbell`.
        @inlinable
        public func publish() {
            let reserved = unsafe state.pointee.reserved
            unsafe state.pointee.published = reserved
            unsafe tail.pointee.store(reserved, ordering: .releasing)
        }
    }

    /// The receiving shard's end.
    ///
    /// It is safe because the ring is never freed, and each position is taken modulo its size.
    @safe public struct Reader: @unchecked Sendable {
        @usableFromInline let tail: UnsafeMutablePointer<Atomic<UInt64>>
        @usableFromInline let head: UnsafeMutablePointer<Atomic<UInt64>>
        @usableFromInline let state: UnsafeMutablePointer<Reading>
        @usableFromInline let data: UnsafeMutableRawPointer
        @usableFromInline let capacity: Int

        @usableFromInline init(
            tail: UnsafeMutablePointer<Atomic<UInt64>>, head: UnsafeMutablePointer<Atomic<UInt64>>,
            state: UnsafeMutablePointer<Reading>, data: UnsafeMutableRawPointer, capacity: Int
        ) {
            unsafe self.tail = tail
            unsafe self.head = head
            unsafe self.state = state
            unsafe self.data = data
            self.capacity = capacity
        }

        /// Whether there is nothing to read.
        @inlinable
        public var isEmpty: Bool {
            unsafe state.pointee.read == tail.pointee.load(ordering: .acquiring)
        }

        /// The next message, or nil when all have been read. Its bytes stay until
        /// `releaseReadMessages`.
        @inlinable
        public func next() -> UnsafeRawBufferPointer? {
            var position = unsafe state.pointee.read
            if unsafe position == state.pointee.tailSeen {
                unsafe state.pointee.tailSeen = tail.pointee.load(ordering: .acquiring)
                if unsafe position == state.pointee.tailSeen { return nil }
            }
            var index = Int(truncatingIfNeeded: position) & (capacity - 1)
            var length = unsafe (data + index).load(as: UInt32.self)
            if length == Mailbox.skipMark {
                position += UInt64(capacity - index)
                index = 0
                length = unsafe data.load(as: UInt32.self)
            }
            let byteCount = Int(length)
            position += UInt64(Mailbox.recordBytes(byteCount))
            invariant(
                unsafe position <= state.pointee.tailSeen,
                "a message of \(byteCount) bytes reaches past the end of the mailbox")
            unsafe state.pointee.read = position
            return unsafe UnsafeRawBufferPointer(
                start: data + index + Mailbox.headerBytes, count: byteCount)
        }

        /// Frees the space of all messages read so far. Call it once per batch.
        @inlinable
        public func releaseReadMessages() {
            let read = unsafe state.pointee.read
            if unsafe read == state.pointee.consumed { return }
            unsafe state.pointee.consumed = read
            unsafe head.pointee.store(read, ordering: .releasing)
        }
    }

    @inlinable @inline(__always)
    static func recordBytes(_ byteCount: Int) -> Int {
        (byteCount + headerBytes + 7) & ~7
    }
}
