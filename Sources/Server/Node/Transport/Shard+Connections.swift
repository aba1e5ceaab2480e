import Glibc
import Machine
import Monitoring
import Safety
import Synchronization

/// The life of a connection: given to a shard, opened, timed, ended by either side, closed.
extension Shard {
    // MARK: Opening

    /// Gives an accepted socket to the shard with the fewest connections. This spreads even a few
    /// connections evenly, which the kernel's distribution over several listeners does not.
    mutating func assignToShard(_ fd: Int32, listener: UInt32) {
        let target = nodeState.leastBurdened
        // Counted here, so that a whole batch of accepted sockets is spread as well.
        nodeState.shardConnections[target].add(1, ordering: .relaxed)
        if target != number, post(fd, listener: listener, to: target) { return }
        if target != number {
            // The other shard's mailbox is full, so that shard is busier than its count shows.
            nodeState.shardConnections[target].subtract(1, ordering: .relaxed)
            nodeState.shardConnections[number].add(1, ordering: .relaxed)
        }
        open(fd, listener: listener)
    }

    private mutating func post(_ fd: Int32, listener: UInt32, to target: Int) -> Bool {
        mailbox(to: target).post(Message.Connection(fd: fd, listener: listener))
    }

    /// Begins to serve a socket.
    mutating func open(_ fd: Int32, listener: UInt32) {
        guard let line = admit(on: fd) else {
            Glibc.close(fd)
            return
        }
        if listener == Self.respListener {
            line.flags.insert(.respListener)
        }
        if listener == Self.operationsListener { line.flags.insert(.operations) }
        if logsRefusals { line.flags.insert(.logsRefusals) }
        transport.driver.open(line.number, fd: fd)
        transport.driver.receive(line.number)
        if listener == Self.ftpListener { beginFTP(line) }
    }

    /// A line for a socket that this shard has made itself. nil: the node has no room for it, and
    /// the socket is closed.
    mutating func adopt(_ fd: Int32) -> Line? {
        nodeState.shardConnections[number].add(1, ordering: .relaxed)
        guard let line = admit(on: fd) else {
            Glibc.close(fd)
            return nil
        }
        transport.driver.open(line.number, fd: fd)
        guard !line.flags.contains(.refused) else {
            close(line)
            return nil
        }
        return line
    }

    /// Whether only this machine can reach the listener that accepted the connection.
    mutating func hasLoopbackListener(_ line: Line) -> Bool {
        if line.flags.contains(.respListener) { return settings.respListenerIsLoopback }
        if line.flags.contains(.operations) { return settings.operationsListenerIsLoopback }
        return settings.listenerIsLoopback
    }

    /// A slot for a new connection on the socket `fd`, or nil. An HTTP/2 stream has a `carrier`, and
    /// a guest has the `fd` -1. A connection over the node's limit is still accepted while there are slots for such
    /// connections, so that it gets an error message.
    mutating func admit(on fd: Int32, carrier: Line? = nil) -> Line? {
        guard !acceptsNoMoreRequests, let line = transport.takeSlot(isStream: carrier != nil) else {
            return turnAway()
        }
        // A refused connection does not count. Otherwise clients that reconnect again and again
        // would keep everybody out, even once there is room.
        let hasSocket = carrier == nil && fd >= 0
        let isOver = !countConnection(line, on: fd, carrier: carrier)
        if isOver, transport.refusedCount >= settings.refusalsMax {
            transport.giveSlot(line)
            return turnAway()
        }
        if hasSocket { transport.openCount += 1 }
        // The slot may still be in a queue from its previous connection, so those flags are kept.
        let listed = line.flags.intersection([.runnable, .dirty, .corked, .awaitsFrames])
        line.open(fd < 0 ? listed : listed.union(.needsPayer))
        line.state = .open
        if transport.isPaced, fd >= 0 { beginPacing(line, socket: hasSocket ? fd : nil) }
        line.deadlineMs = turn.nowMs + settings.idleTimeoutMs
        if isOver {
            transport.refusedCount += 1
            metrics.counters.connectionsRefused &+= 1
            line.flags.insert(.refused)
            line.deadlineMs = turn.nowMs + ShardSettings.refusedMs
        } else if hasSocket {
            metrics.counters.connectionsAccepted &+= 1
        }
        line.timerMs = line.deadlineMs
        transport.timers.schedule(line.number, at: line.deadlineMs)
        return line
    }

    private mutating func turnAway() -> Line? {
        metrics.counters.connectionsRefused &+= 1
        connectionEnded()
        return nil
    }

    mutating func acceptStopped(_ listener: UInt32, _ result: Int32) {
        if !transport.isAccepting || result == -ECANCELED { return closeListener(listener) }
        log.warn(
            "accept paused", ("error", SystemError.text(of: -result)),
            ("hint", "the node retries; if it is out of files, raise LimitNOFILE or ulimit -n"))
        transport.acceptRetryMs = turn.nowMs + Self.acceptRetryAfterMs
    }

    /// This refuses all clients in the kernel's queue, unless systemd has a copy of the listener.
    mutating func closeListener(_ listener: UInt32) {
        guard transport.listenerFDs[Int(listener)] >= 0 else { return }
        Glibc.close(transport.listenerFDs[Int(listener)])
        transport.listenerFDs[Int(listener)] = -1
        for other in 0..<Transport.listenersMax where transport.listenerFDs[other] >= 0 {
            return
        }
        // The other shards may end now, because nobody gives them a socket any more.
        nodeState.listens.store(false, ordering: .sequentiallyConsistent)
        nodeState.wakeAll()
    }

    // MARK: State

    /// Called after anything has happened to a connection. Decides whether the connection ends,
    /// whether its peer is read from, and what its timer is for.
    mutating func settle(_ line: Line) {
        guard line.state == .open else { return }
        if line.isEventStream { return settleStream(line) }
        let flags = line.flags
        // A client that is blocked in a command such as BLPOP must not take an element after its end.
        let isBlocked = flags.contains(.waiting)
        if isBlocked, acceptsNoMoreRequests || flags.contains(.peerEnded) { return close(line) }
        let hasOutput =
            line.firstBlock != Connection.noBlock
            || line.pendingCount > 0 || holdsEvents(line)
            || !flags.isDisjoint(with: [.awaitsCluster, .awaitsFile])

        if !hasOutput, line.phase != .streaming, !flags.contains(.runnable) {
            if flags.contains(.closeAfterReply) { return linger(line) }
            if flags.contains(.peerEnded) { return close(line) }
            // A connection that was busy when the drain began closes when it is done.
            let isIdle = line.phase == .head && line.isRequestReply
            if acceptsNoMoreRequests, isIdle, line.input.count == 0 {
                return linger(line)
            }
        }

        let unread = line.input.count
        if unread
            >= (isBlocked ? ShardSettings.blockedInputBytesMax : ShardSettings.inputPauseBytes)
        {
            if !flags.contains(.receivePaused) {
                line.flags.insert(.receivePaused)
                transport.pause(line)
            }
        } else if flags.contains(.receivePaused),
            isBlocked || unread < ShardSettings.inputPauseBytes / 2
        {
            line.flags.remove(.receivePaused)
            if !flags.contains(.peerEnded) { transport.receive(line) }
        }

        if !line.isRequestReply {
            rest(line)
        } else if hasOutput {
            // `flush` sets the deadline when a send begins. Replies pending on other shards get the
            // same timeout.
            if line.firstBlock == Connection.noBlock {
                let isUnwatched = isBlocked && line.flags.contains(.receivePaused)
                setDeadline(
                    line, .send,
                    after: isUnwatched ? ShardSettings.blockedUnreadMs : ShardSettings.sendStallMs)
            }
        } else if !flags.contains(.refused) {
            // A refused connection keeps its first deadline, whatever it sends.
            rest(line)
        }
    }

    /// Whether the client waits for a reply from the node. The connection does not time out then.
    mutating func awaitsAnswer(_ line: Line) -> Bool {
        return line.firstBlock == Connection.noBlock
            && line.firstPending != PendingReplies.none
    }

    /// The timer wheel gets a new entry only if the new deadline is earlier than the present entry.
    /// For a later deadline, the entry is moved when it expires. So a busy connection costs the
    /// wheel nothing.
    mutating func setDeadline(
        _ line: Line, _ meaning: Connection.Deadline, after delayMs: UInt64
    ) {
        line.deadlineMeaning = meaning
        line.deadlineMs = turn.nowMs &+ delayMs
        if line.deadlineMs < line.timerMs {
            line.timerMs = line.deadlineMs
            transport.timers.schedule(line.number, at: line.deadlineMs)
        }
    }

    mutating func clearDeadline(_ line: Line, _ meaning: Connection.Deadline) {
        line.deadlineMeaning = meaning
        line.deadlineMs = .max
        line.timerMs = .max
        transport.timers.cancel(line.number)
    }

    mutating func expireTimers() {
        transport.timers.advance(to: turn.nowMs)
        while let index = transport.timers.nextExpired() {
            let line = transport.line(index)
            guard line.state == .open || line.state == .lingering
            else { continue }
            if line.deadlineMs > turn.nowMs {
                line.timerMs = line.deadlineMs
                transport.timers.schedule(index, at: line.deadlineMs)
                continue
            }
            expired(line)
        }
    }

    private mutating func expired(_ line: Line) {
        // The next step sets a deadline of its own, which must not find an old timer entry.
        line.timerMs = UInt64.max
        switch line.deadlineMeaning {
        case .send where awaitsAnswer(line):
            setDeadline(line, .send, after: ShardSettings.sendStallMs)
            if line.flags.contains(.receivePaused) { _ = unblock(line, error: Self.sentTooMuch) }
        case .send
        where line.firstBlock != Connection.noBlock && !line.flags.contains(.sendInFlight):
            // The awaited reply has just arrived, so the client has had no chance to read it.
            setDeadline(line, .send, after: ShardSettings.sendStallMs)
        case .send
        where line.flags.intersection([.paced, .sendInFlight]) == .paced && holdsEvents(line):
            // The events wait for the link, and not for the client.
            setDeadline(line, .send, after: ShardSettings.sendStallMs)
        case .send:
            recordEnding(
                line,
                because:
                    "The client was too slow: it read nothing for \(ShardSettings.sendStallMs / 1000) s"
            )
            abort(line)
        case .linger: close(line)
        case .beat: expireSession(line)
        case .idle, .head, .body:
            if line.isRequestReply, line.firstBlock != Connection.noBlock {
                // A long reply takes several turns. Until a send has to wait, the deadline is still
                // that of its request, which has arrived in time.
                setDeadline(line, .send, after: ShardSettings.sendStallMs)
            } else {
                expireSession(line)
            }
        }
    }

    // MARK: Closing

    /// The peer sends no more, or is gone.
    mutating func peerEnded(_ line: Line, result: Int32) {
        switch line.state {
        case .free, .closing: return
        case .lingering: return close(line)
        case .open: break
        }
        guard result == 0 else { return close(line) }
        line.flags.insert(.peerEnded)
        settle(line)
    }

    /// Everything has been sent: closes the sending direction and waits a while for the peer to
    /// close.
    mutating func linger(_ line: Line, forMs waitMs: UInt64 = ShardSettings.lingerMs) {
        if line.flags.contains(.peerEnded) { return close(line) }
        releaseInput(line)
        line.state = .lingering
        line.turnBytes = 0
        transport.finishSending(line)
        if line.flags.contains(.receivePaused) {
            line.flags.remove(.receivePaused)
            transport.receive(line)
        }
        let isHurried = acceptsNoMoreRequests && transport.bills[Int(line.number)].isListener
        setDeadline(line, .linger, after: isHurried ? ShardSettings.hurriedLingerMs : waitMs)
    }

    /// Closes, and discards what the kernel has not sent. Use it for a client that does not read.
    /// An HTTP/2 stream ends alone: its socket belongs to its carrier.
    mutating func abort(_ line: Line) {
        guard line.state == .open || line.state == .lingering else { return }
        if transport.hasSocket(line) { KernelBuffers.discardAtClose(of: transport.fd(of: line)) }
        close(line)
    }

    /// The kernel still sends what it holds, for as long as the client reads.
    mutating func close(_ line: Line) {
        guard line.state == .open || line.state == .lingering
        else { return }
        if transport.hasSocket(line) {
            KernelBuffers.limitStall(of: transport.fd(of: line), toMs: ShardSettings.sendStallMs)
        }
        line.state = .closing
        // The connection's remaining input is not served.
        line.flags.insert(.closeAfterReply)
        transport.timers.cancel(line.number)
        transport.close(line)
    }

    /// The driver has finished with the socket, so the connection's memory and slot can be
    /// released.
    mutating func closed(_ line: Line) {
        invariant(line.state == .closing, "slot \(line) closed by itself")
        releaseInput(line)
        releaseOutput(line)
        endPacing(line)
        abandonPending(line)
        dropStream(line)
        if line.flags.contains(.runnable) { endWaitAfterSlowTurn(line) }
        if case .http2 = line.session {
            metrics.counters.sessionBytes &-= UInt64(MemoryCheck.Allowance.http2Session)
        }
        closeSession(line)
        if line.flags.contains(.refused) {
            transport.refusedCount -= 1
        } else {
            uncountConnection(line)
        }
        if transport.hasSocket(line) {
            transport.openCount -= 1
            if transport.isSecure(line) {
                metrics.counters.sessionBytes &-= UInt64(MemoryCheck.Allowance.tlsSession)
            }
        }
        transport.dropLayer(line)
        line.state = .free
        transport.giveSlot(line)
        connectionEnded()
    }

    /// Counts one connection less. When the last one is closed, the drain of all shards can end.
    mutating func connectionEnded() {
        nodeState.shardConnections[number]
            .subtract(1, ordering: .sequentiallyConsistent)
        if acceptsNoMoreRequests, nodeState.isDeserted {
            nodeState.wakeAll()
        }
    }
}
