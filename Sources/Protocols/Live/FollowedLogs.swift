import Buffers
import HTTPAPI
import Keyspace
import Safety
import ShardRuntime
import Wire

/// How a stream tells its client of a log.
public enum LogDialect: UInt8, Sendable, BitwiseCopyable {
    /// `Appended` and `Closed`, among the events of other topics.
    case events
    /// It sends nothing, and ends when the log has news.
    case poll
    /// The events of the Durable Streams protocol.
    case durable
}

/// Where a stream stands in its logs: in each one that it names by key, and in those under its
/// prefixes with which it is behind. The entries stay in the log, so a slow reader costs no more.
final class FollowedLogs {
    struct Place {
        let table: TableNumber
        let hash: UInt64
        let key: [UInt8]
        var from: LogStart
        /// The log's name in event ids; nil under a prefix. Only `setName` changes it.
        var name: UInt32? = nil
        /// The client has got `following`.
        var isAnnounced = false
        /// The offset of its last `reset`. The log may not have that one either.
        var resetAt: LogOffset? = nil

        var isNamed: Bool { name != nil }
    }

    /// The memory of this object, and that of a place besides the bytes of its key.
    private static let ownBytes = 160
    static let placeBytes = 128

    var places: [Place] = [] {
        didSet { if places.count != countedPlaces { countPlaces() } }
    }
    /// Each event's id needs this number.
    private(set) var namedCount = 0
    private var countedPlaces = 0
    private let held: HeldBytes
    var dialect = LogDialect.events
    /// The cursor that a reader of Durable Streams was given first. Later ones are not smaller.
    var cursor: UInt64 = 0
    var onPollEnd: EndedPolls.Reply?

    init(heldBy held: HeldBytes) { self.held = held }

    /// A key may become a log at any time, so its place can't be refused. No share counts it here:
    /// the subscription has paid in advance.
    private func countPlaces() {
        let bytes = places.reduce(Self.ownBytes) { $0 + Self.placeBytes + $1.key.count }
        if bytes > held.count { _ = held.tryGrow(by: bytes - held.count, isNeeded: true) }
        if bytes < held.count { held.shrink(by: held.count - bytes) }
        countedPlaces = places.count
        namedCount = places.count { $0.isNamed }
    }

    func index(of topic: Topic) -> Int? {
        places.firstIndex {
            $0.hash == topic.hash && $0.table == topic.table && $0.key == topic.key
        }
    }

    /// Forgets the places of a subscription that ends.
    func remove(_ topic: Topic) {
        places.removeAll { place in
            place.isNamed == topic.isKey
                && topic.matches(table: place.table, hash: place.hash, key: place.key.bytes)
        }
    }

    func setName(_ name: UInt32, at index: Int) {
        places[index].name = name
        countPlaces()
    }

    func writeID(into writer: inout ByteWriter) {
        var left = LogPositions.countMax
        for place in places where left > 0 {
            guard let name = place.name else { continue }
            LogPositions.write(name, place.from.offset, into: &writer)
            left -= 1
        }
    }
}

extension Subscriber {

    /// How many logs the stream's event ids name.
    var logsInID: Int {
        guard flags.contains(.followsLogs), !mayGrow, let logs else { return 0 }
        return min(logs.namedCount, LogPositions.countMax)
    }

    /// Logs need no position in the feed, and other topics have none while they catch up.
    func hasPositionInID(besideLogs count: Int) -> Bool {
        count == 0 || count != subscriptionCount && pending == 0
    }
}

extension Message.Ask {
    /// How to answer if the key holds a log.
    struct OfLog: BitwiseCopyable {
        var from: LogStart
        var dialect = LogDialect.events
        /// The stream has a place in this log, so it hears of it even if the log is absent.
        var isExpected = false
        /// The answer that reaches the log's end adds `following`.
        var announces = false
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
