import Accounts
import Machine
import Safety
import Storage
import Synchronization

/// A shard accepts connections until the node drains.
extension Shard {
    mutating func startAccepting(_ fd: Int32, listener: UInt32) {
        transport.listeners.add(fd, as: listener)
        transport.driver.startAccepting(listener: listener, fd: fd)
    }

    /// Ends the pause after the kernel had no descriptors or memory left.
    mutating func resumeAccepting() {
        for listener in transport.listeners.resume() {
            transport.driver.startAccepting(listener: listener.number, fd: listener.fd)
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
            if !transport.drain.hasBegun {
                guard streamServer.hasReceivedFinalEvents(on: &self) else { return false }
                beginDraining()
            }
            if transport.drain.hasUnvisitedConnections { drainConnections() }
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
        transport.drain.begin(visiting: transport.connectionNumbers)
        announceShutdownToPeers()
        flushUsageAtShutdown()
        requestShutdownSnapshot()
        stopAccepting()
    }

    mutating func stopAccepting() {
        let stop = transport.listeners.stop()
        for listener in stop.cancel { transport.driver.stopAccepting(listener: listener.number) }
        for listener in stop.close { closeListener(listener.number) }
    }

    private mutating func drainConnections() {
        for number in transport.drain.takeNextConnections() {
            let connection = transport.connection(number)
            if connection.state == .open { drainSession(connection) }
        }
        if transport.drain.hasUnvisitedConnections { nodeState.wakers[shardIndex].wake() }
    }

    /// Whether the shard drains: it finishes what is in progress, and begins nothing.
    public var acceptsNoMoreRequests: Bool { transport.drain.hasBegun }
}
