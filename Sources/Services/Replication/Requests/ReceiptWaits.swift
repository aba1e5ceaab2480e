public import Cluster

/// A client that waits until other members have applied this node's changes.
public struct ReceiptWait: Sendable {
    let shard: Int
    public let number: UInt64
    /// How many members must acknowledge; nil: all live members.
    let count: Int?
    /// Only the replicas of these groups count, and the group with the fewest decides.
    let groups: GroupSet
    let timeoutMs: Int64

    public init(shard: Int, number: UInt64, count: Int?, groups: GroupSet, timeoutMs: Int64) {
        self.shard = shard
        self.number = number
        self.count = count
        self.groups = groups
        self.timeoutMs = timeoutMs
    }
}

/// Collects the other members' acknowledgements for the clients that wait for them.
final class ReceiptWaits: ClusterPart {
    private static let checkEveryMs: Int64 = 100

    let core: MemberCore
    private let leases: Leases
    /// How far each member has applied this node's chain.
    private var receipts: [Origin: Mark] = [:]
    /// A mark is nil until the chain has all writes that its client waits for.
    private var waits: [(wait: ReceiptWait, mark: Mark?, endMs: Int64)] = []
    private var checkDueMs: Int64 = 0

    init(_ core: MemberCore, leases: Leases) {
        self.core = core
        self.leases = leases
    }

    var isEmpty: Bool { waits.isEmpty }

    func begin(_ wait: ReceiptWait) {
        let endMs = nowMs + wait.timeoutMs
        shards.after(.sent) { [self] in
            waits.append((wait, nil, endMs))
            checkDueMs = 0
        }
    }

    func record(_ mark: Mark, of sender: Origin) {
        receipts[sender] = max(mark, receipts[sender] ?? mark)
    }

    func forget(_ origin: Origin) { receipts[origin] = nil }

    /// The chain has lost the writes that the clients wait for, and gets them again.
    func didDropUnstoredChanges() { for index in waits.indices { waits[index].mark = nil } }

    /// Once a turn, while a client waits.
    func poll(hasUnchainedWrites: Bool) {
        let others = others
        let living = leases.responsive
        // For each member and lease, the lowest mark that a client waits for.
        var wanted: [Origin: [Int?: Mark]] = [:]
        for index in waits.indices where !hasUnchainedWrites {
            waits[index].mark = waits[index].mark ?? local.replica?.end
        }
        waits = waits.filter { wait, mark, endMs in
            let mark = mark ?? Mark(.max, .max)
            var fewest: Receipts?
            var isEnough = true
            for group in wait.groups.isEmpty ? [nil] : wait.groups.map(Optional.some) {
                let (all, missing) =
                    group.map { leases.groups.replicaConfirmations(of: $0, upTo: mark) }
                    ?? (others, others.filter { receipts[$0] ?? Mark(0, 0) < mark })
                let count = all.count - missing.count
                if count < fewest?.count ?? .max {
                    fewest = Receipts(count: count, others: all.count)
                }
                let hasCount = wait.count.map { count >= min($0, all.count) }
                if hasCount ?? living.isDisjoint(with: missing) { continue }
                isEnough = false
                for origin in missing {
                    wanted[origin, default: [:]][group] = min(mark, wanted[origin]?[group] ?? mark)
                }
            }
            guard isEnough || nowMs >= endMs, let fewest else { return true }
            exchange.send(.receipts(number: wait.number, fewest), to: wait.shard)
            return false
        }
        guard nowMs >= checkDueMs else { return }
        checkDueMs = nowMs + Self.checkEveryMs
        for (origin, marks) in wanted {
            if let mark = marks[nil] { chain.send(.check(mark), to: origin) }
            let checks = marks.compactMap { group, mark in
                group.map { GroupMessage($0, .check(mark)) }
            }
            if !checks.isEmpty {
                chain.send(.groups(map: leases.groups.mapNumber, checks), to: origin)
            }
        }
    }
}
