import Keyspace

/// Sends and receives copies of records, which do the job of snapshots in Raft. A node needs a copy
/// if it is new, if it has missed changes that NATS no longer has, or if it gains groups.
///
/// The sender calls `makeCopyHead`, and then reads and sends its records. The receiver calls
/// `beginReceivingCopy`, then `merge(copied:)` for each piece, and then `finishReceivingCopy`.
extension Replica {
    // MARK: Sending

    /// Makes the header of a copy. The host reads the records after this call. Returns nil if this
    /// node cannot serve the request yet. `sequence` is how far this node has applied the strong
    /// log.
    ///
    /// If this node has a map and the requester has none, the copy leaves out the spread tables.
    /// The requester learns the map from the header.
    public func makeCopyHead(for request: CopyRequest? = nil, sequence: UInt64 = 0) -> CopyHead? {
        if isNew { return nil }
        var cursors = members.filter { !$0.value.isLeaving }.mapValues(\.cursor)
        cursors[origin] = Cursor()
        cursors[origin]?.mark = Mark(epoch, last)
        cursors[origin]?.sequence = storedSequence
        cursors[origin]?.claim = safe.claim
        var head = CopyHead(complete: safe.complete, horizon: horizon, cursors: cursors)
        guard let inventory else { return request?.isGain == true ? nil : head }
        let request = request ?? CopyRequest(groups: [], ticket: 0, map: 0)
        if request.isGain {
            let hasCome =
                inventory.map.number >= request.map && sequence >= request.sequence
                && request.marks.allSatisfy { cursors[$0]?.mark ?? Mark(0, 0) >= $1 }
            guard hasCome || flaw == .gainWithoutCover, request.groups.isSubset(of: whole),
                !members.values.contains(where: \.isLeaving)
            else { return nil }
        }
        head.part = CopyHead.Part(
            source: origin, map: inventory.map, requested: request.groups, isGain: request.isGain,
            after: request.after, ticket: request.ticket,
            whole: request.groups.intersection(whole), firm: inventory.firm)
        head.part?.firm[origin] = end
        return head
    }

    /// Whether the header is still true for the records that the host reads now. It is not if, for
    /// example, a group has left this node since. The host must then abort the copy.
    public func canContinueSendingCopy(_ head: CopyHead) -> Bool {
        guard let spread else { return true }
        guard head.cursors[origin]?.mark.epoch == epoch else { return false }
        guard let part = head.part else { return spread.spoiledAt.isEmpty }
        if part.isGain, dropped > head.horizon, flaw != .tombstonesDropInCopy { return false }
        return spread.tablesSince <= part.map.number
            && part.whole.allSatisfy { spread.spoiledAt[$0] ?? 0 <= part.map.number }
    }

    // MARK: Receiving

    /// The request that the host sends for `Output.requestCopy`; nil without a map.
    public var copyRequest: CopyRequest? {
        spread.map {
            CopyRequest(
                groups: whole, after: horizon, ticket: $0.strong.trimmed,
                map: $0.inventory.map.number
            )
        }
    }

    /// Starts receiving a member's copy. Returns false if merging it would be unsafe.
    public mutating func beginReceivingCopy(_ copy: CopyHead, _ records: inout some Records) -> Bool
    {
        if let part = copy.part {
            adoptMap(part.map, &records)
            guard part.map.tablesDigest == spread?.tables else { return false }
        }
        // This node has dropped its tombstones up to the horizon. A sender that is not complete
        // that far may still have the deleted records, and its copy would bring them back.
        guard copy.complete >= horizon || flaw == .oldCopyMerged else { return false }
        // Refuse a sender that still reads an earlier epoch of some member. It may have changes
        // which that member has since lost, and nothing would show that other nodes lack them.
        //
        // With a map, it is enough that the sender has begun to receive the epoch (`reached`). Its
        // cursor may need several copies before it moves. Without this exception, two nodes that
        // each lag in a different chain would refuse each other's copies for ever.
        let addsUp = copy.part != nil && !copy.isGain && !isNew
        for (origin, cursor) in copy.cursors
        where (addsUp ? cursor.reached : cursor.mark).epoch < epoch(of: origin) { return false }
        if copy.isGain, !isCopySufficientForGain(copy) { return false }
        let isNewEpoch = copy.cursors.contains { origin, cursor in
            epoch(of: origin) > 0 && cursor.mark.epoch > epoch(of: origin)
        }
        if copy.isGain, copying?.head.isGain == true { copying = nil }
        abortReceivingCopy(&records)
        copying = (copy, isNewEpoch)
        for (origin, cursor) in copy.cursors.sorted(by: { $0.key < $1.key }) {
            // The sender reads its records after it has made the header, so they may come from any
            // later position in the epoch.
            markBegun(upTo: Mark(cursor.reached.epoch, .max), of: origin, &records)
        }
        if copy.isGain { beginGain(copy, &records) }
        return true
    }

    mutating func abortReceivingCopy(_ records: inout some Records) {
        guard let head = copying.take()?.head else { return }
        markLeftovers()
        // Some records of an interrupted copy may now exist only on this node, so it relays them. A
        // gain needs no relay. Its records come from epochs that this node follows, so the usual
        // relay covers them if their origin loses them.
        if head.isGain { failGain() } else { scheduleRelay(&records) }
    }

    /// Merges some records of the copy, in any order. Returns false if the copy is out of date, and
    /// has therefore been aborted.
    public mutating func merge(copied entries: [Entry], _ records: inout some Records) -> Bool {
        guard let head = copying?.head else { return false }
        // Abort if a member has restarted or left since the copy began. A late piece could then
        // hold a write that all other nodes have lost.
        let isCurrent = head.cursors.allSatisfy { member, cursor in
            member == origin || members[member] != nil && epoch(of: member) <= cursor.reached.epoch
        }
        guard isCurrent, !isSweeping else {
            abortReceivingCopy(&records)
            return false
        }
        if head.isGain { spread?.gain?.hasMoved = true }
        // Skip entries up to the horizon, which may have moved since the copy began. This node
        // either has such a record already, or has deleted it and dropped the tombstone. A gain
        // takes them too, because the groups are new here.
        for entry in entries where entry.stamp > horizon || head.isGain || flaw == .oldCopyMerged {
            if let part = head.part, entry.stamp <= part.after { continue }
            clock.advance(to: entry.stamp)
            records.merge(entry)
        }
        return true
    }

    /// Call once the whole copy has arrived.
    public mutating func finishReceivingCopy(_ records: inout some Records) {
        spread?.strong.finished = nil
        guard let (copy, isNewEpoch) = copying.take() else { return }
        if copy.isGain { return finishGain(copy, &records) }
        if copy.part?.requested.isSubset(of: whole) != true { markLeftovers() }
        spread?.strong.finished = StrongRepair.Source(
            origin: copy.part?.source ?? 0, groups: copy.part?.whole ?? .all,
            trimmed: copy.part?.ticket ?? 0)
        var hasOtherEpoch = false
        for (origin, cursor) in copy.cursors.sorted(by: { $0.key < $1.key }) {
            guard let member = members[origin] else { continue }
            // If the two nodes read different epochs, the member has restarted. The node with the
            // older epoch may have writes that the member lost, so a relay is needed.
            let epoch = member.cursor.mark.epoch
            if epoch > 0, epoch != cursor.mark.epoch { hasOtherEpoch = true }
            guard cursor.mark > member.cursor.mark, !member.isLeaving,
                var cursor = commonCursor(adding: cursor, of: origin, from: copy.part, &records)
            else { continue }
            cursor.begun = max(cursor.begun, member.cursor.begun)
            members[origin]?.cursor = cursor
            members[origin]?.needsCopy = false
            members[origin]?.hasGap = false
            records.persist(cursor, of: origin)
        }
        if isNew || spread == nil { copied = max(copied, copy.complete) }
        if isNew {
            isNew = false
            clock.advance(to: newestClaim)
            horizon = copy.horizon
            records.dropTombstones(upTo: horizon)
            records.persistFirstCopyComplete(upTo: copied)
        }
        if isNewEpoch || hasOtherEpoch { scheduleRelay(&records) }
    }

    /// Records how far this copy has brought its groups in a member's chain. Returns the cursor
    /// that all whole groups have now reached, with this copy and earlier ones; nil if some group
    /// still lags. One cursor stands for all whole groups, so it can move only that far.
    private mutating func commonCursor(
        adding cursor: Cursor, of member: Origin, from part: CopyHead.Part?,
        _ records: inout some Records
    ) -> Cursor? {
        guard spread != nil, let mark = members[member]?.cursor.mark else { return cursor }
        // For its own chain, the sender covers all requested groups. It keeps its own writes even
        // in groups that it does not hold, until the horizon passes them.
        let groups = part.map { $0.source == member ? $0.requested : $0.whole } ?? .all
        let firm = part.map { $0.firm[member] ?? Mark(0, 0) } ?? cursor.mark
        mapState.recordReach(
            Spread.Reach(groups: groups, cursor: cursor, firm: firm), of: member, beyond: mark)
        guard let common = mapState.commonReach(of: member) else { return nil }
        // Cancel any gain: the new cursor skips changes of the groups that are not whole yet.
        mapState.gain = nil
        raiseFirmMark(of: member, to: common.firm, &records)
        return common.cursor
    }

    // MARK: The strong log

    /// Call when a read shows that the strong log was trimmed up to this sequence.
    public mutating func recordStrongLogTrim(upTo sequence: UInt64) {
        spread?.strong.recordTrim(upTo: sequence)
    }

    /// Call after `finishReceivingCopy`, with the sender's position in the strong log. Returns the
    /// position to which this node may skip; nil if it must stay where it is. See `StrongRepair`.
    public mutating func strongLogPosition(after copy: GroupCopy) -> GroupCopy? {
        guard let inventory else { return copy }
        guard
            let position = mapState.strong.resumePosition(
                after: copy, inventory: inventory, me: origin)
        else { return nil }
        if position.sequence > mapState.strong.sequence { mapState.gain = nil }
        return position
    }
}

extension CopyHead {
    var isGain: Bool { part?.isGain == true }
}
