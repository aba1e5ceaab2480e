import Glibc
import HTTPAPI
import Machine
import Pools
import Safety
import ShardRuntime
import Wire

typealias ArrivingRequestID = SlotID<ArrivingRequest>

/// A request whose head is parsed and whose body is still arriving.
///
/// It is safe because it checks each write, and its memory is its own until it is destroyed.
@safe struct ArrivingRequest: ~Copyable {
    /// The first allocation for a body. Each later one doubles it.
    private static let bodyBytesFirst = 16 * 1024

    let head: HTTPRequestHead
    /// The pool block that holds the bytes of head and body; nil: they are on the heap.
    private let block: UInt32?
    /// The request will be refused in any case, so its body is read and discarded.
    private let discards: Bool
    private var memory: UnsafeMutableRawPointer
    private var bodyCount = 0
    private(set) var bodyCapacity = 0
    private var chunks: HTTPChunkedDecoder?
    /// With a Content-Length: how many bytes are still to come.
    private var remaining: UInt64 = 0
    /// The bytes that have arrived since the last check for slow clients (slow-loris), kept or not.
    private var recentCount = 0
    /// Whose share of the body budget pays.
    private(set) var tenant: Tenant

    /// Copies the head, with which `bytes` begin, to the heap or to a block that it `fitsBlock`.
    init(
        _ head: HTTPRequestHead, _ bytes: RawSpan, discards: Bool = false,
        tenant: Tenant = .backend,
        block: (number: UInt32, memory: UnsafeMutableRawPointer)? = nil
    ) {
        self.head = head
        self.discards = discards
        self.tenant = tenant
        self.block = unsafe block?.number
        switch head.body {
        case .chunked: chunks = HTTPChunkedDecoder()
        case .length(let length): remaining = length
        case .none: break
        }
        if unsafe block != nil { bodyCapacity = Int(remaining) }
        unsafe memory = block?.memory ?? Self.resized(nil, to: Int(head.headByteCount))
        unsafe Self.copy(bytes.extracting(0..<Int(head.headByteCount)), to: memory)
    }

    deinit { if block == nil { unsafe free(memory) } }

    /// Whether a head and its body can share a block of the pool: in a pipeline, every receive buffer
    /// ends inside some request.
    static func fitsBlock(_ body: HTTPBodyFraming, headCount: Int) -> Bool {
        guard case .length(let length) = body else { return false }
        return Int(clamping: length) <= BlockPool.blockBytes - headCount
    }

    /// A long head counts against the body budget: over HTTP/2, a few bytes can repeat it on every
    /// stream.
    static func budgetedBytes(ofHead count: Int) -> Int { count > 1024 ? count : 0 }

    private var headCount: Int { Int(head.headByteCount) }

    /// Nothing is counted yet, so the sender has to be looked up before the body grows.
    var needsTenant: Bool { bodyCapacity == 0 && Self.budgetedBytes(ofHead: headCount) == 0 }

    /// How many of `count` bytes belong to the body, and whether they end it. nil: it is chunked.
    mutating func take(upTo count: Int) -> (length: Int, isLast: Bool)? {
        guard chunks == nil else { return nil }
        let length = Int(min(UInt64(count), remaining))
        remaining -= UInt64(length)
        recentCount += length
        return (length, remaining == 0)
    }

    /// The next piece of a chunked body. Its ranges count from `offset`.
    mutating func decodeChunk(in bytes: RawSpan, at offset: Int, limits: HTTPLimits)
        -> HTTPChunkedStep
    {
        let step = chunks!.decode(bytes.extracting(droppingFirst: offset), limits: limits)
        if case .needMore = step { recentCount += bytes.count }
        return step
    }

    /// Whether enough has arrived since the last check. A fast start must not let a client hold the
    /// body budget for long.
    mutating func checkProgress(bytesDue: Int) -> Bool {
        defer { recentCount = 0 }
        return recentCount >= bytesDue
    }

    /// The capacity that the body needs for `count` more bytes; nil: it need not grow.
    mutating func capacityNeeded(toAppend count: Int) -> Int? {
        let needed = bodyCount + count
        guard !discards, needed > bodyCapacity else { return nil }
        let capacity = max(needed, 2 * bodyCapacity, Self.bodyBytesFirst)
        guard case .length(let length) = head.body else { return capacity }
        // The parser has checked the length against the limit, so it fits an Int.
        return min(capacity, max(Int(length), needed))
    }

    func copyHeadBytes() -> [UInt8] {
        unsafe Array(UnsafeRawBufferPointer(start: memory, count: headCount))
    }

    mutating func growBody(to capacity: Int, chargedTo tenant: Tenant) {
        invariant(block == nil, "a body has outgrown its block")
        invariant(capacity >= bodyCount, "a body would lose bytes")
        unsafe memory = Self.resized(memory, to: headCount + capacity)
        bodyCapacity = capacity
        self.tenant = tenant
    }

    mutating func append(_ bytes: RawSpan) {
        if discards || bytes.isEmpty { return }
        invariant(bytes.count <= bodyCapacity - bodyCount, "a body is longer than its memory")
        unsafe Self.copy(bytes, to: memory + headCount + bodyCount)
        bodyCount += bytes.count
    }

    /// Lends the request, with the part of its body that has arrived.
    func withRequest<Value>(_ use: (borrowing Request) -> Value) -> Value {
        let bytes = unsafe UnsafeRawBufferPointer(start: memory, count: headCount)
        let body = unsafe UnsafeRawBufferPointer(start: memory + headCount, count: bodyCount)
        return unsafe withUnsafePointer(to: head) {
            unsafe use(Request(head: $0, bytes: bytes, body: body))
        }
    }

    consuming func release(on shard: inout Shard) {
        let bytes = Self.budgetedBytes(ofHead: headCount) + (block == nil ? bodyCapacity : 0)
        shard.nodeState.releaseBodyMemory(bytes, of: tenant)
        if let block { shard.releaseInputBlock(block) }
    }

    private static func copy(_ bytes: RawSpan, to destination: UnsafeMutableRawPointer) {
        unsafe UnsafeMutableRawBufferPointer(start: destination, count: bytes.count).copyMemory(
            from: bytes.unsafeBuffer)
    }

    private static func resized(_ memory: UnsafeMutableRawPointer?, to count: Int)
        -> UnsafeMutableRawPointer
    {
        guard let resized = unsafe realloc(memory, count) else {
            invariantBroken("out of memory for a request of \(count) bytes")
        }
        return unsafe resized
    }
}

extension Slab where Element == ArrivingRequest {
    /// Takes a connection's request out, so that it expects a head again.
    @inline(always)
    mutating func remove(_ id: ArrivingRequestID, from connection: Connection) -> ArrivingRequest {
        connection.arriving = nil
        if connection.phase == .body { connection.phase = .head }
        let request = remove(id)
        shrinkIfEmpty()
        return request
    }
}

extension Connection {
    /// The request whose body is still arriving.
    var arriving: ArrivingRequestID? {
        get { arrivingNumber.map(ArrivingRequestID.init) }
        nonmutating set { arrivingNumber = newValue?.rawValue }
    }
}
