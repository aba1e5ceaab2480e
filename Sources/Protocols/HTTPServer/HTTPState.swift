import HTTPAPI
import Safety
import ShardRuntime
import Wire

/// The owners of one shard's HTTP state. They are allocated once and reused for every request.
///
/// It is safe because the memory of `healthBody` is never freed.
@safe struct HTTPState: ~Copyable {
    var heads = RequestHeads()
    /// The users whose tokens the cached heads carry, and the table of the last record that was read.
    var callers = CallerCache()
    var tableCache = TablePrefixCache()
    var templates: ReplyTemplates
    let pipeline = PipelinedReads()
    let forwardedReads = ForwardedReads()
    let healthBody: UnsafeRawBufferPointer
    var arriving = Slab<ArrivingRequest>(countMax: slotsMax)
    var listings = Listings()
    /// A request about many keys has one slot for each key whose reply is pending.
    var awaitedKeys = Slab<ManyKeysRequest>(countMax: slotsMax)

    /// Each value in a slab belongs to a connection or to a pending reply, and those have limits.
    static let slotsMax = Int(Int32.max)

    init(health: String, date: HTTPDate) {
        let body = UnsafeMutableRawBufferPointer.allocate(
            byteCount: health.utf8.count, alignment: 8)
        unsafe body.copyBytes(from: health.utf8)
        unsafe healthBody = UnsafeRawBufferPointer(body)
        templates = ReplyTemplates(date: date)
    }
}

/// Parses the heads of requests, and keeps the one that is being served.
///
/// It is safe because the memory behind its pointer is never freed.
@safe struct RequestHeads: ~Copyable {
    /// Apart from the shard, so that a `Request` can refer to it while the shard changes.
    private let memory = UnsafeMutablePointer<HTTPRequestHead>.allocate(capacity: 1)
    var cache = HTTPHeadCache()

    init() { unsafe memory.initialize(to: HTTPRequestHead()) }

    var current: HTTPRequestHead {
        @_transparent unsafeAddress { unsafe UnsafePointer(memory) }
    }

    @inline(always)
    mutating func parse(_ bytes: RawSpan, limits: HTTPLimits) -> HTTPHeadVerdict {
        // With ThreadSanitizer, the compiler takes a change behind the pointer for one of `self`.
        let head = unsafe memory
        return unsafe HTTPRequestParser.parse(bytes, limits: limits, into: &head.pointee)
    }

    /// Like `parse`, but false unless the bytes begin with a head that the cache remembers.
    @inline(always)
    mutating func recall(_ bytes: RawSpan, connection: UInt32, limits: HTTPLimits) -> Bool {
        let head = unsafe memory
        return unsafe cache.parseFromCache(
            bytes, connection: connection, limits: limits, into: &head.pointee)
    }

    @inline(always)
    mutating func remember(_ bytes: RawSpan, connection: UInt32) {
        let head = unsafe memory
        unsafe cache.store(bytes, connection: connection, head: &head.pointee)
    }

    /// The request whose head was just parsed from `bytes`. It must not outlive the bytes.
    @unsafe @inline(always)
    mutating func request(_ bytes: RawSpan, body: RawSpan = RawSpan()) -> Request {
        unsafe Request(head: memory, bytes: bytes.unsafeBuffer, body: body.unsafeBuffer)
    }
}

extension StateKey where State == HTTPState {
    static var http: Self { unsafe Self(.http) }
}
