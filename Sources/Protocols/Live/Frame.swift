import Buffers
package import Safety
package import Wire

/// Bytes on their way to a shard's subscribers. All streams that send the same bytes share a frame.
/// It never changes while it is in use, and never leaves its shard.
///
/// It is safe because it keeps its memory until its last reference ends, and lends it only as a span.
@safe package final class Frame {
    /// The memory of the object itself.
    static let ownBytes = 80

    private var content: UnsafeRawBufferPointer
    private var block: UnsafeMutableRawBufferPointer
    private let pool: Immortal<FramePool>
    /// Set if the bytes belong to a long event, which other shards may send too.
    let shared: SharedBytes?

    /// `head` comes before `body`, but is written after it, because it gets the body's length.
    @inline(__always)
    package static func make(
        in pool: Immortal<FramePool>, capacity: Int, headCapacity: Int = 0,
        body: (inout ByteWriter) -> Void, head: (Int, inout ByteWriter) -> Void = { _, _ in }
    ) -> Frame {
        let block = unsafe pool.unsafeValue.acquireBlock(headCapacity + capacity)
        let start = unsafe block.baseAddress!.assumingMemoryBound(to: UInt8.self)
        var bodyWriter = unsafe ByteWriter(start + headCapacity, capacity: capacity)
        body(&bodyWriter)
        var headWriter = unsafe ByteWriter(start, capacity: headCapacity)
        head(bodyWriter.count, &headWriter)
        let first = unsafe start + headCapacity - headWriter.count
        unsafe first.update(from: start, count: headWriter.count)
        let frame = unsafe pool.unsafeValue.spareFrames.popLast() ?? Frame(in: pool)
        unsafe frame.content = UnsafeRawBufferPointer(
            start: first, count: headWriter.count + bodyWriter.count)
        unsafe frame.block = block
        return frame
    }

    private init(in pool: Immortal<FramePool>) {
        unsafe content = UnsafeRawBufferPointer(start: nil, count: 0)
        unsafe block = UnsafeMutableRawBufferPointer(start: nil, count: 0)
        self.pool = pool
        shared = nil
    }

    /// A frame that refers to shared bytes instead of containing them.
    init(in pool: Immortal<FramePool>, sharing shared: SharedBytes) {
        // The pool counts a frame by its block.
        unsafe block = pool.unsafeValue.acquireBlock(0)
        unsafe content = shared.bytes
        self.pool = pool
        self.shared = shared
    }

    deinit { unsafe pool.unsafeValue.releaseBlock(block) }

    /// Drops a reference. If it is the last one, the object waits for the next `make`.
    package static func recycle(_ frame: consuming Frame) {
        guard isKnownUniquelyReferenced(&frame), frame.shared == nil else { return }
        let pool = frame.pool
        guard pool.value.spareFrames.count < FramePool.spareObjectsMax else { return }
        unsafe pool.unsafeValue.releaseBlock(frame.block)
        // The pool lives for ever, so `deinit` does not release this block again.
        unsafe pool.unsafeValue.spareFrames.append(frame)
    }

    package var count: Int { unsafe content.count }

    package var bytes: RawSpan {
        @_lifetime(borrow self) borrowing get { unsafe RawSpan(unsafeBuffer: content) }
    }

    /// For a send in flight. Its caller must keep the frame until the send has completed.
    func address(at offset: Int) -> UnsafePointer<UInt8> {
        checkIndex(offset, count: count)
        return unsafe (content.baseAddress! + offset).assumingMemoryBound(to: UInt8.self)
    }
}

/// Memory for frames, in sizes of powers of two. A burst of events reuses it.
///
/// It is safe because blocks enter and leave it only as unsafe pointers, in this file.
@safe package struct FramePool: ~Copyable {
    private static let classes = 10
    private static let smallestBits = 8
    /// Per size class: the most memory kept in free frames, and the amount kept even if it stays
    /// unused.
    private static let keptBytesMax = 512 << 10
    private static let warmBytesMax = 4 << 10
    /// The most unused objects of one kind that are kept: more than a turn sends.
    static let spareObjectsMax = 256

    private var free: InlineArray<10, UnsafeMutableRawPointer?> = unsafe .init(repeating: nil)
    private var freeCounts: InlineArray<10, Int> = .init(repeating: 0)
    /// The lowest number of free frames per size class since the last check. That many were not
    /// needed.
    private var freeCountsMin: InlineArray<10, Int> = .init(repeating: 0)
    /// One bit for each size class whose free frames exceed `warmBytesMax`.
    private var warmClasses: UInt16 = 0
    /// The memory of all frames in use, and of the events that hold them.
    package private(set) var bytesInUse = 0
    /// Objects that nobody refers to, so that an event allocates none. They hold no block.
    fileprivate var spareFrames: [Frame] = []
    private var spareEvents: [EventFrame] = []

    package init() {}

    var wantsSpareEvent: Bool { spareEvents.count < Self.spareObjectsMax }

    mutating func keepSpareEvent(_ event: consuming EventFrame) { spareEvents.append(event) }

    mutating func takeSpareEvent() -> EventFrame? { spareEvents.popLast() }

    /// `bytes` is negative for an event that ends.
    mutating func countEvent(bytes: Int) { bytesInUse += bytes }

    /// The smallest class for `total` bytes. From `classes` on, blocks are not kept.
    private static func sizeClass(_ total: Int) -> Int {
        max(0, Int.bitWidth - (total - 1).leadingZeroBitCount - smallestBits)
    }

    /// At least `byteCount` bytes. A block and its frame together have the size of their class.
    fileprivate mutating func acquireBlock(_ byteCount: Int) -> UnsafeMutableRawBufferPointer {
        let kind = Self.sizeClass(byteCount + Frame.ownBytes)
        let isPooled = kind < Self.classes
        let count = isPooled ? 1 << (kind + Self.smallestBits) - Frame.ownBytes : byteCount
        bytesInUse += count + Frame.ownBytes
        guard isPooled, let kept = unsafe free[kind] else {
            return .allocate(byteCount: count, alignment: 16)
        }
        unsafe free[kind] = kept.load(as: UnsafeMutableRawPointer?.self)
        freeCounts[kind] -= 1
        freeCountsMin[kind] = min(freeCountsMin[kind], freeCounts[kind])
        return unsafe UnsafeMutableRawBufferPointer(start: kept, count: count)
    }

    fileprivate mutating func releaseBlock(_ block: UnsafeMutableRawBufferPointer) {
        let total = block.count + Frame.ownBytes
        let kind = Self.sizeClass(total)
        bytesInUse -= total
        guard kind < Self.classes, (freeCounts[kind] + 1) * total <= Self.keptBytesMax
        else { return unsafe block.deallocate() }
        unsafe block.storeBytes(of: free[kind], as: UnsafeMutableRawPointer?.self)
        unsafe free[kind] = block.baseAddress
        freeCounts[kind] += 1
        if freeCounts[kind] > Self.warmFrameCount(inSizeClass: kind) {
            warmClasses |= 1 << UInt16(kind)
        }
    }

    private static func warmFrameCount(inSizeClass sizeClass: Int) -> Int {
        max(1, warmBytesMax >> (smallestBits + sizeClass))
    }

    /// Whether a burst of events has left surplus free frames.
    package var hasSurplusFrames: Bool { warmClasses != 0 }

    /// Frees the frames that were not used since the last call, at most `limit` of them. `freed`
    /// counts them. True: there are more.
    package mutating func freeUnusedFrames(limit: Int, freed: inout Int) -> Bool {
        var left = limit
        for kind in 0..<Self.classes where warmClasses & 1 << UInt16(kind) != 0 {
            let warm = Self.warmFrameCount(inSizeClass: kind)
            while freeCountsMin[kind] > 0, freeCounts[kind] > warm {
                guard left > 0, let frame = unsafe free[kind] else { return true }
                unsafe free[kind] = frame.load(as: UnsafeMutableRawPointer?.self)
                unsafe frame.deallocate()
                freeCounts[kind] -= 1
                freeCountsMin[kind] -= 1
                freed += 1
                left -= 1
            }
            freeCountsMin[kind] = freeCounts[kind]
            if freeCounts[kind] <= warm { warmClasses &= ~(1 << UInt16(kind)) }
        }
        return false
    }
}
