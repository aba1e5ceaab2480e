import Machine
import Pools
import Safety
import Synchronization

/// A shard's part in a restart under systemd.
extension Shard {
    private static var heldPerTurnMax: Int { 256 }
    /// Browsers open spare connections, on which no request may ever come.
    private static var firstBytesMsMax: UInt64 { 1000 }

    // MARK: The new process

    @inline(never)
    mutating func didAcceptSocket(_ fd: Int32, listener: UInt32) {
        guard nodeState.holdsClients.load(ordering: .relaxed),
            listener != ListenerKind.operations.rawValue
        else { return assignSocketToShard(fd, listener: listener) }
        transport.heldSockets.hold(fd, from: listener)
        // Only the usual limits share the connections fairly, though clients then get 503.
        let socketCount = nodeState.socketCount + transport.heldSockets.count
        if socketCount >= settings.connectionsMax {
            nodeState.holdsClients.store(false, ordering: .relaxed)
            while !transport.heldSockets.isEmpty { resumeHeldSockets() }
        }
    }

    @inline(never)
    mutating func resumeHeldSockets() {
        guard !nodeState.holdsClients.load(ordering: .relaxed) else { return }
        for _ in 0..<Self.heldPerTurnMax {
            guard let (fd, listener) = transport.heldSockets.popFirst() else { break }
            assignSocketToShard(fd, listener: listener)
        }
        if !transport.heldSockets.isEmpty { nodeState.wakers[shardIndex].wake() }
    }

    // MARK: The old process

    /// A drain closes idle connections. A client does not retry on a connection that it has just
    /// opened, so the drain waits for such clients. The main thread wakes the shard meanwhile.
    @inline(never)
    mutating func awaitFirstRequestsBeforeDrain() {
        stopAccepting()
        guard transport.firstRequestWait.isScanDue(atMs: turn.nowMs) else { return }
        let expectsRequests = nodeState.isAccepting.load(ordering: .relaxed) || hasNewClient()
        guard transport.firstRequestWait.didScan(expectsRequests: expectsRequests, atMs: turn.nowMs)
        else { return }
        nodeState.shardsClosed.add(1, ordering: .relaxed)
    }

    private mutating func hasNewClient() -> Bool {
        for number in transport.connectionNumbers {
            let connection = transport.connection(number)
            guard connection.state == .open else { continue }
            if isLoggingIn(connection) { return true }
            guard case .unknown = connection.session else { continue }
            let isSpare =
                connection.deadlineMeaning == .idle
                && connection.deadlineMs + Self.firstBytesMsMax < turn.nowMs
                    + settings.idleTimeoutMs
            if !isSpare { return true }
        }
        return !transport.heldSockets.isEmpty
    }

    /// On a busy node, the check of a password takes longer than `FirstRequestWait.quietMs`.
    private mutating func isLoggingIn(_ connection: Connection) -> Bool {
        connection.replyWait == .paused && tenant(of: connection).isAddress
    }
}
