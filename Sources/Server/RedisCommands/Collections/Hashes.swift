import Keyspace
import Storage
import Wire

/// Hash commands, as in Redis.
extension Call {
    func readHash() {
        guard let fields = unsafe lookMembers(words[1], .hash) else { return }
        switch facts.command {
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

    func setFields() {
        guard words.count % 2 == 0 else { return out.wrongArity(facts.command) }
        guard let fields = unsafe lookMembers(words[1], .hash) else { return }
        let before = fields.count
        var edits = unsafe MemberEdits(in: editsRoom(from: 2))
        for place in stride(from: 2, to: words.count, by: 2) {
            unsafe edits.put(words[place], words[place + 1])
        }
        guard let after = unsafe edit(words[1], .hash, edits, .hset) else { return }
        if facts.command == .hset { out.integer(after - before) } else { out.ok() }
    }

    func setNewField() {
        guard let fields = unsafe lookMembers(words[1], .hash) else { return }
        if unsafe fields.contains(words[2]) {
            return unsafe replyUnchanged(words[1])
        }
        var edits = unsafe MemberEdits(in: editsRoom(from: 2))
        unsafe edits.put(words[2], words[3])
        if unsafe edit(words[1], .hash, edits, .hset) != nil {
            out.integer(1)
        }
    }

    /// HDEL, SREM and ZREM.
    func removeMembers(_ kind: ValueKind, _ event: KeyEvent) {
        guard let members = unsafe lookMembers(words[1], kind) else { return }
        let before = members.count
        var edits = unsafe MemberEdits(in: editsRoom(from: 2))
        for place in 2..<words.count where unsafe members.contains(words[place]) {
            unsafe edits.remove(words[place])
        }
        guard edits.count > 0 else {
            return unsafe replyUnchanged(words[1])
        }
        guard let after = unsafe edit(words[1], kind, edits, event) else { return }
        out.integer(before - after)
    }

    func increaseField() {
        guard let step = unsafe integer(words[3]),
            let fields = unsafe lookMembers(words[1], .hash)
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
            return unsafe setField(UnsafeRawBufferPointer(writer.written), over: field, .hincrby)
        }
        if isStored { out.integer(sum) }
    }

    /// Sets a field's value. The field keeps its expiry.
    private func setField(_ value: UnsafeRawBufferPointer, over old: Member?, _ event: KeyEvent)
        -> Bool
    {
        let bytes = unsafe MemberEdits.bytesMax(name: words[2].count, value: value.count)
        var edits = unsafe MemberEdits(in: editsRoom(bytes))
        unsafe edits.put(words[2], value, endMs: old?.endMs ?? 0)
        return unsafe edit(words[1], .hash, edits, event) != nil
    }

    func increaseFieldByFloat() {
        guard let step = unsafe RESPNumber.long(words[3]) else {
            return out.error(RedisError.notFloat)
        }
        guard step.isFinite else { return out.error("ERR value is NaN or Infinity") }
        guard let fields = unsafe lookMembers(words[1], .hash) else { return }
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
            if unsafe setField(digits, over: field, .hincrbyfloat) {
                unsafe out.bulk(digits)
            }
        }
    }
}
