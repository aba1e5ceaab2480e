import Buffers
import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Storage
import Wire

/// How a stream tells its client of a log.
public enum LogDialect: UInt8, Sendable, BitwiseCopyable {
    /// `Appended` and `Closed`, among the events of other topics.
    case events
    /// It sends nothing, and ends when the log has news.
    case poll
    /// The events of the Durable Streams protocol.
    case durable
    /// The text that an `EntryFormat` makes of each entry, and nothing else.
    case formatted
}

/// Where a stream stands in its logs: in each one that it names by key, and in those under its
/// prefixes with which it is behind. The entries stay in the log, so a slow reader costs no more.
final class FollowedLogs {
    struct Position {
        let table: TableNumber
        let hash: UInt64
        let key: [UInt8]
        fileprivate(set) var from: LogStart
        /// The log's name in event ids; nil under a prefix.
        fileprivate var name: UInt32? = nil
        /// The client has got `following`.
        fileprivate(set) var isAnnounced = false
        /// The offset of its last `reset`. The log may not have that one either.
        fileprivate(set) var resetAt: LogOffset? = nil

        var isNamed: Bool { name != nil }
    }

    /// What a stream does with an event that is no entry.
    enum Verdict { case send, ignore, markStale }

    /// The memory of this object, and that of a position besides the bytes of its key.
    private static let ownBytes = 160
    static let positionBytes = 128

    private(set) var positions: [Position] = [] {
        didSet { if positions.count != countedPositions { updateMemoryAndLogCounts() } }
    }
    /// Each event's id needs this number.
    private(set) var namedCount = 0
    private var countedPositions = 0
    /// The hashes of the keys whose states the client wants. Their subscriptions pay for them.
    private var keysWithStates: [UInt64] = [] {
        didSet { wantsAnyStates = !keysWithStates.isEmpty }
    }
    /// Reading it costs less than reading the array.
    private(set) var wantsAnyStates = false
    private let held: HeldBytes
    let dialect: LogDialect
    /// For the dialect `formatted`.
    let format: EntryFormat?
    /// The cursor that a reader of Durable Streams was given first. Later ones are not smaller.
    let cursor: UInt64
    let onPollEnd: EndedPolls.Completion?

    init(_ options: Streams.SubscriberOptions, heldBy held: HeldBytes) {
        self.held = held
        dialect = options.dialect
        format = options.entryFormat
        cursor = options.cursor
        onPollEnd = options.onPollEnd
    }

    /// A key may become a log at any time, so its position can't be refused. No share counts it
    /// here: the subscription has paid in advance.
    private func updateMemoryAndLogCounts() {
        let bytes = positions.reduce(Self.ownBytes) { $0 + Self.positionBytes + $1.key.count }
        if bytes > held.count { _ = held.tryGrow(by: bytes - held.count, isNeeded: true) }
        if bytes < held.count { held.shrink(by: held.count - bytes) }
        countedPositions = positions.count
        namedCount = positions.count { $0.isNamed }
    }

    func index(of topic: Topic) -> Int? {
        positions.firstIndex {
            $0.hash == topic.hash && $0.table == topic.table && $0.key == topic.key
        }
    }

    @inline(always)
    func wantsStates(of topic: Topic) -> Bool {
        wantsAnyStates && keysWithStates.contains(topic.hash)
    }

    func requestStates(of topic: Topic) { keysWithStates.append(topic.hash) }

    @discardableResult
    func findOrAddPosition(in topic: Topic, from: LogStart) -> Int {
        if let index = index(of: topic) { return index }
        positions.append(Position(table: topic.table, hash: topic.hash, key: topic.key, from: from))
        return positions.count - 1
    }

    func move(at index: Int, to start: LogStart) { positions[index].from = start }

    /// The client must get `following` and `reset` only once.
    func didSend(_ event: LogEventHead, at index: Int) {
        if event.kind == .following { positions[index].isAnnounced = true }
        if event.kind == .reset { positions[index].resetAt = event.after }
    }

    /// Call before an event that is no entry is sent: if its key had a log, that is gone.
    @inline(never)
    func prepare(forPlainEvent frame: EventFrame) -> Verdict {
        guard let index = index(of: frame.topic) else { return .send }
        if frame.change.isMessage { return dialect == .events ? .send : .ignore }
        guard dialect == .events else { return .markStale }
        if frame.change.kind == .updated {
            removePosition(at: index)
        } else {
            move(at: index, to: .after(.zero))
        }
        return .send
    }

    func removePosition(at index: Int) { positions.remove(at: index) }

    func removeUnnamedPositions() { positions.removeAll { !$0.isNamed } }

    func removeAll() {
        positions = []
        keysWithStates = []
    }

    /// Forgets the positions of a subscription that ends.
    func remove(_ topic: Topic) {
        if topic.isKey { keysWithStates.removeAll { $0 == topic.hash } }
        positions.removeAll { position in
            position.isNamed == topic.isKey
                && topic.matches(
                    table: position.table, hash: position.hash, key: position.key.bytes)
        }
    }

    func setName(_ name: UInt32, at index: Int) {
        positions[index].name = name
        updateMemoryAndLogCounts()
    }

    func writeID(into writer: inout ByteWriter) {
        var left = LogPositions.countMax
        for position in positions where left > 0 {
            guard let name = position.name else { continue }
            LogPositions.write(name, position.from.offset, into: &writer)
            left -= 1
        }
    }
}

extension Subscriber {
    /// How many logs the stream's event ids name.
    var logsInID: Int {
        guard followsLogs, !mayGrow, let logs else { return 0 }
        return min(logs.namedCount, LogPositions.countMax)
    }

    /// Logs need no position in the feed, and other topics have none while they catch up.
    func hasPositionInID(besideLogs count: Int) -> Bool {
        count == 0 || count != subscriptionCount && catchUpCount == 0
    }
}

extension Message.CatchUpRequest {
    /// How to answer if the key holds a log.
    struct LogRequest: BitwiseCopyable {
        var from: LogStart
        var dialect = LogDialect.events
        /// The stream has a position in this log, so it gets an event even if the log is absent.
        var isExpected = false
        /// The page that reaches the log's end adds `following`.
        var announces = false
        /// The client wants the states of an inbox. It may have missed a change of them, so it
        /// gets `following` even without `announces`.
        var wantsStates = false
        /// The client has got `reset` at this very offset.
        var isAfterReset = false
        /// Whether this node has the writes of the others; nil: it has not waited for them.
        var hasAllWrites: Bool? = nil
        /// What the stream adds to each event.
        var idBytes = 0
        var cursor: UInt64 = 0
        /// If set, the page may begin with an `EntryRun`. It does not travel to other nodes.
        var framing: EntryRun.Framing? = nil
    }
}
