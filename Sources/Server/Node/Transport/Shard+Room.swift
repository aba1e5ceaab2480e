import Accounts
import Buffers
import Keyspace
import Machine
import RedisCommands
import Storage
import Synchronization

/// Handles the exhaustion of client memory.
///
/// A request for a long value waits a few seconds and is then refused with 503. A stream waits for
/// its first record until its client leaves. Meanwhile connections with long replies that have stopped reading
/// are closed, the one that has been stuck the longest first.
extension Shard {
    var clientMemory: ClientMemory { unsafe state.pointee.clientMemory }

    var replyMemory: ReplyMemory {
        unsafeAddress { unsafe UnsafePointer(store.replyMemoryPlace) }
        nonmutating unsafeMutableAddress { unsafe store.replyMemoryPlace }
    }

    /// A message about a key of this shard that can't be answered yet.
    @safe struct RoomWaiter {
        let message: UnsafeMutableRawBufferPointer
        let from: Int
        let sinceMs: UInt64

        /// The hash of the key, if the message is a write.
        var writtenKey: UInt64? {
            guard unsafe message.load(as: Message.Kind.self) == .work else { return nil }
            let head = unsafe message.load(as: Message.Work.self)
            return head.work == .get ? nil : head.hash
        }
    }

    /// Keeps a message until there is memory for its answer.
    mutating func waitForRoom(_ message: UnsafeRawBufferPointer, from shard: Int) {
        if unsafe message.load(as: Message.Kind.self) == .work,
            unsafe message.load(as: Message.Work.self).work == .publish
        {
            return unsafe delayMessage(message, from: shard)
        }
        let copy = UnsafeMutableRawBufferPointer.allocate(byteCount: message.count, alignment: 8)
        unsafe copy.copyMemory(from: message)
        if transport.room.waiters.isEmpty, replyMemory.retryMs != turn.nowMs {
            replyMemory.retryMs = turn.nowMs + ReplyMemory.retryAfterMs
        }
        transport.room.waiters.append(
            unsafe RoomWaiter(
                message: copy, from: shard, sinceMs: transport.room.resumedSinceMs ?? turn.nowMs))
        if let key = transport.room.waiters.last?.writtenKey {
            transport.room.waitingWrites.insert(key)
        }
    }

    func hasWaitingWrite(_ hash: UInt64) -> Bool { transport.room.waitingWrites.contains(hash) }

    /// Whether new work must queue behind a write of its key, so that a pipeline keeps its order.
    @inline(__always)
    mutating func followsWaitingWrite(_ work: TableWork) -> Bool {
        !transport.room.waitingWrites.isEmpty && transport.room.resumedSinceMs == nil
            && !work.isDraft && transport.room.waitingWrites.contains(work.hash)
    }

    /// Drops the waiting requests of a subscription that has ended, before they are tried again.
    mutating func endWaiting(of subscription: UInt32, from shard: Int) {
        guard !transport.room.waiters.isEmpty else { return }
        transport.room.ended[.init(shard: shard, number: subscription)] =
            transport.room.waiters.count
    }

    private mutating func dropEndedWaiters() {
        let (ended, waiters) = (transport.room.ended, transport.room.waiters)
        guard !ended.isEmpty else { return }
        transport.room.ended = [:]
        transport.room.waiters = waiters.enumerated().compactMap { place, waiter in
            guard unsafe waiter.message.load(as: Message.Kind.self) == .ask,
                case let number = unsafe waiter.message.load(as: Message.Ask.self).subscription,
                place < ended[.init(shard: waiter.from, number: number)] ?? 0
            else { return waiter }
            unsafe waiter.message.deallocate()
            return nil
        }
    }

    /// Tries the waiting messages again, in order, until one finds no memory.
    mutating func resumeRoomWaiters() {
        guard turn.nowMs >= replyMemory.retryMs else { return }
        replyMemory.retryMs = turn.nowMs + ReplyMemory.retryAfterMs
        // The first waiting request may generate long text even if this turn's budget is used up,
        // unless it has only just arrived. Otherwise a pipeline would get two budgets in one turn.
        if transport.room.waiters.first?.sinceMs != turn.nowMs { replyMemory.bytesMade = 0 }
        dropEndedWaiters()
        refuseLateWork()
        let waiters = transport.room.waiters
        transport.room.waiters = []
        var tried = 0
        while tried < waiters.count, transport.room.waiters.isEmpty {
            let waiter = waiters[tried]
            tried += 1
            transport.room.resumedSinceMs = waiter.sinceMs
            unsafe receive(UnsafeRawBufferPointer(waiter.message), from: waiter.from)
            transport.room.resumedSinceMs = nil
            unsafe waiter.message.deallocate()
        }
        transport.room.waiters += waiters[tried...]
        if !transport.room.waitingWrites.isEmpty {
            transport.room.waitingWrites = Set(transport.room.waiters.compactMap(\.writtenKey))
        }
    }

    /// Refuses the requests that have waited for too long, wherever they are in the queue: a stream in
    /// front of them may wait without a limit.
    private mutating func refuseLateWork() {
        let now = turn.nowMs
        func isLate(_ waiter: RoomWaiter) -> Bool {
            unsafe now >= waiter.sinceMs + ShardSettings.roomWaitMs
                && waiter.message.load(as: Message.Kind.self) == .work
        }
        let late = transport.room.waiters.filter(isLate)
        guard !late.isEmpty else { return }
        transport.room.waiters.removeAll(where: isLate)
        for waiter in late {
            if unsafe waiter.message.load(as: Message.Work.self).asker.mayAdminister {
                Self.reportRefusedAdmin()
            }
            unsafe refuseWork(UnsafeRawBufferPointer(waiter.message), from: waiter.from)
            unsafe waiter.message.deallocate()
        }
    }

    /// Reserves client memory for received bytes. They can't wait, so short input may exceed the
    /// limit by a sixteenth. Otherwise clients that never read would make other clients lose their
    /// connections.
    mutating func reserveInput(_ bytes: Int) -> Bool {
        if replyMemory.reserve(bytes) { return true }
        let excess = clientMemory.bytesMax / 16
        guard bytes <= 256 * 1024, clientMemory.hasRoom(bytes - excess) else {
            return false
        }
        clientMemory.hold(bytes)
        replyMemory.callForRoom()
        return true
    }

    /// Counts memory for a request that is still arriving. Such requests also have a bound of their
    /// own, so that they leave memory for replies, and each payer has a share of that.
    mutating func reserveBody(_ bytes: Int, for payer: MemoryPayer?) -> Bool {
        guard let payer else {
            if reserveBody(bytes) { return true }
            Self.reportRefusedAdmin()
            return false
        }
        // A buffer grows by doubling. The longest value must fit even if the budget is small.
        let oneBodyMax = 2 * (store.limits.valueBytesMax + 64 * 1024)
        let shares = unsafe state.pointee.bodyShares
        let isWithinShare = shares.withLock {
            $0.take(bytes, for: payer.number, ignoresShare: $0.count + bytes <= oneBodyMax)
        }
        guard isWithinShare else { return false }
        if reserveBody(bytes) { return true }
        shares.withLock { $0.give(bytes, from: payer.number) }
        return false
    }

    private mutating func reserveBody(_ bytes: Int) -> Bool {
        let bodies = unsafe state.pointee.bodyBytes.add(bytes, ordering: .relaxed).newValue
        let isWithinBound = bodies <= settings.bodyBudgetBytes
        if isWithinBound, reserveInput(bytes) { return true }
        unsafe state.pointee.bodyBytes.subtract(bytes, ordering: .relaxed)
        // If only the limit for requests is reached, it does not help to close clients that don't
        // read their replies.
        if isWithinBound { replyMemory.callForRoom() }
        return false
    }

    /// Only the admin's refusal is a problem: any other client can use up its own share.
    private static func reportRefusedAdmin() {
        problems.begin(
            .clientMemoryFull,
            "The admin was refused for lack of client memory in the last minute.",
            forMs: Problem.recentMs)
    }

    /// Closes the connection that has been stuck the longest with a long reply, so that others can be
    /// answered: at most one every few milliseconds.
    mutating func closeMostStalled() {
        guard turn.nowMs >= transport.stalledCheckMs else { return }
        transport.stalledCheckMs = turn.nowMs + Self.exhaustedRetryMs
        replyMemory.answerCall()
        let wantsBlocks = transport.pool.isExhausted
        var worst: UInt32? = nil
        // A connection that has accepted no bytes for a second is stuck; others are merely slow.
        var earliest = turn.nowMs + ShardSettings.sendStallMs - 1_000
        for number in transport.lineNumbers {
            let line = transport.line(number)
            guard line.state == .open,
                line.deadlineMeaning == .send,
                line.deadlineMs < earliest,
                // Skip a connection that waits for the node, not for its client.
                !awaitsAnswer(line),
                wantsBlocks ? line.blockCount > 0 : hasLongOutput(line)
            else { continue }
            earliest = line.deadlineMs
            worst = number
        }
        guard let worst else { return }
        let line = transport.line(worst)
        // An HTTP/2 client opens streams faster than they could be closed one by one.
        if wantsBlocks, let carrier = transport.carrier(of: line) {
            return close(greediestCarrier() ?? carrier)
        }
        close(line)
    }

    /// The HTTP/2 connection whose waiting streams hold the most blocks. One slow client behind a
    /// proxy must not end the proxy's connection.
    private mutating func greediestCarrier() -> Line? {
        var blocks: [UInt32: Int] = [:]
        for number in transport.lineNumbers {
            let line = transport.line(number)
            guard line.state == .open, line.deadlineMeaning == .send, line.blockCount > 0,
                let carrier = transport.carrier(of: line), carrier.state == .open
            else { continue }
            blocks[carrier.number, default: 0] += Int(line.blockCount)
        }
        return blocks.max { $0.value < $1.value }.map { transport.line($0.key) }
    }

    /// Whether a connection buffers more output than the small amount that is always allowed.
    private mutating func hasLongOutput(_ line: Line) -> Bool {
        if case .events(let number) = line.stream {
            let held = unsafe live.subscribers.slots.place(number).pointee.heldBytes
            if held > ReplyMemory.copiedBytesMax { return true }
        }
        return line.blockCount >= ShardSettings.streamBlocksMax
            || line.deferredBytes >= ReplyMemory.copiedBytesMax
    }

    /// When a connection, a listener or the memory for replies next needs the shard.
    @inline(__always)
    var transportDueMs: UInt64? {
        mutating get {
            var due = min(
                min(transport.timers.nextDeadlineMs ?? .max, transport.corkDueMs ?? .max),
                min(transport.acceptRetryMs ?? .max, transport.giveBackDueMs ?? .max))
            if transport.runnable.count > 0, transport.pool.isExhausted {
                due = min(due, turn.nowMs + Self.exhaustedRetryMs)
            }
            if !transport.room.waiters.isEmpty { due = min(due, replyMemory.retryMs) }
            if replyMemory.isWanted { due = min(due, transport.stalledCheckMs) }
            if !replyMemory.texts.isEmpty { due = min(due, replyMemory.texts.dueMs) }
            return due == .max ? nil : due
        }
    }

    mutating func payer(ofRedis line: Line) -> MemoryPayer? {
        guard let session = unsafe line.resp else { return nil }
        let (asker, fd) = (unsafe session.pointee.context.asker, transport.fd(of: line))
        return MemoryPayer(asker, at: PeerAddress.of(fd))
    }
}
