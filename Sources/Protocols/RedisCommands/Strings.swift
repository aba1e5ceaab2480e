public import Buffers
public import Keyspace
import Safety
public import Storage
public import Wire

/// String commands, with the options of Redis, the conflicts between them, and its order of checks.
extension Call {
    // MARK: Reading

    @inlinable @inline(__always)
    public func get() { _ = answerValue(words[1]) }

    /// Writes the value as the reply. False: the reply is an error.
    @inlinable @inline(__always)
    func answerValue(_ key: RawSpan) -> Bool {
        switch look(key) {
        case .refused: return false
        case .missing: out.writeNull()
        case .record(let record):
            if unsafe !record.kind.isString {
                out.writeError(RedisError.wrongType)
                return false
            }
            if unsafe record.valueCount > ReplyMemory.inlineBytesMax {
                return unsafe scratch.writeLong(record, of: &store, to: &out)
            }
            unsafe out.writeBulk(text(record))
        }
        return true
    }

    /// The key's record, which must be a string; nil if the key does not exist. If `isRefused` is
    /// set, the error has been written.
    func string(_ key: RawSpan, isRefused: inout Bool) -> Record? {
        switch look(key) {
        case .refused:
            isRefused = true
            return nil
        case .missing: return nil
        case .record(let record):
            guard unsafe record.kind.isString else {
                out.writeError(RedisError.wrongType)
                isRefused = true
                return nil
            }
            return unsafe record
        }
    }

    func getMany() {
        out.beginArray(words.count - 1)
        for place in 1..<words.count {
            let before = out.count
            switch look(words[place]) {
            case .refused:
                out.rewind(to: before)
                out.writeNull()
            case .missing: out.writeNull()
            case .record(let record):
                if unsafe !record.kind.isString {
                    out.writeNull()
                } else if unsafe record.valueCount <= ReplyMemory.inlineBytesMax {
                    unsafe out.writeBulk(text(record))
                } else if unsafe !scratch.writeLong(record, of: &store, to: &out) {
                    return out.replaceReply(from: replyStart, withError: RedisError.outOfRoom)
                }
            }
        }
    }

    func stringLength() {
        var isRefused = false
        let record = unsafe string(words[1], isRefused: &isRefused)
        if isRefused { return }
        guard let record = unsafe record else { return out.writeInteger(0) }
        unsafe out.writeInteger(text(record).count)
    }

    func getRange() {
        guard var start = integer(words[2]), var end = integer(words[3]) else { return }
        var isRefused = false
        let record = unsafe string(words[1], isRefused: &isRefused)
        if isRefused { return }
        guard let record = unsafe record else { return out.writeBulk("") }
        let text = unsafe text(record)
        let count = Int64(text.count)
        if start < 0, end < 0, start > end { return out.writeBulk("") }
        if start < 0 { start = max(0, count + start) }
        if end < 0 { end = max(0, count + end) }
        if end >= count { end = count - 1 }
        guard start <= end, count > 0 else { return out.writeBulk("") }
        out.writeBulk(text.extracting(Int(start)...Int(end)))
    }

    // MARK: Setting

    /// A time to live, as the options specify it.
    struct Lifetime {
        var word: Int
        var unitMs: Int64
        var isRelative: Bool
    }

    /// SET without options.
    @inlinable @inline(always)
    public func setPlain() {
        if put(words[1], .bytes, words[2], event: .set) {
            out.writeOK()
        }
    }

    func set() {
        var command = unsafe command(.put, words[1], value: Value(.bytes, words[2].unsafeBuffer))
        var lifetime: Lifetime? = nil
        var keeps = false
        var answersOld = false
        var place = 3
        while place < words.count {
            let option = words[place]
            if option.equalsOption("nx"), command.condition != .present {
                command.condition = .absent
            } else if option.equalsOption("xx"), command.condition != .absent {
                command.condition = .present
            } else if option.equalsOption("get") {
                answersOld = true
            } else if option.equalsOption("keepttl"), lifetime == nil {
                keeps = true
            } else if !keeps, place + 1 < words.count,
                let next = Self.lifetime(option, at: place + 1, lifetime)
            {
                lifetime = next
                place += 1
            } else {
                return out.writeError(RedisError.syntax)
            }
            place += 1
        }
        if keeps { command.expiry = .keep }
        if let lifetime {
            guard let time = time(lifetime, words[lifetime.word]) else { return }
            command.expiry = .at(time)
        }
        if answersOld, !answerValue(words[1]) { return }
        guard let reply = unsafe outcome(ofWriting: command, event: .set) else { return }
        let isSet = reply.status != .conditionFailed
        if isSet, lifetime != nil { note(.expire, words[1]) }
        if answersOld { return }
        if isSet { out.writeOK() } else { out.writeNull() }
    }

    /// Reads EX, PX, EXAT or PXAT. nil: it is none of these, or it conflicts with an earlier one.
    private static func lifetime(
        _ option: RawSpan, at word: Int, _ former: Lifetime?
    ) -> Lifetime? {
        var made: Lifetime
        if option.equalsOption("ex") {
            made = Lifetime(word: word, unitMs: 1000, isRelative: true)
        } else if option.equalsOption("px") {
            made = Lifetime(word: word, unitMs: 1, isRelative: true)
        } else if option.equalsOption("exat") {
            made = Lifetime(word: word, unitMs: 1000, isRelative: false)
        } else if option.equalsOption("pxat") {
            made = Lifetime(word: word, unitMs: 1, isRelative: false)
        } else {
            return nil
        }
        if let former, former.unitMs != made.unitMs || former.isRelative != made.isRelative {
            return nil
        }
        made.word = word
        return made
    }

    /// When a time to live ends, in milliseconds since 1970. nil: the time is invalid, and the
    /// error has been written.
    private func time(_ lifetime: Lifetime, _ word: RawSpan) -> Int64? {
        guard let number = integer(word) else { return nil }
        guard number > 0, number <= Int64.max / lifetime.unitMs else {
            badExpiry()
            return nil
        }
        let milliseconds = number * lifetime.unitMs
        guard lifetime.isRelative else { return milliseconds }
        let (time, overflows) = milliseconds.addingReportingOverflow(store.wallMs)
        if overflows {
            badExpiry()
            return nil
        }
        return time
    }

    func badExpiry() {
        out.error("ERR invalid expire time in '", facts.command.rawValue, "' command")
    }

    func setIfAbsent() {
        let command = unsafe command(
            .put, words[1], value: Value(.bytes, words[2].unsafeBuffer), condition: .absent)
        guard let reply = unsafe outcome(ofWriting: command, event: .set) else { return }
        out.writeBoolean(reply.status != .conditionFailed)
    }

    func setExpiring(unitMs: Int64) {
        let lifetime = Lifetime(word: 2, unitMs: unitMs, isRelative: true)
        guard let time = time(lifetime, words[2]) else { return }
        guard put(words[1], .bytes, words[3], expiry: .at(time), event: .set) else { return }
        note(.expire, words[1])
        out.writeOK()
    }

    func getSet() {
        guard answerValue(words[1]) else { return }
        put(words[1], .bytes, words[2], event: .set)
    }

    func getDelete() {
        guard answerValue(words[1]) else { return }
        delete(words[1], event: .del)
    }

    func getExpiring() {
        var lifetime: Lifetime? = nil
        var persists = false
        var place = 2
        while place < words.count {
            let option = words[place]
            if option.equalsOption("persist"), lifetime == nil {
                persists = true
            } else if !persists, place + 1 < words.count,
                let next = Self.lifetime(option, at: place + 1, lifetime)
            {
                lifetime = next
                place += 1
            } else {
                return out.writeError(RedisError.syntax)
            }
            place += 1
        }
        var isRefused = false
        let record = unsafe string(words[1], isRefused: &isRefused)
        if isRefused { return }
        guard let record = unsafe record else { return out.writeNull() }
        var expiry = Expiry.keep
        if let lifetime {
            guard let time = time(lifetime, words[lifetime.word]) else { return }
            expiry = .at(time)
        }
        unsafe out.writeBulk(text(record))
        if case .at(let time) = expiry {
            expire(words[1], at: time)
        } else if persists, unsafe record.expiresAt != 0 {
            unsafe write(command(.expire, words[1], expiry: .never), event: .persist)
        }
    }

    /// All or nothing: no record is overwritten unless the client may overwrite all of them.
    func setMany(onlyNew: Bool) {
        guard words.count % 2 == 1 else {
            return out.wrongArity(onlyNew ? .msetnx : .mset)
        }
        for place in stride(from: 1, to: words.count, by: 2) {
            if onlyNew, isThere(words[place]) {
                out.writeInteger(0)
                return
            }
            if let status = refusal(ofReplacing: place) { return refuse(status) }
        }
        for place in stride(from: 1, to: words.count, by: 2) {
            guard put(words[place], .bytes, words[place + 1], event: .set) else { return }
        }
        if onlyNew { out.writeInteger(1) } else { out.writeOK() }
    }

    // MARK: Changing

    private static var tooLong: StaticString {
        "ERR string exceeds maximum allowed size (proto-max-bulk-len)"
    }

    /// Replaces a part of a key's text, and returns the new length; nil when the error has been
    /// written. If the value is stored as bytes, only the part is written, to memory and to the
    /// journal. Any other value is stored anew, as bytes.
    func replace(
        _ removed: Range<Int>, of record: Record?, with added: RawSpan,
        _ key: RawSpan, _ event: KeyEvent
    ) -> Int? {
        let old = unsafe text(orNothing: record)
        let count = old.count - removed.count + added.count
        guard count <= store.limits.valueBytesMax else {
            out.writeError(Self.tooLong)
            return nil
        }
        let isStored: Bool
        if unsafe record?.kind == .bytes {
            var command = unsafe command(.splice, key)
            unsafe command.value.kind = .bytes
            command.splice = unsafe ListSplice(
                offset: removed.lowerBound, removed: removed.count, inserted: added.unsafeBuffer,
                countChange: 0)
            isStored = unsafe write(command, event: event)
        } else {
            let room = unsafe scratch.value.reserve(count)
            var writer = unsafe ByteWriter(over: room)
            writer.write(old.extracting(..<removed.lowerBound))
            writer.write(added)
            writer.write(old.extracting(removed.upperBound...))
            isStored = unsafe put(key, .bytes, room.bytes, expiry: .keep, event: event)
        }
        return isStored ? count : nil
    }

    func append() {
        var isRefused = false
        let record = unsafe string(words[1], isRefused: &isRefused)
        if isRefused { return }
        let end = unsafe record.map { unsafe text($0).count } ?? 0
        let count = unsafe replace(end..<end, of: record, with: words[2], words[1], .append)
        if let count { out.writeInteger(count) }
    }

    func setRange() {
        guard let offset = integer(words[2]) else { return }
        guard offset >= 0 else { return out.writeError("ERR offset is out of range") }
        var isRefused = false
        let record = unsafe string(words[1], isRefused: &isRefused)
        if isRefused { return }
        let end = unsafe record.map { unsafe text($0).count } ?? 0
        let added = words[3]
        if added.count == 0 { return out.writeInteger(end) }
        guard offset <= Int64(store.limits.valueBytesMax - added.count) else {
            return out.writeError(Self.tooLong)
        }
        let count = unsafe write(added, at: Int(offset), of: record, end: end, words[1], .setrange)
        if let count { out.writeInteger(count) }
    }

    /// Overwrites a part of a key's text, which ends at `end`. A gap after the old end is filled
    /// with zeros. Returns the new length; nil when the error has been written.
    func write(
        _ added: RawSpan, at start: Int, of record: Record?, end: Int,
        _ key: RawSpan, _ event: KeyEvent
    ) -> Int? {
        if start <= end {
            return unsafe replace(
                start..<max(start, min(end, start + added.count)), of: record, with: added, key,
                event)
        }
        let zeros = [UInt8](repeating: 0, count: start - end)
        let padded = zeros + Array(added)
        return unsafe replace(end..<end, of: record, with: padded.bytes, key, event)
    }

    func incrementBy(isNegative: Bool) {
        guard let step = integer(words[2]) else { return }
        if isNegative, step == Int64.min { return out.writeError("ERR decrement would overflow") }
        increment(by: isNegative ? -step : step)
    }

    func increment(by step: Int64) {
        var isRefused = false
        let record = unsafe string(words[1], isRefused: &isRefused)
        if isRefused { return }
        var value: Int64 = 0
        if let record = unsafe record {
            guard let number = unsafe integer(text(record)) else { return }
            value = number
        }
        let (sum, overflows) = value.addingReportingOverflow(step)
        if overflows { return out.writeError("ERR increment or decrement would overflow") }
        let isStored = RESPNumber.withText(decimal: sum) {
            unsafe storeNumber($0, record, words[1], .incrby)
        }
        if isStored { out.writeInteger(sum) }
    }

    /// Stores a number. A JSON number stays JSON, any other value becomes bytes.
    private func storeNumber(
        _ digits: RawSpan, _ record: Record?, _ key: RawSpan, _ event: KeyEvent
    ) -> Bool {
        var kind = ValueKind.bytes
        if let record = unsafe record, unsafe record.kind == .json,
            unsafe record.value.first != UInt8(ascii: "\"")
        {
            kind = .json
        }
        return put(key, kind, digits, expiry: .keep, event: event)
    }

    func incrementByFloat() {
        var isRefused = false
        let record = unsafe string(words[1], isRefused: &isRefused)
        if isRefused { return }
        var value: RESPNumber.Long = 0
        if let record = unsafe record {
            guard let number = unsafe RESPNumber.parseLongDouble(text(record)) else {
                return out.writeError("ERR value is not a valid float")
            }
            value = number
        }
        guard let step = RESPNumber.parseLongDouble(words[2]) else {
            return out.writeError("ERR value is not a valid float")
        }
        value += step
        guard value.isFinite else {
            return out.writeError("ERR increment would produce NaN or Infinity")
        }
        RESPNumber.withText(of: value) { digits in
            if unsafe storeNumber(digits, record, words[1], .incrbyfloat) {
                out.writeBulk(digits)
            }
        }
    }
}
