public import Cluster
internal import Glibc
internal import Machine
import Safety
internal import Wire

/// One connection to the engine, for one thread. Only `waitForEvents` blocks; it also sends the
/// output that earlier calls queued.
///
/// Subjects are named without the cluster's id, which prefixes each on the wire: `l.5`, `s.5`,
/// `e.2`. `s.*` are kept in the stream `S`, `e.*` in `E`. Sequences count the messages of a whole
/// stream, so those of one subject grow but have holes.
public final class EngineLink {
    public struct Address: Equatable, Sendable {
        public var host: String
        public var port: UInt16
        public var user: String
        public var password: String
        /// Always use TLS. If false, the password is sent unencrypted only to an engine that does
        /// not offer TLS.
        public var isSecure = false

        public init(host: String, port: UInt16, user: String, password: String) {
            self.host = host
            self.port = port
            self.user = user
            self.password = password
        }
    }

    private enum Phase: Equatable {
        /// Not connected; tries again at this time.
        case disconnected(untilMs: UInt64)
        /// Waiting for the server's greeting.
        case greeting
        /// The handshake was sent, followed by a PING that the server has not answered yet.
        case confirming
        case open
    }

    private enum Request {
        case append(ticket: UInt64)
        case read(ticket: UInt64, [StoredMessage])
        case task(ticket: UInt64, any JetStreamTask)
        case trim(ticket: UInt64)
    }

    private struct Pending {
        var request: Request
        var sentMs: UInt64
        var dueMs: UInt64
    }

    /// A read whose reply has not begun. NATS gives each read to any engine, even a frozen one.
    private struct PendingRead {
        var subject: String
        var after: UInt64
        var repeatMs: UInt64 = 0
        /// The numbers of its requests.
        var attempts: [UInt64] = []
    }

    private static let readRepeatMs: UInt64 = 100
    private static let readAttemptsMax = 4
    /// After a late reply, reads are not repeated for this long. Repeats would add to the load.
    private static let slowReadsMs: UInt64 = 3_000
    /// An append without a reply after this time has an unknown outcome. An election takes up to 9
    /// s, during which the caller repeats the append.
    private static let replyWaitMs: UInt64 = 2_000
    /// The reply to a change of streams may need an election.
    private static let provisionWaitMs: UInt64 = 10_000
    /// A request with no responder fails at once. This pause keeps a caller that retries from
    /// spinning.
    private static let failurePauseMs: UInt64 = 200
    /// The pause while another append to the subject is in flight, which takes one round trip among
    /// the engines.
    private static let contentionPauseMs: UInt64 = 2
    /// The first pause before another attempt to connect, and the longest: each is twice the one
    /// before.
    private static let reconnectMsMin: UInt64 = 10
    private static let reconnectMsMax: UInt64 = 2_000
    private static let connectWaitMs: UInt64 = 3_000
    /// After this much silence the link sends a PING. After as long again it drops the connection.
    private static let quietMs: UInt64 = 10_000
    /// Limits on queued output. Live messages are dropped above the first limit, all others above
    /// the second.
    private static let liveBytesMax = 16 << 20
    private static let outputBytesMax = 128 << 20
    private static let chainsBytesMax: UInt64 = 512 << 20
    /// Deleted values stay in `E` this long. A member that was away for longer gets a copy.
    private static let chainsAgeMsMax: UInt64 = 86_400_000
    /// More copies of a stream make each append slower and add little safety.
    public static let replicasMax = 5
    static let readMessagesMax = 128
    private static let readBytesMax = 4 << 20

    private let prefix: String
    private var addresses: [Address]
    private var nextAddress = 0
    private var socket: EngineSocket?
    private var phase = Phase.disconnected(untilMs: 0)
    private var phaseSinceMs: UInt64 = 0
    private var reconnectMs = reconnectMsMin
    private var lastReceivedMs: UInt64 = 0
    /// When a PING was sent on a silent connection; 0 if none is unanswered.
    private var pingSentMs: UInt64 = 0

    private var subscriptions: [String] = []
    private let inbox: String
    private var number: UInt64 = 0
    private var pending: [UInt64: Pending] = [:]
    /// By their tickets.
    private var pendingReads: [UInt64: PendingRead] = [:]
    private var slowReadsUntilMs: UInt64 = 0
    /// No pending request is due earlier.
    private var earliestMs = UInt64.max
    private var delayed: [(dueMs: UInt64, event: EngineEvent)] = []
    private var events: [EngineEvent] = []
    private var nowMs = Clock.monotonicMs()

    /// The last error that the engine reported for a request; for the log.
    public private(set) var lastError: String?
    public private(set) var queueDelay = QueueDelay()

    private let isShared: Bool
    /// The user that the node's own engine runs as.
    var engineUser = geteuid()
    /// How long a read waits for each message. A test on a busy machine raises it.
    var readWaitMs = replyWaitMs
    /// The last server's description of itself, as JSON.
    private(set) var greeting: [UInt8] = []

    /// - Parameters:
    ///   - clusterID: letters, digits, `-` and `_`.
    ///   - isShared: the engines were there before (`--engine nats://…`), as many as there are.
    public init(_ addresses: [Address], clusterID: String, isShared: Bool = false) {
        self.addresses = addresses
        self.isShared = isShared
        prefix = clusterID + "."
        inbox = "i.\(String(UInt64.random(in: 0 ... .max), radix: 36))"
    }

    /// Where to connect from now on. An open connection is kept.
    public func setAddresses(_ addresses: [Address]) {
        if addresses != self.addresses { reconnectMs = Self.reconnectMsMin }
        self.addresses = addresses
        nextAddress = 0
        if case .disconnected = phase { phase = .disconnected(untilMs: 0) }
    }

    public var isConnected: Bool { phase == .open }

    // MARK: Live messages

    /// `*` stands for one token of a subject, `>` for all that follow.
    public func subscribe(_ subject: String) {
        subscriptions.append(subject)
        if isConnected { sendSubscription(number: subscriptions.count) }
    }

    private func sendSubscription(number: Int) {
        NATSWriter.appendSubscribe(
            prefix + subscriptions[number - 1], as: number, to: &socket!.output)
    }

    /// Sends a live message to the other subscribers. It is dropped while there is no connection.
    public func publish(_ subject: String, _ payload: [UInt8], replyTo: String? = nil) {
        guard isConnected, socket!.outputBytes + payload.count <= Self.liveBytesMax else { return }
        queueDelay.recordMessage(bytes: payload.count, at: Int64(nowMs))
        NATSWriter.appendPublish(
            prefix + subject, replyTo: replyTo.map { prefix + $0 }, payload: payload,
            to: &socket!.output)
    }

    /// Sends a message to a subject of NATS' own, at once. It is dropped like a live message.
    func request(_ subject: String, _ payload: [UInt8], replyTo inbox: String) {
        guard isConnected, socket!.outputBytes + payload.count <= Self.liveBytesMax else { return }
        NATSWriter.appendPublish(
            subject, replyTo: prefix + inbox, payload: payload, to: &socket!.output)
        if case .closed(let reason) = socket!.flushOutput() { disconnect(reason: reason) }
    }

    /// Returns a new subject that only this link receives. Messages to it arrive as `message`
    /// events.
    public func newInbox() -> String {
        number += 1
        return "\(inbox).u\(number)"
    }

    // MARK: Streams

    /// Appends to a stream's subject if the last sequence of that subject is the expected one, 0
    /// for none. `appended` is the reply.
    public func append(_ subject: String, _ payload: [UInt8], expecting: UInt64, ticket: UInt64) {
        let reply = register(
            .append(ticket: ticket), within: Self.replyWaitMs, bytes: payload.count)
        guard let reply else { return }
        queueDelay.recordMessage(bytes: payload.count, at: Int64(nowMs))
        NATSWriter.appendPublish(
            prefix + subject, replyTo: reply, header: "Nats-Expected-Last-Subject-Sequence",
            value: expecting, payload: payload, to: &socket!.output)
    }

    /// Asks the stream's leader for the last sequence of a subject. `appended` is the reply: this
    /// append expects a sequence that no stream reaches, so the leader refuses it and names its own.
    public func requestLastSequence(of subject: String, ticket: UInt64) {
        append(subject, [], expecting: 1 << 62, ticket: ticket)
    }

    /// Asks for the messages of a subject after a sequence; `read` or `readFailed` is
    /// the reply.
    public func requestMessages(_ subject: String, after: UInt64, ticket: UInt64) {
        sendReadAttempt(PendingRead(subject: subject, after: after), ticket: ticket)
    }

    private func sendReadAttempt(_ read: PendingRead, ticket: UInt64) {
        let body = JSONText([
            "batch": Self.readMessagesMax, "max_bytes": Self.readBytesMax, "seq": read.after + 1,
            "next_by_subj": prefix + read.subject,
        ])
        let isSent = sendAPIRequest(
            "DIRECT.GET.\(streamName(of: read.subject))", body: body.description,
            for: .read(ticket: ticket, []), within: readWaitMs)
        guard isSent else { return }
        var read = read
        read.attempts.append(number)
        let mayRepeat = read.attempts.count < Self.readAttemptsMax && nowMs >= slowReadsUntilMs
        read.repeatMs = mayRepeat ? nowMs + Self.readRepeatMs : .max
        pendingReads[ticket] = read
    }

    /// The first attempt that is answered or fails decides a read. False: one already has.
    @discardableResult
    private func endAttempts(ofRead ticket: UInt64) -> Bool {
        guard let read = pendingReads.removeValue(forKey: ticket) else { return false }
        for number in read.attempts { pending[number] = nil }
        return true
    }

    /// Makes the streams `S` and `E`, or gives them as many replicas as there are members now, at
    /// most five. `done` is the reply. Shared engines keep three replicas, or fewer if there are
    /// fewer servers.
    public func provision(streamsFor members: Int, ticket: UInt64) {
        let replicas = isShared ? 3 : min(Self.replicasMax, max(1, members))
        sendNextRequest(
            of: ProvisionTask(replicas: replicas, mayBeFewer: isShared, prefix: prefix),
            ticket: ticket)
    }

    /// Asks whether an engine has an up-to-date copy of both streams. `done` is the reply.
    public func requestReplicaCheck(on engineName: String, of count: Int, ticket: UInt64) {
        sendNextRequest(
            of: ReplicaCheck(engineName: engineName, wantedReplicas: count, prefix: prefix),
            ticket: ticket)
    }

    /// Trims the oldest messages of `E` if it exceeds half a gigabyte, and those older than a
    /// day. One member does this about once a minute. `done` is the reply.
    public func trimChains(ticket: UInt64) {
        trimChains(bytesMax: Self.chainsBytesMax, ticket: ticket)
    }

    func trimChains(bytesMax: UInt64, ageMsMax: UInt64 = chainsAgeMsMax, ticket: UInt64) {
        let sinceS = (Int(Clock.wallMs()) - Int(ageMsMax)) / 1000
        sendNextRequest(
            of: TrimChainsTask(bytesMax: bytesMax, keptSinceS: sinceS, prefix: prefix),
            ticket: ticket)
    }

    private func sendNextRequest(of task: any JetStreamTask, ticket: UInt64) {
        let (name, body) = task.nextRequest
        sendAPIRequest(
            name, body: body, for: .task(ticket: ticket, task), within: Self.provisionWaitMs)
    }

    /// Removes the messages of a subject before one of its sequences. That message and all later
    /// ones stay: the last one holds the sequence that the next append expects. `done` is the
    /// reply.
    public func trim(_ subject: String, before sequence: UInt64, ticket: UInt64) {
        // There is nothing to trim, and the engine would read 0 as "remove everything".
        guard sequence > 1 else {
            events.append(.done(ticket: ticket, failure: nil))
            return
        }
        sendAPIRequest(
            "STREAM.PURGE.\(streamName(of: subject))",
            body: JSONText(["filter": prefix + subject, "seq": sequence]).description,
            for: .trim(ticket: ticket),
            within: Self.provisionWaitMs)
    }

    private func streamName(of subject: String) -> String {
        StreamName.qualified(subject.hasPrefix("s.") ? "S" : "E", prefix: prefix)
    }

    /// False: the request has failed without being sent.
    @discardableResult
    private func sendAPIRequest(
        _ name: String, body: String, for request: Request, within waitMs: UInt64
    ) -> Bool {
        guard let reply = register(request, within: waitMs, bytes: body.utf8.count) else {
            return false
        }
        NATSWriter.appendPublish(
            "$JS.API.\(name)", replyTo: reply, payload: Array(body.utf8), to: &socket!.output)
        return true
    }

    /// Registers a request and returns its reply subject. If the request cannot be sent, fails it
    /// and returns nil.
    private func register(_ request: Request, within waitMs: UInt64, bytes: Int) -> String? {
        // Read the clock again, because the last `waitForEvents` may have been long ago.
        nowMs = Clock.monotonicMs()
        guard isConnected, socket!.outputBytes + bytes <= Self.outputBytesMax else {
            fail(request, sentMs: nowMs, reason: "there is no connection to NATS")
            return nil
        }
        number += 1
        let dueMs = nowMs + waitMs
        pending[number] = Pending(request: request, sentMs: nowMs, dueMs: dueMs)
        earliestMs = min(earliestMs, dueMs)
        return "\(prefix)\(inbox).\(number)"
    }

    private func fail(
        _ request: Request, sentMs: UInt64, reason: String, pauseMs: UInt64 = failurePauseMs
    ) {
        if case .read(let ticket, _) = request { endAttempts(ofRead: ticket) }
        let event: EngineEvent =
            switch request {
            case .append(let ticket): .appended(ticket: ticket, .unknown)
            case .read(let ticket, _): .readFailed(ticket: ticket, reason: reason)
            case .task(let ticket, _), .trim(let ticket): .done(ticket: ticket, failure: reason)
            }
        if sentMs + pauseMs <= nowMs {
            events.append(event)
        } else {
            delayed.append((sentMs + pauseMs, event))
        }
    }

    // MARK: Waiting

    /// Waits until something happened, the time is up, or `alsoReadable` (an eventfd of the caller,
    /// -1 for none) is readable.
    public func waitForEvents(timeoutMs: Int, alsoReadable: Int32) -> [EngineEvent] {
        nowMs = Clock.monotonicMs()
        let endMs = nowMs + UInt64(max(0, timeoutMs))
        var isCalled = false
        while true {
            runTimers()
            if socket != nil, case .closed(let reason) = socket!.flushOutput() {
                disconnect(reason: reason)
            }
            if !events.isEmpty || isCalled || nowMs >= endMs { break }
            isCalled = pollSockets(until: min(endMs, nextDueMs), alsoReadable: alsoReadable)
            nowMs = Clock.monotonicMs()
        }
        defer { events = [] }
        return events
    }

    /// Reads what has arrived, and returns its events without waiting.
    func takeEvents() -> [EngineEvent] {
        var count: Int
        repeat {
            count = events.count
            _ = pollSockets(until: 0, alsoReadable: -1)
        } while events.count > count
        return waitForEvents(timeoutMs: 0, alsoReadable: -1)
    }

    private var nextDueMs: UInt64 {
        var due = delayed.reduce(earliestMs) { min($0, $1.dueMs) }
        due = pendingReads.values.reduce(due) { min($0, $1.repeatMs) }
        switch phase {
        case .disconnected(let untilMs): due = min(due, untilMs)
        case .greeting, .confirming: due = min(due, phaseSinceMs + Self.connectWaitMs)
        case .open: due = min(due, max(lastReceivedMs, pingSentMs) + Self.quietMs)
        }
        return due
    }

    /// Blocks until there is I/O or the deadline passes. True: the caller's descriptor is readable.
    private func pollSockets(until dueMs: UInt64, alsoReadable: Int32) -> Bool {
        let other = pollfd(fd: alsoReadable, events: Int16(POLLIN), revents: 0)
        var own = pollfd(fd: -1, events: 0, revents: 0)
        if socket != nil {
            own.fd = socket!.fd
            own.events = Int16(POLLIN) | (socket!.waitsToSend ? Int16(POLLOUT) : 0)
        }
        var both = [other, own]
        let waitMs = Int32(clamping: dueMs > nowMs ? dueMs - nowMs : 0)
        guard unsafe poll(&both, 2, waitMs) > 0 else { return false }
        let seen = both[1].revents
        if seen != 0, socket != nil {
            nowMs = Clock.monotonicMs()
            let progress = socket!.performIO(
                canRead: seen & ~Int16(POLLOUT) != 0, canWrite: seen & Int16(POLLOUT) != 0)
            // Process the data that arrived before the connection closed.
            readSocket()
            if case .closed(let reason) = progress, socket != nil { disconnect(reason: reason) }
        }
        return both[0].revents != 0
    }

    /// Handles the timers that are due.
    private func runTimers() {
        switch phase {
        case .disconnected(let untilMs): if nowMs >= untilMs { connect() }
        case .greeting, .confirming:
            if nowMs >= phaseSinceMs + Self.connectWaitMs {
                disconnect(reason: "NATS does not answer")
            }
        case .open:
            // Count from the PING, because the caller may not have polled for a long time.
            if pingSentMs > 0, nowMs >= pingSentMs + Self.quietMs {
                disconnect(reason: "NATS does not answer")
            } else if pingSentMs == 0, nowMs >= lastReceivedMs + Self.quietMs {
                pingSentMs = nowMs
                NATSWriter.appendPing(to: &socket!.output)
            }
        }
        if !delayed.isEmpty {
            events += delayed.filter { $0.dueMs <= nowMs }.map(\.event)
            delayed.removeAll { $0.dueMs <= nowMs }
        }
        for (ticket, read) in pendingReads where nowMs >= read.repeatMs {
            // Behind other output, the last attempt may not even have left.
            pendingReads[ticket]?.repeatMs = nowMs + Self.readRepeatMs
            if socket!.outputBytes < Self.readBytesMax { sendReadAttempt(read, ticket: ticket) }
        }
        guard nowMs >= earliestMs else { return }
        failRequests(dueBy: nowMs, reason: "NATS did not answer in time")
    }

    private func failRequests(dueBy timeMs: UInt64, reason: String) {
        for number in pending.filter({ $0.value.dueMs <= timeMs }).keys.sorted() {
            guard let item = pending.removeValue(forKey: number) else { continue }
            fail(item.request, sentMs: item.sentMs, reason: reason)
        }
        earliestMs = pending.values.reduce(.max) { min($0, $1.dueMs) }
    }

    // MARK: The connection

    private func connect() {
        guard !addresses.isEmpty else {
            scheduleReconnect()
            return
        }
        let address = addresses[nextAddress % addresses.count]
        nextAddress += 1
        do throws(SystemError) {
            socket = try EngineSocket(
                to: SocketAddress.resolve(host: address.host, port: address.port))
            phase = .greeting
            phaseSinceMs = nowMs
        } catch {
            lastError = error.description
            scheduleReconnect()
        }
    }

    private static func wantsTLS(_ info: [UInt8]) -> Bool {
        guard case .found(let range) = JSONScanner.findMember("tls_required", in: info.bytes) else {
            return false
        }
        return info[range].elementsEqual("true".utf8)
    }

    private func scheduleReconnect() {
        phase = .disconnected(untilMs: nowMs + reconnectMs)
        reconnectMs = min(2 * reconnectMs, Self.reconnectMsMax)
    }

    private func disconnect(reason: String) {
        let wasOpen = isConnected
        socket = nil
        scheduleReconnect()
        pingSentMs = 0
        failRequests(dueBy: .max, reason: reason)
        if wasOpen { events.append(.disconnected(reason: reason)) } else { lastError = reason }
    }

    private func sendHandshake(serverInfo info: [UInt8]) {
        if !isShared,
            let reason = SocketOwner.reasonToDistrust(peerOf: socket!.fd, user: engineUser)
        {
            return disconnect(reason: reason)
        }
        greeting = info
        let address = addresses[(nextAddress + addresses.count - 1) % addresses.count]
        let wantsTLS = address.isSecure || Self.wantsTLS(info)
        if wantsTLS, !socket!.startTLS(host: address.host) {
            return disconnect(reason: "there is no memory for a secure connection")
        }
        NATSWriter.appendConnect(
            user: address.user, password: address.password, name: "needletail", needsTLS: wantsTLS,
            to: &socket!.output)
        NATSWriter.appendSubscribe("\(prefix)\(inbox).*", as: 0, to: &socket!.output)
        for number in 1..<(subscriptions.count + 1) { sendSubscription(number: number) }
        NATSWriter.appendPing(to: &socket!.output)
        phase = .confirming
    }

    /// Reads all whole frames that are there.
    private func readSocket() {
        while socket != nil {
            switch socket!.withUnreadBytes(NATSFrame.parse) {
            case .needMore: return
            case .violation: return disconnect(reason: "the server at that address is not NATS")
            case .frame(let frame, let byteCount):
                lastReceivedMs = nowMs
                pingSentMs = 0
                handle(frame)
                socket?.consume(byteCount)
            }
        }
    }

    private func handle(_ frame: NATSFrame) {
        switch frame {
        case .info(let range):
            if phase == .greeting { sendHandshake(serverInfo: socket!.bytes(in: range)) }
        case .ping: NATSWriter.appendPong(to: &socket!.output)
        case .pong:
            guard phase == .confirming else { return }
            phase = .open
            reconnectMs = Self.reconnectMsMin
            events.append(.connected)
        case .ok: break
        case .refusal(let reason):
            let reason = "NATS says: \(socket!.text(in: reason))"
            // Other errors, such as a subject without permission, leave the connection as it is.
            if isConnected { lastError = reason } else { disconnect(reason: reason) }
        case .message(let message): handle(message)
        }
    }

    private func handle(_ message: NATSMessage) {
        queueDelay.recordMessage(bytes: message.payload.count, at: Int64(nowMs))
        let subject = String(socket!.text(in: message.subject).dropFirst(prefix.utf8.count))
        if message.subscription == 0, let number = UInt64(subject.dropFirst(inbox.utf8.count + 1)) {
            return handleReply(message, to: number)
        }
        if subject.hasPrefix("r."), let stored = storedMessage(from: message) {
            events.append(.followed(subject: "s" + subject.dropFirst(), stored))
            return
        }
        let replyTo = message.replyTo.map {
            String(socket!.text(in: $0).dropFirst(prefix.utf8.count))
        }
        events.append(
            .message(
                subject: subject, payload: socket!.bytes(in: message.payload), replyTo: replyTo))
    }

    /// A message of a stream, with the headers that it was appended with and those of the server.
    private func storedMessage(from message: NATSMessage) -> StoredMessage? {
        let sequences = socket!.withUnreadBytes { bytes in
            (
                NATSHeaders.number(of: "Nats-Sequence", in: bytes, headers: message.headers),
                NATSHeaders.number(
                    of: "Nats-Expected-Last-Subject-Sequence", in: bytes, headers: message.headers)
            )
        }
        guard let sequence = sequences.0, let previous = sequences.1 else { return nil }
        return StoredMessage(
            sequence: sequence, previous: previous, payload: socket!.bytes(in: message.payload))
    }

    // MARK: Replies

    private func handleReply(_ message: NATSMessage, to number: UInt64) {
        // Ignore a late reply to a request that was given up.
        guard var item = pending.removeValue(forKey: number) else { return }
        let status = socket!.withUnreadBytes {
            NATSHeaders.status(in: $0, headers: message.headers)
        }
        if status == 503 {
            return fail(
                item.request, sentMs: item.sentMs,
                reason: "no NATS server has this stream at the moment")
        }
        if case .read(let ticket, var messages) = item.request {
            if endAttempts(ofRead: ticket), nowMs > item.sentMs + Self.readRepeatMs {
                slowReadsUntilMs = nowMs + Self.slowReadsMs
            }
            // Drop the request's reference to the array, so that it is not copied for each message.
            item.request = .trim(ticket: ticket)
            switch status {
            case nil:
                guard let stored = storedMessage(from: message) else {
                    return fail(
                        .read(ticket: ticket, []), sentMs: item.sentMs,
                        reason: "the stream has messages that no node wrote")
                }
                messages.append(stored)
                item.request = .read(ticket: ticket, messages)
                item.dueMs = nowMs + readWaitMs
                pending[number] = item
            case 204:
                let left = socket!.withUnreadBytes {
                    NATSHeaders.number(of: "Nats-Num-Pending", in: $0, headers: message.headers)
                }
                events.append(.read(ticket: ticket, messages: messages, isWhole: left == 0))
            case 404: events.append(.read(ticket: ticket, messages: messages, isWhole: true))
            case .some(let status):
                fail(
                    .read(ticket: ticket, []), sentMs: item.sentMs,
                    reason: "NATS answers with status \(status)")
            }
            return
        }
        // The reply may be a stored message. Then the caller wants only its sequence. With 404
        // there is no such message.
        let stored = socket!.withUnreadBytes {
            NATSHeaders.number(of: "Nats-Sequence", in: $0, headers: message.headers)
        }
        let reply =
            stored != nil || status == 404
            ? JetStreamReply(sequence: stored)
            : JetStreamReply.parse(socket!.bytes(in: message.payload))
        guard let reply else {
            return fail(
                item.request, sentMs: item.sentMs, reason: "the reply from NATS is not understood")
        }
        if reply.errorCode != 0, reply.errorCode != JetStreamReply.wrongSequence {
            lastError = "\(reply.reason) (\(reply.errorCode))"
        }
        switch item.request {
        case .append(let ticket):
            if let sequence = reply.sequence, reply.errorCode == 0 {
                events.append(.appended(ticket: ticket, .stored(sequence)))
            } else if let last = reply.lastSequence {
                events.append(.appended(ticket: ticket, .refused(last: last)))
            } else {
                let isContended = reply.errorCode == JetStreamReply.sequenceInFlight
                fail(
                    item.request, sentMs: item.sentMs, reason: reply.reason,
                    pauseMs: isContended ? Self.contentionPauseMs : Self.failurePauseMs)
            }
        case .task(let ticket, var task):
            switch task.handle(reply) {
            case .inProgress: sendNextRequest(of: task, ticket: ticket)
            case .done: events.append(.done(ticket: ticket, failure: nil))
            // The callers of tasks have pauses of their own.
            case .failed(let reason): events.append(.done(ticket: ticket, failure: reason))
            }
        case .trim(let ticket):
            if reply.errorCode == 0 {
                events.append(.done(ticket: ticket, failure: nil))
            } else {
                fail(item.request, sentMs: item.sentMs, reason: reply.reason)
            }
        case .read: break
        }
    }
}
