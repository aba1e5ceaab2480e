import Pools
import Safety

/// Who pays for a connection, and for what.
struct ConnectionCharge {
    /// The peer's address, until the client has identified itself.
    fileprivate(set) var tenant = Tenant.backend
    /// See `IPAddress.network`. Asking the kernel again would take a system call.
    fileprivate(set) var peerNetwork: UInt64 = 0
    /// The memory of its TLS and HTTP/2 sessions.
    fileprivate(set) var sessionBytes: Int32 = 0
    /// The number of the user whose request may still be waiting. A connection can carry the
    /// requests of many users, and keep its tenant.
    fileprivate(set) var requestUser: UInt32 = 0
    /// The input that the kernel held at the last check.
    fileprivate(set) var unreadBytes: Int32 = 0
    /// False: it was refused, or its charges were released.
    fileprivate(set) var isCounted = false
    fileprivate(set) var isSubscriber = false
    /// The peer is a trusted proxy, so each request names its own client.
    fileprivate(set) var isProxied = false
    fileprivate(set) var isReceiveBufferLimited = false

    /// A session is charged this much more than it holds. So a usual request or event leaves the
    /// charge alone, and takes no lock. After a longer one, the charge falls back to where it was.
    private static let headroomBytes = 1024

    /// For a proxied session, whose client is on another node.
    init() {}

    /// For a socket, which its peer's address pays for at first.
    init(peerNetwork: UInt64, isProxied: Bool) {
        tenant = .address(peerNetwork)
        self.peerNetwork = peerNetwork
        self.isProxied = isProxied
    }

    /// For an HTTP/2 stream, which has the tenant and the peer of its connection.
    init(streamOf parent: ConnectionCharge) {
        tenant = parent.tenant
        peerNetwork = parent.peerNetwork
        isProxied = parent.isProxied
    }

    /// What a socket holds of the pool `sessions`.
    var socketAndSessionBytes: Int {
        ConnectionLimit.socketBytes + Int(sessionBytes) + Int(unreadBytes)
    }

    /// The client has not signed in, and is no proxy whose next request may be a user's.
    var isAnonymous: Bool { tenant.isAddress && !isProxied }

    /// The same charge, which another tenant pays.
    func moved(to tenant: Tenant) -> ConnectionCharge {
        var moved = self
        moved.tenant = tenant
        return moved
    }

    /// How `sessionBytes` must change if the sessions hold so much.
    func growth(toCover heldBytes: Int) -> Int {
        let spareBytes = Int(sessionBytes) - heldBytes
        return (0...Self.headroomBytes * 5 / 4).contains(spareBytes)
            ? 0 : Self.headroomBytes - spareBytes
    }
}

/// The charge of each slot that was ever taken. It records what the node's pools have counted for a
/// connection, so that exactly that is given back.
struct ConnectionCharges {
    private var charges: [ConnectionCharge] = []

    subscript(connection: Connection) -> ConnectionCharge {
        @inline(__always) get { charges[Int(connection.number)] }
    }

    /// A new connection has taken the slot. No pool counts it yet.
    mutating func begin(_ charge: ConnectionCharge, for connection: Connection) {
        while charges.count <= connection.number { charges.append(ConnectionCharge()) }
        invariant(!self[connection].isCounted, "a closed connection is still charged")
        charges[Int(connection.number)] = charge
    }

    /// The pools have admitted the connection.
    mutating func didCount(_ connection: Connection) {
        invariant(!self[connection].isCounted, "a connection is charged twice")
        charges[Int(connection.number)].isCounted = true
    }

    /// The pools no longer count the connection. It may still be open.
    mutating func didRelease(_ connection: Connection) {
        invariant(self[connection].isCounted, "a connection's charge is released twice")
        invariant(self[connection].unreadBytes == 0, "a released connection keeps unread input")
        charges[Int(connection.number)].isCounted = false
    }

    /// The pools have moved the connection's charge to another tenant.
    mutating func didTransfer(_ connection: Connection, to tenant: Tenant) {
        invariant(self[connection].isCounted, "a charge moves that no pool counts")
        invariant(self[connection].unreadBytes == 0, "unread input stays with a former tenant")
        charges[Int(connection.number)].tenant = tenant
    }

    mutating func didAdmitSubscriber(_ connection: Connection) {
        charges[Int(connection.number)].isSubscriber = true
    }

    /// `growth` is negative if the sessions have shrunk.
    mutating func sessionsDidGrow(of connection: Connection, by growth: Int) {
        charges[Int(connection.number)].sessionBytes += Int32(growth)
    }

    mutating func didMeasureUnreadInput(of connection: Connection, bytes: Int) {
        charges[Int(connection.number)].unreadBytes = Int32(bytes)
    }

    /// True: this is a change, and the caller must tell the kernel.
    mutating func limitReceiveBuffer(of connection: Connection, _ isLimited: Bool) -> Bool {
        guard self[connection].isReceiveBufferLimited != isLimited else { return false }
        charges[Int(connection.number)].isReceiveBufferLimited = isLimited
        return true
    }

    mutating func didReceiveRequest(on connection: Connection, fromUser user: UInt32) {
        charges[Int(connection.number)].requestUser = user
    }
}
