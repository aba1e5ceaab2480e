import Buffers
package import HTTPAPI
package import Keyspace
import Machine
public import Safety
package import Wire

/// A slot in the order of a connection's replies. It is reserved for a reply that has not arrived
/// yet, or that arrived before its turn.
///
/// While a connection has such slots, every reply to it goes into one of them. So pipelined
/// requests are answered in order, whichever shards they went to.
///
/// It is safe because it cannot be copied, and only this file can change its buffer.
@usableFromInline @safe package struct PendingReply: ~Copyable {
    /// The connection that gets the reply; `ConnectionSlot.noBlock` if it is gone.
    var connection: UInt32
    var next: UInt32
    /// Distinguishes this use of the slot from earlier ones. A reply names both.
    var serial: UInt32
    var format: ReplyFormat
    var isReady: Bool
    /// The slot is reserved for a reply that arrives later, not for replies made directly on this
    /// shard.
    var isRemote: Bool
    @usableFromInline var recipient = Recipient.connection
    /// CLIENT REPLY: the reply is dropped.
    package var isMuted = false
    /// The connection's later requests wait for this reply.
    var pausesConnection = false
    /// The shard on which the client is blocked (as in BLPOP), plus one; 0: it is not blocked.
    package var waitsOn: UInt8 = 0
    /// Only the check of waits changes this.
    var wait = ObservedWait()
    /// The complete reply, while it waits for its turn. In a slot that is not ready: replies of this
    /// shard that come just before the awaited one.
    fileprivate var buffer: UnsafeMutablePointer<UInt8>?
    fileprivate(set) var count: Int
    fileprivate var capacity: Int
    /// Parts follow those bytes, and are sent from shared memory.
    fileprivate(set) var hasParts = false
    /// How much this reply adds to `deferredBytes` of its connection.
    var weight: UInt32 = 0
    /// The reply was charged to `ClientMemory` when the request was sent, with the size of the
    /// longest reply that fits a message.
    var isCounted = false
    fileprivate var isSpare = false
    /// The Redis command that has failed if the reply is an error.
    package var command: RESPCommand? = nil

    /// Valid until the slot gets more bytes or is freed.
    @inline(always)
    var buffered: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: buffer, count: count)
    }

    @inline(always)
    mutating func removeBuffered() {
        count = 0
        weight = 0
    }
}

/// The receiver of a reply.
@usableFromInline package enum Recipient {
    /// The connection that asked, in the order of its requests.
    case connection
    /// Like `connection`, but for a login, which is cancelled if its client disconnects.
    case login
    /// An operation of a `StreamHandler`, whose replies come in any order.
    case operation(SlotID<PendingOperation>)
    /// A request about many keys, of which this is one part.
    case part(request: UInt32, index: UInt32)
    /// A transaction over several shards, of which this is one part.
    case transaction(UInt32, slot: UInt32)
    /// The closure of `makeTicket(in:then:)`. A cold path uses this, and adds no case.
    case closure
}

/// The reply to work on a key. Its body is valid only during the call that it is passed to.
///
/// It is safe because only code marked `unsafe` can read the bytes that it borrows.
@safe package struct WorkReply {
    /// 200 to 299 if the work has succeeded.
    package let status: HTTPStatus
    /// The version of the record, if the reply is about one.
    package let tag: (version: UInt64, stamp: Stamp)?
    let reason: Outcome.Reason
    package let extras: ReplyExtras
    /// The text of the reply.
    package internal(set) var body: UnsafeRawBufferPointer
    /// For an error: what the body says.
    var message: UnsafeRawBufferPointer? = nil

    /// A copy of what the body says, if it is an error.
    @unsafe package var error: ErrorText? {
        unsafe message.map { unsafe ErrorText(copying: $0.bytes) }
    }
}

/// One shard's slots for pending replies, in a slab of fixed size. When no slot is free, a
/// connection's next request waits.
@usableFromInline package struct PendingReplies: ~Copyable {
    package static var none: UInt32 { .max }
    /// Buffers up to this size stay with their slot for reuse. The worst case, with every regular
    /// slot in use at once, is 32 MiB a shard.
    static let keptBytesMax = 2048
    private static let keptBytesMin = 512
    /// For work whose reply nobody waits for: no slot has this ticket.
    package static let noTicket = UInt64.max

    /// In a struct, a closure is stored without a second allocation.
    private struct Closure { let run: (inout Shard, WorkReply) -> Void }

    let budget: SlotBudget
    private let clientMemory: ClientMemory
    @usableFromInline let slots: ImmortalArray<PendingReply>
    private let free: ImmortalArray<UInt32>
    /// These belong to the slot of the same number. They are kept apart, so that slots are plain data.
    private let closures: ImmortalArray<Closure?>
    private let longParts: ImmortalArray<[LongPart]?>
    private var freeCount = 0
    private var untouched = 0
    /// Always odd, because 0 marks a free slot, and a command with ticket 0 gets no reply.
    private var serial: UInt32 = 1

    static func make(
        _ budget: consuming SlotBudget, countedIn clientMemory: ClientMemory
    ) throws(SystemError) -> PendingReplies {
        let capacity = budget.slotCount
        return try unsafe PendingReplies(
            slots: .init(zeroes: capacity), free: .init(zeroes: capacity),
            closures: .init(zeroes: capacity), longParts: .init(zeroes: capacity),
            budget: budget, clientMemory: clientMemory)
    }

    private init(
        slots: ImmortalArray<PendingReply>, free: ImmortalArray<UInt32>,
        closures: ImmortalArray<Closure?>,
        longParts: ImmortalArray<[LongPart]?>, budget: consuming SlotBudget,
        clientMemory: ClientMemory
    ) {
        self.budget = budget
        self.clientMemory = clientMemory
        self.slots = slots
        self.free = free
        self.closures = closures
        self.longParts = longParts
    }

    @inlinable package subscript(index: UInt32) -> PendingReply {
        @inline(__always) _read { yield slots[Int(index)] }
        @inline(__always) nonmutating _modify { yield &slots[Int(index)] }
    }

    @inline(always)
    func entry(at index: UInt32) -> ImmortalArray<PendingReply>.Entry { slots.entry(Int(index)) }

    /// The slots in use.
    var count: Int { untouched - freeCount }

    /// No other slot has ever been in use.
    var usedIndices: Range<UInt32> { 0..<UInt32(untouched) }

    /// Whether the slot is in use, and its reply has not come yet.
    func isAwaitingReply(at index: UInt32) -> Bool {
        self[index].serial != 0 && !self[index].isReady
    }

    @inline(always)
    mutating func acquireSlot(
        _ slot: consuming SlotReservation, for connection: UInt32, format: ReplyFormat
    )
        -> UInt32
    {
        let isSpare = slot.isSpare
        slot.markUsed()
        let index: UInt32
        if freeCount > 0 {
            freeCount -= 1
            index = free[freeCount]
        } else {
            index = UInt32(untouched)
            untouched += 1
        }
        serial &+= 2
        let entry = entry(at: index)
        entry.value = unsafe PendingReply(
            connection: connection, next: Self.none, serial: serial, format: format,
            isReady: false, isRemote: true, buffer: entry.value.buffer, count: 0,
            capacity: entry.value.capacity, isSpare: isSpare)
        return index
    }

    @inline(__always)
    package mutating func releaseSlot(at index: UInt32) {
        let entry = entry(at: index)
        invariant(entry.value.serial != 0, "the slot of a reply is freed twice")
        budget.release(isSpare: entry.value.isSpare)
        if entry.value.isCounted || entry.value.hasParts
            || entry.value.capacity > Self.keptBytesMax
        {
            releaseMemory(at: index)
        }
        entry.value.count = 0
        entry.value.serial = 0
        free[freeCount] = index
        freeCount &+= 1
    }

    @inline(never)
    private mutating func releaseMemory(at index: UInt32) {
        let entry = entry(at: index)
        if entry.value.isCounted {
            entry.value.isCounted = false
            clientMemory.releaseBuffer(ReplyMemory.inlineBytesMax)
        }
        if entry.value.hasParts {
            entry.value.hasParts = false
            longParts[Int(index)] = nil
        }
        // The memory of a short reply stays for the next one.
        if entry.value.capacity > Self.keptBytesMax {
            unsafe entry.value.buffer?.deallocate()
            unsafe entry.value.buffer = nil
            entry.value.capacity = 0
        }
    }

    @inlinable package func recipient(at index: UInt32) -> Recipient { slots[Int(index)].recipient }

    /// Takes a slot that is in no connection's reply order, and returns its ticket.
    package mutating func makeTicket(in slot: consuming SlotReservation, for recipient: Recipient)
        -> UInt64
    {
        let index = acquireSlot(slot, for: ConnectionSlot.noBlock, format: [])
        slots[Int(index)].recipient = recipient
        return ticket(at: index)
    }

    /// A ticket whose reply goes to `then`. For cold paths: it allocates.
    ///
    /// `then` runs once, even if its client has left, and holds what it captures until then. So it
    /// captures the ticket of its reply, not a `Connection` whose slot may be reused. The slots bound how many
    /// closures wait; one that captures a client's bytes must charge them to `ClientMemory`.
    mutating func makeTicket(
        in slot: consuming SlotReservation, then: @escaping (inout Shard, WorkReply) -> Void
    ) -> UInt64 {
        let ticket = makeTicket(in: slot, for: .closure)
        closures[Int(UInt32(truncatingIfNeeded: ticket))] = Closure(run: then)
        return ticket
    }

    /// Frees a slot of `makeTicket(in:then:)`, and returns its closure.
    mutating func takeClosure(at index: UInt32) -> (inout Shard, WorkReply) -> Void {
        releaseSlot(at: index)
        // For ThreadSanitizer: see docs/internals/compiler-workarounds.md.
        let entry = closures.entry(Int(index))
        guard let closure = entry.value.take() else {
            invariantBroken("a slot has lost its closure")
        }
        return closure.run
    }

    /// The ticket of a slot, which the reply must bring back.
    package func ticket(at index: UInt32) -> UInt64 {
        UInt64(slots[Int(index)].serial) << 32 | UInt64(index)
    }

    /// The slot of a ticket, if it still waits for its reply.
    package func index(ofTicket ticket: UInt64) -> UInt32? {
        let index = UInt32(truncatingIfNeeded: ticket)
        guard Int(index) < untouched, slots[Int(index)].serial == UInt32(ticket >> 32)
        else { return nil }
        return index
    }

    /// Adds a part that is sent from shared memory.
    func append(at index: UInt32, part: LongPart) {
        var parts = longParts[Int(index)].take() ?? []
        parts.append(part)
        longParts[Int(index)] = parts
        self[index].hasParts = true
    }

    /// A run of messages takes only one part.
    func append(at index: UInt32, message: SharedMessage) {
        if let backlog = parts(at: index).last?.backlog { return backlog.append(message) }
        append(at: index, part: LongPart(beginningWith: message))
    }

    func parts(at index: UInt32) -> [LongPart] { longParts[Int(index)] ?? [] }

    /// Adds bytes to a reply that waits for its turn.
    mutating func append(at index: UInt32, bytes: RawSpan) {
        invariant(!self[index].hasParts, "bytes would overtake the long parts of their reply")
        guard let start = unsafe bytes.unsafeBuffer.baseAddress, bytes.count > 0 else { return }
        unsafe extendBuffer(at: index, by: bytes.count, capacity: bytes.count)
            .copyMemory(from: start, byteCount: bytes.count)
    }

    /// Adds `count` bytes to a slot, and returns their address. The caller may touch `capacity`
    /// bytes there.
    @inline(always)
    mutating func extendBuffer(at index: UInt32, by count: Int, capacity: Int)
        -> UnsafeMutableRawPointer
    {
        let entry = entry(at: index)
        let used = entry.value.count
        if used &+ capacity > entry.value.capacity { growBuffer(at: index, to: used &+ capacity) }
        entry.value.count = used &+ count
        return unsafe UnsafeMutableRawPointer(entry.value.buffer.unsafelyUnwrapped + used)
    }

    @inline(never)
    private mutating func growBuffer(at index: UInt32, to needed: Int) {
        let entry = entry(at: index)
        // The buffers that stay have two sizes, so that they soon stop growing.
        let minimum = needed <= Self.keptBytesMin ? Self.keptBytesMin : Self.keptBytesMax
        let capacity = max(needed, 2 * entry.value.capacity, minimum)
        let larger = UnsafeMutablePointer<UInt8>.allocate(capacity: capacity)
        if let old = unsafe entry.value.buffer {
            unsafe larger.update(from: old, count: entry.value.count)
            unsafe old.deallocate()
        }
        unsafe entry.value.buffer = larger
        entry.value.capacity = capacity
    }
}
