import CMachine
import Glibc
import Machine
import Safety
import Synchronization

/// One thread that holds event streams and records which events each receives, and when.
///
/// It calls epoll and recvmsg(2) directly instead of using a driver, to get the kernel's receive
/// timestamps. The time until arrival counts against the server. The time from arrival to the read
/// counts against the generator.
///
/// It is safe because epoll's events hold only numbers here, and never a pointer.
@safe struct SubscriberLoop: ~Copyable {
    struct Plan: Sendable {
        var thread = 0
        var threads = 1
        var subscribers = 0
        var keys = 1
        var warmupNs: UInt64 = 0
        var durationNs: UInt64 = 0
        var drainNs: UInt64 = 0
        var staleNs: UInt64 = 0
        /// The number of writing threads to wait for. With none, the run ends after its duration.
        var writers = 1
        var isWebSocket = false
        /// Millions of events come: they are skimmed, and only the first subscriber's are timed.
        var isBusy = false
        /// Reading fills a processor. A single thread then stays on one, or the kernel would keep
        /// moving it onto those of a server on the same machine.
        var isFlooded = false
        /// Subscribers of all threads from this number on stop reading while events are written.
        var stoppedFrom = Int.max
        /// The streams on each socket of HTTP/2; nil: HTTP/1.1.
        var http2Streams: Int?
        /// A subscriber of a log is open once it has received `following`.
        var followsLog = false
        var receivesMessages = false
        /// Each socket loses its network for this long, and then has it for as long. 0: never.
        var outageNs: UInt64 = 0
        /// Subscribers stay away until `RunControl.stormNs` is set, and then all return at once.
        var isStorm = false

        var perLink: Int { http2Streams ?? 1 }
        var links: Int { (subscribers + perLink - 1) / perLink }
    }

    /// One subscriber.
    struct Slot {
        enum Phase: UInt8 {
            /// It waits for `retryNs`.
            case waiting
            /// It sends its request as soon as its socket is connected.
            case due
            case requested
            case open
            /// It got another status. Browsers don't ask again then.
            case refused
        }

        var key: UInt32
        /// This subscriber pauses reading while events are published.
        var isStopped: Bool
        var phase = Phase.due
        var wasNotifiedOfGap = false
        var hasFirstOutcome = false
        var wasClosedAtOnce = false
        /// The storm has begun, and this subscriber has not received its key's state again.
        var isAway = false
        /// The length of the subscriber's last event id, which is stored in `ids`.
        var idCount: UInt16 = 0
        /// The reconnect delay that the server asked for, and when that delay ends.
        var retryMs = SubscriberLoop.retryMs
        var retryNs: UInt64 = 0
        /// Of HTTP/2: its stream, and the bytes received since the last WINDOW_UPDATE.
        var streamID: UInt32 = 0
        var flowCount: UInt32 = 0
        var stream = EventStreamReader()
        var tracker = DeliveryTracker()
    }

    /// One socket. It carries `perLink` neighbouring subscribers.
    struct Link {
        var fd: Int32 = -1
        var isConnecting = false
        /// It has lost its network.
        var isCut = false
        /// When its next outage begins, or when the present one ends.
        var changeNs: UInt64 = .max
        var http = HTTPReplyReader()
        var webSocket = WebSocketReader()
        var frames = HTTP2Reader()
        /// Of HTTP/2: the streams that were used or skipped, the bytes received since the last
        /// WINDOW_UPDATE, and whether GOAWAY has come.
        var streams = 0
        var flowCount: UInt32 = 0
        var isGoingAway = false
    }

    /// When bytes were read, and when the last of them reached the TCP stack.
    struct ReceiveTime {
        var nowNs: UInt64
        var arrivedNs: UInt64
    }

    private static let eventsPerTurn = 512
    static let readBytes = 64 * 1024
    /// After a read, the thread sleeps this long to let events accumulate. A thread in
    /// epoll_wait(2) is woken for every event, and a server on the same machine pays for those
    /// wake-ups: two fifths of the cost of a delivery. The kernel's receive times don't change.
    private static let batchSleepNs = 100_000
    /// The reconnect delay, until a stream sets its own.
    static let retryMs: UInt32 = 500
    private static let tickMs: Int32 = 20
    /// How often to check whether all subscribers have received everything.
    private static let checkEveryNs: UInt64 = 20_000_000
    /// Opening gives up when no stream has been answered for this long.
    private static let openTimeoutNs: UInt64 = 30_000_000_000
    /// How many requests are sent before replies are read. This is below any listen backlog.
    private static let connectBurst = 100
    /// The same for HTTP/2, in sockets.
    private static let connectBurstLinks = 8

    let plan: Plan
    let peer: Peer
    private let log: EventLog?
    var stats = SubscriberStats()
    private let status: ThreadStatus<SubscriberStats>
    let control: RunControl
    let subscription: SubscribeRequest
    let request: RequestTemplate
    let secure: SecureConnections?
    let epollFD: Int32
    var slots: PagedArray<Slot>
    var links: PagedArray<Link>
    var ids: PagedArray<UInt8>
    private var receptions = PagedArray<SubscriberStats.Reception>.zeroes(EventLog.eventsMax)
    private var buffer = [UInt8](repeating: 0, count: readBytes)
    private var ready = unsafe [epoll_event](repeating: epoll_event(), count: eventsPerTurn)

    var headCache = ReplyHeadCache()
    var outcomeCount = 0
    private(set) var fromNs: UInt64 = .max
    private(set) var untilNs: UInt64 = .max
    /// Subscribers that wait for their time to reconnect, and those whose time has come.
    var waiting: [Int] = []
    var due: [Int] = []
    var timersAtNs: UInt64 = 0
    /// When the storm began; 0 before.
    var stormNs: UInt64 = 0
    /// The subscribers before this one have received everything.
    private var completeCount = 0
    /// The offset of the wall clock from the monotonic clock, refreshed every turn.
    private var wallOffsetNs: UInt64 = 0
    /// Of a busy topic: the outline of the last event that was parsed, and the number of the last
    /// event that all subscribers have reached.
    private var outline: EventOutline?
    private var reached: UInt32 = 0

    static func make(
        plan: Plan, peer: Peer, log: EventLog?, subscription: SubscribeRequest,
        status: ThreadStatus<SubscriberStats>, control: RunControl
    ) throws(SystemError) -> SubscriberLoop {
        guard subscription.template.count <= Self.requestBytesMax else {
            throw SystemError("subscribe", E2BIG, hint: "shorten the path or --header")
        }
        let epollFD = epoll_create1(Int32(EPOLL_CLOEXEC))
        guard epollFD >= 0 else {
            throw SystemError("epoll_create1", errno, hint: "raise ulimit -n")
        }
        let slots = try PagedArray(count: plan.subscribers) { index in
            let number = index * plan.threads + plan.thread
            return Slot(key: UInt32(number % plan.keys), isStopped: number >= plan.stoppedFrom)
        }
        let links = try PagedArray(count: plan.links) { _ in Link() }
        return SubscriberLoop(
            plan: plan, peer: peer, log: log, subscription: subscription, status: status,
            control: control, epollFD: epollFD, slots: slots, links: links)
    }

    private init(
        plan: Plan, peer: Peer, log: EventLog?, subscription: SubscribeRequest,
        status: ThreadStatus<SubscriberStats>,
        control: RunControl, epollFD: Int32, slots: consuming PagedArray<Slot>,
        links: consuming PagedArray<Link>
    ) {
        self.plan = plan
        self.peer = peer
        self.log = log
        self.subscription = subscription
        request = subscription.template
        let isHTTP2 = plan.http2Streams != nil
        secure = peer.tls.map {
            SecureConnections(
                $0, host: peer.host, count: plan.links, isHTTP2: isHTTP2, savesMemory: !plan.isBusy)
        }
        self.status = status
        self.control = control
        self.epollFD = epollFD
        self.slots = slots
        self.links = links
        ids = .zeroes(plan.subscribers * SubscribeRequest.idBytesMax)
    }

    /// Resets the connections, because an orderly close would keep their ports for a minute. Once
    /// half of the ports are taken, Linux searches for milliseconds in each connect(2). The
    /// `HandshakeProbe` of a later run would then make that run's requests late.
    deinit {
        for link in 0..<plan.links where links[link].fd >= 0 {
            SocketOption.enableResetOnClose(of: links[link].fd)
            close(links[link].fd)
        }
        close(epollFD)
    }

    // MARK: The run

    /// Opens all streams and waits for the heads of their replies. Throws when the first cannot be
    /// opened; later failures are only counted.
    mutating func connect() throws(SystemError) {
        let beganNs = Clock.monotonicNs()
        let burstLinks = max(Self.connectBurstLinks, peer.batchSize)
        let burst = max(Self.connectBurst, plan.perLink * burstLinks)
        var isReplying = true
        let (threads, thread) = (plan.threads, plan.thread)
        for batch in peer.batches(of: plan.links) where !Interrupt.wasReceived {
            let outcomes = peer.openConnections(indices: batch, secure: secure) {
                $0 * threads + thread
            }
            for (link, outcome) in zip(batch, outcomes) {
                do throws(SystemError) {
                    try attachSocket(outcome, at: link, isConnecting: false)
                } catch {
                    if link == 0 { throw error }
                }
            }
            let requested = subscribers(on: batch.upperBound - 1).upperBound
            if isReplying { isReplying = wait(forReplies: requested - burst) }
        }
        if isReplying { _ = wait(forReplies: plan.subscribers) }
        stats.connectNs = Clock.monotonicNs() - beganNs
        status.progress.store(0, ordering: .relaxed)
    }

    /// False if the server has stopped answering.
    private mutating func wait(forReplies count: Int) -> Bool {
        var deadlineNs = Clock.monotonicNs() + Self.openTimeoutNs
        while outcomeCount < count {
            let before = outcomeCount
            runTurn()
            status.progress.store(UInt64(outcomeCount), ordering: .relaxed)
            let nowNs = Clock.monotonicNs()
            if outcomeCount > before { deadlineNs = nowNs + Self.openTimeoutNs }
            if nowNs >= deadlineNs || Interrupt.wasReceived { return false }
        }
        return true
    }

    mutating func run(startNs: UInt64) {
        if plan.isFlooded, plan.threads == 1 { Host.keepThreadOnItsProcessor() }
        fromNs = startNs + plan.warmupNs
        untilNs = fromNs + plan.durationNs
        var processorAtStart = ProcessorTime()
        var deadlineNs: UInt64?
        var accepted: [UInt32] = []
        var checkAtNs: UInt64 = 0
        setStoppedSubscribers(reading: false)
        scheduleOutages(from: startNs)
        while true {
            runTurn()
            let nowNs = Clock.monotonicNs()
            if stats.startNs == 0, nowNs >= fromNs, !plan.isStorm || stormNs > 0 {
                stats.startNs = max(fromNs, stormNs)
                processorAtStart = .now()
            }
            let count = plan.isStorm ? stats.stormRecovery.count : stats.received
            status.progress.store(count, ordering: .relaxed)
            let isInterrupted = control.interrupted.load(ordering: .relaxed)
            if stats.endNs == 0, nowNs >= untilNs || isInterrupted {
                stats.endNs = nowNs
                stats.processor = .now().since(processorAtStart)
            }
            let isOver =
                plan.writers > 0
                ? control.sendersDone.load(ordering: .acquiring) >= plan.writers
                : stats.endNs > 0
            guard isOver else { continue }
            if deadlineNs == nil {
                deadlineNs = nowNs + (plan.writers > 0 ? plan.drainNs : 0)
                accepted = acceptedEventsPerKey()
                setStoppedSubscribers(reading: true)
            }
            if nowNs >= deadlineNs ?? 0 { break }
            if nowNs >= checkAtNs, stats.endNs > 0 {
                if hasReceivedAll(accepted) { break }
                checkAtNs = nowNs + Self.checkEveryNs
            }
        }
        recordFinalCounts()
    }

    // MARK: Totals

    /// For each key, the events that the server accepted in the measured time.
    private func acceptedEventsPerKey() -> [UInt32] {
        var accepted = [UInt32](repeating: 0, count: plan.keys)
        guard let log else { return accepted }
        log.forEachAcknowledged(fromNs: fromNs, untilNs: untilNs) { _, event in
            accepted[Int(event.key)] += 1
        }
        return accepted
    }

    /// Whether every event was received or reported as skipped, and every subscriber has the newest
    /// state. Both are checked, because a reported skip count may include other events.
    private mutating func hasReceivedAll(_ accepted: [UInt32]) -> Bool {
        while completeCount < plan.subscribers {
            let slot = slots[completeCount]
            guard slot.tracker.missingEvents(of: accepted[Int(slot.key)]).missed == 0,
                hasLastEvent(completeCount)
            else { return false }
            if plan.outageNs > 0 {
                let isCut = links[completeCount / plan.perLink].isCut
                guard slot.phase == .open, !isCut else { return false }
            }
            completeCount += 1
        }
        return true
    }

    /// A record's last state always arrives. The last message may be one that `lagged` counts.
    private func hasLastEvent(_ index: Int) -> Bool {
        let slot = slots[index]
        if plan.receivesMessages, slot.wasNotifiedOfGap { return true }
        return log?.hasFinalValue(highest: slot.tracker.highest, ofKey: slot.key) ?? true
    }

    private mutating func recordFinalCounts() {
        stats.events = (0..<(log?.count ?? 0)).map { receptions[$0] }
        let accepted = acceptedEventsPerKey()
        for index in 0..<plan.subscribers {
            let key = slots[index].key
            let missing = slots[index].tracker.missingEvents(of: accepted[Int(key)])
            let isFinal = hasLastEvent(index)
            if slots[index].phase == .open { stats.openAtEnd += 1 }
            if slots[index].isStopped {
                stats.stopped.subscribers += 1
                stats.stopped.missed += UInt64(missing.missed)
                stats.stopped.conflated += UInt64(missing.conflated)
                stats.stopped.notified += slots[index].wasNotifiedOfGap ? 1 : 0
                stats.stopped.behindAtEnd += isFinal ? 0 : 1
            } else {
                stats.missed += UInt64(missing.missed)
                stats.conflated += UInt64(missing.conflated)
                stats.behindAtEnd += isFinal ? 0 : 1
            }
        }
    }

    /// Pauses or resumes reading for the subscribers that are marked `isStopped`.
    private func setStoppedSubscribers(reading isReading: Bool) {
        guard plan.http2Streams == nil else { return }
        for link in 0..<plan.links where slots[link].isStopped && links[link].fd >= 0 {
            // Remove the socket from epoll: otherwise a hang-up could still be reported and cause a
            // read.
            updateEpoll(link, operation: isReading ? EPOLL_CTL_ADD : EPOLL_CTL_DEL)
        }
    }

    // MARK: Reading

    private mutating func runTurn() {
        let waitMs = due.isEmpty ? Self.tickMs : 0
        let count = unsafe epoll_wait(epollFD, &ready, Int32(Self.eventsPerTurn), waitMs)
        let nowNs = Clock.monotonicNs()
        wallOffsetNs = WallClock.nowNs() &- nowNs
        for index in 0..<Int(max(count, 0)) {
            let link = unsafe Int(ready[index].data.u64)
            if links[link].isConnecting { finishConnect(link) } else { readSocket(link) }
        }
        if plan.isBusy, count > 0 { reportProgressToWriters() }
        if count > 0, count < Self.eventsPerTurn, due.isEmpty { sleepToBatchEvents() }
        reconnectDueSubscribers(at: nowNs)
    }

    /// Tells the writers how far the slowest subscriber that reads has come.
    private mutating func reportProgressToWriters() {
        var slowest = UInt32.max
        for index in 0..<plan.subscribers where slots[index].phase == .open {
            if !slots[index].isStopped {
                slowest = min(slowest, slots[index].tracker.highest)
            }
        }
        guard slowest != .max, slowest > reached else { return }
        control.reached.add(Int(slowest - reached), ordering: .relaxed)
        reached = slowest
    }

    private func sleepToBatchEvents() {
        var span = timespec(tv_sec: 0, tv_nsec: Self.batchSleepNs)
        unsafe nanosleep(&span, nil)
    }

    private mutating func readSocket(_ link: Int) {
        let (count, wallNs) = TimedReceive.read(links[link].fd, into: &buffer)
        if count == 0 { return handleDisconnect(on: link) }
        if count < 0 {
            if errno != EAGAIN, errno != EINTR { handleDisconnect(on: link) }
            return
        }
        let arrivedNs = wallNs.map { $0 &- wallOffsetNs } ?? 0
        let time = ReceiveTime(nowNs: Clock.monotonicNs(), arrivedNs: arrivedNs)
        stats.bytesIn += UInt64(count)
        let input = buffer
        let bytes = input.bytes.extracting(first: count)
        guard let secure else { return handleInput(on: link, bytes, at: time) }
        secure.feedCiphertext(on: UInt32(link), bytes)
        while links[link].fd >= 0, let (plain, count) = secure.decryptNextRecord(UInt32(link)) {
            handleInput(on: link, plain.bytes.extracting(first: count), at: time)
        }
    }

    /// Handles the next bytes of a subscriber's stream.
    mutating func handleStreamBytes(for index: Int, _ bytes: RawSpan, at time: ReceiveTime) {
        var used = 0
        while used < bytes.count {
            let rest = bytes.extracting(droppingFirst: used)
            let skims = plan.isBusy && isBetweenEvents(index)
            if skims, !slots[index].tracker.awaitsState, let outline,
                let stamp = outline.stamp(in: rest)
            {
                recordEvent(for: index, stamp: stamp, isState: false, at: time)
                used += outline.byteCount
                continue
            }
            let consumed =
                plan.isWebSocket
                ? readWebSocketMessage(for: index, from: rest, at: time)
                : readSSEEvent(for: index, from: rest, at: time)
            if skims, isBetweenEvents(index) {
                outline = EventOutline(rest.extracting(first: consumed))
            }
            used += consumed
        }
    }

    private func isBetweenEvents(_ index: Int) -> Bool {
        plan.isWebSocket
            ? links[index].webSocket.isBetweenMessages : slots[index].stream.isBetweenEvents
    }

    private mutating func readSSEEvent(for index: Int, from bytes: RawSpan, at time: ReceiveTime)
        -> Int
    {
        let step = slots[index].stream.parse(bytes)
        if let assembled = step.assembled {
            handle(step, in: assembled.bytes, for: index, at: time)
        } else {
            handle(step, in: bytes, for: index, at: time)
        }
        return step.kind == .violation ? bytes.count : step.consumed
    }

    private mutating func handle(
        _ step: EventStreamReader.Step, in text: RawSpan, for index: Int, at time: ReceiveTime
    ) {
        if let retryMs = step.retryMs { slots[index].retryMs = retryMs }
        switch step.kind {
        case .needMore: break
        case .idle:
            if step.hasComment { stats.comments += 1 }
            if let id = step.id, !id.isEmpty { saveLastEventID(text.extracting(id), for: index) }
        case .event: handleMessage(for: index, LiveMessage(step, in: text), at: time)
        case .violation: stats.violations += 1
        }
    }

    private mutating func readWebSocketMessage(
        for index: Int, from bytes: RawSpan, at time: ReceiveTime
    ) -> Int {
        let step = links[index].webSocket.parse(bytes)
        if let assembled = step.assembled {
            handle(step, in: assembled.bytes, for: index, at: time)
        } else {
            handle(step, in: bytes, for: index, at: time)
        }
        return step.kind == .violation ? bytes.count : step.consumed
    }

    private mutating func handle(
        _ step: WebSocketReader.Step, in text: RawSpan, for index: Int, at time: ReceiveTime
    ) {
        let data = text.extracting(step.data)
        switch step.kind {
        case .needMore, .close: break
        case .pong: stats.comments += 1
        case .ping:
            stats.comments += 1
            // A client's frames are masked; a mask of zeroes leaves the bytes as they are.
            let head: [UInt8] = [0x8A, 0x80 | UInt8(data.count), 0, 0, 0, 0]
            send(head + [UInt8](data), on: index)
        case .message: handleMessage(for: index, LiveMessage(webSocket: data), at: time)
        case .violation: stats.violations += 1
        }
    }

    private mutating func handleMessage(
        for index: Int, _ message: LiveMessage, at time: ReceiveTime
    ) {
        if !message.id.isEmpty { saveLastEventID(message.id, for: index) }
        switch message.kind {
        case .change:
            if slots[index].isAway {
                slots[index].isAway = false
                stats.stormRecovery.record(time.nowNs - stormNs)
            }
        case .following:
            recordFirstOutcome(for: index, isOpen: true)
            return
        case .lagged:
            stats.lagged += 1
            let skipped = message.skipped
            stats.skippedReported += UInt64(skipped)
            slots[index].tracker.didLag(skipped: skipped)
            slots[index].wasNotifiedOfGap = true
            return
        case .reset:
            stats.resets += 1
            slots[index].tracker.didReset()
            return
        case .bye:
            stats.byes += 1
            return
        }
        let stamp = Stamp.find(in: message.data)
        let isState = slots[index].tracker.awaitsState && message.isInitial
        recordEvent(for: index, stamp: stamp, isState: isState, at: time)
    }

    @inline(__always)
    private mutating func recordEvent(
        for index: Int, stamp: Stamp?, isState: Bool, at time: ReceiveTime
    ) {
        guard let log, let stamp, stamp.run == log.run, stamp.key == slots[index].key else {
            stats.foreign += 1
            return
        }
        stats.received += 1
        let isMeasured = stamp.sentNs >= fromNs && stamp.sentNs < untilNs
        let newestBefore = slots[index].tracker.newestEvent
        let verdict = slots[index].tracker.recordEvent(
            stamp, isState: isState, isMeasured: isMeasured)
        if isState { stats.initial += 1 }
        guard isMeasured || (isState && verdict == .outOfOrder) else { return }
        let isStopped = slots[index].isStopped
        switch verdict {
        case .duplicate where isStopped: stats.stopped.duplicates += 1
        case .duplicate: stats.duplicates += 1
        case .outOfOrder where isStopped: stats.stopped.outOfOrder += 1
        case .outOfOrder: stats.outOfOrder += 1
        case .new, .overtaken, .state: break
        }
        guard verdict != .duplicate, !isState else { return }
        guard !isStopped else {
            stats.stopped.deliveries += 1
            return
        }
        stats.deliveries += 1
        guard !plan.isBusy || index == 0 else { return }
        recordLatency(
            of: stamp, newestBefore: newestBefore, isNew: verdict == .new, at: time, log: log)
    }

    private mutating func recordLatency(
        of stamp: Stamp, newestBefore: UInt32, isNew: Bool, at time: ReceiveTime, log: EventLog
    ) {
        let nowNs = time.nowNs
        let arrivedNs = time.arrivedNs
        let tookNs = nowNs > stamp.sentNs ? nowNs - stamp.sentNs : 0
        stats.delivery.record(tookNs)
        if tookNs > plan.staleNs { stats.stale += 1 }
        if isNew {
            // Staleness: the time since the first change after the previously received event.
            let sinceNs = newestBefore > 0 ? log.behindSinceNs(event: newestBefore - 1) : nil
            let sinceOrSentNs = sinceNs ?? stamp.sentNs
            stats.staleness.record(nowNs > sinceOrSentNs ? nowNs - sinceOrSentNs : 0)
        }
        var kernelNs = tookNs
        if arrivedNs > 0 {
            kernelNs = arrivedNs > stamp.sentNs ? min(arrivedNs - stamp.sentNs, tookNs) : 0
            stats.kernelDelivery.record(kernelNs)
            stats.readDelay.record(nowNs > arrivedNs ? nowNs - arrivedNs : 0)
        }
        guard stamp.event < EventLog.eventsMax else { return }
        receptions[Int(stamp.event)].merge(
            .init(
                receivedBy: 1, lastNs: Self.latencyUnits(ns: tookNs),
                lastKernelNs: Self.latencyUnits(ns: kernelNs)))
    }

    private static func latencyUnits(ns: UInt64) -> UInt32 {
        UInt32(clamping: ns / SubscriberStats.lastUnitNs)
    }

    /// Saves the event id from which the subscriber resumes after a reconnect. A skimmed event's id
    /// is not read, so the subscribers of a busy topic don't resume.
    private mutating func saveLastEventID(_ id: RawSpan, for index: Int) {
        guard !plan.isBusy, id.count <= SubscribeRequest.idBytesMax else {
            slots[index].idCount = 0
            return
        }
        slots[index].idCount = UInt16(id.count)
        var buffer = ids.mutableSpan
        buffer.write(id, at: index * SubscribeRequest.idBytesMax)
    }
}

/// The clock of the kernel's receive times, which an operator may set.
enum WallClock {
    static func nowNs() -> UInt64 {
        var time = timespec()
        unsafe clock_gettime(CLOCK_REALTIME, &time)
        return UInt64(time.tv_sec) &* 1_000_000_000 &+ UInt64(time.tv_nsec)
    }
}
