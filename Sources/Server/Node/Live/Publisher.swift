import Safety
import Storage
import Buffers
import Cluster
import Keyspace
import Wire

/// This shard's own changes on their way to subscribers, on this shard or another.
@safe struct Publisher: ~Copyable {
    /// The answer to a subscription's catch-up request. It is delivered after all changes up to
    /// `seq`.
    @safe struct Answer {
        let target: Int
        let seq: UInt64
        /// The answer reveals writes up to this position, so they must be safe first.
        let position: CommitPosition
        let memory: UnsafeMutableRawPointer
    }

    /// The state of delivery to another shard. A shard whose mailbox is full is *behind*: its
    /// undelivered changes wait in `recent`. It loses them only if `recent` drops them.
    struct Outlet {
        var isBehind = false
        /// The first change that the shard lacks.
        var cursor: RecentChanges.Cursor
        var seq: UInt64 = 0
        var answers: [Answer] = []
    }

    /// Clients whose connection broke come back within seconds. So the changes of a topic are still
    /// recorded for this long after its last subscriber has left.
    static let keptMs: UInt64 = 60_000
    private static let behindBytesMax = 8 << 20
    /// How many topics are forgotten in one turn.
    private static let forgottenPerTurn = 1024

    /// Changes up to this one were delivered, or skipped because they had no subscribers.
    var deliveredSeq: UInt64 = 0
    var deliveredCursor: RecentChanges.Cursor
    /// In the order of their `seq`.
    var answers: [Answer] = []
    var outlets: [Outlet]
    var behindCount = 0

    init(_ events: borrowing ChangeEvents, shards: Int) {
        deliveredCursor = events.recent.end
        outlets = Array(repeating: Outlet(cursor: events.recent.end), count: shards)
    }

    /// The changes up to this one may be dropped. Those that a shard lacks are kept up to a limit,
    /// well before which updates are conflated and publishers wait.
    func toldSeq(recentBytes: Int) -> UInt64 {
        guard behindCount > 0, recentBytes < Self.behindBytesMax else { return deliveredSeq }
        return outlets.reduce(deliveredSeq) { $1.isBehind ? min($0, $1.seq - 1) : $0 }
    }

    /// Drops topics whose subscribers did not reconnect. When the last topic is gone, drops all
    /// other state too.
    mutating func forget(at nowMs: UInt64, in events: inout ChangeEvents) {
        guard nowMs > Self.keptMs else { return }
        events.interest.forget(leftBefore: nowMs - Self.keptMs, most: Self.forgottenPerTurn)
        guard events.interest.isEmpty, answers.isEmpty, behindCount == 0, events.presences.isEmpty,
            events.feedsDueMs == nil
        else { return }
        events.hasSubscribers = false
        events.late.clear()
        events.recent.forgetAll()
        deliveredSeq = events.recent.lastSeq
        deliveredCursor = events.recent.end
    }
}

/// One page of a subscription's catch-up data: event texts in one allocation, which is passed
/// between shards as a pointer.
///
/// The memory begins with the head. Each entry has its own head, key and text. The key after which
/// a list continues comes last.
@safe struct EventPage {
    @safe struct Head {
        var connection: UInt32
        var stream: UInt32
        var subscription: SubscriptionID
        var serial: UInt32
        var from: UInt16
        var missing: SubscriptionState.Missing
        /// Nothing is missing after this page: from here on, the subscriber receives changes as
        /// they happen.
        var isLast = true
        /// The record belongs to another user, so the client may not read it.
        var isRefused = false
        /// The changes that the client missed are no longer kept.
        var isForgotten = false
        /// The page answers a request for one stale key, whose events the subscriber has missed.
        var isOfKey = false
        /// The request was for the entries of a log.
        var wantsEntries = false
        /// The page is not sent: the request waits for the writes of other nodes.
        var awaitsWrites = false
        /// The stream ends after this page.
        var endsStream = false
        /// No node that has the records has answered in time.
        var isUnavailable = false
        /// How far the prefix of a spread table is listed after this page.
        var place: ListPlace? = nil
        /// The page answers no request, and only carries this.
        var sourceChange: Unmanaged<SourceChange>? = nil
        /// Where the reader of a log stands after this page; nil if the key holds no log.
        var logEnd: LogOffset? = nil
        /// If not 0, the first entry is an `EntryRun`, and the stream sends its last `runBytes` bytes.
        var runBytes: UInt16 = 0
        var entryCount: UInt32 = 0
        var lastKeyCount: UInt32 = 0
        /// The shard's last change when the page was made.
        var seq: UInt64 = 0
        /// How much memory of the page itself is counted in `ClientMemory`.
        var heldBytes = 0
    }

    @safe struct EntryHead {
        var seq: UInt64
        var keyCount: UInt32
        var textCount: UInt32
        /// A reference to a long event, which replaces the text.
        var long: UnsafeMutableRawPointer? = nil
    }

    /// A page ends after the first entry that exceeds this size.
    static let bytesMax = 32 * 1024

    var head: Head
    private var memory: UnsafeMutableRawPointer
    private var count = MemoryLayout<Head>.size
    private var capacity: Int
    private var longCount = 0

    init(_ head: Head) {
        self.head = head
        capacity = 512
        unsafe memory = .allocate(byteCount: capacity, alignment: 8)
    }

    var isFull: Bool { !hasRoom(besides: 0) }

    /// `bytes` is what the stream will add to the page's events.
    func hasRoom(besides bytes: Int) -> Bool { count + longCount + bytes < Self.bytesMax }

    /// Adds an entry; `write` writes exactly `textCount` bytes.
    mutating func add(
        _ key: UnsafeRawBufferPointer, seq: UInt64, textCount: Int,
        _ write: (inout ByteWriter) -> Void
    ) {
        unsafe add(
            key, EntryHead(seq: seq, keyCount: UInt32(key.count), textCount: UInt32(textCount)),
            write)
    }

    /// Adds an event that is sent from shared memory: a `LongEvent`.
    mutating func add(_ key: UnsafeRawBufferPointer, seq: UInt64, _ event: SharedBytes) {
        longCount += event.count
        unsafe add(
            key,
            EntryHead(
                seq: seq, keyCount: UInt32(key.count), textCount: 0, long: event.retained)
        ) { _ in }
    }

    /// Adds an event of a log, whose text has `count` bytes.
    mutating func add(_ key: UnsafeRawBufferPointer, _ text: LogEventText, count: Int) {
        unsafe add(key, seq: head.seq, textCount: LogEventHead.byteCount + count) {
            text.logHead.write(into: &$0)
            text.write(into: &$0)
        }
    }

    mutating func add(_ key: UnsafeRawBufferPointer, _ logHead: LogEventHead, _ event: SharedBytes)
    {
        longCount += event.count
        let entry = unsafe EntryHead(
            seq: head.seq, keyCount: UInt32(key.count), textCount: UInt32(LogEventHead.byteCount),
            long: event.retained)
        unsafe add(key, entry) { logHead.write(into: &$0) }
    }

    /// Begins the page with the bytes of an `EntryRun`.
    mutating func add(run: SharedBytes, from start: Int, of topic: Topic) {
        head.runBytes = UInt16(run.count - start)
        unsafe add(topic.key.bytes.unsafeBuffer, text: [], run)
    }

    /// Adds an entry of another node's page.
    mutating func add(_ key: UnsafeRawBufferPointer, text: [UInt8], _ event: SharedBytes?) {
        let entry = unsafe EntryHead(
            seq: head.seq, keyCount: UInt32(key.count), textCount: UInt32(text.count),
            long: event?.retained)
        unsafe add(key, entry) { writer in unsafe text.withUnsafeBytes { unsafe writer.write($0) } }
    }

    private mutating func add(
        _ key: UnsafeRawBufferPointer, _ entry: EntryHead, _ write: (inout ByteWriter) -> Void
    ) {
        let textCount = Int(entry.textCount)
        let start = unsafe grow(by: MemoryLayout<EntryHead>.size + key.count + textCount)
        unsafe start.storeBytes(of: entry, as: EntryHead.self)
        let keyPlace = unsafe start + MemoryLayout<EntryHead>.size
        if let base = key.baseAddress {
            unsafe keyPlace.copyMemory(from: base, byteCount: key.count)
        }
        var writer = unsafe ByteWriter(
            (keyPlace + key.count).assumingMemoryBound(to: UInt8.self), capacity: textCount)
        write(&writer)
        head.entryCount += 1
    }

    /// The memory of the page. Its reader must pass it to `release`.
    mutating func finish(
        after lastKey: UnsafeRawBufferPointer, countedIn clientMemory: ClientMemory
    ) -> UnsafeMutableRawPointer {
        if let base = lastKey.baseAddress {
            unsafe grow(by: lastKey.count).copyMemory(from: base, byteCount: lastKey.count)
            head.lastKeyCount = UInt32(lastKey.count)
        }
        head.heldBytes = capacity
        clientMemory.holdBuffer(capacity)
        unsafe memory.storeBytes(of: head, as: Head.self)
        return unsafe memory
    }

    /// Frees a page that is not sent.
    func drop() { unsafe memory.deallocate() }

    static func release(
        _ memory: UnsafeMutableRawPointer, countedIn clientMemory: ClientMemory
    ) {
        var entries = unsafe Entries(memory)
        while let entry = entries.next() {
            if let long = unsafe entry.long { _ = unsafe SharedBytes.taken(long) }
        }
        unsafe memory.load(as: Head.self).sourceChange?.release()
        unsafe clientMemory.releaseBuffer(memory.load(as: Head.self).heldBytes)
        unsafe memory.deallocate()
    }

    private mutating func grow(by size: Int) -> UnsafeMutableRawPointer {
        if count + size > capacity {
            let larger = max(count + size, 2 * capacity)
            let grown = UnsafeMutableRawPointer.allocate(byteCount: larger, alignment: 8)
            unsafe grown.copyMemory(from: memory, byteCount: count)
            unsafe memory.deallocate()
            unsafe memory = unsafe grown
            capacity = larger
        }
        defer { count += size }
        return unsafe memory + count
    }

    // MARK: Reading

    /// The entries of a page, one after the other.
    @safe struct Entries {
        private var at: UnsafeRawPointer
        private var left: UInt32

        init(_ memory: UnsafeRawPointer) {
            left = unsafe memory.load(as: Head.self).entryCount
            unsafe at = unsafe memory + MemoryLayout<Head>.size
        }

        @safe struct Entry {
            let seq: UInt64
            let key: UnsafeRawBufferPointer
            let text: UnsafeRawBufferPointer
            let long: UnsafeMutableRawPointer?
        }

        mutating func next() -> Entry? {
            guard left > 0 else { return nil }
            left -= 1
            let head = unsafe at.loadUnaligned(as: EntryHead.self)
            let key = unsafe at + MemoryLayout<EntryHead>.size
            let text = unsafe key + Int(head.keyCount)
            unsafe at = unsafe text + Int(head.textCount)
            return unsafe Entry(
                seq: head.seq, key: UnsafeRawBufferPointer(start: key, count: Int(head.keyCount)),
                text: UnsafeRawBufferPointer(start: text, count: Int(head.textCount)),
                long: head.long)
        }

        /// The key that follows the last entry.
        func lastKey(_ count: UInt32) -> UnsafeRawBufferPointer {
            unsafe UnsafeRawBufferPointer(start: at, count: Int(count))
        }
    }
}
