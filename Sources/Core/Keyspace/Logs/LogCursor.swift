/// Where a reader of a log begins.
public enum LogSeekTarget: Equatable, Sendable {
    case start, end
    case after(LogOffset)
    /// Before the first entry with a greater offset, whether the log has this one or not.
    case beyond(LogOffset)
    /// Before the last entries. The seek walks over them.
    case last(Int)
    /// Before the first entry with this id or a greater one.
    case from(LogID)
    /// After the last entry with this id or a smaller one.
    case through(LogID)
    /// Before the first entry that was appended at this time or later.
    case since(ms: Int64)
}

/// A position between two entries of a log. It is valid until the keyspace changes; a reader that
/// continues later keeps only `offset`.
///
/// It is safe because each call that reads the log through it needs an `unsafe` mark.
@safe public struct LogCursor {
    public enum State: Sendable {
        case ready
        /// The log has no such offset: its entry was trimmed or lost, or belongs to another log.
        case gone
        /// The offset is beyond the log's end. In a cluster its entry may still arrive.
        case ahead
        /// A page has not reached this node.
        case missing
        /// The cursor has skipped `holesLeft` deleted entries.
        case paused
    }

    /// A reader skips this many deleted entries in a fraction of a millisecond.
    public static var holesPerStep: Int { 10_000 }

    public internal(set) var state = State.ready
    /// The offset of this position. `previousEntry` does not update it.
    public internal(set) var offset: LogOffset
    public var holesLeft = Int.max
    /// The reader wants no entry beyond this id, so a deleted one there ends the search.
    public var boundID: LogID?
    let log: Log
    var page: LogPage
    var position: Int

    /// The position of the oldest entry in this page that is not trimmed.
    @unsafe var lowestPosition: Int {
        unsafe page.number == log.state.firstPage ? log.state.firstPosition : 0
    }

    /// This cursor, moved forward past the entries with smaller ids. nil: that leads to another page.
    @unsafe public func advancedWithinPage(to id: LogID) -> LogCursor? {
        guard position < page.count, unsafe id <= page.entry(before: page.count).id else {
            return nil
        }
        var cursor = self
        while case let entry = unsafe page.entry(at: cursor.position), entry.id < id {
            cursor.position += entry.size
            cursor.offset = entry.offset
        }
        return cursor
    }

    fileprivate mutating func stop(_ state: State) -> LogEntry? {
        self.state = state
        return nil
    }

    fileprivate mutating func skipHole() {
        holesLeft -= 1
        if holesLeft <= 0 { state = .paused }
    }
}

/// Why `readBackward` has stopped.
public enum BackwardReadEnd: Equatable, Sendable {
    /// The log has no older entry.
    case start
    case more
    /// The read has skipped `holesMax` deleted entries, the oldest of them at this offset.
    case holes(downTo: LogOffset)
    /// A page has not reached this node.
    case missingPage

    /// A read skips this many deleted entries in about a millisecond.
    public static var holesMax: Int { 100_000 }
}

extension Log {
    /// Whether an offset that names no entry may be that of a removed one, and so is a valid position.
    fileprivate func mayHaveRemoved(_ offset: LogOffset) -> Bool {
        let state = unsafe state
        guard state.hasGaps, offset > state.start, offset < state.end else { return false }
        if unsafe LostRanges.contain(offset.stamp, packed: lostRanges.bytes) { return false }
        if unsafe beganAfter(offset) { return state.hasInheritedGaps }
        // An eventual log may have lost the entry instead.
        return !offset.stamp.isPlain || offset.stamp.milliseconds <= state.deletedIDMax.ms
            || state.hasRemovedImport
    }
}

/// Reading logs. Nothing here allocates, unless it fills an array.
extension Keyspace {
    public func seek(_ log: Log, to target: LogSeekTarget) -> LogCursor {
        var cursor = unsafe LogCursor(
            offset: log.end, log: log, page: log.tailPage, position: log.tailBytes)
        switch target {
        case .end, .after(unsafe log.end): break
        case .start, .after(unsafe log.start), .last(unsafe log.count...):
            cursor.offset = unsafe log.start
            guard let first = unsafe page(log.state.firstPage, of: log) else {
                cursor.state = .missing
                break
            }
            cursor.page = first
            cursor.position = unsafe log.state.firstPosition
        case .after(let offset):
            if unsafe offset > log.start, unsafe offset < log.end {
                unsafe seekBackward(&cursor) { $0.offset <= offset }
            }
            if cursor.state == .ready, cursor.offset != offset, unsafe !log.mayHaveRemoved(offset) {
                cursor.state = unsafe offset > log.end ? .ahead : .gone
            }
            cursor.offset = offset
        case .last(let count):
            cursor.holesLeft = LogCursor.holesPerStep
            for _ in 0..<max(0, count) { _ = unsafe previousEntry(&cursor) }
            if cursor.state == .paused { cursor.state = .ready }
            cursor.holesLeft = .max
            var before = cursor
            cursor.offset = unsafe stepBackward(&before)?.offset ?? log.start
            cursor.state = before.state
        case .beyond(let offset):
            if unsafe offset <= log.start { return unsafe seek(log, to: .start) }
            unsafe seekBackward(&cursor) { $0.offset <= offset }
        case .from(let id): unsafe seekBackward(&cursor) { $0.id < id }
        case .since(let ms): unsafe seekBackward(&cursor) { $0.offset.stamp.milliseconds < ms }
        case .through(let id): unsafe seekBackward(&cursor) { $0.id <= id }
        }
        return cursor
    }

    /// The next entry; nil at the end, or if the cursor's state is not `ready`.
    @unsafe public func nextEntry(_ cursor: inout LogCursor) -> LogEntry? {
        while let entry = unsafe stepForward(&cursor) {
            if !entry.isHole { return entry }
            if let bound = cursor.boundID, entry.id >= bound { break }
            cursor.skipHole()
        }
        return nil
    }

    @unsafe public func previousEntry(_ cursor: inout LogCursor) -> LogEntry? {
        while let entry = unsafe stepBackward(&cursor) {
            if !entry.isHole { return entry }
            if let bound = cursor.boundID, entry.id <= bound { break }
            cursor.skipHole()
        }
        return nil
    }

    /// How many entries follow an offset. Counting walks over them, so it stops at 100,000, or after
    /// a million deleted ones, which take about 10 ms. nil: a page has not reached this node.
    public func entryCount(in log: Log, after offset: LogOffset) -> Int? {
        if unsafe offset <= log.start { return unsafe log.count }
        var cursor = unsafe seek(log, to: .end)
        var count = 0
        var holeCount = 0
        while count < 100_000, holeCount < 1_000_000, let entry = unsafe stepBackward(&cursor),
            entry.offset > offset
        {
            if entry.isHole { holeCount += 1 } else { count += 1 }
        }
        return cursor.state == .missing ? nil : count
    }

    /// Adds the newest entries before an offset to `entries`, newest first. It stops at `limit`, or
    /// before an entry that would exceed `bytesMax` and is not the first.
    public mutating func readBackward(
        _ log: Log, before offset: LogOffset, states: EntryStates = .all, name: [UInt8]? = nil,
        limit: Int, bytesMax: Int, into entries: inout [LogEntry]
    ) -> BackwardReadEnd {
        var cursor = unsafe seek(log, to: .end)
        unsafe seekBackward(&cursor) { $0.offset < offset }
        var bytes = 0
        var holeCount = 0
        while let entry = unsafe stepBackward(&cursor) {
            let hasOtherName = name.map { unsafe !entry.name.elementsEqual($0) } ?? false
            if entry.isHole || hasOtherName || !states.contains(EntryStates(only: entry.state)) {
                holeCount += 1
                if holeCount == BackwardReadEnd.holesMax { return .holes(downTo: entry.offset) }
                continue
            }
            bytes += entry.size
            if entries.count == limit || bytes > bytesMax && !entries.isEmpty { return .more }
            entries.append(entry)
        }
        return cursor.state == .missing ? .missingPage : .start
    }

    /// The next entries in the form that `LogWrite.copied` takes: at least one, if there is one up to
    /// `last`, and no more once `bytesMax` is reached. At `last`, only the cursor's offset is valid.
    @unsafe public mutating func copyEncodedEntries(
        _ cursor: inout LogCursor, through last: LogOffset, bytesMax: Int
    ) -> [UInt8] {
        var copy: [UInt8] = []
        while copy.count < bytesMax, cursor.offset < last, let entry = unsafe stepForward(&cursor),
            entry.offset <= last
        {
            unsafe copy.append(
                contentsOf: cursor.page.entries[cursor.position - entry.size..<cursor.position])
        }
        // The entry at `last` may have been removed.
        cursor.offset = min(cursor.offset, last)
        return copy
    }

    /// Steps over the next entry or hole.
    @unsafe func stepForward(_ cursor: inout LogCursor) -> LogEntry? {
        guard cursor.state == .ready else { return nil }
        while cursor.position == cursor.page.count {
            guard unsafe cursor.page.number < cursor.log.state.tailPage else {
                // The newest entry may have been removed.
                cursor.offset = unsafe cursor.log.end
                return nil
            }
            guard let next = unsafe page(cursor.page.number + 1, of: cursor.log) else {
                return cursor.stop(.missing)
            }
            cursor.page = next
            cursor.position = 0
        }
        let entry = unsafe cursor.page.entry(at: cursor.position)
        cursor.position += entry.size
        cursor.offset = entry.offset
        return entry
    }

    @unsafe func stepBackward(_ cursor: inout LogCursor) -> LogEntry? {
        guard cursor.state == .ready else { return nil }
        while unsafe cursor.position == cursor.lowestPosition {
            guard unsafe cursor.page.number > cursor.log.state.firstPage else { return nil }
            guard
                let before = unsafe page(
                    cursor.page.number - 1, stamp: cursor.page.previous, of: cursor.log)
            else { return cursor.stop(.missing) }
            cursor.page = before
            cursor.position = before.count
        }
        let entry = unsafe cursor.page.entry(before: cursor.position)
        cursor.position -= entry.size
        return entry
    }

    /// Moves a cursor from the end back to the position after the last entry that `isBefore`.
    @unsafe private func seekBackward(
        _ cursor: inout LogCursor, toLastWhere isBefore: (LogEntry) -> Bool
    ) {
        let log = unsafe cursor.log
        let first = unsafe log.state.firstPage
        @unsafe func isPastTarget(_ page: LogPage) -> Bool {
            unsafe page.number > first && (page.count == 0 || !isBefore(page.entry(at: 0)))
        }
        while unsafe isPastTarget(cursor.page) {
            let late = cursor.page
            if late.farNumber > first,
                let far = unsafe page(late.farNumber, stamp: late.far, of: log),
                unsafe isPastTarget(far)
            {
                cursor.page = far
            } else if let before = unsafe page(late.number - 1, stamp: late.previous, of: log) {
                cursor.page = before
            } else {
                return cursor.state = .missing
            }
        }
        cursor.position = cursor.page.count
        while unsafe cursor.position > cursor.lowestPosition {
            let entry = unsafe cursor.page.entry(before: cursor.position)
            if isBefore(entry) { return cursor.offset = entry.offset }
            cursor.position -= entry.size
        }
        cursor.offset = unsafe log.start
    }
}
