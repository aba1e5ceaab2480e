import Safety

/// The indices of the free, equal-sized parts of a memory reservation. Parts are reused last-in
/// first-out, so few pages are touched. A part that stays free between two calls of `cool` returns
/// its memory to the kernel. So a burst costs memory only while it lasts.
struct FreeList: ~Copyable {
    private var numbers: PagedArray<UInt32>
    /// How many entries at the top keep their memory even when unused.
    private let kept: Int
    private(set) var count = 0
    /// The lowest `count` since the last `cool`. The entries below it have not been used since.
    private var fewest = 0
    /// How many entries at the bottom have no resident memory.
    private var bare = 0

    /// Starts with `count` unused numbers, the lowest on top.
    init(_ count: Int, capacity: Int, kept: Int) throws(SystemError) {
        numbers = try PagedArray(count: capacity)
        self.kept = kept
        self.count = count
        fewest = count
        bare = count
        for place in 0..<count { numbers[place] = UInt32(count - 1 - place) }
    }

    mutating func take() -> UInt32? {
        guard count > 0 else { return nil }
        count -= 1
        if count < fewest { fewest = count }
        return numbers[count]
    }

    mutating func give(_ number: UInt32) {
        numbers[count] = number
        count += 1
    }

    /// Whether some free parts still have memory that `cool` might release.
    var isWarm: Bool { min(bare, fewest) < count - kept }

    /// Releases the memory of a limited number of unused parts. True: it stopped at the limit.
    mutating func cool(_ reservation: borrowing Pages, partBytes: Int, most: Int) -> Bool {
        // Parts taken since the last call are resident again.
        if fewest < bare { bare = fewest }
        let cold = min(fewest, count - kept)
        let end = min(cold, bare + most)
        while bare < end {
            reservation.giveBack(Int(numbers[bare]) * partBytes, partBytes)
            bare += 1
        }
        if bare < cold { return true }
        fewest = count
        return false
    }
}
