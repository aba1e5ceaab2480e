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
        unsafe mail.pending.places[Int(place)].pausesLine = true
        line.flags.insert(.awaitsReply)
    }

    /// Pauses the connection for a request that must follow the earlier ones. False: they have run.
    mutating func pauseForEarlier(_ line: Line) -> Bool {
        var (place, last) = (line.firstPending, PendingReplies.none)
        while place != PendingReplies.none {
            if unsafe !mail.pending.places[Int(place)].isReady { last = place }
            place = unsafe mail.pending.places[Int(place)].next
        }
        guard last != PendingReplies.none else { return false }
        pause(line, until: mail.pending.ticket(last))
        return true
    }

    /// Lets later requests run. `deliver` does that, so only a reply that is held back needs it.
    @inline(never)
    mutating func endPause(_ ticket: UInt64) {
        guard let place = mail.pending.place(of: ticket) else { return }
        unsafe mail.pending.places[Int(place)].pausesLine = false
        line(of: ticket)?.flags.subtract([.awaitsReply, .waiting])
    }

    /// The connection that a pending reply is for, if it still exists.
    mutating func line(of ticket: UInt64) -> Line? {
        guard let place = mail.pending.place(of: ticket) else { return nil }
        let index = unsafe mail.pending.places[Int(place)].connection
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
    mutating func deliver(
        _ ticket: UInt64, _ render: (inout Shard, Line, ReplyShape) -> Void
    ) {
        guard let place = mail.pending.place(of: ticket) else { return }
        let entry = unsafe mail.pending.places + Int(place)
        let index = unsafe entry.pointee.connection
        guard index != Connection.noBlock else { return mail.pending.give(place) }
        let line = transport.line(index)
        if unsafe entry.pointee.pausesLine { endPause(ticket) }
        unsafe entry.pointee.isReady = true
        let isFirst = line.firstPending == place
        guard isFirst, unsafe entry.pointee.count == 0, maySendReady(line) else {
            mail.deferringPlace = place
            unsafe render(&self, line, entry.pointee.shape)
            mail.deferringPlace = PendingReplies.none
            // The reply is next in order, but the output is full. It is sent when there is room.
            if isFirst { makeRunnable(line) }
            return
        }

        let shape = unsafe entry.pointee.shape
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
    mutating func deliver(_ ticket: UInt64, whole reply: RawSpan) {
        guard let place = mail.pending.place(of: ticket) else { return }
        let entry = unsafe mail.pending.places + Int(place)
        let index = unsafe entry.pointee.connection
        guard index != Connection.noBlock, case let line = transport.line(index),
            line.firstPending == place, unsafe entry.pointee.count == 0,
            unsafe !entry.pointee.pausesLine, copyToLastBlock(line, reply)
        else { return deliverByAppending(ticket, reply) }
        removeFirstPlace(line, place)
        sendFollowing(line)
        if line.input.count > 0 { makeRunnable(line) }
    }

    @inline(never)
    private mutating func deliverByAppending(_ ticket: UInt64, _ reply: RawSpan) {
        deliver(ticket) { shard, line, _ in
            if !shard.append(line, reply, isNeeded: true) { shard.close(line) }
        }
    }

    /// Goes on after the first slot has left. What needs more than a copy is left to `sendReady`.
    @inline(always)
    private mutating func sendFollowing(_ line: Line) {
        while case let place = line.firstPending, place != PendingReplies.none {
            let entry = unsafe mail.pending.places + Int(place)
            guard unsafe entry.pointee.count > 0 || entry.pointee.isReady else { return }
            let bytes = unsafe UnsafeRawBufferPointer(
                start: entry.pointee.bytes, count: entry.pointee.count)
            guard unsafe entry.pointee.parts == nil, unsafe copyToLastBlock(line, bytes.bytes)
            else {
                return sendReady(line)
            }
            guard unsafe entry.pointee.isReady else { return emptyFirstPlace(line, place) }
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
            let isReady = unsafe mail.pending.places[Int(place)].isReady
            guard unsafe isReady || mail.pending.places[Int(place)].count > 0 else { return }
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
        if unsafe mail.pending.places[Int(place)].parts == nil {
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
        let places = unsafe mail.pending.places
        unsafe places[Int(place)].weight &+= weight
        line.deferredBytes &+= weight
    }

    /// The slot of the reply that is being written.
    private mutating func deferredPlace(_ line: Line) -> UInt32 {
        var place = mail.deferringPlace
        if place == PendingReplies.none {
            place = line.lastPending
            // Replies made on this shard follow each other, so they share a slot.
            if unsafe mail.pending.places[Int(place)].isReady == false
                || mail.pending.places[Int(place)].isRemote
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
            let entry = unsafe mail.pending.places + Int(place)
            let next = unsafe entry.pointee.next
            if unsafe entry.pointee.isReady {
                mail.pending.give(place)
            } else if case .login = unsafe entry.pointee.recipient {
                // A forgotten login gets no answer. If one is already on its way, its ticket will
                // no longer match the slot.
                forgetLogin(mail.pending.ticket(place))
                mail.pending.give(place)
            } else {
                unsafe entry.pointee.connection = Connection.noBlock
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
        let index = unsafe mail.pending.places[Int(place)].connection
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
        let entry = unsafe mail.pending.places + Int(place)
        unsafe entry.pointee.shape = shape
        unsafe entry.pointee.isReady = false
        unsafe entry.pointee.isRemote = true
        line.flags.insert(.defersReplies)
        return place
    }

    @inline(always)
    private mutating func hasOnlyLocalBytes(_ place: UInt32, atMost count: Int) -> Bool {
        let entry = unsafe mail.pending.places + Int(place)
        return unsafe !entry.pointee.isRemote && entry.pointee.parts == nil
            && entry.pointee.count <= count
    }

    @inline(always)
    private mutating func mayAppendPlace(_ line: Line) -> Bool {
        mail.pending.hasFreeForRequest && mayAwaitMore(line)
    }

    @inline(always)
    private mutating func appendLocalPlace(_ line: Line) -> UInt32 {
        let place = appendPlace(line, [])
        let entry = unsafe mail.pending.places + Int(place)
        unsafe entry.pointee.isReady = true
        unsafe entry.pointee.isRemote = false
        return place
    }

    @inline(always)
    private mutating func appendPlace(_ line: Line, _ shape: ReplyShape) -> UInt32 {
        let place = mail.pending.take(for: line.number, shape)
        if line.pendingCount >= ShardSettings.uncountedAnswers {
            clientMemory.holdBuffer(ReplyMemory.inlineBytesMax)
            unsafe mail.pending.places[Int(place)].isCounted = true
        }
        if line.lastPending == PendingReplies.none {
            line.firstPending = place
        } else {
            unsafe mail.pending.places[Int(line.lastPending)].next = place
        }
        line.lastPending = place
        line.pendingCount &+= 1
        line.flags.insert(.defersReplies)
        return place
    }

    /// The replies that came before the first slot's answer have moved to the output.
    @inline(always)
    private mutating func emptyFirstPlace(_ line: Line, _ place: UInt32) {
        let entry = unsafe mail.pending.places + Int(place)
        unsafe line.deferredBytes &-= entry.pointee.weight
        unsafe entry.pointee.weight = 0
        unsafe entry.pointee.count = 0
    }

    @inline(always)
    private mutating func removeFirstPlace(_ line: Line, _ place: UInt32) {
        let entry = unsafe mail.pending.places + Int(place)
        line.firstPending = unsafe entry.pointee.next
        if unsafe entry.pointee.next == PendingReplies.none {
            line.lastPending = PendingReplies.none
        }
        line.pendingCount &-= 1
        unsafe line.deferredBytes &-= entry.pointee.weight
        mail.pending.give(place)
    }

    private mutating func sendDeferred(_ line: Line, _ place: UInt32) -> Bool {
        let entry = unsafe mail.pending.places + Int(place)
        let bytes = unsafe UnsafeRawBufferPointer(
            start: entry.pointee.bytes, count: entry.pointee.count)
        guard unsafe append(line, bytes.bytes) else { return false }
        guard let parts = unsafe entry.pointee.parts?.pointee else { return true }
        for part in parts where !append(line, part) { return false }
        return true
    }
}
