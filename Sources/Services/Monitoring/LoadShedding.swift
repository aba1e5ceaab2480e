public import Pools

/// The last defence against running out of memory. It acts on what the kernel has left.
///
/// While the node's accounts explain its memory, the addresses that hold most of it lose. When they
/// don't, or memory is all but gone, it trusts no account, and those with the most connections lose.
/// An address then also answers for the connections that it has just opened, because a leak outlives
/// its connection.
public struct LoadShedding: Sendable {
    /// The open connections of an address, and the memory that they are charged.
    public struct Usage: Sendable {
        public var connections: Int
        public var bytes: Int

        public init(connections: Int = 0, bytes: Int = 0) {
            self.connections = connections
            self.bytes = bytes
        }
    }

    /// Each level does what the lower ones do.
    public enum Level: Comparable, Sendable {
        case none
        /// Under a sixteenth is free. Addresses above their share get no new connections.
        case refusing
        /// Under half of that is free. An eighth of their connections is closed at a time.
        case closing
        /// Under a quarter of that is free. All of those are closed.
        case critical
    }

    /// A large machine needs no more time to react than a small one.
    private static let reserveBytesMax = 256 << 20
    /// About how fast the kernel can give pages to one thread.
    private static let growthBytesPerMs = 2 << 20
    private static let periodsMs: ClosedRange<UInt64> = 1...500
    /// How long addresses are still refused once there is memory again.
    private static let holdMs: UInt64 = 1000
    /// So many connections are within every share: an office behind one router has that many.
    private static let shareMin = 64
    /// The counts of new connections halve in this time.
    private static let halfLifeMs: UInt64 = 1000
    /// More addresses than this are a flood, which the node can't tell from a crowd.
    private static let recentAddressesMax = 4096

    private let reserveBytes: Int
    private let shardCount: Int
    public private(set) var level = Level.none
    /// How much more had to be free at the last sample.
    public private(set) var missingBytes = 0
    private var heldUntilMs: UInt64 = 0
    /// What each shard has last counted, and the sums.
    private var openByShard: [Int: [Tenant: Usage]] = [:]
    private var open: [Tenant: Usage] = [:]
    /// New connections, also refused ones.
    private var recent: [Tenant: Int] = [:]
    private var halvedMs: UInt64 = 0
    /// The largest load when the counts last changed.
    private var largestLoad = 0
    private var largestBytes = 0
    private var trustsAccounts = true

    /// `limitBytes` is the memory of the machine or the cgroup.
    public init(limitBytes: Int, shardCount: Int) {
        reserveBytes = min(limitBytes / 16, Self.reserveBytesMax)
        self.shardCount = shardCount
    }

    public func isLow(freeBytes: Int) -> Bool { freeBytes < reserveBytes }

    /// Returns when the next sample is due: before the shards can have taken what is free.
    public mutating func sample(freeBytes: Int, suspectsLeak: Bool, nowMs: UInt64) -> UInt64 {
        if isLow(freeBytes: freeBytes) { heldUntilMs = nowMs + Self.holdMs }
        missingBytes = max(0, reserveBytes - freeBytes)
        level =
            switch freeBytes {
            case ..<(reserveBytes / 4): .critical
            case ..<(reserveBytes / 2): .closing
            default: nowMs < heldUntilMs ? .refusing : .none
            }
        trustsAccounts = !suspectsLeak && level < .critical
        forgetOldCounts(nowMs: nowMs)
        let spareBytes = max(0, freeBytes - reserveBytes * 3 / 4)
        let periodMs = UInt64(spareBytes / (Self.growthBytesPerMs * shardCount))
        return nowMs + min(max(periodMs, Self.periodsMs.lowerBound), Self.periodsMs.upperBound)
    }

    /// Replaces what a shard last reported for its connections.
    public mutating func reportConnections(_ usages: [Tenant: Usage], ofShard shard: Int) {
        guard level != .none else { return }
        for (address, former) in openByShard.updateValue(usages, forKey: shard) ?? [:] {
            var rest = open[address] ?? Usage()
            rest.connections -= former.connections
            rest.bytes -= former.bytes
            open[address] = rest.connections > 0 ? rest : nil
        }
        open.merge(usages) {
            Usage(connections: $0.connections + $1.connections, bytes: $0.bytes + $1.bytes)
        }
        findLargestLoad()
    }

    /// Counts a new connection. False: it is refused.
    public mutating func admitConnection(from address: Tenant) -> Bool {
        guard level != .none else { return true }
        if recent.count < Self.recentAddressesMax || recent[address] != nil {
            recent[address, default: 0] += 1
        }
        largestLoad = max(largestLoad, load(of: address))
        return !isAboveShare(address)
    }

    public func isAboveShare(_ address: Tenant) -> Bool {
        guard trustsAccounts else {
            // Connections are a rough measure, so the cause may have far fewer than the largest.
            return load(of: address) > max(Self.shareMin, largestLoad / 4)
        }
        // An address that holds under half of the reserve could not end the shortage.
        return open[address]?.bytes ?? 0 > max(reserveBytes, largestBytes) / 2
    }

    /// How many of its open connections an address above its share loses now.
    public static func countToClose(of count: Int, at level: Level) -> Int {
        switch level {
        case .none, .refusing: 0
        case .closing: min(count, max(16, count / 8))
        case .critical: count
        }
    }

    private func load(of address: Tenant) -> Int {
        max(open[address]?.connections ?? 0, recent[address] ?? 0)
    }

    private mutating func forgetOldCounts(nowMs: UInt64) {
        if level == .none {
            (openByShard, open, recent) = ([:], [:], [:])
            (largestLoad, largestBytes) = (0, 0)
            halvedMs = nowMs
        } else if nowMs >= halvedMs + Self.halfLifeMs {
            let halvings = (nowMs - halvedMs) / Self.halfLifeMs
            recent = recent.mapValues { $0 >> halvings }.filter { $0.value > 0 }
            halvedMs = nowMs
            findLargestLoad()
        }
    }

    private mutating func findLargestLoad() {
        largestLoad = max(open.values.lazy.map(\.connections).max() ?? 0, recent.values.max() ?? 0)
        largestBytes = open.values.lazy.map(\.bytes).max() ?? 0
    }
}
