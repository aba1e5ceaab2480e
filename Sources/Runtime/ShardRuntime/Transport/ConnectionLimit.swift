package import Pools

/// The bound on a node's sockets, on its HTTP/2 streams, or on the memory of its TLS and HTTP/2 sessions.
///
/// One proxy or load generator may take nearly all of it, and gives way when others come.
/// Subscribers leave a reserve for requests. So they never keep a writer out, even one of their own
/// address.
package struct ConnectionLimit {
    /// The client memory of an HTTP/2 stream. An idle one takes about 0.8 KB.
    static let streamBytes = 1024
    /// The most HTTP/2 streams of a node. Each shard sets address space aside for all of them.
    static let streamsMax = 1 << 21
    private static let reserveDivisor = 20

    private(set) var all: Pool
    package private(set) var subscribers: Pool
    private let reserve: Int

    init(_ name: PoolName, capacity: Int, reserve: Int? = nil) {
        let reserve = reserve ?? capacity / Self.reserveDivisor
        self.reserve = reserve
        all = Pool(name, capacity: capacity, marginMax: reserve * 4 / 5)
        subscribers = Pool(name, capacity: capacity - reserve, marginMax: reserve * 2 / 5)
    }

    /// How much must be closed because the limit has shrunk. Subscribers get half of the reserve.
    var overdraft: Int {
        max(0, all.count - all.capacity, subscribers.count - subscribers.capacity - reserve / 2)
    }

    mutating func resize(to capacity: Int) {
        all.capacity = capacity
        subscribers.capacity = capacity - reserve
    }

    mutating func acquire(_ amount: Int, for tenant: Tenant, asSubscriber: Bool) -> Bool {
        asSubscriber
            ? subscribers.tryAcquire(amount, for: tenant) : all.tryAcquire(amount, for: tenant)
    }

    mutating func releaseSubscriber(_ amount: Int, for tenant: Tenant) {
        subscribers.release(amount, from: tenant)
    }

    mutating func release(_ amount: Int, of charge: ConnectionCharge) {
        all.release(amount, from: charge.tenant)
        if charge.isSubscriber { releaseSubscriber(amount, for: charge.tenant) }
    }

    mutating func transfer(_ amount: Int, of charge: ConnectionCharge, to tenant: Tenant) {
        release(amount, of: charge)
        all.forceAcquire(amount, for: tenant)
        if charge.isSubscriber { subscribers.forceAcquire(amount, for: tenant) }
    }
}

/// Who pays for a connection, and for what.
struct ConnectionCharge {
    /// The peer's address, until the client has identified itself.
    var tenant = Tenant.backend
    /// The memory of its TLS and HTTP/2 sessions.
    var sessionBytes: Int32 = 0
    /// False: it was refused, or its charges were released.
    var isCounted = false
    var isSubscriber = false
    /// The peer is a trusted proxy, so each request names its own client.
    var isProxied = false
}
