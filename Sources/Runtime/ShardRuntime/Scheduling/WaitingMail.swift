package import Pools

/// Keeps count of the messages of other shards that wait in the scheduler.
///
/// A mailbox slows its writer when it is full. Messages that have left it do not, so the writer is
/// asked to block their tenant instead.
package struct WaitingMail {
    /// Messages that keep their order.
    package struct Line: Hashable {
        let tenant: Tenant
        let kind: Scheduler.Kind

        package init(of tenant: Tenant, isLocking: Bool = false) {
            self.tenant = tenant
            kind = isLocking && Self.letsLocksOvertake(tenant) ? .lockingMail : .mail
        }

        /// Backends are trusted. Their transactions are spared `afterEarlierMail`.
        package static func letsLocksOvertake(_ tenant: Tenant) -> Bool { tenant != .backend }
    }

    package struct Message {
        let owned: OwnedMessage
        let shard: Int
        let line: Line
    }

    private struct Backlog {
        /// The messages' numbers, oldest first.
        var numbers: ArraySlice<UInt64> = []
        var bytes = 0
        var blockingShards: [Int] = []
    }

    /// With more than this, a tenant is blocked on the shards that send its mail, until half is
    /// left.
    private static let bytesMax = 1 << 20

    private var backlogs: [Line: Backlog] = [:]
    /// The number that the next message gets.
    private(set) var nextNumber: UInt64 = 0

    func contains(_ line: Line) -> Bool { !backlogs.isEmpty && backlogs[line] != nil }

    /// Whether all messages below this number have left.
    func hasRunAllMessages(below number: UInt64) -> Bool {
        backlogs.values.allSatisfy { $0.numbers.first ?? number >= number }
    }

    /// True: the message's shard has to block the tenant.
    mutating func add(_ message: Message) -> Bool {
        var backlog = backlogs.removeValue(forKey: message.line) ?? Backlog()
        defer { backlogs[message.line] = backlog }
        backlog.numbers.append(nextNumber)
        nextNumber += 1
        backlog.bytes += message.owned.count
        guard backlog.bytes > Self.bytesMax, !backlog.blockingShards.contains(message.shard) else {
            return false
        }
        backlog.blockingShards.append(message.shard)
        return true
    }

    /// Takes the oldest message of a line out. Returns the shards that may unblock the tenant.
    mutating func remove(_ message: Message) -> [Int] {
        guard var backlog = backlogs.removeValue(forKey: message.line) else { return [] }
        backlog.numbers.removeFirst()
        backlog.bytes -= message.owned.count
        let shards =
            backlog.bytes <= Self.bytesMax / 2 ? exchange(&backlog.blockingShards, with: []) : []
        if !backlog.numbers.isEmpty { backlogs[message.line] = backlog }
        return shards
    }
}
