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

    mutating func makeSession(
        _ line: Line, allowsInline: Bool
    ) -> RESPSessionID {
        let fd = transport.fd(of: line)
        let peer = SocketAddress.peer(of: fd)
        let name: StaticString = "default"
        let table = store.table(
            name.bytes,
            adding: true)
        let id = resp.nextID
        resp.nextID += UInt64(nodeState.shardCount)
        let isTrusted = (peer?.isLoopback ?? false) && hasLoopbackListener(line)
        let inserted = sessions.insert(
            RESPSession(
                id: id,
                context: RESPContext(
                    table: table ?? ReservedTable.count,
                    caller: isTrusted ? .defaultUser : .nobody),
                isTrusted: isTrusted, address: peer?.text ?? "?:0",
                local: SocketAddress.local(of: fd)?.text ?? "?:0", nowMs: turn.nowMs))
        guard let session = inserted else { invariantBroken("more sessions than connections") }
        if resp.spareSessionCount > 0 { countSpareSessions(-1) }
        sessions[session].limits.allowsInline = allowsInline
        sessions[session].logsRefusals = logsRefusals
        applyLogin(line, session)
        resp.sessionLines.append(line.number)
        return session
    }

    /// Sets a client's request limits, and which clients may redirect notifications to it. Both
    /// depend on the user that has logged in.
    mutating func applyLogin(_ line: Line, _ session: RESPSessionID) {
        let caller = sessions[session].context.caller
        let isServed = sessions[session].isServed
        let fd = transport.fd(of: line)
        setPayer(Payer(caller, network: PeerAddress.of(fd).network), of: line)
        replyMemory.payer = payer(of: line)
        let id = sessions[session].id
        let place = ClientPlace(shard: number, line: line.number, user: caller.principal)
        nodeState.redisAdmin.clients.withLock { $0[id] = isServed ? place : nil }
        var limits = isServed ? RESPLimits() : RESPLimits.stranger
        limits.allowsInline = sessions[session].limits.allowsInline
        if isServed { limits.bulkBytesMax = store.limits.valueBytesMax }
        sessions[session].limits = limits
    }

    /// nil: that client has left, and another may have its connection's slot.
    func session(of line: Line, withClientID id: UInt64) -> RESPSessionID? {
        guard let session = line.resp, sessions[session].id == id else { return nil }
        return session
    }

    mutating func endSession(_ line: Line) {
        guard let session = line.resp else { return }
        dropArrivingCommand(line)
        let id = sessions[session].id
        self.nodeState.redisAdmin.clients.withLock { $0[id] = nil }
        stopTracking(line, session)
        stopMonitoring(line, session)
        dropSubscriptions(session)
        if let passing = sessions[session].passing { endPassing(passing) }
        line.session = .unknown
        sessions.remove(session)
        // A slab never shrinks, so this returns the memory of a burst of connections.
        if sessions.count == 0 { sessions = Slab(countMax: sessions.countMax) }
        countSpareSessions(sessions.count == 0 ? -resp.spareSessionCount : 1)
        if let place = resp.sessionLines.firstIndex(of: line.number) {
            let last = resp.sessionLines.count - 1
            resp.sessionLines.swapAt(place, last)
            resp.sessionLines.removeLast()
        }
    }

    /// Tells the memory check about free slots, which it would otherwise take for a leak.
    private func countSpareSessions(_ change: Int) {
        resp.spareSessionCount += change
        let bytes = change * MemoryLayout<RESPSession>.stride
        nodeState.redisAdmin.spareSessionBytes.add(bytes, ordering: .relaxed)
    }

    // MARK: Bytes

    /// Executes the commands in the input. Returns how many bytes were used; 0 if the first command
    /// is incomplete.
    mutating func takeCommands(
        _ line: Line, _ session: RESPSessionID,
        _ bytes: RawSpan
    ) -> Int {
        let count = bytes.count
        if sessions[session].arriving != nil {
            return continueArriving(line, session, bytes)
        }
        var used = 0
        working: while used < count {
            let rest = bytes.extracting(droppingFirst: used)
            var parser = RESPRequestParser()
            switch parser.parse(
                rest, sessions[session].limits, into: &resp.arguments)
            {
            case .needMore(let missing):
                guard max(rest.count, missing) >= Self.gatherFrom else { break working }
                sessions[session].arriving = ArrivingCommand(capacity: Self.gatherFrom * 4)
                used += continueArriving(line, session, rest)
                break working
            case .violation(let violation):
                violation.write(into: &resp.out)
                countWrittenError(line, of: nil)
                line.flags.insert(.closeAfterReply)
                used = count
                break working
            case .command(let size):
                let words = unsafe resp.arguments.words(
                    of: rest.unsafeBuffer.baseAddress.unsafelyUnwrapped)
                if used == 0, size < count, nodeState.shardCount == 1 {
                    prefetchRecords(rest, sessions[session].context.table)
                }
                if words.count > 0, !command(line, session, words) {
                    if !sessions[session].isPaused { makeRunnable(line) }
                    break working
                }
                used += size
            }
            let left = line.turnRequests &- 1
            line.turnRequests = left
            if left & (Self.clockedRequests - 1) == 0 || turn.isClockDue { watchShare(line) }
            guard line.turnRequests > 0, mayContinue(line) else {
                break
            }
        }
        if used > 0 { beginNextCommand(line) }
        flushReplies(line)
        return used
    }

    /// Makes the processor fetch the records of a pipeline's commands in parallel, before the first
    /// command runs. A single command gains nothing from this.
    private mutating func prefetchRecords(_ bytes: RawSpan, _ table: TableNumber) {
        let hashes = http.aheadHashes
        var at = 0
        var count = 0
        while count < Self.prefetchedMax,
            let (key, end) = RESPLookahead.key(bytes, at: at)
        {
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
    private mutating func mayContinue(_ line: Line) -> Bool {
        if resp.out.count > Self.gatheredBytesMax { return false }
        if !resp.out.isPlain {
            countWrittenError(line, of: lastCommand(of: line))
            if !resp.out.inserts.isEmpty { return false }
        }
        if line.flags.isDisjoint(with: [.defersReplies, .awaitsReply]) {
            return !line.flags.contains(.closeAfterReply)
        }
        return mayServe(line) && hasReplyRoom(line) && mail.pending.hasFreeForRequest
    }

    /// Collects a command that arrives in several pieces. Its bytes count towards the memory limit
    /// of all request bodies.
    @inline(never)
    private mutating func continueArriving(
        _ line: Line, _ session: RESPSessionID,
        _ bytes: RawSpan
    ) -> Int {
        let count = bytes.count
        guard let arriving = sessions[session].arriving else {
            invariantBroken("no command is arriving")
        }
        if arriving.skipper != nil { return skipArriving(line, session, bytes) }
        if arriving.count + count > arriving.capacity {
            let capacity = max(arriving.count + count, 2 * arriving.capacity)
            let more = capacity - arriving.capacity
            if arriving.capacity == Self.gatherFrom * 4 { arriving.payer = payer(of: line) }
            guard reserveBody(more, for: arriving.payer) else {
                refuseArriving(line, session, arriving)
                return skipArriving(line, session, bytes)
            }
            arriving.grow(to: capacity)
        }
        arriving.append(bytes)
        switch arriving.parse(sessions[session].limits) {
        case .needMore(let missing):
            exemptFromShare(line, bytes: count, missing: missing)
            return count
        case .violation(let violation):
            violation.write(into: &resp.out)
            countWrittenError(line, of: nil)
            line.flags.insert(.closeAfterReply)
            flushReplies(line)
            return count
        case .command(let size):
            line.turnRequests &-= 1
            let words = unsafe arriving.words
            resp.mustSend = true
            let isDone = words.count == 0 || command(line, session, words)
            resp.mustSend = false
            beginNextCommand(line)
            flushReplies(line)
            let left = arriving.count - size
            let awaitsTopic = !isDone && sessions[session].publishWaitsSinceMs != nil
            let awaitsLog = !isDone && line.flags.contains(.writesStrongLog)
            if line.flags.contains(.awaitsCluster) || awaitsTopic || awaitsLog {
                // The command's last byte stays in the input, so that the retry completes it again.
                arriving.rewind(to: size - 1)
                return count - left - 1
            }
            dropArrivingCommand(line)
            return count - left
        }
    }

    /// An empty reservation in the share of the connection's user or address.
    mutating func memory(forRedis line: Line) -> HeldBytes {
        HeldBytes(countedIn: clientMemory, keptBy: payer(of: line))
    }

    /// Refuses a command for lack of memory, and frees the bytes received so far.
    private mutating func refuseArriving(
        _ line: Line, _ session: RESPSessionID, _ arriving: ArrivingCommand
    ) {
        let refusal: StaticString = "OOM Too many long commands are arriving at the same time"
        if sessions[session].replies == .on { resp.out.error(refusal) }
        if logsRefusals { logRefusal(line, session, ofUnparsed: refusal) }
        if sessions[session].replies == .skip { sessions[session].replies = .on }
        breakQueue(session)
        countWrittenError(line, of: nil)
        var skipper = RESPSkipper()
        let step = arriving.skipStored(with: &skipper)
        if step != .needMore { line.flags.insert(.closeAfterReply) }
        dropArrivingCommand(line)
        sessions[session].arriving = ArrivingCommand(
            capacity: Self.gatherFrom * 4, skipper: skipper)
        flushReplies(line)
    }

    /// Discards the rest of a refused command. Returns how many bytes belonged to it.
    private mutating func skipArriving(
        _ line: Line, _ session: RESPSessionID,
        _ bytes: RawSpan
    ) -> Int {
        let count = bytes.count
        guard line.state == .open, let arriving = sessions[session].arriving else {
            return count
        }
        switch arriving.skip(bytes) {
        case .needMore:
            exemptFromShare(line, bytes: count, missing: arriving.skipper?.missingBytes ?? 0)
        case .malformed, nil: line.flags.insert(.closeAfterReply)
        case .end(let used):
            dropArrivingCommand(line)
            beginNextCommand(line)
            return used
        }
        return count
    }

    private mutating func dropArrivingCommand(_ line: Line) {
        guard let session = line.resp,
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
    private mutating func beginNextCommand(_ line: Line) {
        let meaning = line.deadlineMeaning
        if meaning == .head || meaning == .body {
            line.deadlineMeaning = .idle
        }
    }

    /// Sets the connection's deadline. An incomplete command gets as much time as an HTTP request:
    /// it occupies a connection, and perhaps a part of the memory for request bodies.
    mutating func settleSession(_ line: Line, _ session: RESPSessionID) {
        if sessions[session].arriving != nil {
            if line.deadlineMeaning != .body {
                setDeadline(line, .body, after: settings.bodyTimeoutMs)
            }
        } else if line.input.count > 0,
            !line.flags.contains(.runnable), !sessions[session].isPaused
        {
            if line.deadlineMeaning != .head {
                setDeadline(line, .head, after: settings.headerTimeoutMs)
            }
        } else {
            setDeadline(line, .idle, after: settings.idleTimeoutMs)
        }
    }

    mutating func sessionIsDue(_ line: Line, _ session: RESPSessionID) {
        if line.deadlineMeaning == .idle {
            // Clients keep idle connections for later use, as Redis allows. A client that is not
            // authenticated has no use for one.
            guard sessions[session].isServed else { return close(line) }
            return setDeadline(line, .idle, after: settings.idleTimeoutMs)
        }
        if let arriving = sessions[session].arriving {
            let arrived = arriving.count - arriving.countBefore
            if arrived >= settings.bodyBytesDue {
                arriving.countBefore = arriving.count
                return setDeadline(line, .body, after: settings.bodyTimeoutMs)
            }
        }
        resp.out.error("ERR The command took too long to arrive")
        countWrittenError(line, of: nil)
        line.flags.insert(.closeAfterReply)
        flushReplies(line)
        settle(line)
    }

    mutating func refuseCommands(_ line: Line, _ count: Int) -> Int {
        line.flags.insert(.closeAfterReply)
        if line.flags.contains(.needsTLS) {
            resp.out.error("ERR this node answers over TLS only")
        } else {
            resp.out.error("ERR max number of clients reached")
        }
        countWrittenError(line, of: nil)
        flushReplies(line)
        return count
    }

    // MARK: Replies

    /// Hands the collected replies to the connection. Replies that reveal a write are held back
    /// until the write is durable.
    mutating func flushReplies(_ line: Line) {
        let state = respState
        guard resp.out.count > 0 else { return }
        if !resp.out.isPlain { countWrittenError(line, of: lastCommand(of: line)) }
        if resp.out.count > RESPWriter.keptBytesMax {
            moveToClientMemory(&state.value.out, from: 0, isNeeded: true)
        }
        let revealed = store.revealedWrite
        if store.commitPoint.waitsForDisk, store.commitPoint.mustDelay(revealed) {
            guard mail.pending.hasFree else {
                store.revealedWrite = 0
                resp.out.removeAll()
                return close(line)
            }
            let ticket = awaitAnswer(line, [])
            unsafe delayReply(
                resp.out.written.bytes, Self.parts(resp.out), telling: revealed,
                to: number, ticket: ticket)
        } else if line.flags.contains(.defersReplies),
            !mail.pending.hasFree
        {
            // The replies would have to wait behind pending ones, and no slot is free for that.
            close(line)
        } else {
            if revealed > 0 {
                line.revealedTurn = turn.number
            }
            let isSent =
                unsafe resp.out.isPlain
                ? append(line, resp.out.written.bytes, isNeeded: true)
                : append(line, resp.out.written.bytes, Self.parts(resp.out))
            if !isSent { close(line) }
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
            hasLongCommands || hasTransactionWork || hasWaitingWork || hasDecided()
                || resp.channels.hasLeaving || hasFollowers
        }
    }
}
