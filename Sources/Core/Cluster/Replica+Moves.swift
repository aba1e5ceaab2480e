import Safety
public import Keyspace

/// An action that `Replica.advanceMoves` asks of the host, to move groups to or from this node.
public enum Move: Sendable {
    /// Asks a replica for a copy. A host that is busy with another copy ignores it.
    case copy(CopyRequest, from: Origin)
    /// Deletes these groups' records and tombstones up to the stamp, and then calls `didSweep`. The
    /// deletion is local: subscribers and other nodes are not told. After the next sync, a restart
    /// must not bring the records back.
    case sweep(GroupSet, upTo: Stamp)
    /// Asks for an early sync. A `Report` describes the disk, so the planner waits for that sync.
    case sync
}

/// One attempt to bring some groups to this node, with a copy from one replica.
///
/// Once a gain has started, this node refuses batches that omit entries of these groups. So it
/// lacks only the changes before its cursors of that moment. A copy from a replica that has reached
/// those cursors brings them.
struct Gain: Sendable {
    enum Stage { case requesting, sweepDue, sweeping, copying }

    /// Where this node stood in one member's chain when the gain started.
    struct Start {
        var mark: Mark
        /// The member's claim if it dates from an earlier epoch; otherwise 0. The new epoch may
        /// still be resending the changes that it covers, so the source must have this claim too.
        var oldClaim: Stamp
    }

    var request: CopyRequest
    /// The replica that sends the copy. It is this node itself for groups that have lost all their
    /// replicas, and so begin empty.
    var source: Origin
    var starts: [Origin: Start] = [:]
    var stage = Stage.requesting
    var hasMoved = false
    var movedMs: Int64
    var requestDueMs: Int64
}

/// The stages of this node's `Report`. It is captured when a sync begins, waits for that sync and
/// then for `E`, and is only then released to the planner.
struct Reporting: Sendable {
    var syncing: (report: Report, tables: UInt64?)?
    var synced: (report: Report, position: UInt64)?
    var released: Report?
    var fullUntilMs: Int64?
    var marks: [Origin: Mark] = [:]
}

/// This node's part in moving groups. It adopts maps, *gains* new groups by copying them, *sweeps*
/// (deletes) the records of groups that have left, and reports its progress to the planner. The
/// module's README lists the steps of a move.
extension Replica {
    /// How long a gain waits after a new map, so that the other members can adopt the map too.
    /// Until they have, their batches omit the new groups, and a gain would refuse those batches.
    private static let gainDelayMs: Int64 = 200
    private static let requestEveryMs: Int64 = 200
    /// At first the source must have reached this node's cursors for all living members. After this
    /// time `minimumMark` is enough, because the source may be cut off from one of them.
    private static let requestGraceMs: Int64 = 2000
    private static let requestSilenceMs: Int64 = 4000
    private static let copySilenceMs: Int64 = 10_000
    /// Sweeps are spaced out, because each one reads all records.
    private static let sweepEveryMs: Int64 = 2000
    private static let fullMs: Int64 = 600_000

    /// Adopts a map, unless it is not newer than the present one. The host may skip the strong
    /// log's entries of other groups only under a map that it has passed here.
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
        // If a group has none of its old replicas left, it was founded again, empty, on one member.
        // Relay the records that this node still has of the group. Otherwise the founder would lack
        // them, and after a later gain they would exist only here.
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
        // A table stops being spread only while it is empty, but a write can race with the new map.
        // A relay brings such a write to all members.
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

    /// Advances gains and sweeps. Call it once a turn. `living` are the other members that this
    /// node can reach, and `sequence` is how far it has applied the strong log.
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

    /// Call when this node has no space for more groups. It then gains none for ten minutes.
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

    /// The replicas to copy a group from: the living ones that have read furthest in the chains of
    /// the group's silent replicas. One of them may have confirmed a write of a silent replica, and
    /// be the only living node that has it.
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
            // First delete this node's old records of the groups, up to the horizon. The copy
            // brings all of those that still exist, and the rest were deleted while the groups were
            // away.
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

    /// The least that a copy's source must have of a member's chain. If the source is behind
    /// `start`, this node sets its cursor back and reads the rest again. See `Inventory.firm`.
    private func minimumMark(of member: Origin, start: Gain.Start) -> Mark {
        min(start.mark, mapState.inventory.firm[member] ?? Mark(0, 0))
    }

    /// Whether the copy answers the running gain, and covers all changes that this node has skipped
    /// for the gained groups.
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
        // Take over the source's horizon. The source has dropped its tombstones up to there, so an
        // older entry from a chain could otherwise bring a deleted record back.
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
            // The source was behind this node in this chain, so set the cursor back. Only the
            // chain's silent origin is sure to have the changes in between. The reach remembers
            // that the groups which were already whole have them.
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

    /// Whether a gain still has to delete old records. Until then, no piece of its copy may be
    /// merged.
    public var isSweeping: Bool {
        guard let stage = spread?.gain?.stage else { return false }
        return stage == .sweepDue || stage == .sweeping
    }

    /// Call when the host has merged records of groups that this node may not keep. A later sweep
    /// then checks all groups.
    public mutating func markLeftovers() { spread?.leftovers = .all }

    /// Deletes the records of groups that this node does not keep, up to the horizon. Newer records
    /// stay, hidden from clients, because this node may still have to relay them.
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

    /// Call when a sweep has ended. `isClean` says that no record of its groups is left.
    public mutating func didSweep(isClean: Bool) {
        guard let groups = spread?.sweeping.take() else { return }
        if !isClean { mapState.leftovers.formUnion(groups) }
        if mapState.gain?.stage == .sweeping { mapState.gain?.stage = .copying }
    }

    // MARK: Reports

    /// What this node tells the planner; nil until the first report since its start is released.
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

    /// Releases a synced report once `E` has stored this node's earlier writes. The planner may
    /// react to the report by dropping a replica. Without this wait, that replica could be the only
    /// other member that has one of those writes.
    mutating func releaseReportIfStored() {
        guard let (report, position) = reporting.synced, isFenced, unstoredStart >= position else {
            return
        }
        invariant(report.number >= reporting.released?.number ?? 0, "a report names an older map")
        reporting.released = report
        reporting.synced = nil
    }
}
