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
        let isTrusted = (peer?.isLoopback ?? false) && shard.hasLoopbackListener(connection)
        let info = ClientInfo(
            address: peer?.text ?? "?:0", local: SocketAddress.local(of: fd)?.text ?? "?:0",
            nowMs: shard.turn.nowMs)
        var made = RESPSession(
            id: shard[.redis].roster.enroll(connection.number), table: table ?? ReservedTable.count,
            isTrusted: isTrusted, allowsInline: allowsInline, info: info)
        made.mode.logRefusals(shard.logsRefusals)
        let session = shard[.redis].sessions.insertAssumingCapacity(made)
        shard.updateSpareSlotBytes()
        applyLogin(connection, session, on: &shard)
        return session
    }

    /// Sets a client's request limits, and which clients may redirect notifications to it. Both
    /// depend on the user that has logged in.
    static func applyLogin(
        _ connection: Connection, _ session: RESPSessionID, on shard: inout Shard
    ) {
        let context = shard[.redis].sessions[session].context
        let network = shard.peerNetwork(of: connection)
        shard.setTenant(Tenant(context.caller, network: network), of: connection)
        let location = ClientLocation(
            shard: shard.shardIndex, connection: connection.number, user: context.caller.principal)
        let isAuthorized = shard[.redis].sessions[session].isAuthorized
        shard[.redis].shared.register(client: context.client, at: isAuthorized ? location : nil)
        let bytesMax = shard.store.limits.valueBytesMax
        shard[.redis].sessions[session].updateLimits(valueBytesMax: bytesMax)
    }

    static func endSession(_ connection: Connection, on shard: inout Shard) {
        guard let session = connection.resp else { return }
        shard[.redis].sessions[session].endArrival()?.releaseMemory(in: shard.nodeState)
        shard[.redis].shared.register(client: shard[.redis].sessions[session].id, at: nil)
        stopPushes(to: connection, session, in: &shard.states[.redis], shard.storage.store)
        if let forwarding = shard[.redis].sessions[session].proxy.forwarding {
            forwarding.stop(on: &shard)
        }
        connection.session = .unknown
        shard[.redis].sessions.remove(session)
        shard.updateSpareSlotBytes()
        shard[.redis].roster.remove(connection.number)
    }

    /// Ends tracking, MONITOR and all subscriptions.
    static func stopPushes(
        to connection: Connection, _ session: RESPSessionID, in redis: inout RESPState,
        _ store: borrowing Store
    ) {
        Tracking.stopTracking(connection, session, in: &redis, store)
        if redis.monitors.remove(connection.number) { redis.shared.countMonitors(-1) }
        redis.sessions[session].subscriptions.removeAll(from: &redis.channels)
    }

    // MARK: Bytes

    /// Executes the commands in the input. Returns how many bytes were used; 0 if the first command
    /// is incomplete.
    static func processCommands(
        _ connection: Connection, _ session: RESPSessionID, bytes: RawSpan, on shard: inout Shard
    ) -> Int {
        let count = bytes.count
        if let arriving = shard[.redis].sessions[session].arriving {
            return arriving.receive(bytes, from: connection, session, on: &shard)
        }
        var used = 0
        working: while used < count {
            let rest = bytes.extracting(droppingFirst: used)
            var parser = RESPRequestParser()
            switch parser.parse(
                rest, shard[.redis].sessions[session].limits, into: &shard[.redis].argumentRanges)
            {
            case .needMore(let missing):
                guard max(rest.count, missing) >= ArrivingCommand.bytesMin else { break working }
                let arriving = ArrivingCommand()
                shard[.redis].sessions[session].beginArrival(of: arriving)
                used += arriving.receive(rest, from: connection, session, on: &shard)
                break working
            case .violation(let violation):
                violation.write(into: &shard[.redis].out)
                ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
                connection.closeAfterReply()
                used = count
                break working
            case .command(let size):
                let arguments = unsafe shard[.redis].argumentRanges.arguments(
                    base: rest.unsafeBuffer.baseAddress.unsafelyUnwrapped)
                if used == 0, size < count, shard.shardCount == 1 {
                    let table = shard[.redis].sessions[session].context.table
                    prefetchRecords(
                        rest, table, hashes: shard.prefetchHashes, in: shard.store.keyspace)
                }
                if arguments.count > 0,
                    !Dispatch.dispatchCommand(connection, session, arguments: arguments, on: &shard)
                {
                    if !shard[.redis].sessions[session].delay.isPaused {
                        shard.makeRunnable(connection)
                    }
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
        _ bytes: RawSpan, _ table: TableNumber, hashes: ImmortalArray<UInt64>,
        in keyspace: borrowing Keyspace
    ) {
        var at = 0
        var count = 0
        while count < prefetchedMax, let (key, end) = RESPLookahead.peekKey(bytes, at: at) {
            let name = bytes.extracting(key)
            let hash = keyspace.hasher.hash(table, name)
            keyspace.prefetchBucket(hash)
            hashes[count] = hash
            at = end
            count &+= 1
        }
        for index in 0..<count { keyspace.prefetchRecord(hashes[index]) }
    }

    /// Whether the pipeline's next command may be processed in this pass.
    @inline(__always)
    private static func mayContinuePipeline(_ connection: Connection, on shard: inout Shard) -> Bool
    {
        if shard[.redis].out.count > gatheredBytesMax { return false }
        if !shard[.redis].out.isPlain {
            ErrorCounting.countWrittenError(
                connection, of: shard[.redis].sessions.lastCommand(of: connection), on: &shard)
            if !shard[.redis].out.inserts.isEmpty { return false }
        }
        if connection.flags.isDisjoint(with: [.defersReplies, .awaitsReply]) {
            return !connection.flags.contains(.closeAfterReply)
        }
        return shard.mayServeNextRequest(connection) && shard.hasReplyCapacity(connection)
            && shard.replySlots.hasFreeSlots(.request)
    }

    // MARK: Time

    /// Ends the deadline of the command that has arrived. The next command gets a deadline of its
    /// own.
    @inline(__always)
    static func clearCommandDeadline(_ connection: Connection) {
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
            !connection.flags.contains(.runnable), !shard[.redis].sessions[session].delay.isPaused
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
        let bytesDue = shard.settings.bodyBytesDue
        if shard[.redis].sessions[session].arriving?.checkProgress(bytesDue: bytesDue) == true {
            return shard.setDeadline(connection, .body, after: shard.settings.bodyTimeoutMs)
        }
        shard[.redis].out.writeError("ERR The command took too long to arrive")
        closeAfterError(connection, on: &shard)
        shard.updateState(of: connection)
    }

    // MARK: Replies

    /// Sends the error that was written last, and then closes the connection.
    static func closeAfterError(_ connection: Connection, on shard: inout Shard) {
        ErrorCounting.countWrittenError(connection, of: nil, on: &shard)
        connection.closeAfterReply()
        flushReplies(connection, on: &shard)
    }

    /// Hands the collected replies to the connection. Replies that reveal a write are held back
    /// until the write is durable.
    static func flushReplies(_ connection: Connection, on shard: inout Shard) {
        guard shard[.redis].out.count > 0 else { return }
        if !shard[.redis].out.isPlain {
            ErrorCounting.countWrittenError(
                connection, of: shard[.redis].sessions.lastCommand(of: connection), on: &shard)
        }
        if shard[.redis].out.count > RESPWriter.keptBytesMax {
            let tenant = shard.tenant(of: connection)
            LongReplies.moveToClientMemory(
                &shard.states[.redis].out, from: 0, isNeeded: true, for: tenant,
                in: &shard.storage.store)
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
                shard.states[.redis].out.written.bytes,
                parts: LongReplies.referencedParts(of: shard[.redis].out), revealing: revealed,
                to: shard.shardIndex, ticket: ticket, at: &shard.storage.store.commitPoint)
        } else {
            if revealed > 0 {
                connection.revealedCommit = shard.turn.commitNumber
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

/// The connections of a shard that have a session, and the IDs of their clients.
struct ClientRoster {
    private(set) var connections: [UInt32] = []
    private var nextID: UInt64
    /// The shards take turns, so an ID is unique in the node.
    private let idStep: UInt64

    init(shardIndex: Int, shardCount: Int) {
        nextID = UInt64(shardIndex) + 1
        idStep = UInt64(shardCount)
    }

    /// Whether an ID is of a client of this shard.
    func isOwn(_ id: UInt64) -> Bool { id % idStep == nextID % idStep }

    /// Returns the new client's ID.
    mutating func enroll(_ connection: UInt32) -> UInt64 {
        connections.append(connection)
        defer { nextID += idStep }
        return nextID
    }

    mutating func remove(_ connection: UInt32) {
        guard let index = connections.firstIndex(of: connection) else { return }
        connections.swapAt(index, connections.count - 1)
        connections.removeLast()
    }
}
