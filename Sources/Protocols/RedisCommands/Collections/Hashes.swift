import Keyspace
import Safety
import Storage
import Wire

/// Hash commands, as in Redis.
extension Call {
    func readHash() {
        guard let fields = lookMembers(words[1], .hash) else { return }
        switch facts.command {
        case .hget:
            if let field = unsafe fields.find(words[2]) {
                out.writeBulk(field.value)
            } else {
                out.writeNull()
            }
        case .hmget:
            out.beginArray(words.count - 2)
            for place in 2..<words.count {
                if let field = unsafe fields.find(words[place]) {
                    out.writeBulk(field.value)
                } else {
                    out.writeNull()
                }
            }
        case .hexists: out.writeBoolean(unsafe fields.contains(words[2]))
        case .hlen: out.writeInteger(fields.count)
        default: out.writeInteger(unsafe fields.find(words[2])?.value.count ?? 0)
        }
    }

    func setFields() {
        guard words.count % 2 == 0 else { return out.wrongArity(facts.command) }
        guard let fields = lookMembers(words[1], .hash) else { return }
        let before = fields.count
        var edits = unsafe MemberEdits(in: editsRoom(from: 2))
        for place in stride(from: 2, to: words.count, by: 2) {
            edits.put(words[place], value: words[place + 1])
        }
        guard let after = edit(words[1], .hash, edits, .hset) else { return }
        if facts.command == .hset { out.writeInteger(after - before) } else { out.writeOK() }
    }

    func setNewField() {
        guard let fields = lookMembers(words[1], .hash) else { return }
        if unsafe fields.contains(words[2]) {
            return replyUnchanged(words[1])
        }
        var edits = unsafe MemberEdits(in: editsRoom(from: 2))
        edits.put(words[2], value: words[3])
        if edit(words[1], .hash, edits, .hset) != nil {
            out.writeInteger(1)
        }
    }

    /// HDEL, SREM and ZREM.
    func removeMembers(_ kind: ValueKind, _ event: KeyEvent) {
        guard let members = lookMembers(words[1], kind) else { return }
        let before = members.count
        var edits = unsafe MemberEdits(in: editsRoom(from: 2))
        for place in 2..<words.count where unsafe members.contains(words[place]) {
            edits.remove(words[place])
        }
        guard edits.count > 0 else {
            return replyUnchanged(words[1])
        }
        guard let after = edit(words[1], kind, edits, event) else { return }
        out.writeInteger(before - after)
    }

    func increaseField() {
        guard let step = integer(words[3]),
            let fields = lookMembers(words[1], .hash)
        else { return }
        var value: Int64 = 0
        var endMs: Int64 = 0
        if let field = unsafe fields.find(words[2]) {
            endMs = field.expiresAtMs
            guard let number = RESPNumber.parseInteger(field.value) else {
                return out.writeError("ERR hash value is not an integer")
            }
            value = number
        }
        let (sum, isOver) = value.addingReportingOverflow(step)
        if isOver { return out.writeError("ERR increment or decrement would overflow") }
        let isStored = RESPNumber.withText(decimal: sum) { setField($0, endMs: endMs, .hincrby) }
        if isStored { out.writeInteger(sum) }
    }

    /// Sets a field's value and its expiry.
    private func setField(_ value: RawSpan, endMs: Int64, _ event: KeyEvent) -> Bool {
        let bytes = MemberEdits.bytesMax(name: words[2].count, value: value.count)
        var edits = unsafe MemberEdits(in: editsRoom(bytes))
        edits.put(words[2], value: value, expiresAtMs: endMs)
        return edit(words[1], .hash, edits, event) != nil
    }

    func increaseFieldByFloat() {
        guard let step = RESPNumber.parseLongDouble(words[3]) else {
            return out.writeError(RedisError.notFloat)
        }
        guard step.isFinite else { return out.writeError("ERR value is NaN or Infinity") }
        guard let fields = lookMembers(words[1], .hash) else { return }
        var value: RESPNumber.Long = 0
        var endMs: Int64 = 0
        if let field = unsafe fields.find(words[2]) {
            endMs = field.expiresAtMs
            guard let number = RESPNumber.parseLongDouble(field.value) else {
                return out.writeError("ERR hash value is not a float")
            }
            value = number
        }
        value += step
        guard value.isFinite else {
            return out.writeError("ERR increment would produce NaN or Infinity")
        }
        RESPNumber.withText(of: value) { digits in
            if setField(digits, endMs: endMs, .hincrbyfloat) {
                out.writeBulk(digits)
            }
        }
    }
}
