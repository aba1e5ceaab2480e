import Buffers
public import HTTPAPI
package import Pools
import Safety
import Wire

/// Keeps pipelined replies in order when some of them come from other threads.
extension Shard {
    package var replySlots: SlotBudget { @inline(__always) _read { yield mail.pending.budget } }

    /// The right to one pending reply. nil: the work has to wait, or is refused. Requests that may wait
    /// for other nodes get fewer slots.
    public func reserveSlot(waitsForCluster: Bool = false) -> SlotReservation? {
        replySlots.reserve(for: waitsForCluster ? .clusterRequest : .request)
    }

    /// Makes the slot the connection's next in the order of replies, and returns its ticket. With
    /// `pauses`, later requests wait for it.
    @inline(__always)
    public mutating func awaitAnswer(
        _ connection: Connection, _ shape: ReplyFormat, in slot: consuming SlotReservation,
        pauses: Bool = false
    ) -> UInt64 {
        let place = awaitedPlace(connection, shape, in: slot)
        let ticket = mail.pending.ticket(place)
        if pauses { pause(connection, until: ticket) }
        return ticket
    }

    /// Like `awaitAnswer`, for an HTTP request that has had no effect yet. nil: no slot is free, and
    /// the client has got 503.
    public mutating func awaitAnswerOrRefuse(
        _ connection: Connection, _ shape: ReplyFormat, pauses: Bool = false
    ) -> UInt64? {
        guard let slot = replySlots.reserve(for: .request) else {
            requestServer.reply(
                to: connection, shape: shape, status: .serviceUnavailable,
                extras: AnswerExtras(retryAfterS: 1), body: .error(.tooBusy), on: &self)
            return nil
        }
        return awaitAnswer(connection, shape, in: slot, pauses: pauses)
    }

    /// Like `awaitAnswer`, for a loop that serves many requests. nil: the request has to wait.
    @inline(__always)
    package mutating func awaitAnswerIfRoom(_ connection: Connection, _ shape: ReplyFormat)
        -> UInt64?
    {
        if let place = takeOverLastPlace(connection, shape) { return mail.pending.ticket(place) }
        guard mayAwaitMore(connection), let slot = replySlots.reserve(for: .request) else {
            return nil
        }
        let place = appendPlace(connection, shape, in: slot)
        return mail.pending.ticket(place)
    }

    /// A slot for a reply that the client is owed, because its request has run or begun. nil: even
    /// the spare slots are used up, and the connection was closed.
    @inline(__always)
    public mutating func reserveSlot(orDisconnect connection: Connection) -> SlotReservation? {
        if let slot = replySlots.reserveOrSpare(for: .request) { return slot }
        disconnect(connection, forLackOf: .pendingReplies)
        return nil
    }

    /// Serves none of the connection's later requests until the ticket's reply is delivered. They
    /// could otherwise overtake the request, or miss its effect.
    mutating func pause(_ connection: Connection, until ticket: UInt64) {
        guard let place = mail.pending.place(of: ticket) else { return }
        mail.pending[place].pausesConnection = true
        connection.flags.insert(.awaitsReply)
    }

    /// Pauses the connection for a request that must follow the earlier ones. False: they have run.
    package mutating func pauseForEarlier(_ connection: Connection) -> Bool {
        var place = connection.firstPending
        var last = PendingReplies.none
        while place != PendingReplies.none {
            if !mail.pending[place].isReady { last = place }
            place = mail.pending[place].next
        }
        guard last != PendingReplies.none else { return false }
        pause(connection, until: mail.pending.ticket(last))
        return true
    }

    /// Lets later requests run. `deliverInOrder` does that, so only a reply that is held back needs it.
    @inline(never)
    package mutating func endPause(_ ticket: UInt64) {
        guard let place = mail.pending.place(of: ticket) else { return }
        mail.pending[place].pausesConnection = false
        connection(of: ticket)?.flags.subtract([.awaitsReply, .waiting])
    }

    /// The connection that a pending reply is for, if it still exists.
    public mutating func connection(of ticket: UInt64) -> Connection? {
        guard let place = mail.pending.place(of: ticket) else { return nil }
        let index = mail.pending[place].connection
        return index == ConnectionSlot.noBlock ? nil : transport.connection(index)
    }

    /// The same, also if the answer goes to a handler's operation or to a request about many keys.
    mutating func client(awaiting ticket: UInt64) -> Connection? {
        guard let place = mail.pending.place(of: ticket) else { return nil }
        switch mail.pending.recipient(place) {
        case .operation(let id): return transport.connection(mail.operations[id].connection)
        case .part(let request, _):
            return connection(of: requestServer.ticket(of: request, on: &self))
        default: return connection(of: ticket)
        }
    }

    /// Who pays for a pending reply.
    package mutating func payer(of ticket: UInt64) -> Tenant {
        guard let connection = connection(of: ticket) else { return replyMemory.tenant }
        return payer(of: connection)
    }

    /// Whether a connection may have one more request in flight on other shards. The client might
    /// never read the replies, so a long pipeline is charged to client memory in advance.
    @inline(__always)
    mutating func mayAwaitMore(_ connection: Connection) -> Bool {
        let count = connection.pendingCount
        return count < ShardSettings.uncountedAnswers
            || (count < settings.pipelineDepthMax && replySlots.hasPlenty
                && clientMemory.hasCapacity(
                    for: clientMemory.reserveBytes + clientMemory.bytesMax / 8))
    }

    /// Delivers an answer. If it is next in order, it is sent at once, together with the ready
    /// replies behind it. Otherwise it is buffered. `render` writes it like any other reply.
    public mutating func deliverInOrder(
        _ ticket: UInt64, _ render: (inout Shard, Connection, ReplyFormat) -> Void
    ) {
        guard let place = mail.pending.place(of: ticket) else { return }
        let entry = mail.pending.entry(place)
        let index = entry.value.connection
        guard index != ConnectionSlot.noBlock else { return mail.pending.give(place) }
        let connection = transport.connection(index)
        if entry.value.pausesConnection { endPause(ticket) }
        entry.value.isReady = true
        let isFirst = connection.firstPending == place
        guard isFirst, entry.value.count == 0, maySendReady(connection) else {
            mail.deferringPlace = place
            render(&self, connection, entry.value.shape)
            mail.deferringPlace = PendingReplies.none
            // The reply is next in order, but the output is full. It is sent when there is room.
            if isFirst { makeRunnable(connection) }
            return
        }

        let shape = entry.value.shape
        removeFirstPlace(connection, place)
        connection.flags.remove(.defersReplies)
        render(&self, connection, shape)
        if connection.firstPending != PendingReplies.none {
            connection.flags.insert(.defersReplies)
            sendReady(connection)
        }
        // Serve the input that has arrived meanwhile, but not at once: the caller may be in the
        // middle of serving it. The next steps follow when the reply has been sent. If nothing was
        // written, they have to be started here.
        if connection.input.count > 0 || connection.firstBlock == ConnectionSlot.noBlock {
            makeRunnable(connection)
        }
    }

    /// Delivers a reply that another shard has written. Usually it is next in order and fits the last
    /// block, and then it needs only a copy.
    @inline(__always)
    package mutating func deliverInOrder(_ ticket: UInt64, whole reply: RawSpan) {
        guard let place = mail.pending.place(of: ticket) else { return }
        let entry = mail.pending.entry(place)
        let index = entry.value.connection
        guard index != ConnectionSlot.noBlock, case let connection = transport.connection(index),
            connection.firstPending == place, entry.value.count == 0,
            !entry.value.pausesConnection, copyToLastBlock(connection, reply)
        else { return deliverByAppending(ticket, reply) }
        removeFirstPlace(connection, place)
        sendFollowing(connection)
        if connection.input.count > 0 { makeRunnable(connection) }
    }

    @inline(never)
    private mutating func deliverByAppending(_ ticket: UInt64, _ reply: RawSpan) {
        deliverInOrder(ticket) { shard, connection, _ in
            if !shard.append(connection, reply, isNeeded: true) { shard.close(connection) }
        }
    }

    /// Goes on after the first slot has left. What needs more than a copy is left to `sendReady`.
    @inline(always)
    private mutating func sendFollowing(_ connection: Connection) {
        while case let place = connection.firstPending, place != PendingReplies.none {
            let entry = mail.pending.entry(place)
            guard entry.value.count > 0 || entry.value.isReady else { return }
            let bytes = unsafe entry.value.buffered
            guard !entry.value.hasParts, unsafe copyToLastBlock(connection, bytes.bytes) else {
                return sendReady(connection)
            }
            guard entry.value.isReady else { return emptyFirstPlace(connection, place) }
            removeFirstPlace(connection, place)
        }
        connection.flags.remove(.defersReplies)
    }

    /// Whether ready replies may move to the connection's output. If the client reads slowly, they
    /// wait in their slots.
    private mutating func maySendReady(_ connection: Connection) -> Bool {
        connection.blockCount < ShardSettings.outputBlocksMax && hasBlockRoom(connection)
    }

    /// Sends the ready replies that are next in order, as far as the output has room.
    mutating func sendReady(_ connection: Connection) {
        while connection.state == .open, connection.firstPending != PendingReplies.none {
            let place = connection.firstPending
            let isReady = mail.pending[place].isReady
            guard isReady || mail.pending[place].count > 0 else { return }
            guard maySendReady(connection) else {
                // This is called again when the connection's output has been sent. If it has none,
                // the next turn has to continue.
                if connection.firstBlock == ConnectionSlot.noBlock {
                    makeRunnable(connection)
                }
                return
            }
            connection.flags.remove(.defersReplies)
            if !sendDeferred(connection, place) { close(connection) }
            if isReady {
                removeFirstPlace(connection, place)
            } else {
                emptyFirstPlace(connection, place)
            }
            if connection.firstPending != PendingReplies.none {
                connection.flags.insert(.defersReplies)
            }
        }
    }

    /// Keeps a reply, or a part of one, that must wait for earlier ones.
    @inline(never)
    mutating func deferReply(_ connection: Connection, _ bytes: RawSpan) {
        guard let place = deferredPlace(connection) else { return }
        if !mail.pending[place].hasParts {
            mail.pending.append(place, bytes)
        } else if !bytes.isEmpty {
            mail.pending.append(
                place, message: SharedMessage(copying: bytes, countedIn: clientMemory))
        }
        weigh(connection, place, bytes.count)
    }

    mutating func deferReply(_ connection: Connection, _ part: LongPart) {
        guard let place = deferredPlace(connection) else { return }
        mail.pending.append(place, part)
        // A long part counts less than its size, because other replies may refer to the same bytes.
        weigh(connection, place, min(part.range.count, ReplyMemory.copiedBytesMax))
    }

    mutating func deferReply(_ connection: Connection, message: SharedMessage) {
        guard let place = deferredPlace(connection) else { return }
        mail.pending.append(place, message: message)
        weigh(connection, place, message.lagBytes)
    }

    /// The place for a whole reply of `count` bytes that must wait for earlier ones. The caller fills
    /// it, and may touch `room` bytes. nil: the request has to wait.
    @inline(__always)
    package mutating func reserveDeferred(_ connection: Connection, count: Int, room: Int)
        -> UnsafeMutableRawPointer?
    {
        guard connection.deferredBytes < ShardSettings.deferredBytesMax else { return nil }
        var place = connection.lastPending
        if !hasOnlyLocalBytes(place, atMost: PendingReplies.keptBytesMax &- room) {
            guard mayAwaitMore(connection), let slot = replySlots.reserve(for: .request) else {
                return nil
            }
            place = appendLocalPlace(connection, in: slot)
        }
        weigh(connection, place, count)
        return unsafe mail.pending.extend(place, by: count, room: room)
    }

    @inline(always)
    private mutating func weigh(_ connection: Connection, _ place: UInt32, _ bytes: Int) {
        let weight = UInt32(truncatingIfNeeded: bytes)
        let entry = mail.pending.entry(place)
        entry.value.weight &+= weight
        connection.deferredBytes &+= weight
    }

    /// The slot of the reply that is being written. nil: the connection was closed for lack of one.
    private mutating func deferredPlace(_ connection: Connection) -> UInt32? {
        // Writing one client's reply may push a message to another.
        if mail.deferringPlace != PendingReplies.none,
            mail.pending[mail.deferringPlace].connection == connection.number
        {
            return mail.deferringPlace
        }
        let last = connection.lastPending
        invariant(last != PendingReplies.none, "a reply is deferred behind no other")
        // Replies made on this shard follow each other, so they share a slot.
        if mail.pending[last].isReady, !mail.pending[last].isRemote { return last }
        guard let slot = reserveSlot(orDisconnect: connection) else { return nil }
        return appendLocalPlace(connection, in: slot)
    }

    /// The connection is gone. Its slots stay reserved until their answers have come, and those are
    /// dropped.
    mutating func abandonPending(_ connection: Connection) {
        var place = connection.firstPending
        while place != PendingReplies.none {
            let entry = mail.pending.entry(place)
            invariant(
                entry.value.connection == connection.number, "a reply waits on another connection")
            let next = entry.value.next
            if entry.value.isReady {
                mail.pending.give(place)
            } else if case .login = entry.value.recipient {
                // A forgotten login gets no answer. If one is already on its way, its ticket will
                // no longer match the slot.
                forgetLogin(mail.pending.ticket(place))
                mail.pending.give(place)
            } else {
                entry.value.connection = ConnectionSlot.noBlock
                if connection.flags.contains(.waiting) {
                    commandServer?.forgetBlocked(connection, at: place, on: &self)
                }
            }
            place = next
        }
        connection.firstPending = PendingReplies.none
        connection.lastPending = PendingReplies.none
        connection.pendingCount = 0
        connection.deferredBytes = 0
        connection.flags.remove(.defersReplies)
    }

    @inline(never)
    private mutating func awaitedPlace(
        _ connection: Connection, _ shape: ReplyFormat, in slot: consuming SlotReservation
    ) -> UInt32 {
        if let place = takeOverLastPlace(connection, shape) { return place }
        return appendPlace(connection, shape, in: slot)
    }

    /// If the last slot has short replies of this shard, it awaits the next answer too. They are
    /// still sent as soon as it is their turn.
    @inline(always)
    private mutating func takeOverLastPlace(_ connection: Connection, _ shape: ReplyFormat)
        -> UInt32?
    {
        let place = connection.lastPending
        guard place != PendingReplies.none,
            hasOnlyLocalBytes(place, atMost: PendingReplies.keptBytesMax)
        else { return nil }
        let entry = mail.pending.entry(place)
        entry.value.shape = shape
        entry.value.isReady = false
        entry.value.isRemote = true
        connection.flags.insert(.defersReplies)
        return place
    }

    @inline(always)
    private mutating func hasOnlyLocalBytes(_ place: UInt32, atMost count: Int) -> Bool {
        let entry = mail.pending.entry(place)
        return !entry.value.isRemote && !entry.value.hasParts && entry.value.count <= count
    }

    @inline(always)
    private mutating func appendLocalPlace(
        _ connection: Connection, in slot: consuming SlotReservation
    ) -> UInt32 {
        let place = appendPlace(connection, [], in: slot)
        let entry = mail.pending.entry(place)
        entry.value.isReady = true
        entry.value.isRemote = false
        return place
    }

    @inline(always)
    private mutating func appendPlace(
        _ connection: Connection, _ shape: ReplyFormat, in slot: consuming SlotReservation
    ) -> UInt32 {
        let place = mail.pending.take(slot, for: connection.number, shape: shape)
        if connection.pendingCount >= ShardSettings.uncountedAnswers {
            clientMemory.holdBuffer(ReplyMemory.inlineBytesMax)
            mail.pending[place].isCounted = true
        }
        if connection.lastPending == PendingReplies.none {
            connection.firstPending = place
        } else {
            mail.pending[connection.lastPending].next = place
        }
        connection.lastPending = place
        connection.pendingCount &+= 1
        connection.flags.insert(.defersReplies)
        return place
    }

    /// The replies that came before the first slot's answer have moved to the output.
    @inline(always)
    private mutating func emptyFirstPlace(_ connection: Connection, _ place: UInt32) {
        let entry = mail.pending.entry(place)
        connection.deferredBytes &-= entry.value.weight
        entry.value.removeBuffered()
    }

    @inline(always)
    private mutating func removeFirstPlace(_ connection: Connection, _ place: UInt32) {
        let entry = mail.pending.entry(place)
        connection.firstPending = entry.value.next
        if entry.value.next == PendingReplies.none {
            connection.lastPending = PendingReplies.none
        }
        connection.pendingCount &-= 1
        connection.deferredBytes &-= entry.value.weight
        mail.pending.give(place)
    }

    private mutating func sendDeferred(_ connection: Connection, _ place: UInt32) -> Bool {
        let entry = mail.pending.entry(place)
        let bytes = unsafe entry.value.buffered
        // Deferring the bytes again could move them while they are read.
        invariant(!connection.flags.contains(.defersReplies), "a reply is sent before its turn")
        guard unsafe append(connection, bytes.bytes) else { return false }
        guard entry.value.hasParts else { return true }
        for part in mail.pending.parts(of: place) where !append(connection, part) { return false }
        return true
    }
}
