import Machine
import Pools
import Safety
import Synchronization

/// A shard's part in a restart under systemd.
struct Restart {
    /// Sockets that the new process has accepted while it loads. In the kernel's queue they would
    /// leave no space for the backend's.
    var held: ArraySlice<(fd: Int32, listener: UInt32)> = []

    /// When the old process next looks for new clients.
    var scanDueMs: UInt64 = 0
    /// Since when it has found none.
    var quietSinceMs: UInt64?
}

extension Shard {
    private static var heldPerTurnMax: Int { 256 }
    private static var scanEveryMs: UInt64 { 10 }
    /// The first bytes may only open the conversation, as AUTH or HTTP/2's preface does.
    private static var quietMs: UInt64 { 250 }
    /// Browsers open spare connections, on which no request may ever come.
    private static var firstBytesMsMax: UInt64 { 1000 }

    // MARK: The new process

    @inline(never)
    mutating func didAcceptSocket(_ fd: Int32, listener: UInt32) {
        guard nodeState.holdsClients.load(ordering: .relaxed),
            listener != ListenerKind.operations.rawValue
        else { return assignSocketToShard(fd, listener: listener) }
        transport.restart.held.append((fd, listener))
        // Only the usual limits share the connections fairly, though clients then get 503.
        let socketCount = nodeState.socketCount + transport.restart.held.count
        if socketCount >= settings.connectionsMax {
            nodeState.holdsClients.store(false, ordering: .relaxed)
            while !transport.restart.held.isEmpty { resumeHeldSockets() }
        }
    }

    @inline(never)
    mutating func resumeHeldSockets() {
        guard !nodeState.holdsClients.load(ordering: .relaxed) else { return }
        for _ in 0..<Self.heldPerTurnMax {
            guard let (fd, listener) = transport.restart.held.popFirst() else { break }
            assignSocketToShard(fd, listener: listener)
        }
        if transport.restart.held.isEmpty {
            transport.restart.held = []
        } else {
            nodeState.wakers[shardIndex].wake()
        }
    }

    // MARK: The old process

    /// A drain closes idle connections. A client does not retry on a connection that it has just
    /// opened, so the drain waits for such clients. The main thread wakes the shard meanwhile.
    @inline(never)
    mutating func awaitFirstRequestsBeforeDrain() {
        stopAccepting()
        guard turn.nowMs >= transport.restart.scanDueMs else { return }
        transport.restart.scanDueMs = turn.nowMs + Self.scanEveryMs
        guard !nodeState.isAccepting.load(ordering: .relaxed), !hasNewClient() else {
            transport.restart.quietSinceMs = nil
            return
        }
        let sinceMs = transport.restart.quietSinceMs ?? turn.nowMs
        transport.restart.quietSinceMs = sinceMs
        guard turn.nowMs >= sinceMs + Self.quietMs else { return }
        transport.restart.scanDueMs = .max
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
        return !transport.restart.held.isEmpty
    }

    /// On a busy node, the check of a password takes longer than `quietMs`.
    private mutating func isLoggingIn(_ connection: Connection) -> Bool {
        connection.flags.contains(.awaitsReply) && !connection.flags.contains(.waiting)
            && tenant(of: connection).isAddress
    }
}
