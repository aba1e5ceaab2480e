public import Accounts
import Buffers
package import HTTPAPI
import Keyspace
package import Pools
import Safety
import ShardRuntime
import Storage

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

    private struct Flags: OptionSet, BitwiseCopyable {
        let rawValue: UInt16

        static let ended = Flags(rawValue: 1 << 0)
        /// Events were left out, and `lagged` is still to be sent.
        static let lagging = Flags(rawValue: 1 << 1)
        static let headWaits = Flags(rawValue: 1 << 2)
        static let needsToken = Flags(rawValue: 1 << 3)
        static let skipsInitial = Flags(rawValue: 1 << 4)
        static let crossOrigin = Flags(rawValue: 1 << 5)
        static let isCurrent = Flags(rawValue: 1 << 6)
        static let hasForm = Flags(rawValue: 1 << 7)
        static let hasPresence = Flags(rawValue: 1 << 8)
        /// The client was asked to renew its token.
        static let isExpiring = Flags(rawValue: 1 << 9)
        static let followsLogs = Flags(rawValue: 1 << 10)
        static let mayGrow = Flags(rawValue: 1 << 11)
        static let sharesHeartbeat = Flags(rawValue: 1 << 12)
        static let beginsAtHead = Flags(rawValue: 1 << 13)
    }

    static let spansShards = UInt16.max
    /// A stream that keeps lagging is recorded once in this time.
    private static let lagPeriodS: UInt32 = 10

    // The order of the fields leaves no gaps: a subscriber takes 120 bytes.

    var output = OutputQueue()
    /// Catch-up requests in flight.
    private(set) var requestsInFlight: UInt8 = 0
    private(set) var format: Format
    /// With `crossOrigin`: see `ReplyFormat.origin`.
    private var origin: UInt8 = 0
    private var flags: Flags = []
    /// The one shard that all of its topics are on, or `spansShards`.
    let shard: UInt16
    /// How many topics it has.
    public private(set) var subscriptionCount: UInt16 = 0
    /// Subscriptions that are not live: they wait for a page, or still have to send a request.
    private(set) var catchUpCount: UInt16 = 0
    package let connection: UInt32
    let serial: UInt32
    private(set) var firstSubscription = SubscriptionID.null
    /// Of the events that wait for its topics, the stream has had those up to this one.
    private(set) var lastDelivered: EventOrder
    /// How many changes the client has missed since the last `lagged`.
    private(set) var skipped: UInt32 = 0
    /// The lower half of the time of the next heartbeat.
    private var heartbeatMs: UInt32 = 0
    private(set) var credential = Credential()
    /// Whose share of the subscriptions is charged.
    let tenant: Tenant
    /// The last change that the stream has received, if all its topics are on one shard. Otherwise
    /// its row in `StreamPositions`.
    private(set) var seq: UInt64 = 0
    private(set) var logs: FollowedLogs? = nil

    // What an operator sees of the stream.

    /// The client's network, also behind a proxy: see `IPAddress.network`.
    private let network: UInt64
    /// Since 1970; 0 before the first event.
    private var lastEventMs: Int64 = 0
    /// On the monotonic clock.
    private let openedS: UInt32
    /// When the activity last recorded a lag, since 1970.
    private var laggedS: UInt32 = 0

    package init(
        connection: UInt32, serial: UInt32, format: Format, shard: UInt16, tenant: Tenant,
        options: Streams.SubscriberOptions, mayGrow: Bool, after order: EventOrder, nowMs: UInt64
    ) {
        self.connection = connection
        self.serial = serial
        self.format = format
        self.shard = shard
        self.tenant = tenant
        lastDelivered = order
        network = options.network
        openedS = UInt32(truncatingIfNeeded: nowMs / 1000)
        renewCredential(options.credential)
        if options.needsToken { flags.insert(.needsToken) }
        if options.needsOwnerCheck { flags.insert(.headWaits) }
        if options.skipsInitial { flags.insert(.skipsInitial) }
        if options.dialect == .formatted || options.isTranslated || !options.form.isDefault {
            flags.insert(.hasForm)
        }
        // A poll sends nothing, so it can't ask for a new token.
        if options.dialect == .poll { flags.insert(.isExpiring) }
        if mayGrow { flags.insert(.mayGrow) }
    }

    /// No more events are sent. The connection ends once all output is sent.
    var hasEnded: Bool { flags.contains(.ended) }
    /// The reply's head waits until it is known whether the client may read the key.
    var headWaits: Bool { flags.contains(.headWaits) }
    /// The reply's head has waited for the shards of the stream's keys. So all later changes of
    /// those keys reach this shard, and one without a position in `logs` held no log then.
    var beginsAtHead: Bool { flags.contains(.beginsAtHead) }
    /// One of the stream's tables is not public, so the stream ends when its token expires.
    var needsToken: Bool { flags.contains(.needsToken) }
    /// Its client asked for no initial records.
    var skipsInitial: Bool { flags.contains(.skipsInitial) }
    /// The stream has received all records that existed when it subscribed. Events from now on
    /// carry an id.
    var isCurrent: Bool { flags.contains(.isCurrent) }
    /// It has an entry in `StreamForms`, an `EntryFormat`, or as a WebSocket a `StreamTranslator`.
    var hasForm: Bool { flags.contains(.hasForm) }
    var isTranslated: Bool { format == .webSocket && hasForm }
    /// It has held a key at some time.
    var hasPresence: Bool { flags.contains(.hasPresence) }
    /// Reading it costs less than reading `logs`.
    var followsLogs: Bool { flags.contains(.followsLogs) }
    /// The client adds and removes topics, so it keeps the offsets of its logs itself.
    var mayGrow: Bool { flags.contains(.mayGrow) }
    /// The stream's HTTP/2 connection keeps the time of its heartbeats.
    var sharesHeartbeat: Bool { flags.contains(.sharesHeartbeat) }
    var spansShards: Bool { shard == Self.spansShards }

    /// Whether the stream is up to date, has no form, and has all its topics on one shard.
    var isPlain: Bool { flags.intersection([.isCurrent, .hasForm]) == .isCurrent && !spansShards }

    /// Whether the stream sends an event with the id that the event's frame has.
    var sharesIDs: Bool { isPlain && !followsLogs }

    /// Whether the stream can miss messages. The entries of a log are stored, so its reader can't.
    var receivesMessages: Bool {
        Int(subscriptionCount) > logs?.namedCount ?? 0 && logs?.dialect ?? .events == .events
            && flags.isDisjoint(with: [.ended, .headWaits])
    }

    var summary: StreamSummary {
        StreamSummary(
            credential: credential, network: network, subscriptionCount: Int(subscriptionCount),
            heldBytes: Int(output.heldBytes), openedS: UInt64(openedS), lastEventMs: lastEventMs,
            hasEnded: hasEnded)
    }

    // MARK: The head and the end

    /// The format of a reply whose head has waited.
    package var replyFormat: ReplyFormat {
        var replyFormat: ReplyFormat =
            flags.contains(.crossOrigin) ? ReplyFormat(origin: origin) : []
        if format == .bare { replyFormat.insert(.version10) }
        return replyFormat
    }

    /// Keeps what a head that waits must know of its request.
    package mutating func rememberOrigin(in format: ReplyFormat) {
        guard format.contains(.crossOrigin) else { return }
        flags.insert(.crossOrigin)
        origin = format.origin
    }

    /// Lets the output flow. The caller writes the head in the returned format.
    mutating func releaseHead() -> ReplyFormat {
        flags.remove(.headWaits)
        flags.insert(.beginsAtHead)
        return replyFormat
    }

    /// Further bytes are sent as they are. False: the reply has no chunks.
    mutating func endChunks() -> Bool {
        guard format == .chunked else { return false }
        format = .bare
        return true
    }

    mutating func end() { flags.insert(.ended) }

    // MARK: Subscriptions, as `StreamTable` counts them

    mutating func didSubscribe(_ subscription: SubscriptionID) {
        if subscriptionCount == 0 { firstSubscription = subscription }
        subscriptionCount += 1
        beginCatchUp()
    }

    mutating func didUnsubscribe(
        _ subscription: SubscriptionID, next: SubscriptionID, wasLive: Bool
    ) {
        invariant(subscriptionCount > 0, "a subscription is not counted")
        if firstSubscription == subscription { firstSubscription = next }
        subscriptionCount -= 1
        guard !wasLive else { return }
        endCatchUp()
        if catchUpCount == 0 { becomeCurrent() }
    }

    mutating func beginCatchUp() {
        catchUpCount += 1
        flags.remove(.isCurrent)
    }

    mutating func endCatchUp() { catchUpCount -= 1 }

    mutating func becomeCurrent() { flags.insert(.isCurrent) }

    mutating func beginRequest() { requestsInFlight += 1 }

    /// Their pages have come, or will be ignored.
    mutating func endRequests(_ count: UInt8) { requestsInFlight -= min(count, requestsInFlight) }

    /// All subscriptions begin again with the present state.
    mutating func restart() {
        logs?.removeUnnamedPositions()
        catchUpCount = subscriptionCount
        requestsInFlight = 0
        flags.subtract([.lagging, .isCurrent, .beginsAtHead])
    }

    /// The logs that the stream follows. The first call makes them.
    @discardableResult
    mutating func ensureLogs(
        in store: borrowing Store, options: @autoclosure () -> Streams.SubscriberOptions = .init()
    ) -> FollowedLogs {
        if let logs { return logs }
        let held = HeldBytes(countedIn: store.replyMemory.client, for: tenant)
        let made = FollowedLogs(options(), heldBy: held)
        logs = made
        flags.insert(.followsLogs)
        return made
    }

    /// A key is held in a user's name, so the stream ends with that user's token.
    mutating func beginPresence() { flags.formUnion([.hasPresence, .needsToken]) }

    // MARK: Events

    /// Call once, after the stream has got its slot.
    mutating func takeRow(in positions: inout StreamPositions) {
        if spansShards { seq = UInt64(positions.addRow()) }
    }

    /// Records that the stream has received a shard's changes up to `seq`. False: it had them already.
    @discardableResult @inline(__always)
    mutating func advance(to seq: UInt64, on shard: Int, in positions: inout StreamPositions)
        -> Bool
    {
        if spansShards { return positions.advance(row: Int(self.seq), to: seq, on: shard) }
        guard seq > self.seq else { return false }
        self.seq = seq
        return true
    }

    /// No round gives the stream the events up to `last` again.
    mutating func takeEvents(through last: EventOrder) { lastDelivered = last }

    mutating func didGetEvent(atMs wallMs: Int64) { lastEventMs = wallMs }

    // MARK: Missed events

    /// Whether the client has yet to get `lagged`.
    package var isLagging: Bool { flags.contains(.lagging) || skipped > 0 }

    /// Counts changes that the next `lagged` reports.
    package mutating func skip(_ count: UInt32) { skipped &+= count }

    /// The same for changes that the client will notice.
    package mutating func miss(_ count: UInt32) {
        skipped += min(count, .max - skipped)
        flags.insert(.lagging)
    }

    /// Returns the number for `lagged`, and counts from 0 again.
    package mutating func endLag() -> UInt32 {
        flags.remove(.lagging)
        return exchange(&skipped, with: 0)
    }

    /// True: the caller records this lag for the operator.
    package mutating func claimLagRecord(atMs wallMs: Int64) -> Bool {
        let nowS = UInt32(truncatingIfNeeded: wallMs / 1000)
        guard nowS &- laggedS >= Self.lagPeriodS else { return false }
        laggedS = nowS
        return true
    }

    // MARK: Heartbeats

    /// A heartbeat tells the client that the present state is complete. The client then deletes
    /// every record that it has not received.
    var mayGetHeartbeat: Bool { output.heldBytes == 0 && catchUpCount == 0 }

    package mutating func scheduleHeartbeat(atMs dueMs: UInt64, isShared: Bool = false) {
        heartbeatMs = UInt32(truncatingIfNeeded: dueMs)
        if isShared { flags.insert(.sharesHeartbeat) }
    }

    /// When the next heartbeat is due, but not before now; `.max` with `sharesHeartbeat`.
    package func heartbeatDueMs(nowMs: UInt64) -> UInt64 {
        if sharesHeartbeat { return .max }
        return nowMs
            + UInt64(max(0, Int32(bitPattern: heartbeatMs &- UInt32(truncatingIfNeeded: nowMs))))
    }

    // MARK: The token

    private var endsAtMs: Int64 { credential.endsAtMs }

    /// When the client must be asked for a new token, or when the token expires. nil: the stream is
    /// public, or its token lasts for ever.
    public var tokenDeadlineMs: Int64? {
        guard needsToken, endsAtMs < Int64.max else { return nil }
        return endsAtMs - (flags.contains(.isExpiring) ? 0 : Credential.noticeMs)
    }

    package func hasTokenExpired(atMs wallMs: Int64) -> Bool { needsToken && endsAtMs <= wallMs }

    package mutating func requireToken() { flags.insert(.needsToken) }

    package mutating func didAskForToken() { flags.insert(.isExpiring) }

    /// From now on the stream gets only events that this credential may read.
    public mutating func renewCredential(_ credential: Credential) {
        self.credential = credential
        flags.remove(.isExpiring)
    }

    /// False: its credential was revoked.
    mutating func recheckCredential(in store: inout Store) -> Bool {
        guard let caller = store.recheck(credential.caller(atMs: .min)) else { return false }
        credential = Credential(caller: caller, endsAtMs: endsAtMs)
        return true
    }
}
