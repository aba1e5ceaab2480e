import Keyspace
import Safety
import Storage
import Wire

/// Hash commands, as in Redis.
extension Call {
    func handleHashRead() {
        guard let fields = lookUpMembers(arguments[1], .hash) else { return }
        switch metadata.command {
        case .hget:
            if let field = unsafe fields.find(arguments[2]) {
                out.writeBulk(field.value)
            } else {
                out.writeNull()
            }
        case .hmget:
            out.beginArray(arguments.count - 2)
            for index in 2..<arguments.count {
                if let field = unsafe fields.find(arguments[index]) {
                    out.writeBulk(field.value)
                } else {
                    out.writeNull()
                }
            }
        case .hexists: out.writeBoolean(unsafe fields.contains(arguments[2]))
        case .hlen: out.writeInteger(fields.count)
        default: out.writeInteger(unsafe fields.find(arguments[2])?.value.count ?? 0)
        }
    }

    func setHashFields() {
        guard arguments.count % 2 == 0 else { return out.writeWrongArityError(metadata.command) }
        guard let fields = lookUpMembers(arguments[1], .hash) else { return }
        let before = fields.count
        var edits = unsafe MemberEdits(in: editsBuffer(from: 2))
        for index in stride(from: 2, to: arguments.count, by: 2) {
            edits.put(arguments[index], value: arguments[index + 1])
        }
        guard let after = applyEdits(to: arguments[1], kind: .hash, edits: edits, event: .hset)
        else { return }
        if metadata.command == .hset { out.writeInteger(after - before) } else { out.writeOK() }
    }

    func setHashFieldIfAbsent() {
        guard let fields = lookUpMembers(arguments[1], .hash) else { return }
        if unsafe fields.contains(arguments[2]) {
            return replyUnchanged(arguments[1])
        }
        var edits = unsafe MemberEdits(in: editsBuffer(from: 2))
        edits.put(arguments[2], value: arguments[3])
        if applyEdits(to: arguments[1], kind: .hash, edits: edits, event: .hset) != nil {
            out.writeInteger(1)
        }
    }

    /// HDEL, SREM and ZREM.
    func removeMembers(kind: ValueKind, event: KeyEvent) {
        guard let members = lookUpMembers(arguments[1], kind) else { return }
        let before = members.count
        var edits = unsafe MemberEdits(in: editsBuffer(from: 2))
        for index in 2..<arguments.count where unsafe members.contains(arguments[index]) {
            edits.remove(arguments[index])
        }
        guard edits.count > 0 else {
            return replyUnchanged(arguments[1])
        }
        guard let after = applyEdits(to: arguments[1], kind: kind, edits: edits, event: event)
        else { return }
        out.writeInteger(before - after)
    }

    func incrementHashField() {
        guard let step = parseInteger(arguments[3]),
            let fields = lookUpMembers(arguments[1], .hash)
        else { return }
        var value: Int64 = 0
        var endMs: Int64 = 0
        if let field = unsafe fields.find(arguments[2]) {
            endMs = field.expiresAtMs
            guard let number = RESPNumber.parseInteger(field.value) else {
                return out.writeError("ERR hash value is not an integer")
            }
            value = number
        }
        let (sum, overflows) = value.addingReportingOverflow(step)
        if overflows { return out.writeError("ERR increment or decrement would overflow") }
        let isStored = RESPNumber.withText(decimal: sum) {
            setHashField(to: $0, endMs: endMs, event: .hincrby)
        }
        if isStored { out.writeInteger(sum) }
    }

    /// Sets a field's value and its expiry.
    private func setHashField(to value: RawSpan, endMs: Int64, event: KeyEvent) -> Bool {
        let bytes = MemberEdits.bytesMax(name: arguments[2].count, value: value.count)
        var edits = unsafe MemberEdits(in: editsBuffer(bytes: bytes))
        edits.put(arguments[2], value: value, expiresAtMs: endMs)
        return applyEdits(to: arguments[1], kind: .hash, edits: edits, event: event) != nil
    }

    func incrementHashFieldByFloat() {
        guard let step = RESPNumber.parseLongDouble(arguments[3]) else {
            return out.writeError(RedisError.notFloat)
        }
        guard step.isFinite else { return out.writeError("ERR value is NaN or Infinity") }
        guard let fields = lookUpMembers(arguments[1], .hash) else { return }
        var value: RESPNumber.Long = 0
        var endMs: Int64 = 0
        if let field = unsafe fields.find(arguments[2]) {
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
            if setHashField(to: digits, endMs: endMs, event: .hincrbyfloat) {
                out.writeBulk(digits)
            }
        }
    }
}
