import Keyspace
import Storage
import Wire

/// Estimates how many microseconds a command on streams takes. See `Effort.swift`.
extension Call {
    /// To find, write or change one pending entry or one consumer.
    private static var pendingUs: Int { 5 }
    /// A read of up to this many entries is measured. A longer one counts as all that it may be.
    private static var probedEntriesMax: Int { 64 }

    func streamEffortUs() -> Int {
        if metadata.readsStreams { return streamReadEffortUs() }
        guard let index = metadata.keyIndices(in: arguments).first,
            let log = unsafe readableStream(at: index)
        else {
            return 1
        }
        // Parsing may write an error, which is not the reply yet.
        let call = discardingReply()
        // Most estimates need no group, so it is looked up only on demand.
        var group: ConsumerGroup? {
            unsafe index + 1 < arguments.count ? findGroup(at: index + 1, of: log) : nil
        }
        switch metadata.command {
        case .xrange, .xrevrange:
            guard let (ids, count) = call.parseStreamRangeOptions() else { return 1 }
            return unsafe copyEffortUs(
                entries: estimateEntryCount(
                    in: log, from: ids.first, through: ids.last, limit: count), of: log)
        case .xtrim: return unsafe log.bytes >> 16 + 1
        // Each id is searched in a page, which may have a thousand entries.
        case .xdel: return 13 * arguments.count
        case .xack: return Self.pendingUs * arguments.count
        case .xclaim:
            let claimUs = 2 * Self.pendingUs + pendingEntryEffortUs(ofConsumerAt: 3)
            return unsafe claimUs * arguments.count
                + copyEffortUs(entries: arguments.count - 5, of: log)
        case .xautoclaim:
            var isJustID = false
            let count = min(
                call.parseAutoclaimCount(isJustID: &isJustID) ?? 0, ReadBudget.entriesMax)
            return Self.pendingUs * min(count, group?.memberCount ?? 0) + 1
        case .xpending: return group.map { unsafe call.pendingListEffortUs($0) } ?? 1
        case .xgroup where isOption(at: 1, "delconsumer") && arguments.count > 4:
            return unsafe Self.pendingUs
                * (group?.pendingRanks(of: argumentBytes(at: 4)).count ?? 0) + 1
        case .xinfo: return unsafe call.streamInfoEffortUs(log, group: group)
        case .dump:
            return unsafe 2 * log.count + log.bytes / 32
                + groupsEffortUs(of: log, pendingLimit: .max)
        default: return Self.pendingUs
        }
    }

    private func pendingEntryEffortUs(ofConsumerAt index: Int) -> Int {
        Self.pendingUs * ReadBudget.weight(ofConsumer: arguments[index])
    }

    private func copyEffortUs(entries count: Int, of log: Log) -> Int {
        let entries = unsafe max(0, min(count, log.count))
        return unsafe entries / 8 + entries * (log.bytes / max(1, log.count)) / 1024 + 1
    }

    /// How many entries lie between two ids, at most.
    private func estimateEntryCount(
        in log: Log, from first: LogID, through last: LogID, limit count: Int
    ) -> Int {
        if unsafe first > log.lastID { return 0 }
        let limit = unsafe min(count, log.count)
        guard limit > Self.probedEntriesMax else { return limit }
        var cursor = unsafe makeCursor(log, at: .from(first), bound: last)
        var found = 0
        cursor.holesLeft = min(cursor.holesLeft, LogCursor.holesPerStep)
        while let entry = unsafe store.keyspace.nextEntry(&cursor), entry.id <= last {
            found += 1
            if found > Self.probedEntriesMax { return limit }
        }
        return cursor.state == .paused ? limit : found
    }

    /// `ReadBudget` keeps the work within the limit, so a read is never refused.
    private func streamReadEffortUs() -> Int {
        guard let read = discardingReply().parseStreamRead() else { return 1 }
        let limit = budget(of: read).entries
        var effort = 1
        for index in read.keys {
            guard let log = unsafe readableStream(at: index) else { continue }
            let group = unsafe read.group > 0 ? findGroup(at: read.group, of: log) : nil
            let id = LogID(arguments[index + read.keys.count])
            var count = min(limit, group?.memberCount ?? 1)
            var after = id
            if let group { after = unsafe id == nil ? group.position.lastID : nil }
            if let after {
                count = unsafe estimateEntryCount(
                    in: log, from: after.next ?? .max, through: .max, limit: limit)
            }
            unsafe effort += min(copyEffortUs(entries: count, of: log), ReadBudget.bytesMax / 1024)
            if group != nil {
                effort += pendingEntryEffortUs(ofConsumerAt: read.group + 1) * (count + 1)
            }
        }
        return min(effort, Self.commandEffortUsMax)
    }

    @unsafe private func pendingListEffortUs(_ group: ConsumerGroup) -> Int {
        guard arguments.count > 3 else { return unsafe Self.pendingUs * group.consumerCount + 1 }
        guard let range = parsePendingRange() else { return 1 }
        let ranks = unsafe group.pendingRanks(
            of: range.consumer, from: range.first, through: range.last)
        let count = range.idleMsMin > 0 ? ranks.count : min(ranks.count, range.count)
        return count * (range.consumer == nil ? 1 : Self.pendingUs) + 1
    }

    private func streamInfoEffortUs(_ log: Log, group: ConsumerGroup?) -> Int {
        if isOption(at: 1, "consumers") {
            return unsafe Self.pendingUs * (group?.consumerCount ?? 0) + 1
        }
        if isOption(at: 1, "groups") { return unsafe Self.pendingUs * groupCount(of: log) + 1 }
        guard arguments.count > 3, let count = parseFullInfoLimit() else {
            return unsafe copyEffortUs(entries: 2, of: log)
        }
        return unsafe copyEffortUs(entries: count, of: log)
            + groupsEffortUs(of: log, pendingLimit: count)
    }

    /// To go through all groups and consumers, and at most `count` pending entries of each.
    private func groupsEffortUs(of log: Log, pendingLimit count: Int) -> Int {
        unsafe store.consumerGroups(of: log).reduce(0) { effort, one in
            let lists = unsafe 1 + one.group.consumerCount
            let shown = lists * (1 + min(count, one.group.memberCount))
            return effort + Self.pendingUs * min(shown, one.group.memberCount + 1)
        }
    }
}
