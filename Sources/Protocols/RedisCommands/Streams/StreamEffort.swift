import Keyspace
import Storage
import Wire

/// Estimates how many microseconds a command on streams takes. See `Effort.swift`.
extension Call {
    /// To find, write or change one pending entry or one consumer.
    private static var pendingUs: Int { 5 }
    /// A read of up to this many entries is measured. A longer one counts as all that it may be.
    private static var probedEntriesMax: Int { 64 }

    func effortOfStreams() -> Int {
        if facts.readsStreams { return effortOfReads() }
        guard let place = facts.keyIndices(in: words).first, let log = unsafe peekStream(at: place)
        else {
            return 1
        }
        // Parsing may write an error, which is not the reply yet.
        let call = silenced()
        let group = unsafe place + 1 < words.count ? group(bytes(at: place + 1), of: log) : nil
        switch facts.command {
        case .xrange, .xrevrange:
            guard let (ids, count) = call.rangeOptions() else { return 1 }
            return unsafe copyUs(reach(in: log, from: ids.first, through: ids.last, count), of: log)
        case .xtrim: return unsafe log.bytes >> 16 + 1
        // Each id is searched in a page, which may have a thousand entries.
        case .xdel: return 13 * words.count
        case .xack: return Self.pendingUs * words.count
        case .xclaim:
            let claimUs = 2 * Self.pendingUs + pendingUs(ofConsumerAt: 3)
            return unsafe claimUs * words.count + copyUs(words.count - 5, of: log)
        case .xautoclaim:
            var isJustID = false
            let count = min(call.autoclaimCount(isJustID: &isJustID) ?? 0, ReadBudget.entriesMax)
            return Self.pendingUs * min(count, group?.memberCount ?? 0) + 1
        case .xpending: return group.map { unsafe call.effortOfPending($0) } ?? 1
        case .xgroup where isWord(1, "delconsumer") && words.count > 4:
            return unsafe Self.pendingUs * (group?.pendingRanks(of: bytes(at: 4)).count ?? 0) + 1
        case .xinfo: return unsafe call.effortOfInfo(log, group)
        case .dump: return unsafe 2 * log.count + log.bytes / 32 + effortOfGroups(of: log, .max)
        default: return Self.pendingUs
        }
    }

    private func pendingUs(ofConsumerAt index: Int) -> Int {
        Self.pendingUs * ReadBudget.weight(ofConsumer: words[index])
    }

    private func copyUs(_ count: Int, of log: Log) -> Int {
        let entries = unsafe max(0, min(count, log.count))
        return unsafe entries / 8 + entries * (log.bytes / max(1, log.count)) / 1024 + 1
    }

    /// How many entries lie between two ids, at most.
    private func reach(in log: Log, from first: LogID, through last: LogID, _ count: Int) -> Int {
        if unsafe first > log.lastID { return 0 }
        let most = unsafe min(count, log.count)
        guard most > Self.probedEntriesMax else { return most }
        var cursor = unsafe seek(log, .from(first), bound: last)
        var found = 0
        cursor.holesLeft = min(cursor.holesLeft, LogCursor.holesPerStep)
        while let entry = unsafe store.nextEntry(&cursor), entry.id <= last {
            found += 1
            if found > Self.probedEntriesMax { return most }
        }
        return cursor.state == .paused ? most : found
    }

    /// `ReadBudget` keeps the work within the limit, so a read is never refused.
    private func effortOfReads() -> Int {
        guard let read = silenced().streamRead() else { return 1 }
        let most = budget(of: read).entries
        var effort = 1
        for place in read.keys {
            guard let log = unsafe peekStream(at: place) else { continue }
            let group = unsafe read.group > 0 ? group(bytes(at: read.group), of: log) : nil
            let id = LogID(words[place + read.keys.count])
            var count = min(most, group?.memberCount ?? 1)
            var after = id
            if let group { after = unsafe id == nil ? group.position.lastID : nil }
            if let after {
                count = unsafe reach(in: log, from: after.next ?? .max, through: .max, most)
            }
            unsafe effort += min(copyUs(count, of: log), ReadBudget.bytesMax / 1024)
            if group != nil { effort += pendingUs(ofConsumerAt: read.group + 1) * (count + 1) }
        }
        return min(effort, Self.commandEffortUsMax)
    }

    @unsafe private func effortOfPending(_ group: ConsumerGroup) -> Int {
        guard words.count > 3 else { return unsafe Self.pendingUs * group.consumerCount + 1 }
        guard let range = pendingRange() else { return 1 }
        let ranks = unsafe group.pendingRanks(
            of: range.consumer, from: range.first, through: range.last)
        let count = range.idleMsMin > 0 ? ranks.count : min(ranks.count, range.count)
        return count * (range.consumer == nil ? 1 : Self.pendingUs) + 1
    }

    private func effortOfInfo(_ log: Log, _ group: ConsumerGroup?) -> Int {
        if isWord(1, "consumers") { return unsafe Self.pendingUs * (group?.consumerCount ?? 0) + 1 }
        if isWord(1, "groups") { return unsafe Self.pendingUs * groupCount(of: log) + 1 }
        guard words.count > 3, let count = fullCount() else { return unsafe copyUs(2, of: log) }
        return unsafe copyUs(count, of: log) + effortOfGroups(of: log, count)
    }

    /// To go through all groups and consumers, and at most `count` pending entries of each.
    private func effortOfGroups(of log: Log, _ count: Int) -> Int {
        unsafe store.consumerGroups(of: log).reduce(0) { effort, one in
            let lists = unsafe 1 + one.group.consumerCount
            let shown = lists * (1 + min(count, one.group.memberCount))
            return effort + Self.pendingUs * min(shown, one.group.memberCount + 1)
        }
    }
}
