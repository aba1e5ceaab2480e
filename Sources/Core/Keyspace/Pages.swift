import Safety

/// Memory for the index and the listings: pages of 4 KiB, and blocks of 512 bytes cut from them.
///
/// Both structures grow one piece at a time, so nothing is ever copied into something twice its
/// size. Unused pages are returned to the kernel.
///
/// It is safe because only unsafe code can give it memory, and each call that trusts the number of
/// a page or a block needs an `unsafe` mark.
@safe struct Pages: ~Copyable {
    static let pageBytes = 4096
    static let blockBytes = 512
    static let blocksPerPage = pageBytes / blockBytes
    /// Freed pages kept for reuse, so that a table which grows and shrinks by one page doesn't ask
    /// the kernel each time.
    static let warmMax = 64

    let base: UnsafeMutableRawPointer
    let pagesMax: Int

    /// Page 0 means no page.
    private var used = 1
    private var opened = 0
    private(set) var inUse = 0
    private var free: UnsafeMutablePointer<UInt32>
    private var freeCount = 0
    private var freeCapacity = 1024
    /// For each page that is split into blocks, a bit mask of its free blocks.
    private let freeBlocks: UnsafeMutablePointer<UInt8>
    /// The head of the doubly linked list of free blocks.
    private var firstFreeBlock: UInt32 = 0
    private var freeBlockCount = 0
    private var splitPages = 0
    /// The page at which the search for a sparsely used page resumes.
    private var sparseCursor = 1

    /// `metadata` must be writable, zeroed memory with one byte per page.
    init(base: UnsafeMutableRawPointer, pagesMax: Int, metadata: UnsafeMutableRawPointer) {
        unsafe self.base = base
        self.pagesMax = pagesMax
        unsafe freeBlocks = metadata.bindMemory(to: UInt8.self, capacity: pagesMax)
        unsafe free = .allocate(capacity: freeCapacity)
    }

    deinit { unsafe free.deallocate() }

    /// The resident memory of the pages, including warm ones.
    var residentBytes: Int {
        (inUse + min(freeCount, Pages.warmMax)) * Pages.pageBytes + freeCapacity * 4
    }

    /// The numbers of allocated blocks and of allocated whole pages; for the audit.
    var blocksInUse: Int { splitPages * Pages.blocksPerPage - freeBlockCount }
    var wholePagesInUse: Int { inUse - splitPages }

    /// Whether this many pages can still be allocated. Checked before a change that must not fail
    /// halfway.
    func canAllocate(_ pages: Int) -> Bool { pagesMax - used + freeCount >= pages }

    @inline(__always)
    func page(_ number: UInt32) -> UnsafeMutableRawPointer {
        unsafe base + Int(number) << 12
    }

    @inline(__always)
    func block(_ number: UInt32) -> UnsafeMutableRawPointer {
        unsafe base + Int(number) << 9
    }

    /// Maps the next `count` new pages in one step, because they are about to be allocated.
    mutating func prefault(_ count: Int) {
        open(upTo: min(used + count, pagesMax))
        unsafe Region.prefault(base + used << 12, bytes: min(count, pagesMax - used) << 12)
    }

    /// Opening costs a system call but no memory, so it takes 4 MiB at a time.
    private mutating func open(upTo end: Int) {
        while opened < end {
            let count = min(1024, pagesMax - opened)
            let done = unsafe Region.makeAccessible(base + opened << 12, bytes: count << 12)
            invariant(done, "the kernel refused to open reserved address space (overcommit?)")
            opened += count
        }
    }

    /// Allocates an uninitialized page.
    mutating func allocatePage() -> UInt32 {
        inUse += 1
        if freeCount > 0 {
            freeCount -= 1
            return unsafe free[freeCount]
        }
        invariant(used < pagesMax, "a page was taken without asking whether there is one")
        open(upTo: used + 1)
        used += 1
        return UInt32(truncatingIfNeeded: used - 1)
    }

    @unsafe mutating func freePage(_ number: UInt32) {
        inUse -= 1
        if freeCount == freeCapacity {
            let larger = UnsafeMutablePointer<UInt32>.allocate(capacity: freeCapacity * 2)
            unsafe larger.update(from: free, count: freeCount)
            unsafe free.deallocate()
            unsafe free = larger
            freeCapacity *= 2
        }
        if freeCount >= Pages.warmMax {
            unsafe Region.releaseMemory(page(number), bytes: Pages.pageBytes)
        }
        unsafe free[freeCount] = number
        freeCount += 1
    }

    /// Allocates an uninitialized block.
    mutating func allocateBlock() -> UInt32 {
        if firstFreeBlock == 0 {
            let page = allocatePage()
            splitPages += 1
            for index in (0..<UInt32(Pages.blocksPerPage)).reversed() {
                unsafe addToFreeList(page << 3 | index)
            }
        }
        let allocated = firstFreeBlock
        unsafe removeFromFreeList(allocated)
        return allocated
    }

    @unsafe mutating func freeBlock(_ number: UInt32) {
        unsafe addToFreeList(number)
        let page = number >> 3
        guard unsafe freeBlocks[Int(page)] == 0xFF else { return }
        for index in 0..<UInt32(Pages.blocksPerPage) {
            unsafe removeFromFreeList(page << 3 | index)
        }
        splitPages -= 1
        unsafe freePage(page)
    }

    /// Whether more than a fifth of all blocks are unused. Compacting the blocks then pays off,
    /// since only whole pages can be freed.
    var needsCompaction: Bool {
        freeBlockCount > splitPages * Pages.blocksPerPage / 5 + 2 * Pages.blocksPerPage
    }

    /// Searches some pages for one with at least two unused blocks, and takes those blocks off the
    /// free list. Such a page exists if a fifth of all blocks are unused. Returns the page (0 for
    /// none) and a bit mask of its used blocks. The caller moves those, then calls
    /// `freeEmptiedPage`.
    mutating func isolateSparsePage() -> (page: UInt32, inUse: UInt8) {
        for _ in 0..<Pages.sparseSearchMax {
            sparseCursor += 1
            if sparseCursor >= used { sparseCursor = 1 }
            let free = unsafe freeBlocks[sparseCursor]
            let unused = free.nonzeroBitCount
            guard unused >= 2,
                freeBlockCount - unused >= Pages.blocksPerPage - unused
            else { continue }
            let page = UInt32(truncatingIfNeeded: sparseCursor)
            for index in 0..<UInt32(Pages.blocksPerPage) where free & (1 << UInt8(index)) != 0 {
                unsafe removeFromFreeList(page << 3 | index)
            }
            return (page, ~free)
        }
        return (0, 0)
    }

    static let sparseSearchMax = 64

    @unsafe mutating func freeEmptiedPage(_ page: UInt32) {
        splitPages -= 1
        unsafe freePage(page)
    }

    @unsafe private mutating func addToFreeList(_ number: UInt32) {
        let links = unsafe block(number)
        unsafe links.storeBytes(of: firstFreeBlock, as: UInt32.self)
        unsafe links.storeBytes(of: 0, toByteOffset: 4, as: UInt32.self)
        if firstFreeBlock != 0 {
            unsafe block(firstFreeBlock).storeBytes(of: number, toByteOffset: 4, as: UInt32.self)
        }
        firstFreeBlock = number
        freeBlockCount += 1
        unsafe freeBlocks[Int(number >> 3)] |= 1 << UInt8(number & 7)
    }

    @unsafe private mutating func removeFromFreeList(_ number: UInt32) {
        let links = unsafe block(number)
        let next = unsafe links.load(as: UInt32.self)
        let previous = unsafe links.load(fromByteOffset: 4, as: UInt32.self)
        if previous == 0 {
            firstFreeBlock = next
        } else {
            unsafe block(previous).storeBytes(of: next, as: UInt32.self)
        }
        if next != 0 {
            unsafe block(next).storeBytes(of: previous, toByteOffset: 4, as: UInt32.self)
        }
        freeBlockCount -= 1
        unsafe freeBlocks[Int(number >> 3)] &= ~(1 << UInt8(number & 7))
    }
}
