import Buffers
import HTTPAPI
import Pools
import Safety
import Wire

/// Keeps pipelined replies in order when some of them come from other threads.
extension Shard {
    /// Reserves the connection's next slot in the order of replies, and returns its ticket. There
    /// must be room for a reply. With `pauses`, later requests wait for it.
    @inline(__always)
    mutating func awaitAnswer(_ line: Line, _ shape: ReplyShape, pauses: Bool = false) -> UInt64 {
        let ticket = mail.pending.ticket(awaitedPlace(line, shape))
        if pauses { pause(line, until: ticket) }
        return ticket
    }

    /// Like `awaitAnswer`, for a loop that serves many requests. nil: the request has to wait.
    @inline(always)
    mutating func awaitAnswerIfRoom(_ line: Line, _ shape: ReplyShape) -> UInt64? {
        if let place = takeOverLastPlace(line, shape) { return mail.pending.ticket(place) }
        guard mayAppendPlace(line) else { return nil }
        let place = appendPlace(line, shape)
        return mail.pending.ticket(place)
    }

    /// Serves none of the connection's later requests until the ticket's reply is delivered. They
    /// could otherwise overtake the request, or miss its effect.
    mutating func pause(_ line: Line, until ticket: UInt64) {
        guard let place = mail.pending.place(of: ticket) else { return }
        mail.pending[place].pausesLine = true
        line.flags.insert(.awaitsReply)
    }

    /// Pauses the connection for a request that must follow the earlier ones. False: they have run.
    mutating func pauseForEarlier(_ line: Line) -> Bool {
        var place = line.firstPending
        var last = PendingReplies.none
        while place != PendingReplies.none {
            if !mail.pending[place].isReady { last = place }
            place = mail.pending[place].next
        }
        guard last != PendingReplies.none else { return false }
        pause(line, until: mail.pending.ticket(last))
        return true
    }

    /// Lets later requests run. `deliverInOrder` does that, so only a reply that is held back needs it.
    @inline(never)
    mutating func endPause(_ ticket: UInt64) {
        guard let place = mail.pending.place(of: ticket) else { return }
        mail.pending[place].pausesLine = false
        line(of: ticket)?.flags.subtract([.awaitsReply, .waiting])
    }

    /// The connection that a pending reply is for, if it still exists.
    mutating func line(of ticket: UInt64) -> Line? {
        guard let place = mail.pending.place(of: ticket) else { return nil }
        let index = mail.pending[place].connection
        return index == Connection.noBlock ? nil : transport.line(index)
    }

    /// Who pays for a pending reply.
    mutating func payer(of ticket: UInt64) -> Payer {
        guard let line = line(of: ticket) else { return replyMemory.payer }
        return payer(of: line)
    }

    /// Whether a connection may have one more request in flight on other shards. The client might
    /// never read the replies, so a long pipeline is charged to client memory in advance.
    @inline(__always)
    mutating func mayAwaitMore(_ line: Line) -> Bool {
        let count = line.pendingCount
        return count < ShardSettings.uncountedAnswers
            || (count < settings.pipelineDepthMax && mail.pending.hasPlenty
                && clientMemory.hasRoom(clientMemory.reserveBytes + clientMemory.bytesMax / 8))
    }

    /// Delivers an answer. If it is next in order, it is sent at once, together with the ready
    /// replies behind it. Otherwise it is buffered. `render` writes it like any other reply.
    mutating func deliverInOrder(
        _ ticket: UInt64, _ render: (inout Shard, Line, ReplyShape) -> Void
    ) {
        guard let place = mail.pending.place(of: ticket) else { return }
        let entry = mail.pending.entry(place)
        let index = entry.value.connection
        guard index != Connection.noBlock else { return mail.pending.give(place) }
        let line = transport.line(index)
        if entry.value.pausesLine { endPause(ticket) }
        entry.value.isReady = true
        let isFirst = line.firstPending == place
        guard isFirst, entry.value.count == 0, maySendReady(line) else {
            mail.deferringPlace = place
            render(&self, line, entry.value.shape)
            mail.deferringPlace = PendingReplies.none
            // The reply is next in order, but the output is full. It is sent when there is room.
            if isFirst { makeRunnable(line) }
            return
        }

        let shape = entry.value.shape
        removeFirstPlace(line, place)
        line.flags.remove(.defersReplies)
        render(&self, line, shape)
        if line.firstPending != PendingReplies.none {
            line.flags.insert(.defersReplies)
            sendReady(line)
        }
        // Serve the input that has arrived meanwhile, but not at once: the caller may be in the
        // middle of serving it. The next steps follow when the reply has been sent. If nothing was
        // written, they have to be started here.
        if line.input.count > 0
            || line.firstBlock == Connection.noBlock
        {
            makeRunnable(line)
        }
    }

    /// Delivers a reply that another shard has written. Usually it is next in order and fits the last
    /// block, and then it needs only a copy.
    @inline(always)
    mutating func deliverInOrder(_ ticket: UInt64, whole reply: RawSpan) {
        guard let place = mail.pending.place(of: ticket) else { return }
        let entry = mail.pending.entry(place)
        let index = entry.value.connection
        guard index != Connection.noBlock, case let line = transport.line(index),
            line.firstPending == place, entry.value.count == 0,
            !entry.value.pausesLine, copyToLastBlock(line, reply)
        else { return deliverByAppending(ticket, reply) }
        removeFirstPlace(line, place)
        sendFollowing(line)
        if line.input.count > 0 { makeRunnable(line) }
    }

    @inline(never)
    private mutating func deliverByAppending(_ ticket: UInt64, _ reply: RawSpan) {
        deliverInOrder(ticket) { shard, line, _ in
            if !shard.append(line, reply, isNeeded: true) { shard.close(line) }
        }
    }

    /// Goes on after the first slot has left. What needs more than a copy is left to `sendReady`.
    @inline(always)
    private mutating func sendFollowing(_ line: Line) {
        while case let place = line.firstPending, place != PendingReplies.none {
            let entry = mail.pending.entry(place)
            guard entry.value.count > 0 || entry.value.isReady else { return }
            let bytes = unsafe entry.value.buffered
            guard !entry.value.hasParts, unsafe copyToLastBlock(line, bytes.bytes)
            else {
                return sendReady(line)
            }
            guard entry.value.isReady else { return emptyFirstPlace(line, place) }
            removeFirstPlace(line, place)
        }
        line.flags.remove(.defersReplies)
    }

    /// Whether ready replies may move to the connection's output. If the client reads slowly, they
    /// wait in their slots.
    private mutating func maySendReady(_ line: Line) -> Bool {
        line.blockCount < ShardSettings.outputBlocksMax
            && hasBlockRoom(line)
    }

    /// Sends the ready replies that are next in order, as far as the output has room.
    mutating func sendReady(_ line: Line) {
        while line.state == .open,
            line.firstPending != PendingReplies.none
        {
            let place = line.firstPending
            let isReady = mail.pending[place].isReady
            guard isReady || mail.pending[place].count > 0 else { return }
            guard maySendReady(line) else {
                // This is called again when the connection's output has been sent. If it has none,
                // the next turn has to continue.
                if line.firstBlock == Connection.noBlock {
                    makeRunnable(line)
                }
                return
            }
            line.flags.remove(.defersReplies)
            if !sendDeferred(line, place) { close(line) }
            if isReady { removeFirstPlace(line, place) } else { emptyFirstPlace(line, place) }
            if line.firstPending != PendingReplies.none {
                line.flags.insert(.defersReplies)
            }
        }
    }

    /// Keeps a reply, or a part of one, that must wait for earlier ones.
    @inline(never)
    mutating func deferReply(_ line: Line, _ bytes: RawSpan) {
        let place = deferredPlace(line)
        if !mail.pending[place].hasParts {
            mail.pending.append(place, bytes)
        } else {
            let copy = SharedBytes(bytes.count, countedIn: clientMemory) { $0.write(bytes) }
            mail.pending.append(place, LongPart(copy))
        }
        weigh(line, place, bytes.count)
    }

    mutating func deferReply(_ line: Line, _ part: LongPart) {
        let place = deferredPlace(line)
        mail.pending.append(place, part)
        // A long part counts less than its size, because other replies may refer to the same bytes.
        weigh(line, place, min(part.range.count, ReplyMemory.copiedBytesMax))
    }

    /// The place for a whole reply of `count` bytes that must wait for earlier ones. The caller fills
    /// it, and may touch `room` bytes. nil: the request has to wait.
    @inline(always)
    mutating func reserveDeferred(_ line: Line, count: Int, room: Int) -> UnsafeMutableRawPointer? {
        guard line.deferredBytes < ShardSettings.deferredBytesMax else { return nil }
        var place = line.lastPending
        if !hasOnlyLocalBytes(place, atMost: PendingReplies.keptBytesMax &- room) {
            guard mayAppendPlace(line) else { return nil }
            place = appendLocalPlace(line)
        }
        weigh(line, place, count)
        return unsafe mail.pending.extend(place, by: count, room: room)
    }

    @inline(always)
    private mutating func weigh(_ line: Line, _ place: UInt32, _ bytes: Int) {
        let weight = UInt32(truncatingIfNeeded: bytes)
        let entry = mail.pending.entry(place)
        entry.value.weight &+= weight
        line.deferredBytes &+= weight
    }

    /// The slot of the reply that is being written.
    private mutating func deferredPlace(_ line: Line) -> UInt32 {
        var place = mail.deferringPlace
        if place == PendingReplies.none {
            place = line.lastPending
            invariant(place != PendingReplies.none, "a reply is deferred behind no other")
            // Replies made on this shard follow each other, so they share a slot.
            if mail.pending[place].isReady == false
                || mail.pending[place].isRemote
            {
                place = appendLocalPlace(line)
            }
        }
        return place
    }

    /// The connection is gone. Its slots stay reserved until their answers have come, and those are
    /// dropped.
    mutating func abandonPending(_ line: Line) {
        var place = line.firstPending
        while place != PendingReplies.none {
            let entry = mail.pending.entry(place)
            invariant(entry.value.connection == line.number, "a reply waits on another connection")
            let next = entry.value.next
            if entry.value.isReady {
                mail.pending.give(place)
            } else if case .login = entry.value.recipient {
                // A forgotten login gets no answer. If one is already on its way, its ticket will
                // no longer match the slot.
                forgetLogin(mail.pending.ticket(place))
                mail.pending.give(place)
            } else {
                entry.value.connection = Connection.noBlock
                if line.flags.contains(.waiting) { forgetWaiting(place) }
            }
            place = next
        }
        line.firstPending = PendingReplies.none
        line.lastPending = PendingReplies.none
        line.pendingCount = 0
        line.deferredBytes = 0
        line.flags.remove(.defersReplies)
    }

    /// The connection that a pending reply is for, if it still exists.
    mutating func connection(of ticket: UInt64) -> UInt32? {
        guard let place = mail.pending.place(of: ticket) else { return nil }
        let index = mail.pending[place].connection
        return index == Connection.noBlock ? nil : index
    }

    @inline(never)
    private mutating func awaitedPlace(_ line: Line, _ shape: ReplyShape) -> UInt32 {
        if let place = takeOverLastPlace(line, shape) { return place }
        return appendPlace(line, shape)
    }

    /// If the last slot has short replies of this shard, it awaits the next answer too. They are
    /// still sent as soon as it is their turn.
    @inline(always)
    private mutating func takeOverLastPlace(_ line: Line, _ shape: ReplyShape) -> UInt32? {
        let place = line.lastPending
        guard place != PendingReplies.none,
            hasOnlyLocalBytes(place, atMost: PendingReplies.keptBytesMax)
        else { return nil }
        let entry = mail.pending.entry(place)
        entry.value.shape = shape
        entry.value.isReady = false
        entry.value.isRemote = true
        line.flags.insert(.defersReplies)
        return place
    }

    @inline(always)
    private mutating func hasOnlyLocalBytes(_ place: UInt32, atMost count: Int) -> Bool {
        let entry = mail.pending.entry(place)
        return !entry.value.isRemote && !entry.value.hasParts
            && entry.value.count <= count
    }

    @inline(always)
    private mutating func mayAppendPlace(_ line: Line) -> Bool {
        mail.pending.hasFreeForRequest && mayAwaitMore(line)
    }

    @inline(always)
    private mutating func appendLocalPlace(_ line: Line) -> UInt32 {
        let place = appendPlace(line, [])
        let entry = mail.pending.entry(place)
        entry.value.isReady = true
        entry.value.isRemote = false
        return place
    }

    @inline(always)
    private mutating func appendPlace(_ line: Line, _ shape: ReplyShape) -> UInt32 {
        let place = mail.pending.take(for: line.number, shape)
        if line.pendingCount >= ShardSettings.uncountedAnswers {
            clientMemory.holdBuffer(ReplyMemory.inlineBytesMax)
            mail.pending[place].isCounted = true
        }
        if line.lastPending == PendingReplies.none {
            line.firstPending = place
        } else {
            mail.pending[line.lastPending].next = place
        }
        line.lastPending = place
        line.pendingCount &+= 1
        line.flags.insert(.defersReplies)
        return place
    }

    /// The replies that came before the first slot's answer have moved to the output.
    @inline(always)
    private mutating func emptyFirstPlace(_ line: Line, _ place: UInt32) {
        let entry = mail.pending.entry(place)
        line.deferredBytes &-= entry.value.weight
        entry.value.removeBuffered()
    }

    @inline(always)
    private mutating func removeFirstPlace(_ line: Line, _ place: UInt32) {
        let entry = mail.pending.entry(place)
        line.firstPending = entry.value.next
        if entry.value.next == PendingReplies.none {
            line.lastPending = PendingReplies.none
        }
        line.pendingCount &-= 1
        line.deferredBytes &-= entry.value.weight
        mail.pending.give(place)
    }

    private mutating func sendDeferred(_ line: Line, _ place: UInt32) -> Bool {
        let entry = mail.pending.entry(place)
        let bytes = unsafe entry.value.buffered
        // Deferring the bytes again could move them while they are read.
        invariant(!line.flags.contains(.defersReplies), "a reply is sent before its turn")
        guard unsafe append(line, bytes.bytes) else { return false }
        guard entry.value.hasParts else { return true }
        for part in mail.pending.parts(of: place) where !append(line, part) { return false }
        return true
    }
}
