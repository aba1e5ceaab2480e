import Safety
import Keyspace

/// Chains under a map: each member is sent only its part, and checks that the part is enough.
/// The stream `E` is never filtered.
extension Replica {
    public var inventory: Inventory? { spread?.inventory }
    public var map: Placement? { spread?.inventory.map }
    /// See `Inventory`.
    public var whole: GroupSet { spread?.inventory.whole ?? .all }

    /// Like `marks`, for one whole group; nil: for the tables that are not spread. Unlike a cursor,
    /// these marks do not go back when another group is gained.
    public func marks(of group: Int?) -> [Origin: Mark] {
        var marks = marks
        for (origin, reaches) in spread?.reaches ?? [:] {
            let reach = reaches.first { reach in group.map(reach.groups.has) ?? true }
            if let reach, let mark = marks[origin] { marks[origin] = max(mark, reach.cursor.mark) }
        }
        return marks
    }

    /// Whether this node may tell a member that it has the results of that member's splices. A copy
    /// can overtake a splice, so both must have the same map, and one in which nobody gains.
    public func mayConfirmSplices(underMap number: UInt64) -> Bool {
        number == spread?.inventory.map.number ?? 0 && spread?.hasGainers != true
    }

    // MARK: Sending

    /// Brings a member's cursor up to the end of this node's chain, now or at the next tick.
    public mutating func sendUnsentChanges(to member: Origin) -> [Output] {
        guard let unsent = spread?.unsent[member] else { return [] }
        guard published == last else {
            spread?.unsent[member]?.sentMs = .min / 2
            return []
        }
        guard unsent.count > 0 else { return [] }
        return [makeSendOutput(of: makeBatch(after: published), for: member, at: unsent.sentMs)]
    }

    mutating func sendFilteredBatches(
        at now: Int64, into outputs: inout [Output], _ records: some Records
    ) {
        if published < unstoredStart {
            // Changes already in `E` are not sent live. The members find the gap.
            published = unstoredStart
            mapState.unsent = [:]
            markLeftovers()
        }
        let receivers = members.compactMap { $1.isLeaving ? nil : $0 }.sorted()
        while published < last {
            let all = makeBatch(after: published)
            published = all.last
            let groups = all.entries.map { records.group(of: $0, under: mapState.inventory.map) }
            for case let group? in groups { mapState.leftovers.insert(group: group) }
            for member in receivers {
                let kept = mapState.keptBy[member] ?? []
                var unsent = mapState.unsent[member] ?? Spread.Unsent()
                var some = all
                some.entries = []
                for (entry, group) in zip(all.entries, groups) {
                    if let group, !kept.has(group) {
                        unsent.omitted.insert(group: group)
                        unsent.count += 1
                    } else {
                        some.entries.append(entry)
                    }
                }
                mapState.unsent[member] = unsent
                if !some.entries.isEmpty {
                    outputs.append(makeSendOutput(of: some, for: member, at: now))
                }
            }
        }
        var empty: Batch?
        for member in receivers
        where now - (mapState.unsent[member]?.sentMs ?? .min / 2) >= heartbeatMs {
            empty = empty ?? makeBatch(after: published)
            outputs.append(makeSendOutput(of: empty!, for: member, at: now))
        }
    }

    /// Makes a batch that ends at `published` begin where the member's last one ended.
    private mutating func makeSendOutput(of batch: Batch, for member: Origin, at now: Int64)
        -> Output
    {
        let unsent = mapState.unsent.updateValue(Spread.Unsent(sentMs: now), forKey: member)
        var batch = batch
        batch.filter?.omitted = unsent?.omitted ?? []
        batch.filter?.omittedCount = unsent?.count ?? 0
        let count = UInt64(batch.entries.count) + UInt64(unsent?.count ?? 0)
        invariant(count <= published, "a batch covers more changes than the chain has")
        batch.previous = published - count
        return .send(batch, to: member)
    }

    // MARK: Receiving

    /// The fence. Such a batch counts as a gap, which `E` or the origin fills.
    func omitsNeededEntries(_ batch: Batch) -> Bool {
        guard let filter = batch.filter, filter.omits, flaw != .maskUnchecked else { return false }
        guard let spread, spread.tables == filter.tables else { return true }
        return !filter.omitted.intersection(spread.fenced).isEmpty
    }

    /// Merges an entry of a member's chain, unless both maps say that it is not for this node.
    mutating func merge(_ entry: Entry, of batch: Batch, _ records: inout some Records) {
        clock.advance(to: entry.stamp)
        if spread != nil, let group = records.group(of: entry, under: mapState.inventory.map),
            !mapState.inventory.kept.has(group)
        {
            if batch.filter?.tables == mapState.tables { return }
            mapState.leftovers.insert(group: group)
        }
        records.merge(entry)
    }

    /// Counts a claim only when `E` has what it covers. Then every replica can reach that mark even
    /// if the origin dies, and the claim stays true for a group that this node gains later.
    mutating func applyStoredClaim(
        of batch: Batch, isStored: Bool, into member: inout Member, _ records: inout some Records
    ) {
        let new = (
            claim: batch.claim, complete: batch.complete, mark: Mark(batch.epoch, batch.last)
        )
        let stored = isStored ? new.mark : batch.stored
        if member.pending?.mark.epoch != batch.epoch { member.pending = nil }
        if let firm = new.mark <= stored ? new : member.pending, firm.mark <= stored {
            member.pending = nil
            member.complete = max(member.complete, firm.complete)
            if firm.claim > member.cursor.claim {
                member.cursor.claim = firm.claim
                raiseFirmMark(of: batch.origin, to: firm.mark, &records)
            }
        }
        let isNews = new.claim > member.cursor.claim || new.complete > member.complete
        if isNews, member.pending == nil { member.pending = new }
    }

    mutating func raiseFirmMark(of member: Origin, to mark: Mark, _ records: inout some Records) {
        guard mark > mapState.inventory.firm[member] ?? Mark(0, 0) else { return }
        mapState.inventory.firm[member] = mark
        records.persist(mapState.inventory)
    }
}
