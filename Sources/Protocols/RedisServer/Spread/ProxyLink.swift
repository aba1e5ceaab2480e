import Buffers
import Cluster
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The client's end of the flow to one proxied session. It matches the replies with the requests.
final class ProxyLink {
    /// What a reply means for the oldest request.
    enum Match {
        /// There is none: the reply is an error, and the proxied session is about to close.
        case unexpected
        case incomplete
        case bounced(ForwardedRequest)
        case answered(ForwardedRequest, [UInt8])
    }

    private struct Sent {
        let request: ForwardedRequest
        /// How many replies are still to come.
        var left: Int
        var reply: [UInt8] = []
        var isBounced = false
    }

    /// A script may run for 30 s, and a WAIT may take a minute.
    private static let replyTimeoutS = 90

    let node: Origin
    let settings: ProxiedSessionSettings
    /// Stands for the stamps of the keys that the proxied session watches. No record has such a
    /// stamp.
    private(set) var watchMark: UInt64
    /// nil once the link is closed.
    private(set) var flow: Flow?
    /// The proxied session has taken writes that no WAIT has confirmed.
    private(set) var hasWritten = false
    private var sent: ArraySlice<Sent> = []
    private var replies = ReplySplitter()
    /// The client memory for a reply that has arrived in part.
    private var held: HeldBytes?
    /// Commands that go ahead of the next request.
    private var preface: [[UInt8]] = []

    init(on node: Origin, _ settings: ProxiedSessionSettings, serial: UInt64) {
        self.node = node
        self.settings = settings
        watchMark = .max - serial
        switch settings.tracking {
        case .off: break
        case .on: preface = [ProxyControl.encodeCommand("client", "tracking", "on")]
        case .withoutOwnWrites:
            preface = [ProxyControl.encodeCommand("client", "tracking", "on", "noloop")]
        }
    }

    var isIdle: Bool { sent.isEmpty }
    var isBlocked: Bool { sent.last?.request.blocks == true }

    func didOpen(_ flow: Flow?) { self.flow = flow }

    /// Returns the flow to close, and the requests that have no reply.
    func close() -> (flow: Flow?, unanswered: [ForwardedRequest]) {
        (flow.take(), exchange(&sent, with: []).map(\.request))
    }

    /// Makes an EXEC fail if it relies on an earlier WATCH in this proxied session.
    func forgetWatches(serial: UInt64) { watchMark = .max - serial }

    func confirmWrites() { hasWritten = false }

    func send(_ request: ForwardedRequest, on shard: inout Shard) {
        if request.catchesUp { preface.append(ProxyControl.catchUp) }
        sent.append(Sent(request: request, left: preface.count + request.commands.count))
        updateReplyTimeout()
        guard let flow else { return }
        let commands = preface
        for command in commands { shard.sendFlowMessage(command, on: flow) }
        preface = []
        shard.sendFlowMessage(request.commands.bytes, on: flow)
    }

    func receive(_ bytes: [UInt8]) { replies.feed(bytes) }

    func nextReply() -> [UInt8]? {
        guard flow != nil, let reply = replies.nextReply() else { return nil }
        held = nil
        return reply
    }

    /// Takes a reply that says whether a command has run.
    func match(_ reply: [UInt8], hasRun: Bool) -> Match {
        guard var oldest = sent.first else { return .unexpected }
        let request = oldest.request
        oldest.left -= 1
        let before = oldest.left - request.trailing
        if hasRun {
            request.handleResult(reply, repliesBefore: before)
        } else {
            oldest.isBounced = true
        }
        if before == 0 { oldest.reply = reply }
        guard oldest.left == 0 else {
            sent[sent.startIndex] = oldest
            return .incomplete
        }
        sent.removeFirst()
        if sent.isEmpty { sent = [] }
        updateReplyTimeout()
        guard oldest.isBounced else {
            if request.writes { hasWritten = true }
            return .answered(request, oldest.reply)
        }
        if !preface.contains(ProxyControl.resume) { preface.append(ProxyControl.resume) }
        return .bounced(request)
    }

    private func updateReplyTimeout() {
        flow?.replyTimeoutS = isIdle || isBlocked ? nil : Self.replyTimeoutS
    }

    /// A reply may name one long value a thousand times, so the replica's memory does not bound it.
    func chargePartialReply(to memory: inout ReplyMemory) {
        let count = replies.partialCount
        guard count > ReplyMemory.copiedBytesMax else { return }
        let grown = held ?? HeldBytes(countedIn: memory.client, for: Tenant(settings.caller))
        held = grown
        let writes = sent.first?.request.writes == true
        let isNeeded = writes && count <= ForwardedRequest.bytesMax
        if memory.tryGrow(grown, by: count - grown.count, isNeeded: isNeeded) { return }
        held = nil
        let dropped = "ERR The command has run, but this node has no memory for its reply"
        replies.dropPartialReply(
            replacingWith: writes ? RESPText.error(dropped) : RESPText.outOfClientMemory)
    }
}

/// A position among a connection's replies, for a reply that other nodes give.
struct ForwardedReply {
    private let ticket: UInt64
    /// The reply may have values that are no longer stored, so it is never dropped.
    private let isNeeded: Bool

    /// nil: the connection has closed.
    static func reserve(
        for connection: Connection, pauses: Bool, isNeeded: Bool = false, on shard: inout Shard
    ) -> ForwardedReply? {
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open, let slot = shard.reserveReplySlot(orDisconnect: connection)
        else { return nil }
        let ticket = CommandMail.reserveReplyTicket(
            for: connection, in: slot, pauses: pauses, on: &shard)
        return ForwardedReply(ticket: ticket, isNeeded: isNeeded)
    }

    func send(_ reply: [UInt8], on shard: inout Shard) {
        var text = reply
        var parts = [LongText.Part]()
        if reply.count > ReplyMemory.inlineBytesMax {
            // The client may be slow to read it.
            let tenant = shard.tenant(ofTicket: ticket) ?? .backend
            let isHeld = shard.replyMemory.tryAcquire(reply.count - 1, for: tenant)
            guard isHeld || isNeeded else {
                shard.replyMemory.signalMemoryPressure()
                return send(RESPText.outOfClientMemory, on: &shard)
            }
            let rest = SharedBytes(
                reply.count - 1, countedIn: shard.clientMemory, isCounted: isHeld
            ) {
                writer in
                unsafe reply.dropFirst().withUnsafeBytes { unsafe writer.write($0) }
            }
            text = [reply[0]]
            parts = [LongText.Part(at: 1, part: LongPart(rest))]
        }
        CommandMail.postReply(
            text.bytes, parts: parts, revealing: 0, to: shard.shardIndex, ticket: ticket, on: &shard
        )
    }
}

/// The replies to the parts of a command that several proxied sessions run.
final class ReplyCollector {
    private var replies: [[UInt8]]
    private var left: Int
    private let held: HeldBytes

    init(count: Int, for tenant: Tenant, countedIn memory: ClientMemory) {
        replies = Array(repeating: [], count: count)
        left = count
        held = HeldBytes(countedIn: memory, for: tenant)
    }

    /// Returns all replies after the last.
    func add(_ reply: [UInt8], at index: Int, in memory: borrowing ReplyMemory) -> [[UInt8]]? {
        let fits = reply.count <= TransactionReplies.headBytes || held.tryGrow(by: reply.count)
        if !fits { memory.signalMemoryPressure() }
        replies[index] = fits ? reply : RESPText.outOfClientMemory
        left -= 1
        return left == 0 ? replies : nil
    }

    static func firstError(in replies: [[UInt8]]) -> [UInt8]? {
        replies.first { RESPText.parseError($0)?.code == "UNCONFIRMED" }
            ?? replies.first { RESPText.kind(of: $0) == .error }
    }
}
