import Keyspace
import Storage
import Wire

/// Commands that pop from the first non-empty key of several, and their blocking forms.
extension Call {
    /// BLPOP, BZPOPMIN, BLMPOP and the like.
    func popOrWait() {
        guard facts.countAt > 0 else {
            guard let waitsMs = timeoutMs(words[words.count - 1]) else { return }
            let isList = facts.command == .blpop || facts.command == .brpop
            return isList ? popElement(waitsMs) : popScore(waitsMs)
        }
        let rest = with(words.dropFirst(1))
        let isList = facts.command == .blmpop
        // For these commands, Redis checks the other arguments before the timeout.
        guard rest.popOptions(isList ? "left" : "min", isList ? "right" : "max") != nil,
            let waitsMs = timeoutMs(words[1])
        else { return }
        if isList {
            rest.popElements(waitsMs: waitsMs)
        } else {
            rest.popFromFirst(waitsMs: waitsMs)
        }
    }

    /// Parses a timeout in seconds and returns milliseconds. 0 means no timeout.
    func timeoutMs(_ word: RawSpan) -> UInt64? {
        guard let seconds = RESPNumber.parseDouble(word) else {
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

    private func popElement(_ waitsMs: UInt64) {
        for place in 1..<(words.count - 1) {
            guard let list = lookList(words[place]) else { return }
            if list.count == 0 { continue }
            out.beginArray(2)
            out.writeBulk(words[place])
            return unsafe popIntoReply(
                1, from: list, words[place], fromFront: facts.command == .blpop)
        }
        waitOrNothing(waitsMs, .list)
    }

    /// LMPOP and BLMPOP: `words` begin with the key count.
    func popElements(waitsMs: UInt64?) {
        guard let asked = popOptions("left", "right") else { return }
        for place in asked.keys {
            guard let list = lookList(words[place]) else { return }
            if list.count == 0 { continue }
            let count = Int(min(asked.count, Int64(list.count)))
            out.beginArray(2)
            out.writeBulk(words[place])
            out.beginArray(count)
            return unsafe popIntoReply(count, from: list, words[place], fromFront: !asked.isSecond)
        }
        waitOrNothing(waitsMs, .list)
    }

    /// Writes elements to the reply and removes them from the list. If that fails, the error
    /// replaces the whole reply.
    @unsafe func popIntoReply(
        _ count: Int, from list: ListEncoding, _ key: RawSpan, fromFront: Bool
    ) {
        var place = fromFront ? 0 : list.used
        if count > 1, list.used > store.limits.valueBytesMax {
            var end = place
            for _ in 0..<count {
                end = unsafe fromFront ? list.element(at: end).1 : list.offset(before: end)
            }
            guard ensureRoomToCopy(abs(end - place)) else { return }
        }
        for _ in 0..<count {
            if fromFront {
                let (bytes, next) = unsafe list.element(at: place)
                unsafe out.writeBulk(bytes)
                place = next
            } else {
                place = unsafe list.offset(before: place)
                unsafe out.writeBulk(list.element(at: place).bytes)
            }
        }
        let change = ListSplice(
            place: fromFront ? 0 : place, removed: fromFront ? place : list.used - place,
            countChange: -count)
        unsafe splice(key, change, fromFront ? .lpop : .rpop, isLast: count == list.count)
    }

    // MARK: Sorted sets

    private func popScore(_ waitsMs: UInt64) {
        for place in 1..<(words.count - 1) {
            guard let members = lookMembers(words[place], .sortedSet) else { return }
            if members.isEmpty { continue }
            let rank = facts.command == .bzpopmin ? 0 : members.count - 1
            out.beginArray(3)
            out.writeBulk(words[place])
            let member = unsafe members.member(at: rank)
            out.writeBulk(member.name)
            out.writeDouble(member.score)
            let event: KeyEvent = facts.command == .bzpopmin ? .zpopmin : .zpopmax
            unsafe remove(rank..<(rank + 1), of: members, words[place], event)
            return
        }
        waitOrNothing(waitsMs, .sortedSet)
    }

    /// Handles a command that found no element: blocks the client if that is allowed, or replies
    /// with null.
    func waitOrNothing(_ waitsMs: UInt64?, _ kind: ValueKind, isArray: Bool = true) {
        if let waitsMs, scratch.mayWait {
            scratch.waits = (kind, waitsMs)
        } else if isArray {
            out.writeNullArray()
        } else {
            out.writeNull()
        }
    }
}
