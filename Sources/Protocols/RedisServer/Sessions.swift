import Accounts
import Buffers
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The RESP session of a connection: parses commands from its input and writes replies to its
/// output.
///
/// A pipeline is processed in one pass. Replies made on this shard are collected and go to the
/// connection's output together. Commands for other shards leave as messages, and each gets a
/// position in the order of replies.
enum Sessions {
    /// How many bytes of replies may be collected before they are handed to the connection.
    private static var gatheredBytesMax: Int { 32 * 1024 }
    /// A command gets its own buffer once this many of its bytes have arrived, or are known to be
    /// missing.
    private static var ownBufferBytesMin: Int { 4096 }
    /// How many commands get their records prefetched. At most `prefetchedKeysMax`, the size of the
    /// buffer for their hashes.
    private static var prefetchedMax: Int { 32 }

    // MARK: The session

    static func makeSession(_ connection: Connection, allowsInline: Bool, on shard: inout Shard)
        -> RESPSessionID
    {
        let fd = shard.transport.fd(of: connection)
        let peer = SocketAddress.peer(of: fd)
        let name: StaticString = "default"
        let table = shard.store.table(name.bytes, adding: true)
        let id = shard[.redis].nextID
        shard[.redis].nextID += UInt64(shard.shardCount)
        let isTrusted = (peer?.isLoopback ?? false) && shard.hasLoopbackListener(connection)
        let inserted = shard[.redis].sessions.insert(
            RESPSession(
                id: id,
                context: RESPContext(
                    table: table ?? ReservedTable.count,
                    caller: isTrusted ? .defaultUser : .nobody),
                isTrusted: isTrusted, address: peer?.text ?? "?:0",
                local: SocketAddress.local(of: fd)?.text ?? "?:0", nowMs: shard.turn.nowMs))
        guard let session = inserted else { invariantBroken("more sessions than connections") }
        shard.updateSpareSlotBytes()
        shard[.redis].sessions[session].limits.allowsInline = allowsInline
        shard[.redis].sessions[session].logsRefusals = shard.logsRefusals
        applyLogin(connection, session, on: &shard)
        shard[.redis].sessionConnections.append(connection.number)
        return session
    }

    /// Sets a client's request limits, and which clients may redirect notifications to it. Both
    /// depend on the user that has logged in.
    static func applyLogin(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        let caller = shard[.redis].sessions[session].context.caller
        let isAuthorized = shard[.redis].sessions[session].isAuthorized
        let fd = shard.transport.fd(of: connection)
        shard.setTenant(
            Tenant(caller, network: PeerAddress.read(ofSocket: fd).network), of: connection)
        shard.replyMemory.tenant = shard.tenant(of: connection)
        let id = shard[.redis].sessions[session].id
        let location = ClientLocation(
            shard: shard.shardIndex, connection: connection.number, user: caller.principal)
        shard[.redis].shared.clients.withLock { $0[id] = isAuthorized ? location : nil }
        var limits = isAuthorized ? RESPLimits() : RESPLimits.unauthenticated
        limits.allowsInline = shard[.redis].sessions[session].limits.allowsInline
        if isAuthorized { limits.bulkBytesMax = shard.store.limits.valueBytesMax }
        shard[.redis].sessions[session].limits = limits
    }

    /// nil: that client has left, and another may have its connection's slot.
    static func session(
        of connection: Connection, withClientID id: UInt64, on shard: borrowing Shard
    ) -> RESPSessionID? {
        guard let session = connection.resp, shard[.redis].sessions[session].id == id else {
            return nil
        }
        return session
    }

    static func endSession(_ connection: Connection, on shard: inout Shard) {
        guard let session = connection.resp else { return }
        dropArrivingCommand(connection, on: &shard)
        let id = shard[.redis].sessions[session].id
        shard[.redis].shared.clients.withLock { $0[id] = nil }
        Tracking.stopTracking(connection, session, on: &shard)
        Monitors.stopMonitoring(connection, session, on: &shard)
        PubSub.dropSubscriptions(session, on: &shard)
        if let forwarding = shard[.redis].sessions[session].proxy.forwarding {
            ProxyLinks.stopForwarding(forwarding, on: &shard)
        }
        connection.session = .unknown
        shard[.redis].sessions.remove(session)
        shard.updateSpareSlotBytes()
        if let index = shard[.redis].sessionConnections.firstIndex(of: connection.number) {
            let last = shard[.redis].sessionConnections.count - 1
            shard[.redis].sessionConnections.swapAt(index, last)
            shard[.redis].sessionConnections.removeLast()
        }
    }

    // MARK: Bytes

    /// Executes the commands in the input. Returns how many bytes were used; 0 if the first command
    /// is incomplete.
    static func processCommands(
        _ connection: Connection, _ session: RESPSessionID, bytes: RawSpan, on shard: inout Shard
    ) -> Int {
        let count = bytes.count
        if shard[.redis].sessions[session].arriving != nil {
            return receiveLongCommand(connection, session, bytes: bytes, on: &shard)
        }
        var used = 0
        working: while used < count {
            let rest = bytes.extracting(droppingFirst: used)
            var parser = RESPRequestParser()
            switch parser.parse(
                rest, shard[.redis].sessions[session].limits, into: &shard[.redis].argumentRanges)
            {
            case .needMore(let missing):
                guard max(rest.count, missing) >= ownBufferBytesMin else { break working }
                shard[.redis].sessions[session].arriving = ArrivingCommand(
                    capacity: ownBufferBytesMin * 4)
                used += receiveLongCommand(connection, session, bytes: rest, on: &shard)
                break working
            case .violation(let violation):
                violation.write(into: &shard[.redis].out)
                ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
                connection.flags.insert(.closeAfterReply)
                used = count
                break working
            case .command(let size):
                let arguments = unsafe shard[.redis].argumentRanges.arguments(
                    base: rest.unsafeBuffer.baseAddress.unsafelyUnwrapped)
                if used == 0, size < count, shard.shardCount == 1 {
                    prefetchRecords(rest, shard[.redis].sessions[session].context.table, on: &shard)
                }
                if arguments.count > 0,
                    !Dispatch.dispatchCommand(connection, session, arguments: arguments, on: &shard)
                {
                    if !shard[.redis].sessions[session].isPaused { shard.makeRunnable(connection) }
                    break working
                }
                used += size
            }
            let left = connection.turnRequests &- 1
            connection.turnRequests = left
            if left & (Shard.clockedRequests - 1) == 0 || shard.turn.isClockDue {
                shard.endShareIfTimeIsUp(connection)
            }
            guard connection.turnRequests > 0, mayContinuePipeline(connection, on: &shard) else {
                break
            }
        }
        if used > 0 { clearCommandDeadline(connection) }
        flushReplies(connection, on: &shard)
        return used
    }

    /// Makes the processor fetch the records of a pipeline's commands in parallel, before the first
    /// command runs. A single command gains nothing from this.
    private static func prefetchRecords(
        _ bytes: RawSpan, _ table: TableNumber, on shard: inout Shard
    ) {
        let hashes = shard.prefetchHashes
        var at = 0
        var count = 0
        while count < prefetchedMax, let (key, end) = RESPLookahead.peekKey(bytes, at: at) {
            let name = bytes.extracting(key)
            let hash = shard.store.keyspace.hasher.hash(table, name)
            shard.store.keyspace.prefetchBucket(hash)
            hashes[count] = hash
            at = end
            count &+= 1
        }
        for index in 0..<count { shard.store.keyspace.prefetchRecord(hashes[index]) }
    }

    /// Whether the pipeline's next command may be processed in this pass.
    @inline(__always)
    private static func mayContinuePipeline(_ connection: Connection, on shard: inout Shard) -> Bool
    {
        if shard[.redis].out.count > gatheredBytesMax { return false }
        if !shard[.redis].out.isPlain {
            ErrorCounting.countWrittenError(
                connection, of: ErrorCounting.lastCommand(of: connection, on: shard), on: &shard)
            if !shard[.redis].out.inserts.isEmpty { return false }
        }
        if connection.flags.isDisjoint(with: [.defersReplies, .awaitsReply]) {
            return !connection.flags.contains(.closeAfterReply)
        }
        return shard.mayServeNextRequest(connection) && shard.hasReplyCapacity(connection)
            && shard.replySlots.hasFreeSlots(.request)
    }

    /// Collects a command that arrives in several pieces. Its bytes count towards the memory limit
    /// of all request bodies.
    @inline(never)
    private static func receiveLongCommand(
        _ connection: Connection, _ session: RESPSessionID, bytes: RawSpan, on shard: inout Shard
    ) -> Int {
        let count = bytes.count
        guard let arriving = shard[.redis].sessions[session].arriving else {
            invariantBroken("no command is arriving")
        }
        if arriving.skipper != nil {
            return skipLongCommand(connection, session, bytes: bytes, on: &shard)
        }
        if arriving.count + count > arriving.capacity {
            let capacity = max(arriving.count + count, 2 * arriving.capacity)
            let more = capacity - arriving.capacity
            if arriving.capacity == ownBufferBytesMin * 4 {
                arriving.tenant = shard.tenant(of: connection)
            }
            guard shard.reserveBodyMemory(more, for: arriving.tenant) else {
                refuseLongCommand(connection, session, command: arriving, on: &shard)
                return skipLongCommand(connection, session, bytes: bytes, on: &shard)
            }
            arriving.grow(to: capacity)
        }
        arriving.append(bytes)
        switch arriving.parse(shard[.redis].sessions[session].limits) {
        case .needMore(let missing):
            shard.exemptFromTurnShare(connection, bytes: count, missing: missing)
            return count
        case .violation(let violation):
            violation.write(into: &shard[.redis].out)
            ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
            connection.flags.insert(.closeAfterReply)
            flushReplies(connection, on: &shard)
            return count
        case .command(let size):
            connection.turnRequests &-= 1
            let arguments = unsafe arriving.arguments
            shard[.redis].mustSend = true
            let isDone =
                arguments.count == 0
                || Dispatch.dispatchCommand(connection, session, arguments: arguments, on: &shard)
            shard[.redis].mustSend = false
            clearCommandDeadline(connection)
            flushReplies(connection, on: &shard)
            let left = arriving.count - size
            let awaitsTopic = !isDone && shard[.redis].sessions[session].publishWaitsSinceMs != nil
            let awaitsWrite = !isDone && connection.flags.contains(.hasOrderedWrite)
            if connection.flags.contains(.awaitsCluster) || awaitsTopic || awaitsWrite {
                // The command's last byte stays in the input, so that the retry completes it again.
                arriving.rewind(to: size - 1)
                return count - left - 1
            }
            dropArrivingCommand(connection, on: &shard)
            return count - left
        }
    }

    /// An empty reservation in the share of the connection's user or address.
    static func makeMemoryReservation(for connection: Connection, on shard: inout Shard)
        -> HeldBytes
    {
        HeldBytes(countedIn: shard.clientMemory, keptBy: shard.tenant(of: connection))
    }

    /// Refuses a command for lack of memory, and frees the bytes received so far.
    private static func refuseLongCommand(
        _ connection: Connection, _ session: RESPSessionID, command arriving: ArrivingCommand,
        on shard: inout Shard
    ) {
        let refusal: StaticString = "OOM Too many long commands are arriving at the same time"
        if shard[.redis].sessions[session].replies == .on { shard[.redis].out.writeError(refusal) }
        if shard.logsRefusals {
            RefusedCommands.logRefusal(connection, session, ofUnparsed: refusal, on: &shard)
        }
        if shard[.redis].sessions[session].replies == .skip {
            shard[.redis].sessions[session].replies = .on
        }
        Dispatch.failOpenTransaction(session, on: &shard)
        ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
        var skipper = RESPSkipper()
        let step = arriving.skipStoredBytes(with: &skipper)
        if step != .needMore { connection.flags.insert(.closeAfterReply) }
        dropArrivingCommand(connection, on: &shard)
        shard[.redis].sessions[session].arriving = ArrivingCommand(
            capacity: ownBufferBytesMin * 4, skipper: skipper)
        flushReplies(connection, on: &shard)
    }

    /// Discards the rest of a refused command. Returns how many bytes belonged to it.
    private static func skipLongCommand(
        _ connection: Connection, _ session: RESPSessionID, bytes: RawSpan, on shard: inout Shard
    ) -> Int {
        let count = bytes.count
        guard connection.state == .open, let arriving = shard[.redis].sessions[session].arriving
        else {
            return count
        }
        switch arriving.skipIfRefused(bytes) {
        case .needMore:
            shard.exemptFromTurnShare(
                connection, bytes: count, missing: arriving.skipper?.missingBytes ?? 0)
        case .malformed, nil: connection.flags.insert(.closeAfterReply)
        case .end(let used):
            dropArrivingCommand(connection, on: &shard)
            clearCommandDeadline(connection)
            return used
        }
        return count
    }

    private static func dropArrivingCommand(_ connection: Connection, on shard: inout Shard) {
        guard let session = connection.resp,
            let arriving = shard[.redis].sessions[session].arriving
        else { return }
        let counted = arriving.capacity - ownBufferBytesMin * 4
        shard.nodeState.releaseBodyMemory(counted, of: arriving.tenant)
        shard[.redis].sessions[session].arriving = nil
    }

    // MARK: Time

    /// Ends the deadline of the command that has arrived. The next command gets a deadline of its
    /// own.
    @inline(__always)
    private static func clearCommandDeadline(_ connection: Connection) {
        let meaning = connection.deadlineMeaning
        if meaning == .head || meaning == .body {
            connection.deadlineMeaning = .idle
        }
    }

    /// Sets the connection's deadline. An incomplete command gets as much time as an HTTP request:
    /// it occupies a connection, and perhaps a part of the memory for request bodies.
    static func updateDeadline(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        if shard[.redis].sessions[session].arriving != nil {
            if connection.deadlineMeaning != .body {
                shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
            }
        } else if connection.input.count > 0,
            !connection.flags.contains(.runnable), !shard[.redis].sessions[session].isPaused
        {
            if connection.deadlineMeaning != .head {
                shard.setDeadline(connection, .head, after: shard.settings.headerTimeoutMs)
            }
        } else {
            shard.setDeadline(connection, .idle, after: shard.settings.idleTimeoutMs)
        }
    }

    static func handleTimeout(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        if connection.deadlineMeaning == .idle {
            // Clients keep idle connections for later use, as Redis allows. A client that is not
            // authenticated has no use for one.
            guard shard[.redis].sessions[session].isAuthorized else {
                return shard.close(connection)
            }
            return shard.setDeadline(connection, .idle, after: shard.settings.idleTimeoutMs)
        }
        if let arriving = shard[.redis].sessions[session].arriving {
            let arrived = arriving.count - arriving.countAtLastCheck
            if arrived >= shard.settings.bodyBytesDue {
                arriving.countAtLastCheck = arriving.count
                return shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
            }
        }
        shard[.redis].out.writeError("ERR The command took too long to arrive")
        ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
        connection.flags.insert(.closeAfterReply)
        flushReplies(connection, on: &shard)
        shard.updateState(of: connection)
    }

    static func refuseConnection(_ connection: Connection, on shard: inout Shard) {
        connection.flags.insert(.closeAfterReply)
        if connection.flags.contains(.needsTLS) {
            shard[.redis].out.writeError("ERR this node answers over TLS only")
        } else {
            shard[.redis].out.writeError("ERR max number of clients reached")
        }
        ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
        flushReplies(connection, on: &shard)
    }

    // MARK: Replies

    /// Hands the collected replies to the connection. Replies that reveal a write are held back
    /// until the write is durable.
    static func flushReplies(_ connection: Connection, on shard: inout Shard) {
        let state = unsafe shard.stateAddress(of: .redis)
        guard shard[.redis].out.count > 0 else { return }
        if !shard[.redis].out.isPlain {
            ErrorCounting.countWrittenError(
                connection, of: ErrorCounting.lastCommand(of: connection, on: shard), on: &shard)
        }
        if shard[.redis].out.count > RESPWriter.keptBytesMax {
            unsafe LongReplies.moveToClientMemory(
                &state.pointee.out, from: 0, isNeeded: true, on: &shard)
        }
        let revealed = shard.store.commitPoint.revealed
        if shard.store.commitPoint.waitsForDisk,
            shard.store.commitPoint.mustDelayReply(revealing: revealed)
        {
            guard let slot = shard.reserveReplySlot(orDisconnect: connection) else {
                shard.store.commitPoint.takeRevealed()
                return shard[.redis].out.removeAll()
            }
            let ticket = shard.enqueuePendingReply(connection, format: [], in: slot)
            unsafe CommandMail.holdReplyUntilDurable(
                shard[.redis].out.written.bytes,
                parts: LongReplies.referencedParts(of: shard[.redis].out), revealing: revealed,
                to: shard.shardIndex, ticket: ticket, on: &shard)
        } else {
            if revealed > 0 {
                connection.revealedTurn = shard.turn.number
            }
            let isSent =
                unsafe shard[.redis].out.isPlain
                ? shard.appendOutput(connection, shard[.redis].out.written.bytes, isNeeded: true)
                : shard.appendOutput(
                    connection, text: shard[.redis].out.written.bytes,
                    parts: LongReplies.referencedParts(of: shard[.redis].out))
            if !isSent { shard.close(connection) }
        }
        shard.store.commitPoint.takeRevealed()
        shard[.redis].out.removeAll()
    }

}
