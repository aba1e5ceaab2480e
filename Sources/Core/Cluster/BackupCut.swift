/// Collects the write leases for a backup, so that it holds whole transactions.
///
/// Changes travel key by key. But a transaction runs only on the write leader, and a lease arrives
/// only after all changes of its former holder. So while a node has all leases, it has no part of
/// another node's transaction without the rest. That moment is the cut.
public struct BackupCut: Sendable {
    public struct Leases: Equatable, Sendable {
        /// The lease of the tables that are not spread.
        public var hasCommon: Bool
        public var groups: GroupSet

        public init(hasCommon: Bool = false, groups: GroupSet = []) {
            self.hasCommon = hasCommon
            self.groups = groups
        }

        public var isEmpty: Bool { !hasCommon && groups.isEmpty }
    }

    /// Long enough for a lease to skip a member that does not answer.
    public static let timeoutMs = WriteLease.timeoutMs + 10_000

    public let snapshot: UInt64
    public let endMs: Int64
    private let groups: GroupSet
    /// The leases that have arrived in this attempt, and those of them that wait to leave.
    private var collected = Leases()
    private var kept = Leases()
    /// Kept leases hold other nodes' writes up, so an attempt is short. Its limit doubles each time,
    /// so that a slow node succeeds too.
    private var attemptMs = WriteLease.slowMs / 2
    public private(set) var attemptEndMs: Int64

    /// With all groups, the backup also has the tables that are not spread.
    public init(snapshot: UInt64, groups: GroupSet, at now: Int64) {
        self.snapshot = snapshot
        self.groups = groups
        endMs = now + Self.timeoutMs
        attemptEndMs = now + attemptMs
    }

    /// Returns the leases that are still missing. `writable`: the groups whose lease can come here.
    public mutating func findMissingLeases(held here: Leases, writable: GroupSet) -> Leases {
        let needsCommon = groups == .all
        collected.hasCommon = needsCommon && (here.hasCommon || kept.hasCommon)
        collected.groups = here.groups.intersection(groups).union(kept.groups)
        return Leases(
            hasCommon: needsCommon && !collected.hasCommon,
            groups: groups.intersection(writable).subtracting(collected.groups))
    }

    /// The common lease wants to leave. True: it has to wait.
    public mutating func deferCommonLeaseRelease() -> Bool {
        kept.hasCommon = collected.hasCommon
        return kept.hasCommon
    }

    /// These leases want to leave. Returns those that have to wait.
    public mutating func deferLeaseRelease(of leaving: GroupSet) -> GroupSet {
        let waiting = leaving.intersection(collected.groups)
        kept.groups.formUnion(waiting)
        return waiting
    }

    /// Returns the leases that must leave now.
    public mutating func endAttempt(at now: Int64) -> Leases {
        let leaving = kept
        collected = Leases()
        kept = Leases()
        attemptMs *= 2
        attemptEndMs = now + attemptMs
        return leaving
    }
}
