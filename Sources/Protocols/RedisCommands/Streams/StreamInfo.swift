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
    func pendingRange() -> PendingRange? {
        guard (6...9).contains(words.count) else { return failed(RedisError.syntax) }
        var place = 3
        var idleMs = Int64(0)
        if isWord(3, "idle") {
            guard let number = integer(at: 4) else { return nil }
            guard words.count >= 8 else { return failed(RedisError.syntax) }
            place = 5
            idleMs = number
        }
        guard let count = integer(at: place + 2), let first = bound(at: place, isStart: true),
            let last = bound(at: place + 1, isStart: false)
        else { return nil }
        return PendingRange(
            first: first, last: last, count: max(0, Int(count)), idleMsMin: idleMs,
            consumer: place + 3 < words.count ? bytes(at: place + 3) : nil)
    }

    func listPending() {
        guard words.count > 3 else { return summarisePending() }
        guard let range = pendingRange(),
            let (_, group) = unsafe group(at: 2, of: lookStream(at: 1), keyAt: 1)
        else { return }
        let ranks = unsafe group.pendingRanks(
            of: range.consumer, from: range.first, through: range.last)
        var count = 0
        unsafe group.forEachPending(ranks) { one in
            guard count < range.count else { return false }
            let idleMs = idleMs(since: one.deliveredMs)
            guard idleMs >= range.idleMsMin else { return true }
            out.beginArray(4)
            out.bulk(one.id)
            out.writeBulk(one.consumer)
            out.writeInteger(idleMs)
            out.writeInteger(one.deliveries)
            count += 1
            return true
        }
        out.insertArrayHead(count, at: replyStart)
    }

    private func summarisePending() {
        guard let (_, group) = unsafe group(at: 2, of: lookStream(at: 1), keyAt: 1) else { return }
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
                out.bulk($0.id)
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

    func streamInfo() {
        if isWord(1, "help") { return out.help(.xinfo) }
        let found = lookStream(at: 2)
        if case .missing = found { return out.writeError("ERR no such key") }
        guard case .log(let log) = found, let counts = unsafe counts(of: log) else { return }
        if isWord(1, "consumers") {
            if let (_, group) = unsafe group(at: 3, of: found, keyAt: 2) {
                unsafe describeConsumers(of: group)
            }
        } else if isWord(1, "groups") {
            unsafe describeGroups(of: log, counts)
        } else if words.count == 3 {
            unsafe describe(log, counts)
        } else if let count = fullCount() {
            unsafe describe(log, counts, fully: count)
        }
    }

    /// How many items of each list FULL shows. nil: the error has been written.
    func fullCount() -> Int? {
        guard isWord(3, "full"), words.count == 4 || words.count == 6 && isWord(4, "count") else {
            refuseSubcommand()
            return nil
        }
        guard let count = words.count == 4 ? -1 : integer(at: 5) else { return nil }
        if count < 0 { return 10 }
        return count == 0 ? .max : Int(count)
    }

    private func field(_ name: StaticString, _ number: (some BinaryInteger)?) {
        out.writeBulk(name)
        out.integer(orNull: number.map { Int64($0) })
    }

    private func field(_ name: StaticString, id: LogID) {
        out.writeBulk(name)
        out.bulk(id)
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
            unsafe field("pending", group.pendingRanks(of: one.name).count)
            field("idle", idleMs(since: one.seenMs))
            field("inactive", one.activeMs < 0 ? -1 : idleMs(since: one.activeMs))
        }
    }

    private func describeGroups(of log: Log, _ counts: StreamCounts) {
        let groups = unsafe store.consumerGroups(of: log)
        out.beginArray(groups.count)
        for (name, group) in groups {
            beginMap(6, name: name)
            unsafe field("consumers", group.consumerCount)
            unsafe field("pending", group.pendingRanks().count)
            unsafe describe(group.position, counts)
        }
    }

    private func describe(_ position: ConsumerGroup.Position, _ counts: StreamCounts) {
        field("last-delivered-id", id: position.lastID)
        field("entries-read", position.entriesRead)
        field("lag", counts.lag(entriesRead: position.entriesRead, after: position.lastID))
    }

    private func describe(_ counts: StreamCounts, pairs: Int) {
        out.beginMap(pairs)
        field("length", counts.length)
        // There is no radix tree. These are about what Redis would show.
        let nodes = (counts.length + 99) / 100
        field("radix-tree-keys", nodes)
        field("radix-tree-nodes", nodes + 1)
        field("last-generated-id", id: counts.lastID)
        field("max-deleted-entry-id", id: counts.deletedIDMax)
        field("entries-added", counts.added)
        field("recorded-first-entry-id", id: counts.firstID)
    }

    private func describe(_ log: Log, _ counts: StreamCounts) {
        describe(counts, pairs: 10)
        unsafe field("groups", groupCount(of: log))
        for isLast in [false, true] {
            guard let entry = unsafe outerEntry(of: log, isLast: isLast) else { return }
            let name: StaticString = isLast ? "last-entry" : "first-entry"
            out.writeBulk(name)
            if let entry { unsafe out.entry(entry) } else { out.writeNull() }
        }
    }

    private func describe(_ log: Log, _ counts: StreamCounts, fully most: Int) {
        describe(counts, pairs: 9)
        out.writeBulk("entries")
        let count = unsafe min(most, log.count)
        let start = out.count
        var cursor = unsafe seek(log, .start)
        var written = 0
        while written < count, !out.isFull, let entry = unsafe store.nextEntry(&cursor) {
            unsafe out.entry(entry)
            written += 1
        }
        guard isWhole(cursor) else { return }
        out.insertArrayHead(written, at: start)
        let groups = unsafe store.consumerGroups(of: log)
        out.writeBulk("groups")
        out.beginArray(groups.count)
        for (name, group) in groups {
            beginMap(7, name: name)
            unsafe describe(group.position, counts)
            unsafe describePending(of: nil, in: group, most)
            out.writeBulk("consumers")
            unsafe out.beginArray(group.consumerCount)
            for one in unsafe group.consumers {
                beginMap(5, name: one.name)
                field("seen-time", one.seenMs)
                field("active-time", one.activeMs)
                unsafe describePending(of: one.name, in: group, most)
            }
        }
    }

    @unsafe private func describePending(
        of consumer: [UInt8]?, in group: ConsumerGroup, _ most: Int
    ) {
        let ranks = unsafe group.pendingRanks(of: consumer)
        field("pel-count", ranks.count)
        out.writeBulk("pending")
        out.beginArray(min(most, ranks.count))
        unsafe group.forEachPending(ranks.prefix(most)) { one in
            out.beginArray(consumer == nil ? 4 : 3)
            out.bulk(one.id)
            if consumer == nil { out.writeBulk(one.consumer) }
            out.writeInteger(one.deliveredMs)
            out.writeInteger(one.deliveries)
            return true
        }
    }
}
