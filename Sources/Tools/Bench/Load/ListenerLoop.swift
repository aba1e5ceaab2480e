import CMachine
import Glibc
import Machine
import Synchronization

/// One thread that holds event streams and records which events each receives, and when.
///
/// It calls epoll and recvmsg(2) directly instead of using a driver, to get the kernel's receive
/// timestamps. The time until arrival counts against the server. The time from arrival to the read
/// counts against the generator.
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
    /// `SO_TIMESTAMPNS`, which is also the type of its control message; and the size of a control
    /// message header.
    static let timestampNs: Int32 = 35
    private static let controlHeaderBytes = 16

    let plan: Plan
    let peer: Peer
    private let log: EventLog?
    /// It never changes. As a `let`, it crashes Swift 6.3 when that builds for ThreadSanitizer.
    var figures: UnsafeMutablePointer<ListenerFigures>
    let control: UnsafeMutablePointer<RunControl>
    let subscription: SubscriptionText
    let request: RequestTemplate
    let secure: SecureConnections?
    let epollFD: Int32
    /// Pass a field of these two `inout` through a local pointer, or the ThreadSanitizer build breaks.
    let slots: UnsafeMutablePointer<Slot>
    let links: UnsafeMutablePointer<Link>
    private let slotPages: Pages
    private let linkPages: Pages
    private let carryPages: Pages
    private let idPages: Pages
    let carries: UnsafeMutablePointer<UInt8>
    let ids: UnsafeMutablePointer<UInt8>
    let buffer: UnsafeMutablePointer<UInt8>
    private let ready: UnsafeMutablePointer<epoll_event>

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
        figures: UnsafeMutablePointer<ListenerFigures>, control: UnsafeMutablePointer<RunControl>
    ) throws(SystemError) -> ListenerLoop {
        guard subscription.template.count <= Self.requestBytesMax else {
            throw SystemError("subscribe", E2BIG, hint: "shorten the path or --header")
        }
        let epollFD = epoll_create1(Int32(EPOLL_CLOEXEC))
        guard epollFD >= 0 else {
            throw SystemError("epoll_create1", errno, hint: "raise ulimit -n")
        }
        let slotPages = try Pages(byteCount: plan.listeners * MemoryLayout<Slot>.stride)
        let linkPages = try Pages(byteCount: plan.links * MemoryLayout<Link>.stride)
        let carryPages = try Pages(byteCount: plan.links * HTTPReplyReader.headBytesMax)
        let idPages = try Pages(byteCount: plan.listeners * SubscriptionText.idBytesMax)
        return unsafe ListenerLoop(
            plan: plan, peer: peer, log: log, subscription: subscription, figures: figures,
            control: control, epollFD: epollFD, slotPages: slotPages, linkPages: linkPages,
            carryPages: carryPages,
            idPages: idPages)
    }

    private init(
        plan: Plan, peer: Peer, log: EventLog?, subscription: SubscriptionText,
        figures: UnsafeMutablePointer<ListenerFigures>,
        control: UnsafeMutablePointer<RunControl>, epollFD: Int32, slotPages: consuming Pages,
        linkPages: consuming Pages, carryPages: consuming Pages, idPages: consuming Pages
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
        unsafe self.figures = unsafe figures
        unsafe self.control = unsafe control
        self.epollFD = epollFD
        unsafe slots = slotPages.bound(to: Slot.self)
        unsafe links = linkPages.bound(to: Link.self)
        unsafe carries = carryPages.bound(to: UInt8.self)
        unsafe ids = idPages.bound(to: UInt8.self)
        self.slotPages = slotPages
        self.linkPages = linkPages
        self.carryPages = carryPages
        self.idPages = idPages
        unsafe buffer = .allocate(capacity: Self.readBytes)
        unsafe ready = .allocate(capacity: Self.eventsPerTurn)
        for index in 0..<plan.listeners {
            let number = index * plan.threads + plan.thread
            unsafe (slots + index).initialize(
                to: Slot(key: UInt32(number % plan.keys), isStopped: number >= plan.stoppedFrom))
        }
        unsafe links.initialize(repeating: Link(), count: plan.links)
    }

    deinit {
        for index in 0..<plan.listeners { unsafe slots[index].stream.reset() }
        for link in 0..<plan.links {
            if unsafe links[link].fd >= 0 { _ = unsafe close(links[link].fd) }
            unsafe links[link].webSocket.reset()
        }
        close(epollFD)
        unsafe buffer.deallocate()
        unsafe ready.deallocate()
    }

    // MARK: The run

    /// Opens all streams and waits for the heads of their replies. Throws when the first cannot be
    /// opened; later failures are only counted.
    mutating func connect() throws(SystemError) {
        let beganNs = Clock.monotonicNs()
        let burst = max(Self.connectBurst, plan.perLink * Self.connectBurstLinks)
        var isAnswering = true
        for link in 0..<plan.links where !Interrupt.hasCome {
            do throws(SystemError) {
                try dial(link, waits: true)
            } catch {
                if link == 0 { throw error }
            }
            if isAnswering { isAnswering = wait(forAnswers: members(link).upperBound - burst) }
        }
        if isAnswering { _ = wait(forAnswers: plan.listeners) }
        unsafe figures.pointee.connectNs = Clock.monotonicNs() - beganNs
        unsafe figures.pointee.progress.store(0, ordering: .relaxed)
    }

    /// False if the server has stopped answering.
    private mutating func wait(forAnswers count: Int) -> Bool {
        var deadlineNs = Clock.monotonicNs() + Self.settleNs
        while settled < count {
            let before = settled
            turn()
            unsafe figures.pointee.progress.store(UInt64(settled), ordering: .relaxed)
            let nowNs = Clock.monotonicNs()
            if settled > before { deadlineNs = nowNs + Self.settleNs }
            if nowNs >= deadlineNs || Interrupt.hasCome { return false }
        }
        return true
    }

    mutating func run(startNs: UInt64) {
        fromNs = startNs + plan.warmupNs
        untilNs = fromNs + plan.durationNs
        var cpuStartNs: UInt64 = 0
        var deadlineNs: UInt64?
        var taken: [UInt32] = []
        var lookAtNs: UInt64 = 0
        listen(false)
        planOutages(from: startNs)
        while true {
            turn()
            let nowNs = Clock.monotonicNs()
            if unsafe figures.pointee.startNs == 0, nowNs >= fromNs {
                unsafe figures.pointee.startNs = fromNs
                cpuStartNs = ThreadClock.cpuNs()
            }
            let count =
                unsafe plan.isStorm ? figures.pointee.back.count : figures.pointee.received
            unsafe figures.pointee.progress.store(count, ordering: .relaxed)
            let isInterrupted = unsafe control.pointee.interrupted.load(ordering: .relaxed)
            if unsafe figures.pointee.endNs == 0, nowNs >= untilNs || isInterrupted {
                unsafe figures.pointee.endNs = nowNs
                unsafe figures.pointee.cpuNs = ThreadClock.cpuNs() - cpuStartNs
            }
            let isOver =
                plan.writers > 0
                ? unsafe control.pointee.sendersDone.load(ordering: .acquiring) >= plan.writers
                : unsafe figures.pointee.endNs > 0
            guard isOver else { continue }
            if deadlineNs == nil {
                deadlineNs = nowNs + (plan.writers > 0 ? plan.drainNs : 0)
                taken = takenPerKey()
                listen(true)
            }
            if nowNs >= deadlineNs ?? 0 { break }
            if nowNs >= lookAtNs, unsafe figures.pointee.endNs > 0 {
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
        for place in 0..<log.count {
            let event = unsafe log.events[place]
            if event.isAcknowledged, event.sentNs >= fromNs, event.sentNs < untilNs {
                taken[Int(event.key)] += 1
            }
        }
        return taken
    }

    /// Whether every event was received or reported as skipped, and every listener has the newest
    /// state. Both are checked, because a reported skip count may include other events.
    private mutating func isComplete(_ taken: [UInt32]) -> Bool {
        while completeCount < plan.listeners {
            let slot = unsafe slots[completeCount]
            guard slot.account.unheard(of: taken[Int(slot.key)]).missed == 0,
                hasLastEvent(completeCount)
            else { return false }
            if plan.outageNs > 0 {
                let isCut = unsafe links[completeCount / plan.perLink].isCut
                guard slot.phase == .open, !isCut else { return false }
            }
            completeCount += 1
        }
        return true
    }

    /// A record's last state always arrives. The last message may be one that `lagged` counts.
    private func hasLastEvent(_ index: Int) -> Bool {
        let slot = unsafe slots[index]
        if plan.hearsMessages, slot.wasTold { return true }
        return log?.isFinal(slot.account.highest, ofKey: slot.key) ?? true
    }

    private func settleAccounts() {
        let taken = takenPerKey()
        for index in 0..<plan.listeners {
            let slot = unsafe slots + index
            let key = unsafe slot.pointee.key
            let unheard = unsafe slot.pointee.account.unheard(of: taken[Int(key)])
            let isFinal = hasLastEvent(index)
            if unsafe slot.pointee.phase == .open { unsafe figures.pointee.openAtEnd += 1 }
            if unsafe slot.pointee.isStopped {
                unsafe figures.pointee.stopped.listeners += 1
                unsafe figures.pointee.stopped.missed += UInt64(unheard.missed)
                unsafe figures.pointee.stopped.conflated += UInt64(unheard.conflated)
                unsafe figures.pointee.stopped.told += slot.pointee.wasTold ? 1 : 0
                unsafe figures.pointee.stopped.behindAtEnd += isFinal ? 0 : 1
            } else {
                unsafe figures.pointee.missed += UInt64(unheard.missed)
                unsafe figures.pointee.conflated += UInt64(unheard.conflated)
                unsafe figures.pointee.behindAtEnd += isFinal ? 0 : 1
            }
        }
    }

    /// Pauses or resumes reading for the listeners that are marked `isStopped`.
    private func listen(_ isListening: Bool) {
        guard plan.http2Streams == nil else { return }
        for link in 0..<plan.links where unsafe slots[link].isStopped && links[link].fd >= 0 {
            // Remove the socket from epoll: otherwise a hang-up could still be reported and cause a
            // read.
            watch(link, isListening ? EPOLL_CTL_ADD : EPOLL_CTL_DEL)
        }
    }

    // MARK: Reading

    private mutating func turn() {
        let waitMs = due.isEmpty ? Self.tickMs : 0
        let count = unsafe epoll_wait(epollFD, ready, Int32(Self.eventsPerTurn), waitMs)
        let nowNs = Clock.monotonicNs()
        wallOffsetNs = WallClock.nowNs() &- nowNs
        for place in 0..<Int(max(count, 0)) {
            let link = unsafe Int(ready[place].data.u64)
            if unsafe links[link].isConnecting { connected(link) } else { readOnce(link) }
        }
        if plan.isBusy, count > 0 { tellWriters() }
        if count > 0, count < Self.eventsPerTurn, due.isEmpty { gather() }
        reconnect(nowNs)
    }

    /// Tells the writers how far the slowest listener that reads has come.
    private mutating func tellWriters() {
        var least = UInt32.max
        for index in 0..<plan.listeners where unsafe slots[index].phase == .open {
            if unsafe !slots[index].isStopped {
                least = unsafe min(least, slots[index].account.highest)
            }
        }
        guard least != .max, least > reached else { return }
        unsafe control.pointee.reached.add(Int(least - reached), ordering: .relaxed)
        reached = least
    }

    private func gather() {
        var span = timespec(tv_sec: 0, tv_nsec: Self.gatherNs)
        unsafe nanosleep(&span, nil)
    }

    private mutating func readOnce(_ link: Int) {
        var arrivedNs: UInt64 = 0
        let count = unsafe receive(links[link].fd, arrivedNs: &arrivedNs)
        if count == 0 { return lost(link) }
        if count < 0 {
            if errno != EAGAIN, errno != EINTR { lost(link) }
            return
        }
        let moment = Moment(nowNs: Clock.monotonicNs(), arrivedNs: arrivedNs)
        unsafe figures.pointee.bytesIn += UInt64(count)
        guard let secure else { return unsafe read(link, buffer, count, moment) }
        unsafe secure.receive(UInt32(link), buffer, count: count)
        while unsafe links[link].fd >= 0, let plain = unsafe secure.decrypt(UInt32(link)) {
            unsafe read(link, plain.bytes, plain.count, moment)
        }
    }

    /// One recvmsg(2) into the buffer. `arrivedNs` is when the last of the bytes reached the TCP
    /// stack.
    private func receive(_ fd: Int32, arrivedNs: inout UInt64) -> Int {
        unsafe withUnsafeTemporaryAllocation(byteCount: 128, alignment: 8) { room in
            var vector = unsafe iovec(iov_base: buffer, iov_len: Self.readBytes)
            return unsafe withUnsafeMutablePointer(to: &vector) { vector in
                var message = unsafe msghdr()
                unsafe message.msg_iov = unsafe vector
                unsafe message.msg_iovlen = 1
                unsafe message.msg_control = room.baseAddress
                unsafe message.msg_controllen = room.count
                let count = unsafe recvmsg(fd, &message, Int32(MSG_DONTWAIT))
                guard count > 0 else { return count }
                // A control message is a header (length, level, type) and data. Only the timestamp
                // was requested.
                let wanted = Self.controlHeaderBytes + MemoryLayout<timespec>.size
                if unsafe message.msg_controllen >= wanted,
                    unsafe room.load(fromByteOffset: 12, as: Int32.self) == Self.timestampNs
                {
                    let time = unsafe room.load(
                        fromByteOffset: Self.controlHeaderBytes, as: timespec.self)
                    arrivedNs =
                        UInt64(time.tv_sec) &* 1_000_000_000 &+ UInt64(time.tv_nsec)
                        &- wallOffsetNs
                }
                return count
            }
        }
    }

    /// Takes the next bytes of a listener's stream.
    mutating func hear(
        _ index: Int, _ bytes: UnsafeMutablePointer<UInt8>, _ count: Int, _ moment: Moment
    ) {
        let slot = unsafe slots + index
        var used = 0
        while used < count {
            let rest = unsafe bytes + used
            let skims = plan.isBusy && isBetweenEvents(index)
            if skims, unsafe !slot.pointee.account.awaitsState, let shape,
                let stamp = unsafe shape.stamp(in: rest, count - used)
            {
                unsafe account(slot, index, stamp, isState: false, moment)
                used += shape.byteCount
                continue
            }
            let taken =
                plan.isWebSocket
                ? unsafe hearMessage(slot, index, rest, count - used, moment)
                : unsafe hearEvent(slot, index, rest, count - used, moment)
            if skims, isBetweenEvents(index) { shape = unsafe EventShape(rest, taken) }
            used += taken
        }
    }

    private func isBetweenEvents(_ index: Int) -> Bool {
        unsafe plan.isWebSocket
            ? links[index].webSocket.isBetweenMessages : slots[index].stream.isBetweenEvents
    }

    private mutating func hearEvent(
        _ slot: UnsafeMutablePointer<Slot>, _ index: Int, _ bytes: UnsafeMutablePointer<UInt8>,
        _ count: Int, _ moment: Moment
    ) -> Int {
        let step = unsafe slot.pointee.stream.next(bytes, count)
        if let retryMs = step.retryMs { unsafe slot.pointee.retryMs = retryMs }
        switch step.kind {
        case .needMore: break
        case .idle:
            if step.hasComment { unsafe figures.pointee.comments += 1 }
            if step.idCount > 0 { unsafe keep(step.id, step.idCount, index) }
        case .event:
            if let data = unsafe step.data {
                unsafe note(slot, index, LiveMessage(step, data: data), moment)
            }
        case .violation:
            unsafe figures.pointee.violations += 1
            return count
        }
        return step.consumed
    }

    private mutating func hearMessage(
        _ slot: UnsafeMutablePointer<Slot>, _ index: Int, _ bytes: UnsafeMutablePointer<UInt8>,
        _ count: Int, _ moment: Moment
    ) -> Int {
        let link = unsafe links + index
        let step = unsafe link.pointee.webSocket.next(bytes, count)
        switch step.kind {
        case .needMore, .close: break
        case .pong: unsafe figures.pointee.comments += 1
        case .ping:
            unsafe figures.pointee.comments += 1
            if let data = unsafe step.data {
                // A client's frames are masked; a mask of zeroes leaves the bytes as they are.
                let head: [UInt8] = [0x8A, 0x80 | UInt8(step.dataCount), 0, 0, 0, 0]
                let payload = unsafe Array(UnsafeBufferPointer(start: data, count: step.dataCount))
                send(head + payload, index)
            }
        case .message:
            if let data = unsafe step.data {
                let message = unsafe LiveMessage(webSocket: data, step.dataCount)
                unsafe note(slot, index, message, moment)
            }
        case .violation:
            unsafe figures.pointee.violations += 1
            return count
        }
        return step.consumed
    }

    private mutating func note(
        _ slot: UnsafeMutablePointer<Slot>, _ index: Int, _ message: LiveMessage, _ moment: Moment
    ) {
        if message.idCount > 0 { unsafe keep(message.id, message.idCount, index) }
        switch message.kind {
        case .change:
            if unsafe slot.pointee.isAway {
                unsafe slot.pointee.isAway = false
                unsafe figures.pointee.back.record(moment.nowNs - stormNs)
            }
        case .following:
            settle(index, isOpen: true)
            return
        case .lagged:
            unsafe figures.pointee.lagged += 1
            let skipped = message.skipped
            unsafe figures.pointee.skippedSaid += UInt64(skipped)
            unsafe slot.pointee.account.lagged(skipped: skipped)
            unsafe slot.pointee.wasTold = true
            return
        case .reset:
            unsafe figures.pointee.resets += 1
            unsafe slot.pointee.account.reset()
            return
        case .bye:
            unsafe figures.pointee.byes += 1
            return
        }
        let stamp = unsafe Stamp.find(in: UnsafePointer(message.data), message.dataCount)
        let isState = unsafe slot.pointee.account.awaitsState && message.isInitial
        unsafe account(slot, index, stamp, isState: isState, moment)
    }

    @inline(__always)
    private func account(
        _ slot: UnsafeMutablePointer<Slot>, _ index: Int, _ stamp: Stamp?, isState: Bool,
        _ moment: Moment
    ) {
        guard let log, let stamp, stamp.run == log.run, unsafe stamp.key == slot.pointee.key else {
            unsafe figures.pointee.foreign += 1
            return
        }
        unsafe figures.pointee.received += 1
        let isMeasured = stamp.sentNs >= fromNs && stamp.sentNs < untilNs
        let newestBefore = unsafe slot.pointee.account.newestEvent
        let verdict = unsafe slot.pointee.account.noteEvent(
            stamp, isState: isState, isMeasured: isMeasured)
        if isState { unsafe figures.pointee.initial += 1 }
        guard isMeasured || (isState && verdict == .outOfOrder) else { return }
        let isStopped = unsafe slot.pointee.isStopped
        switch verdict {
        case .duplicate where isStopped: unsafe figures.pointee.stopped.duplicates += 1
        case .duplicate: unsafe figures.pointee.duplicates += 1
        case .outOfOrder where isStopped: unsafe figures.pointee.stopped.outOfOrder += 1
        case .outOfOrder: unsafe figures.pointee.outOfOrder += 1
        case .new, .overtaken, .state: break
        }
        guard verdict != .duplicate, !isState else { return }
        guard !isStopped else {
            unsafe figures.pointee.stopped.deliveries += 1
            return
        }
        unsafe figures.pointee.deliveries += 1
        guard !plan.isBusy || index == 0 else { return }
        time(stamp, newestBefore: newestBefore, isNew: verdict == .new, moment, log)
    }

    private func time(
        _ stamp: Stamp, newestBefore: UInt32, isNew: Bool, _ moment: Moment, _ log: EventLog
    ) {
        let (nowNs, arrivedNs) = (moment.nowNs, moment.arrivedNs)
        let tookNs = nowNs > stamp.sentNs ? nowNs - stamp.sentNs : 0
        unsafe figures.pointee.delivery.record(tookNs)
        if tookNs > plan.staleNs { unsafe figures.pointee.stale += 1 }
        if isNew {
            // Staleness: the time since the first change after the previously received event.
            let sinceNs = newestBefore > 0 ? log.behindSinceNs(event: newestBefore - 1) : nil
            let sinceOrSentNs = sinceNs ?? stamp.sentNs
            unsafe figures.pointee.behind.record(
                nowNs > sinceOrSentNs ? nowNs - sinceOrSentNs : 0)
        }
        var kernelNs = tookNs
        if arrivedNs > 0 {
            kernelNs = arrivedNs > stamp.sentNs ? min(arrivedNs - stamp.sentNs, tookNs) : 0
            unsafe figures.pointee.kernelDelivery.record(kernelNs)
            unsafe figures.pointee.readDelay.record(nowNs > arrivedNs ? nowNs - arrivedNs : 0)
        }
        guard stamp.event < EventLog.eventsMax else { return }
        let event = Int(stamp.event)
        let heardBy = unsafe figures.pointee.heardBy + event
        unsafe heardBy.pointee += 1
        let last = unsafe figures.pointee.lastNs + event
        unsafe last.pointee = unsafe max(last.pointee, Self.units(tookNs))
        let lastKernel = unsafe figures.pointee.lastKernelNs + event
        unsafe lastKernel.pointee = unsafe max(lastKernel.pointee, Self.units(kernelNs))
    }

    private static func units(_ ns: UInt64) -> UInt32 {
        UInt32(clamping: ns / ListenerFigures.lastUnitNs)
    }

    /// Saves the event id from which the listener resumes after a reconnect. A skimmed event's id
    /// is not read, so the listeners of a busy topic don't resume.
    private func keep(_ id: UnsafePointer<UInt8>?, _ count: Int, _ index: Int) {
        guard !plan.isBusy, let id = unsafe id, count <= SubscriptionText.idBytesMax else {
            unsafe slots[index].idCount = 0
            return
        }
        unsafe slots[index].idCount = UInt16(count)
        unsafe memcpy(ids + index * SubscriptionText.idBytesMax, id, count)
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
