import Accounts
import Buffers
import Machine
import Monitoring
public import Pools

/// Charges each connection to its tenant, in the node's `ConnectionLimit`s.
extension Shard {
    /// Who is charged for what the connection holds.
    @inline(__always)
    public mutating func tenant(of connection: Connection) -> Tenant {
        transport.tenant(of: connection)
    }

    package mutating func isFromTrustedProxy(_ connection: Connection) -> Bool {
        transport.charges[connection].isProxied
    }

    /// The `IPAddress.network` of the peer, which may be a proxy.
    package mutating func peerNetwork(of connection: Connection) -> UInt64 {
        transport.charges[connection].peerNetwork
    }

    /// Counts a new connection: a socket, a stream of a `parentConnection`, or a proxied session,
    /// whose `fd` is -1. False: it is over the limit.
    mutating func chargeConnection(
        _ connection: Connection, on fd: Int32, parentConnection: Connection?
    )
        -> Bool
    {
        var charge = ConnectionCharge()
        if let parentConnection {
            charge = ConnectionCharge(streamOf: transport.charges[parentConnection])
        } else if fd >= 0 {
            let peer = PeerAddress.read(ofSocket: fd)
            charge = ConnectionCharge(peerNetwork: peer.network, isProxied: isTrustedProxy(peer))
        }
        transport.charges.begin(charge, for: connection)
        if parentConnection?.flags.contains(.refused) == true { return false }
        let isStream = parentConnection != nil || fd < 0
        if isStream, !hasMemoryForInput(ConnectionLimit.streamBytes, for: charge.tenant) {
            return false
        }
        guard acquireFromPool(1, of: isStream ? .http2Streams : .connections, for: charge.tenant)
        else {
            return false
        }
        if !isStream,
            !acquireFromPool(ConnectionLimit.socketBytes, of: .sessions, for: charge.tenant)
        {
            withConnectionLimit(.connections) { $0.release(1, of: charge) }
            return false
        }
        transport.charges.didCount(connection)
        if isStream { clientMemory.holdBuffer(ConnectionLimit.streamBytes) }
        return true
    }

    /// Undoes all that was counted for a connection. It must still have its layer.
    mutating func releaseConnectionCharge(_ connection: Connection) {
        let charge = transport.charges[connection]
        guard charge.isCounted else { return }
        chargeUnreadInput(0, to: connection)
        transport.charges.didRelease(connection)
        forEachConnectionLimit(of: connection) { limit, amount in limit.release(amount, of: charge)
        }
        if !transport.hasSocket(connection) {
            clientMemory.releaseBuffer(ConnectionLimit.streamBytes)
        }
    }

    /// The client of a connection has identified itself.
    public mutating func setTenant(_ tenant: Tenant, of connection: Connection) {
        let charge = transport.charges[connection]
        guard tenant != charge.tenant, charge.isCounted else { return }
        // A proxy's connection changes its tenant with each request, so it counts only for its handshakes.
        if tenant == .backend, transport.hasSocket(connection),
            !charge.isProxied || transport.isSecure(connection)
        {
            nodeState.backendAddresses.insert(.address(charge.peerNetwork))
        }
        // The next check charges the unread input to the new tenant.
        chargeUnreadInput(0, to: connection)
        if charge.isAnonymous { setReceiveBuffer(of: connection, isLimited: false) }
        forEachConnectionLimit(of: connection) { limit, amount in
            limit.transfer(amount, of: charge, to: tenant)
        }
        transport.charges.didTransfer(connection, to: tenant)
        // A browser's socket is its user's, so that users behind one address don't share.
        if let parentConnection = transport.parentConnection(of: connection),
            self.tenant(of: parentConnection).isAddress
        {
            setTenant(tenant, of: parentConnection)
        }
    }

    /// Whether a connection may stay open as a subscriber. If not, the caller refuses and ends it.
    public mutating func admitSubscriber(_ connection: Connection, as tenant: Tenant) -> Bool {
        if transport.charges[connection].isSubscriber { return true }
        guard transport.charges[connection].isCounted else { return false }
        setTenant(tenant, of: connection)
        if let parentConnection = transport.parentConnection(of: connection),
            !admitSubscriber(parentConnection, as: self.tenant(of: parentConnection))
        {
            // A browser would keep the socket for its next attempt.
            requestServer.http2.drain(parentConnection, on: &self)
            return false
        }
        let pool: PoolName = transport.hasSocket(connection) ? .connections : .http2Streams
        let bytes = transport.charges[connection].socketAndSessionBytes
        var isAdmitted = acquireFromPool(1, of: pool, for: tenant, asSubscriber: true)
        if isAdmitted, pool == .connections,
            !acquireFromPool(bytes, of: .sessions, for: tenant, asSubscriber: true)
        {
            withConnectionLimit(pool) { $0.releaseSubscriber(1, for: tenant) }
            isAdmitted = false
        }
        if isAdmitted {
            transport.charges.didAdmitSubscriber(connection)
        } else {
            metrics.counters.connectionsRefused &+= 1
        }
        return isAdmitted
    }

    /// A burst of clients may come faster than the shards resolve claims. Then this shard evicts
    /// connections at once.
    mutating func acquireFromPool(
        _ amount: Int, of name: PoolName, for tenant: Tenant, asSubscriber: Bool = false
    ) -> Bool {
        let excess = withConnectionLimit(name) {
            (asSubscriber ? $0.subscribers : $0.all).excessToReclaim(blocking: amount, for: tenant)
        }
        if let excess, excess.tenant != tenant {
            evictConnections(excess, in: name, ofSubscribers: asSubscriber, isAlone: true)
        }
        return withConnectionLimit(name) {
            $0.acquire(amount, for: tenant, asSubscriber: asSubscriber)
        }
    }

    private mutating func forEachConnectionLimit(
        of connection: Connection, _ body: (inout ConnectionLimit, Int) -> Void
    ) {
        guard transport.hasSocket(connection) else {
            return withConnectionLimit(.http2Streams) { body(&$0, 1) }
        }
        let bytes = transport.charges[connection].socketAndSessionBytes
        withConnectionLimit(.connections) { body(&$0, 1) }
        withConnectionLimit(.sessions) { body(&$0, bytes) }
    }

    /// The limit of sessions follows the memory that is free.
    package mutating func withConnectionLimit<Value>(
        _ name: PoolName, _ body: (inout ConnectionLimit) -> Value
    )
        -> Value
    {
        switch name {
        case .http2Streams: return nodeState.http2Streams.withLock(body)
        case .sessions:
            var others = clientMemory.heldBytes
            for shard in nodeState.metrics {
                others += Int(shard.counter(\.keyspaceBytes) + shard.counter(\.indexBytes))
            }
            let bytesMax = nodeState.sessionMemory.bytesMax(beside: others)
            return nodeState.sessions.withLock { limit in
                limit.resize(to: bytesMax)
                return body(&limit)
            }
        default: return nodeState.sockets.withLock(body)
        }
    }
}
