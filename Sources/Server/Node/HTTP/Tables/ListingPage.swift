import Accounts
import Buffers
import Cluster
import Compression
import HTTPAPI
import Keyspace
import Wire

/// Some records of one table on one shard, as text, sorted by key. A listing merges the pages of
/// all shards.
///
/// The owner of a page must release it. An entry consists of the lengths of its key and text, a
/// reference to the rest of the text if that is long, the key, and the text.
@safe struct ListingPage {
    /// A page ends after the first entry that exceeds this size, so one large record still fits.
    static let bytesMax = 64 * 1024
    /// How many records are examined for one page. A table full of expired records must not block
    /// the shard.
    static let stepsMax = 512
    private static let entryHead = 16

    private var memory: UnsafeMutableRawPointer? = nil
    private var count = 0
    private(set) var capacity = 0
    private var at = 0
    private(set) var longCount = 0
    private var clientMemory: ClientMemory? = nil
    /// The shard has no records after these.
    var isLast = false
    /// Live records of the table on that shard, with any prefix.
    var tableCount = 0
    /// The last key that was examined, listed or not. The next page begins after it.
    private var lastKeyCount = 0

    /// Adds an entry. `write` writes exactly `textCount` bytes, and `long` is sent after them.
    mutating func add(
        _ key: UnsafeRawBufferPointer, textCount: Int, _ long: SharedBytes? = nil,
        _ write: (inout ByteWriter) -> Void
    ) {
        let start = unsafe grow(by: Self.entryHead + key.count + textCount)
        unsafe start.storeBytes(of: UInt32(key.count), as: UInt32.self)
        unsafe start.storeBytes(of: UInt32(textCount), toByteOffset: 4, as: UInt32.self)
        unsafe start.storeBytes(
            of: long?.retained, toByteOffset: 8, as: UnsafeMutableRawPointer?.self)
        longCount += long?.count ?? 0
        let keyPlace = unsafe start + Self.entryHead
        if let base = key.baseAddress {
            unsafe keyPlace.copyMemory(from: base, byteCount: key.count)
        }
        let text = unsafe (keyPlace + key.count).assumingMemoryBound(to: UInt8.self)
        var writer = unsafe ByteWriter(text, capacity: textCount)
        write(&writer)
    }

    /// Stores the key after which the next page begins, behind all entries.
    mutating func end(after key: UnsafeRawBufferPointer) {
        guard let base = key.baseAddress else { return }
        unsafe grow(by: key.count).copyMemory(from: base, byteCount: key.count)
        count -= key.count
        lastKeyCount = key.count
    }

    /// Counts the page in the memory that the node holds for clients, until it is released.
    mutating func hold(countedIn clientMemory: ClientMemory) {
        clientMemory.holdBuffer(capacity)
        self.clientMemory = clientMemory
    }

    /// The total length of the remaining entries.
    var textCount: Int { count - at + longCount }

    var isFull: Bool { count + longCount >= Self.bytesMax }
    var isEmpty: Bool { at >= count }

    var lastKey: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: memory.map { unsafe $0 + count }, count: lastKeyCount)
    }

    /// The next entry to send. The page must not be empty.
    var first:
        (
            key: UnsafeRawBufferPointer, text: UnsafeRawBufferPointer,
            long: UnsafeMutableRawPointer?
        )
    {
        let start = unsafe memory.unsafelyUnwrapped + at
        let keyCount = unsafe Int(start.loadUnaligned(as: UInt32.self))
        let textCount = unsafe Int(start.loadUnaligned(fromByteOffset: 4, as: UInt32.self))
        let long = unsafe start.loadUnaligned(
            fromByteOffset: 8, as: UnsafeMutableRawPointer?.self)
        let key = unsafe start + Self.entryHead
        return unsafe (
            UnsafeRawBufferPointer(start: key, count: keyCount),
            UnsafeRawBufferPointer(start: key + keyCount, count: textCount), long
        )
    }

    mutating func dropFirst() {
        let entry = unsafe first
        if let long = unsafe entry.long { _ = unsafe SharedBytes.taken(long) }
        unsafe at += Self.entryHead + entry.key.count + entry.text.count
    }

    mutating func release() {
        while !isEmpty { dropFirst() }
        if let clientMemory { clientMemory.releaseBuffer(capacity) }
        unsafe memory?.deallocate()
        self = ListingPage()
    }

    private mutating func grow(by size: Int) -> UnsafeMutableRawPointer {
        if count + size > capacity {
            let larger = max(count + size, 2 * capacity, 4096)
            let grown = UnsafeMutableRawPointer.allocate(byteCount: larger, alignment: 8)
            if let memory = unsafe memory {
                unsafe grown.copyMemory(from: memory, byteCount: count)
                unsafe memory.deallocate()
            }
            unsafe memory = unsafe grown
            capacity = larger
        }
        defer { count += size }
        return unsafe memory.unsafelyUnwrapped + count
    }
}

/// A listing in progress: the current page of each shard, and how many records are still wanted.
@safe struct Listing {
    enum Stage { case awaitsAgreement, begun, streaming, collecting }

    /// With a limit, the whole reply is built before it is sent, because its head contains the link
    /// to the next page. So its text is bounded as well.
    static let gatheredBytesMax = 1 << 20

    var table: TableNumber
    let withRecords: Bool
    var isConfigured: Bool
    /// The listing is aborted if this login is revoked.
    let credential: Credential
    let shape: ReplyShape
    let serial: UInt32
    /// The request's path, for the link to the next page.
    let path: UnsafeMutableRawBufferPointer
    let prefix: UnsafeMutableRawBufferPointer
    let after: UnsafeMutableRawBufferPointer
    let limit: Int
    var stage = Stage.begun
    var left: Int
    var written = 0
    var pages: [ListingPage]
    var isAsked: [Bool]
    /// For a spread table, the pages are not those of shards, but of these groups.
    var parts: [GroupSet]? = nil
    var freshness: Freshness = []
    /// The reply so far, if there is a limit.
    var gathered = LongText()
    /// How much of that text is counted in `ClientMemory`.
    var heldBytes = 0
    var lastKey: [UInt8] = []
    /// The whole listing is public, so it may be compressed.
    var isCompressible = false
    /// Set if a streamed reply is compressed. `gathered` is the text of the next part.
    var coded: CodedReply? = nil
    /// Set for a request on a WebSocket: the reply is one message.
    var question: SocketQuestion? = nil
}

extension Listing {
    /// The client memory of its pages and its text.
    var bufferBytes: Int { pages.reduce(2 * heldBytes) { $0 + $1.capacity + $1.longCount } }
}
