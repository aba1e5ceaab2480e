import Buffers
import Safety
import Wire

/// Some records of one table on one shard, as text, sorted by key. A listing merges the pages of
/// all shards.
///
/// The owner of a page must release it. An entry consists of the lengths of its key and text, the
/// index in `longTexts` of the rest of its text, the key, and the text.
struct ListingPage {
    /// A page ends after the first entry that exceeds this size, so one large record still fits.
    static let bytesMax = 64 * 1024
    private static let entryHead = 16
    private static let noLongText = -1

    private var entries: [UInt8] = []
    private var longTexts: [SharedBytes?] = []
    private(set) var capacity = 0
    /// Where the first of the remaining entries begins.
    private var start = 0
    private(set) var longCount = 0
    private var clientMemory: ClientMemory? = nil
    /// The shard has no records after these.
    private(set) var isLast = false
    /// Live records of the table on that shard, with any prefix.
    private(set) var tableCount = 0
    /// The last key that was examined, listed or not. The next page begins after it.
    private(set) var lastKey: [UInt8] = []

    /// Adds an entry. `write` writes exactly `textCount` bytes, and `longText` is sent after them.
    mutating func add(
        _ key: RawSpan, textCount: Int, longText: SharedBytes? = nil,
        write: (inout ByteWriter) -> Void
    ) {
        var longIndex = Self.noLongText
        if let longText {
            longIndex = longTexts.count
            longTexts.append(longText)
            longCount += longText.count
        }
        let head = (UInt32(key.count), UInt32(textCount), longIndex)
        let offset = entries.count
        let size = Self.entryHead + key.count + textCount
        reserve(size)
        entries.append(contentsOf: repeatElement(0, count: size))
        unsafe entries.withUnsafeMutableBufferPointer { buffer in
            var writer = unsafe ByteWriter(buffer.baseAddress! + offset, capacity: size)
            unsafe withUnsafeBytes(of: head) { unsafe writer.write($0.bytes) }
            writer.write(key)
            write(&writer)
        }
    }

    /// Ends the page, and counts it in the memory that the node holds for clients until it is released.
    mutating func seal(
        lastKey: [UInt8], isLast: Bool, tableCount: Int, countedIn clientMemory: ClientMemory
    ) {
        self.lastKey = lastKey
        self.isLast = isLast
        self.tableCount = tableCount
        capacity = max(capacity, entries.count + lastKey.count)
        clientMemory.holdBuffer(capacity)
        self.clientMemory = clientMemory
    }

    /// The total length of the remaining entries.
    var textCount: Int { entries.count - start + longCount }
    var isFull: Bool { entries.count + longCount >= Self.bytesMax }
    var isEmpty: Bool { start >= entries.count }

    /// The key of the next entry to send. The page must not be empty.
    var firstKey: RawSpan {
        @_lifetime(borrow self) borrowing get { entries.bytes.extracting(first.key) }
    }

    var firstText: RawSpan {
        @_lifetime(borrow self) borrowing get { entries.bytes.extracting(first.text) }
    }

    var firstLongText: SharedBytes? { first.longIndex.flatMap { longTexts[$0] } }

    mutating func dropFirst() {
        let entry = first
        if let index = entry.longIndex { longTexts[index] = nil }
        start = entry.text.upperBound
    }

    mutating func release() {
        clientMemory?.releaseBuffer(capacity)
        self = ListingPage()
    }

    private var first: (key: Range<Int>, text: Range<Int>, longIndex: Int?) {
        let bytes = entries.bytes
        let key = start + Self.entryHead
        let text = key + Int(bytes.integer(at: start, as: UInt32.self))
        let end = text + Int(bytes.integer(at: start + 4, as: UInt32.self))
        let longIndex = bytes.integer(at: start + 8, as: Int.self)
        return (key..<text, text..<end, longIndex == Self.noLongText ? nil : longIndex)
    }

    private mutating func reserve(_ size: Int) {
        guard entries.count + size > capacity else { return }
        capacity = max(entries.count + size, 2 * capacity, 4096)
        entries.reserveCapacity(capacity)
    }
}
