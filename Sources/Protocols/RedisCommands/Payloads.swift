import Journal
import Keyspace
import Safety
import Storage
import Wire

/// DUMP and RESTORE: a value as bytes that redis-server reads and writes, too.
extension Call {
    func dumpKey() {
        switch lookUp(arguments[1]) {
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

    func restoreKey() {
        var replaces = false
        var isAbsolute = false
        var index = 4
        while index < arguments.count {
            let option = arguments[index]
            let hasNext = index + 1 < arguments.count
            if option.equalsOption("replace") {
                replaces = true
            } else if option.equalsOption("absttl") {
                isAbsolute = true
            } else if hasNext, option.equalsOption("idletime") || option.equalsOption("freq") {
                // IDLETIME and FREQ are validated but ignored.
                guard let number = parseInteger(arguments[index + 1]) else { return }
                guard number >= 0, option.equalsOption("idletime") || number <= 255 else {
                    return option.equalsOption("freq")
                        ? out.writeError("ERR Invalid FREQ value, must be >= 0 and <= 255")
                        : out.writeError("ERR Invalid IDLETIME value, must be >= 0")
                }
                index += 1
            } else {
                return out.writeError(RedisError.syntax)
            }
            index += 1
        }
        if !replaces, writableKeyExists(arguments[1]) {
            return out.writeError("BUSYKEY Target key name already exists.")
        }
        guard let ttl = parseInteger(arguments[2]) else { return }
        guard ttl >= 0 else { return out.writeError("ERR Invalid TTL value, must be >= 0") }
        let (endMs, overflows) = ttl.addingReportingOverflow(isAbsolute ? 0 : store.wallMs)
        if overflows { return refuseInvalidExpiry() }
        // Limit the size of a collection, because its members are sorted in one turn. The payload's
        // first byte is its type; 0 is a string.
        if context.caller.isOrdinaryUser, arguments[3].count > 64 * 1024, arguments[3][0] != 0 {
            return out.writeError(
                "ERR only the admin may restore a collection over 64 KiB: AUTH as admin")
        }
        let limits = RDBLimits(
            valueBytesMax: store.limits.valueBytesMax, keyBytesMax: Key.bytesMax,
            streamBytesMax: context.caller.isOrdinaryUser
                ? 128 << 10 : 8 * store.limits.valueBytesMax)
        let read: RDBValue
        do throws(RDBPayload.Refusal) {
            read = try RDBPayload.decode(arguments[3], limits: limits)
        } catch {
            return error == .footer
                ? out.writeError("ERR DUMP payload version or checksum are wrong")
                : out.writeError("ERR Bad data format")
        }
        let expiry: Expiry = ttl == 0 ? .never : .at(endMs)
        if case .stream(let stream) = read { return restoreStream(stream, expiry: expiry) }
        guard let (kind, bytes) = DumpImport.encodedValue(of: read) else { return }
        if put(arguments[1], kind: kind, bytes: bytes.bytes, expiry: expiry, event: .restore) {
            out.writeOK()
        }
    }

    /// Whether the payload of RESTORE claims to be a stream.
    public static func isStream(payload: RawSpan) -> Bool { RDBPayload.isStream(payload) }

    /// A stream takes several writes, and nothing brings back the value that it replaces.
    private func restoreStream(_ stream: RDBStream, expiry: Expiry) {
        var creation = makeLogWrite(keyAt: 1, creates: true)
        creation.expiry = expiry
        if writableKeyExists(arguments[1]),
            let status = unsafe store.refusal(
                ofRestoring: stream, write: creation, by: context.caller)
        {
            return refuseWrite(status)
        }
        let hasBegun = store.beginLogTransaction()
        defer { store.endLogTransaction(hasBegun: hasBegun) }
        let deletion = unsafe makeCommand(.delete, arguments[1])
        guard unsafe write(deletion, event: nil) else { return }
        if case .at(let endMs) = expiry, endMs <= store.wallMs { return out.writeOK() }
        let status = unsafe store.restoreStream(stream, write: creation)
        if status == .done {
            emitEvent(.restore, key: arguments[1])
            out.writeOK()
        } else {
            unsafe write(deletion, event: nil)
            refuseLogWrite(status)
        }
        store.commitPoint.reveal(upTo: store.keyspace.position)
    }
}
