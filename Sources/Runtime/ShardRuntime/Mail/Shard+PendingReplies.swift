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
    public func reserveReplySlot(waitsForCluster: Bool = false) -> SlotReservation? {
        replySlots.reserve(for: waitsForCluster ? .clusterRequest : .request)
    }

    /// Makes the slot the connection's next in the order of replies, and returns its ticket. With
    /// `pauses`, later requests wait for it.
    @inline(__always)
    public mutating func enqueuePendingReply(
        _ connection: Connection, format: ReplyFormat, in slot: consuming SlotReservation,
        pauses: Bool = false
    ) -> UInt64 {
        let index = slotForPendingReply(connection, format: format, in: slot)
        let ticket = mail.pending.ticket(at: index)
        if pauses { pauseRequests(of: connection, until: ticket) }
        return ticket
    }

    /// Like `enqueuePendingReply`, for an HTTP request that has had no effect yet. nil: no slot is
    /// free, and the client has got 503.
    public mutating func enqueuePendingReplyOrRefuse(
        _ connection: Connection, format: ReplyFormat, pauses: Bool = false
    ) -> UInt64? {
        guard let slot = replySlots.reserve(for: .request) else {
            requestServer.sendReply(
                to: connection, format: format, status: .serviceUnavailable,
                extras: ReplyExtras(retryAfterS: 1), body: .error(.tooBusy), on: &self)
            return nil
        }
        return enqueuePendingReply(connection, format: format, in: slot, pauses: pauses)
    }

    /// Like `enqueuePendingReply`, for a loop that serves many requests. nil: the request has to
    /// wait.
    @inline(__always)
    package mutating func tryEnqueuePendingReply(_ connection: Connection, format: ReplyFormat)
        -> UInt64?
    {
        if let index = reuseLastReplySlot(connection, format: format) {
            return mail.pending.ticket(at: index)
        }
        guard mayPipelineMoreRequests(connection), let slot = replySlots.reserve(for: .request)
        else {
            return nil
        }
        let index = appendReplySlot(connection, format: format, in: slot)
        return mail.pending.ticket(at: index)
    }

    /// A slot for a reply that the client must get, because its request has run or begun. nil: even
    /// the spare slots are used up, and the connection was closed.
    @inline(__always)
    public mutating func reserveReplySlot(orDisconnect connection: Connection) -> SlotReservation? {
        if let slot = replySlots.reserveOrSpare(for: .request) { return slot }
        disconnect(connection, becauseExhausted: .pendingReplies)
        return nil
    }

    /// Serves none of the connection's later requests until the ticket's reply is delivered. They
    /// could otherwise overtake the request, or miss its effect.
    mutating func pauseRequests(of connection: Connection, until ticket: UInt64) {
        guard let index = mail.pending.index(ofTicket: ticket) else { return }
        mail.pending[index].pausesConnection = true
        connection.beginReplyWait()
    }

    /// Pauses the connection for a request that must follow the earlier ones. False: they have run.
    package mutating func pauseIfEarlierRepliesPending(_ connection: Connection) -> Bool {
        var index = connection.firstPending
        var last = PendingReplies.none
        while index != PendingReplies.none {
            if !mail.pending[index].isReady { last = index }
            index = mail.pending[index].next
        }
        guard last != PendingReplies.none else { return false }
        pauseRequests(of: connection, until: mail.pending.ticket(at: last))
        return true
    }

    /// Lets later requests run. `deliverReplyInOrder` does that, so only a reply that is held back
    /// needs it.
    @inline(never)
    package mutating func resumeRequests(pausedBy ticket: UInt64) {
        guard let index = mail.pending.index(ofTicket: ticket) else { return }
        mail.pending[index].pausesConnection = false
        connection(ofTicket: ticket)?.endReplyWait()
    }

    /// The connection that a pending reply is for, if it still exists.
    public mutating func connection(ofTicket ticket: UInt64) -> Connection? {
        guard let index = mail.pending.index(ofTicket: ticket) else { return nil }
        let connectionNumber = mail.pending[index].connection
        return connectionNumber == ConnectionSlot.noBlock
            ? nil : transport.connection(connectionNumber)
    }

    /// The same, also if the reply goes to a handler's operation or to a request about many keys.
    mutating func clientConnection(awaiting ticket: UInt64) -> Connection? {
        guard let index = mail.pending.index(ofTicket: ticket) else { return nil }
        switch mail.pending.recipient(at: index) {
        case .operation(let id): return transport.connection(mail.operations[id].connection)
        case .part(let request, _):
            return connection(ofTicket: requestServer.replyTicket(of: request, in: states))
        default: return connection(ofTicket: ticket)
        }
    }

    /// Who pays for a pending reply.
    package mutating func tenant(ofTicket ticket: UInt64) -> Tenant? {
        connection(ofTicket: ticket).map { tenant(of: $0) }
    }

    /// Whether a connection may have one more request in flight on other shards. The client might
    /// never read the replies, so a long pipeline is charged to client memory in advance.
    @inline(__always)
    mutating func mayPipelineMoreRequests(_ connection: Connection) -> Bool {
        let count = connection.pendingCount
        return count < ShardSettings.uncountedReplies
            || (count < settings.pipelineDepthMax && replySlots.isUnderHalfFull
                && clientMemory.hasCapacity(
                    for: clientMemory.reserveBytes + clientMemory.bytesMax / 8))
    }

    /// Delivers a reply. If it is next in order, it is sent at once, together with the ready
    /// replies behind it. Otherwise it is buffered. `render` writes it like any other reply.
    public mutating func deliverReplyInOrder(
        _ ticket: UInt64, _ render: (inout Shard, Connection, ReplyFormat) -> Void
    ) {
        guard let index = mail.pending.index(ofTicket: ticket) else { return }
        let entry = mail.pending.entry(at: index)
        let connectionNumber = entry.value.connection
        guard connectionNumber != ConnectionSlot.noBlock else {
            return mail.pending.releaseSlot(at: index)
        }
        let connection = transport.connection(connectionNumber)
        if entry.value.pausesConnection { resumeRequests(pausedBy: ticket) }
        entry.value.isReady = true
        let isFirst = connection.firstPending == index
        guard isFirst, entry.value.count == 0, maySendReadyReplies(connection) else {
            mail.deferringIndex = index
            render(&self, connection, entry.value.format)
            mail.deferringIndex = PendingReplies.none
            // The reply is next in order, but the output is full. It is sent when there is space.
            if isFirst { makeRunnable(connection) }
            return
        }

        let format = entry.value.format
        removeFirstReplySlot(connection, at: index)
        connection.stopDeferringReplies()
        render(&self, connection, format)
        if connection.firstPending != PendingReplies.none {
            connection.deferReplies()
            sendReadyReplies(connection)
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
    package mutating func deliverReplyInOrder(_ ticket: UInt64, whole reply: RawSpan) {
        guard let index = mail.pending.index(ofTicket: ticket) else { return }
        let entry = mail.pending.entry(at: index)
        let connectionNumber = entry.value.connection
        guard connectionNumber != ConnectionSlot.noBlock,
            case let connection = transport.connection(connectionNumber),
            connection.firstPending == index, entry.value.count == 0,
            !entry.value.pausesConnection, copyToLastBlock(connection, reply)
        else { return deliverReplyByAppending(ticket, reply) }
        removeFirstReplySlot(connection, at: index)
        sendFollowingReplies(connection)
        if connection.input.count > 0 { makeRunnable(connection) }
    }

    @inline(never)
    private mutating func deliverReplyByAppending(_ ticket: UInt64, _ reply: RawSpan) {
        deliverReplyInOrder(ticket) { shard, connection, _ in
            if !shard.appendOutput(connection, reply, isNeeded: true) { shard.close(connection) }
        }
    }

    /// Goes on after the first slot has left. What needs more than a copy is left to
    /// `sendReadyReplies`.
    @inline(always)
    private mutating func sendFollowingReplies(_ connection: Connection) {
        while case let index = connection.firstPending, index != PendingReplies.none {
            let entry = mail.pending.entry(at: index)
            guard entry.value.count > 0 || entry.value.isReady else { return }
            let bytes = unsafe entry.value.buffered
            guard !entry.value.hasParts, unsafe copyToLastBlock(connection, bytes.bytes) else {
                return sendReadyReplies(connection)
            }
            guard entry.value.isReady else { return clearFirstReplySlot(connection, at: index) }
            removeFirstReplySlot(connection, at: index)
        }
        connection.stopDeferringReplies()
    }

    /// Whether ready replies may move to the connection's output. If the client reads slowly, they
    /// wait in their slots.
    private mutating func maySendReadyReplies(_ connection: Connection) -> Bool {
        connection.blockCount < ShardSettings.outputBlocksMax && hasBlockCapacity(connection)
    }

    /// Sends the ready replies that are next in order, as far as the output has space.
    mutating func sendReadyReplies(_ connection: Connection) {
        while connection.state == .open, connection.firstPending != PendingReplies.none {
            let index = connection.firstPending
            let isReady = mail.pending[index].isReady
            guard isReady || mail.pending[index].count > 0 else { return }
            guard maySendReadyReplies(connection) else {
                // This is called again when the connection's output has been sent. If it has none,
                // the next turn has to continue.
                if connection.firstBlock == ConnectionSlot.noBlock {
                    makeRunnable(connection)
                }
                return
            }
            connection.stopDeferringReplies()
            if !sendDeferredReply(connection, at: index) { close(connection) }
            if isReady {
                removeFirstReplySlot(connection, at: index)
            } else {
                clearFirstReplySlot(connection, at: index)
            }
            if connection.firstPending != PendingReplies.none {
                connection.deferReplies()
            }
        }
    }

    /// Keeps a reply, or a part of one, that must wait for earlier ones.
    @inline(never)
    mutating func deferReply(_ connection: Connection, _ bytes: RawSpan) {
        guard let index = deferredReplySlot(of: connection) else { return }
        if !mail.pending[index].hasParts {
            mail.pending.append(at: index, bytes: bytes)
        } else if !bytes.isEmpty {
            mail.pending.append(
                at: index, message: SharedMessage(copying: bytes, countedIn: clientMemory))
        }
        addDeferredBytes(connection, at: index, count: bytes.count)
    }

    mutating func deferReply(_ connection: Connection, _ part: LongPart) {
        guard let index = deferredReplySlot(of: connection) else { return }
        mail.pending.append(at: index, part: part)
        // A long part counts less than its size, because other replies may refer to the same bytes.
        addDeferredBytes(
            connection, at: index, count: min(part.range.count, ReplyMemory.copiedBytesMax))
    }

    mutating func deferReply(_ connection: Connection, message: SharedMessage) {
        guard let index = deferredReplySlot(of: connection) else { return }
        mail.pending.append(at: index, message: message)
        addDeferredBytes(connection, at: index, count: message.lagBytes)
    }

    /// The memory for a whole reply of `count` bytes that must wait for earlier ones. The caller
    /// fills it, and may touch `capacity` bytes. nil: the request has to wait.
    @inline(__always)
    package mutating func reserveDeferredReply(_ connection: Connection, count: Int, capacity: Int)
        -> UnsafeMutableRawPointer?
    {
        guard connection.deferredBytes < ShardSettings.deferredBytesMax else { return nil }
        var index = connection.lastPending
        if !slotHasOnlyLocalReplies(index, atMost: PendingReplies.keptBytesMax &- capacity) {
            guard mayPipelineMoreRequests(connection), let slot = replySlots.reserve(for: .request)
            else {
                return nil
            }
            index = appendLocalReplySlot(connection, in: slot)
        }
        addDeferredBytes(connection, at: index, count: count)
        return unsafe mail.pending.extendBuffer(at: index, by: count, capacity: capacity)
    }

    @inline(always)
    private mutating func addDeferredBytes(
        _ connection: Connection, at index: UInt32, count bytes: Int
    ) {
        let weight = UInt32(truncatingIfNeeded: bytes)
        let entry = mail.pending.entry(at: index)
        entry.value.weight &+= weight
        connection.deferredBytes &+= weight
    }

    /// The slot of the reply that is being written. nil: the connection was closed for lack of one.
    private mutating func deferredReplySlot(of connection: Connection) -> UInt32? {
        // Writing one client's reply may push a message to another.
        if mail.deferringIndex != PendingReplies.none,
            mail.pending[mail.deferringIndex].connection == connection.number
        {
            return mail.deferringIndex
        }
        let last = connection.lastPending
        invariant(last != PendingReplies.none, "a reply is deferred behind no other")
        // Replies made on this shard follow each other, so they share a slot.
        if mail.pending[last].isReady, !mail.pending[last].isRemote { return last }
        guard let slot = reserveReplySlot(orDisconnect: connection) else { return nil }
        return appendLocalReplySlot(connection, in: slot)
    }

    /// The connection is gone. Its slots stay reserved until their replies have come, and those are
    /// dropped.
    mutating func abandonPendingReplies(of connection: Connection) {
        var index = connection.firstPending
        while index != PendingReplies.none {
            let entry = mail.pending.entry(at: index)
            invariant(
                entry.value.connection == connection.number, "a reply waits on another connection")
            let next = entry.value.next
            if entry.value.isReady {
                mail.pending.releaseSlot(at: index)
            } else if case .login = entry.value.recipient {
                // A cancelled login gets no reply. If one is already on its way, its ticket will
                // no longer match the slot.
                cancelLogin(ticket: mail.pending.ticket(at: index))
                mail.pending.releaseSlot(at: index)
            } else {
                entry.value.connection = ConnectionSlot.noBlock
                if connection.flags.contains(.blocked) {
                    commandServer?.cancelBlockedCommand(of: connection, at: index, on: &self)
                }
            }
            index = next
        }
        connection.firstPending = PendingReplies.none
        connection.lastPending = PendingReplies.none
        connection.pendingCount = 0
        connection.deferredBytes = 0
        connection.stopDeferringReplies()
    }

    @inline(never)
    private mutating func slotForPendingReply(
        _ connection: Connection, format: ReplyFormat, in slot: consuming SlotReservation
    ) -> UInt32 {
        if let index = reuseLastReplySlot(connection, format: format) { return index }
        return appendReplySlot(connection, format: format, in: slot)
    }

    /// If the last slot has short replies of this shard, it awaits the next reply too. They are
    /// still sent as soon as it is their turn.
    @inline(always)
    private mutating func reuseLastReplySlot(_ connection: Connection, format: ReplyFormat)
        -> UInt32?
    {
        let index = connection.lastPending
        guard index != PendingReplies.none,
            slotHasOnlyLocalReplies(index, atMost: PendingReplies.keptBytesMax)
        else { return nil }
        let entry = mail.pending.entry(at: index)
        entry.value.format = format
        entry.value.isReady = false
        entry.value.isRemote = true
        connection.deferReplies()
        return index
    }

    @inline(always)
    private mutating func slotHasOnlyLocalReplies(_ index: UInt32, atMost count: Int) -> Bool {
        let entry = mail.pending.entry(at: index)
        return !entry.value.isRemote && !entry.value.hasParts && entry.value.count <= count
    }

    @inline(always)
    private mutating func appendLocalReplySlot(
        _ connection: Connection, in slot: consuming SlotReservation
    ) -> UInt32 {
        let index = appendReplySlot(connection, format: [], in: slot)
        let entry = mail.pending.entry(at: index)
        entry.value.isReady = true
        entry.value.isRemote = false
        return index
    }

    @inline(always)
    private mutating func appendReplySlot(
        _ connection: Connection, format: ReplyFormat, in slot: consuming SlotReservation
    ) -> UInt32 {
        let index = mail.pending.acquireSlot(slot, for: connection.number, format: format)
        if connection.pendingCount >= ShardSettings.uncountedReplies {
            clientMemory.holdBuffer(ReplyMemory.inlineBytesMax)
            mail.pending[index].isCounted = true
        }
        if connection.lastPending == PendingReplies.none {
            connection.firstPending = index
        } else {
            mail.pending[connection.lastPending].next = index
        }
        connection.lastPending = index
        connection.pendingCount &+= 1
        connection.deferReplies()
        return index
    }

    /// The replies that came before the first slot's reply have moved to the output.
    @inline(always)
    private mutating func clearFirstReplySlot(_ connection: Connection, at index: UInt32) {
        let entry = mail.pending.entry(at: index)
        connection.deferredBytes &-= entry.value.weight
        entry.value.removeBuffered()
    }

    @inline(always)
    private mutating func removeFirstReplySlot(_ connection: Connection, at index: UInt32) {
        let entry = mail.pending.entry(at: index)
        connection.firstPending = entry.value.next
        if entry.value.next == PendingReplies.none {
            connection.lastPending = PendingReplies.none
        }
        connection.pendingCount &-= 1
        connection.deferredBytes &-= entry.value.weight
        mail.pending.releaseSlot(at: index)
    }

    private mutating func sendDeferredReply(_ connection: Connection, at index: UInt32) -> Bool {
        let entry = mail.pending.entry(at: index)
        let bytes = unsafe entry.value.buffered
        // Deferring the bytes again could move them while they are read.
        invariant(!connection.flags.contains(.defersReplies), "a reply is sent before its turn")
        guard unsafe appendOutput(connection, bytes.bytes) else { return false }
        guard entry.value.hasParts else { return true }
        for part in mail.pending.parts(at: index) where !appendOutput(connection, part: part) {
            return false
        }
        return true
    }
}
