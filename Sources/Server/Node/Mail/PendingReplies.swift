import Buffers
import HTTPAPI
import Keyspace
import Machine
import Safety
import Wire

/// A slot in the order of a connection's replies. It is reserved for a reply that has not arrived
/// yet, or that arrived before its turn.
///
/// While a connection has such slots, every reply to it goes into one of them. So pipelined
/// requests are answered in order, whichever shards they went to.
@safe struct PendingReply {
    /// The connection that gets the reply; `Connection.noBlock` if it is gone.
    var connection: UInt32
    var next: UInt32
    /// Distinguishes this use of the slot from earlier ones. An answer names both.
    var serial: UInt32
    var shape: ReplyShape
    var isReady: Bool
    /// The slot is reserved for an answer that arrives later, not for replies made directly on this
    /// shard.
    var isRemote: Bool
    var recipient = Recipient.line
    /// CLIENT REPLY: the reply is dropped.
    var isMuted = false
    /// The connection's later requests wait for this reply.
    var pausesLine = false
    /// The shard on which the client is blocked (as in BLPOP), plus one; 0: it is not blocked.
    var waitsOn: UInt8 = 0
    /// The complete reply, while it waits for its turn. In a slot that is not ready: replies of this
    /// shard that come just before the awaited one.
    var bytes: UnsafeMutablePointer<UInt8>?
    var count: Int
    var capacity: Int
    /// Parts that follow those bytes and are sent from shared memory.
    var parts: UnsafeMutablePointer<[LongPart]>? = nil
    /// How much this reply adds to `deferredBytes` of its connection.
    var weight: UInt32 = 0
    /// The reply was charged to `ClientMemory` when the request was sent, with the size of the
    /// longest answer that fits a message.
    var isCounted = false
    /// The Redis command that has failed if the reply is an error.
    var command: RESPCommand? = nil
}

/// The receiver of an answer.
@safe enum Recipient {
    /// The connection that asked, in the order of its requests.
    case line
    /// Like `line`, but for a login, which is cancelled if its client disconnects.
    case login
    /// An operation on `/ws`, whose answers come in any order.
    case question(UnsafeMutablePointer<SocketQuestion>)
    /// A request about many keys, of which this is one part.
    case manyKeys(UnsafeMutablePointer<ManyKeysRequest>, slot: UInt32)
    /// A transaction over several shards, of which this is one part.
    case transaction(SlotID<RESPTransaction>, slot: UInt32)
    /// The closure of `ticket(then:)`. A cold path uses this, and adds no case.
    case closure
}

/// The answer to work on a key. Its body is valid only during the call that it is passed to.
@safe struct Answer {
    let status: HTTPStatus
    let tag: (version: UInt64, stamp: Stamp)?
    let reason: Outcome.Reason
    let extras: AnswerExtras
    var body: UnsafeRawBufferPointer
    /// For an error: what the body says.
    var sentence: UnsafeRawBufferPointer? = nil

    var error: ErrorText? { unsafe sentence.map { unsafe ErrorText(copying: $0) } }
}

/// One shard's slots for pending replies, in a slab of fixed size. When no slot is free, a
/// connection's next request waits.
@safe struct PendingReplies: ~Copyable {
    /// The most requests of one shard that can be in flight on others.
    static let capacity = 16 * 1024
    /// Requests that may wait for seconds leave a quarter of the slots free.
    static let lastingMax = capacity / 4 * 3
    static let none = UInt32.max
    /// Slots that ordinary requests must leave free for transactions. A transaction that holds its
    /// locks must never wait for a slot that is taken by a request for those keys: that would be a
    /// deadlock.
    private static let keptForTransactions = 1024
    /// The part of those slots that is reserved for transactions that already hold their locks.
    static let keptForLockOwners = 512
    /// The slots that a request may need: one for itself, and one for replies collected before it.
    private static let placesPerRequest = 2
    /// Buffers up to this size stay with their slot for reuse. The worst case, with every slot in
    /// use at once, is 32 MiB a shard.
    static let keptBytesMax = 2048
    private static let keptBytesMin = 512
    /// For work whose answer nobody waits for: no slot has this ticket.
    static let noTicket = UInt64.max

    /// In a struct, a closure is stored without a second allocation.
    private struct Closure { let run: (inout Shard, Answer) -> Void }

    private let clientMemory: ClientMemory
    private let pages: Pages
    private let freePages: Pages
    let places: UnsafeMutablePointer<PendingReply>
    private let free: UnsafeMutablePointer<UInt32>
    /// Initialized where a slot's recipient is `.closure`. Kept apart, so that slots are plain data.
    private let closures: UnsafeMutablePointer<Closure>
    private var freeCount = 0
    private var untouched = 0
    /// Always odd, because 0 marks a free slot, and a command with ticket 0 gets no reply.
    private var serial: UInt32 = 1

    static func make(
        countedIn clientMemory: ClientMemory
    ) throws(SystemError) -> PendingReplies {
        let pages = try Pages(byteCount: capacity * MemoryLayout<PendingReply>.stride)
        let freePages = try Pages(byteCount: capacity * 4)
        return PendingReplies(pages: pages, freePages: freePages, clientMemory: clientMemory)
    }

    private init(
        pages: consuming Pages, freePages: consuming Pages, clientMemory: ClientMemory
    ) {
        self.clientMemory = clientMemory
        unsafe places = unsafe pages.bound(to: PendingReply.self)
        unsafe free = unsafe freePages.bound(to: UInt32.self)
        unsafe closures = .allocate(capacity: Self.capacity)
        self.pages = pages
        self.freePages = freePages
    }

    /// The slots in use.
    var count: Int { untouched - freeCount }

    /// Deep pipelines get only half of the slots.
    var hasPlenty: Bool { count < Self.capacity / 2 }

    var isShort: Bool { count > Self.lastingMax - Self.lastingMax / 8 }

    var hasFree: Bool { freeCount > 0 || untouched < Self.capacity }

    /// Whether a request that may need slots can begin.
    var hasFreeForRequest: Bool { hasFree(Self.keptForTransactions + Self.placesPerRequest) }

    /// Whether `count` slots can be taken.
    func hasFree(_ count: Int) -> Bool { freeCount &+ Self.capacity &- untouched >= count }

    @inline(always)
    mutating func take(for connection: UInt32, _ shape: ReplyShape) -> UInt32 {
        invariant(hasFree, "no free slot for a reply")
        let place: UInt32
        var kept: UnsafeMutablePointer<UInt8>? = nil
        var capacity = 0
        if freeCount > 0 {
            freeCount -= 1
            place = unsafe free[freeCount]
            unsafe kept = unsafe places[Int(place)].bytes
            capacity = unsafe places[Int(place)].capacity
        } else {
            place = UInt32(untouched)
            untouched += 1
        }
        serial &+= 2
        unsafe (places + Int(place)).initialize(
            to: PendingReply(
                connection: connection, next: Self.none, serial: serial, shape: shape,
                isReady: false, isRemote: true, bytes: kept, count: 0, capacity: capacity))
        return place
    }

    @inline(always)
    mutating func give(_ place: UInt32) {
        let entry = unsafe places + Int(place)
        if unsafe entry.pointee.isCounted || entry.pointee.parts != nil
            || entry.pointee.capacity > Self.keptBytesMax
        {
            releaseMemory(place)
        }
        unsafe entry.pointee.count = 0
        unsafe entry.pointee.serial = 0
        unsafe free[freeCount] = place
        freeCount &+= 1
    }

    @inline(never)
    private mutating func releaseMemory(_ place: UInt32) {
        let entry = unsafe places + Int(place)
        if unsafe entry.pointee.isCounted {
            unsafe entry.pointee.isCounted = false
            clientMemory.releaseBuffer(ReplyMemory.inlineBytesMax)
        }
        if let parts = unsafe entry.pointee.parts {
            unsafe parts.deinitialize(count: 1)
            unsafe parts.deallocate()
            unsafe entry.pointee.parts = nil
        }
        // The memory of a short reply stays for the next one.
        if unsafe entry.pointee.capacity > Self.keptBytesMax {
            unsafe entry.pointee.bytes?.deallocate()
            unsafe entry.pointee.bytes = nil
            unsafe entry.pointee.capacity = 0
        }
    }

    func recipient(_ place: UInt32) -> Recipient { unsafe places[Int(place)].recipient }

    /// Takes a slot that is in no connection's reply order, and returns its ticket.
    mutating func ticket(for recipient: Recipient) -> UInt64 {
        let place = take(for: Connection.noBlock, [])
        unsafe places[Int(place)].recipient = recipient
        return ticket(place)
    }

    /// A ticket whose answer goes to `then`. For cold paths: it allocates.
    ///
    /// `then` runs once, even if its client has left, and holds what it captures until then. So it
    /// captures the ticket of its reply, not a `Line` whose slot may be reused. The slots bound how many
    /// closures wait; one that captures a client's bytes must charge them to `ClientMemory`.
    mutating func ticket(then: @escaping (inout Shard, Answer) -> Void) -> UInt64 {
        let ticket = ticket(for: .closure)
        unsafe (closures + Int(UInt32(truncatingIfNeeded: ticket))).initialize(
            to: Closure(run: then))
        return ticket
    }

    /// Frees a slot of `ticket(then:)`, and returns its closure.
    mutating func takeClosure(_ place: UInt32) -> (inout Shard, Answer) -> Void {
        give(place)
        return unsafe (closures + Int(place)).move().run
    }

    /// The ticket of a slot, which the answer must bring back.
    func ticket(_ place: UInt32) -> UInt64 {
        unsafe UInt64(places[Int(place)].serial) << 32 | UInt64(place)
    }

    /// The slot of a ticket, if it still waits for its answer.
    func place(of ticket: UInt64) -> UInt32? {
        let place = UInt32(truncatingIfNeeded: ticket)
        guard Int(place) < untouched, unsafe places[Int(place)].serial == UInt32(ticket >> 32)
        else { return nil }
        return place
    }

    /// Adds a part that is sent from shared memory.
    func append(_ place: UInt32, _ part: LongPart) {
        let entry = unsafe places + Int(place)
        guard let parts = unsafe entry.pointee.parts else {
            let parts = UnsafeMutablePointer<[LongPart]>.allocate(capacity: 1)
            unsafe parts.initialize(to: [part])
            unsafe entry.pointee.parts = unsafe parts
            return
        }
        unsafe parts.pointee.append(part)
    }

    /// Adds bytes to a reply that waits for its turn.
    mutating func append(_ place: UInt32, _ bytes: RawSpan) {
        guard let start = unsafe bytes.unsafeBuffer.baseAddress, bytes.count > 0 else { return }
        unsafe extend(place, by: bytes.count, room: bytes.count)
            .copyMemory(from: start, byteCount: bytes.count)
    }

    /// Adds `count` bytes to a slot, and returns their place. The caller may touch `room` bytes there.
    @inline(always)
    mutating func extend(_ place: UInt32, by count: Int, room: Int) -> UnsafeMutableRawPointer {
        let entry = unsafe places + Int(place)
        let used = unsafe entry.pointee.count
        if unsafe used &+ room > entry.pointee.capacity { grow(place, to: used &+ room) }
        unsafe entry.pointee.count = used &+ count
        return unsafe UnsafeMutableRawPointer(entry.pointee.bytes.unsafelyUnwrapped + used)
    }

    @inline(never)
    private mutating func grow(_ place: UInt32, to needed: Int) {
        let entry = unsafe places + Int(place)
        // The buffers that stay have two sizes, so that they soon stop growing.
        let least = needed <= Self.keptBytesMin ? Self.keptBytesMin : Self.keptBytesMax
        let capacity = unsafe max(needed, 2 * entry.pointee.capacity, least)
        let larger = UnsafeMutablePointer<UInt8>.allocate(capacity: capacity)
        if let old = unsafe entry.pointee.bytes {
            unsafe larger.update(from: old, count: entry.pointee.count)
            unsafe old.deallocate()
        }
        unsafe entry.pointee.bytes = unsafe larger
        unsafe entry.pointee.capacity = capacity
    }
}
