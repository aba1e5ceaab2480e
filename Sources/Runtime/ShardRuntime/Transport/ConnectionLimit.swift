package import Pools

/// The bound on a node's sockets, on its HTTP/2 streams, or on the memory of its sockets and their
/// sessions of TLS and HTTP/2.
///
/// One proxy or load generator may take nearly all of it, and gives way when others come.
/// Subscribers leave a reserve for requests. So they never keep a writer out, even one of their own
/// address.
package struct ConnectionLimit {
    /// The client memory of an HTTP/2 stream. An idle one takes about 0.8 KB.
    static let streamBytes = 1024
    /// The part of that which lies in the memory of the stream's session.
    static let streamBytesInSession = 320
    /// What the kernel keeps for an idle socket.
    static let socketBytes = 4096
    /// The most HTTP/2 streams of a node. Each shard sets address space aside for all of them.
    static let streamsMax = 1 << 21
    private static let reserveDivisor = 20

    private(set) var all: Pool
    package private(set) var subscribers: Pool
    private let reserve: Int
    /// What a tenant above its fair share must leave free for a password hash.
    private var hashBytes = 0

    init(_ name: PoolName, capacity: Int) {
        let reserve = capacity / Self.reserveDivisor
        self.init(name, capacity: capacity, reserve: reserve, marginMax: reserve * 4 / 5)
    }

    /// For a limit that `resize` sets. Subscribers may keep half of its reserve when it shrinks, so
    /// the margin must fit into the other half.
    init(_ name: PoolName, reserve: Int, hashBytes: Int) {
        self.init(name, capacity: 0, reserve: reserve, marginMax: reserve * 2 / 5)
        self.hashBytes = hashBytes
    }

    private init(_ name: PoolName, capacity: Int, reserve: Int, marginMax: Int) {
        self.reserve = reserve
        all = Pool(name, capacity: capacity, marginMax: marginMax)
        subscribers = Pool(name, capacity: capacity - reserve, marginMax: reserve * 2 / 5)
    }

    /// How much must be closed because the limit has shrunk. Subscribers get half of the reserve.
    var overdraft: Int { max(0, balance) }

    /// The same for a tenant above its fair share.
    var overdraftWithHash: Int { max(0, balance + hashBytes) }

    private var balance: Int {
        max(all.count - all.capacity, subscribers.count - subscribers.capacity - reserve / 2)
    }

    mutating func resize(to capacity: Int) {
        // Subscribers are closed only later, and must not keep a writer out until then.
        all.capacity = max(capacity, subscribers.count + reserve / 2)
        subscribers.capacity = capacity - reserve
    }

    mutating func acquire(_ amount: Int, for tenant: Tenant, asSubscriber: Bool) -> Bool {
        guard
            leavesRoomForHash(amount, for: tenant, in: asSubscriber ? subscribers : all)
                || !asSubscriber && fitsReserve(amount)
        else {
            all.name.counters.countRefusal(isUnfair: false)
            return false
        }
        return asSubscriber
            ? Self.acquire(amount, for: tenant, from: &subscribers)
            : Self.acquire(amount, for: tenant, from: &all)
    }

    /// The room lies beside the pool's margin, so that the next small tenants don't take it.
    private func leavesRoomForHash(_ amount: Int, for tenant: Tenant, in pool: Pool) -> Bool {
        hashBytes == 0 || pool.hasCapacity(amount + hashBytes, for: tenant)
            || pool.isWithinShare(amount, for: tenant)
    }

    /// When the limit shrinks, subscribers have the room of the hash until they are closed. They must
    /// not keep a writer out meanwhile.
    private func fitsReserve(_ amount: Int) -> Bool {
        all.count - subscribers.count + amount <= reserve / 2
    }

    /// The limit of sessions can shrink faster than one shard evicts. A tenant within its share then
    /// gets what a large holder is about to lose.
    private static func acquire(_ amount: Int, for tenant: Tenant, from pool: inout Pool) -> Bool {
        guard pool.name == .sessions, !pool.hasCapacity(amount, for: tenant),
            pool.isWithinShare(amount, for: tenant), pool.excess != nil
        else { return pool.tryAcquire(amount, for: tenant) }
        pool.forceAcquire(amount, for: tenant)
        pool.requestReclaim(0, for: tenant)
        return true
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
        adjust(charge.moved(to: tenant), by: amount)
    }

    /// Counts more or less for a connection, even above the capacity.
    mutating func adjust(_ charge: ConnectionCharge, by amount: Int) {
        guard amount > 0 else { return release(-amount, of: charge) }
        all.forceAcquire(amount, for: charge.tenant)
        if charge.isSubscriber { subscribers.forceAcquire(amount, for: charge.tenant) }
    }
}
