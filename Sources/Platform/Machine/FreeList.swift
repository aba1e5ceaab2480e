import Safety

/// The indices of the free, equal-sized parts of a memory reservation. Parts are reused last-in
/// first-out, so few pages are touched. A part that stays free between two calls of
/// `releaseUnusedMemory` returns its memory to the kernel. So a burst costs memory only while it
/// lasts.
struct FreeList: ~Copyable {
    private var indices: PagedArray<UInt32>
    /// How many entries at the top keep their memory even when unused.
    private let residentCountMin: Int
    private(set) var count = 0
    /// The lowest `count` since the last `releaseUnusedMemory`. The entries below it have not been
    /// used since.
    private var lowWaterMark = 0
    /// How many entries at the bottom have no resident memory.
    private var releasedCount = 0

    /// Starts with `count` unused indices, the lowest on top.
    init(_ count: Int, capacity: Int, residentCountMin: Int) throws(SystemError) {
        indices = try PagedArray(count: capacity)
        self.residentCountMin = residentCountMin
        self.count = count
        lowWaterMark = count
        releasedCount = count
        for position in 0..<count { indices[position] = UInt32(count - 1 - position) }
    }

    mutating func pop() -> UInt32? {
        guard count > 0 else { return nil }
        count -= 1
        if count < lowWaterMark { lowWaterMark = count }
        return indices[count]
    }

    mutating func push(_ index: UInt32) {
        indices[count] = index
        count += 1
    }

    /// Whether some free parts still have memory that `releaseUnusedMemory` might release.
    var hasUnusedMemory: Bool { min(releasedCount, lowWaterMark) < count - residentCountMin }

    /// Releases the memory of a limited number of unused parts. True: it stopped at the limit.
    mutating func releaseUnusedMemory(of reservation: borrowing Pages, partBytes: Int, limit: Int)
        -> Bool
    {
        // Parts taken since the last call are resident again.
        if lowWaterMark < releasedCount { releasedCount = lowWaterMark }
        let cold = min(lowWaterMark, count - residentCountMin)
        let end = min(cold, releasedCount + limit)
        while releasedCount < end {
            reservation.releaseMemory(
                offset: Int(indices[releasedCount]) * partBytes, byteCount: partBytes)
            releasedCount += 1
        }
        if releasedCount < cold { return true }
        lowWaterMark = count
        return false
    }
}
