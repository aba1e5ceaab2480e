import Keyspace

/// How many files a member lacks the bytes of, by group. `MissingFiles` explains the fields:
/// `reachable` is its `livingNodes`, and `whole` its `completeGroups`.
public struct FileCounts: Equatable, Sendable {
    public var reachable: Set<Origin>?
    public var whole: GroupSet
    public var old: [Int: Int]
    public var late: [Int: Int]

    public init(reachable: Set<Origin>?, whole: GroupSet, old: [Int: Int], late: [Int: Int]) {
        self.reachable = reachable
        self.whole = whole
        self.old = old
        self.late = late
    }
}

/// Counts how many replicas the groups and files have, from the map and the members' reports. The
/// host uses it to warn of too few replicas, and to tell what the removal of a member would lose.
/// Without a map, every member should have every group.
public struct CopyCount: Equatable, Sendable {
    /// What would be lost if some members were removed.
    public struct Loss: Equatable, Sendable {
        public var groups = 0
        public var files = 0
        /// False if `files` is not reliable yet, because the other members have not counted their
        /// files since these members fell silent.
        public var isCounted = true
        /// Waiting will not help: the living members cannot prevent the loss by fetching from each
        /// other.
        public var isFinal = false

        /// Such as "2 groups of records and 1 file"; nil: nothing is known to be lost.
        public var text: String? {
            let parts = [
                groups > 0 ? "\(Self.pluralized(groups, noun: "group")) of records" : nil,
                files > 0 ? Self.pluralized(files, noun: "file") : nil,
            ].compactMap { $0 }
            return parts.isEmpty ? nil : parts.joined(separator: " and ")
        }

        private static func pluralized(_ count: Int, noun: String) -> String {
            "\(count) \(noun)\(count == 1 ? "" : "s")"
        }
    }

    public var map: Placement?
    public var members: Set<Origin> = []
    /// The living members, including this node.
    public var living: Set<Origin> = []
    public var reports: [Origin: Report] = [:]
    public var needsMajority = false
    /// How many living members have not shown lately that their NATS server stores the strong log.
    public var staleEngines = 0
    /// How many files each group has; empty: there are none.
    public var totals: [Int] = []

    public init() {}

    /// The members that have all of a group's records.
    private func membersWithAllRecords(of group: Int) -> Set<Origin> {
        guard let map else { return members.filter { reports[$0]?.isNew != true } }
        return members.intersection(map.groups[group].sources)
    }

    private func fileCounts(of origins: Set<Origin>) -> [FileCounts] {
        origins.intersection(living).compactMap { reports[$0]?.files }
    }

    /// The groups with fewer living copies than were asked for.
    public var shortGroups: GroupSet {
        GroupSet {
            membersWithAllRecords(of: $0).intersection(living).count < map?.replicas
                ?? members.count
        }
    }

    /// Whether a cluster without a map only waits for a new member's first copy: all members are
    /// alive, but one does not have the records yet.
    public var awaitsFirstCopy: Bool { map == nil && living == members && !shortGroups.isEmpty }

    /// The groups that refuse read-modify-writes, because no majority is alive.
    public var refusingGroups: GroupSet {
        guard needsMajority else { return [] }
        guard 2 * living.count > members.count else { return .all }
        return map?.groups { 2 * $0.roles.keys.count(where: living.contains) <= $0.roles.count }
            ?? []
    }

    /// Whether the counts of files are complete. They are not while a member is still reading the
    /// files' records.
    public var isCounted: Bool { fileCounts(of: members).allSatisfy { $0.reachable != nil } }

    /// At least this many files have fewer living copies than were asked for.
    public var shortFiles: Int {
        let short = shortGroups
        return totals.enumerated().reduce(0) { sum, each in
            let (group, total) = each
            let late = fileCounts(of: membersWithAllRecords(of: group)).map { $0.late[group] ?? 0 }
            return sum + (short.has(group) ? total : late.max() ?? 0)
        }
    }

    /// Whether a move is unfinished, and this member must raise the alarm if it stalls. Only a
    /// member that copies can see its own progress, so those members watch. If none copies, all
    /// watch.
    public func mustWatchForStalledMove(as me: Origin) -> Bool {
        guard let map else { return false }
        let isEmptying = map.weights.contains { $1 == 0 && !map.groups(keptBy: $0).isEmpty }
        guard map.unsettled > 0 || isEmptying else { return false }
        let copying = living.filter { origin in
            map.groups.contains { $0.roles[origin] == .gains }
                || !map.groups(keptBy: origin).isSubset(of: reports[origin]?.withFiles ?? .all)
        }
        return copying.isEmpty || copying.contains(me)
    }

    /// What would be lost without these members. The number of files is an upper bound, because
    /// each of a group's other replicas may lack different files.
    public func loss(without gone: Set<Origin>) -> Loss {
        var loss = Loss()
        for group in 0..<Slot.groups {
            let sources = membersWithAllRecords(of: group)
            let total = totals.isEmpty ? 0 : totals[group]
            let isAffected = !sources.isDisjoint(with: gone)
            if isAffected, sources.isSubset(of: gone) { loss.groups += 1 }
            if isAffected, sources.subtracting(gone).isDisjoint(with: living) {
                // No living replica remains. Count all files as lost, because a silent replica may
                // have missed any upload.
                loss.files += total
                if total > 0 || loss.groups > 0 { loss.isFinal = true }
                continue
            }
            let counts = fileCounts(of: sources)
            let fresh = counts.filter { $0.reachable?.isDisjoint(with: gone) == true }
            let missing = fresh.map { $0.old[group] ?? 0 }.min() ?? 0
            loss.files += missing
            if missing > 0, fresh.allSatisfy({ $0.whole.has(group) }) { loss.isFinal = true }
            if fresh.isEmpty, !counts.isEmpty || isAffected && total > 0 { loss.isCounted = false }
        }
        return loss
    }
}
