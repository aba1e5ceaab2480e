import Accounts
import Buffers
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import Storage
import Synchronization
import Wire

/// The RESP session of a connection: parses commands from its input and writes replies to its
/// output.
///
/// A pipeline is processed in one pass. Replies made on this shard are collected and go to the
/// connection's output together. Commands for other shards leave as messages, and each gets a place
/// in the order of replies.
extension Shard {
    /// How many bytes of replies may be collected before they are handed to the connection.
    private static var gatheredBytesMax: Int { 32 * 1024 }
    /// A command gets its own buffer once this many of its bytes have arrived, or are known to be
    /// missing.
    private static var gatherFrom: Int { 4096 }
    /// How many commands get their records prefetched. At most `fetchedAheadMax`, the size of the
    /// buffer for their hashes.
    private static var prefetchedMax: Int { 32 }

    // MARK: The session

    mutating func makeSession(_ connection: Connection, allowsInline: Bool) -> RESPSessionID {
        let fd = transport.fd(of: connection)
        let peer = SocketAddress.peer(of: fd)
        let name: StaticString = "default"
        let table = store.table(name.bytes, adding: true)
        let id = resp.nextID
        resp.nextID += UInt64(nodeState.shardCount)
        let isTrusted = (peer?.isLoopback ?? false) && hasLoopbackListener(connection)
        let inserted = sessions.insert(
            RESPSession(
                id: id,
                context: RESPContext(
                    table: table ?? ReservedTable.count,
                    caller: isTrusted ? .defaultUser : .nobody),
                isTrusted: isTrusted, address: peer?.text ?? "?:0",
                local: SocketAddress.local(of: fd)?.text ?? "?:0", nowMs: turn.nowMs))
        guard let session = inserted else { invariantBroken("more sessions than connections") }
        countSpareSlots()
        sessions[session].limits.allowsInline = allowsInline
        sessions[session].logsRefusals = logsRefusals
        applyLogin(connection, session)
        resp.sessionConnections.append(connection.number)
        return session
    }

    /// Sets a client's request limits, and which clients may redirect notifications to it. Both
    /// depend on the user that has logged in.
    mutating func applyLogin(_ connection: Connection, _ session: RESPSessionID) {
        let caller = sessions[session].context.caller
        let isServed = sessions[session].isServed
        let fd = transport.fd(of: connection)
        setPayer(Payer(caller, network: PeerAddress.of(fd).network), of: connection)
        replyMemory.payer = payer(of: connection)
        let id = sessions[session].id
        let place = ClientPlace(
            shard: number, connection: connection.number, user: caller.principal)
        nodeState.redisAdmin.clients.withLock { $0[id] = isServed ? place : nil }
        var limits = isServed ? RESPLimits() : RESPLimits.stranger
        limits.allowsInline = sessions[session].limits.allowsInline
        if isServed { limits.bulkBytesMax = store.limits.valueBytesMax }
        sessions[session].limits = limits
    }

    /// nil: that client has left, and another may have its connection's slot.
    func session(of connection: Connection, withClientID id: UInt64) -> RESPSessionID? {
        guard let session = connection.resp, sessions[session].id == id else { return nil }
        return session
    }

    mutating func endSession(_ connection: Connection) {
        guard let session = connection.resp else { return }
        dropArrivingCommand(connection)
        let id = sessions[session].id
        self.nodeState.redisAdmin.clients.withLock { $0[id] = nil }
        stopTracking(connection, session)
        stopMonitoring(connection, session)
        dropSubscriptions(session)
        if let passing = sessions[session].passing { endPassing(passing) }
        connection.session = .unknown
        sessions.remove(session)
        countSpareSlots()
        if let place = resp.sessionConnections.firstIndex(of: connection.number) {
            let last = resp.sessionConnections.count - 1
            resp.sessionConnections.swapAt(place, last)
            resp.sessionConnections.removeLast()
        }
    }

    // MARK: Bytes

    /// Executes the commands in the input. Returns how many bytes were used; 0 if the first command
    /// is incomplete.
    mutating func takeCommands(
        _ connection: Connection, _ session: RESPSessionID, _ bytes: RawSpan
    ) -> Int {
        let count = bytes.count
        if sessions[session].arriving != nil {
            return continueArriving(connection, session, bytes)
        }
        var used = 0
        working: while used < count {
            let rest = bytes.extracting(droppingFirst: used)
            var parser = RESPRequestParser()
            switch parser.parse(rest, sessions[session].limits, into: &resp.arguments)
            {
            case .needMore(let missing):
                guard max(rest.count, missing) >= Self.gatherFrom else { break working }
                sessions[session].arriving = ArrivingCommand(capacity: Self.gatherFrom * 4)
                used += continueArriving(connection, session, rest)
                break working
            case .violation(let violation):
                violation.write(into: &resp.out)
                countWrittenError(connection, of: nil)
                connection.flags.insert(.closeAfterReply)
                used = count
                break working
            case .command(let size):
                let words = unsafe resp.arguments.words(
                    of: rest.unsafeBuffer.baseAddress.unsafelyUnwrapped)
                if used == 0, size < count, nodeState.shardCount == 1 {
                    prefetchRecords(rest, sessions[session].context.table)
                }
                if words.count > 0, !command(connection, session, words) {
                    if !sessions[session].isPaused { makeRunnable(connection) }
                    break working
                }
                used += size
            }
            let left = connection.turnRequests &- 1
            connection.turnRequests = left
            if left & (Self.clockedRequests - 1) == 0 || turn.isClockDue { watchShare(connection) }
            guard connection.turnRequests > 0, mayContinue(connection) else {
                break
            }
        }
        if used > 0 { beginNextCommand(connection) }
        flushReplies(connection)
        return used
    }

    /// Makes the processor fetch the records of a pipeline's commands in parallel, before the first
    /// command runs. A single command gains nothing from this.
    private mutating func prefetchRecords(_ bytes: RawSpan, _ table: TableNumber) {
        let hashes = http.aheadHashes
        var at = 0
        var count = 0
        while count < Self.prefetchedMax, let (key, end) = RESPLookahead.key(bytes, at: at) {
            let name = bytes.extracting(key)
            let hash = store.keyspace.hashing.hash(table, name)
            store.keyspace.prepare(hash)
            hashes[count] = hash
            at = end
            count &+= 1
        }
        for place in 0..<count { store.keyspace.fetch(hashes[place]) }
    }

    /// Whether the pipeline's next command may be processed in this pass.
    @inline(__always)
    private mutating func mayContinue(_ connection: Connection) -> Bool {
        if resp.out.count > Self.gatheredBytesMax { return false }
        if !resp.out.isPlain {
            countWrittenError(connection, of: lastCommand(of: connection))
            if !resp.out.inserts.isEmpty { return false }
        }
        if connection.flags.isDisjoint(with: [.defersReplies, .awaitsReply]) {
            return !connection.flags.contains(.closeAfterReply)
        }
        return mayServe(connection) && hasReplyRoom(connection) && replySlots.admits(.request)
    }

    /// Collects a command that arrives in several pieces. Its bytes count towards the memory limit
    /// of all request bodies.
    @inline(never)
    private mutating func continueArriving(
        _ connection: Connection, _ session: RESPSessionID, _ bytes: RawSpan
    ) -> Int {
        let count = bytes.count
        guard let arriving = sessions[session].arriving else {
            invariantBroken("no command is arriving")
        }
        if arriving.skipper != nil { return skipArriving(connection, session, bytes) }
        if arriving.count + count > arriving.capacity {
            let capacity = max(arriving.count + count, 2 * arriving.capacity)
            let more = capacity - arriving.capacity
            if arriving.capacity == Self.gatherFrom * 4 { arriving.payer = payer(of: connection) }
            guard reserveBody(more, for: arriving.payer) else {
                refuseArriving(connection, session, arriving)
                return skipArriving(connection, session, bytes)
            }
            arriving.grow(to: capacity)
        }
        arriving.append(bytes)
        switch arriving.parse(sessions[session].limits) {
        case .needMore(let missing):
            exemptFromShare(connection, bytes: count, missing: missing)
            return count
        case .violation(let violation):
            violation.write(into: &resp.out)
            countWrittenError(connection, of: nil)
            connection.flags.insert(.closeAfterReply)
            flushReplies(connection)
            return count
        case .command(let size):
            connection.turnRequests &-= 1
            let words = unsafe arriving.words
            resp.mustSend = true
            let isDone = words.count == 0 || command(connection, session, words)
            resp.mustSend = false
            beginNextCommand(connection)
            flushReplies(connection)
            let left = arriving.count - size
            let awaitsTopic = !isDone && sessions[session].publishWaitsSinceMs != nil
            let awaitsLog = !isDone && connection.flags.contains(.writesStrongLog)
            if connection.flags.contains(.awaitsCluster) || awaitsTopic || awaitsLog {
                // The command's last byte stays in the input, so that the retry completes it again.
                arriving.rewind(to: size - 1)
                return count - left - 1
            }
            dropArrivingCommand(connection)
            return count - left
        }
    }

    /// An empty reservation in the share of the connection's user or address.
    mutating func memory(forRedis connection: Connection) -> HeldBytes {
        HeldBytes(countedIn: clientMemory, keptBy: payer(of: connection))
    }

    /// Refuses a command for lack of memory, and frees the bytes received so far.
    private mutating func refuseArriving(
        _ connection: Connection, _ session: RESPSessionID, _ arriving: ArrivingCommand
    ) {
        let refusal: StaticString = "OOM Too many long commands are arriving at the same time"
        if sessions[session].replies == .on { resp.out.error(refusal) }
        if logsRefusals { logRefusal(connection, session, ofUnparsed: refusal) }
        if sessions[session].replies == .skip { sessions[session].replies = .on }
        breakQueue(session)
        countWrittenError(connection, of: nil)
        var skipper = RESPSkipper()
        let step = arriving.skipStored(with: &skipper)
        if step != .needMore { connection.flags.insert(.closeAfterReply) }
        dropArrivingCommand(connection)
        sessions[session].arriving = ArrivingCommand(
            capacity: Self.gatherFrom * 4, skipper: skipper)
        flushReplies(connection)
    }

    /// Discards the rest of a refused command. Returns how many bytes belonged to it.
    private mutating func skipArriving(
        _ connection: Connection, _ session: RESPSessionID, _ bytes: RawSpan
    ) -> Int {
        let count = bytes.count
        guard connection.state == .open, let arriving = sessions[session].arriving else {
            return count
        }
        switch arriving.skip(bytes) {
        case .needMore:
            exemptFromShare(connection, bytes: count, missing: arriving.skipper?.missingBytes ?? 0)
        case .malformed, nil: connection.flags.insert(.closeAfterReply)
        case .end(let used):
            dropArrivingCommand(connection)
            beginNextCommand(connection)
            return used
        }
        return count
    }

    private mutating func dropArrivingCommand(_ connection: Connection) {
        guard let session = connection.resp,
            let arriving = sessions[session].arriving
        else { return }
        let counted = arriving.capacity - Self.gatherFrom * 4
        nodeState.releaseBody(counted, of: arriving.payer)
        sessions[session].arriving = nil
    }

    // MARK: Time

    /// Ends the deadline of the command that has arrived. The next command gets a deadline of its
    /// own.
    @inline(__always)
    private mutating func beginNextCommand(_ connection: Connection) {
        let meaning = connection.deadlineMeaning
        if meaning == .head || meaning == .body {
            connection.deadlineMeaning = .idle
        }
    }

    /// Sets the connection's deadline. An incomplete command gets as much time as an HTTP request:
    /// it occupies a connection, and perhaps a part of the memory for request bodies.
    mutating func settleSession(_ connection: Connection, _ session: RESPSessionID) {
        if sessions[session].arriving != nil {
            if connection.deadlineMeaning != .body {
                setDeadline(connection, .body, after: settings.bodyTimeoutMs)
            }
        } else if connection.input.count > 0,
            !connection.flags.contains(.runnable), !sessions[session].isPaused
        {
            if connection.deadlineMeaning != .head {
                setDeadline(connection, .head, after: settings.headerTimeoutMs)
            }
        } else {
            setDeadline(connection, .idle, after: settings.idleTimeoutMs)
        }
    }

    mutating func sessionIsDue(_ connection: Connection, _ session: RESPSessionID) {
        if connection.deadlineMeaning == .idle {
            // Clients keep idle connections for later use, as Redis allows. A client that is not
            // authenticated has no use for one.
            guard sessions[session].isServed else { return close(connection) }
            return setDeadline(connection, .idle, after: settings.idleTimeoutMs)
        }
        if let arriving = sessions[session].arriving {
            let arrived = arriving.count - arriving.countBefore
            if arrived >= settings.bodyBytesDue {
                arriving.countBefore = arriving.count
                return setDeadline(connection, .body, after: settings.bodyTimeoutMs)
            }
        }
        resp.out.error("ERR The command took too long to arrive")
        countWrittenError(connection, of: nil)
        connection.flags.insert(.closeAfterReply)
        flushReplies(connection)
        settle(connection)
    }

    mutating func refuseCommands(_ connection: Connection, _ count: Int) -> Int {
        connection.flags.insert(.closeAfterReply)
        if connection.flags.contains(.needsTLS) {
            resp.out.error("ERR this node answers over TLS only")
        } else {
            resp.out.error("ERR max number of clients reached")
        }
        countWrittenError(connection, of: nil)
        flushReplies(connection)
        return count
    }

    // MARK: Replies

    /// Hands the collected replies to the connection. Replies that reveal a write are held back
    /// until the write is durable.
    mutating func flushReplies(_ connection: Connection) {
        let state = respState
        guard resp.out.count > 0 else { return }
        if !resp.out.isPlain { countWrittenError(connection, of: lastCommand(of: connection)) }
        if resp.out.count > RESPWriter.keptBytesMax {
            moveToClientMemory(&state.value.out, from: 0, isNeeded: true)
        }
        let revealed = store.revealedWrite
        if store.commitPoint.waitsForDisk, store.commitPoint.mustDelay(revealed) {
            guard let slot = reserveSlot(orDisconnect: connection) else {
                store.revealedWrite = 0
                return resp.out.removeAll()
            }
            let ticket = awaitAnswer(connection, [], in: slot)
            unsafe delayReply(
                resp.out.written.bytes, Self.parts(resp.out), telling: revealed,
                to: number, ticket: ticket)
        } else {
            if revealed > 0 {
                connection.revealedTurn = turn.number
            }
            let isSent =
                unsafe resp.out.isPlain
                ? append(connection, resp.out.written.bytes, isNeeded: true)
                : append(connection, resp.out.written.bytes, Self.parts(resp.out))
            if !isSent { close(connection) }
        }
        store.revealedWrite = 0
        resp.out.removeAll()
    }

    /// Continues the commands that earlier turns have begun. Called before the commit point.
    @inline(__always)
    mutating func continueCommands() {
        resumeTransactions()
        continueLongCommands()
        if hasFollowers { runFollowers() }
        pollBlockedClients()
        endDecided()
    }

    /// Whether commands can go on in the next turn without new input.
    @inline(__always)
    var hasCommandWork: Bool {
        mutating get {
            hasLongCommands && hasReadyLongCommand() || hasTransactionWork || hasWaitingWork
                || hasDecided()
                || resp.channels.hasLeaving || hasFollowers && hasReadyFollowers()
        }
    }
}
