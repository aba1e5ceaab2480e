import Safety
public import Keyspace

/// What the host does so that groups come and go.
public enum Move: Sendable {
    /// Asks a replica for a copy. A host that is busy with another copy ignores it.
    case copy(CopyRequest, from: Origin)
    /// Removes these groups' records and tombstones up to the stamp, without event or message, and
    /// so that no restart after the next sync brings them back. Then the host calls `didSweep`.
    case sweep(GroupSet, upTo: Stamp)
    /// A sync now would let the planner go on sooner.
    case sync
}

/// Some groups on their way to this node.
///
/// From the start of a gain no batch may omit their entries. So the node lacks only what stands
/// before its cursors of that moment, and a copy from a replica that has come as far brings that.
struct Gain: Sendable {
    enum Stage { case requesting, sweepDue, sweeping, copying }

    /// A member's cursor at the start.
    struct Start {
        var mark: Mark
        /// A claim from an earlier epoch, whose changes the new epoch may still be repeating.
        var oldClaim: Stamp
    }

    var request: CopyRequest
    /// This node itself, for groups that have lost all replicas and begin empty.
    var source: Origin
    var starts: [Origin: Start] = [:]
    var stage = Stage.requesting
    var hasMoved = false
    var movedMs: Int64
    var requestDueMs: Int64
}

/// The reports that are on their way to the disk, and then to `E`.
struct Reporting: Sendable {
    var syncing: (report: Report, tables: UInt64?)?
    var synced: (report: Report, position: UInt64)?
    var released: Report?
    var fullUntilMs: Int64?
    var marks: [Origin: Mark] = [:]
}

/// A node's side of the moves: it adopts maps, gains groups, sweeps those that it has lost, and
/// reports to the planner.
extension Replica {
    /// Time for the others to adopt a map. A gain that began sooner would refuse their batches.
    private static let gainDelayMs: Int64 = 200
    private static let requestEveryMs: Int64 = 200
    /// After this time a replica that cannot reach all living members may send the copy too.
    private static let requestGraceMs: Int64 = 2000
    private static let requestSilenceMs: Int64 = 4000
    private static let copySilenceMs: Int64 = 10_000
    /// A sweep reads all records.
    private static let sweepEveryMs: Int64 = 2000
    private static let fullMs: Int64 = 600_000

    /// Adopts a newer map. Entries of the strong log may be dropped only under a map that was
    /// passed here.
    public mutating func adoptMap(_ map: Placement, _ records: inout some Records) {
        guard map.number > spread?.inventory.map.number ?? 0 else { return }
        let kept = map.groups(keptBy: origin)
        if spread == nil {
            var inventory = Inventory(map: map, whole: isNew ? [] : .all, kept: .all)
            inventory.firm = members.mapValues(\.cursor.mark)
            spread = Spread(inventory)
        } else if map.exceptions != mapState.inventory.map.exceptions {
            applySpreadTableChanges(of: map, &records)
        }
        // A group that lost all replicas has begun again. Its founder lacks what this node has left
        // of it, and a later gain would keep that here alone.
        let isRefounded = zip(mapState.inventory.map.groups, map.groups).contains { old, new in
            !new.sources.isEmpty && !old.sources.contains(where: new.sources.contains)
        }
        if isRefounded { scheduleRelay(&records) }
        let lost = mapState.inventory.kept.subtracting(kept)
        for group in lost.intersection(whole) where group < map.groups.count {
            mapState.spoiledAt[group] = map.number
        }
        mapState.inventory.map = map
        mapState.inventory.kept = kept
        mapState.inventory.whole = whole.intersection(kept)
        mapState.refreshFromMap()
        if !lost.isEmpty { dropGroups(lost, &records) }
        for member in mapState.unsent.keys { mapState.unsent[member]?.sentMs = .min / 2 }
        mapState.gainDueMs = nil
        mapState.wantsSync = true
        records.persist(mapState.inventory)
    }

    private mutating func applySpreadTableChanges(of map: Placement, _ records: inout some Records)
    {
        let old = mapState.inventory.map
        // A table stops being spread while it is empty, but a write may race with the map.
        let changed = old.exceptions.symmetricDifference(map.exceptions)
        if changed.contains(where: { old.isSpread(.shared, table: $0) }) { scheduleRelay(&records) }
        if copying?.head.part != nil { abortReceivingCopy(&records) }
        mapState.gain = nil
        mapState.unsent = [:]
        mapState.reaches = [:]
        mapState.strong = StrongRepair()
        mapState.tablesSince = map.number
        mapState.onDisk = .all
        mapState.lastSweep.groups = []
        markLeftovers()
    }

    private mutating func dropGroups(_ groups: GroupSet, _ records: inout some Records) {
        mapState.leftovers.formUnion(groups)
        mapState.lastSweep.groups.subtract(groups)
        mapState.strong.forgetCopies(of: groups)
        mapState.reaches = mapState.reaches.mapValues {
            $0.map {
                Spread.Reach(
                    groups: $0.groups.subtracting(groups), cursor: $0.cursor, firm: $0.firm)
            }
        }
        copying?.head.part?.whole.subtract(groups)
        mapState.gain?.request.groups.subtract(groups)
        if mapState.gain?.request.groups.isEmpty == true { abortGain(&records) }
    }

    /// Once a turn. `living` are the other members that this node can reach, and `sequence` is how
    /// far it has applied the strong log.
    public mutating func advanceMoves(
        at now: Int64, living: Set<Origin>, reports: [Origin: Report], sequence: UInt64,
        _ records: inout some Records
    ) -> [Move] {
        guard spread != nil, !isNew else { return [] }
        var moves: [Move] = []
        mapState.strong.sequence = sequence
        if now >= reporting.fullUntilMs ?? now { reporting.fullUntilMs = nil }
        reporting.marks = [:]
        for (origin, member) in members where !living.contains(origin) {
            reporting.marks[origin] = member.cursor.mark
        }
        if mapState.gain == nil {
            chooseGain(at: now, living: living, reports: reports, sequence: sequence)
        }
        advanceGain(at: now, living: living, into: &moves, &records)
        sweepLeftovers(at: now, into: &moves)
        checkMoveInvariants()
        if mapState.wantsSync { moves.append(.sync) }
        mapState.wantsSync = false
        return moves
    }

    private func checkMoveInvariants() {
        let kept = mapState.inventory.kept
        let sweeping = mapState.sweeping
        invariant(whole.isSubset(of: kept), "a group is whole, but its changes are not taken")
        invariant(whole.intersection(sweeping ?? []).isEmpty, "a sweep names a whole group")
        guard let gain = mapState.gain else { return }
        invariant(!gain.request.groups.isEmpty, "a gain has no group")
        invariant(gain.request.groups.isSubset(of: kept), "a gain names a group that has left")
        invariant(whole.intersection(gain.request.groups).isEmpty, "a gain names a whole group")
        invariant(gain.stage != .sweeping || sweeping != nil, "a gain waits for no sweep")
    }

    // MARK: Gains

    /// Call when there is no space for the groups that this node gains.
    public mutating func refuseGains(at now: Int64) { reporting.fullUntilMs = now + Self.fullMs }

    private mutating func chooseGain(
        at now: Int64, living: Set<Origin>, reports: [Origin: Report], sequence: UInt64
    ) {
        let inventory = mapState.inventory
        let missing = inventory.kept.subtracting(inventory.whole).subtracting(mapState.onDisk)
        mapState.gainDueMs = mapState.gainDueMs ?? now + Self.gainDelayMs
        guard !missing.isEmpty, now >= mapState.gainDueMs!, reporting.fullUntilMs == nil else {
            return
        }
        mapState.gainDueMs = now + Self.requestEveryMs
        var offers: [Origin: GroupSet] = [:]
        for group in missing {
            for source in bestCopySources(
                of: inventory.map.groups[group], living: living, reports: reports)
            {
                offers[source, default: []].insert(group: group)
            }
        }
        guard let (source, groups) = offers.max(by: { ($0.1.count, $0.0) < ($1.1.count, $1.0) })
        else { return mapState.failed = [] }
        mapState.gainCount += 1
        let request = CopyRequest(
            groups: groups, isGain: true, ticket: UInt64(epoch) << 32 | UInt64(mapState.gainCount),
            map: inventory.map.number, sequence: sequence)
        var gain = Gain(request: request, source: source, movedMs: now, requestDueMs: now)
        for (origin, member) in members {
            let isOld = inventory.firm[origin]?.epoch != member.cursor.mark.epoch
            gain.starts[origin] = Gain.Start(
                mark: member.cursor.mark, oldClaim: isOld ? member.cursor.claim : Stamp(rawValue: 0)
            )
        }
        if source == origin { gain.stage = .sweepDue }
        mapState.gain = gain
    }

    /// The living replicas that have the most changes of the group's silent members. Such a replica
    /// may be the only one with a write that it confirmed.
    private func bestCopySources(
        of group: Placement.Group, living: Set<Origin>, reports: [Origin: Report]
    ) -> [Origin] {
        let all = group.sources
        if all.isEmpty { return group.primary == origin ? [origin] : [] }
        var best = all.filter { living.contains($0) && !mapState.failed.contains($0) }
        for silent in all where !living.contains(silent) {
            let marks = best.map { reports[$0]?.marks[silent] ?? Mark(0, 0) }
            best = zip(best, marks).filter { $1 == marks.max() }.map(\.0)
        }
        return best
    }

    private mutating func advanceGain(
        at now: Int64, living: Set<Origin>, into moves: inout [Move], _ records: inout some Records
    ) {
        guard var gain = mapState.gain else { return }
        if gain.hasMoved || isSweeping { gain.movedMs = now }
        gain.hasMoved = false
        let silenceMs = gain.stage == .requesting ? Self.requestSilenceMs : Self.copySilenceMs
        guard now - gain.movedMs < silenceMs, reporting.fullUntilMs == nil,
            gain.source == origin || living.contains(gain.source)
        else { return abortGain(&records) }
        if gain.stage == .requesting, now >= gain.requestDueMs {
            gain.requestDueMs = now + Self.requestEveryMs
            let isInGrace = now - gain.movedMs < Self.requestGraceMs
            for (origin, start) in gain.starts {
                gain.request.marks[origin] =
                    isInGrace && living.contains(origin)
                    ? start.mark : minimumMark(of: origin, start: start)
            }
            moves.append(.copy(gain.request, from: gain.source))
        } else if gain.stage == .sweepDue, mapState.sweeping == nil {
            // Up to the horizon the replica has every record. What else is here was deleted.
            gain.stage = .sweeping
            mapState.sweeping = gain.request.groups
            moves.append(
                .sweep(
                    gain.request.groups, upTo: flaw == .leftoversKept ? Stamp(rawValue: 0) : horizon
                ))
        }
        mapState.gain = gain
        if gain.source == origin, gain.stage == .copying {
            markWhole(gain.request.groups, &records)
        }
    }

    /// How far a replica must have a member's chain. This node can read the rest again.
    private func minimumMark(of member: Origin, start: Gain.Start) -> Mark {
        min(start.mark, mapState.inventory.firm[member] ?? Mark(0, 0))
    }

    /// Whether a copy with this header has all that the gain lacks.
    func isCopySufficientForGain(_ head: CopyHead) -> Bool {
        guard let gain = spread?.gain, head.part?.ticket == gain.request.ticket,
            head.cursors.count == members.count + 1, head.cursors[origin] != nil
        else { return false }
        return members.allSatisfy { origin, member in
            guard let start = gain.starts[origin], let theirs = head.cursors[origin],
                !member.isLeaving
            else { return false }
            let epochs = [theirs.mark, theirs.reached, member.cursor.reached].map(\.epoch)
            let hasCome =
                theirs.mark >= minimumMark(of: origin, start: start)
                && theirs.claim >= start.oldClaim
            return epochs.allSatisfy { $0 == start.mark.epoch }
                && (hasCome || flaw == .gainWithoutCover)
        }
    }

    mutating func beginGain(_ head: CopyHead, _ records: inout some Records) {
        mapState.gain?.stage = .sweepDue
        // The replica has dropped the tombstones that would meet an older entry of a chain.
        horizon = max(horizon, head.horizon)
        mapState.inventory.floor = horizon
        records.persist(mapState.inventory)
    }

    mutating func finishGain(_ head: CopyHead, _ records: inout some Records) {
        guard isCopySufficientForGain(head), let gain = spread?.gain, gain.stage == .copying else {
            markLeftovers()
            return failGain()
        }
        for (origin, start) in gain.starts.sorted(by: { $0.key < $1.key })
        where flaw != .gainWithoutCover {
            guard let theirs = head.cursors[origin], theirs.mark < start.mark,
                var cursor = members[origin]?.cursor
            else { continue }
            // Only the origin, which is silent, is sure to have the changes in between.
            let firm = mapState.inventory.firm[origin] ?? Mark(0, 0)
            mapState.recordReach(
                Spread.Reach(groups: whole, cursor: cursor, firm: firm), of: origin,
                beyond: theirs.mark)
            cursor.mark = theirs.mark
            cursor.sequence = min(cursor.sequence, theirs.sequence)
            members[origin]?.cursor = cursor
            members[origin]?.pending = nil
            records.persist(cursor, of: origin)
        }
        if head.part?.requested != gain.request.groups { markLeftovers() }
        markWhole(gain.request.groups, &records)
    }

    private mutating func markWhole(_ groups: GroupSet, _ records: inout some Records) {
        invariant(mapState.gain?.stage == .copying, "a group became whole before its sweep")
        mapState.inventory.whole.formUnion(groups)
        mapState.gain = nil
        mapState.failed = []
        mapState.wantsSync = true
        records.persist(mapState.inventory)
    }

    private mutating func abortGain(_ records: inout some Records) {
        if copying?.head.isGain == true { abortReceivingCopy(&records) } else { failGain() }
    }

    mutating func failGain() {
        if let gain = mapState.gain.take() { mapState.failed.insert(gain.source) }
    }

    // MARK: Sweeps

    /// A gain is removing old records, so no piece of its copy may be merged yet.
    public var isSweeping: Bool {
        guard let stage = spread?.gain?.stage else { return false }
        return stage == .sweepDue || stage == .sweeping
    }

    /// Call when the host has merged records of groups in which this node may have no role.
    public mutating func markLeftovers() { spread?.leftovers = .all }

    /// Records above the horizon stay, hidden: this node may have to send them again.
    private mutating func sweepLeftovers(at now: Int64, into moves: inout [Move]) {
        let inventory = mapState.inventory
        let last = mapState.lastSweep
        let groups = mapState.leftovers.subtracting(inventory.kept).subtracting(mapState.onDisk)
        guard !groups.isEmpty, mapState.sweeping == nil, now - last.atMs >= Self.sweepEveryMs,
            horizon > last.upTo || !groups.isSubset(of: last.groups)
        else { return }
        mapState.sweeping = groups
        mapState.leftovers.subtract(groups)
        mapState.lastSweep = (groups, horizon, now)
        moves.append(
            .sweep(groups, upTo: flaw == .sweptAboveHorizon ? Stamp(rawValue: .max) : horizon))
    }

    /// The sweep has ended. `isClean`: no record of its groups is left.
    public mutating func didSweep(isClean: Bool) {
        guard let groups = spread?.sweeping.take() else { return }
        if !isClean { mapState.leftovers.formUnion(groups) }
        if mapState.gain?.stage == .sweeping { mapState.gain?.stage = .copying }
    }

    // MARK: Reports

    /// nil until the first sync of this run.
    public var report: Report? {
        var report = flaw == .readyBeforeSync ? presentReport : reporting.released
        report?.isFull = reporting.fullUntilMs != nil
        report?.marks = reporting.marks
        return report
    }

    private var presentReport: Report {
        var report = Report(number: spread?.inventory.map.number ?? 0, whole: whole)
        report.isNew = isNew
        if let spread {
            report.isSwept = spread.sweeping == nil && spread.leftovers.isSubset(of: whole)
        }
        return report
    }

    mutating func captureReportForSync() {
        let report = presentReport
        reporting.syncing = (report, spread?.tables)
        spread?.onDisk.formUnion(report.whole)
    }

    mutating func markReportSynced() {
        guard let (report, tables) = reporting.syncing.take() else { return }
        if tables == spread?.tables { spread?.onDisk = report.whole }
        if reporting.synced == nil, !isRepeating { reporting.synced = (report, last) }
    }

    /// A report waits until `E` has the writes from before its map. A replica that the planner then
    /// drops is not the only other member that has one of them.
    mutating func releaseReportIfStored() {
        guard let (report, position) = reporting.synced, isFenced, unstoredStart >= position else {
            return
        }
        invariant(report.number >= reporting.released?.number ?? 0, "a report names an older map")
        reporting.released = report
        reporting.synced = nil
    }
}
