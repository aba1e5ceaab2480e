import HTTPAPI
import Pusher
import Safety
import Wire

/// One shard's HTTP buffers and caches, allocated once and reused for every request.
@safe struct HTTPState: ~Copyable {
    /// The head of the request that is being served.
    let head: UnsafeMutablePointer<HTTPRequestHead>
    /// Caches for the fast path of GET: parsed request heads, the users whose tokens they carry, and
    /// the table and the owner of the last record that was read.
    var heads = HTTPHeadMemo()
    var callers = SectionCallers()
    var plainTable = PlainTable()
    var plainOwner = PlainOwner()
    /// Memory to decode a target, which is never longer than a head.
    let scratch: UnsafeMutablePointer<UInt8>
    /// Reads whose records are prefetched into the processor's cache before they are answered.
    let aheadReads: ImmortalArray<PlainRead>
    let aheadHashes: ImmortalArray<UInt64>
    let healthBody: UnsafeRawBufferPointer
    /// The head of the most common reply, up to its length. It is written again when the date
    /// changes, so that each reply needs one copy instead of ten.
    var okHead: ReplyTemplate
    var createdHead: ReplyTemplate
    /// Serial numbers that distinguish successive listings, or WebSocket sessions, in one
    /// connection slot.
    var listingSerial: UInt32 = 0
    var socketSerial: UInt32 = 0
    var arriving = Slab<ArrivingRequest>(countMax: slotsMax)
    var listings = Slab<Listing>(countMax: slotsMax)
    /// A request about many keys has one slot for each key whose answer is pending.
    var awaitedKeys = Slab<ManyKeysRequest>(countMax: slotsMax)
    var sockets = Slab<WebSocketSession>(countMax: slotsMax)
    /// Operations on `/ws` whose answers are pending.
    var socketQuestions = Slab<SocketQuestion>(countMax: slotsMax)
    /// The members of the presence channels that Pusher's sockets have joined.
    let rosters = Rosters()
    /// Requests that wait for a snapshot, and how many snapshots had ended when they asked.
    var snapshotWaiters: [UInt64] = []
    var snapshotsEnded: UInt64 = 0

    static let scratchBytes = HTTPLimits.headBytesCeiling
    /// Each value in a slab belongs to a connection or to a pending reply, and those have limits.
    private static let slotsMax = Int(Int32.max)

    init(healthBody: UnsafeRawBufferPointer, date: HTTPDate) {
        unsafe self.healthBody = unsafe healthBody
        unsafe head = .allocate(capacity: 1)
        unsafe head.initialize(to: HTTPRequestHead())
        unsafe scratch = .allocate(capacity: Self.scratchBytes)
        aheadReads = ImmortalArray(count: PlainRead.aheadMax) { _ in PlainRead() }
        aheadHashes = ImmortalArray(count: Shard.fetchedAheadMax) { _ in 0 }
        okHead = ReplyTemplate(.ok, date: date)
        createdHead = ReplyTemplate(.created, date: date)
    }
}

extension Slab where Element: ~Copyable {
    /// Inserts into a slab that another limit keeps from filling up.
    mutating func insertWithinLimit(_ element: consuming Element) -> ID {
        guard let id = insert(element) else { invariantBroken("a slab is full") }
        return id
    }
}
