/// Why a connection's input waits for other nodes.
package enum ClusterWait: Equatable {
    /// Until this node has the write lease of the group, or with nil the common lease.
    case lease(group: Int?)
    /// Until this node has caught up with the strong log.
    case readBarrier(session: UInt64)
    /// Until this node has the write that `X-Needletail-Token` names.
    case write(wait: UInt64)
    /// Until other nodes have answered the commands that were forwarded to them.
    case forwardedCommands
}

extension Shard {
    /// A new wait for the write that a request's token names.
    package mutating func makeWriteWait() -> ClusterWait { peers.connectionWaits.makeWriteWait() }

    /// Parses none of the connection's input until `endClusterWait`.
    package mutating func pauseForCluster(_ connection: Connection, until wait: ClusterWait) {
        connection.beginClusterWait()
        peers.connectionWaits.begin(wait, ofConnection: connection.number)
    }

    /// Lets a connection go on, and returns it. nil: it has closed, and another connection may have
    /// its slot by now.
    @discardableResult
    package mutating func endClusterWait(ofConnection number: UInt32, wait: ClusterWait)
        -> Connection?
    {
        guard peers.connectionWaits.end(wait, ofConnection: number) else { return nil }
        let connection = transport.connection(number)
        guard connection.endClusterWait(), connection.state == .open else {
            return nil
        }
        makeRunnable(connection)
        return connection
    }
}
