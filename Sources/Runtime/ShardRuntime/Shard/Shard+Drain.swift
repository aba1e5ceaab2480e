import Accounts
import Machine
import Safety
import Storage
import Synchronization

/// A shard accepts connections until the node drains.
extension Shard {
    /// Connections that a drain visits in one turn. Each goodbye holds memory until it is sent.
    private static let drainedPerTurnMax = 1024

    mutating func startAccepting(_ fd: Int32, listener: UInt32) {
        transport.listenerFDs[Int(listener)] = fd
        transport.driver.startAccepting(listener: listener, fd: fd)
    }

    /// Ends the pause after the kernel had no descriptors or memory left.
    mutating func resumeAccepting() {
        transport.acceptRetryMs = nil
        for listener in 0..<Transport.listenersMax where transport.isAccepting {
            let fd = transport.listenerFDs[listener]
            if fd >= 0 { transport.driver.startAccepting(listener: UInt32(listener), fd: fd) }
        }
    }

    mutating func pollShutdownIsDone() -> Bool {
        switch nodeState.stage.load(ordering: .relaxed) {
        case .serving: return false
        case .shedding:
            streamServer.handle(.shedding, on: &self)
            return false
        case .closing:
            awaitFirstRequestsBeforeDrain()
            return false
        case .draining:
            if !transport.isDraining {
                guard streamServer.hasReceivedFinalEvents(on: &self) else { return false }
                beginDraining()
            }
            if !transport.undrained.isEmpty { drainConnections() }
            // Another shard may still assign a connection to this one, and its clients may need
            // keys of this one. So all shards end together, when none accepts connections and none
            // has any.
            return !nodeState.isAccepting.load(ordering: .sequentiallyConsistent)
                && nodeState.hasNoConnections && pollLeakCheckIsDone()
                && !awaitsSnapshot
                && !store.durability.signals.isDumping && accounts.usage.isClosed
        }
    }

    /// Stops accepting connections, and ends those on which nothing is in progress.
    private mutating func beginDraining() {
        transport.isDraining = true
        announceShutdownToPeers()
        flushUsageAtShutdown()
        requestShutdownSnapshot()
        stopAccepting()
        transport.undrained = transport.connectionNumbers
    }

    mutating func stopAccepting() {
        guard transport.isAccepting else { return }
        transport.isAccepting = false
        if transport.acceptRetryMs != nil {
            // Accepting is paused, so the driver has nothing to stop and would not report an end.
            transport.acceptRetryMs = nil
            for listener in 0..<Transport.listenersMax { closeListener(UInt32(listener)) }
        } else {
            for listener in 0..<Transport.listenersMax where transport.listenerFDs[listener] >= 0 {
                transport.driver.stopAccepting(listener: UInt32(listener))
            }
        }
    }

    private mutating func drainConnections() {
        for number in transport.undrained.prefix(Self.drainedPerTurnMax) {
            transport.undrained.removeFirst()
            let connection = transport.connection(number)
            if connection.state == .open { drainSession(connection) }
        }
        if !transport.undrained.isEmpty { nodeState.wakers[shardIndex].wake() }
    }

    /// Whether the shard drains: it finishes what is in progress, and begins nothing.
    public var acceptsNoMoreRequests: Bool { transport.isDraining }
}
