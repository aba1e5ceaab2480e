package import Pools

/// The bound on a node's sockets, on its HTTP/2 streams, or on the memory of its TLS and HTTP/2 sessions.
///
/// One proxy or load generator may take nearly all of it, and gives way when others come. Listeners
/// leave a reserve for requests. So they never keep a writer out, even one of their own address.
package struct ConnectionLimit {
    /// The client memory of an HTTP/2 stream. An idle one takes about 0.8 KB.
    static let streamBytes = 1024
    /// The most HTTP/2 streams of a node. Each shard sets address space aside for all of them.
    static let streamsMax = 1 << 21
    private static let reservePart = 20

    private(set) var all: Pool
    package private(set) var listeners: Pool
    private let reserve: Int

    init(_ name: PoolName, capacity: Int, reserve: Int? = nil) {
        let reserve = reserve ?? capacity / Self.reservePart
        self.reserve = reserve
        all = Pool(name, capacity: capacity, marginMax: reserve * 4 / 5)
        listeners = Pool(name, capacity: capacity - reserve, marginMax: reserve * 2 / 5)
    }

    /// How much must be closed because the limit has shrunk. Listeners get half of the reserve.
    var overdraft: Int {
        max(0, all.count - all.capacity, listeners.count - listeners.capacity - reserve / 2)
    }

    mutating func resize(to capacity: Int) {
        all.capacity = capacity
        listeners.capacity = capacity - reserve
    }

    mutating func take(_ amount: Int, for payer: Tenant, toListen: Bool) -> Bool {
        toListen ? listeners.tryAcquire(amount, for: payer) : all.tryAcquire(amount, for: payer)
    }

    mutating func stopListening(_ amount: Int, for payer: Tenant) {
        listeners.release(amount, from: payer)
    }

    mutating func close(_ amount: Int, of bill: Bill) {
        all.release(amount, from: bill.payer)
        if bill.isListener { stopListening(amount, for: bill.payer) }
    }

    mutating func move(_ amount: Int, of bill: Bill, to payer: Tenant) {
        close(amount, of: bill)
        all.forceAcquire(amount, for: payer)
        if bill.isListener { listeners.forceAcquire(amount, for: payer) }
    }
}

/// Who pays for a connection, and for what.
struct Bill {
    /// The peer's address, until the client has said who it is.
    var payer = Tenant.backend
    /// The memory of its TLS and HTTP/2 sessions.
    var sessionBytes: Int32 = 0
    /// False: it was refused, or has given its places back.
    var isCounted = false
    var isListener = false
    /// The peer is a trusted proxy, so each request names its own client.
    var isProxied = false
}
