import Storage
import Keyspace
import Machine
import Wire

/// Commands that pop from the first non-empty key of several, and their blocking forms.
extension Shard {
    mutating func blocking(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        let command = facts.command
        if command == .lmpop { return popElements(words, context, waitsMs: nil, into: &out) }
        let isCounted = command == .blmpop || command == .bzmpop
        if command == .blmove {
            guard unsafe listEnd(words[3]) != nil, unsafe listEnd(words[4]) != nil else {
                return out.error(Self.syntaxError)
            }
        }
        // For these commands, Redis checks the other arguments before the timeout.
        if isCounted {
            let isList = command == .blmpop
            guard
                popOptions(
                    words.dropFirst(1), isList ? "left" : "min", isList ? "right" : "max",
                    into: &out) != nil
            else { return }
        }
        let timeout = unsafe words[isCounted ? 1 : words.count - 1]
        guard let waitsMs = unsafe timeoutMs(timeout, into: &out) else { return }
        switch command {
        case .blpop, .brpop: popElement(command, words, context, waitsMs, into: &out)
        case .bzpopmin, .bzpopmax: popScore(command, words, context, waitsMs, into: &out)
        case .blmpop: popElements(words.dropFirst(1), context, waitsMs: waitsMs, into: &out)
        case .bzmpop: popFromFirst(words.dropFirst(1), context, waitsMs: waitsMs, into: &out)
        default:
            guard let source = lookList(words, context, into: &out) else { return }
            guard source.count > 0 else {
                return waitOrNothing(waitsMs, .list, isArray: false, into: &out)
            }
            var (fromFront, toFront) = (false, true)
            if command == .blmove {
                fromFront = unsafe listEnd(words[3]) ?? false
                toFront = unsafe listEnd(words[4]) ?? false
            }
            moveElement(words, context, fromFront: fromFront, toFront: toFront, into: &out)
        }
    }

    /// Parses a timeout in seconds and returns milliseconds. 0 means no timeout.
    func timeoutMs(_ word: UnsafeRawBufferPointer, into out: inout RESPWriter) -> UInt64? {
        guard let seconds = unsafe RESPNumber.double(word) else {
            out.error("ERR timeout is not a float or out of range")
            return nil
        }
        guard seconds >= 0 else {
            out.error("ERR timeout is negative")
            return nil
        }
        guard seconds < 0x1p53 else {
            out.error("ERR timeout is out of range")
            return nil
        }
        return UInt64((seconds * 1000).rounded(.up))
    }

    // MARK: Lists

    private mutating func popElement(
        _ command: RESPCommand, _ words: RESPWords, _ context: RESPContext, _ waitsMs: UInt64,
        into out: inout RESPWriter
    ) {
        for place in 1..<(words.count - 1) {
            guard let list = unsafe lookList(words[place], context, into: &out) else { return }
            if list.count == 0 { continue }
            let before = out.count
            out.array(2)
            unsafe out.bulk(words[place])
            return unsafe popIntoReply(
                1, from: list, words[place], fromFront: command == .blpop, context,
                replyStart: before, into: &out)
        }
        waitOrNothing(waitsMs, .list, into: &out)
    }

    /// LMPOP and BLMPOP: `words` begin with the key count.
    private mutating func popElements(
        _ words: RESPWords, _ context: RESPContext, waitsMs: UInt64?, into out: inout RESPWriter
    ) {
        guard let asked = popOptions(words, "left", "right", into: &out) else { return }
        for place in asked.keys {
            guard let list = unsafe lookList(words[place], context, into: &out) else { return }
            if list.count == 0 { continue }
            let count = Int(min(asked.count, Int64(list.count)))
            let before = out.count
            out.array(2)
            unsafe out.bulk(words[place])
            out.array(count)
            return unsafe popIntoReply(
                count, from: list, words[place], fromFront: !asked.isSecond, context,
                replyStart: before, into: &out)
        }
        waitOrNothing(waitsMs, .list, into: &out)
    }

    /// Writes elements to the reply and removes them from the list. If that fails, the error
    /// replaces the whole reply.
    mutating func popIntoReply(
        _ count: Int, from list: ListForm, _ key: UnsafeRawBufferPointer, fromFront: Bool,
        _ context: RESPContext, replyStart: Int, into out: inout RESPWriter
    ) {
        var place = fromFront ? 0 : list.used
        if count > 1, list.used > store.limits.valueBytesMax {
            var end = place
            for _ in 0..<count {
                end = unsafe fromFront ? list.element(at: end).1 : list.place(before: end)
            }
            guard ensureRoomToCopy(abs(end - place), into: &out, from: replyStart) else { return }
        }
        for _ in 0..<count {
            if fromFront {
                let (bytes, next) = unsafe list.element(at: place)
                unsafe out.bulk(bytes)
                place = next
            } else {
                place = list.place(before: place)
                unsafe out.bulk(list.element(at: place).bytes)
            }
        }
        let written = out.count
        let change = unsafe ListSplice(
            place: fromFront ? 0 : place, removed: fromFront ? place : list.used - place,
            inserted: noBytes, countChange: -count)
        let isDone = unsafe splice(
            key, context, change, fromFront ? .lpop : .rpop, isLast: count == list.count,
            into: &out)
        if !isDone { out.remove(from: replyStart, to: written) }
    }

    // MARK: Sorted sets

    private mutating func popScore(
        _ command: RESPCommand, _ words: RESPWords, _ context: RESPContext, _ waitsMs: UInt64,
        into out: inout RESPWriter
    ) {
        for place in 1..<(words.count - 1) {
            guard let members = unsafe lookMembers(words[place], .sortedSet, context, into: &out)
            else { return }
            if members.isEmpty { continue }
            let rank = command == .bzpopmin ? 0 : members.count - 1
            let before = out.count
            out.array(3)
            unsafe out.bulk(words[place])
            let member = members.member(at: rank)
            unsafe out.bulk(member.name)
            out.double(member.score)
            let written = out.count
            let event: KeyEvent = command == .bzpopmin ? .zpopmin : .zpopmax
            let isDone = unsafe remove(
                rank..<(rank + 1), of: members, words[place], context, event, into: &out)
            if !isDone { out.remove(from: before, to: written) }
            return
        }
        waitOrNothing(waitsMs, .sortedSet, into: &out)
    }
}
