import Keyspace
import Storage
import Wire

/// Entries on their way through a group: delivered, claimed, acknowledged. Each command writes its
/// reply first, and then changes the group with one write.
extension Call {
    private typealias Pending = ConsumerGroup.Pending

    /// A consumer that polls in vain is recorded as seen at most this often, because that is a
    /// write.
    private static var seenEveryMs: Int64 { 50 }

    /// Applies the edits, and records that the consumer was here. Its name follows the group's.
    @unsafe private func applyConsumerEdits(
        _ edits: consuming GroupEdits, to group: ConsumerGroup, at index: Int, keyAt key: Int,
        isActive: Bool
    ) -> Bool {
        let name = argumentBytes(at: index + 1)
        let old = unsafe group.consumer(named: name)
        var new = old ?? ConsumerGroup.Consumer(name: name, seenMs: store.wallMs)
        if !edits.bytes.isEmpty || new.seenMs <= store.wallMs - Self.seenEveryMs {
            new.seenMs = store.wallMs
        }
        if isActive { new.activeMs = store.wallMs }
        // A full node still lets a known consumer wait.
        let isOptional = old != nil && edits.bytes.isEmpty && !isActive && !out.isFull
        edits.replace(old, with: new)
        if isOptional {
            _ = discardingReply().applyGroupEdits(edits, groupAt: index, keyAt: key)
            return true
        }
        guard applyGroupEdits(edits, groupAt: index, keyAt: key) else { return false }
        if old == nil { emitGroupEvent(.xgroupCreateConsumer, keyAt: key) }
        return true
    }

    // MARK: XREADGROUP

    /// Writes the consumer's pending entries after an id or, without one, the group's next entries.
    /// Returns their number. nil: the error has been written.
    func deliverToConsumer(
        from log: Log, keyAt key: Int, pendingAfter: LogID?, read: StreamRead, budget: ReadBudget
    ) -> Int? {
        guard let (_, group) = unsafe requireGroup(at: read.group, of: .log(log), keyAt: key) else {
            return nil
        }
        let consumer = argumentBytes(at: read.group + 1)
        var edits = GroupEdits()
        let count: Int?
        if let pendingAfter {
            let ranks = pendingAfter.next.map { unsafe group.pendingRanks(of: consumer, from: $0) }
            count = unsafe redeliverPending(
                ranks ?? 0..<0, of: group, log: log, budget: budget, edits: &edits)
        } else {
            guard let counts = unsafe streamCounts(of: log) else { return nil }
            let before = unsafe group.position
            var position = before
            // After XGROUP SETID, entries ahead of the group may be pending already.
            let mayBePending = unsafe !group.pendingRanks(from: position.lastID.next ?? .max)
                .isEmpty
            count = unsafe writeEntries(of: log, after: position.lastID, budget: budget) { id in
                position.entriesRead = counts.entriesRead(position.entriesRead, afterReading: id)
                position.lastID = id
                guard read.keepsPending else { return }
                let new = Pending(id: id, consumer: consumer, deliveredMs: store.wallMs)
                unsafe edits.replace(mayBePending ? group.pendingEntry(id) : nil, with: new)
            }
            edits.replace(before, with: position)
        }
        guard let count else { return nil }
        let isActive = count > 0 && pendingAfter == nil
        return unsafe applyConsumerEdits(
            edits, to: group, at: read.group, keyAt: key, isActive: isActive)
            ? count : nil
    }

    private func redeliverPending(
        _ ranks: Range<Int>, of group: ConsumerGroup, log: Log, budget: ReadBudget,
        edits: inout GroupEdits
    ) -> Int? {
        var left = budget
        var count = 0
        var hasFailed = false
        var lastSearch: LogCursor?
        unsafe group.forEachPending(ranks) { old in
            guard let found = unsafe findEntry(old.id, of: log, lastSearch: &lastSearch) else {
                hasFailed = true
                return false
            }
            if let found {
                unsafe out.writeStreamEntry(found)
                var new = old
                new.deliveredMs = store.wallMs
                new.deliveries = Self.incrementedDeliveryCount(old.deliveries)
                edits.replace(old, with: new)
            } else {
                out.beginArray(2)
                out.writeBulk(old.id)
                out.writeNullArray()
            }
            left.spend(unsafe found?.bytes.count ?? 0, cost: ReadBudget.searchCost)
            count += 1
            return left.hasRemaining
        }
        return hasFailed ? nil : count
    }

    private static func incrementedDeliveryCount(_ deliveries: Int64) -> Int64 {
        min(deliveries, .max - 1) + 1
    }

    // MARK: XACK

    func acknowledgeEntries() {
        let found = lookUpStreamForWrite(at: 1)
        if case .refused = found { return }
        guard case .log(let log) = found,
            let group = unsafe findGroup(at: 2, of: log)
        else {
            return out.writeInteger(0)
        }
        guard let ids = parseStreamIDs(from: 3) else { return }
        var edits = GroupEdits()
        var count = 0
        for id in ids.count == 1 ? ids : Array(Set(ids)) {
            guard let pending = unsafe group.pendingEntry(id) else { continue }
            edits.replace(pending, with: nil)
            count += 1
        }
        out.writeInteger(count)
        _ = applyGroupEdits(edits, groupAt: 2, keyAt: 1)
    }

    // MARK: XCLAIM and XAUTOCLAIM

    private struct Claim {
        var consumer: [UInt8]
        var idleMsMin: Int64
        var deliveredMs: Int64
        var deliveries: Int64?
        var isForced = false
        var isJustID = false
        var lastID = LogID.zero
    }

    /// Gives an entry to the claiming consumer and writes it, if it has been idle for long enough.
    @unsafe private func claimIfIdle(_ old: Pending?, entry: LogEntry, claim: Claim) -> Pending? {
        if let old, idleMs(since: old.deliveredMs) < claim.idleMsMin { return nil }
        let before = old?.deliveries ?? 1
        if claim.isJustID { out.writeBulk(entry.id) } else { unsafe out.writeStreamEntry(entry) }
        return Pending(
            id: entry.id, consumer: claim.consumer, deliveredMs: claim.deliveredMs,
            deliveries: claim.deliveries
                ?? (claim.isJustID ? before : Self.incrementedDeliveryCount(before)))
    }

    func idleMs(since ms: Int64) -> Int64 { max(0, store.wallMs - max(0, ms)) }

    func claimEntries() {
        guard
            let (log, group) = unsafe requireGroup(
                at: 2, of: lookUpStreamForWrite(at: 1), keyAt: 1),
            let idleMs = parseInteger(at: 4, or: "ERR Invalid min-idle-time argument for XCLAIM")
        else { return }
        var ids: [LogID] = []
        while 5 + ids.count < arguments.count, let id = LogID(arguments[5 + ids.count]) {
            ids.append(id)
        }
        var claim = Claim(
            consumer: argumentBytes(at: 3), idleMsMin: idleMs, deliveredMs: store.wallMs)
        guard parseClaimOptions(&claim, from: 5 + ids.count) != nil,
            validateGroupOrConsumerName(at: 3)
        else { return }
        var edits = GroupEdits()
        var position = unsafe group.position
        var count = 0
        position.lastID = max(position.lastID, claim.lastID)
        unsafe edits.replace(group.position, with: position)
        // An id may be named twice.
        var changed: [LogID: Pending?] = [:]
        var lastSearch: LogCursor?
        for id in ids where !out.isFull {
            guard let found = unsafe findEntry(id, of: log, lastSearch: &lastSearch) else { return }
            let old = unsafe changed[id] ?? group.pendingEntry(id)
            var new: Pending?
            if let found {
                if old != nil || claim.isForced {
                    new = unsafe claimIfIdle(old, entry: found, claim: claim)
                }
                if new == nil { continue }
                count += 1
            }
            edits.replace(old, with: new)
            changed[id] = .some(new)
        }
        out.insertArrayHead(count, at: replyStart)
        _ = unsafe applyConsumerEdits(edits, to: group, at: 2, keyAt: 1, isActive: count > 0)
    }

    /// nil: the error has been written.
    private func parseClaimOptions(_ claim: inout Claim, from first: Int) -> Void? {
        var index = first
        while index < arguments.count {
            let hasValue = index + 1 < arguments.count
            if isOption(at: index, "force") || isOption(at: index, "justid") {
                if isOption(at: index, "force") {
                    claim.isForced = true
                } else {
                    claim.isJustID = true
                }
                index += 1
                continue
            } else if hasValue, isOption(at: index, "idle") {
                let refusal: StaticString = "ERR Invalid IDLE option argument for XCLAIM"
                guard let ms = parseInteger(at: index + 1, or: refusal) else { return nil }
                claim.deliveredMs = store.wallMs &- ms
            } else if hasValue, isOption(at: index, "time") {
                let refusal: StaticString = "ERR Invalid TIME option argument for XCLAIM"
                guard let ms = parseInteger(at: index + 1, or: refusal) else { return nil }
                claim.deliveredMs = ms
            } else if hasValue, isOption(at: index, "retrycount") {
                let refusal: StaticString = "ERR Invalid RETRYCOUNT option argument for XCLAIM"
                guard let count = parseInteger(at: index + 1, or: refusal) else { return nil }
                claim.deliveries = count < 0 ? nil : count
            } else if hasValue, isOption(at: index, "lastid") {
                guard let id = parseStreamID(at: index + 1) else { return nil }
                claim.lastID = id
            } else {
                out.beginError("ERR Unrecognized XCLAIM option '")
                appendArgumentToError(at: index)
                return finishError(with: "'")
            }
            index += 2
        }
        if !(0...store.wallMs).contains(claim.deliveredMs) { claim.deliveredMs = store.wallMs }
        return ()
    }

    private func finishError(with text: StaticString) -> Void? {
        out.writeRaw(text)
        out.endLine()
        return nil
    }

    /// XAUTOCLAIM looks at this many pending entries for each that it may claim.
    private static var attemptsPerClaim: Int { 10 }

    func claimIdleEntries() {
        guard
            let idleMs = parseInteger(
                at: 4, or: "ERR Invalid min-idle-time argument for XAUTOCLAIM"),
            let first = parseRangeBound(at: 5, isStart: true)
        else { return }
        var claim = Claim(
            consumer: argumentBytes(at: 3), idleMsMin: idleMs, deliveredMs: store.wallMs)
        guard let count = parseAutoclaimCount(isJustID: &claim.isJustID),
            validateGroupOrConsumerName(at: 3),
            let (log, group) = unsafe requireGroup(at: 2, of: lookUpStreamForWrite(at: 1), keyAt: 1)
        else { return }
        var left = ReadBudget(count: count, consumer: arguments[3])
        var attempts = min(
            left.entries * Self.attemptsPerClaim, ReadBudget.entriesMax / ReadBudget.searchCost)
        var edits = GroupEdits()
        var next = LogID.zero
        var claimedCount = 0
        var hasFailed = false
        var deleted: [LogID] = []
        var lastSearch: LogCursor?
        unsafe group.forEachPending(group.pendingRanks(from: first)) { old in
            guard left.hasRemaining, attempts > 0 else {
                next = old.id
                return false
            }
            attempts -= 1
            guard let found = unsafe findEntry(old.id, of: log, lastSearch: &lastSearch) else {
                hasFailed = true
                return false
            }
            let new = found.flatMap { unsafe claimIfIdle(old, entry: $0, claim: claim) }
            if found == nil { deleted.append(old.id) } else if new == nil { return true }
            if new != nil { claimedCount += 1 }
            edits.replace(old, with: new)
            left.spend(claim.isJustID ? 0 : unsafe found?.bytes.count ?? 0)
            return true
        }
        if hasFailed { return }
        let end = out.count
        out.beginArray(3)
        out.writeBulk(next)
        out.beginArray(claimedCount)
        out.moveTail(from: end, to: replyStart)
        out.beginArray(deleted.count)
        for id in deleted { out.writeBulk(id) }
        _ = unsafe applyConsumerEdits(edits, to: group, at: 2, keyAt: 1, isActive: claimedCount > 0)
    }

    func parseAutoclaimCount(isJustID: inout Bool) -> Int? {
        var count = 100
        var index = 6
        while index < arguments.count {
            if index + 1 < arguments.count, isOption(at: index, "count") {
                index += 1
                guard let number = RESPNumber.parseInteger(arguments[index]), number > 0,
                    number < 1 << 59
                else { return fail("ERR COUNT must be > 0") }
                count = Int(number)
            } else if isOption(at: index, "justid") {
                isJustID = true
            } else {
                return fail(RedisError.syntax)
            }
            index += 1
        }
        return count
    }
}
