import Buffers
import Cluster
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// One page of a subscription's catch-up data. The topic's shard makes it, and hands it to the
/// subscriber's shard.
struct EventPage {
    struct Head {
        let connection: UInt32
        let stream: UInt32
        let subscription: SubscriptionID
        let serial: UInt32
        let from: UInt16
        let missing: SubscriptionState.Missing
        /// The page answers a request for one stale key, whose events the subscriber has missed.
        let isKeyUnderPrefix: Bool
        /// The request was for the entries of a log.
        let wantsEntries: Bool
        /// Nothing is missing after this page: from here on, the subscriber receives changes as
        /// they happen.
        fileprivate(set) var isLast = true
        /// The record belongs to another user, so the client may not read it.
        fileprivate(set) var isRefused = false
        /// The changes that the client missed are no longer kept.
        fileprivate(set) var isHistoryGone = false
        /// The stream ends after this page.
        fileprivate(set) var endsStream = false
        /// No node that has the records has answered in time.
        fileprivate(set) var isUnavailable = false
        /// How far the prefix of a spread table is listed after this page.
        fileprivate(set) var listPosition: ListPosition? = nil
        /// The page answers no request, and only carries this.
        fileprivate(set) var sourceChange: SourceChange? = nil
        /// Where the reader of a log stands after this page; nil if the key holds no log.
        fileprivate(set) var logEnd: LogOffset? = nil
        /// If not 0, the first entry is an `EntryRun`, and the stream sends its last `runBytes` bytes.
        fileprivate(set) var runBytes: UInt16 = 0
        /// The shard's last change when the page was made, or the last that a replay has reached.
        fileprivate(set) var seq: UInt64 = 0
    }

    /// How far a page has come, or why it is empty.
    enum Ending {
        case complete, refused, historyGone, unavailable
        case records(through: [UInt8], isLast: Bool)
        case someChanges(through: UInt64)
        case entries(through: LogOffset?, isLast: Bool = true, endsStream: Bool = false)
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

    private(set) var head: Head
    private(set) var entries: [Entry] = []
    /// The key after which a list continues, or the stale key that the page is about.
    private(set) var lastKey: [UInt8] = []
    /// The size of the page without its long events.
    private(set) var count = MemoryLayout<Head>.size
    private var longCount = 0
    private var charge: Charge?

    init(answering request: Message.CatchUpRequest, in store: borrowing Store) {
        head = Head(
            connection: request.connection, stream: request.stream,
            subscription: request.subscription, serial: request.serial,
            from: UInt16(truncatingIfNeeded: store.shard), missing: request.missing,
            isKeyUnderPrefix: request.isKeyUnderPrefix, wantsEntries: request.log != nil,
            seq: store.events.recent.lastSeq)
    }

    /// A finished page that only carries `change`.
    init(announcing change: SourceChange, in store: borrowing Store) {
        head = Head(
            connection: 0, stream: 0, subscription: .null, serial: 0, from: UInt16(store.shard),
            missing: .records, isKeyUnderPrefix: false, wantsEntries: false, sourceChange: change)
        charge(to: store.replyMemory.client)
    }

    var isFull: Bool { !hasCapacity(reserving: 0) }

    /// `bytes` is what the stream will add to the page's events.
    func hasCapacity(reserving bytes: Int) -> Bool { count + longCount + bytes < Self.bytesMax }

    private mutating func add(_ entry: Entry) {
        entries.append(entry)
        count += Self.framingBytes + entry.key.count + entry.text.count
        longCount += entry.long?.count ?? 0
    }

    /// Adds an entry; `write` writes exactly `textCount` bytes. Only a replayed change has its own `seq`.
    mutating func addEvent(
        for key: [UInt8], seq: UInt64? = nil, textCount: Int, _ write: (inout ByteWriter) -> Void
    ) {
        let text = [UInt8](capacity: textCount, writing: write)
        add(Entry(seq: seq ?? head.seq, key: key, text: text, long: nil))
    }

    /// Adds an event that is sent from shared memory: a `LongEvent`.
    mutating func addLongEvent(
        for key: [UInt8], seq: UInt64? = nil, logHead: LogEventHead? = nil, bytes event: SharedBytes
    ) {
        let text = logHead.map { [UInt8](capacity: LogEventHead.byteCount, writing: $0.write) }
        add(Entry(seq: seq ?? head.seq, key: key, text: text ?? [], long: event))
    }

    /// Adds an event of a log, whose text has `count` bytes.
    @unsafe mutating func addLogEvent(for key: [UInt8], text: LogEventText, count: Int) {
        addEvent(for: key, textCount: LogEventHead.byteCount + count) {
            text.logHead.write(into: &$0)
            unsafe text.write(into: &$0)
        }
    }

    /// Begins the page with the bytes of an `EntryRun`. They do not count towards the page's size.
    mutating func add(run: SharedBytes, from start: Int, of topic: Topic) {
        invariant(entries.isEmpty, "a run does not begin its page")
        head.runBytes = UInt16(run.count - start)
        entries.append(Entry(seq: head.seq, key: topic.key, text: [], long: run))
    }

    /// Call before the page is sent.
    mutating func finish(_ ending: Ending, of request: PageRequest, countedIn memory: ClientMemory)
    {
        switch ending {
        case .complete: break
        case .refused: head.isRefused = true
        case .historyGone: head.isHistoryGone = true
        case .unavailable: head.isUnavailable = true
        case .records(let key, let isLast): (lastKey, head.isLast) = (key, isLast)
        case .someChanges(let seq): (head.seq, head.isLast) = (seq, false)
        case .entries(let end, let isLast, let endsStream):
            (head.logEnd, head.isLast, head.endsStream) = (end, isLast, endsStream)
        }
        if let position = request.head.listPosition {
            head.listPosition = head.isLast ? position.finishingCurrent : position
            head.isLast = head.isLast && position.left == position.current
        }
        // The page about a stale key names the key, even if it has no entry for it.
        if head.isKeyUnderPrefix { lastKey = request.topic.key }
        charge(to: memory)
    }

    private mutating func charge(to memory: ClientMemory) {
        count += lastKey.count
        charge = Charge(Self.ownBytes + count + entries.count * Self.entryBytes, to: memory)
    }

    // MARK: Between nodes

    @inline(never)
    func packed() -> Packer {
        var packer = Packer()
        packer.put(head.serial)
        for flag in [head.isLast, head.isRefused, head.endsStream, head.logEnd != nil] {
            packer.put(flag)
        }
        if let end = head.logEnd { packer.put(offset: end) }
        packer.put(listPosition: head.listPosition)
        packer.put(UInt32(entries.count))
        for entry in entries {
            packer.put(entry.key)
            packer.put(entry.text)
            packer.put(entry.long.map { [UInt8]($0.span) } ?? [])
        }
        packer.put(lastKey)
        return packer
    }

    /// Fills and finishes the page with what follows the serial in `packed`.
    mutating func unpack(from unpacker: inout Unpacker, countedIn memory: ClientMemory) {
        head.isLast = unpacker.readFlag()
        head.isRefused = unpacker.readFlag()
        head.endsStream = unpacker.readFlag()
        if unpacker.readFlag() { head.logEnd = unpacker.readOffset() }
        head.listPosition = unpacker.readListPosition()
        for _ in 0..<unpacker.readCount(bytesMin: 12) {
            let key = unpacker.readBytes()
            let text = unpacker.readBytes()
            let long = unpacker.readBytes()
            let event =
                long.isEmpty
                ? nil : SharedBytes(long.count, countedIn: memory) { $0.write(long.bytes) }
            add(Entry(seq: head.seq, key: key, text: text, long: event))
        }
        lastKey = unpacker.readBytes()
        // The subscriber waits for a reply, even if the page is damaged.
        head.isUnavailable = !unpacker.isValid
        charge(to: memory)
    }
}
