import Accounts
import Glibc
public import Machine
import Monitoring
import Safety
import Synchronization

/// The life of a connection: given to a shard, opened, timed, ended by either side, closed.
extension Shard {
    // MARK: Opening

    /// Gives an accepted socket to the shard with the fewest connections. This spreads even a few
    /// connections evenly, which the kernel's distribution over several listeners does not.
    mutating func assignSocketToShard(_ fd: Int32, listener: UInt32) {
        if refuseSocketIfShedding(fd, listener: listener) { return }
        let target = nodeState.leastLoadedShard
        // Counted here, so that a whole batch of accepted sockets is spread as well.
        nodeState.shardConnections[target].add(1, ordering: .relaxed)
        if target != shardIndex, postSocket(fd, listener: listener, to: target) { return }
        if target != shardIndex {
            // The other shard's mailbox is full, so that shard is busier than its count shows.
            nodeState.shardConnections[target].subtract(1, ordering: .relaxed)
            nodeState.shardConnections[shardIndex].add(1, ordering: .relaxed)
        }
        openConnection(fd: fd, listener: listener)
    }

    private mutating func postSocket(_ fd: Int32, listener: UInt32, to target: Int) -> Bool {
        mailbox(to: target).post(Message.AcceptedSocket(fd: fd, listener: listener))
    }

    /// Begins to serve a socket.
    mutating func openConnection(fd: Int32, listener: UInt32) {
        guard let connection = admitConnection(fd: fd) else {
            Glibc.close(fd)
            return
        }
        connection.didAccept(on: ListenerKind(rawValue: listener) ?? .main)
        connection.logRefusals(logsRefusals)
        transport.driver.adoptSocket(connection.number, fd: fd)
        transport.driver.startReceiving(connection.number)
        guard listener >= ListenerKind.firstOfFeatures else { return }
        let begin = extensions.listeners[Int(listener) - ListenerKind.firstOfFeatures]
        begin.invoke(connection, &self)
    }

    /// A connection for a socket that this shard has made itself. nil: the node has no capacity for
    /// it, and the socket is closed.
    public mutating func adoptSocket(_ fd: Int32) -> Connection? {
        nodeState.shardConnections[shardIndex].add(1, ordering: .relaxed)
        guard let connection = admitConnection(fd: fd) else {
            Glibc.close(fd)
            return nil
        }
        transport.driver.adoptSocket(connection.number, fd: fd)
        guard !connection.flags.contains(.refused) else {
            close(connection)
            return nil
        }
        return connection
    }

    /// Whether only this machine can reach the listener that accepted the connection.
    package mutating func hasLoopbackListener(_ connection: Connection) -> Bool {
        switch connection.listener {
        case .main: settings.listenerIsLoopback
        case .resp: settings.respListenerIsLoopback
        case .operations: settings.operationsListenerIsLoopback
        }
    }

    /// A slot for a new connection on the socket `fd`, or nil. An HTTP/2 stream has a
    /// `parentConnection`, and a proxied session has the `fd` -1. A connection over the node's
    /// limit is still accepted while there are slots for such connections, so that it gets an error
    /// message.
    package mutating func admitConnection(fd: Int32, parentConnection: Connection? = nil)
        -> Connection?
    {
        guard !acceptsNoMoreRequests,
            let connection = transport.acquireSlot(isStream: parentConnection != nil)
        else {
            return rejectConnection()
        }
        // A refused connection does not count. Otherwise clients that reconnect again and again
        // would keep everybody out, even once there is capacity.
        let hasSocket = parentConnection == nil && fd >= 0
        let isOver = !chargeConnection(connection, on: fd, parentConnection: parentConnection)
        if isOver, transport.counts.refused >= settings.refusalsMax {
            transport.releaseSlot(connection)
            return rejectConnection()
        }
        if hasSocket { transport.counts.didOpenSocket() }
        connection.open()
        if fd >= 0 { connection.expectTenant() }
        if transport.isPaced, fd >= 0 { beginPacing(connection, socket: hasSocket ? fd : nil) }
        connection.deadlineMs = turn.nowMs + settings.idleTimeoutMs
        if isOver {
            transport.counts.didRefuse()
            metrics.counters.connectionsRefused &+= 1
            connection.markOverLimit()
            connection.deadlineMs = turn.nowMs + ShardSettings.refusedMs
        } else if hasSocket {
            metrics.counters.connectionsAccepted &+= 1
        }
        connection.timerMs = connection.deadlineMs
        transport.timers.schedule(connection.number, at: connection.deadlineMs)
        return connection
    }

    private mutating func rejectConnection() -> Connection? {
        metrics.counters.connectionsRefused &+= 1
        decrementConnectionCount()
        return nil
    }

    mutating func handleAcceptStopped(listener: UInt32, result: Int32) {
        if transport.listeners.isStopped || result == -ECANCELED { return closeListener(listener) }
        log.warn(
            "accept paused", ("error", SystemError.message(for: -result)),
            ("hint", "the node retries; if it is out of files, raise LimitNOFILE or ulimit -n"))
        transport.listeners.pause(listener, untilMs: turn.nowMs + Self.acceptRetryAfterMs)
    }

    /// This refuses all clients in the kernel's queue, unless systemd has a copy of the listener.
    mutating func closeListener(_ listener: UInt32) {
        guard let fd = transport.listeners.remove(listener) else { return }
        Glibc.close(fd)
        guard transport.listeners.isEmpty else { return }
        // The other shards may end now, because nobody gives them a socket any more.
        nodeState.isAccepting.store(false, ordering: .sequentiallyConsistent)
        nodeState.wakeAllShards()
    }

    // MARK: State

    /// Called after anything has happened to a connection. Decides whether the connection ends,
    /// whether its peer is read from, and what its timer is for.
    public mutating func updateState(of connection: Connection) {
        guard connection.state == .open else { return }
        if connection.isEventStream { return streamServer.updateState(of: connection, on: &self) }
        let flags = connection.flags
        // A client that is blocked in a command such as BLPOP must not take an element after its end,
        // or after the end of its API key.
        let isBlocked = flags.contains(.blocked)
        let loginLeftMs = isBlocked ? msUntilLoginEnds(of: connection) : .max
        if isBlocked, acceptsNoMoreRequests || flags.contains(.peerEnded) || loginLeftMs == 0 {
            return close(connection)
        }
        let hasOutput =
            connection.firstBlock != ConnectionSlot.noBlock
            || connection.pendingCount > 0 || hasUnsentEvents(connection)
            || !flags.isDisjoint(with: [.awaitsCluster, .inputHeld])

        if !hasOutput, connection.phase != .streaming, !flags.contains(.runnable) {
            if flags.contains(.closeAfterReply) { return beginLingeringClose(connection) }
            if flags.contains(.peerEnded), !isWaitingToPublish(connection) {
                return close(connection)
            }
            // A connection that was busy when the drain began closes when it is done.
            let isIdle = connection.phase == .head && connection.isRequestReply
            if acceptsNoMoreRequests, isIdle, connection.input.count == 0 {
                return beginLingeringClose(connection)
            }
        }

        let unread = connection.input.count
        if unread
            >= (isBlocked ? ShardSettings.blockedInputBytesMax : ShardSettings.inputPauseBytes)
        {
            if connection.beginReceivePause() {
                transport.pauseReceiving(connection)
                watchUnreadInput(of: connection)
            }
        } else if flags.contains(.receivePaused),
            isBlocked || unread < ShardSettings.inputPauseBytes / 2
        {
            resumeReceiving(connection)
        }

        if !connection.isRequestReply {
            updateSessionDeadline(of: connection)
        } else if hasOutput {
            // `flushOutput` sets the deadline when a send begins. Replies pending on other shards
            // get the same timeout.
            if connection.firstBlock == ConnectionSlot.noBlock {
                let isUnwatched = isBlocked && connection.flags.contains(.receivePaused)
                let waitMs = isUnwatched ? ShardSettings.blockedUnreadMs : ShardSettings.sendStallMs
                setDeadline(connection, .send, after: min(waitMs, loginLeftMs))
            }
        } else if !flags.contains(.refused) {
            // A refused connection keeps its first deadline, whatever it sends.
            updateSessionDeadline(of: connection)
        }
    }

    /// Reads on, if too much unread input has paused that.
    package mutating func resumeReceiving(_ connection: Connection) {
        guard connection.endReceivePause() else { return }
        if !connection.flags.contains(.peerEnded) { transport.startReceiving(connection) }
    }

    /// The time until the credential of a client that sends commands expires.
    @inline(never)
    private mutating func msUntilLoginEnds(of connection: Connection) -> UInt64 {
        guard let session = commandServer?.session(of: connection, in: states) else { return .max }
        return UInt64(clamping: session.credential.endsAtMs - turn.wallMs)
    }

    /// A client that has sent its last command still wants those to run that wait in its input.
    @inline(never)
    private mutating func isWaitingToPublish(_ connection: Connection) -> Bool {
        commandServer?.session(of: connection, in: states)?.waitsToPublish == true
    }

    /// Whether the client waits for a reply from the node. The connection does not time out then.
    mutating func isWaitingForReply(_ connection: Connection) -> Bool {
        return connection.firstBlock == ConnectionSlot.noBlock
            && connection.firstPending != PendingReplies.none
    }

    /// The timer wheel gets a new entry only if the new deadline is earlier than the present entry.
    /// For a later deadline, the entry is moved when it expires. So a busy connection costs the
    /// wheel nothing.
    @inlinable public mutating func setDeadline(
        _ connection: Connection, _ meaning: ConnectionSlot.Deadline, after delayMs: UInt64
    ) {
        connection.deadlineMeaning = meaning
        connection.deadlineMs = turn.nowMs &+ delayMs
        if connection.deadlineMs < connection.timerMs {
            connection.timerMs = connection.deadlineMs
            transport.timers.schedule(connection.number, at: connection.deadlineMs)
        }
    }

    package mutating func clearDeadline(
        _ connection: Connection, _ meaning: ConnectionSlot.Deadline
    ) {
        connection.deadlineMeaning = meaning
        connection.deadlineMs = .max
        connection.timerMs = .max
        transport.timers.cancel(connection.number)
    }

    mutating func checkConnectionTimeouts() {
        transport.timers.advance(to: turn.nowMs)
        while let index = transport.timers.nextExpired() {
            let connection = transport.connection(index)
            guard connection.state == .open || connection.state == .lingering else { continue }
            if connection.deadlineMs > turn.nowMs {
                connection.timerMs = connection.deadlineMs
                transport.timers.schedule(index, at: connection.deadlineMs)
                continue
            }
            handleTimeout(of: connection)
        }
    }

    private mutating func handleTimeout(of connection: Connection) {
        // The next step sets a deadline of its own, which must not find an old timer entry.
        connection.timerMs = UInt64.max
        switch connection.deadlineMeaning {
        case .send where isWaitingForReply(connection):
            setDeadline(connection, .send, after: ShardSettings.sendStallMs)
            if connection.flags.contains(.receivePaused) {
                commandServer?.inputDidOverflow(of: connection, on: &self)
            }
            if connection.flags.contains(.blocked) { updateState(of: connection) }
        case .send
        where connection.firstBlock != ConnectionSlot.noBlock
            && !connection.flags.contains(.sendInFlight):
            // The awaited reply has just arrived, so the client has had no chance to read it.
            setDeadline(connection, .send, after: ShardSettings.sendStallMs)
        case .send
        where connection.isPaced && !connection.flags.contains(.sendInFlight)
            && hasUnsentEvents(connection):
            // The events wait for the link, and not for the client.
            setDeadline(connection, .send, after: ShardSettings.sendStallMs)
        case .send:
            recordForcedClose(
                of: connection,
                because:
                    "The client was too slow: it read nothing for \(ShardSettings.sendStallMs / 1000) s"
            )
            abortConnection(connection)
        case .linger: close(connection)
        case .heartbeat: handleSessionTimeout(connection)
        case .idle, .head, .body:
            if connection.isRequestReply, connection.firstBlock != ConnectionSlot.noBlock {
                // A long reply takes several turns. Until a send has to wait, the deadline is still
                // that of its request, which has arrived in time.
                setDeadline(connection, .send, after: ShardSettings.sendStallMs)
            } else {
                handleSessionTimeout(connection)
            }
        }
    }

    // MARK: Closing

    /// The peer sends no more, or is gone.
    package mutating func handlePeerEnd(_ connection: Connection, result: Int32) {
        switch connection.state {
        case .free, .closing: return
        case .lingering: return close(connection)
        case .open: break
        }
        guard result == 0 else { return close(connection) }
        connection.markPeerEnded()
        updateState(of: connection)
    }

    /// Everything has been sent: closes the sending direction and waits a while for the peer to
    /// close.
    public mutating func beginLingeringClose(
        _ connection: Connection, forMs waitMs: UInt64 = ShardSettings.lingerMs
    ) {
        if connection.flags.contains(.peerEnded) { return close(connection) }
        releaseInput(connection)
        connection.beginLingering()
        connection.turnBytes = 0
        transport.shutDownSending(connection)
        if connection.endReceivePause() { transport.startReceiving(connection) }
        let isHurried =
            acceptsNoMoreRequests && transport.charges[connection].isSubscriber
        setDeadline(connection, .linger, after: isHurried ? ShardSettings.hurriedLingerMs : waitMs)
    }

    /// Closes, and discards what the kernel has not sent. Use it for a client that does not read.
    /// An HTTP/2 stream ends alone: its socket belongs to its parent connection.
    public mutating func abortConnection(_ connection: Connection) {
        guard connection.state == .open || connection.state == .lingering else { return }
        if transport.hasSocket(connection) {
            SocketOption.enableResetOnClose(of: transport.fd(of: connection))
        }
        close(connection)
    }

    /// The kernel still sends what it holds, for as long as the client reads.
    public mutating func close(_ connection: Connection) {
        guard connection.state == .open || connection.state == .lingering else { return }
        if transport.hasSocket(connection) {
            KernelBuffers.setStallTimeout(
                of: transport.fd(of: connection), toMs: ShardSettings.sendStallMs)
            transport.counts.willCloseSocket()
        }
        connection.beginClosing()
        transport.timers.cancel(connection.number)
        transport.close(connection)
    }

    /// The driver has finished with the socket, so the connection's memory and slot can be
    /// released.
    package mutating func releaseClosedConnection(_ connection: Connection) {
        invariant(connection.state == .closing, "slot \(connection) closed by itself")
        releaseInput(connection)
        releaseOutput(connection)
        endPacing(connection)
        abandonPendingReplies(of: connection)
        streamServer.didClose(connection, on: &self)
        if connection.resumption == .scheduled { unscheduleConnection(connection) }
        closeSession(connection)
        if connection.flags.contains(.refused) {
            transport.counts.didCloseRefused()
        } else if transport.charges[connection].isCounted {
            releaseConnectionCharge(connection)
        } else if transport.charges[connection].sessionBytes > 0 {
            // An eviction has released its charge, but its memory is free only now.
            transport.sessionEviction.didFreeSession()
        }
        if transport.hasSocket(connection) {
            transport.counts.didCloseSocket()
            transport.unreadInput.forget(connection.number)
            let charge = transport.charges[connection]
            metrics.counters.sessionBytes &-= UInt64(charge.sessionBytes)
        }
        transport.layers.remove(from: connection)
        connection.didClose()
        transport.releaseSlot(connection)
        decrementConnectionCount()
    }

    /// Counts one connection less. When the last one is closed, the drain of all shards can end.
    mutating func decrementConnectionCount() {
        nodeState.shardConnections[shardIndex].subtract(1, ordering: .sequentiallyConsistent)
        if acceptsNoMoreRequests, nodeState.hasNoConnections {
            nodeState.wakeAllShards()
        }
    }

    /// Whether events are waiting to be sent to the client.
    public mutating func hasUnsentEvents(_ connection: Connection) -> Bool {
        guard case .events(let stream) = connection.stream else {
            return false
        }
        return streamServer.hasUnsentEvents(stream, in: states)
    }

    /// A client that has half-closed its connection may still read, or may be gone: the two cases
    /// look the same. Its command runs for at most this long.
    package static var halfOpenMsMax: UInt64 { 1000 }
}
