import Accounts
import Buffers
import Machine
import Monitoring
public import Pools

/// Charges each connection to its tenant, in the node's `ConnectionLimit`s.
extension Shard {
    /// Who is charged for what the connection holds.
    @inline(__always)
    public mutating func payer(of connection: Connection) -> Tenant {
        transport.bills[Int(connection.number)].payer
    }

    package mutating func isProxied(_ connection: Connection) -> Bool {
        transport.bills[Int(connection.number)].isProxied
    }

    /// Counts a new connection: a socket, a stream of a `carrier`, or a guest, whose `fd` is -1. False: it is
    /// over the limit.
    mutating func countConnection(_ connection: Connection, on fd: Int32, carrier: Connection?)
        -> Bool
    {
        var bill = Bill()
        if let carrier {
            bill = Bill(payer: payer(of: carrier), isProxied: isProxied(carrier))
        } else if fd >= 0 {
            let peer = PeerAddress.read(ofSocket: fd)
            bill.isProxied = isTrustedProxy(peer)
            bill.payer = .address(peer.network)
        }
        while transport.bills.count <= connection.number { transport.bills.append(Bill()) }
        transport.bills[Int(connection.number)] = bill
        if carrier?.flags.contains(.refused) == true { return false }
        let isStream = carrier != nil || fd < 0
        if isStream, !admitsInput(ConnectionLimit.streamBytes, for: bill.payer) { return false }
        guard take(1, of: isStream ? .http2Streams : .connections, for: bill.payer) else {
            return false
        }
        transport.bills[Int(connection.number)].isCounted = true
        if isStream { clientMemory.holdBuffer(ConnectionLimit.streamBytes) }
        return true
    }

    /// Undoes all that was counted for a connection. It must still have its layer.
    mutating func uncountConnection(_ connection: Connection) {
        let bill = transport.bills[Int(connection.number)]
        guard bill.isCounted else { return }
        transport.bills[Int(connection.number)].isCounted = false
        forEachLimit(of: connection) { limit, amount in limit.close(amount, of: bill) }
        if !transport.hasSocket(connection) {
            clientMemory.releaseBuffer(ConnectionLimit.streamBytes)
        }
    }

    /// Call before a socket gets a session of TLS or HTTP/2. False: the caller closes it.
    package mutating func mayBeginSession(_ connection: Connection, bytes: Int) -> Bool {
        guard transport.hasSocket(connection), transport.bills[Int(connection.number)].isCounted
        else {
            return true
        }
        let payer = payer(of: connection)
        guard take(bytes, of: .sessions, for: payer) else {
            metrics.counters.connectionsRefused &+= 1
            return false
        }
        transport.bills[Int(connection.number)].sessionBytes += Int32(bytes)
        return true
    }

    /// The client of a connection has said who it is.
    public mutating func setPayer(_ payer: Tenant, of connection: Connection) {
        let bill = transport.bills[Int(connection.number)]
        guard payer != bill.payer, bill.isCounted else { return }
        if payer == .backend, transport.hasSocket(connection), transport.isSecure(connection) {
            let network = PeerAddress.read(ofSocket: transport.fd(of: connection)).network
            nodeState.backendAddresses.insert(.address(network))
        }
        forEachLimit(of: connection) { limit, amount in limit.move(amount, of: bill, to: payer) }
        transport.bills[Int(connection.number)].payer = payer
        // A browser's socket is its user's, so that users behind one address don't share.
        if let carrier = transport.carrier(of: connection), self.payer(of: carrier).isAddress {
            setPayer(payer, of: carrier)
        }
    }

    /// Whether a connection may stay open to listen. If not, the caller refuses and ends it.
    public mutating func mayListen(_ connection: Connection, as payer: Tenant) -> Bool {
        if transport.bills[Int(connection.number)].isListener { return true }
        guard transport.bills[Int(connection.number)].isCounted else { return false }
        setPayer(payer, of: connection)
        if let carrier = transport.carrier(of: connection),
            !mayListen(carrier, as: self.payer(of: carrier))
        {
            // A browser would keep the socket for its next attempt.
            requestServer.http2.drain(carrier, on: &self)
            return false
        }
        let place: PoolName = transport.hasSocket(connection) ? .connections : .http2Streams
        let bytes = Int(transport.bills[Int(connection.number)].sessionBytes)
        var isAdmitted = take(1, of: place, for: payer, toListen: true)
        if isAdmitted, bytes > 0, !take(bytes, of: .sessions, for: payer, toListen: true) {
            withLimit(place) { $0.stopListening(1, for: payer) }
            isAdmitted = false
        }
        if !isAdmitted { metrics.counters.connectionsRefused &+= 1 }
        transport.bills[Int(connection.number)].isListener = isAdmitted
        return isAdmitted
    }

    /// A burst of clients may come faster than the shards settle claims. Then this shard makes room at once.
    private mutating func take(
        _ amount: Int, of name: PoolName, for payer: Tenant, toListen: Bool = false
    ) -> Bool {
        let excess = withLimit(name) {
            (toListen ? $0.listeners : $0.all).excessToReclaim(blocking: amount, for: payer)
        }
        if let excess, excess.tenant != payer {
            freePlaces(excess, in: name, ofListeners: toListen, isAlone: true)
        }
        return withLimit(name) { $0.take(amount, for: payer, toListen: toListen) }
    }

    private mutating func forEachLimit(
        of connection: Connection, _ body: (inout ConnectionLimit, Int) -> Void
    ) {
        withLimit(transport.hasSocket(connection) ? .connections : .http2Streams) { body(&$0, 1) }
        let bytes = Int(transport.bills[Int(connection.number)].sessionBytes)
        if bytes > 0 { withLimit(.sessions) { body(&$0, bytes) } }
    }

    /// The limit of sessions follows the memory that is free.
    package mutating func withLimit<Value>(
        _ name: PoolName, _ body: (inout ConnectionLimit) -> Value
    )
        -> Value
    {
        switch name {
        case .http2Streams: return nodeState.http2Streams.withLock(body)
        case .sessions:
            var others = clientMemory.heldBytes
            for shard in nodeState.metrics {
                others += Int(shard.counters.keyspaceBytes + shard.counters.indexBytes)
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
