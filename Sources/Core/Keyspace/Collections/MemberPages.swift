import Safety

/// The pages of a large collection: 2 KiB each, numbered from 1, in one block of memory after a
/// header.
///
/// ```
///  0  u8   kind, and 128: the collection has pages, and 64: fields expire
///  1  u8   form of the pages, 1
///  4  u32  members
///  8  u64  seed of the members' hashes
/// 16  u32  pages used so far, u32 of these free again
/// 24  u32  root of the tree by hash, u32 levels above its leaves
/// 32  u32  root of the tree by score, u32 levels; of a hash: i64, the earliest field expiry
/// 40  u64  bytes of all members
/// 48  u32 × 68  the first free run of pages, by length
/// ```
///
/// A long member takes a run of consecutive pages. Run lengths are rounded to size classes, so a
/// freed run is soon reused: 1 to 8 pages, then four classes per power of two.
struct MemberPages: ~Escapable {
    static let pageBytes = 2048
    static let headBytes = listsAt + 4 * 68
    static let countAt = 4
    static let seedAt = 8
    static let usedAt = 16
    static let freeAt = 20
    static let hashedAt = 24
    static let orderedAt = 32
    static let earliestExpiryAt = 32
    static let bytesAt = 40
    private static let listsAt = 48

    let view: ByteView

    @inline(__always) @_lifetime(copy view)
    init(_ view: ByteView) { self.view = view }

    /// The number of pages that fit into the memory.
    var capacity: Int { (view.count - MemberPages.headBytes) / MemberPages.pageBytes }

    /// The length of a value that has this number of pages.
    static func valueBytes(pages: Int) -> Int { headBytes + pages * pageBytes }

    @inline(__always)
    static func offset(ofPage page: Int) -> Int { headBytes &+ (page &- 1) &* pageBytes }

    var used: Int { view.u32(MemberPages.usedAt) }
    var free: Int { view.u32(MemberPages.freeAt) }

    /// The number of pages never used so far. They can serve runs of any length.
    var unusedPages: Int { capacity - used }

    /// The number of pages needed for `bytes`, and the index of the free list for runs of that
    /// length.
    static func sizeClass(forBytes bytes: Int) -> (pages: Int, list: Int) {
        let pages = (bytes + pageBytes - 1) / pageBytes
        if pages <= 8 { return (pages, pages - 1) }
        let shift = Int.bitWidth - (pages - 1).leadingZeroBitCount - 3
        let quarter = (pages - 1) >> shift
        return ((quarter + 1) << shift, 4 + shift * 4 + quarter - 4)
    }

    /// Allocates an uninitialized page. One must be available.
    func allocatePage() -> Int { allocatePages(bytes: MemberPages.pageBytes) }

    /// Allocates a run of pages that holds `bytes` bytes.
    func allocatePages(bytes: Int) -> Int {
        let (pages, list) = MemberPages.sizeClass(forBytes: bytes)
        let listAt = MemberPages.listsAt + 4 * list
        let first = view.u32(listAt)
        if first != 0 {
            view.put32(listAt, view.u32(MemberPages.offset(ofPage: first)))
            view.put32(MemberPages.freeAt, free - pages)
            return first
        }
        invariant(
            unusedPages >= pages,
            "a collection's page was taken without asking whether there is one")
        let page = used + 1
        view.put32(MemberPages.usedAt, used + pages)
        return page
    }

    func releasePages(_ page: Int, bytes: Int = MemberPages.pageBytes) {
        let (pages, list) = MemberPages.sizeClass(forBytes: bytes)
        let listAt = MemberPages.listsAt + 4 * list
        view.put32(MemberPages.offset(ofPage: page), view.u32(listAt))
        view.put32(listAt, page)
        view.put32(MemberPages.freeAt, free + pages)
    }

    /// Initializes the pages as an empty collection.
    func initialize(_ kind: ValueKind, seed: UInt64) {
        for offset in stride(from: 0, to: MemberPages.headBytes, by: 8) { view.put64(offset, 0) }
        view.put8(0, Int(kind.rawValue) | Members.pagedMark)
        view.put8(1, 1)
        view.put64(MemberPages.seedAt, seed)
        for root in [MemberPages.hashedAt, MemberPages.orderedAt] {
            if root == MemberPages.orderedAt, kind != .sortedSet { break }
            let page = allocatePage()
            MemberTree.initializeLeaf(in: view, at: MemberPages.offset(ofPage: page))
            view.put32(root, page)
        }
    }
}
