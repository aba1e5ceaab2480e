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
@safe struct ListenerLoop: ~Copyable {
    struct Plan: Sendable {
        var thread = 0
        var threads = 1
        var listeners = 0
        var keys = 1
        var warmupNs: UInt64 = 0
        var durationNs: UInt64 = 0
        var drainNs: UInt64 = 0
        var staleNs: UInt64 = 0
        /// The number of writing threads to wait for. With none, the run ends after its duration.
        var writers = 1
        var isWebSocket = false
        /// Millions of events come: they are skimmed, and only the first listener's are timed.
        var isBusy = false
        /// Listeners of all threads from this number on stop reading while events are written.
        var stoppedFrom = Int.max
        /// The streams on each socket of HTTP/2; nil: HTTP/1.1.
        var http2Streams: Int?
        /// A listener of a log is open once it has received `following`.
        var followsLog = false
        var hearsMessages = false
        /// Each socket loses its network for this long, and then has it for as long. 0: never.
        var outageNs: UInt64 = 0
        /// Listeners stay away until `RunControl.stormNs` is set, and then all return at once.
        var isStorm = false

        var perLink: Int { http2Streams ?? 1 }
        var links: Int { (listeners + perLink - 1) / perLink }
    }

    /// One listener.
    struct Slot {
        enum Phase: UInt8 {
            /// It waits for `retryNs`.
            case waiting
            /// It asks as soon as its socket is connected.
            case due
            case asked
            case open
            /// It got another status. Browsers don't ask again then.
            case refused
        }

        var key: UInt32
        /// This listener pauses reading while events are published.
        var isStopped: Bool
        var phase = Phase.due
        var wasTold = false
        var isSettled = false
        var wasClosedAtOnce = false
        /// The storm has begun, and this listener has not received its key's state again.
        var isAway = false
        /// The length of the listener's last event id, which is stored in `ids`.
        var idCount: UInt16 = 0
        /// The reconnect delay that the server asked for, and when that delay ends.
        var retryMs = ListenerLoop.retryMs
        var retryNs: UInt64 = 0
        /// Of HTTP/2: its stream, and the bytes received since the last WINDOW_UPDATE.
        var streamID: UInt32 = 0
        var flowCount: UInt32 = 0
        var stream = EventStreamReader()
        var account = Account()
    }

    /// One socket. It carries `perLink` neighbouring listeners.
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
        var isGoing = false
    }

    /// When bytes were read, and when the last of them reached the TCP stack.
    struct Moment {
        var nowNs: UInt64
        var arrivedNs: UInt64
    }

    private static let eventsPerTurn = 512
    static let readBytes = 64 * 1024
    /// After a read, the thread sleeps this long to let events accumulate. A thread in
    /// epoll_wait(2) is woken for every event, and a server on the same machine pays for those
    /// wake-ups: two fifths of the cost of a delivery. The kernel's receive times don't change.
    private static let gatherNs = 100_000
    /// The reconnect delay, until a stream sets its own.
    static let retryMs: UInt32 = 500
    private static let tickMs: Int32 = 20
    /// How often to check whether all listeners have received everything.
    private static let lookEveryNs: UInt64 = 20_000_000
    /// Opening gives up when no stream has been answered for this long.
    private static let settleNs: UInt64 = 30_000_000_000
    /// How many requests are sent before replies are read. This is below any listen backlog.
    private static let connectBurst = 100
    /// The same for HTTP/2, in sockets.
    private static let connectBurstLinks = 8

    let plan: Plan
    let peer: Peer
    private let log: EventLog?
    var stats = ListenerStats()
    private let status: ThreadStatus<ListenerStats>
    let control: RunControl
    let subscription: SubscriptionText
    let request: RequestTemplate
    let secure: SecureConnections?
    let epollFD: Int32
    var slots: PagedArray<Slot>
    var links: PagedArray<Link>
    var ids: PagedArray<UInt8>
    private var receptions = PagedArray<ListenerStats.Reception>.zeroes(EventLog.eventsMax)
    private var buffer = [UInt8](repeating: 0, count: readBytes)
    private var ready = unsafe [epoll_event](repeating: epoll_event(), count: eventsPerTurn)

    var known = KnownHead()
    var settled = 0
    private(set) var fromNs: UInt64 = .max
    private(set) var untilNs: UInt64 = .max
    /// Listeners that wait for their time to reconnect, and those whose time has come.
    var waiting: [Int] = []
    var due: [Int] = []
    var timersAtNs: UInt64 = 0
    /// When the storm began; 0 before.
    var stormNs: UInt64 = 0
    /// The listeners before this one have received everything.
    private var completeCount = 0
    /// The offset of the wall clock from the monotonic clock, refreshed every turn.
    private var wallOffsetNs: UInt64 = 0
    /// Of a busy topic: the shape of the last event that was parsed, and the number of the last
    /// event that all listeners have reached.
    private var shape: EventShape?
    private var reached: UInt32 = 0

    static func make(
        plan: Plan, peer: Peer, log: EventLog?, subscription: SubscriptionText,
        status: ThreadStatus<ListenerStats>, control: RunControl
    ) throws(SystemError) -> ListenerLoop {
        guard subscription.template.count <= Self.requestBytesMax else {
            throw SystemError("subscribe", E2BIG, hint: "shorten the path or --header")
        }
        let epollFD = epoll_create1(Int32(EPOLL_CLOEXEC))
        guard epollFD >= 0 else {
            throw SystemError("epoll_create1", errno, hint: "raise ulimit -n")
        }
        let slots = try PagedArray(count: plan.listeners) { index in
            let number = index * plan.threads + plan.thread
            return Slot(key: UInt32(number % plan.keys), isStopped: number >= plan.stoppedFrom)
        }
        let links = try PagedArray(count: plan.links) { _ in Link() }
        return ListenerLoop(
            plan: plan, peer: peer, log: log, subscription: subscription, status: status,
            control: control, epollFD: epollFD, slots: slots, links: links)
    }

    private init(
        plan: Plan, peer: Peer, log: EventLog?, subscription: SubscriptionText,
        status: ThreadStatus<ListenerStats>,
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
        ids = .zeroes(plan.listeners * SubscriptionText.idBytesMax)
    }

    deinit {
        for link in 0..<plan.links where links[link].fd >= 0 { close(links[link].fd) }
        close(epollFD)
    }

    // MARK: The run

    /// Opens all streams and waits for the heads of their replies. Throws when the first cannot be
    /// opened; later failures are only counted.
    mutating func connect() throws(SystemError) {
        let beganNs = Clock.monotonicNs()
        let burstLinks = max(Self.connectBurstLinks, peer.batchSize)
        let burst = max(Self.connectBurst, plan.perLink * burstLinks)
        var isAnswering = true
        let (threads, thread) = (plan.threads, plan.thread)
        for batch in peer.batches(of: plan.links) where !Interrupt.hasCome {
            let outcomes = peer.open(indices: batch, secure: secure) { $0 * threads + thread }
            for (link, outcome) in zip(batch, outcomes) {
                do throws(SystemError) {
                    try adopt(outcome, at: link, isConnecting: false)
                } catch {
                    if link == 0 { throw error }
                }
            }
            let asked = members(batch.upperBound - 1).upperBound
            if isAnswering { isAnswering = wait(forAnswers: asked - burst) }
        }
        if isAnswering { _ = wait(forAnswers: plan.listeners) }
        stats.connectNs = Clock.monotonicNs() - beganNs
        status.progress.store(0, ordering: .relaxed)
    }

    /// False if the server has stopped answering.
    private mutating func wait(forAnswers count: Int) -> Bool {
        var deadlineNs = Clock.monotonicNs() + Self.settleNs
        while settled < count {
            let before = settled
            turn()
            status.progress.store(UInt64(settled), ordering: .relaxed)
            let nowNs = Clock.monotonicNs()
            if settled > before { deadlineNs = nowNs + Self.settleNs }
            if nowNs >= deadlineNs || Interrupt.hasCome { return false }
        }
        return true
    }

    mutating func run(startNs: UInt64) {
        fromNs = startNs + plan.warmupNs
        untilNs = fromNs + plan.durationNs
        var processorAtStart = ProcessorTime()
        var deadlineNs: UInt64?
        var taken: [UInt32] = []
        var lookAtNs: UInt64 = 0
        listen(false)
        planOutages(from: startNs)
        while true {
            turn()
            let nowNs = Clock.monotonicNs()
            if stats.startNs == 0, nowNs >= fromNs, !plan.isStorm || stormNs > 0 {
                stats.startNs = max(fromNs, stormNs)
                processorAtStart = .now()
            }
            let count = plan.isStorm ? stats.back.count : stats.received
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
                taken = takenPerKey()
                listen(true)
            }
            if nowNs >= deadlineNs ?? 0 { break }
            if nowNs >= lookAtNs, stats.endNs > 0 {
                if isComplete(taken) { break }
                lookAtNs = nowNs + Self.lookEveryNs
            }
        }
        settleAccounts()
    }

    // MARK: Accounts

    /// For each key, the events that the server accepted in the measured time.
    private func takenPerKey() -> [UInt32] {
        var taken = [UInt32](repeating: 0, count: plan.keys)
        guard let log else { return taken }
        log.forEachAcknowledged(fromNs: fromNs, untilNs: untilNs) { _, event in
            taken[Int(event.key)] += 1
        }
        return taken
    }

    /// Whether every event was received or reported as skipped, and every listener has the newest
    /// state. Both are checked, because a reported skip count may include other events.
    private mutating func isComplete(_ taken: [UInt32]) -> Bool {
        while completeCount < plan.listeners {
            let slot = slots[completeCount]
            guard slot.account.unheard(of: taken[Int(slot.key)]).missed == 0,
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
        if plan.hearsMessages, slot.wasTold { return true }
        return log?.isFinal(slot.account.highest, ofKey: slot.key) ?? true
    }

    private mutating func settleAccounts() {
        stats.events = (0..<(log?.count ?? 0)).map { receptions[$0] }
        let taken = takenPerKey()
        for index in 0..<plan.listeners {
            let key = slots[index].key
            let unheard = slots[index].account.unheard(of: taken[Int(key)])
            let isFinal = hasLastEvent(index)
            if slots[index].phase == .open { stats.openAtEnd += 1 }
            if slots[index].isStopped {
                stats.stopped.listeners += 1
                stats.stopped.missed += UInt64(unheard.missed)
                stats.stopped.conflated += UInt64(unheard.conflated)
                stats.stopped.told += slots[index].wasTold ? 1 : 0
                stats.stopped.behindAtEnd += isFinal ? 0 : 1
            } else {
                stats.missed += UInt64(unheard.missed)
                stats.conflated += UInt64(unheard.conflated)
                stats.behindAtEnd += isFinal ? 0 : 1
            }
        }
    }

    /// Pauses or resumes reading for the listeners that are marked `isStopped`.
    private func listen(_ isListening: Bool) {
        guard plan.http2Streams == nil else { return }
        for link in 0..<plan.links where slots[link].isStopped && links[link].fd >= 0 {
            // Remove the socket from epoll: otherwise a hang-up could still be reported and cause a
            // read.
            watch(link, isListening ? EPOLL_CTL_ADD : EPOLL_CTL_DEL)
        }
    }

    // MARK: Reading

    private mutating func turn() {
        let waitMs = due.isEmpty ? Self.tickMs : 0
        let count = unsafe epoll_wait(epollFD, &ready, Int32(Self.eventsPerTurn), waitMs)
        let nowNs = Clock.monotonicNs()
        wallOffsetNs = WallClock.nowNs() &- nowNs
        for place in 0..<Int(max(count, 0)) {
            let link = unsafe Int(ready[place].data.u64)
            if links[link].isConnecting { connected(link) } else { readOnce(link) }
        }
        if plan.isBusy, count > 0 { tellWriters() }
        if count > 0, count < Self.eventsPerTurn, due.isEmpty { gather() }
        reconnect(nowNs)
    }

    /// Tells the writers how far the slowest listener that reads has come.
    private mutating func tellWriters() {
        var least = UInt32.max
        for index in 0..<plan.listeners where slots[index].phase == .open {
            if !slots[index].isStopped {
                least = min(least, slots[index].account.highest)
            }
        }
        guard least != .max, least > reached else { return }
        control.reached.add(Int(least - reached), ordering: .relaxed)
        reached = least
    }

    private func gather() {
        var span = timespec(tv_sec: 0, tv_nsec: Self.gatherNs)
        unsafe nanosleep(&span, nil)
    }

    private mutating func readOnce(_ link: Int) {
        let (count, wallNs) = TimedReceive.read(links[link].fd, into: &buffer)
        if count == 0 { return lost(link) }
        if count < 0 {
            if errno != EAGAIN, errno != EINTR { lost(link) }
            return
        }
        let arrivedNs = wallNs.map { $0 &- wallOffsetNs } ?? 0
        let moment = Moment(nowNs: Clock.monotonicNs(), arrivedNs: arrivedNs)
        stats.bytesIn += UInt64(count)
        let input = buffer
        let bytes = input.bytes.extracting(first: count)
        guard let secure else { return read(link, bytes, moment) }
        secure.receive(UInt32(link), bytes)
        while links[link].fd >= 0, let (plain, count) = secure.decrypt(UInt32(link)) {
            read(link, plain.bytes.extracting(first: count), moment)
        }
    }

    /// Takes the next bytes of a listener's stream.
    mutating func hear(_ index: Int, _ bytes: RawSpan, _ moment: Moment) {
        var used = 0
        while used < bytes.count {
            let rest = bytes.extracting(droppingFirst: used)
            let skims = plan.isBusy && isBetweenEvents(index)
            if skims, !slots[index].account.awaitsState, let shape,
                let stamp = shape.stamp(in: rest)
            {
                account(index, stamp, isState: false, moment)
                used += shape.byteCount
                continue
            }
            let taken =
                plan.isWebSocket
                ? hearMessage(index, rest, moment)
                : hearEvent(index, rest, moment)
            if skims, isBetweenEvents(index) { shape = EventShape(rest.extracting(first: taken)) }
            used += taken
        }
    }

    private func isBetweenEvents(_ index: Int) -> Bool {
        plan.isWebSocket
            ? links[index].webSocket.isBetweenMessages : slots[index].stream.isBetweenEvents
    }

    private mutating func hearEvent(_ index: Int, _ bytes: RawSpan, _ moment: Moment) -> Int {
        let step = slots[index].stream.next(bytes)
        if let gathered = step.gathered {
            take(step, in: gathered.bytes, index, moment)
        } else {
            take(step, in: bytes, index, moment)
        }
        return step.kind == .violation ? bytes.count : step.consumed
    }

    private mutating func take(
        _ step: EventStreamReader.Step, in text: RawSpan, _ index: Int, _ moment: Moment
    ) {
        if let retryMs = step.retryMs { slots[index].retryMs = retryMs }
        switch step.kind {
        case .needMore: break
        case .idle:
            if step.hasComment { stats.comments += 1 }
            if let id = step.id, !id.isEmpty { keep(text.extracting(id), index) }
        case .event: note(index, LiveMessage(step, in: text), moment)
        case .violation: stats.violations += 1
        }
    }

    private mutating func hearMessage(_ index: Int, _ bytes: RawSpan, _ moment: Moment) -> Int {
        let step = links[index].webSocket.next(bytes)
        if let gathered = step.gathered {
            take(step, in: gathered.bytes, index, moment)
        } else {
            take(step, in: bytes, index, moment)
        }
        return step.kind == .violation ? bytes.count : step.consumed
    }

    private mutating func take(
        _ step: WebSocketReader.Step, in text: RawSpan, _ index: Int, _ moment: Moment
    ) {
        let data = text.extracting(step.data)
        switch step.kind {
        case .needMore, .close: break
        case .pong: stats.comments += 1
        case .ping:
            stats.comments += 1
            // A client's frames are masked; a mask of zeroes leaves the bytes as they are.
            let head: [UInt8] = [0x8A, 0x80 | UInt8(data.count), 0, 0, 0, 0]
            send(head + [UInt8](data), index)
        case .message: note(index, LiveMessage(webSocket: data), moment)
        case .violation: stats.violations += 1
        }
    }

    private mutating func note(_ index: Int, _ message: LiveMessage, _ moment: Moment) {
        if !message.id.isEmpty { keep(message.id, index) }
        switch message.kind {
        case .change:
            if slots[index].isAway {
                slots[index].isAway = false
                stats.back.record(moment.nowNs - stormNs)
            }
        case .following:
            settle(index, isOpen: true)
            return
        case .lagged:
            stats.lagged += 1
            let skipped = message.skipped
            stats.skippedSaid += UInt64(skipped)
            slots[index].account.lagged(skipped: skipped)
            slots[index].wasTold = true
            return
        case .reset:
            stats.resets += 1
            slots[index].account.reset()
            return
        case .bye:
            stats.byes += 1
            return
        }
        let stamp = Stamp.find(in: message.data)
        let isState = slots[index].account.awaitsState && message.isInitial
        account(index, stamp, isState: isState, moment)
    }

    @inline(__always)
    private mutating func account(_ index: Int, _ stamp: Stamp?, isState: Bool, _ moment: Moment) {
        guard let log, let stamp, stamp.run == log.run, stamp.key == slots[index].key else {
            stats.foreign += 1
            return
        }
        stats.received += 1
        let isMeasured = stamp.sentNs >= fromNs && stamp.sentNs < untilNs
        let newestBefore = slots[index].account.newestEvent
        let verdict = slots[index].account.noteEvent(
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
        time(stamp, newestBefore: newestBefore, isNew: verdict == .new, moment, log)
    }

    private mutating func time(
        _ stamp: Stamp, newestBefore: UInt32, isNew: Bool, _ moment: Moment, _ log: EventLog
    ) {
        let nowNs = moment.nowNs
        let arrivedNs = moment.arrivedNs
        let tookNs = nowNs > stamp.sentNs ? nowNs - stamp.sentNs : 0
        stats.delivery.record(tookNs)
        if tookNs > plan.staleNs { stats.stale += 1 }
        if isNew {
            // Staleness: the time since the first change after the previously received event.
            let sinceNs = newestBefore > 0 ? log.behindSinceNs(event: newestBefore - 1) : nil
            let sinceOrSentNs = sinceNs ?? stamp.sentNs
            stats.behind.record(nowNs > sinceOrSentNs ? nowNs - sinceOrSentNs : 0)
        }
        var kernelNs = tookNs
        if arrivedNs > 0 {
            kernelNs = arrivedNs > stamp.sentNs ? min(arrivedNs - stamp.sentNs, tookNs) : 0
            stats.kernelDelivery.record(kernelNs)
            stats.readDelay.record(nowNs > arrivedNs ? nowNs - arrivedNs : 0)
        }
        guard stamp.event < EventLog.eventsMax else { return }
        receptions[Int(stamp.event)].merge(
            .init(heardBy: 1, lastNs: Self.units(tookNs), lastKernelNs: Self.units(kernelNs)))
    }

    private static func units(_ ns: UInt64) -> UInt32 {
        UInt32(clamping: ns / ListenerStats.lastUnitNs)
    }

    /// Saves the event id from which the listener resumes after a reconnect. A skimmed event's id
    /// is not read, so the listeners of a busy topic don't resume.
    private mutating func keep(_ id: RawSpan, _ index: Int) {
        guard !plan.isBusy, id.count <= SubscriptionText.idBytesMax else {
            slots[index].idCount = 0
            return
        }
        slots[index].idCount = UInt16(id.count)
        var room = ids.mutableSpan
        room.write(id, at: index * SubscriptionText.idBytesMax)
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
