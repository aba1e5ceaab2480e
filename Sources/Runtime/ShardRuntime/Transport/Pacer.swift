package import Pools

/// Decides whose bytes a shard sends next, with `--bandwidth`.
///
/// A connection needs *credit* for each send. It gets that at once for a short send, from a topic
/// for that topic's events, or else in its own turn. Connections and topics wait in lanes. The lanes get
/// equal numbers of bytes, and within a lane the tenants take turns.
package final class Pacer {
    package enum Sender {
        case connection(UInt32)
        case topic(any PacedTopic)
    }

    /// The first wins a tie.
    package enum Kind: Int, CaseIterable {
        /// Short sends, and quiet topics.
        case short
        /// A topic that was idle before this round.
        case firstRound
        case busyTopic
        case long
    }

    /// Each kind has a lane for backends, and one for all others.
    private struct Lane {
        static let count = 2 * Kind.allCases.count

        let index: Int

        init(index: Int) { self.index = index }

        init(_ kind: Kind, _ tenant: Tenant) {
            index = 2 * kind.rawValue + (tenant == .backend ? 0 : 1)
        }

        var isShort: Bool { index / 2 == Kind.short.rawValue }
    }

    private struct Waiter {
        let sender: Sender
        /// Of a connection's account.
        var generation: UInt32 = 0
        let sinceNs: UInt64
        /// It is a backend's, or waits behind nothing of its own tenant.
        let isWithinShare: Bool
    }

    private struct Account {
        var credit: Int32 = 0
        /// The turn since which it has had credit.
        var creditTurn: UInt32 = 0
        /// The length of the send that waits, or 0.
        var wanted: Int32 = 0
        /// Counts the connections that have had this slot.
        var generation: UInt32 = 0
        var isInShortLane = false
        var isInLongLane = false
    }

    /// A longer wait counts as a refusal of the pool.
    private static let delayNs: UInt64 = 1_000_000_000
    private static let overdraftQuanta = 8

    package let bandwidth: Bandwidth
    private let shardCount: Int
    /// A client that does not read can save up no more than this.
    private let creditMax: Int
    private var accounts: [Account] = []
    private var lanes = (0..<Lane.count).map { _ in FairQueue<Waiter>(.bandwidth, capacity: 0) }
    /// What each lane has sent. One that was empty goes on from `lastServed`.
    private var served = (0..<Lane.count).map { _ in 0 }
    private var lastServed = 0
    private var lastLane = Lane(index: 0)

    /// What is left of this shard's quantum, and when it may have the next one.
    private var budget = 0
    private var refillNs: UInt64 = 0
    private var hasSpentInTurn = false
    private var turn: UInt32 = 0
    private var unchargedBytes = 0

    init(_ bandwidth: Bandwidth, shardCount: Int) {
        self.bandwidth = bandwidth
        self.shardCount = shardCount
        creditMax = max(64 * 1024, 4 * bandwidth.quantumBytes)
    }

    // MARK: Connections

    /// Call when a connection opens, and when it closes.
    func resetAccount(of connection: UInt32) {
        while accounts.count <= connection { accounts.append(Account()) }
        accounts[Int(connection)] = Account(generation: accounts[Int(connection)].generation &+ 1)
    }

    /// How many of `count` bytes a connection may send now. nil: it waits for its turn.
    func admittedBytes(
        requested count: Int, of connection: UInt32, for tenant: Tenant, atNs nowNs: UInt64
    ) -> Int? {
        var account = accounts[Int(connection)]
        defer { accounts[Int(connection)] = account }
        account.wanted = 0
        // Many clients that have paused may read again at the same moment.
        if account.credit > 0, account.creditTurn != turn, isOverdrawn(atNs: nowNs) {
            account.credit = 0
        }
        if account.credit > 0 {
            let allowed = min(count, max(Int(account.credit), Bandwidth.shortBytesMax))
            account.credit = max(0, account.credit - Int32(allowed))
            return allowed
        }
        let isShort = count <= Bandwidth.shortBytesMax
        if isShort, bandwidth.admitsShortSend(atNs: nowNs) {
            bandwidth.chargeShortSend(Bandwidth.wireBytes(forPayload: count), atNs: nowNs)
            return count
        }
        account.wanted = Int32(count)
        if isShort ? account.isInShortLane : account.isInLongLane { return nil }
        if isShort { account.isInShortLane = true } else { account.isInLongLane = true }
        enqueue(.connection(connection), as: isShort ? .short : .long, for: tenant, atNs: nowNs)
        return nil
    }

    /// Whether more is on its way than the shards' turns and the short sends can explain.
    private func isOverdrawn(atNs nowNs: UInt64) -> Bool {
        let quanta = shardCount + Self.overdraftQuanta
        return bandwidth.backlogBytes(atNs: nowNs) + unchargedBytes > quanta
            * bandwidth.quantumBytes
    }

    package func credit(of connection: UInt32) -> Int { Int(accounts[Int(connection)].credit) }

    /// Adds `bytes` to a connection's credit, up to its limit. Returns the bytes that it added.
    @discardableResult
    package func grantCredit(_ bytes: Int, to connection: UInt32) -> Int {
        let added = max(0, min(bytes, creditMax - credit(of: connection)))
        if credit(of: connection) == 0 { accounts[Int(connection)].creditTurn = turn }
        accounts[Int(connection)].credit += Int32(added)
        return added
    }

    // MARK: Waiting

    package func enqueue(_ sender: Sender, as kind: Kind, for tenant: Tenant, atNs nowNs: UInt64) {
        let lane = Lane(kind, tenant)
        var waiter = Waiter(
            sender: sender, sinceNs: nowNs,
            isWithinShare: tenant == .backend || !lanes[lane.index].contains(tenant))
        if case .connection(let connection) = sender {
            waiter.generation = accounts[Int(connection)].generation
        }
        served[lane.index] = max(served[lane.index], lastServed)
        lanes[lane.index].enqueue(alreadyCounted: waiter, for: tenant)
    }

    /// When `nextSender` has more to give; nil if nobody waits.
    var dueNs: UInt64? {
        if lanes.allSatisfy(\.isEmpty) { return nil }
        return budget > 0 ? 0 : refillNs
    }

    /// Who may send now, and at most how much. The caller then calls `spendBudget`.
    func nextSender(atNs nowNs: UInt64) -> (sender: Sender, bytes: Int)? {
        while let lane = nextLane, hasBudget(atNs: nowNs) {
            guard
                let waiter = lanes[lane.index].popNext(where: { removeFromLane(lane, waiter: $0) })
            else {
                continue
            }
            if nowNs > waiter.sinceNs + Self.delayNs {
                PoolName.bandwidth.counters.countRefusal(isUnfair: waiter.isWithinShare)
            }
            lastLane = lane
            lastServed = served[lane.index]
            // A connection waits again only in the next turn. Parts of a quantum would favour many connections.
            var bytes = max(Bandwidth.shortBytesMax, lane.isShort ? 0 : budget)
            if case .connection(let connection) = waiter.sender {
                bytes = min(bytes, Int(accounts[Int(connection)].wanted))
            }
            return (waiter.sender, bytes)
        }
        return nil
    }

    func spendBudget(_ wireBytes: Int) {
        budget -= wireBytes
        served[lastLane.index] += wireBytes
        hasSpentInTurn = true
    }

    private var nextLane: Lane? {
        served.indices.lazy.filter { !self.lanes[$0].isEmpty }.min { served[$0] < served[$1] }
            .map(Lane.init(index:))
    }

    /// False: the waiter is a connection that has closed, or has sent in another way.
    private func removeFromLane(_ lane: Lane, waiter: Waiter) -> Bool {
        guard case .connection(let number) = waiter.sender, case let connection = Int(number) else {
            return true
        }
        guard accounts[connection].generation == waiter.generation else { return false }
        if lane.isShort {
            accounts[connection].isInShortLane = false
        } else {
            accounts[connection].isInLongLane = false
        }
        return accounts[connection].wanted > 0
    }

    private func hasBudget(atNs nowNs: UInt64) -> Bool {
        if budget <= 0, !hasSpentInTurn, nowNs >= refillNs {
            budget = bandwidth.quantumBytes + bandwidth.unusedBytes(atNs: nowNs) / shardCount
        }
        return budget > 0
    }

    // MARK: Counting

    /// Bytes that go to a socket.
    func countSend(_ count: Int) { unchargedBytes += Bandwidth.wireBytes(forPayload: count) }

    func endTurn(atNs nowNs: UInt64) {
        turn &+= 1
        guard unchargedBytes > 0 || hasSpentInTurn else { return }
        let dueNs = bandwidth.chargeSend(unchargedBytes, atNs: nowNs)
        if hasSpentInTurn { refillNs = dueNs }
        unchargedBytes = 0
        hasSpentInTurn = false
    }
}
