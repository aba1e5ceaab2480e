import Journal
import Keyspace
import Safety
import Storage
import Wire

/// DUMP and RESTORE: a value as bytes that redis-server reads and writes, too.
extension Call {
    func dump() {
        switch look(words[1]) {
        case .refused: break
        case .missing: out.writeNull()
        case .record(let record):
            guard let value = unsafe store.redisValue(of: record) else {
                return out.writeError(Self.missingPage)
            }
            let payload = RDBPayload.encode(value, dialect: store.durability.dumpDialect)
            out.writeBulk(payload)
        }
    }

    func restore() {
        var replaces = false
        var isAbsolute = false
        var place = 4
        while place < words.count {
            let option = words[place]
            let hasNext = place + 1 < words.count
            if option.equalsOption("replace") {
                replaces = true
            } else if option.equalsOption("absttl") {
                isAbsolute = true
            } else if hasNext, option.equalsOption("idletime") || option.equalsOption("freq") {
                // IDLETIME and FREQ are validated but ignored.
                guard let number = integer(words[place + 1]) else { return }
                guard number >= 0, option.equalsOption("idletime") || number <= 255 else {
                    return option.equalsOption("freq")
                        ? out.writeError("ERR Invalid FREQ value, must be >= 0 and <= 255")
                        : out.writeError("ERR Invalid IDLETIME value, must be >= 0")
                }
                place += 1
            } else {
                return out.writeError(RedisError.syntax)
            }
            place += 1
        }
        if !replaces, isThere(words[1]) {
            return out.writeError("BUSYKEY Target key name already exists.")
        }
        guard let ttl = integer(words[2]) else { return }
        guard ttl >= 0 else { return out.writeError("ERR Invalid TTL value, must be >= 0") }
        let (endMs, overflows) = ttl.addingReportingOverflow(isAbsolute ? 0 : store.wallMs)
        if overflows { return badExpiry() }
        // Limit the size of a collection, because its members are sorted in one turn. The payload's
        // first byte is its type; 0 is a string.
        if context.caller.isOrdinaryUser, words[3].count > 64 * 1024, words[3][0] != 0 {
            return out.writeError(
                "ERR only the admin may restore a collection over 64 KiB: AUTH as admin")
        }
        let limits = RDBLimits(
            valueBytesMax: store.limits.valueBytesMax, keyBytesMax: Key.bytesMax,
            streamBytesMax: context.caller.isOrdinaryUser
                ? 128 << 10 : 8 * store.limits.valueBytesMax)
        let read: RDBValue
        do throws(RDBPayload.Refusal) {
            read = try RDBPayload.decode(words[3], limits: limits)
        } catch {
            return error == .footer
                ? out.writeError("ERR DUMP payload version or checksum are wrong")
                : out.writeError("ERR Bad data format")
        }
        let expiry: Expiry = ttl == 0 ? .never : .at(endMs)
        if case .stream(let stream) = read { return restore(stream, expiry) }
        guard let (kind, bytes) = DumpImport.encodedValue(of: read) else { return }
        if put(words[1], kind, bytes.bytes, expiry: expiry, event: .restore) { out.writeOK() }
    }

    /// A stream takes several writes, and nothing brings back the value that it replaces.
    private func restore(_ stream: RDBStream, _ expiry: Expiry) {
        var creation = logWrite(at: 1, creates: true)
        creation.expiry = expiry
        if isThere(words[1]),
            let status = unsafe store.refusal(
                ofRestoring: stream, write: creation, by: context.caller)
        {
            return refuse(status)
        }
        let hasBegun = store.beginLogTransaction()
        defer { store.endLogTransaction(hasBegun: hasBegun) }
        let deletion = unsafe command(.delete, words[1])
        guard unsafe write(deletion, event: nil) else { return }
        if case .at(let endMs) = expiry, endMs <= store.wallMs { return out.writeOK() }
        let status = unsafe store.restoreStream(stream, write: creation)
        if status == .done {
            note(.restore, words[1])
            out.writeOK()
        } else {
            unsafe write(deletion, event: nil)
            refuse(log: status)
        }
        store.revealedWrite = store.keyspace.position
    }
}
