import Buffers
import Glibc
public import Keyspace
public import Machine
public import Wire

/// What the commands of one shard reuse, and what they report to the shard besides their replies.
///
/// It is safe because it owns all its memory.
@safe public struct CommandScratch: ~Copyable {
    /// A buffer to build a value in, outside the arena.
    var value = ScratchBuffer()
    /// A buffer for the text of a value that is stored in another form.
    private var decoded = ScratchBuffer()
    /// A buffer to build a collection in, before it is stored or sent as a reply.
    public var members = MemberBuffer()
    /// Copies of other shards' records that the current command reads.
    public var lent: LentRecords? = nil
    /// Whether the current command may block, and what it waits for.
    public var mayWait = false
    public var waits: (kind: ValueKind, ms: UInt64)? = nil
    /// The arguments with which a waiting command is to be tried again, if they are not its own.
    public var retriedArguments: PackedCommand? = nil
    /// The commands of a MULTI are running.
    public var isInTransaction = false
    /// A command did much more work than its arguments and its reply show. The shard resets this.
    public var hasWorkedLong = false
    /// Receives the replies that nobody reads.
    let discardedReplies = UnsafeMutablePointer<RESPWriter>.allocate(capacity: 1)
    let lookup: CommandLookup
    let tunables: Guarded<Tunables>

    public init(lookup: CommandLookup, tunables: Guarded<Tunables>) {
        self.lookup = lookup
        self.tunables = tunables
        unsafe discardedReplies.initialize(to: RESPWriter(capacity: 256))
    }

    deinit {
        unsafe discardedReplies.deinitialize(count: 1)
        unsafe discardedReplies.deallocate()
    }

    @inlinable @inline(__always)
    mutating func stringValue(of record: Record) -> UnsafeRawBufferPointer {
        if unsafe record.kind != .json { return unsafe record.value }
        return unsafe decodeJSONString(record.value)
    }

    /// A JSON string becomes its decoded characters. Other JSON stays as it is.
    @usableFromInline @inline(never)
    mutating func decodeJSONString(_ value: UnsafeRawBufferPointer) -> UnsafeRawBufferPointer {
        guard value.count >= 2, unsafe value[0] == UInt8(ascii: "\"") else { return unsafe value }
        if value.count > ReplyMemory.copiedBytesMax { hasWorkedLong = true }
        let inner = unsafe UnsafeRawBufferPointer(rebasing: value[1..<(value.count - 1)])
        let backslash = unsafe memchr(inner.baseAddress.unsafelyUnwrapped, 0x5C, inner.count)
        if unsafe backslash == nil { return unsafe inner }
        let buffer = unsafe decoded.reserve(JSONString.decodedCountMax(value.bytes))
        let count = unsafe JSONString.decode(value.bytes, into: buffer) ?? 0
        return unsafe UnsafeRawBufferPointer(rebasing: buffer[..<count])
    }
}
