import Buffers
import Keyspace
import Safety
import Storage
import Wire

/// List commands, as in Redis.
extension Call {
    // MARK: Finding

    /// The key's list, or an empty one if the key does not exist. nil: the error has been written.
    func lookList(_ key: RawSpan) -> ListEncoding? {
        switch look(key) {
        case .refused: return nil
        case .missing: return unsafe ListEncoding(UnsafeRawBufferPointer(start: nil, count: 0))
        case .record(let record):
            guard unsafe record.kind == .list else {
                out.writeError(RedisError.wrongType)
                return nil
            }
            return unsafe ListEncoding(record.value)
        }
    }

    func lookList() -> ListEncoding? {
        lookList(words[1])
    }

    /// The ends and the timeout of LMOVE, RPOPLPUSH and their blocking forms. nil: the error has been
    /// written.
    public func elementMove() -> (fromFront: Bool, toFront: Bool, waitsMs: UInt64?)? {
        var fromFront = false
        var toFront = true
        if facts.command == .lmove || facts.command == .blmove {
            guard
                (3...4).allSatisfy({
                    words[$0].equalsOption("left") || words[$0].equalsOption("right")
                })
            else {
                out.writeError(RedisError.syntax)
                return nil
            }
            fromFront = words[3].equalsOption("left")
            toFront = words[4].equalsOption("left")
        }
        guard facts.flags.contains(.blocking) else { return (fromFront, toFront, nil) }
        return timeoutMs(words[words.count - 1]).map { (fromFront, toFront, $0) }
    }

    // MARK: Changing

    @unsafe @discardableResult
    func splice(
        _ key: RawSpan, _ splice: ListSplice, _ event: KeyEvent, isLast: Bool = false
    ) -> Bool {
        var command = unsafe command(.splice, key)
        command.splice = splice
        guard unsafe write(command, event: event) else { return false }
        if isLast { note(.del, key) }
        return true
    }

    /// Encodes an element in a buffer outside the arena.
    func encoded(_ element: RawSpan) -> UnsafeRawBufferPointer {
        let bytes = ListEncoding.elementBytes(element.count)
        let room = unsafe scratch.value.reserve(bytes)
        unsafe ListEncoding.write(element.unsafeBuffer, to: room, at: 0)
        return UnsafeRawBufferPointer(room)
    }

    func push(atFront: Bool, onlyExisting: Bool) {
        guard let list = lookList() else { return }
        if onlyExisting, list.count == 0 { return out.writeInteger(0) }
        let count = list.count + words.count - 2
        var bytes = 0
        for place in 2..<words.count { bytes += ListEncoding.elementBytes(words[place].count) }
        let room = unsafe scratch.value.reserve(bytes)
        var at = 0
        for number in 2..<words.count {
            // The element that is pushed to the front last comes first.
            let place = atFront ? words.count + 1 - number : number
            at += unsafe ListEncoding.write(words[place].unsafeBuffer, to: room, at: at)
        }
        let change = unsafe ListSplice(
            offset: atFront ? 0 : list.used, removed: 0, inserted: UnsafeRawBufferPointer(room),
            countChange: words.count - 2)
        if unsafe splice(words[1], change, atFront ? .lpush : .rpush) {
            out.writeInteger(count)
        }
    }

    func pop(fromFront: Bool) {
        guard words.count <= 3 else { return out.wrongArity(facts.command) }
        var wanted: Int64? = nil
        if words.count == 3 {
            guard let number = RESPNumber.parseInteger(words[2]), number >= 0 else {
                return out.writeError("ERR value is out of range, must be positive")
            }
            wanted = number
        }
        guard let list = lookList() else { return }
        guard list.count > 0 else {
            if wanted != nil { out.writeNullArray() } else { out.writeNull() }
            return
        }
        if wanted == 0 { return out.beginArray(0) }
        let taken = Int(min(wanted ?? 1, Int64(list.count)))
        if wanted != nil { out.beginArray(taken) }
        unsafe popIntoReply(taken, from: list, words[1], fromFront: fromFront)
    }

    func moveElement() {
        guard let (fromFront, toFront, waitsMs) = elementMove(), let source = lookList() else {
            return
        }
        guard source.count > 0 else { return waitOrNothing(waitsMs, .list, isArray: false) }
        let isSame = words[1].equals(words[2])
        guard let target = lookList(words[2]) else { return }
        guard isSame || mayOverwrite(words[2]),
            mayOverwrite(words[1])
        else { return out.writeError(RedisError.noPermission) }
        let place = unsafe fromFront ? 0 : source.offset(before: source.used)
        let (bytes, next) = unsafe source.element(at: place)
        guard store.hasJournalCapacity(changes: 2, valueBytes: bytes.count * 2) else {
            return refuse(.unwritable)
        }
        let element = unsafe encoded(bytes.bytes)
        unsafe out.writeBulk(bytes)
        let removal = ListSplice(place: place, removed: next - place, countChange: -1)
        if isSame {
            guard source.count > 1, fromFront != toFront else { return }
            unsafe rotate(words[1], source, removal, element, toFront)
            return
        }
        let addition = unsafe ListSplice(
            offset: toFront ? 0 : target.used, removed: 0, inserted: element, countChange: 1)
        let isLast = source.count == 1
        guard unsafe splice(words[2], addition, toFront ? .lpush : .rpush) else { return }
        unsafe splice(words[1], removal, fromFront ? .lpop : .rpop, isLast: isLast)
    }

    /// Moves an element from one end of its list to the other.
    private func rotate(
        _ key: RawSpan, _ list: ListEncoding, _ removal: ListSplice,
        _ element: UnsafeRawBufferPointer, _ toFront: Bool
    ) {
        let left = list.used - removal.removed
        guard unsafe splice(key, removal, toFront ? .rpop : .lpop) else { return }
        let addition = unsafe ListSplice(
            offset: toFront ? 0 : left, removed: 0, inserted: element, countChange: 1)
        var command = unsafe command(.splice, key)
        command.splice = addition
        command.isContinuation = true
        unsafe write(command, event: toFront ? .lpush : .rpush)
    }

    // MARK: Reading

    func listRange() {
        guard let (list, range) = rangeOfList() else { return }
        var place = unsafe list.offset(ofIndex: range.lowerBound)
        if list.used > ReplyMemory.inlineBytesMax {
            let end = unsafe list.offset(ofIndex: range.upperBound)
            if end - place > ReplyMemory.inlineBytesMax {
                out.beginArray(range.count)
                _ = unsafe longRange(list, place..<end, from: replyStart)
                return
            }
        }
        out.beginArray(range.count)
        for _ in range {
            let (bytes, next) = unsafe list.element(at: place)
            unsafe out.writeBulk(bytes)
            place = next
        }
    }

    /// The list that LRANGE names, and the indexes of the elements it asks for. nil: the reply has
    /// been written.
    func rangeOfList() -> (list: ListEncoding, range: Range<Int>)? {
        guard let first = integer(words[2]),
            let last = integer(words[3]),
            let list = lookList()
        else { return nil }
        let count = Int64(list.count)
        let start = max(0, first < 0 ? count + first : first)
        let stop = min(count - 1, last < 0 ? count + last : last)
        guard start <= stop, start < count else {
            out.beginArray(0)
            return nil
        }
        return (list, Int(start)..<(Int(stop) + 1))
    }
}

extension ListSplice {
    /// A change that only removes.
    init(place: Int, removed: Int, countChange: Int) {
        unsafe self.init(
            offset: place, removed: removed, inserted: .init(start: nil, count: 0),
            countChange: countChange)
    }
}
