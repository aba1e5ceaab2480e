import HTTPAPI
import Safety
import ShardRuntime
import Wire

/// One shard's HTTP buffers and caches, allocated once and reused for every request.
///
/// It is safe because the memory behind its pointers is never freed.
@safe struct HTTPState: ~Copyable {
    /// Apart from the shard, so that a `Request` can refer to it while the shard changes.
    private let headMemory: UnsafeMutablePointer<HTTPRequestHead>
    /// Caches for the fast path of GET: parsed request heads, the users whose tokens they carry, and
    /// the table and the owner of the last record that was read.
    var heads = HTTPHeadCache()
    var callers = CallerCache()
    var tableCache = TablePrefixCache()
    var ownerCache = OwnerNameCache()
    /// Reads whose records are prefetched into the processor's cache before they are answered.
    let pipelinedReads: ImmortalArray<PlainRead>
    /// Forwarded reads that are answered together: fewer than `batchMax`, and those of one more
    /// message.
    let forwardedReads: ImmortalArray<ForwardedRead>
    let healthBody: UnsafeRawBufferPointer
    /// The head of the most common reply, up to its length. It is written again when the date
    /// changes, so that each reply needs one copy instead of ten.
    var okHead: ReplyTemplate
    var createdHead: ReplyTemplate
    /// Distinguishes successive listings in one connection slot.
    var listingSerial: UInt32 = 0
    var arriving = Slab<ArrivingRequest>(countMax: slotsMax)
    var listings = Slab<Listing>(countMax: slotsMax)
    /// A request about many keys has one slot for each key whose reply is pending.
    var awaitedKeys = Slab<ManyKeysRequest>(countMax: slotsMax)

    /// Each value in a slab belongs to a connection or to a pending reply, and those have limits.
    private static let slotsMax = Int(Int32.max)

    init(health: String, date: HTTPDate) {
        let body = UnsafeMutableRawBufferPointer.allocate(
            byteCount: health.utf8.count, alignment: 8)
        unsafe body.copyBytes(from: health.utf8)
        unsafe healthBody = UnsafeRawBufferPointer(body)
        unsafe forwardedReads = ImmortalArray(count: 2 * PlainRead.batchMax) { _ in
            unsafe ForwardedRead()
        }
        unsafe headMemory = .allocate(capacity: 1)
        unsafe headMemory.initialize(to: HTTPRequestHead())
        pipelinedReads = ImmortalArray(count: PlainRead.batchMax) { _ in PlainRead() }
        okHead = ReplyTemplate(.ok, date: date)
        createdHead = ReplyTemplate(.created, date: date)
    }

    /// The head of the request that is being served.
    var head: HTTPRequestHead {
        @_transparent unsafeAddress { unsafe UnsafePointer(headMemory) }
        @_transparent nonmutating unsafeMutableAddress { unsafe headMemory }
    }

    /// Fills `head` if the bytes begin with a head that `heads` remembers.
    @inline(always)
    mutating func loadCachedHead(_ bytes: RawSpan, connection: UInt32, limits: HTTPLimits) -> Bool {
        // With ThreadSanitizer, the compiler takes a change behind the pointer for one of `self`.
        let head = unsafe headMemory
        return unsafe heads.parseFromCache(
            bytes, connection: connection, limits: limits, into: &head.pointee)
    }

    @inline(always)
    mutating func cacheHead(_ bytes: RawSpan, connection: UInt32) {
        let head = unsafe headMemory
        unsafe heads.store(bytes, connection: connection, head: &head.pointee)
    }

    /// The request whose head was just parsed from `bytes`. It must not outlive the bytes.
    @unsafe @inline(always)
    mutating func request(_ bytes: RawSpan, body: RawSpan = RawSpan()) -> Request {
        unsafe Request(head: headMemory, bytes: bytes.unsafeBuffer, body: body.unsafeBuffer)
    }
}

extension StateKey where State == HTTPState {
    static var http: Self { unsafe Self(.http) }
}
