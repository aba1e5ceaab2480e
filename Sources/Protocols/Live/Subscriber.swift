import Accounts
import Buffers
import Cluster
package import HTTPAPI
import Keyspace
import Pools
import Safety
import ShardRuntime
import Wire

/// A connection that subscribes: its topics, the last change it has received, and what is still to
/// be sent to it. An idle stream holds nothing else.
public struct Subscriber {
    /// How the events of a stream are framed.
    public enum Format: UInt8, Sendable, BitwiseCopyable {
        /// Server-Sent Events in the chunks of an HTTP/1.1 reply.
        case chunked
        /// The same without chunks, until the connection ends, for HTTP/1.0.
        case bare
        /// A WebSocket message for each event, beginning with its id.
        case webSocket
    }

    package struct Flags: OptionSet, BitwiseCopyable {
        package let rawValue: UInt16

        package init(rawValue: UInt16) { self.rawValue = rawValue }

        /// The send in flight covers the first queued part (`Piece`).
        static let sendingPiece = Flags(rawValue: 1 << 0)
        /// No more events are sent. The connection ends once all output is sent.
        static let ended = Flags(rawValue: 1 << 1)
        /// Events were left out, and `lagged` is still to be sent.
        static let lagging = Flags(rawValue: 1 << 2)
        /// The reply's head waits until it is known whether the client may read the key.
        static let headWaits = Flags(rawValue: 1 << 3)
        /// One of the stream's tables is not public, so the stream ends when its token expires.
        static let needsToken = Flags(rawValue: 1 << 4)
        /// Its client asked for no initial records.
        static let skipsInitial = Flags(rawValue: 1 << 5)
        package static let crossOrigin = Flags(rawValue: 1 << 6)
        /// It has an entry in `LiveState.forms`, or as a WebSocket a `StreamTranslator`.
        static let hasForm = Flags(rawValue: 1 << 14)
        /// It has had an entry in `LiveState.presences`.
        static let hasPresence = Flags(rawValue: 1 << 15)
        /// The last message has no end yet, because its id may still follow.
        static let isUnterminated = Flags(rawValue: 1 << 9)
        /// The first queued part is partly sent, so its rest must follow directly.
        static let midPiece = Flags(rawValue: 1 << 8)
        /// The client was asked to renew its token.
        static let isExpiring = Flags(rawValue: 1 << 10)
        /// The stream has received all records that existed when it subscribed. Events from now on
        /// carry an id.
        static let isCurrent = Flags(rawValue: 1 << 7)
        /// The stream has `FollowedLogs`.
        static let followsLogs = Flags(rawValue: 1 << 11)
        /// The client adds and removes topics, so it keeps the offsets of its logs itself.
        static let mayGrow = Flags(rawValue: 1 << 12)
        /// The stream's HTTP/2 connection keeps the time of its heartbeats.
        static let sharesHeartbeat = Flags(rawValue: 1 << 13)
    }

    static let spansShards = UInt16.max

    // The order of the fields leaves no gaps: a subscriber takes 120 bytes.

    package let connection: UInt32
    let serial: UInt32
    var format: Format
    /// With `crossOrigin`: see `ReplyFormat.origin`.
    package var origin: UInt8 = 0
    package var flags: Flags
    /// The one shard that all of its topics are on, or `spansShards`.
    let shard: UInt16
    var subscriptionCount: UInt16 = 0
    /// Subscriptions that are not live: they wait for a page, or still have to send a request.
    var catchUpCount: UInt16 = 0
    /// Catch-up requests in flight.
    var requestsInFlight: UInt16 = 0
    var firstSubscription = SubscriptionID.null
    var firstPiece = PieceID.null
    /// Of the events that wait for its topics, the stream has had those up to this one.
    var lastDelivered = EventOrder()
    /// Bytes that are queued for sending.
    var heldBytes: UInt32 = 0
    var skipped: UInt32 = 0
    /// The lower half of the time of the next heartbeat.
    private var heartbeatMs: UInt32 = 0
    /// The parts of `credential`, which as a whole would leave gaps.
    private var caller = Caller.nobody
    private var endsAtMs = Int64.max
    private var login: UInt64 = 0
    /// Whose share of the subscriptions is charged.
    let tenant: Tenant
    /// The last change that the stream has received, if all its topics are on one shard. Otherwise
    /// where its numbers begin in `Subscribers.positions`.
    var seq: UInt64 = 0
    var logs: FollowedLogs? = nil

    // What an operator sees of the stream.

    /// The client's network, also behind a proxy: see `IPAddress.network`.
    var network: UInt64 = 0
    /// Since 1970; 0 before the first event.
    var lastEventMs: Int64 = 0
    /// On the monotonic clock.
    var openedS: UInt32 = 0
    /// When the activity last recorded a lag, since 1970.
    var laggedS: UInt32 = 0

    init(
        connection: UInt32, serial: UInt32, format: Format, flags: Flags, shard: UInt16,
        credential: Credential, tenant: Tenant
    ) {
        self.connection = connection
        self.serial = serial
        self.format = format
        self.flags = flags
        self.shard = shard
        self.tenant = tenant
        self.credential = credential
    }

    var mayGrow: Bool { flags.contains(.mayGrow) }

    mutating func scheduleHeartbeat(atMs dueMs: UInt64) {
        heartbeatMs = UInt32(truncatingIfNeeded: dueMs)
    }

    /// When the next heartbeat is due, but not before now; `.max` with `sharesHeartbeat`.
    func heartbeatDueMs(nowMs: UInt64) -> UInt64 {
        if flags.contains(.sharesHeartbeat) { return .max }
        return nowMs
            + UInt64(max(0, Int32(bitPattern: heartbeatMs &- UInt32(truncatingIfNeeded: nowMs))))
    }

    var credential: Credential {
        get { Credential(caller: caller, endsAtMs: endsAtMs, login: login) }
        set {
            caller = newValue.caller(atMs: .min)
            endsAtMs = newValue.endsAtMs
            login = newValue.login
        }
    }

    var spansShards: Bool { shard == Self.spansShards }

    /// Whether the stream is up to date, has no form, and has all its topics on one shard.
    var isPlain: Bool {
        flags.intersection([.isCurrent, .hasForm]) == .isCurrent && !spansShards
    }

    /// Whether the stream sends an event with the id that the event's frame has.
    var sharesIDs: Bool { isPlain && !flags.contains(.followsLogs) }
}

extension Subscriber {
    /// The format of a reply whose head has waited.
    package var replyFormat: ReplyFormat {
        var replyFormat: ReplyFormat =
            flags.contains(.crossOrigin) ? ReplyFormat(origin: origin) : []
        if format == .bare { replyFormat.insert(.version10) }
        return replyFormat
    }
}

extension TopicIndex.Subscription {
    var stream: SubscriberID { SubscriberID(rawValue: streamNumber) }

    var state: SubscriptionState {
        get { SubscriptionState(rawValue: stateBits) }
        set { stateBits = newValue.rawValue }
    }
}

/// Whether a subscription is live, and what it requests.
struct SubscriptionState {
    /// The data that the subscription requests from the topic's shards.
    enum Missing: UInt8 {
        /// The present records, marked as initial.
        case records
        /// No initial record, only changes from now on.
        case fromNow
        /// The changes since a position.
        case replay
        /// The newest state of keys whose events were left out.
        case stale
    }

    static let live = SubscriptionState(rawValue: 0)

    var rawValue: UInt32

    init(rawValue: UInt32) { self.rawValue = rawValue }

    /// Not live yet, and nothing was requested.
    init(waitingFor missing: Missing) { rawValue = 1 | UInt32(missing.rawValue) << 4 }

    var isLive: Bool { rawValue & 3 == 0 }
    var isWaiting: Bool { rawValue & 3 == 1 }
    var isRequested: Bool { rawValue & 3 == 2 }
    /// The client may read the key. Its record is requested once this is known for all keys of the
    /// stream.
    var isChecked: Bool { rawValue & 3 == 3 }
    var missing: Missing { Missing(rawValue: UInt8(rawValue >> 4 & 3)) ?? .records }
    /// The serial of the pending request. It distinguishes the expected page from earlier ones.
    var serial: UInt32 { rawValue >> 8 }

    func requested(serial: UInt32) -> SubscriptionState {
        SubscriptionState(rawValue: 2 | rawValue & 0x30 | serial << 8)
    }

    var waiting: SubscriptionState { SubscriptionState(rawValue: 1 | rawValue & 0x30) }
    var checked: SubscriptionState { SubscriptionState(rawValue: 3 | rawValue & 0x30) }
}

/// The progress of a subscription that becomes live in several steps: the records of a table or
/// prefix are listed, missed changes are replayed, or the state of stale keys is sent.
final class CatchUp {
    enum PartState { case waiting, requested, live }

    struct Part {
        var state = PartState.waiting
        /// Records up to this key were listed. Later changes to them are delivered at once.
        var after: [UInt8] = []
        /// In a spread table, `after` holds only for some groups.
        var listPosition: ListPosition? = nil
        /// Changes up to this one were replayed.
        var seq: UInt64 = 0
        var serial: UInt32 = 0
    }

    var missing: SubscriptionState.Missing
    var parts: [Part]
    /// Keys whose events were left out, each with the number of the request for its state; 0 if it
    /// was not requested yet.
    var stale: [[UInt8]: UInt32] = [:]
    /// The client memory of the stale keys.
    var held: HeldBytes?

    /// The memory of a stale key besides its bytes.
    static let staleKeyBytes = 96
    /// Beyond either limit, or the client's share, the client gets the whole present state instead.
    static let staleKeysMax = 1024
    static let staleBytesMax = 64 * 1024 + staleKeysMax * staleKeyBytes

    init(_ missing: SubscriptionState.Missing, shards: Int) {
        self.missing = missing
        parts = Array(repeating: Part(), count: shards)
    }

    /// Catch-up requests in flight.
    var requestsInFlight: UInt16 {
        if missing == .stale { return UInt16(stale.values.count { $0 != 0 }) }
        return UInt16(parts.count { $0.state == .requested })
    }
}

typealias PieceID = SlotID<Piece>

/// A part of a frame that a stream has to send.
struct Piece {
    let frame: Frame
    var start: UInt32
    let end: UInt32
    var next = PieceID.null
    /// In a stream's first piece: its last one.
    var last = PieceID.null
    /// The next piece belongs to the same message, so nothing may be sent between the two.
    let joinsNext: Bool

    init(_ frame: Frame, _ range: Range<Int>, joinsNext: Bool) {
        invariant(range.upperBound <= frame.count, "a piece lies outside its frame")
        self.frame = frame
        start = UInt32(range.lowerBound)
        end = UInt32(range.upperBound)
        self.joinsNext = joinsNext
    }

    var range: Range<Int> { Int(start)..<Int(end) }

    /// Where the unsent bytes begin.
    var address: UnsafePointer<UInt8> { unsafe frame.address(at: Int(start)) }

    func write(into writer: inout ByteWriter) {
        let source = frame
        writer.write(source.bytes.extracting(range))
    }

    consuming func recycleFrame() { Frame.recycle((consume self).frame) }
}
