import Buffers
import Keyspace
import Safety
import Storage
import Wire

/// The progress of a command that searches a list. The list may have millions of elements, so the
/// search can pause after any of them. It continues as long as the list is unchanged.
public struct ListWalk {
    var hasBegun = false
    var cursor = ListCursor(offset: 0, index: 0)
    /// LTRIM: where the remaining part begins, once that is known.
    var first: Int? = nil
    /// LPOS: the options, which only the first step parses.
    var options: PositionOptions?
    /// LPOS: matches still to skip, elements that may still be compared, matches found, and where
    /// the reply begins.
    var toSkip: Int64 = 0
    var elementsLeft = Int.max
    var found: Int64 = 0
    var replyStart = 0
    /// LREM: the elements to remove, in the order in which they were found. Adjacent elements form
    /// one run.
    var removed: [Run] = []
    var removedCount = 0
    /// LREM: the elements that remain between the first run and the last, and how many runs have
    /// been processed for that.
    var kept: [UInt8] = []
    var joined = 0

    struct PositionOptions {
        var rank: Int64 = 1
        var count: Int64? = nil
        var comparedMax: Int64 = 0
    }

    /// Adjacent elements, by their positions. A position in a list always fits into 32 bits.
    struct Run {
        var start: UInt32
        var end: UInt32
    }

    public init() {}

    /// Marks an element for removal.
    mutating func markForRemoval(_ element: Range<Int>) {
        removedCount += 1
        let run = Run(start: UInt32(element.lowerBound), end: UInt32(element.upperBound))
        guard let last = removed.last else { return removed.append(run) }
        if last.end == run.start {
            removed[removed.count - 1].end = run.end
        } else if run.end == last.start {
            removed[removed.count - 1].start = run.start
        } else {
            removed.append(run)
        }
    }
}

/// Commands that search a list, by index or by element. Each makes one change at the end, whether
/// the search took one turn or many.
extension Call {
    /// LRANGE: how many bytes are copied in one step.
    private static var rangeStepBytes: Int { 256 * 1024 }

    // MARK: By index

    /// Moves the cursor to an index, starting from the nearer end of the list. False: it is not
    /// there yet.
    @unsafe private func seekListIndex(
        _ index: Int, walk: inout ListWalk, in list: ListEncoding, steps: Int
    )
        -> Bool
    {
        if !walk.hasBegun {
            walk.hasBegun = true
            walk.cursor = list.cursorAtNearerEnd(to: index)
        }
        return unsafe list.moveCursor(&walk.cursor, to: index, steps: steps)
    }

    func replyWithListElement(_ walk: inout ListWalk, steps: Int) -> Bool {
        guard let list = lookUpList() else { return true }
        guard list.count > 0 else {
            out.writeNull()
            return true
        }
        guard let number = parseInteger(arguments[2]) else { return true }
        let index = number < 0 ? Int64(list.count) + number : number
        guard index >= 0, index < Int64(list.count) else {
            out.writeNull()
            return true
        }
        guard unsafe seekListIndex(Int(index), walk: &walk, in: list, steps: steps) else {
            return false
        }
        unsafe out.writeBulk(list.element(at: walk.cursor.offset).bytes)
        return true
    }

    /// Writes the next elements of a long LRANGE reply.
    func continueListRangeReply(_ walk: inout ListWalk, steps: Int) -> Bool {
        guard let (list, range) = parseListRange() else { return true }
        if walk.first == nil {
            guard unsafe seekListIndex(range.lowerBound, walk: &walk, in: list, steps: steps) else {
                return false
            }
            walk.first = walk.cursor.offset
            walk.replyStart = out.count
            out.beginArray(range.count)
        }
        let from = walk.cursor.offset
        var left = steps
        var isDone = false
        // Elements may be long, so their bytes are counted, too.
        while !isDone, left > 0, walk.cursor.offset - from < Self.rangeStepBytes {
            isDone = unsafe list.moveCursor(
                &walk.cursor, to: range.upperBound, steps: min(left, 64))
            left -= 64
        }
        let offsets = from..<walk.cursor.offset
        return unsafe !replyWithLongListRange(list, offsets: offsets, from: walk.replyStart)
            || isDone
    }

    func setListElement(_ walk: inout ListWalk, steps: Int) -> Bool {
        guard let list = lookUpList() else { return true }
        guard list.count > 0 else {
            out.writeError("ERR no such key")
            return true
        }
        guard let number = parseInteger(arguments[2]) else { return true }
        let index = number < 0 ? Int64(list.count) + number : number
        guard index >= 0, index < Int64(list.count) else {
            out.writeError("ERR index out of range")
            return true
        }
        guard unsafe seekListIndex(Int(index), walk: &walk, in: list, steps: steps) else {
            return false
        }
        let offset = walk.cursor.offset
        let next = unsafe list.element(at: offset).next
        let change = unsafe ListSplice(
            offset: offset, removed: next - offset, inserted: encodeListElement(arguments[3]),
            countChange: 0)
        if unsafe spliceList(arguments[1], change, event: .lset) { out.writeOK() }
        return true
    }

    func trimList(_ walk: inout ListWalk, steps: Int) -> Bool {
        guard let begin = parseInteger(arguments[2]),
            let end = parseInteger(arguments[3]),
            let list = lookUpList()
        else { return true }
        let count = Int64(list.count)
        let start = max(0, begin < 0 ? count + begin : begin)
        let stop = min(count - 1, end < 0 ? count + end : end)
        if count == 0 || (start == 0 && stop == count - 1) {
            out.writeOK()
            return true
        }
        guard start <= stop, start < count else {
            let change = ListSplice(offset: 0, removed: list.used, countChange: -list.count)
            if unsafe spliceList(arguments[1], change, event: .ltrim, isLast: true) {
                out.writeOK()
            }
            return true
        }
        if walk.first == nil {
            guard unsafe seekListIndex(Int(start), walk: &walk, in: list, steps: steps) else {
                return false
            }
            walk.first = walk.cursor.offset
            walk.hasBegun = false
        }
        guard let from = walk.first,
            unsafe seekListIndex(Int(stop) + 1, walk: &walk, in: list, steps: steps)
        else {
            return false
        }
        let kept = from..<walk.cursor.offset
        if unsafe trim(arguments[1], list: list, to: kept, elements: Int(start)...Int(stop)) {
            out.writeOK()
        }
        return true
    }

    /// Removes everything before and after a part of a list.
    @unsafe private func trim(
        _ key: RawSpan, list: ListEncoding, to kept: Range<Int>, elements: ClosedRange<Int>
    ) -> Bool {
        let headCount = elements.lowerBound
        let count = elements.count
        let from = kept.lowerBound
        let to = kept.upperBound
        var change = ListSplice(offset: 0, removed: from, countChange: count - list.count)
        if from == 0 {
            change.offset = to
            change.removed = list.used - to
        } else if to < list.used, shouldTrimInPlace(of: list, keeping: kept.count) {
            let tail = list.count - headCount - count
            change.countChange = -headCount
            let second = ListSplice(offset: kept.count, removed: list.used - to, countChange: -tail)
            return unsafe spliceAtomically(key, first: change, second: second)
        } else if to < list.used {
            let buffer = unsafe scratch.value.reserve(kept.count)
            unsafe list.copy(kept, to: buffer)
            change.removed = list.used
            unsafe change.inserted = UnsafeRawBufferPointer(buffer)
        }
        return unsafe spliceList(key, change, event: .ltrim)
    }

    /// Whether LTRIM cuts off each end, instead of copying and journaling the elements that stay.
    /// The second cut must not fail, so the memory and the journal need space for both.
    private func shouldTrimInPlace(of list: ListEncoding, keeping bytes: Int) -> Bool {
        bytes > 64 << 10 && !store.isDrafting && store.keyspace.freeBytes > 2 * list.used
            && store.hasJournalCapacity(changes: 4, valueBytes: 0)
    }

    /// Makes both cuts of LTRIM in one transaction.
    @unsafe private func spliceAtomically(_ key: RawSpan, first: ListSplice, second: ListSplice)
        -> Bool
    {
        let isAlone = store.transactions.current == 0
        if isAlone { store.beginAtomicWrites() }
        var command = unsafe makeCommand(.splice, key)
        command.splice = first
        var isDone = unsafe write(command, event: nil)
        if isDone { isDone = unsafe spliceList(key, second, event: .ltrim) }
        if isAlone { store.endAtomicWrites() }
        // A write to a strong table is durable only once the end record is synced.
        if isAlone, store.commitPoint.waitsForDisk { store.holdRepliesUntilSynced() }
        return isDone
    }

    // MARK: By element

    func insertListElement(_ walk: inout ListWalk, steps: Int) -> Bool {
        let isBefore = arguments[2].equalsOption("before")
        guard isBefore || arguments[2].equalsOption("after") else {
            out.writeError(RedisError.syntax)
            return true
        }
        guard let list = lookUpList() else { return true }
        guard list.count > 0 else {
            out.writeInteger(0)
            return true
        }
        var left = steps
        guard
            let pivot = unsafe list.findElement(
                arguments[3].unsafeBuffer, from: &walk.cursor, isForward: true, steps: &left)
        else {
            guard walk.cursor.offset == list.used else { return false }
            out.writeInteger(-1)
            return true
        }
        let count = list.count + 1
        let change = unsafe ListSplice(
            offset: isBefore ? pivot.lowerBound : pivot.upperBound, removed: 0,
            inserted: encodeListElement(arguments[4]), countChange: 1)
        if unsafe spliceList(arguments[1], change, event: .linsert) { out.writeInteger(count) }
        return true
    }

    func removeListElements(_ walk: inout ListWalk, steps: Int) -> Bool {
        guard let wanted = parseInteger(arguments[2]), let list = lookUpList() else { return true }
        let isForward = wanted >= 0
        let limit = wanted == 0 ? UInt64.max : wanted.magnitude
        if !walk.hasBegun {
            walk.hasBegun = true
            walk.cursor = isForward ? list.start : list.end
        }
        if walk.joined == 0 {
            var left = steps
            while walk.removedCount < limit,
                let match = unsafe list.findElement(
                    arguments[3].unsafeBuffer, from: &walk.cursor, isForward: isForward,
                    steps: &left)
            { walk.markForRemoval(match) }
            let isAtEnd = walk.cursor.offset == (isForward ? list.used : 0)
            guard isAtEnd || walk.removedCount >= limit else { return false }
        }
        guard let first = walk.removed.first, let last = walk.removed.last else {
            out.writeInteger(0)
            return true
        }
        guard unsafe copyKeptElements(&walk, of: list, isForward: isForward, steps: steps) else {
            return false
        }
        let offset = Int(min(first.start, last.start))
        let end = Int(max(first.end, last.end))
        let isDone = unsafe walk.kept.withUnsafeBytes { kept in
            let change = unsafe ListSplice(
                offset: offset, removed: end - offset, inserted: kept,
                countChange: -walk.removedCount)
            return unsafe spliceList(
                arguments[1], change, event: .lrem, isLast: walk.removedCount == list.count)
        }
        if isDone { out.writeInteger(walk.removedCount) }
        return true
    }

    /// Copies the elements that remain between the runs to remove. False: there are more to copy.
    @unsafe private func copyKeptElements(
        _ walk: inout ListWalk, of list: ListEncoding, isForward: Bool, steps: Int
    )
        -> Bool
    {
        let runs = walk.removed.count
        walk.joined = max(1, walk.joined)
        let until = steps < runs - walk.joined ? walk.joined + steps : runs
        while walk.joined < until {
            let index = isForward ? walk.joined : runs - walk.joined
            let before = walk.removed[isForward ? index - 1 : index]
            let behind = walk.removed[isForward ? index : index - 1]
            unsafe list.append(Int(before.end)..<Int(behind.start), to: &walk.kept)
            walk.joined += 1
        }
        return walk.joined == runs
    }

    func findListPositions(_ walk: inout ListWalk, steps: Int) -> Bool {
        if walk.options == nil { walk.options = parseListPositionOptions() }
        guard let options = walk.options,
            let list = lookUpList()
        else { return true }
        guard list.count > 0 else {
            if options.count != nil { out.beginArray(0) } else { out.writeNull() }
            return true
        }
        let isForward = options.rank > 0
        if !walk.hasBegun {
            walk.hasBegun = true
            walk.cursor = isForward ? list.start : list.end
            // `Int64.min` has no positive counterpart: Redis 7.0 treats it as the first match from
            // the end.
            walk.toSkip = options.rank == .min ? 0 : Int64(clamping: options.rank.magnitude) - 1
            if options.comparedMax > 0 { walk.elementsLeft = Int(options.comparedMax) }
            walk.replyStart = out.count
        }
        var isEnough = false
        var left = min(steps, walk.elementsLeft)
        while !isEnough {
            let before = left
            let match = unsafe list.findElement(
                arguments[2].unsafeBuffer, from: &walk.cursor, isForward: isForward, steps: &left)
            walk.elementsLeft -= before - left
            guard match != nil else { break }
            if walk.toSkip > 0 {
                walk.toSkip -= 1
                continue
            }
            out.writeInteger(isForward ? walk.cursor.index - 1 : walk.cursor.index)
            guard let count = options.count else { return true }
            walk.found += 1
            isEnough = count > 0 && walk.found == count
        }
        let isAtEnd = walk.cursor.offset == (isForward ? list.used : 0)
        guard isEnough || isAtEnd || walk.elementsLeft == 0 else { return false }
        if options.count != nil {
            out.insertArrayHead(Int(walk.found), at: walk.replyStart)
        } else {
            out.writeNull()
        }
        return true
    }

    /// Parses the options of LPOS. nil: the error has been written.
    private func parseListPositionOptions() -> ListWalk.PositionOptions? {
        var options = ListWalk.PositionOptions()
        for index in stride(from: 3, to: arguments.count, by: 2) {
            guard index + 1 < arguments.count else {
                out.writeError(RedisError.syntax)
                return nil
            }
            let value = arguments[index + 1]
            if arguments[index].equalsOption("rank") {
                guard let number = parseInteger(value) else { return nil }
                if number == 0 {
                    out.writeError(
                        "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list"
                    )
                    return nil
                }
                options.rank = number
            } else if arguments[index].equalsOption("count") {
                guard let number = RESPNumber.parseInteger(value), number >= 0 else {
                    out.writeError("ERR COUNT can't be negative")
                    return nil
                }
                options.count = number
            } else if arguments[index].equalsOption("maxlen") {
                guard let number = RESPNumber.parseInteger(value), number >= 0 else {
                    out.writeError("ERR MAXLEN can't be negative")
                    return nil
                }
                options.comparedMax = number
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
        }
        return options
    }
}
