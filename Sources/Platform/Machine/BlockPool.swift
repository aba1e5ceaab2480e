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
    private static let reserveDivisor = 4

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
    /// `extraLinks` links without a block follow. The caller uses them to send from other memory.
    @usableFromInline let links: UnsafeMutablePointer<Link>
    @usableFromInline let linkCount: Int

    private let pages: Pages
    private let linkPages: Pages
    private var free: FreeList
    /// The number of free blocks that stay resident: the working set of a quiet shard.
    private static let warmBlocks = 4
    /// The first block that was never allocated.
    private var firstUnused = 0

    public static func make(
        byteCountMax: Int, extraLinks: Int = 0
    ) throws(SystemError) -> BlockPool {
        let capacity = max(byteCountMax / Self.blockBytes, 16)
        let pages = try Pages(byteCount: capacity * Self.blockBytes)
        let linkPages = try Pages(
            byteCount: (capacity + extraLinks) * MemoryLayout<Link>.stride)
        let free = try FreeList(0, capacity: capacity, residentCountMin: Self.warmBlocks)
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
    public subscript(link index: UInt32) -> Link {
        @_transparent unsafeAddress {
            checkIndex(Int(index), count: linkCount)
            return unsafe UnsafePointer(links + Int(index))
        }
        @_transparent unsafeMutableAddress {
            checkIndex(Int(index), count: linkCount)
            return unsafe links + Int(index)
        }
    }

    public func canAllocate(mayUseReserve: Bool) -> Bool {
        used < (mayUseReserve ? capacity : capacity - capacity / Self.reserveDivisor)
    }

    /// Allocates a block and returns its index. Returns nil at the limit; the connection must then
    /// wait and retry.
    public mutating func allocate(mayUseReserve: Bool) -> UInt32? {
        guard canAllocate(mayUseReserve: mayUseReserve) else { return nil }
        used += 1
        if let block = free.pop() { return block }
        firstUnused += 1
        return UInt32(firstUnused - 1)
    }

    public var isExhausted: Bool { !canAllocate(mayUseReserve: false) }

    public var hasHalfReserveFree: Bool { used < capacity - capacity / Self.reserveDivisor / 2 }

    public mutating func release(_ block: UInt32) {
        invariant(used > 0, "block \(block) is given back twice")
        free.push(block)
        used -= 1
    }

    /// Whether a burst has left memory that is not used now.
    public var hasUnusedMemory: Bool { free.hasUnusedMemory }

    /// Returns to the kernel up to `limit` blocks that were unused since the last call. True: more
    /// remain.
    public mutating func releaseUnusedMemory(limit: Int) -> Bool {
        free.releaseUnusedMemory(of: pages, partBytes: Self.blockBytes, limit: limit)
    }

    /// The offset at which a block's data starts. Offsets are staggered: equal offsets would map to
    /// the same cache sets, and the replies of one turn would evict each other.
    @inline(__always)
    public static func dataOffset(of block: UInt32) -> UInt32 { (block & 7) &* 448 }

    public func address(of block: UInt32) -> UnsafeMutablePointer<UInt8> {
        unsafe (pages.base + Int(block) * Self.blockBytes).assumingMemoryBound(to: UInt8.self)
    }
}
