import Glibc
import Machine
import Safety
import Synchronization

/// One thread that sends requests and times the replies, in a closed or an open loop.
///
/// It is built like the server, so that it is never the slower of the two: connections are slots in
/// one table, requests are prepared once, replies are recognised by their head, nothing is
/// allocated. A closed loop sends the next batch of a connection when the last one is answered; an
/// open loop sends when `Arrivals` says so, on any free connection, and counts latency from that
/// scheduled time, even if no connection was free.
struct RequestLoop: ~Copyable {
    /// One request that has no reply yet.
    struct Pending: Zeroable {
        var startNs: UInt64
        /// The number of the published event, if this request publishes one.
        var event: UInt32
        var isWrite: Bool
    }

    struct Slot {
        enum State: UInt8 { case none, open, closing }
        var state = State.none
        var fd: Int32 = -1
        /// The driver has a send of this socket in flight.
        var isSending = false
        /// The replies have arrived, but the driver has not yet reported the send's completion.
        var isFreeAfterSend = false
        var pendingCount: Int32 = 0
        var next: Int32 = 0
        var freeNs: UInt64 = 0
        var sentNs: UInt64 = 0
        var http = HTTPReplyReader()
        var resp = RESPReplyReader()
    }

    /// How often connections are checked for overdue replies.
    private static let timeoutCheckNs: UInt64 = 100_000_000
    /// How often a paced writer checks its subscribers, and how long it waits for a lost event.
    private static let paceNs: UInt64 = 100_000
    private static let paceNsMax: UInt64 = 1_000_000_000

    private let plan: LoadPlan
    private let peer: Peer
    private let driver: Driver
    private let secure: SecureConnections?
    private(set) var stats = SenderStats()
    private let status: ThreadStatus<SenderStats>
    private let control: RunControl
    private let events: EventLog?

    private let read: RequestTemplate
    private let write: RequestTemplate
    /// A request is a read if a random 32-bit number is below this bound.
    private let readBound: UInt64
    /// A whole prepared batch of requests, if the requests never vary; otherwise empty.
    private let constant: PagedArray<UInt8>

    private var slots: PagedArray<Slot>
    private var pending: PagedArray<Pending>
    private var out: PagedArray<UInt8>
    private let outBytes: Int
    private var idle: PagedArray<UInt32>
    private var idleCount = 0
    /// When the last period ended in which no connection was free.
    private var freeSinceNs: UInt64 = 0
    private var lastReplyNs: UInt64 = .max

    private var headCache = ReplyHeadCache()
    private var random: Random
    private var keys: KeyPicker
    private var arrivals: Arrivals
    private var fromNs: UInt64 = .max
    private var untilNs: UInt64 = .max
    private var timeoutCheckAtNs: UInt64 = 0
    private var isSending = false
    private var isMeasuring = false
    private var sentCount: UInt64 = 0
    private var hasWritten = false
    private var pendingTotal = 0
    private var openCount = 0
    private var processorAtStart = ProcessorTime()

    static func make(
        plan: LoadPlan, peer: Peer, driver: Driver, read: consuming RequestTemplate,
        write: consuming RequestTemplate, events: EventLog?,
        status: ThreadStatus<SenderStats>, control: RunControl
    ) throws(SystemError) -> RequestLoop {
        let batchBytes = plan.pipeline * max(read.count, write.count)
        let outBytes =
            peer.tls != nil ? SecureConnections.encryptedSize(for: batchBytes) : batchBytes
        let slots = try PagedArray(count: plan.connections) { _ in Slot() }
        let out = try PagedArray<UInt8>(count: plan.connections * outBytes)
        return RequestLoop(
            plan: plan, peer: peer, driver: driver, read: read, write: write, events: events,
            status: status, control: control, outBytes: outBytes, slots: slots, out: out)
    }

    private init(
        plan: LoadPlan, peer: Peer, driver: Driver, read: consuming RequestTemplate,
        write: consuming RequestTemplate, events: EventLog?,
        status: ThreadStatus<SenderStats>, control: RunControl,
        outBytes: Int, slots: consuming PagedArray<Slot>, out: consuming PagedArray<UInt8>
    ) {
        self.plan = plan
        self.peer = peer
        self.driver = driver
        secure = peer.tls.map { SecureConnections($0, host: peer.host, count: plan.connections) }
        self.status = status
        self.control = control
        self.events = events
        readBound = UInt64(plan.readShare * 0x1p32)
        let request = read.isConstant && plan.readShare >= 1 ? read.bytes(key: 0) : []
        constant = PagedArray(copying: Array(repeatElement(request, count: plan.pipeline).joined()))
        self.read = read
        self.write = write
        self.slots = slots
        self.out = out
        pending = .zeroes(plan.connections * plan.pipeline)
        idle = .zeroes(plan.connections)
        self.outBytes = outBytes
        let own = plan.seed &+ UInt64(plan.thread) &* 0x1_0000_0001
        random = Random(seed: own)
        keys = KeyPicker(
            plan.distribution, count: plan.keys, exponent: plan.zipfExponent, thread: plan.thread,
            threads: plan.threads)
        arrivals = Arrivals(
            plan.arrivals, perSecond: plan.rate ?? 1, thread: plan.thread, threads: plan.threads,
            startNs: 0, random: Random(seed: ~own))
    }

    // MARK: The run

    /// Makes all connections. Throws only when the first cannot be made: the target is wrong then,
    /// and later failures are merely counted.
    mutating func connect() throws(SystemError) {
        let first = plan.thread * plan.connections
        for batch in peer.batches(of: plan.connections) where !Interrupt.wasReceived {
            let outcomes = peer.openConnections(indices: batch, secure: secure) { first + $0 }
            for (index, outcome) in zip(batch, outcomes) {
                switch outcome {
                case .success(let fd): attachSocket(fd, at: index)
                case .failure(let error) where index == 0: throw error
                case .failure: stats.connectFailures += 1
                }
            }
        }
    }

    /// Sends from `startNs` until the plan is fulfilled and every reply has arrived or is
    /// abandoned.
    mutating func run(startNs: UInt64) {
        fromNs = startNs + plan.warmupNs
        untilNs = plan.requestsMax == nil ? fromNs + plan.durationNs : .max
        arrivals = Arrivals(
            plan.arrivals, perSecond: plan.rate ?? 1, thread: plan.thread, threads: plan.threads,
            startNs: startNs, random: Random(seed: random.next()))
        isSending = true
        var nowNs = waitForStart(startNs)
        timeoutCheckAtNs = nowNs + Self.timeoutCheckNs
        startMeasuringIfDue(at: nowNs)
        for index in 0..<plan.connections where slots[index].state == .open {
            markFree(index, at: nowNs)
        }
        while true {
            if plan.rate != nil {
                nowNs = sendDueRequests(at: nowNs)
            } else {
                sendPacedEvents(at: nowNs)
            }
            let batch = unsafe driver.waitForCompletions(timeoutNs: waitTimeoutNs(at: nowNs))
            for position in 0..<batch.count { unsafe handle(batch[position]) }
            nowNs = Clock.monotonicNs()
            status.progress.store(stats.replied, ordering: .relaxed)
            startMeasuringIfDue(at: nowNs)
            if nowNs >= timeoutCheckAtNs { checkTimeouts(at: nowNs) }
            if checkForEnd(at: nowNs) { break }
        }
        recordUnfinishedRequests(at: Clock.monotonicNs())
    }

    private func waitForStart(_ startNs: UInt64) -> UInt64 {
        while true {
            let nowNs = Clock.monotonicNs()
            guard nowNs < startNs else { return nowNs }
            usleep(UInt32((startNs - nowNs) / 1000) + 1)
        }
    }

    private mutating func startMeasuringIfDue(at nowNs: UInt64) {
        guard !isMeasuring, nowNs >= fromNs else { return }
        isMeasuring = true
        stats.startNs = fromNs
        processorAtStart = .now()
    }

    /// How long the loop may wait for completions before other work is due.
    private func waitTimeoutNs(at nowNs: UInt64) -> UInt64 {
        var dueNs = min(timeoutCheckAtNs, isSending ? untilNs : .max)
        if isSending, idleCount > 0 {
            dueNs = min(dueNs, plan.rate != nil ? arrivals.nextNs : nowNs + Self.paceNs)
        }
        return dueNs > nowNs ? dueNs - nowNs : 0
    }

    private mutating func checkForEnd(at nowNs: UInt64) -> Bool {
        if control.interrupted.load(ordering: .relaxed), untilNs > nowNs {
            untilNs = nowNs
        }
        if isSending {
            guard nowNs >= untilNs || hasReachedRequestLimit else { return false }
            isSending = false
            stats.endNs = min(nowNs, untilNs)
            stats.processor = .now().since(processorAtStart)
        }
        let isBehind = plan.rate != nil && arrivals.nextNs < untilNs && !hasReachedRequestLimit
        if pendingTotal == 0, !isBehind {
            // A run with a request limit ends with its last reply.
            if plan.requestsMax != nil { recordEndOfLimitedRun(at: nowNs) }
            return true
        }
        let lastNs = untilNs == .max ? UInt64.max : untilNs + plan.drainNs
        return nowNs >= lastNs
    }

    private mutating func recordEndOfLimitedRun(at nowNs: UInt64) {
        stats.endNs = nowNs
        stats.processor = .now().since(processorAtStart)
    }

    private var hasReachedRequestLimit: Bool { plan.requestsMax.map { sentCount >= $0 } ?? false }

    /// Records the wait of unanswered requests as their latency. Omitting them would flatter the
    /// server.
    private mutating func recordUnfinishedRequests(at nowNs: UInt64) {
        for index in 0..<plan.connections where slots[index].state == .open {
            stats.retransmissions += UInt64(tcp_info(of: slots[index].fd).tcpi_total_retrans)
        }
        for index in 0..<plan.connections where slots[index].pendingCount > 0 {
            stats.unfinished += UInt64(slots[index].pendingCount)
            abandonPending(on: index, at: nowNs)
        }
        // A reply in the last turn frees a connection, for which the backlog has still waited.
        let readyNs = idleCount == 0 ? nowNs : freeSinceNs
        while plan.rate != nil, arrivals.nextNs < untilNs, !hasReachedRequestLimit {
            if arrivals.nextNs >= fromNs {
                stats.reads.record(nowNs - arrivals.nextNs)
                stats.connectionWait.record(max(readyNs, arrivals.nextNs) - arrivals.nextNs)
                stats.unfinished += 1
                stats.intended += 1
            }
            arrivals.advance()
            sentCount += 1
        }
    }

    // MARK: Completions

    private mutating func handle(_ completion: Completion) {
        let index = Int(completion.index)
        switch completion.kind {
        case .received: handleReceive(completion)
        case .sent: handleSendCompletion(on: index, result: completion.result)
        case .ended: handleDisconnect(on: index)
        case .closed:
            slots[index].state = .none
            if isSending || plan.rate != nil { reconnect(index) }
        case .woken, .accepted, .acceptStopped: break
        }
    }

    private mutating func handleReceive(_ completion: Completion) {
        let index = Int(completion.index)
        // The driver lends the buffer until it is recycled.
        let start = unsafe driver.address(ofBuffer: completion.buffer)
        let bytes = unsafe RawSpan(unsafeBuffer: .init(start: start, count: Int(completion.result)))
        if let secure {
            secure.feedCiphertext(on: completion.index, bytes)
            while slots[index].state == .open,
                let (plain, count) = secure.decryptNextRecord(completion.index)
            {
                parseReplies(on: index, from: plain.bytes.extracting(first: count))
            }
        } else if slots[index].state == .open {
            parseReplies(on: index, from: bytes)
        }
        driver.recycleBuffer(completion.buffer)
    }

    private mutating func parseReplies(on index: Int, from bytes: RawSpan) {
        let nowNs = Clock.monotonicNs()
        stats.bytesIn &+= UInt64(bytes.count)
        let gapNs = nowNs - min(lastReplyNs, nowNs)
        if gapNs >= Network.pauseNsMin { stats.pausedNs += gapNs }
        lastReplyNs = nowNs
        var used = 0
        while used < bytes.count {
            let rest = bytes.extracting(droppingFirst: used)
            let step: ReplyStep
            if plan.wireProtocol == .http {
                step = slots[index].http.parse(rest, cache: &headCache)
            } else {
                step = slots[index].resp.parse(rest)
            }
            used += step.consumed
            switch step.kind {
            case .needMore, .piece: continue
            case .reply:
                guard slots[index].pendingCount > 0 else { return handleViolation(on: index) }
                if recordReply(on: index, at: nowNs) { continue }
                // The body says why, and so does the line of a RESP error.
                let text = rest.extracting(
                    plan.wireProtocol == .http ? step.body : 0..<step.consumed)
                let status = Int(slots[index].http.status)
                if pending[index * plan.pipeline + Int(slots[index].next) - 1].isWrite {
                    handleRefusedWrite(status: status, body: Array(text))
                } else {
                    stats.refusedReads.add(status: status, body: Array(text))
                }
            case .violation: return handleViolation(on: index)
            }
        }
        if slots[index].pendingCount == 0, slots[index].next > 0 {
            slots[index].next = 0
            guard slots[index].http.isLast else { return markFree(index, at: nowNs) }
            stats.closedAfterReply += 1
            close(index)
        }
    }

    /// Stops the run if a refusal of a write will last. A server that is busy may recover.
    private mutating func handleRefusedWrite(status: Int, body text: [UInt8]) {
        stats.refusedWrites.add(status: status, body: text)
        let lasts =
            plan.wireProtocol == .http
            ? status != 429 && (status < 500 || status == 507) : !hasWritten
        guard lasts, stats.failure == nil else { return }
        let hint = status == 401 ? "; give --user or --header" : ""
        stats.failure = "a write was \(Refusal(status: status, body: text).text)" + hint
        control.interrupted.store(true, ordering: .relaxed)
    }

    /// Returns false if the request was refused.
    @inline(__always)
    private mutating func recordReply(on index: Int, at nowNs: UInt64) -> Bool {
        let request = pending[index * plan.pipeline + Int(slots[index].next)]
        slots[index].next &+= 1
        slots[index].pendingCount &-= 1
        pendingTotal &-= 1
        if nowNs >= fromNs, nowNs < untilNs { stats.replied &+= 1 }
        let digit: Int
        if plan.wireProtocol == .http {
            digit = min(Int(slots[index].http.status) / 100, 5)
        } else {
            digit = slots[index].resp.isError ? 5 : 2
            if slots[index].resp.isNil { stats.absent &+= 1 }
        }
        if request.startNs >= fromNs, request.startNs < untilNs {
            stats.statuses[digit] &+= 1
            if plan.rate != nil { stats.fromSend.record(nowNs &- slots[index].sentNs) }
            if request.isWrite {
                stats.writes.record(nowNs &- request.startNs)
            } else {
                stats.reads.record(nowNs &- request.startNs)
            }
        }
        guard request.isWrite else {
            return digit == 2 || slots[index].http.status == 404 || slots[index].http.status == 304
        }
        events?.recordReply(forEvent: request.event, isSuccess: digit == 2)
        if digit == 2 { hasWritten = true }
        return digit == 2
    }

    private mutating func handleSendCompletion(on index: Int, result: Int32) {
        slots[index].isSending = false
        guard slots[index].state == .open else { return }
        if result < 0 { return handleDisconnect(on: index) }
        if slots[index].isFreeAfterSend {
            slots[index].isFreeAfterSend = false
            markFree(index, at: Clock.monotonicNs())
        }
    }

    // MARK: Sending

    /// Marks a connection as free. It sends its next batch at once in a closed loop of requests,
    /// otherwise when one is due.
    private mutating func markFree(_ index: Int, at nowNs: UInt64) {
        if slots[index].isSending {
            slots[index].isFreeAfterSend = true
            return
        }
        if plan.rate != nil || events != nil {
            slots[index].freeNs = nowNs
            if idleCount == 0 { freeSinceNs = nowNs }
            idle[idleCount] = UInt32(index)
            idleCount += 1
            return
        }
        sendBatch(on: index, at: nowNs)
    }

    /// Sends the next events of a closed loop, unless they would be too far ahead of the
    /// subscribers.
    private mutating func sendPacedEvents(at nowNs: UInt64) {
        while idleCount > 0, let sent = events?.count, sent + plan.pipeline < EventLog.eventsMax {
            let index = Int(idle[idleCount - 1])
            if let threads = plan.pacingThreads, nowNs < slots[index].freeNs + Self.paceNsMax {
                let ahead = sent - control.reached.load(ordering: .relaxed) / threads
                guard ahead <= (plan.connections * plan.threads - 1) * plan.pipeline else { return }
            }
            idleCount -= 1
            sendBatch(on: index, at: nowNs)
        }
    }

    private mutating func sendBatch(on index: Int, at nowNs: UInt64) {
        guard isSending, nowNs < untilNs else { return }
        var count = plan.pipeline
        if let limit = plan.requestsMax {
            guard sentCount < limit else { return }
            count = min(count, Int(limit - sentCount))
        }
        let first = index * plan.pipeline
        for position in 0..<count { pending[first + position].startNs = nowNs }
        if nowNs >= fromNs { stats.intended &+= UInt64(count) }
        send(on: index, count: count, at: nowNs)
    }

    /// Sends due requests on free connections, in batches up to the pipeline depth. Returns the
    /// current time, because sending takes a while.
    private mutating func sendDueRequests(at earlierNs: UInt64) -> UInt64 {
        var nowNs = earlierNs
        while idleCount > 0, arrivals.nextNs <= nowNs, arrivals.nextNs < untilNs,
            !hasReachedRequestLimit
        {
            let index = takeFreeConnection()
            let first = index * plan.pipeline
            var count = 0
            while count < plan.pipeline, arrivals.nextNs <= nowNs, arrivals.nextNs < untilNs,
                plan.requestsMax.map({ sentCount + UInt64(count) < $0 }) ?? true
            {
                pending[first + count].startNs = arrivals.nextNs
                if arrivals.nextNs >= fromNs {
                    stats.intended &+= 1
                    let readyNs = max(arrivals.nextNs, freeSinceNs)
                    stats.connectionWait.record(readyNs - arrivals.nextNs)
                    stats.lateness.record(nowNs > readyNs ? nowNs - readyNs : 0)
                }
                arrivals.advance()
                count += 1
            }
            send(on: index, count: count, at: nowNs)
            nowNs = Clock.monotonicNs()
        }
        return nowNs
    }

    /// Every connection in the idle list is open, because `close` removes its entry.
    private mutating func takeFreeConnection() -> Int {
        let position =
            plan.usesAllConnections ? Int(random.next(below: UInt32(idleCount))) : idleCount - 1
        let index = Int(idle[position])
        idleCount -= 1
        idle[position] = idle[idleCount]
        return index
    }

    private mutating func send(on index: Int, count: Int, at nowNs: UInt64) {
        sentCount &+= UInt64(count)
        pendingTotal &+= count
        slots[index].pendingCount = Int32(count)
        slots[index].next = 0
        slots[index].sentNs = nowNs
        let isConstant = constant.count > 0
        let start = index * outBytes
        var byteCount =
            isConstant ? count * read.count : renderRequests(for: index, count: count, at: start)
        if let secure {
            if isConstant {
                secure.encrypt(on: UInt32(index), constant.bytes.extracting(first: byteCount))
            } else {
                secure.encrypt(on: UInt32(index), out.bytes.extracting(start..<start + byteCount))
            }
            let range = start..<start + outBytes
            var buffer = out.mutableSpan
            byteCount = secure.takeRecords(UInt32(index), into: &buffer, range: range)
        }
        // The driver reads these bytes until the send completes. Neither table ever moves.
        let bytes = unsafe isConstant && secure == nil ? constant.base : out.base + start
        if unsafe !driver.send(UInt32(index), bytes, count: byteCount) {
            slots[index].isSending = true
        }
    }

    private mutating func renderRequests(for index: Int, count: Int, at start: Int) -> Int {
        var used = 0
        for position in 0..<count {
            let request = index * plan.pipeline + position
            let key = keys.next(&random)
            let reads = readBound > 0 && (readBound >> 32 > 0 || random.next() >> 32 < readBound)
            pending[request].isWrite = !reads
            if reads {
                out.write(read, at: start + used, key: key)
                used += read.count
                continue
            }
            out.write(write, at: start + used, key: key)
            if let events, write.stampOffset >= 0 {
                let stamp = events.recordPublish(key: key, sentNs: pending[request].startNs)
                pending[request].event = stamp.event
                let stampOffset = start + used + write.stampOffset
                var buffer = out.mutableSpan
                stamp.write(to: &buffer, at: stampOffset)
            }
            used += write.count
        }
        return used
    }

    // MARK: Connections

    private mutating func attachSocket(_ fd: Int32, at index: Int) {
        slots[index] = Slot(state: .open, fd: fd)
        openCount += 1
        driver.adoptSocket(UInt32(index), fd: fd)
        driver.startReceiving(UInt32(index))
    }

    /// If the connect fails, the next check for timeouts retries it.
    private mutating func reconnect(_ index: Int) {
        let number = plan.thread * plan.connections + index
        guard let fd = try? peer.openConnection(sourceIndex: number, index: index, secure: secure)
        else {
            stats.connectFailures += 1
            return
        }
        attachSocket(fd, at: index)
        markFree(index, at: Clock.monotonicNs())
    }

    /// Handles a connection that the server closed or that broke. This completes a reply that has
    /// no length.
    private mutating func handleDisconnect(on index: Int) {
        guard slots[index].state == .open else { return }
        if plan.wireProtocol == .http, slots[index].http.endsWithConnection,
            slots[index].pendingCount > 0
        {
            _ = recordReply(on: index, at: Clock.monotonicNs())
        }
        stats.disconnects += 1
        stats.lost += UInt64(slots[index].pendingCount)
        close(index)
    }

    private mutating func handleViolation(on index: Int) {
        stats.violations += 1
        stats.lost += UInt64(slots[index].pendingCount)
        close(index)
    }

    private mutating func close(_ index: Int) {
        abandonPending(on: index, at: Clock.monotonicNs())
        for position in 0..<idleCount where idle[position] == index {
            idleCount -= 1
            idle[position] = idle[idleCount]
            break
        }
        slots[index].state = .closing
        openCount -= 1
        driver.close(UInt32(index))
    }

    /// Abandons a connection's pending requests. Their wait so far counts as their latency.
    private mutating func abandonPending(on index: Int, at nowNs: UInt64) {
        while slots[index].pendingCount > 0 {
            let request = pending[index * plan.pipeline + Int(slots[index].next)]
            if request.startNs >= fromNs, request.startNs < untilNs {
                if plan.rate != nil { stats.fromSend.record(nowNs &- slots[index].sentNs) }
                let waitedNs = nowNs > request.startNs ? nowNs - request.startNs : 0
                if request.isWrite {
                    stats.writes.record(waitedNs)
                } else {
                    stats.reads.record(waitedNs)
                }
            }
            slots[index].next += 1
            slots[index].pendingCount -= 1
            pendingTotal -= 1
        }
    }

    private mutating func checkTimeouts(at nowNs: UInt64) {
        timeoutCheckAtNs = nowNs + Self.timeoutCheckNs
        for index in 0..<plan.connections {
            if slots[index].state == .none, isSending {
                reconnect(index)
                continue
            }
            guard slots[index].state == .open, slots[index].pendingCount > 0 else { continue }
            guard nowNs > slots[index].sentNs + plan.timeoutNs else { continue }
            stats.timedOut += UInt64(slots[index].pendingCount)
            close(index)
        }
        // A run with a request limit has no deadline that would end it without its server.
        let isCutOff =
            plan.requestsMax != nil && isSending
            && (0..<plan.connections).allSatisfy { slots[$0].state == .none }
        if isCutOff { stats.failure = "the server takes no more connections" }
        if isCutOff || Interrupt.wasReceived {
            control.interrupted.store(true, ordering: .relaxed)
        }
    }
}

extension PagedArray<UInt8> {
    @inline(__always)
    fileprivate mutating func write(
        _ request: borrowing RequestTemplate, at offset: Int, key: UInt32
    ) {
        var buffer = mutableSpan
        request.write(to: &buffer, at: offset, key: key)
    }
}
