/// Collects the write leases for a backup, so that the backup contains no half of a transaction.
///
/// Changes are replicated key by key, so a node may have only a part of another node's transaction.
/// But a transaction runs only on the write leader, and a node gets a lease only after all changes
/// of the former leader. So while a node holds all leases, every transaction that it has is
/// complete. That moment is the *cut*, where the backup ends.
///
/// The host requests the leases that `findMissingLeases` returns, until there are none. Meanwhile
/// it asks the `defer…` methods before it gives a lease away.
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
    /// The leases that this node has acquired in this attempt. `kept` are those among them that
    /// should have been released, but are held back for the backup.
    private var collected = Leases()
    private var kept = Leases()
    /// How long one attempt may take. It is short, because a lease that is held back blocks writes
    /// on other nodes. It doubles with each attempt, so that a slow node succeeds too.
    private var attemptMs = WriteLease.slowMs / 2
    public private(set) var attemptEndMs: Int64

    /// If `groups` is all groups, the backup also covers the tables that are not spread.
    public init(snapshot: UInt64, groups: GroupSet, at now: Int64) {
        self.snapshot = snapshot
        self.groups = groups
        endMs = now + Self.timeoutMs
        attemptEndMs = now + attemptMs
    }

    /// Returns the leases that are still missing. `writable` are the groups whose lease this node
    /// can get at all.
    public mutating func findMissingLeases(held here: Leases, writable: GroupSet) -> Leases {
        let needsCommon = groups == .all
        collected.hasCommon = needsCommon && (here.hasCommon || kept.hasCommon)
        collected.groups = here.groups.intersection(groups).union(kept.groups)
        return Leases(
            hasCommon: needsCommon && !collected.hasCommon,
            groups: groups.intersection(writable).subtracting(collected.groups))
    }

    /// Call when the lease of the tables that are not spread should be released. Returns true if
    /// the host must keep it until `endAttempt`.
    public mutating func deferCommonLeaseRelease() -> Bool {
        kept.hasCommon = collected.hasCommon
        return kept.hasCommon
    }

    /// Call when these groups' leases should be released. Returns those that the host must keep
    /// until `endAttempt`.
    public mutating func deferLeaseRelease(of leaving: GroupSet) -> GroupSet {
        let waiting = leaving.intersection(collected.groups)
        kept.groups.formUnion(waiting)
        return waiting
    }

    /// Ends this attempt and begins the next. Returns the leases that were held back, which the
    /// host must release now.
    public mutating func endAttempt(at now: Int64) -> Leases {
        let leaving = kept
        collected = Leases()
        kept = Leases()
        attemptMs *= 2
        attemptEndMs = now + attemptMs
        return leaving
    }
}
