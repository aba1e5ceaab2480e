import Storage
import Keyspace
import Machine
import Wire

/// Hash commands, as in Redis.
extension Shard {
    mutating func hash(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        if store.keyspace.hasExpiringFields { expireFields(before: facts, words, context.table) }
        switch facts.command {
        case .hexpire, .hpexpire, .hexpireat, .hpexpireat:
            setFieldEnds(facts.command, words, context, into: &out)
        case .httl, .hpttl, .hexpiretime, .hpexpiretime:
            readFieldEnds(facts.command, words, context, into: &out)
        case .hpersist: persistFields(words, context, into: &out)
        case .hset, .hmset: setFields(facts.command, words, context, into: &out)
        case .hsetnx: setNewField(words, context, into: &out)
        case .hdel: removeFields(words, context, into: &out)
        case .hincrby: increaseField(words, context, into: &out)
        case .hincrbyfloat: increaseFieldByFloat(words, context, into: &out)
        case .hrandfield: randomMembers(words, .hash, context, into: &out)
        case .hscan: scanMembers(words, .hash, context, into: &out)
        case .hgetall, .hkeys, .hvals: walkMembers(facts, words, context, into: &out)
        default: readHash(facts.command, words, context, into: &out)
        }
    }

    private mutating func readHash(
        _ command: RESPCommand, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        guard let fields = unsafe lookMembers(words[1], .hash, context, into: &out) else { return }
        switch command {
        case .hget:
            if let field = unsafe fields.find(words[2]) {
                unsafe out.bulk(field.value)
            } else {
                out.null()
            }
        case .hmget:
            out.array(words.count - 2)
            for place in 2..<words.count {
                if let field = unsafe fields.find(words[place]) {
                    unsafe out.bulk(field.value)
                } else {
                    out.null()
                }
            }
        case .hexists: out.boolean(unsafe fields.contains(words[2]))
        case .hlen: out.integer(fields.count)
        default: out.integer(unsafe fields.find(words[2])?.value.count ?? 0)
        }
    }

    private mutating func setFields(
        _ command: RESPCommand, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        guard words.count % 2 == 0 else { return wrongArity(command, into: &out) }
        guard let fields = unsafe lookMembers(words[1], .hash, context, into: &out) else { return }
        let before = fields.count
        var edits = unsafe MemberEdits(in: editsRoom(words, from: 2))
        for place in stride(from: 2, to: words.count, by: 2) {
            unsafe edits.put(words[place], words[place + 1])
        }
        guard let after = unsafe edit(words[1], context, .hash, edits, .hset, into: &out)
        else { return }
        if command == .hset { out.integer(after - before) } else { out.ok() }
    }

    private mutating func setNewField(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard let fields = unsafe lookMembers(words[1], .hash, context, into: &out) else { return }
        if unsafe fields.contains(words[2]) {
            return unsafe replyUnchanged(words[1], context, into: &out)
        }
        var edits = unsafe MemberEdits(in: editsRoom(words, from: 2))
        unsafe edits.put(words[2], words[3])
        if unsafe edit(words[1], context, .hash, edits, .hset, into: &out) != nil {
            out.integer(1)
        }
    }

    private mutating func removeFields(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) {
        removeMembers(words, .hash, context, .hdel, into: &out)
    }

    /// HDEL, SREM and ZREM.
    mutating func removeMembers(
        _ words: RESPWords, _ kind: ValueKind, _ context: RESPContext, _ event: KeyEvent,
        into out: inout RESPWriter
    ) {
        guard let members = unsafe lookMembers(words[1], kind, context, into: &out) else { return }
        let before = members.count
        var edits = unsafe MemberEdits(in: editsRoom(words, from: 2))
        for place in 2..<words.count where unsafe members.contains(words[place]) {
            unsafe edits.remove(words[place])
        }
        guard edits.count > 0 else {
            return unsafe replyUnchanged(words[1], context, into: &out)
        }
        guard let after = unsafe edit(words[1], context, kind, edits, event, into: &out)
        else { return }
        out.integer(before - after)
    }

    private mutating func increaseField(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard let step = unsafe integer(words[3], into: &out),
            let fields = unsafe lookMembers(words[1], .hash, context, into: &out)
        else { return }
        var value: Int64 = 0
        let field = unsafe fields.find(words[2])
        if let field {
            guard let number = unsafe RESPNumber.integer(field.value) else {
                return out.error("ERR hash value is not an integer")
            }
            value = number
        }
        let (sum, isOver) = value.addingReportingOverflow(step)
        if isOver { return out.error("ERR increment or decrement would overflow") }
        var digits = InlineArray<24, UInt8>(repeating: 0)
        var span = digits.mutableSpan
        let isStored = unsafe span.withUnsafeMutableBufferPointer { place in
            var writer = unsafe ByteWriter(
                place.baseAddress.unsafelyUnwrapped, capacity: place.count)
            writer.write(decimal: Int(sum))
            return unsafe setField(
                words, UnsafeRawBufferPointer(writer.written), over: field, context, .hincrby,
                into: &out)
        }
        if isStored { out.integer(sum) }
    }

    /// Sets a field's value. The field keeps its expiry.
    private mutating func setField(
        _ words: RESPWords, _ value: UnsafeRawBufferPointer, over old: Member?,
        _ context: RESPContext,
        _ event: KeyEvent, into out: inout RESPWriter
    ) -> Bool {
        let bytes = unsafe MemberEdits.bytesMax(name: words[2].count, value: value.count)
        var edits = unsafe MemberEdits(in: editsRoom(bytes))
        unsafe edits.put(words[2], value, endMs: old?.endMs ?? 0)
        return unsafe edit(words[1], context, .hash, edits, event, into: &out) != nil
    }

    private mutating func increaseFieldByFloat(
        _ words: RESPWords, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard let step = unsafe RESPNumber.long(words[3]) else {
            return out.error(Self.notFloat)
        }
        guard step.isFinite else { return out.error("ERR value is NaN or Infinity") }
        guard let fields = unsafe lookMembers(words[1], .hash, context, into: &out) else { return }
        var value: RESPNumber.Long = 0
        let field = unsafe fields.find(words[2])
        if let field {
            guard let number = unsafe RESPNumber.long(field.value) else {
                return out.error("ERR hash value is not a float")
            }
            value = number
        }
        value += step
        guard value.isFinite else {
            return out.error("ERR increment would produce NaN or Infinity")
        }
        unsafe RESPNumber.text(value) { digits in
            if unsafe setField(words, digits, over: field, context, .hincrbyfloat, into: &out) {
                unsafe out.bulk(digits)
            }
        }
    }
}
