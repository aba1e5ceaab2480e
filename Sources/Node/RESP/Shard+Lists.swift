import Storage
import Buffers
import Keyspace
import Machine
import Wire

/// List commands, as in Redis.
extension Shard {
    mutating func list(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        switch facts.command {
        case .lpush: push(words, context, atFront: true, onlyExisting: false, into: &out)
        case .rpush: push(words, context, atFront: false, onlyExisting: false, into: &out)
        case .lpushx: push(words, context, atFront: true, onlyExisting: true, into: &out)
        case .rpushx: push(words, context, atFront: false, onlyExisting: true, into: &out)
        case .lpop: pop(words, context, facts, fromFront: true, into: &out)
        case .rpop: pop(words, context, facts, fromFront: false, into: &out)
        case .llen:
            if let list = lookList(words, context, into: &out) { out.integer(list.count) }
        case .lrange: listRange(words, context, into: &out)
        case .lindex, .lset, .ltrim, .lrem, .linsert, .lpos:
            var walk = ListWalk()
            _ = continueWalk(&walk, facts, words, context, steps: .max, into: &out)
        case .lmove:
            guard let from = unsafe listEnd(words[3]), let to = unsafe listEnd(words[4]) else {
                return out.error(Self.syntaxError)
            }
            moveElement(words, context, fromFront: from, toFront: to, into: &out)
        case .rpoplpush:
            moveElement(words, context, fromFront: false, toFront: true, into: &out)
        default: invariant(false, "not a command about lists")
        }
    }

    // MARK: Finding

    /// The key's list, or an empty one if the key does not exist. nil: the error has been written.
    mutating func lookList(
        _ key: UnsafeRawBufferPointer, _ context: RESPContext, into out: inout RESPWriter
    ) -> ListForm? {
        switch unsafe look(key, context, into: &out) {
        case .refused: return nil
        case .missing: return unsafe ListForm(UnsafeRawBufferPointer(start: nil, count: 0))
        case .record(let record):
            guard record.kind == .list else {
                out.error(Self.wrongType)
                return nil
            }
            return unsafe ListForm(record.value)
        }
    }

    mutating func lookList(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) -> ListForm? {
        unsafe lookList(words[1], context, into: &out)
    }

    mutating func listEnd(_ word: UnsafeRawBufferPointer) -> Bool? {
        if unsafe word.isOption("left") { return true }
        return unsafe word.isOption("right") ? false : nil
    }

    // MARK: Changing

    mutating func splice(
        _ key: UnsafeRawBufferPointer, _ context: RESPContext, _ splice: ListSplice,
        _ event: KeyEvent, isLast: Bool = false, into out: inout RESPWriter
    ) -> Bool {
        var command = unsafe command(.splice, key, context)
        command.splice = splice
        guard write(command, context, event, into: &out) else { return false }
        if isLast { unsafe store.note(.del, key, in: context.table) }
        return true
    }

    /// Encodes an element in a buffer outside the arena.
    mutating func encoded(_ element: UnsafeRawBufferPointer) -> UnsafeRawBufferPointer {
        let bytes = ListForm.elementBytes(element.count)
        let resp = unsafe resp
        let room = unsafe resp.pointee.value.take(bytes)
        unsafe ListForm.write(element, to: room, at: 0)
        return UnsafeRawBufferPointer(room)
    }

    private mutating func push(
        _ words: RESPWords, _ context: RESPContext, atFront: Bool, onlyExisting: Bool,
        into out: inout RESPWriter
    ) {
        guard let list = lookList(words, context, into: &out) else { return }
        if onlyExisting, list.count == 0 { return out.integer(0) }
        let count = list.count + words.count - 2
        var bytes = 0
        for place in 2..<words.count { bytes += unsafe ListForm.elementBytes(words[place].count) }
        let resp = unsafe resp
        let room = unsafe resp.pointee.value.take(bytes)
        var at = 0
        for number in 2..<words.count {
            // The element that is pushed to the front last comes first.
            let place = atFront ? words.count + 1 - number : number
            at += unsafe ListForm.write(words[place], to: room, at: at)
        }
        let change = unsafe ListSplice(
            place: atFront ? 0 : list.used, removed: 0, inserted: UnsafeRawBufferPointer(room),
            countChange: words.count - 2)
        if unsafe splice(words[1], context, change, atFront ? .lpush : .rpush, into: &out) {
            out.integer(count)
        }
    }

    var noBytes: UnsafeRawBufferPointer {
        unsafe UnsafeRawBufferPointer(start: nil, count: 0)
    }

    private mutating func pop(
        _ words: RESPWords, _ context: RESPContext, _ facts: CommandFacts, fromFront: Bool,
        into out: inout RESPWriter
    ) {
        guard words.count <= 3 else { return wrongArity(facts.command, into: &out) }
        var wanted: Int64? = nil
        if words.count == 3 {
            guard let number = unsafe RESPNumber.integer(words[2]), number >= 0 else {
                return out.error("ERR value is out of range, must be positive")
            }
            wanted = number
        }
        guard let list = lookList(words, context, into: &out) else { return }
        guard list.count > 0 else {
            if wanted != nil { out.nullArray() } else { out.null() }
            return
        }
        if wanted == 0 { return out.array(0) }
        let taken = Int(min(wanted ?? 1, Int64(list.count)))
        let before = out.count
        if wanted != nil { out.array(taken) }
        unsafe popIntoReply(
            taken, from: list, words[1], fromFront: fromFront, context, replyStart: before,
            into: &out)
    }

    mutating func moveElement(
        _ words: RESPWords, _ context: RESPContext, fromFront: Bool, toFront: Bool,
        into out: inout RESPWriter
    ) {
        guard let source = lookList(words, context, into: &out) else { return }
        guard source.count > 0 else { return out.null() }
        let isSame = unsafe words[1].isSame(as: words[2])
        guard let target = unsafe lookList(words[2], context, into: &out) else { return }
        guard unsafe isSame || mayOverwrite(words[2], context),
            unsafe mayOverwrite(words[1], context)
        else { return out.error(Self.noPermission) }
        let place = fromFront ? 0 : source.place(before: source.used)
        let (bytes, next) = unsafe source.element(at: place)
        guard store.hasLogRoom(changes: 2, valueBytes: bytes.count * 2) else {
            return writeFailure(.unwritable, into: &out)
        }
        let element = unsafe encoded(bytes)
        let before = out.count
        unsafe out.bulk(bytes)
        let written = out.count
        let removal = unsafe ListSplice(
            place: place, removed: next - place, inserted: noBytes, countChange: -1)
        if isSame {
            guard source.count > 1, fromFront != toFront else { return }
            let isDone = unsafe rotate(
                words[1], context, source, removal, element, toFront, into: &out)
            if !isDone { out.remove(from: before, to: written) }
            return
        }
        let addition = unsafe ListSplice(
            place: toFront ? 0 : target.used, removed: 0, inserted: element, countChange: 1)
        let isLast = source.count == 1
        let isDone =
            unsafe splice(words[2], context, addition, toFront ? .lpush : .rpush, into: &out)
            && splice(
                words[1], context, removal, fromFront ? .lpop : .rpop, isLast: isLast, into: &out)
        if !isDone { out.remove(from: before, to: written) }
    }

    /// Moves an element from one end of its list to the other.
    private mutating func rotate(
        _ key: UnsafeRawBufferPointer, _ context: RESPContext, _ list: ListForm,
        _ removal: ListSplice, _ element: UnsafeRawBufferPointer, _ toFront: Bool,
        into out: inout RESPWriter
    ) -> Bool {
        let left = list.used - removal.removed
        guard
            unsafe splice(key, context, removal, toFront ? .rpop : .lpop, into: &out)
        else { return false }
        let addition = unsafe ListSplice(
            place: toFront ? 0 : left, removed: 0, inserted: element, countChange: 1)
        var command = unsafe command(.splice, key, context)
        command.splice = addition
        command.isSequel = true
        return write(command, context, toFront ? .lpush : .rpush, into: &out)
    }

    // MARK: Reading

    private mutating func listRange(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard let (list, range) = rangeOfList(words, context, into: &out) else { return }
        var place = list.place(of: range.lowerBound)
        if list.used > ReplyMemory.inlineBytesMax {
            let end = list.place(of: range.upperBound)
            if end - place > ReplyMemory.inlineBytesMax {
                let start = out.count
                out.array(range.count)
                _ = longRange(list, place..<end, into: &out, from: start)
                return
            }
        }
        out.array(range.count)
        for _ in range {
            let (bytes, next) = unsafe list.element(at: place)
            unsafe out.bulk(bytes)
            place = next
        }
    }

    /// The list that LRANGE names, and the indexes of the elements it asks for. nil: the reply has
    /// been written.
    mutating func rangeOfList(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) -> (list: ListForm, range: Range<Int>)? {
        guard let first = unsafe integer(words[2], into: &out),
            let last = unsafe integer(words[3], into: &out),
            let list = lookList(words, context, into: &out)
        else { return nil }
        let count = Int64(list.count)
        let start = max(0, first < 0 ? count + first : first)
        let stop = min(count - 1, last < 0 ? count + last : last)
        guard start <= stop, start < count else {
            out.array(0)
            return nil
        }
        return (list, Int(start)..<(Int(stop) + 1))
    }
}
