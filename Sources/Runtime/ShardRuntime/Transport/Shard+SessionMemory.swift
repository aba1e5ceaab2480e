import HTTP2
import Monitoring
import Pools
import Safety
import TLS

/// Charges each socket in the pool `sessions` for what its TLS and HTTP/2 hold now.
///
/// The libraries allocate first, and the charge follows when their call has returned. So a socket is
/// ahead of its charge by one read or one send at most.
extension Shard {
    /// Call when a session has taken input. It closes a connection for which the pool has no room.
    ///
    /// A subscriber or a backend stays, because it has its place already. If the pool overflows with
    /// such growth, its largest holder loses.
    package mutating func chargeSessionAfterInput(_ connection: Connection) {
        let charge = transport.charges[connection]
        let mayRefuse = !charge.isSubscriber && charge.tenant != .backend
        guard !updateSessionCharge(of: connection, mayRefuse: mayRefuse) else { return }
        metrics.counters.connectionsRefused &+= 1
        reportDisconnection(of: connection, in: .sessions)
        abortConnection(connection)
    }

    /// Call when a send has begun or ended.
    @inline(__always)
    package mutating func chargeSessionAfterOutput(_ connection: Connection) {
        guard transport.hasSession(connection) else { return }
        _ = updateSessionCharge(of: connection, mayRefuse: false)
    }

    /// False: the pool has refused the growth.
    @inline(never)
    private mutating func updateSessionCharge(of connection: Connection, mayRefuse: Bool) -> Bool {
        let charge = transport.charges[connection]
        let growth = charge.growth(toCover: transport.sessionBytes(of: connection))
        guard growth != 0, connection.state == .open else { return true }
        if charge.isCounted, growth > 0, mayRefuse {
            guard acquireFromPool(growth, of: .sessions, for: charge.tenant) else { return false }
        } else if charge.isCounted {
            withConnectionLimit(.sessions) { $0.adjust(charge, by: growth) }
        }
        transport.charges.sessionsDidGrow(of: connection, by: growth)
        metrics.counters.sessionBytes &+= UInt64(truncatingIfNeeded: growth)
        return true
    }
}

extension Transport {
    /// Whether the connection's own socket has TLS or HTTP/2.
    @inline(__always)
    fileprivate func hasSession(_ connection: Connection) -> Bool {
        if connection.layer != nil { return hasSocket(connection) }
        if case .http2 = connection.session { return true }
        return false
    }

    /// What those sessions hold, apart from what each HTTP/2 stream has paid for itself.
    fileprivate func sessionBytes(of connection: Connection) -> Int {
        var bytes = 0
        if let layer = connection.layer, case .secure(let session) = layers[layer].kind {
            bytes += session.heldBytes
        }
        if case .http2(let session) = connection.session {
            let paidBytes = unsafe session.streamCount * ConnectionLimit.streamBytesInSession
            bytes += unsafe max(0, session.heldBytes - paidBytes)
        }
        return bytes
    }
}
