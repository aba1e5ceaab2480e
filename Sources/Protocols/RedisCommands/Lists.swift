import Buffers
import Keyspace
import Safety
import Storage
import Wire

/// List commands, as in Redis.
extension Call {
    // MARK: Finding

    /// The key's list, or an empty one if the key does not exist. nil: the error has been written.
    func lookUpList(_ key: RawSpan) -> ListEncoding? {
        switch lookUp(key) {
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

    func lookUpList() -> ListEncoding? {
        lookUpList(arguments[1])
    }

    /// The ends and the timeout of LMOVE, RPOPLPUSH and their blocking forms. nil: the error has been
    /// written.
    public func parseListMove() -> (fromFront: Bool, toFront: Bool, waitsMs: UInt64?)? {
        var fromFront = false
        var toFront = true
        if metadata.command == .lmove || metadata.command == .blmove {
            guard
                (3...4).allSatisfy({
                    arguments[$0].equalsOption("left") || arguments[$0].equalsOption("right")
                })
            else {
                out.writeError(RedisError.syntax)
                return nil
            }
            fromFront = arguments[3].equalsOption("left")
            toFront = arguments[4].equalsOption("left")
        }
        guard metadata.flags.contains(.blocking) else { return (fromFront, toFront, nil) }
        return parseTimeoutMs(arguments[arguments.count - 1]).map { (fromFront, toFront, $0) }
    }

    // MARK: Changing

    @unsafe @discardableResult
    func spliceList(
        _ key: RawSpan, _ splice: ListSplice, event: KeyEvent, isLast: Bool = false
    ) -> Bool {
        var command = unsafe makeCommand(.splice, key)
        command.splice = splice
        guard unsafe write(command, event: event) else { return false }
        if isLast { emitEvent(.del, key: key) }
        return true
    }

    /// Encodes an element in a buffer outside the arena.
    func encodeListElement(_ element: RawSpan) -> UnsafeRawBufferPointer {
        let bytes = ListEncoding.elementBytes(element.count)
        let buffer = unsafe scratch.value.reserve(bytes)
        unsafe ListEncoding.write(element.unsafeBuffer, to: buffer, at: 0)
        return UnsafeRawBufferPointer(buffer)
    }

    func pushListElements(atFront: Bool, onlyExisting: Bool) {
        guard let list = lookUpList() else { return }
        if onlyExisting, list.count == 0 { return out.writeInteger(0) }
        let count = list.count + arguments.count - 2
        var bytes = 0
        for index in 2..<arguments.count {
            bytes += ListEncoding.elementBytes(arguments[index].count)
        }
        let buffer = unsafe scratch.value.reserve(bytes)
        var at = 0
        for position in 2..<arguments.count {
            // The element that is pushed to the front last comes first.
            let index = atFront ? arguments.count + 1 - position : position
            at += unsafe ListEncoding.write(arguments[index].unsafeBuffer, to: buffer, at: at)
        }
        let change = unsafe ListSplice(
            offset: atFront ? 0 : list.used, removed: 0, inserted: UnsafeRawBufferPointer(buffer),
            countChange: arguments.count - 2)
        if unsafe spliceList(arguments[1], change, event: atFront ? .lpush : .rpush) {
            out.writeInteger(count)
        }
    }

    func popListElements(fromFront: Bool) {
        guard arguments.count <= 3 else { return out.writeWrongArityError(metadata.command) }
        var wanted: Int64? = nil
        if arguments.count == 3 {
            guard let number = RESPNumber.parseInteger(arguments[2]), number >= 0 else {
                return out.writeError("ERR value is out of range, must be positive")
            }
            wanted = number
        }
        guard let list = lookUpList() else { return }
        guard list.count > 0 else {
            if wanted != nil { out.writeNullArray() } else { out.writeNull() }
            return
        }
        if wanted == 0 { return out.beginArray(0) }
        let popCount = Int(min(wanted ?? 1, Int64(list.count)))
        if wanted != nil { out.beginArray(popCount) }
        unsafe popIntoReply(popCount, from: list, key: arguments[1], fromFront: fromFront)
    }

    func moveListElement() {
        guard let (fromFront, toFront, waitsMs) = parseListMove(), let source = lookUpList() else {
            return
        }
        guard source.count > 0 else {
            return blockOrWriteNull(waitsMs, kind: .list, isArray: false)
        }
        let isSame = arguments[1].equals(arguments[2])
        guard let target = lookUpList(arguments[2]) else { return }
        guard isSame || mayOverwrite(arguments[2]),
            mayOverwrite(arguments[1])
        else { return out.writeError(RedisError.noPermission) }
        let offset = unsafe fromFront ? 0 : source.offset(before: source.used)
        let (bytes, next) = unsafe source.element(at: offset)
        guard store.hasJournalCapacity(changes: 2, valueBytes: bytes.count * 2) else {
            return refuseWrite(.unwritable)
        }
        let element = unsafe encodeListElement(bytes.bytes)
        unsafe out.writeBulk(bytes)
        let removal = ListSplice(offset: offset, removed: next - offset, countChange: -1)
        if isSame {
            guard source.count > 1, fromFront != toFront else { return }
            unsafe rotateList(
                arguments[1], list: source, removal: removal, element: element, toFront: toFront)
            return
        }
        let addition = unsafe ListSplice(
            offset: toFront ? 0 : target.used, removed: 0, inserted: element, countChange: 1)
        let isLast = source.count == 1
        guard unsafe spliceList(arguments[2], addition, event: toFront ? .lpush : .rpush) else {
            return
        }
        unsafe spliceList(arguments[1], removal, event: fromFront ? .lpop : .rpop, isLast: isLast)
    }

    /// Moves an element from one end of its list to the other.
    private func rotateList(
        _ key: RawSpan, list: ListEncoding, removal: ListSplice,
        element: UnsafeRawBufferPointer, toFront: Bool
    ) {
        let left = list.used - removal.removed
        guard unsafe spliceList(key, removal, event: toFront ? .rpop : .lpop) else { return }
        let addition = unsafe ListSplice(
            offset: toFront ? 0 : left, removed: 0, inserted: element, countChange: 1)
        var command = unsafe makeCommand(.splice, key)
        command.splice = addition
        command.isContinuation = true
        unsafe write(command, event: toFront ? .lpush : .rpush)
    }

    // MARK: Reading

    func replyWithListRange() {
        guard let (list, range) = parseListRange() else { return }
        var offset = unsafe list.offset(ofIndex: range.lowerBound)
        if list.used > ReplyMemory.inlineBytesMax {
            let end = unsafe list.offset(ofIndex: range.upperBound)
            if end - offset > ReplyMemory.inlineBytesMax {
                out.beginArray(range.count)
                _ = unsafe replyWithLongListRange(list, offsets: offset..<end, from: replyStart)
                return
            }
        }
        out.beginArray(range.count)
        for _ in range {
            let (bytes, next) = unsafe list.element(at: offset)
            unsafe out.writeBulk(bytes)
            offset = next
        }
    }

    /// The list that LRANGE names, and the indexes of the elements it asks for. nil: the reply has
    /// been written.
    func parseListRange() -> (list: ListEncoding, range: Range<Int>)? {
        guard let first = parseInteger(arguments[2]),
            let last = parseInteger(arguments[3]),
            let list = lookUpList()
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
    init(offset: Int, removed: Int, countChange: Int) {
        unsafe self.init(
            offset: offset, removed: removed, inserted: .init(start: nil, count: 0),
            countChange: countChange)
    }
}
