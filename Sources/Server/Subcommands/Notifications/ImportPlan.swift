/// Which lines an import sends, in which order, and with which times.
///
/// It holds about 50 bytes for each line, and each key once. The values stay in the file.
struct ImportPlan {
    struct Entry {
        let place: ImportFile.Place
        fileprivate let keyNumber: UInt32
        let identity: EntryIdentity
        let givenTimeMs: Int64
        /// Later than the given time, if that is taken by another entry of the inbox.
        fileprivate(set) var timeMs: Int64
    }

    /// The entries of one key, oldest first.
    struct Inbox {
        let key: [UInt8]
        let positions: Range<Int>
    }

    /// Collects the lines of a file.
    struct Builder {
        fileprivate var entries: [Entry] = []
        fileprivate var keys: [[UInt8]] = []
        private var keyNumbers: [[UInt8]: UInt32] = [:]

        mutating func add(_ line: ImportLine, at place: ImportFile.Place) {
            let keyNumber = keyNumbers[line.key] ?? UInt32(keys.count)
            if keyNumber == keys.count {
                keyNumbers[line.key] = keyNumber
                keys.append(line.key)
            }
            entries.append(
                Entry(
                    place: place, keyNumber: keyNumber, identity: line.identity,
                    givenTimeMs: line.timeMs, timeMs: line.timeMs))
        }
    }

    private(set) var entries: [Entry]
    private(set) var inboxes: [Inbox] = []
    /// The lines that are left out, because a later one has the same id.
    private(set) var replacedCount = 0
    /// The lines that are left out, because the table would drop them at once.
    private(set) var droppedCount = 0

    init(_ lines: consuming Builder, limits: InboxLimits) {
        entries = exchange(&lines.entries, with: [])
        entries.sort {
            ($0.keyNumber, $0.givenTimeMs, $0.place.line)
                < ($1.keyNumber, $1.givenTimeMs, $1.place.line)
        }
        var start = 0
        var keptCount = 0
        for (keyNumber, key) in lines.keys.enumerated() {
            let end = entries[start...].firstIndex { $0.keyNumber != keyNumber } ?? entries.count
            separateTimes(in: start..<end)
            let kept = selectKept(in: start..<end, limits: limits)
            let positions = keptCount..<keptCount + kept.count
            entries.replaceSubrange(positions, with: kept)
            if !kept.isEmpty { inboxes.append(Inbox(key: key, positions: positions)) }
            keptCount += kept.count
            start = end
        }
        entries.removeLast(entries.count - keptCount)
    }

    /// A node takes only rising times. This depends on nothing but the file, so a repeat gets the
    /// same times, and finds its entries.
    private mutating func separateTimes(in positions: Range<Int>) {
        for position in positions.dropFirst() {
            let earliestMs = entries[position - 1].timeMs + 1
            entries[position].timeMs = max(entries[position].timeMs, earliestMs)
        }
    }

    /// The entries that the inbox would have in the end, if all were sent.
    private mutating func selectKept(in positions: Range<Int>, limits: InboxLimits) -> [Entry] {
        var kept: [Entry] = []
        var ids: Set<EntryIdentity> = []
        for position in positions.reversed() {
            let entry = entries[position]
            if entry.identity.isID, !ids.insert(entry.identity).inserted {
                replacedCount += 1
            } else if limits.drops(timeMs: entry.timeMs, newerCount: kept.count) {
                droppedCount += 1
            } else {
                kept.append(entry)
            }
        }
        return kept.reversed()
    }
}

/// What `keep` and `keep_for` leave in an inbox at one moment.
struct InboxLimits: Equatable {
    var keep: Int
    var oldestTimeMs: Int64 = 0

    func drops(timeMs: Int64, newerCount: Int) -> Bool {
        newerCount >= keep || timeMs < oldestTimeMs
    }
}
