import Safety
import Keyspace

/// Filters the chains in a cluster with a map. A node sends each member only the entries that this
/// member keeps, and the receiver checks that nothing it needs was left out. The stream `E` is
/// never filtered, so the receiver can read the missing entries there.
extension Replica {
    public var inventory: Inventory? { spread?.inventory }
    public var map: Placement? { spread?.inventory.map }
    /// The groups for which this node has all changes up to its cursors. See `Inventory`.
    public var whole: GroupSet { spread?.inventory.whole ?? .all }

    /// How far this node has each member's chain for one whole group, or with nil for the tables
    /// that are not spread. Gaining another group can set a cursor back, and `marks` with it, but
    /// not these marks.
    public func marks(of group: Int?) -> [Origin: Mark] {
        var marks = marks
        for (origin, reaches) in spread?.reaches ?? [:] {
            let reach = reaches.first { reach in group.map(reach.groups.has) ?? true }
            if let reach, let mark = marks[origin] { marks[origin] = max(mark, reach.cursor.mark) }
        }
        return marks
    }

    /// Whether this node may confirm to a member that it has the results of that member's splices.
    /// `number` is that of the member's map. Both nodes must have the same map, and no member may
    /// be gaining a group, because a copy can overtake a splice.
    public func mayConfirmSplices(underMap number: UInt64) -> Bool {
        number == spread?.inventory.map.number ?? 0 && spread?.hasGainers != true
    }

    // MARK: Sending

    /// Tells a member about the entries that were left out for it, so that its cursor reaches the
    /// end of this node's chain. If some changes are not published yet, the next tick does that.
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
            // Changes that are already in `E` are not sent live. The members notice the gap, and
            // read `E`.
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

    /// Addresses a batch that ends at `published` to one member. The batch also counts the entries
    /// that were left out since the member's last batch, so that the member sees no gap.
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

    /// Whether the sender may have left out entries that this node needs, for example because the
    /// sender has an older map. Such a batch counts as a gap, which `E` or the sender fills.
    func omitsNeededEntries(_ batch: Batch) -> Bool {
        guard let filter = batch.filter, filter.omits, flaw != .maskUnchecked else { return false }
        guard let spread, spread.tables == filter.tables else { return true }
        return !filter.omitted.intersection(spread.fenced).isEmpty
    }

    /// Merges an entry of a member's chain. It skips the entry only if this node does not keep its
    /// group, and the sender's map spreads the same tables as this node's.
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

    /// Accepts a member's claim only once `E` has stored the changes that it covers, and keeps it
    /// in `pending` until then. Every replica can then read those changes even if the member dies.
    /// So the claim stays true for a group that this node gains later.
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
