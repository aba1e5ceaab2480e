import Keyspace
import Storage
import Wire

/// XPENDING and XINFO.
extension Call {
    // MARK: XPENDING

    struct PendingRange {
        var first: LogID
        var last: LogID
        var count: Int
        var idleMsMin: Int64
        var consumer: [UInt8]?
    }

    /// nil: the error has been written.
    func parsePendingRange() -> PendingRange? {
        guard (6...9).contains(arguments.count) else { return fail(RedisError.syntax) }
        var index = 3
        var idleMs = Int64(0)
        if isOption(at: 3, "idle") {
            guard let number = parseInteger(at: 4) else { return nil }
            guard arguments.count >= 8 else { return fail(RedisError.syntax) }
            index = 5
            idleMs = number
        }
        guard let count = parseInteger(at: index + 2),
            let first = parseRangeBound(at: index, isStart: true),
            let last = parseRangeBound(at: index + 1, isStart: false)
        else { return nil }
        return PendingRange(
            first: first, last: last, count: max(0, Int(count)), idleMsMin: idleMs,
            consumer: index + 3 < arguments.count ? argumentBytes(at: index + 3) : nil)
    }

    func listPendingEntries() {
        guard arguments.count > 3 else { return summarizePendingEntries() }
        guard let range = parsePendingRange(),
            let (_, group) = unsafe requireGroup(at: 2, of: lookUpStream(at: 1), keyAt: 1)
        else { return }
        let ranks = unsafe group.pendingRanks(
            of: range.consumer, from: range.first, through: range.last)
        var count = 0
        unsafe group.forEachPending(ranks) { one in
            guard count < range.count else { return false }
            let idleMs = idleMs(since: one.deliveredMs)
            guard idleMs >= range.idleMsMin else { return true }
            out.beginArray(4)
            out.writeBulk(one.id)
            out.writeBulk(one.consumer)
            out.writeInteger(idleMs)
            out.writeInteger(one.deliveries)
            count += 1
            return true
        }
        out.insertArrayHead(count, at: replyStart)
    }

    private func summarizePendingEntries() {
        guard let (_, group) = unsafe requireGroup(at: 2, of: lookUpStream(at: 1), keyAt: 1) else {
            return
        }
        let ranks = unsafe group.pendingRanks()
        out.beginArray(4)
        out.writeInteger(ranks.count)
        guard !ranks.isEmpty else {
            out.writeNull()
            out.writeNull()
            return out.writeNullArray()
        }
        for end in [ranks.prefix(1), ranks.suffix(1)] {
            unsafe group.forEachPending(end) {
                out.writeBulk($0.id)
                return false
            }
        }
        let owners = unsafe group.consumers.map {
            unsafe ($0.name, group.pendingRanks(of: $0.name).count)
        }
        out.beginArray(owners.count { $0.1 > 0 })
        for (name, count) in owners where count > 0 {
            out.beginArray(2)
            out.writeBulk(name)
            out.writeBulk(decimal: Int64(count))
        }
    }

    // MARK: XINFO

    func handleXInfoCommand() {
        if isOption(at: 1, "help") { return out.writeHelp(for: .xinfo) }
        let found = lookUpStream(at: 2)
        if case .missing = found { return out.writeError("ERR no such key") }
        guard case .log(let log) = found, let counts = unsafe streamCounts(of: log) else { return }
        if isOption(at: 1, "consumers") {
            if let (_, group) = unsafe requireGroup(at: 3, of: found, keyAt: 2) {
                unsafe describeConsumers(of: group)
            }
        } else if isOption(at: 1, "groups") {
            unsafe describeGroups(of: log, counts)
        } else if arguments.count == 3 {
            unsafe describeStream(log, counts)
        } else if let count = parseFullInfoLimit() {
            unsafe describeStreamInFull(log, counts: counts, limit: count)
        }
    }

    /// How many items of each list FULL shows. nil: the error has been written.
    func parseFullInfoLimit() -> Int? {
        guard isOption(at: 3, "full"),
            arguments.count == 4 || arguments.count == 6 && isOption(at: 4, "count")
        else {
            refuseUnknownSubcommand()
            return nil
        }
        guard let count = arguments.count == 4 ? -1 : parseInteger(at: 5) else { return nil }
        if count < 0 { return 10 }
        return count == 0 ? .max : Int(count)
    }

    private func writeField(_ name: StaticString, _ number: (some BinaryInteger)?) {
        out.writeBulk(name)
        out.writeInteger(orNull: number.map { Int64($0) })
    }

    private func writeField(_ name: StaticString, id: LogID) {
        out.writeBulk(name)
        out.writeBulk(id)
    }

    private func beginMap(_ pairs: Int, name: [UInt8]) {
        out.beginMap(pairs)
        out.writeBulk("name")
        out.writeBulk(name)
    }

    @unsafe private func describeConsumers(of group: ConsumerGroup) {
        unsafe out.beginArray(group.consumerCount)
        for one in unsafe group.consumers {
            beginMap(4, name: one.name)
            unsafe writeField("pending", group.pendingRanks(of: one.name).count)
            writeField("idle", idleMs(since: one.seenMs))
            writeField("inactive", one.activeMs < 0 ? -1 : idleMs(since: one.activeMs))
        }
    }

    private func describeGroups(of log: Log, _ counts: StreamCounts) {
        let groups = unsafe store.consumerGroups(of: log)
        out.beginArray(groups.count)
        for (name, group) in groups {
            beginMap(6, name: name)
            unsafe writeField("consumers", group.consumerCount)
            unsafe writeField("pending", group.pendingRanks().count)
            unsafe describeGroupPosition(group.position, counts)
        }
    }

    private func describeGroupPosition(_ position: ConsumerGroup.Position, _ counts: StreamCounts) {
        writeField("last-delivered-id", id: position.lastID)
        writeField("entries-read", position.entriesRead)
        writeField("lag", counts.lag(entriesRead: position.entriesRead, after: position.lastID))
    }

    private func describeStreamCounts(_ counts: StreamCounts, pairs: Int) {
        out.beginMap(pairs)
        writeField("length", counts.length)
        // There is no radix tree. These are about what Redis would show.
        let nodes = (counts.length + 99) / 100
        writeField("radix-tree-keys", nodes)
        writeField("radix-tree-nodes", nodes + 1)
        writeField("last-generated-id", id: counts.lastID)
        writeField("max-deleted-entry-id", id: counts.deletedIDMax)
        writeField("entries-added", counts.added)
        writeField("recorded-first-entry-id", id: counts.firstID)
    }

    private func describeStream(_ log: Log, _ counts: StreamCounts) {
        describeStreamCounts(counts, pairs: 10)
        unsafe writeField("groups", groupCount(of: log))
        for isLast in [false, true] {
            guard let entry = unsafe firstOrLastEntry(of: log, isLast: isLast) else { return }
            let name: StaticString = isLast ? "last-entry" : "first-entry"
            out.writeBulk(name)
            if let entry { unsafe out.writeStreamEntry(entry) } else { out.writeNull() }
        }
    }

    private func describeStreamInFull(_ log: Log, counts: StreamCounts, limit: Int) {
        describeStreamCounts(counts, pairs: 9)
        out.writeBulk("entries")
        let count = unsafe min(limit, log.count)
        let start = out.count
        var cursor = unsafe makeCursor(log, at: .start)
        var written = 0
        while written < count, !out.isFull, let entry = unsafe store.keyspace.nextEntry(&cursor) {
            unsafe out.writeStreamEntry(entry)
            written += 1
        }
        guard checkCursorComplete(cursor) else { return }
        out.insertArrayHead(written, at: start)
        let groups = unsafe store.consumerGroups(of: log)
        out.writeBulk("groups")
        out.beginArray(groups.count)
        for (name, group) in groups {
            beginMap(7, name: name)
            unsafe describeGroupPosition(group.position, counts)
            unsafe describePending(of: nil, in: group, limit: limit)
            out.writeBulk("consumers")
            unsafe out.beginArray(group.consumerCount)
            for one in unsafe group.consumers {
                beginMap(5, name: one.name)
                writeField("seen-time", one.seenMs)
                writeField("active-time", one.activeMs)
                unsafe describePending(of: one.name, in: group, limit: limit)
            }
        }
    }

    @unsafe private func describePending(
        of consumer: [UInt8]?, in group: ConsumerGroup, limit: Int
    ) {
        let ranks = unsafe group.pendingRanks(of: consumer)
        writeField("pel-count", ranks.count)
        out.writeBulk("pending")
        out.beginArray(min(limit, ranks.count))
        unsafe group.forEachPending(ranks.prefix(limit)) { one in
            out.beginArray(consumer == nil ? 4 : 3)
            out.writeBulk(one.id)
            if consumer == nil { out.writeBulk(one.consumer) }
            out.writeInteger(one.deliveredMs)
            out.writeInteger(one.deliveries)
            return true
        }
    }
}
