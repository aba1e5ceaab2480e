import Accounts
import Buffers
import Keyspace
import Machine
import Pools
import RedisCommands
import Storage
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
    ) -> UnsafeMutablePointer<RESPSession> {
        let fd = transport.fd(of: line)
        let peer = SocketAddress.peer(of: fd)
        let name: StaticString = "default"
        let table = unsafe store.table(
            UnsafeRawBufferPointer(start: name.utf8Start, count: name.utf8CodeUnitCount),
            adding: true)
        let id = unsafe resp.nextID
        unsafe resp.nextID += UInt64(nodeState.shardCount)
        let session = UnsafeMutablePointer<RESPSession>.allocate(capacity: 1)
        let isTrusted = (peer?.isLoopback ?? false) && hasLoopbackListener(line)
        unsafe session.initialize(
            to: RESPSession(
                id: id,
                context: RESPContext(
                    table: table ?? ReservedTable.count,
                    asker: isTrusted ? .defaultUser : .nobody),
                isTrusted: isTrusted, address: peer?.text ?? "?:0",
                local: SocketAddress.local(of: fd)?.text ?? "?:0", nowMs: turn.nowMs))
        unsafe session.pointee.limits.allowsInline = allowsInline
        unsafe session.pointee.logsRefusals = logsRefusals
        unsafe applyLogin(line, &session.pointee)
        unsafe resp.sessions.append(line.number)
        return unsafe session
    }

    /// Sets a client's request limits, and which clients may redirect notifications to it. Both
    /// depend on the user that has logged in.
    mutating func applyLogin(_ line: Line, _ session: inout RESPSession) {
        let fd = transport.fd(of: line)
        setPayer(Payer(session.context.asker, network: PeerAddress.of(fd).network), of: line)
        replyMemory.payer = payer(of: line)
        let (id, user) = (session.id, session.context.asker.principal)
        let place =
            session.isServed ? ClientPlace(shard: number, line: line.number, user: user) : nil
        nodeState.redisAdmin.clients.withLock { $0[id] = place }
        let allowsInline = session.limits.allowsInline
        session.limits = session.isServed ? RESPLimits() : RESPLimits.stranger
        session.limits.allowsInline = allowsInline
        if session.isServed { session.limits.bulkBytesMax = store.limits.valueBytesMax }
    }

    mutating func endSession(_ line: Line) {
        guard let session = unsafe line.resp else { return }
        dropArrivingCommand(line)
        let id = unsafe session.pointee.id
        self.nodeState.redisAdmin.clients.withLock { $0[id] = nil }
        unsafe stopTracking(line, session)
        unsafe stopMonitoring(line, session)
        unsafe dropSubscriptions(session)
        if let passing = unsafe session.pointee.passing { endPassing(passing) }
        line.session = .unknown
        unsafe session.deinitialize(count: 1)
        unsafe session.deallocate()
        if let place = unsafe resp.sessions.firstIndex(of: line.number) {
            let last = unsafe resp.sessions.count - 1
            unsafe resp.sessions.swapAt(place, last)
            unsafe resp.sessions.removeLast()
        }
    }

    // MARK: Bytes

    /// Executes the commands in the input. Returns how many bytes were used; 0 if the first command
    /// is incomplete.
    mutating func takeCommands(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>,
        _ bytes: UnsafePointer<UInt8>, count: Int
    ) -> Int {
        if unsafe session.pointee.arriving != nil {
            return unsafe continueArriving(line, session, bytes, count)
        }
        var used = 0
        working: while used < count {
            let rest = unsafe UnsafeRawBufferPointer(start: bytes + used, count: count - used)
            var parser = RESPRequestParser()
            switch unsafe parser.parse(
                rest, session.pointee.limits, into: &resp.arguments)
            {
            case .needMore(let missing):
                guard max(rest.count, missing) >= Self.gatherFrom else { break working }
                unsafe session.pointee.arriving = ArrivingCommand(capacity: Self.gatherFrom * 4)
                used += unsafe continueArriving(line, session, bytes + used, rest.count)
                break working
            case .violation(let violation):
                unsafe violation.write(into: &resp.out)
                countWrittenError(line, of: nil)
                line.flags.insert(.closeAfterReply)
                used = count
                break working
            case .command(let size):
                let words = unsafe resp.arguments.words(
                    of: rest.baseAddress.unsafelyUnwrapped)
                if used == 0, size < count, nodeState.shardCount == 1 {
                    unsafe prefetchRecords(rest, session.pointee.context.table)
                }
                if words.count > 0, unsafe !command(line, session, words) {
                    if unsafe !session.pointee.isPaused { makeRunnable(line) }
                    break working
                }
                used += size
            }
            let left = line.turnRequests &- 1
            line.turnRequests = left
            if left & (Self.clockedRequests - 1) == 0 || turn.isClockDue { watchShare(line) }
            guard line.turnRequests > 0, unsafe mayContinue(line, session) else {
                break
            }
        }
        if used > 0 { beginNextCommand(line) }
        flushReplies(line)
        return used
    }

    /// Makes the processor fetch the records of a pipeline's commands in parallel, before the first
    /// command runs. A single command gains nothing from this.
    private mutating func prefetchRecords(_ bytes: UnsafeRawBufferPointer, _ table: TableNumber) {
        let hashes = unsafe http.aheadHashes
        var (at, count) = (0, 0)
        while count < Self.prefetchedMax,
            let (key, end) = unsafe RESPLookahead.key(bytes, at: at)
        {
            let name = unsafe UnsafeRawBufferPointer(rebasing: bytes[key])
            let hash = unsafe store.keyspace.hashing.hash(table, name)
            store.keyspace.prepare(hash)
            unsafe hashes[count] = hash
            (at, count) = (end, count &+ 1)
        }
        for place in 0..<count { unsafe store.keyspace.fetch(hashes[place]) }
    }

    /// Whether the pipeline's next command may be processed in this pass.
    @inline(__always)
    private mutating func mayContinue(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>
    ) -> Bool {
        if unsafe resp.out.count > Self.gatheredBytesMax { return false }
        if unsafe !resp.out.isPlain {
            countWrittenError(line, of: line.lastCommand)
            if unsafe !resp.out.inserts.isEmpty { return false }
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
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>,
        _ bytes: UnsafePointer<UInt8>, _ count: Int
    ) -> Int {
        let arriving = unsafe session.pointee.arriving.unsafelyUnwrapped
        if arriving.skipper != nil { return unsafe skipArriving(line, session, bytes, count) }
        if arriving.count + count > arriving.capacity {
            let capacity = max(arriving.count + count, 2 * arriving.capacity)
            let more = capacity - arriving.capacity
            if arriving.capacity == Self.gatherFrom * 4 { arriving.payer = payer(of: line) }
            guard reserveBody(more, for: arriving.payer) else {
                unsafe refuseArriving(line, session, arriving)
                return unsafe skipArriving(line, session, bytes, count)
            }
            arriving.grow(to: capacity)
        }
        unsafe (arriving.bytes + arriving.count).update(from: bytes, count: count)
        arriving.count += count
        let here = unsafe UnsafeRawBufferPointer(
            start: arriving.bytes, count: arriving.count)
        let step = unsafe arriving.parser.parse(
            here, session.pointee.limits, into: &arriving.arguments)
        switch step {
        case .needMore(let missing):
            exemptFromShare(line, bytes: count, missing: missing)
            return count
        case .violation(let violation):
            unsafe violation.write(into: &resp.out)
            countWrittenError(line, of: nil)
            line.flags.insert(.closeAfterReply)
            flushReplies(line)
            return count
        case .command(let size):
            line.turnRequests &-= 1
            let words = arriving.words
            unsafe resp.mustSend = true
            let isDone = unsafe words.count == 0 || command(line, session, words)
            unsafe resp.mustSend = false
            beginNextCommand(line)
            flushReplies(line)
            let left = here.count - size
            let awaitsTopic = unsafe !isDone && session.pointee.publishWaitsSinceMs != nil
            let awaitsLog = !isDone && line.flags.contains(.writesStrongLog)
            if line.flags.contains(.awaitsCluster) || awaitsTopic || awaitsLog {
                // The command's last byte stays in the input, so that the retry completes it again.
                arriving.count = size - 1
                arriving.parser = RESPRequestParser()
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
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ arriving: ArrivingCommand
    ) {
        let refusal: StaticString = "OOM Too many long commands are arriving at the same time"
        if unsafe session.pointee.replies == .on { unsafe resp.out.error(refusal) }
        if logsRefusals { unsafe logRefusal(line, session, ofUnparsed: refusal) }
        if unsafe session.pointee.replies == .skip { unsafe session.pointee.replies = .on }
        unsafe breakQueue(session)
        countWrittenError(line, of: nil)
        var skipper = RESPSkipper()
        let here = unsafe UnsafeRawBufferPointer(start: arriving.bytes, count: arriving.count)
        if unsafe skipper.skip(here) != .needMore { line.flags.insert(.closeAfterReply) }
        dropArrivingCommand(line)
        let rest = ArrivingCommand(capacity: Self.gatherFrom * 4)
        rest.skipper = skipper
        unsafe session.pointee.arriving = rest
        flushReplies(line)
    }

    /// Discards the rest of a refused command. Returns how many bytes belonged to it.
    private mutating func skipArriving(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>,
        _ bytes: UnsafePointer<UInt8>, _ count: Int
    ) -> Int {
        guard line.state == .open, let arriving = unsafe session.pointee.arriving else {
            return count
        }
        arriving.count += count
        switch unsafe arriving.skipper?.skip(UnsafeRawBufferPointer(start: bytes, count: count)) {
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
        guard let session = unsafe line.resp,
            let arriving = unsafe session.pointee.arriving
        else { return }
        let counted = arriving.capacity - Self.gatherFrom * 4
        nodeState.releaseBody(counted, of: arriving.payer)
        unsafe session.pointee.arriving = nil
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
    mutating func settleSession(_ line: Line, _ session: UnsafeMutablePointer<RESPSession>) {
        if unsafe session.pointee.arriving != nil {
            if line.deadlineMeaning != .body {
                setDeadline(line, .body, after: settings.bodyTimeoutMs)
            }
        } else if line.input.count > 0,
            !line.flags.contains(.runnable), unsafe !session.pointee.isPaused
        {
            if line.deadlineMeaning != .head {
                setDeadline(line, .head, after: settings.headerTimeoutMs)
            }
        } else {
            setDeadline(line, .idle, after: settings.idleTimeoutMs)
        }
    }

    mutating func sessionIsDue(_ line: Line, _ session: UnsafeMutablePointer<RESPSession>) {
        if line.deadlineMeaning == .idle {
            // Clients keep idle connections for later use, as Redis allows. A client that is not
            // authenticated has no use for one.
            guard unsafe session.pointee.isServed else { return close(line) }
            return setDeadline(line, .idle, after: settings.idleTimeoutMs)
        }
        if let arriving = unsafe session.pointee.arriving {
            let arrived = arriving.count - arriving.countBefore
            if arrived >= settings.bodyBytesDue {
                arriving.countBefore = arriving.count
                return setDeadline(line, .body, after: settings.bodyTimeoutMs)
            }
        }
        unsafe resp.out.error("ERR The command took too long to arrive")
        countWrittenError(line, of: nil)
        line.flags.insert(.closeAfterReply)
        flushReplies(line)
        settle(line)
    }

    mutating func refuseCommands(_ line: Line, _ count: Int) -> Int {
        line.flags.insert(.closeAfterReply)
        if line.flags.contains(.needsTLS) {
            unsafe resp.out.error("ERR this node answers over TLS only")
        } else {
            unsafe resp.out.error("ERR max number of clients reached")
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
        guard unsafe resp.out.count > 0 else { return }
        if unsafe !resp.out.isPlain { countWrittenError(line, of: line.lastCommand) }
        if unsafe resp.out.count > RESPWriter.keptBytesMax {
            unsafe moveToClientMemory(&state.value.out, from: 0, isNeeded: true)
        }
        let revealed = store.revealedWrite
        if store.commitPoint.waitsForDisk, store.commitPoint.mustDelay(revealed) {
            guard mail.pending.hasFree else {
                store.revealedWrite = 0
                unsafe resp.out.removeAll()
                return close(line)
            }
            let ticket = awaitAnswer(line, [])
            unsafe delayReply(
                resp.out.written, Self.parts(resp.out), telling: revealed,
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
                ? append(line, resp.out.written, isNeeded: true)
                : append(line, resp.out.written, Self.parts(resp.out))
            if !isSent { close(line) }
        }
        store.revealedWrite = 0
        unsafe resp.out.removeAll()
    }

    /// Continues the commands that earlier turns have begun. Called before the commit point.
    @inline(__always)
    mutating func continueCommands() {
        resumeTransactions()
        continueLongCommands()
        if hasFollowers { runFollowers() }
        tendWaiting()
        endDecided()
    }

    /// Whether commands can go on in the next turn without new input.
    @inline(__always)
    var hasCommandWork: Bool {
        mutating get {
            unsafe hasLongCommands || hasTransactionWork || hasWaitingWork || hasDecided()
                || resp.channels.hasLeaving || hasFollowers
        }
    }
}
