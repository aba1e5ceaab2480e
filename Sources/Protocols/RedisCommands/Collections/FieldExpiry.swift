public import Keyspace
import Safety
import Storage
public import Wire

/// Per-field expiry in hashes: HEXPIRE, HTTL, HPERSIST and related commands, with the replies of
/// Redis 7.4.
extension Call {
    /// The latest expiry that Redis accepts, in the year 4199.
    private static var fieldEndMsMax: Int64 { 1 << 46 - 1 }

    /// The size limit for the fields of one command. A new expiry rewrites and journals the field
    /// with its value, and other clients wait meanwhile.
    private static var rewrittenBytesMax: Int { 1 << 20 }

    /// The status codes that these commands return for a field instead of a time.
    private enum FieldReply: Int {
        case missing = -2
        case noExpiry, unchanged, changed, deleted
    }

    // MARK: Before a command

    /// The record of the command's key, if it is a hash with an expired field that may be removed.
    public func hashWithExpiredFields() -> Record? {
        guard store.keyspace.hasExpiringFields else { return nil }
        guard let record = unsafe uncheckedRecord(arguments[1]), unsafe record.kind == .hash,
            unsafe Members(record.value).hasExpired(at: store.wallMs),
            store.mayExpireFields(in: context.table)
        else { return nil }
        return unsafe record
    }

    /// Removes the expired fields that a command could access. If millions have expired, a command
    /// on a few fields does not wait for all removals. A command on all fields runs as a long
    /// command, and has already waited for them.
    @inline(never)
    func removeExpiredFields() {
        repeat {
            guard let record = unsafe hashWithExpiredFields(),
                unsafe store.expireFields(of: record) == .more
            else { return }
        } while metadata.waitsForFieldExpiry
        for index in 2..<arguments.count {
            guard let record = unsafe hashWithExpiredFields() else { return }
            if let field = unsafe Members(record.value).find(arguments[index]),
                field.isExpired(at: store.wallMs)
            {
                _ = unsafe store.expireFields([field.name.unsafeBuffer], of: record)
            }
        }
    }

    // MARK: Commands

    /// HEXPIRE, HPEXPIRE, HEXPIREAT and HPEXPIREAT.
    func setFieldExpiry() {
        guard let fields = lookUpMembers(arguments[1], .hash),
            let time = parseInteger(arguments[2])
        else { return }
        guard time >= 0 else { return out.writeError("ERR invalid expire time, must be >= 0") }
        let unitMs: Int64 =
            metadata.command == .hexpire || metadata.command == .hexpireat ? 1000 : 1
        let fromMs =
            metadata.command == .hexpire || metadata.command == .hpexpire ? store.wallMs : 0
        guard time <= (Self.fieldEndMsMax - fromMs) / unitMs else {
            return refuseInvalidExpiry()
        }
        let endMs = fromMs + time * unitMs
        let option = arguments[3]
        let ifNoExpiry = option.equalsOption("nx")
        let ifHasExpiry = option.equalsOption("xx")
        let ifLater = option.equalsOption("gt")
        let ifEarlier = option.equalsOption("lt")
        guard
            let indices = parseFieldIndices(
                from: ifNoExpiry || ifHasExpiry || ifLater || ifEarlier ? 4 : 3,
                badCount: "ERR Parameter `numFields` should be greater than 0")
        else { return }
        let isPast = endMs <= store.wallMs
        unsafe changeExpiry(of: fields, at: indices, to: isPast ? nil : endMs) { old in
            let oldMs = old == 0 ? Int64.max : old
            if ifNoExpiry && old != 0 || ifHasExpiry && old == 0 { return .unchanged }
            if ifLater && endMs <= oldMs || ifEarlier && endMs >= oldMs { return .unchanged }
            return isPast ? .deleted : .changed
        }
    }

    func removeFieldExpiry() {
        guard let fields = lookUpMembers(arguments[1], .hash),
            let indices = parseFieldIndices(from: 2)
        else { return }
        unsafe changeExpiry(of: fields, at: indices, to: 0) {
            $0 == 0 ? .noExpiry : .changed
        }
    }

    /// HTTL, HPTTL, HEXPIRETIME and HPEXPIRETIME.
    func replyWithFieldExpiry() {
        guard let fields = lookUpMembers(arguments[1], .hash),
            let indices = parseFieldIndices(from: 2)
        else { return }
        let unitMs: Int64 = metadata.command == .httl || metadata.command == .hexpiretime ? 1000 : 1
        let fromMs = metadata.command == .httl || metadata.command == .hpttl ? store.wallMs : 0
        out.beginArray(indices.count)
        for index in indices {
            switch unsafe fields.find(arguments[index])?.expiresAtMs {
            case nil: out.writeInteger(FieldReply.missing.rawValue)
            case 0?: out.writeInteger(FieldReply.noExpiry.rawValue)
            case let endMs?:
                out.writeInteger(endMs > fromMs ? (endMs - fromMs - 1) / unitMs + 1 : 0)
            }
        }
    }

    /// The positions of the fields in `FIELDS numfields field…`. nil: the error has been written.
    private func parseFieldIndices(
        from index: Int, badCount: StaticString = "ERR Number of fields must be a positive integer"
    ) -> Range<Int>? {
        guard arguments[index].equalsOption("fields") else {
            out.writeError("ERR Mandatory argument FIELDS is missing or not at the right position")
            return nil
        }
        guard let count = RESPNumber.parseInteger(arguments[index + 1]), count > 0 else {
            out.writeError(badCount)
            return nil
        }
        guard count == arguments.count - index - 2 else {
            out.writeError("ERR The `numfields` parameter must match the number of arguments")
            return nil
        }
        return (index + 2)..<arguments.count
    }

    /// Sets the expiry of the fields that `decide` selects by their old expiry. If `endMs` is nil,
    /// deletes them.
    @unsafe private func changeExpiry(
        of fields: Members, at indices: Range<Int>, to endMs: Int64?,
        _ decide: (Int64) -> FieldReply
    ) {
        guard mayOverwrite(arguments[1]) else { return out.writeError(RedisError.noPermission) }
        var chosen: [(name: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer)] = unsafe []
        // Detects a field that is named twice. The second time, the field already has its new
        // expiry.
        var addresses = Set<Int>()
        var bytes = 0
        let replies = indices.map { index -> FieldReply in
            guard let field = unsafe fields.find(arguments[index]) else { return .missing }
            let address = unsafe Int(bitPattern: field.name.unsafeBuffer.baseAddress)
            if addresses.contains(address) { return endMs.map(decide) ?? .missing }
            let reply = decide(field.expiresAtMs)
            guard reply == .changed || reply == .deleted else { return reply }
            // No field follows the last one, so a command with one field fills no set.
            if index + 1 < indices.upperBound { addresses.insert(address) }
            unsafe chosen.append((field.name.unsafeBuffer, field.value.unsafeBuffer))
            bytes += MemberEdits.bytesMax(
                name: field.name.count, value: endMs == nil ? 0 : field.value.count)
            return reply
        }
        guard bytes <= Self.rewrittenBytesMax else {
            return out.writeError("ERR one command changes the expiry of at most 1 MiB of fields")
        }
        if unsafe !chosen.isEmpty {
            var edits = unsafe MemberEdits(in: editsBuffer(bytes: bytes))
            for index in unsafe chosen.indices {
                let field = unsafe chosen[index]
                if let endMs {
                    unsafe edits.put(field.name.bytes, value: field.value.bytes, expiresAtMs: endMs)
                } else {
                    unsafe edits.remove(field.name.bytes)
                }
            }
            let event: KeyEvent =
                switch endMs {
                case nil: .hdel
                case 0: .hpersist
                default: .hexpire
                }
            guard applyEdits(to: arguments[1], kind: .hash, edits: edits, event: event) != nil
            else { return }
            scratch.hasWorkedLong = true
        }
        out.beginArray(replies.count)
        for reply in replies { out.writeInteger(reply.rawValue) }
    }
}

extension CommandMetadata {
    /// Whether all expired fields of a hash are removed before the command runs. HSCAN skips them
    /// itself.
    public var waitsForFieldExpiry: Bool { flags.contains(.scansValue) && command != .hscan }
}
