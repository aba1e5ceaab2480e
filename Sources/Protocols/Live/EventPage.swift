import Buffers
import Cluster
import Keyspace
import Safety
import Storage
import Wire

/// One page of a subscription's catch-up data. The topic's shard makes it, and hands it to the
/// subscriber's shard.
struct EventPage {
    struct Head {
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
        var isHistoryGone = false
        /// The page answers a request for one stale key, whose events the subscriber has missed.
        var isKeyUnderPrefix = false
        /// The request was for the entries of a log.
        var wantsEntries = false
        /// The page is not sent: the request waits for the writes of other nodes.
        var awaitsWrites = false
        /// The stream ends after this page.
        var endsStream = false
        /// No node that has the records has answered in time.
        var isUnavailable = false
        /// How far the prefix of a spread table is listed after this page.
        var listPosition: ListPosition? = nil
        /// The page answers no request, and only carries this.
        var sourceChange: SourceChange? = nil
        /// Where the reader of a log stands after this page; nil if the key holds no log.
        var logEnd: LogOffset? = nil
        /// If not 0, the first entry is an `EntryRun`, and the stream sends its last `runBytes` bytes.
        var runBytes: UInt16 = 0
        /// The shard's last change when the page was made.
        var seq: UInt64 = 0

    }

    struct Entry {
        let seq: UInt64
        let key: [UInt8]
        let text: [UInt8]
        /// A `LongEvent`, which is sent instead of the text.
        let long: SharedBytes?
    }

    /// Counts a finished page in `ClientMemory` for as long as it exists.
    private final class Charge {
        private let bytes: Int
        private let memory: ClientMemory

        init(_ bytes: Int, to memory: ClientMemory) {
            self.bytes = bytes
            self.memory = memory
            memory.holdBuffer(bytes)
        }

        deinit { memory.releaseBuffer(bytes) }
    }

    /// A page ends after the first entry that exceeds this size.
    static let bytesMax = 32 * 1024
    /// About what a stream adds to each entry when it sends it.
    private static let framingBytes = 24
    /// The memory of a page without entries, and that of an entry besides its part of `count`.
    private static let ownBytes = 320
    private static let entryBytes = 112

    var head: Head
    private(set) var entries: [Entry] = []
    /// The key after which a list continues, or the stale key that the page is about.
    private(set) var lastKey: [UInt8] = []
    /// The size of the page without its long events.
    private(set) var count = MemoryLayout<Head>.size
    private var longCount = 0
    private var charge: Charge?

    init(_ head: Head) { self.head = head }

    var isFull: Bool { !hasCapacity(reserving: 0) }

    /// `bytes` is what the stream will add to the page's events.
    func hasCapacity(reserving bytes: Int) -> Bool { count + longCount + bytes < Self.bytesMax }

    mutating func add(_ entry: Entry) {
        entries.append(entry)
        count += Self.framingBytes + entry.key.count + entry.text.count
        longCount += entry.long?.count ?? 0
    }

    /// Adds an entry; `write` writes exactly `textCount` bytes.
    mutating func addEvent(
        for key: [UInt8], seq: UInt64, textCount: Int, _ write: (inout ByteWriter) -> Void
    ) {
        let text = [UInt8](capacity: textCount, writing: write)
        add(Entry(seq: seq, key: key, text: text, long: nil))
    }

    /// Adds an event that is sent from shared memory: a `LongEvent`.
    mutating func addLongEvent(for key: [UInt8], seq: UInt64, bytes event: SharedBytes) {
        add(Entry(seq: seq, key: key, text: [], long: event))
    }

    /// Adds an event of a log, whose text has `count` bytes.
    @unsafe mutating func addLogEvent(for key: [UInt8], text: LogEventText, count: Int) {
        addEvent(for: key, seq: head.seq, textCount: LogEventHead.byteCount + count) {
            text.logHead.write(into: &$0)
            unsafe text.write(into: &$0)
        }
    }

    mutating func addLongLogEvent(
        for key: [UInt8], head logHead: LogEventHead, bytes event: SharedBytes
    ) {
        let text = [UInt8](capacity: LogEventHead.byteCount) { logHead.write(into: &$0) }
        add(Entry(seq: head.seq, key: key, text: text, long: event))
    }

    /// Begins the page with the bytes of an `EntryRun`. They do not count towards the page's size.
    mutating func add(run: SharedBytes, from start: Int, of topic: Topic) {
        invariant(entries.isEmpty, "a run does not begin its page")
        head.runBytes = UInt16(run.count - start)
        entries.append(Entry(seq: head.seq, key: topic.key, text: [], long: run))
    }

    /// Call before the page is sent.
    mutating func finish(after lastKey: [UInt8], countedIn memory: ClientMemory) {
        self.lastKey = lastKey
        count += lastKey.count
        charge = Charge(Self.ownBytes + count + entries.count * Self.entryBytes, to: memory)
    }
}
