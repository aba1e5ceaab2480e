import Accounts
import Cluster
import HTTPServer
import Identity
import Keyspace
import Live
import Monitoring
import Pools
import Pusher
import Safety
import ShardRuntime
import Wire

/// A connection's life as a WebSocket: opened by a request, kept alive by pings, ended by a Close
/// from either side. It takes a few hundred bytes, and the message that is arriving in several
/// parts, if there is one.
final class WebSocketSession: StreamHandler {
    enum Purpose: UInt8 {
        /// `/ws`: operations, many of which may be in flight at once.
        case operations
        /// A subscribe URL: events only. Messages from the client are ignored.
        case events
        /// `/app/KEY`: Pusher's protocol.
        case pusher
        /// For tests only: sends every message back.
        case echo
    }

    /// The most operations of one connection in flight on other shards; the next one waits.
    private static let pendingMax: UInt32 = 256
    /// The first allocation for a fragmented message. Each later one doubles it.
    private static let messageBytesFirst = 4096
    /// A client has this long to answer our Close.
    private static let closeMs: UInt64 = 2_000

    /// It is valid until `isClosed`.
    let connection: Connection
    /// The address that `--rate` counts for requests without valid credentials.
    let address: IPAddress
    /// The credential from the opening request, or the latest token that the client has sent.
    var credential: Credential
    /// Operations whose replies are pending.
    var pendingCount: UInt32 = 0
    /// The tables in which some of them may be ordered writes.
    var orderedTables: Set<TableNumber> = []
    /// Who has signed in while some were pending.
    var nextTenant: Tenant?
    /// It refers back to the session, so `didClose` clears it.
    var pusher: PusherConnection?

    private let purpose: Purpose
    private var isClosed = false
    /// `message` is whole, and waits for the pending operations. So does all later input.
    private var isMessagePostponed = false
    private var reader = WebSocketReader()
    private var ending = WebSocketCloseState()
    /// When the next ping is due, or when the client's time to answer a Close ends.
    private var heartbeatDueMs: UInt64
    /// Since when a frame or message has been incomplete; 0 when none is.
    private var incompleteSinceMs: UInt64 = 0
    /// How many bytes have arrived since then.
    private var incompleteBytes = 0
    /// The parts of a message that have arrived.
    private var message: [UInt8] = []
    /// How much of the body budget `message` has taken, and from whom.
    private var messageCapacity = 0
    private var messageTenant = Tenant.backend

    init(
        _ connection: Connection, for purpose: Purpose, as credential: Credential,
        at address: IPAddress, on shard: borrowing Shard
    ) {
        self.connection = connection
        self.purpose = purpose
        self.credential = credential
        self.address = address
        // After a restart all pages reconnect at once, so their pings are spread over time.
        let half = shard.settings.heartbeatMs / 2
        heartbeatDueMs =
            shard.turn.nowMs + half + UInt64(connection.number &* 2_654_435_761) % max(half, 1)
    }

    var isEnding: Bool { ending.stage != .open }

    /// Whether the client may still be sent anything.
    var isActive: Bool { !isClosed && connection.isOpen && !isEnding }

    func describeClient(of connection: Connection) -> ClientDescription {
        let pusherUser = pusher?.userID.map { "pusher:" + String(decoding: $0, as: UTF8.self) }
        return ClientDescription(
            protocolName: purpose == .pusher ? "pusher" : "websocket", address: address,
            userName: pusherUser)
    }

    func usage(of pool: PoolName, heldBy connection: Connection) -> Int {
        pool == .requestBodies ? messageCapacity : 0
    }

    func loginWasRevoked(on shard: inout Shard) { credential = Credential() }

    // MARK: Frames

    func consumeInput(_ bytes: RawSpan, from connection: Connection, on shard: inout Shard) -> Int {
        let count = bytes.count
        if pendingCount >= Self.pendingMax || isMessagePostponed
            || Listings.isListingKeys(for: connection, on: shard)
        {
            return 0
        }
        if purpose == .pusher, pusher?.hasUnreadReplies(on: &shard) == true { return 0 }
        // The buffer belongs to the driver or to the connection, and nobody reads these bytes
        // again. So they may be changed in place.
        let all = unsafe UnsafeMutableRawBufferPointer(mutating: bytes.unsafeBuffer)
        let bytesMax =
            purpose == .pusher
            ? PusherLimits.messageBytes : Int(clamping: shard.settings.limits.bodyBytesMax)
        let step = unsafe reader.read(all, messageBytesMax: bytesMax)
        guard step != .needMore else {
            recordIncompleteBytes(count, atMs: shard.turn.nowMs)
            return 0
        }
        shard.countRequest(of: connection)
        ending.recordActivity()
        if !reader.isInMessage { incompleteSinceMs = 0 }
        heartbeatDueMs = shard.turn.nowMs + shard.settings.heartbeatMs
        let unmasked = unsafe RawSpan(unsafeBuffer: UnsafeRawBufferPointer(all))
        switch step {
        case .needMore: return 0
        case .part(let part):
            handleMessagePart(part, of: unmasked, on: &shard)
            return part.consumed
        case .ping(let payload, let consumed):
            if !isEnding {
                let echo = unmasked.slice(payload)
                shard.writeOutput(to: connection) {
                    WebSocketFrame.writeControl(.pong, payload: echo, into: &$0)
                }
            }
            return consumed
        case .pong(_, let consumed): return consumed
        case .close(let code, _, _):
            if case .echo(let code) = ending.handleClose(code) { sendClose(code, "", on: &shard) }
            connection.closeAfterReply()
            return count
        case .violation(let violation):
            failConnection(violation.code, violation.message, on: &shard)
            return count
        }
    }

    /// Handles a part of a message. A message in one part is used where it is; several parts are
    /// collected first.
    private func handleMessagePart(_ part: WebSocketPart, of bytes: RawSpan, on shard: inout Shard)
    {
        let payload = bytes.slice(part.payload)
        if isEnding || purpose == .events {
            if !part.isLast { recordIncompleteBytes(payload.count, atMs: shard.turn.nowMs) }
            return
        }
        if part.isFirst, part.isLast, !wouldOvertakeOrderedWrite(payload, on: &shard) {
            return handleMessage(payload, isText: part.isText, on: &shard)
        }
        guard appendToMessage(payload, on: &shard) else { return }
        guard part.isLast else {
            return recordIncompleteBytes(payload.count, atMs: shard.turn.nowMs)
        }
        let whole = message
        isMessagePostponed = part.isText && wouldOvertakeOrderedWrite(whole.bytes, on: &shard)
        guard !isMessagePostponed else { return }
        handleMessage(whole.bytes, isText: part.isText, on: &shard)
        releaseMessageBuffer(on: &shard)
    }

    /// Call when no operation is pending any more.
    func resumePostponedMessage(on shard: inout Shard) {
        orderedTables = []
        guard isMessagePostponed else { return }
        shard.runLater(onShard: shard.shardIndex) { [self] shard in
            guard isActive, isMessagePostponed else { return }
            isMessagePostponed = false
            let whole = message
            handleOperationMessage(whole.bytes, on: &shard)
            releaseMessageBuffer(on: &shard)
            if isActive { shard.makeRunnable(connection) }
        }
    }

    private func handleMessage(_ message: RawSpan, isText: Bool, on shard: inout Shard) {
        switch purpose {
        case .events: break
        case .pusher: pusher?.receive(message, on: &shard)
        case .echo: sendFrame(message, as: isText ? .text : .bytes, on: &shard)
        case .operations where isText: handleOperationMessage(message, on: &shard)
        case .operations:
            failConnection(
                .unsupportedData, "Operations must be text frames, not binary", on: &shard)
        }
    }

    func sendFrame(_ payload: RawSpan, as kind: WebSocketFrame.Kind, on shard: inout Shard) {
        shard.writeOutput(to: connection) {
            WebSocketFrame.writeHead(kind, payloadCount: payload.count, into: &$0)
        }
        if !shard.appendOutput(connection, payload) { shard.close(connection) }
    }

    /// Records since when a frame or message has been incomplete, and how many bytes have arrived
    /// since.
    private func recordIncompleteBytes(_ count: Int, atMs nowMs: UInt64) {
        if incompleteSinceMs == 0 {
            incompleteSinceMs = nowMs
            incompleteBytes = 0
        }
        incompleteBytes += count
    }

    /// Adds a part to the message. Memory grows with the bytes that have arrived, under the body
    /// budget. False: the budget is used up, and the error has been sent.
    private func appendToMessage(_ payload: RawSpan, on shard: inout Shard) -> Bool {
        if payload.count == 0 { return true }
        let needed = message.count + payload.count
        if needed > messageCapacity {
            let capacity = max(needed, 2 * messageCapacity, Self.messageBytesFirst)
            if messageCapacity == 0 { messageTenant = shard.tenant(of: connection) }
            guard shard.reserveBodyMemory(capacity - messageCapacity, for: messageTenant) else {
                failConnection(
                    .tryAgainLater, "Too much data is arriving at the same time", on: &shard)
                return false
            }
            message.reserveCapacity(capacity)
            messageCapacity = capacity
        }
        message.append(bytes: payload)
        return true
    }

    private func releaseMessageBuffer(on shard: inout Shard) {
        shard.releaseBodyMemory(messageCapacity, of: messageTenant)
        message = []
        messageCapacity = 0
    }

    // MARK: Time

    func updateDeadline(of connection: Connection, on shard: inout Shard) {
        // While there is output, the deadline that `flushOutput` has set applies: how long the
        // client may take to read.
        guard !connection.hasOutput, !shard.hasUnsentEvents(connection) else { return }
        let nowMs = shard.turn.nowMs
        var dueMs = heartbeatDueMs
        if let endsAtMs = connection.subscriber.flatMap({ shard[.subscribers][$0].tokenDeadlineMs })
        {
            dueMs = min(dueMs, nowMs &+ UInt64(max(0, endsAtMs - shard.turn.wallMs)))
        }
        if incompleteSinceMs > 0 {
            dueMs = min(dueMs, incompleteSinceMs + shard.settings.bodyTimeoutMs)
        }
        shard.setDeadline(connection, .heartbeat, after: dueMs > nowMs ? dueMs - nowMs : 0)
    }

    func handleTimeout(of connection: Connection, on shard: inout Shard) {
        // The client has had its time to answer our Close.
        guard !isEnding else { return shard.close(connection) }
        if StreamTokens.endIfTokenHasExpired(connection, on: &shard) { return }
        let nowMs = shard.turn.nowMs
        if incompleteSinceMs > 0, nowMs >= incompleteSinceMs + shard.settings.bodyTimeoutMs {
            // As with an HTTP body, a minimum number of bytes must arrive in each period.
            guard incompleteBytes >= shard.settings.bodyBytesDue else {
                failConnection(.policyViolation, "The message took too long to arrive", on: &shard)
                return shard.updateState(of: connection)
            }
            incompleteSinceMs = nowMs
            incompleteBytes = 0
        }
        if nowMs >= heartbeatDueMs {
            guard ending.tryStartPing() else {
                shard.recordForcedClose(of: connection, because: "The client did not answer pings")
                return shard.abortConnection(connection)
            }
            shard.writeOutput(to: connection) {
                WebSocketFrame.writeControl(.ping, payload: RawSpan(), into: &$0)
            }
            heartbeatDueMs = nowMs + shard.settings.heartbeatMs
        }
        shard.updateState(of: connection)
    }

    // MARK: Ending

    /// Sends Close and waits for the client's.
    func beginClose(_ code: WebSocketCode, _ reason: StaticString, on shard: inout Shard) {
        guard ending.startClosing() else { return }
        sendClose(code, reason, on: &shard)
        let waitMs = shard.acceptsNoMoreRequests ? ShardSettings.hurriedLingerMs : Self.closeMs
        heartbeatDueMs = shard.turn.nowMs + waitMs
        shard.updateState(of: connection)
    }

    func endStream(because reason: StaticString, mayRetry: Bool, on shard: inout Shard) {
        beginClose(mayRetry ? .tryAgainLater : .policyViolation, reason, on: &shard)
    }

    /// The node shuts down or is not ready to serve, so this connection ends.
    func drain(_ connection: Connection, on shard: inout Shard) {
        if let stream = connection.subscriber, !isEnding {
            Streams.sendControlEvent(to: stream, named: "bye", on: &shard)
        }
        beginClose(.goingAway, shard.notReadyReason?.message ?? "The node is draining", on: &shard)
    }

    /// Sends Close and ignores all further input. Used when the next frame boundary is unknown, or
    /// when there is no memory for the input.
    private func failConnection(
        _ code: WebSocketCode, _ reason: StaticString, on shard: inout Shard
    ) {
        shard.recordForcedClose(of: connection, because: "\(reason)")
        if ending.startClosing() { sendClose(code, reason, on: &shard) }
        connection.closeAfterReply()
    }

    /// Sends Close behind all events that are on their way.
    private func sendClose(_ code: WebSocketCode?, _ reason: StaticString, on shard: inout Shard) {
        let code = purpose == .pusher ? code?.forPusher : code
        if let stream = connection.subscriber {
            return Streams.sendFinalBytes(
                to: stream, capacity: WebSocketFrame.controlFrameBytesMax, on: &shard
            ) {
                WebSocketFrame.writeClose(code, reason: reason, into: &$0)
            }
        }
        shard.writeOutput(to: connection) {
            WebSocketFrame.writeClose(code, reason: reason, into: &$0)
        }
    }

    func didClose(_ connection: Connection, on shard: inout Shard) {
        isClosed = true
        pusher = nil
        SocketMetrics.open.add(-1, onShard: shard.shardIndex)
        releaseMessageBuffer(on: &shard)
    }
}
