public import Safety
/// Fixed-size blocks for outgoing bytes and for partly received requests.
///
/// A connection holds blocks only while it has data in flight, so an idle one holds none. Blocks
/// are reused last-in first-out, so a quiet shard touches only a few pages. The pool is reserved
/// address space. Its size limits the memory that the slow readers of one shard can hold.
///
/// It is safe because it only counts blocks. Their bytes and links are reached through unsafe
/// pointers.
@safe public struct BlockPool: ~Copyable {
    /// Sixteen pipelined replies of a small record, or the longest request head by default.
    public static let blockBytes = 16 * 1024
    /// The last part of the pool is reserved for connections that hold no block yet, so that
    /// stalled readers can't block the replies to all other clients.
    private static let reservedShare = 4

    public struct Link {
        public var next: UInt32
        public var start: UInt32
        public var end: UInt32

        @inlinable
        public init(next: UInt32, start: UInt32, end: UInt32) {
            self.next = next
            self.start = start
            self.end = end
        }
    }

    public let capacity: Int
    public private(set) var used = 0

    /// One link per block: the block's content and the next block in its connection's chain.
    /// `furtherLinks` links without a block follow. The caller uses them to send from other memory.
    @usableFromInline let links: UnsafeMutablePointer<Link>
    @usableFromInline let linkCount: Int

    private let pages: Pages
    private let linkPages: Pages
    private var free: FreeList
    /// The number of free blocks that stay resident: the working set of a quiet shard.
    private static let warmBlocks = 4
    /// The first block that was never allocated.
    private var untouched = 0

    public static func make(
        byteCountMax: Int, furtherLinks: Int = 0
    ) throws(SystemError) -> BlockPool {
        let capacity = max(byteCountMax / Self.blockBytes, 16)
        let pages = try Pages(byteCount: capacity * Self.blockBytes)
        let linkPages = try Pages(
            byteCount: (capacity + furtherLinks) * MemoryLayout<Link>.stride)
        let free = try FreeList(0, capacity: capacity, kept: Self.warmBlocks)
        return BlockPool(capacity: capacity, pages: pages, linkPages: linkPages, free: free)
    }

    private init(
        capacity: Int, pages: consuming Pages, linkPages: consuming Pages,
        free: consuming FreeList
    ) {
        self.capacity = capacity
        unsafe links = linkPages.bound(to: Link.self)
        linkCount = linkPages.byteCount / MemoryLayout<Link>.stride
        self.linkPages = linkPages
        self.pages = pages
        self.free = free
    }

    @inlinable
    public subscript(link number: UInt32) -> Link {
        @_transparent unsafeAddress {
            checkIndex(Int(number), count: linkCount)
            return unsafe UnsafePointer(links + Int(number))
        }
        @_transparent unsafeMutableAddress {
            checkIndex(Int(number), count: linkCount)
            return unsafe links + Int(number)
        }
    }

    public func canTake(mayUseReserve: Bool) -> Bool {
        used < (mayUseReserve ? capacity : capacity - capacity / Self.reservedShare)
    }

    /// Allocates a block and returns its number. Returns nil at the limit; the connection must then
    /// wait and retry.
    public mutating func take(mayUseReserve: Bool) -> UInt32? {
        guard canTake(mayUseReserve: mayUseReserve) else { return nil }
        used += 1
        if let block = free.take() { return block }
        untouched += 1
        return UInt32(untouched - 1)
    }

    public var isExhausted: Bool { !canTake(mayUseReserve: false) }

    public var hasHalfItsReserve: Bool { used < capacity - capacity / Self.reservedShare / 2 }

    public mutating func give(_ block: UInt32) {
        invariant(used > 0, "block \(block) is given back twice")
        free.give(block)
        used -= 1
    }

    /// Whether a burst has left memory that is not used now.
    public var mayGiveBack: Bool { free.isWarm }

    /// Returns to the kernel up to `most` blocks that were unused since the last call. True: more
    /// remain.
    public mutating func giveBack(most: Int) -> Bool {
        free.cool(pages, partBytes: Self.blockBytes, most: most)
    }

    /// The offset at which a block's data starts. Offsets are staggered: equal offsets would map to
    /// the same cache sets, and the replies of one turn would evict each other.
    @inline(__always)
    public static func firstByte(of block: UInt32) -> UInt32 { (block & 7) &* 448 }

    public func bytes(of block: UInt32) -> UnsafeMutablePointer<UInt8> {
        unsafe (pages.base + Int(block) * Self.blockBytes).assumingMemoryBound(to: UInt8.self)
    }
}
