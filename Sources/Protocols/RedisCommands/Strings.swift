public import Buffers
public import Keyspace
import Safety
public import Storage
public import Wire

/// String commands, with the options of Redis, the conflicts between them, and its order of checks.
extension Call {
    // MARK: Reading

    @inlinable @inline(__always)
    public func getString() { _ = replyWithValue(arguments[1]) }

    /// Writes the value as the reply. False: the reply is an error.
    @inlinable @inline(__always)
    func replyWithValue(_ key: RawSpan) -> Bool {
        switch lookUp(key) {
        case .refused: return false
        case .missing: out.writeNull()
        case .record(let record):
            if unsafe !record.kind.isString {
                out.writeError(RedisError.wrongType)
                return false
            }
            if unsafe record.valueCount > ReplyMemory.inlineBytesMax {
                return unsafe scratch.replyWithLongValue(
                    record, of: &store, for: context.caller, to: &out)
            }
            unsafe out.writeBulk(stringValue(of: record))
        }
        return true
    }

    /// The key's record, which must be a string. nil: an error has been written. `.some(nil)`: the key
    /// does not exist.
    func lookUpString(_ key: RawSpan) -> Record?? {
        switch lookUp(key) {
        case .refused: return nil
        case .missing: return unsafe .some(nil)
        case .record(let record):
            guard unsafe record.kind.isString else {
                out.writeError(RedisError.wrongType)
                return nil
            }
            return unsafe record
        }
    }

    func getManyStrings() {
        out.beginArray(arguments.count - 1)
        for index in 1..<arguments.count {
            let before = out.count
            switch lookUp(arguments[index]) {
            case .refused:
                out.rewind(to: before)
                out.writeNull()
            case .missing: out.writeNull()
            case .record(let record):
                if unsafe !record.kind.isString {
                    out.writeNull()
                } else if unsafe record.valueCount <= ReplyMemory.inlineBytesMax {
                    unsafe out.writeBulk(stringValue(of: record))
                } else if unsafe !scratch.replyWithLongValue(
                    record, of: &store, for: context.caller, to: &out)
                {
                    return out.replaceReply(
                        from: replyStart, withError: RedisError.outOfClientMemory)
                }
            }
        }
    }

    func replyWithStringLength() {
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        guard let record = unsafe record else { return out.writeInteger(0) }
        unsafe out.writeInteger(stringValue(of: record).count)
    }

    func getStringRange() {
        guard var start = parseInteger(arguments[2]), var end = parseInteger(arguments[3]) else {
            return
        }
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        guard let record = unsafe record else { return out.writeBulk("") }
        let text = unsafe stringValue(of: record)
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
        var argumentIndex: Int
        var unitMs: Int64
        var isRelative: Bool
    }

    /// SET without options.
    @inlinable @inline(always)
    public func setStringWithoutOptions() {
        if put(arguments[1], kind: .bytes, bytes: arguments[2], event: .set) {
            out.writeOK()
        }
    }

    func setString() {
        var command = unsafe makeCommand(
            .put, arguments[1], value: Value(.bytes, arguments[2].unsafeBuffer))
        var lifetime: Lifetime? = nil
        var keepsTTL = false
        var returnsOldValue = false
        var index = 3
        while index < arguments.count {
            let option = arguments[index]
            if option.equalsOption("nx"), command.condition != .present {
                command.condition = .absent
            } else if option.equalsOption("xx"), command.condition != .absent {
                command.condition = .present
            } else if option.equalsOption("get") {
                returnsOldValue = true
            } else if option.equalsOption("keepttl"), lifetime == nil {
                keepsTTL = true
            } else if !keepsTTL, index + 1 < arguments.count,
                let next = Self.parseLifetime(option, at: index + 1, previous: lifetime)
            {
                lifetime = next
                index += 1
            } else {
                return out.writeError(RedisError.syntax)
            }
            index += 1
        }
        if keepsTTL { command.expiry = .keep }
        if let lifetime {
            guard let time = parseExpiryTime(lifetime, arguments[lifetime.argumentIndex]) else {
                return
            }
            command.expiry = .at(time)
        }
        if returnsOldValue, !replyWithValue(arguments[1]) { return }
        guard let reply = unsafe writeReturningOutcome(command, event: .set) else { return }
        let isSet = reply.status != .conditionFailed
        if isSet, lifetime != nil { emitEvent(.expire, key: arguments[1]) }
        if returnsOldValue { return }
        if isSet { out.writeOK() } else { out.writeNull() }
    }

    /// Reads EX, PX, EXAT or PXAT. nil: it is none of these, or it conflicts with an earlier one.
    private static func parseLifetime(
        _ option: RawSpan, at argumentIndex: Int, previous former: Lifetime?
    ) -> Lifetime? {
        var made: Lifetime
        if option.equalsOption("ex") {
            made = Lifetime(argumentIndex: argumentIndex, unitMs: 1000, isRelative: true)
        } else if option.equalsOption("px") {
            made = Lifetime(argumentIndex: argumentIndex, unitMs: 1, isRelative: true)
        } else if option.equalsOption("exat") {
            made = Lifetime(argumentIndex: argumentIndex, unitMs: 1000, isRelative: false)
        } else if option.equalsOption("pxat") {
            made = Lifetime(argumentIndex: argumentIndex, unitMs: 1, isRelative: false)
        } else {
            return nil
        }
        if let former, former.unitMs != made.unitMs || former.isRelative != made.isRelative {
            return nil
        }
        made.argumentIndex = argumentIndex
        return made
    }

    /// When a time to live ends, in milliseconds since 1970. nil: the time is invalid, and the
    /// error has been written.
    private func parseExpiryTime(_ lifetime: Lifetime, _ argument: RawSpan) -> Int64? {
        guard let number = parseInteger(argument) else { return nil }
        guard number > 0, number <= Int64.max / lifetime.unitMs else {
            refuseInvalidExpiry()
            return nil
        }
        let milliseconds = number * lifetime.unitMs
        guard lifetime.isRelative else { return milliseconds }
        let (time, overflows) = milliseconds.addingReportingOverflow(store.wallMs)
        if overflows {
            refuseInvalidExpiry()
            return nil
        }
        return time
    }

    func refuseInvalidExpiry() {
        out.writeError("ERR invalid expire time in '", metadata.command.rawValue, tail: "' command")
    }

    func setIfAbsent() {
        let command = unsafe makeCommand(
            .put, arguments[1], value: Value(.bytes, arguments[2].unsafeBuffer), condition: .absent)
        guard let reply = unsafe writeReturningOutcome(command, event: .set) else { return }
        out.writeBoolean(reply.status != .conditionFailed)
    }

    func setWithExpiry(unitMs: Int64) {
        let lifetime = Lifetime(argumentIndex: 2, unitMs: unitMs, isRelative: true)
        guard let time = parseExpiryTime(lifetime, arguments[2]) else { return }
        guard put(arguments[1], kind: .bytes, bytes: arguments[3], expiry: .at(time), event: .set)
        else { return }
        emitEvent(.expire, key: arguments[1])
        out.writeOK()
    }

    func getAndSet() {
        guard replyWithValue(arguments[1]) else { return }
        put(arguments[1], kind: .bytes, bytes: arguments[2], event: .set)
    }

    func getAndDelete() {
        guard replyWithValue(arguments[1]) else { return }
        delete(arguments[1], event: .del)
    }

    func getAndSetExpiry() {
        var lifetime: Lifetime? = nil
        var persists = false
        var index = 2
        while index < arguments.count {
            let option = arguments[index]
            if option.equalsOption("persist"), lifetime == nil {
                persists = true
            } else if !persists, index + 1 < arguments.count,
                let next = Self.parseLifetime(option, at: index + 1, previous: lifetime)
            {
                lifetime = next
                index += 1
            } else {
                return out.writeError(RedisError.syntax)
            }
            index += 1
        }
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        guard let record = unsafe record else { return out.writeNull() }
        var expiry = Expiry.keep
        if let lifetime {
            guard let time = parseExpiryTime(lifetime, arguments[lifetime.argumentIndex]) else {
                return
            }
            expiry = .at(time)
        }
        unsafe out.writeBulk(stringValue(of: record))
        if case .at(let time) = expiry {
            setExpiry(of: arguments[1], to: time)
        } else if persists, unsafe record.expiresAt != 0 {
            unsafe write(makeCommand(.expire, arguments[1], expiry: .never), event: .persist)
        }
    }

    /// All or nothing: no record is overwritten unless the client may overwrite all of them.
    func setManyStrings(onlyNew: Bool) {
        guard arguments.count % 2 == 1 else {
            return out.writeWrongArityError(onlyNew ? .msetnx : .mset)
        }
        for index in stride(from: 1, to: arguments.count, by: 2) {
            if onlyNew, writableKeyExists(arguments[index]) {
                out.writeInteger(0)
                return
            }
            if let status = refusalToReplaceKey(at: index) { return refuseWrite(status) }
        }
        for index in stride(from: 1, to: arguments.count, by: 2) {
            guard put(arguments[index], kind: .bytes, bytes: arguments[index + 1], event: .set)
            else { return }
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
    func replaceBytes(
        _ removed: Range<Int>, of record: Record?, with added: RawSpan,
        key: RawSpan, event: KeyEvent
    ) -> Int? {
        let old = unsafe stringValueOrEmpty(of: record)
        let count = old.count - removed.count + added.count
        guard count <= store.limits.valueBytesMax else {
            out.replaceReply(from: replyStart, withError: Self.tooLong)
            return nil
        }
        let isStored: Bool
        if unsafe record?.kind == .bytes {
            var command = unsafe makeCommand(.splice, key)
            unsafe command.value.kind = .bytes
            command.splice = unsafe ListSplice(
                offset: removed.lowerBound, removed: removed.count, inserted: added.unsafeBuffer,
                countChange: 0)
            isStored = unsafe write(command, event: event)
        } else {
            let buffer = unsafe scratch.value.reserve(count)
            var writer = unsafe ByteWriter(over: buffer)
            writer.write(old.extracting(..<removed.lowerBound))
            writer.write(added)
            writer.write(old.extracting(removed.upperBound...))
            isStored = unsafe put(
                key, kind: .bytes, bytes: buffer.bytes, expiry: .keep, event: event)
        }
        return isStored ? count : nil
    }

    func appendToString() {
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        let end = unsafe record.map { unsafe stringValue(of: $0).count } ?? 0
        let count = unsafe replaceBytes(
            end..<end, of: record, with: arguments[2], key: arguments[1], event: .append)
        if let count { out.writeInteger(count) }
    }

    func setStringRange() {
        guard let offset = parseInteger(arguments[2]) else { return }
        guard offset >= 0 else { return out.writeError("ERR offset is out of range") }
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        let end = unsafe record.map { unsafe stringValue(of: $0).count } ?? 0
        let added = arguments[3]
        if added.count == 0 { return out.writeInteger(end) }
        guard offset <= Int64(store.limits.valueBytesMax - added.count) else {
            return out.writeError(Self.tooLong)
        }
        let count = unsafe overwriteBytes(
            with: added, at: Int(offset), of: record, end: end, key: arguments[1], event: .setrange)
        if let count { out.writeInteger(count) }
    }

    /// Overwrites a part of a key's text, which ends at `end`. A gap after the old end is filled
    /// with zeros. Returns the new length; nil when the error has been written.
    func overwriteBytes(
        with added: RawSpan, at start: Int, of record: Record?, end: Int,
        key: RawSpan, event: KeyEvent
    ) -> Int? {
        if start <= end {
            return unsafe replaceBytes(
                start..<max(start, min(end, start + added.count)), of: record, with: added,
                key: key, event: event)
        }
        let zeros = [UInt8](repeating: 0, count: start - end)
        let padded = zeros + Array(added)
        return unsafe replaceBytes(
            end..<end, of: record, with: padded.bytes, key: key, event: event)
    }

    func incrementByArgument(isNegative: Bool) {
        guard let step = parseInteger(arguments[2]) else { return }
        if isNegative, step == Int64.min { return out.writeError("ERR decrement would overflow") }
        increment(by: isNegative ? -step : step)
    }

    func increment(by step: Int64) {
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        var value: Int64 = 0
        if let record = unsafe record {
            guard let number = unsafe parseInteger(stringValue(of: record)) else { return }
            value = number
        }
        let (sum, overflows) = value.addingReportingOverflow(step)
        if overflows { return out.writeError("ERR increment or decrement would overflow") }
        let isStored = RESPNumber.withText(decimal: sum) {
            unsafe storeNumber($0, replacing: record, key: arguments[1], event: .incrby)
        }
        if isStored { out.writeInteger(sum) }
    }

    /// Stores a number. A JSON number stays JSON, any other value becomes bytes.
    private func storeNumber(
        _ digits: RawSpan, replacing record: Record?, key: RawSpan, event: KeyEvent
    ) -> Bool {
        var kind = ValueKind.bytes
        if let record = unsafe record, unsafe record.kind == .json,
            unsafe record.value.first != UInt8(ascii: "\"")
        {
            kind = .json
        }
        return put(key, kind: kind, bytes: digits, expiry: .keep, event: event)
    }

    func incrementByFloat() {
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        var value: RESPNumber.Long = 0
        if let record = unsafe record {
            guard let number = unsafe RESPNumber.parseLongDouble(stringValue(of: record)) else {
                return out.writeError("ERR value is not a valid float")
            }
            value = number
        }
        guard let step = RESPNumber.parseLongDouble(arguments[2]) else {
            return out.writeError("ERR value is not a valid float")
        }
        value += step
        guard value.isFinite else {
            return out.writeError("ERR increment would produce NaN or Infinity")
        }
        RESPNumber.withText(of: value) { digits in
            if unsafe storeNumber(digits, replacing: record, key: arguments[1], event: .incrbyfloat)
            {
                out.writeBulk(digits)
            }
        }
    }
}
