import Glibc
import HTTPAPI
import Pools
import Safety
import ShardRuntime
import Wire

typealias ArrivingRequestID = SlotID<ArrivingRequest>

/// A request whose head is parsed and whose body is still arriving.
///
/// It is safe because it checks each write, and its memory is its own until it is destroyed.
@safe struct ArrivingRequest: ~Copyable {
    let head: HTTPRequestHead
    /// The pool block that holds the bytes of head and body; nil: they are on the heap.
    let block: UInt32?
    private var memory: UnsafeMutableRawPointer
    private(set) var bodyCount = 0
    private(set) var bodyCapacity: Int
    var chunks: HTTPChunkedDecoder?
    /// With a Content-Length: how many bytes are still to come.
    var remaining: UInt64 = 0
    /// All bytes that have arrived, kept or not. They show whether a client sends too slowly
    /// (slow-loris).
    var receivedCount = 0
    /// `receivedCount` at the last check for slow clients.
    var receivedBefore = 0
    /// The request will be refused in any case, so its body is read and discarded.
    var discards = false
    /// Whose share of the body budget pays. It is looked up when the first bytes are counted.
    var tenant = Tenant.backend

    /// Copies the head, with which `bytes` begin, to the heap.
    init(_ head: HTTPRequestHead, _ bytes: RawSpan) {
        let memory = unsafe Self.resized(nil, to: Int(head.headByteCount))
        unsafe self.init(head, bytes, block: nil, at: memory, bodyCapacity: 0)
    }

    /// `memory` must have capacity for the head and `bodyCapacity` bytes. The caller releases the
    /// block when it has finished with the request.
    init(
        _ head: HTTPRequestHead, _ bytes: RawSpan, block: UInt32?,
        at memory: UnsafeMutableRawPointer, bodyCapacity: Int
    ) {
        self.head = head
        self.block = block
        unsafe self.memory = memory
        self.bodyCapacity = bodyCapacity
        unsafe Self.copy(bytes.extracting(0..<Int(head.headByteCount)), to: memory)
    }

    deinit { if block == nil { unsafe free(memory) } }

    var headCount: Int { Int(head.headByteCount) }

    func copyHeadBytes() -> [UInt8] {
        unsafe Array(UnsafeRawBufferPointer(start: memory, count: headCount))
    }

    mutating func growBody(to capacity: Int) {
        invariant(block == nil, "a body has outgrown its block")
        invariant(capacity >= bodyCount, "a body would lose bytes")
        unsafe memory = Self.resized(memory, to: headCount + capacity)
        bodyCapacity = capacity
    }

    mutating func append(_ bytes: RawSpan) {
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

extension Connection {
    /// The request whose body is still arriving.
    var arriving: ArrivingRequestID? {
        get { arrivingNumber.map(ArrivingRequestID.init) }
        nonmutating set { arrivingNumber = newValue?.rawValue }
    }
}
