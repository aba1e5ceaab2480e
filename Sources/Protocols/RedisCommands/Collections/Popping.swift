import Keyspace
import Storage
import Wire

/// Commands that pop from the first non-empty key of several, and their blocking forms.
extension Call {
    /// BLPOP, BZPOPMIN, BLMPOP and the like.
    func popOrBlock() {
        guard metadata.countAt > 0 else {
            guard let waitsMs = parseTimeoutMs(arguments[arguments.count - 1]) else { return }
            let isList = metadata.command == .blpop || metadata.command == .brpop
            return isList
                ? popListElementOrBlock(waitsMs: waitsMs)
                : popSortedSetMemberOrBlock(waitsMs: waitsMs)
        }
        let rest = withArguments(arguments.dropFirst(1))
        let isList = metadata.command == .blmpop
        // For these commands, Redis checks the other arguments before the timeout.
        guard rest.parsePopOptions(isList ? "left" : "min", isList ? "right" : "max") != nil,
            let waitsMs = parseTimeoutMs(arguments[1])
        else { return }
        if isList {
            rest.popFromFirstList(waitsMs: waitsMs)
        } else {
            rest.popFromFirstSortedSet(waitsMs: waitsMs)
        }
    }

    /// Parses a timeout in seconds and returns milliseconds. 0 means no timeout.
    func parseTimeoutMs(_ argument: RawSpan) -> UInt64? {
        guard let seconds = RESPNumber.parseDouble(argument) else {
            out.writeError("ERR timeout is not a float or out of range")
            return nil
        }
        guard seconds >= 0 else {
            out.writeError("ERR timeout is negative")
            return nil
        }
        guard seconds < 0x1p53 else {
            out.writeError("ERR timeout is out of range")
            return nil
        }
        return UInt64((seconds * 1000).rounded(.up))
    }

    // MARK: Lists

    private func popListElementOrBlock(waitsMs: UInt64) {
        for index in 1..<(arguments.count - 1) {
            guard let list = lookUpList(arguments[index]) else { return }
            if list.count == 0 { continue }
            out.beginArray(2)
            out.writeBulk(arguments[index])
            return unsafe popIntoReply(
                1, from: list, key: arguments[index], fromFront: metadata.command == .blpop)
        }
        blockOrWriteNull(waitsMs, kind: .list)
    }

    /// LMPOP and BLMPOP: `arguments` begin with the key count.
    func popFromFirstList(waitsMs: UInt64?) {
        guard let options = parsePopOptions("left", "right") else { return }
        for index in options.keys {
            guard let list = lookUpList(arguments[index]) else { return }
            if list.count == 0 { continue }
            let count = Int(min(options.count, Int64(list.count)))
            out.beginArray(2)
            out.writeBulk(arguments[index])
            out.beginArray(count)
            return unsafe popIntoReply(
                count, from: list, key: arguments[index], fromFront: !options.isSecond)
        }
        blockOrWriteNull(waitsMs, kind: .list)
    }

    /// Writes elements to the reply and removes them from the list. If that fails, the error
    /// replaces the whole reply.
    @unsafe func popIntoReply(_ count: Int, from list: ListEncoding, key: RawSpan, fromFront: Bool)
    {
        var offset = fromFront ? 0 : list.used
        if count > 1, list.used > store.limits.valueBytesMax {
            var end = offset
            for _ in 0..<count {
                end = unsafe fromFront ? list.element(at: end).1 : list.offset(before: end)
            }
            guard ensureMemoryToCopy(abs(end - offset)) else { return }
        }
        for _ in 0..<count {
            if fromFront {
                let (bytes, next) = unsafe list.element(at: offset)
                unsafe out.writeBulk(bytes)
                offset = next
            } else {
                offset = unsafe list.offset(before: offset)
                unsafe out.writeBulk(list.element(at: offset).bytes)
            }
        }
        let change = ListSplice(
            offset: fromFront ? 0 : offset, removed: fromFront ? offset : list.used - offset,
            countChange: -count)
        unsafe spliceList(
            key, change, event: fromFront ? .lpop : .rpop, isLast: count == list.count)
    }

    // MARK: Sorted sets

    private func popSortedSetMemberOrBlock(waitsMs: UInt64) {
        for index in 1..<(arguments.count - 1) {
            guard let members = lookUpMembers(arguments[index], .sortedSet) else { return }
            if members.isEmpty { continue }
            let rank = metadata.command == .bzpopmin ? 0 : members.count - 1
            out.beginArray(3)
            out.writeBulk(arguments[index])
            let member = unsafe members.member(at: rank)
            out.writeBulk(member.name)
            out.writeDouble(member.score)
            let event: KeyEvent = metadata.command == .bzpopmin ? .zpopmin : .zpopmax
            unsafe removeRanks(rank..<(rank + 1), of: members, key: arguments[index], event: event)
            return
        }
        blockOrWriteNull(waitsMs, kind: .sortedSet)
    }

    /// Handles a command that found no element: blocks the client if that is allowed, or replies
    /// with null.
    func blockOrWriteNull(_ waitsMs: UInt64?, kind: ValueKind, isArray: Bool = true) {
        if let waitsMs, scratch.mayWait {
            scratch.waits = (kind, waitsMs)
        } else if isArray {
            out.writeNullArray()
        } else {
            out.writeNull()
        }
    }
}
