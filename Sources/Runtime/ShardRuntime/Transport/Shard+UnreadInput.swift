import Machine
import Monitoring
import Pools

/// Bounds the input that waits in the kernel.
///
/// The kernel grows a receive buffer to several MiB while the node reads fast, and the client can
/// fill it once the node stops. So the buffer of a client that has not signed in stays small. And
/// while a socket may have a backlog, a timer charges it to the pools `unread_input` and `sessions`.
/// A usual request reaches none of this, and neither does a backend.
extension Shard {
    /// Call when a receive has filled its buffer, and its requests have had a chance to sign in.
    @inline(never)
    mutating func limitInputIfAnonymous(_ connection: Connection) {
        guard transport.charges[connection].isAnonymous else { return }
        watchUnreadInput(of: connection)
    }

    /// Call when reading has paused.
    @inline(never)
    mutating func watchUnreadInput(of connection: Connection) {
        let charge = transport.charges[connection]
        guard charge.tenant != .backend, charge.isCounted, connection.state == .open,
            transport.hasSocket(connection)
        else { return }
        if charge.isAnonymous { setReceiveBuffer(of: connection, isLimited: true) }
        transport.unreadInput.watch(connection.number)
        scheduleUnreadInputCheck(afterMs: UnreadInput.periodMs)
    }

    mutating func setReceiveBuffer(of connection: Connection, isLimited: Bool) {
        guard transport.charges.limitReceiveBuffer(of: connection, isLimited) else { return }
        if isLimited {
            KernelBuffers.limitReceiveBuffer(of: transport.fd(of: connection))
        } else {
            KernelBuffers.liftReceiveBufferLimit(of: transport.fd(of: connection))
        }
    }

    /// Replaces a socket's charge. The kernel has the bytes already, so no pool can refuse them.
    mutating func chargeUnreadInput(_ bytes: Int, to connection: Connection) {
        let charge = transport.charges[connection]
        let growth = bytes - Int(charge.unreadBytes)
        guard growth != 0 else { return }
        transport.charges.didMeasureUnreadInput(of: connection, bytes: bytes)
        withConnectionLimit(.sessions) { $0.adjust(charge, by: growth) }
        nodeState.unreadInput.withLock { pool in
            pool.release(Int(charge.unreadBytes), from: charge.tenant)
            pool.forceAcquire(bytes, for: charge.tenant)
        }
    }

    private mutating func scheduleUnreadInputCheck(afterMs delayMs: UInt64) {
        guard transport.unreadInput.scheduleCheck() else { return }
        after(ms: delayMs) { $0.checkUnreadInput() }
    }

    private mutating func checkUnreadInput() {
        let startNs = Clock.threadCPUTimeNs()
        transport.unreadInput.beginCheck()
        var sockets: [(connection: Connection, bytes: Int)] = []
        for number in transport.unreadInput.watched {
            let connection = transport.connection(number)
            if let bytes = measureUnreadInput(of: connection) {
                sockets.append((connection, bytes))
            } else {
                transport.unreadInput.forget(number)
            }
        }
        sockets.sort { $0.bytes > $1.bytes }
        for socket in sockets.prefix(Self.closedAtOnceMax) {
            enforceUnreadInputShare(of: socket.connection, holding: socket.bytes)
        }
        scheduleUnreadInputCheck(
            afterMs: UnreadInput.periodMs + Self.cooldownMs(afterScanSince: startNs))
    }

    /// Charges a socket for what it holds now. nil: it needs no more watching.
    private mutating func measureUnreadInput(of connection: Connection) -> Int? {
        let charge = transport.charges[connection]
        guard charge.isCounted else { return nil }
        guard connection.state == .open, charge.tenant != .backend else {
            chargeUnreadInput(0, to: connection)
            return nil
        }
        let bytes = KernelBuffers.unreadBytes(of: transport.fd(of: connection))
        chargeUnreadInput(bytes, to: connection)
        if bytes > 0 || connection.flags.contains(.receivePaused) { return bytes }
        setReceiveBuffer(of: connection, isLimited: charge.isAnonymous)
        return nil
    }

    private mutating func enforceUnreadInputShare(of connection: Connection, holding bytes: Int) {
        let tenant = tenant(of: connection)
        let isInExcess = nodeState.unreadInput.withLock {
            $0.count > $0.capacity && !$0.isWithinShare(0, for: tenant)
        }
        let readsReplies = !isOutputBackedUp(connection)
        let verdict = transport.unreadInput.judge(
            connection.number, bytes: bytes, isInExcess: isInExcess, readsReplies: readsReplies,
            nowMs: turn.nowMs)
        switch verdict {
        case .keep: break
        case .limit: setReceiveBuffer(of: connection, isLimited: true)
        case .close: disconnect(connection, in: .unreadInput, isUnfair: false)
        }
    }
}
