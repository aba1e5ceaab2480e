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
        case endless, unchanged, changed, deleted
    }

    // MARK: Before a command

    /// The record of the command's key, if it is a hash with an expired field.
    public func hashWithExpired() -> Record? {
        guard store.keyspace.hasExpiringFields else { return nil }
        guard let record = unsafe stored(words[1]), unsafe record.kind == .hash,
            unsafe Members(record.value).hasExpired(at: store.wallMs)
        else { return nil }
        return unsafe record
    }

    /// Removes the expired fields that a command could access. If millions have expired, a command
    /// on a few fields does not wait for all removals. A command on all fields runs as a long
    /// command, and has already waited for them.
    @inline(never)
    func expireFields() {
        repeat {
            guard let record = unsafe hashWithExpired(),
                unsafe store.expireFields(of: record) == .more
            else { return }
        } while facts.waitsForFieldExpiry
        for place in 2..<words.count {
            guard let record = unsafe hashWithExpired() else { return }
            if let field = unsafe Members(record.value).find(words[place]),
                field.isExpired(at: store.wallMs)
            {
                _ = unsafe store.expireFields([field.name.unsafeBuffer], of: record)
            }
        }
    }

    // MARK: Commands

    /// HEXPIRE, HPEXPIRE, HEXPIREAT and HPEXPIREAT.
    func setFieldExpiry() {
        guard let fields = lookMembers(words[1], .hash),
            let time = integer(words[2])
        else { return }
        guard time >= 0 else { return out.writeError("ERR invalid expire time, must be >= 0") }
        let unitMs: Int64 = facts.command == .hexpire || facts.command == .hexpireat ? 1000 : 1
        let fromMs = facts.command == .hexpire || facts.command == .hpexpire ? store.wallMs : 0
        guard time <= (Self.fieldEndMsMax - fromMs) / unitMs else {
            return badExpiry()
        }
        let endMs = fromMs + time * unitMs
        let option = words[3]
        let ifEndless = option.equalsOption("nx")
        let ifEnding = option.equalsOption("xx")
        let ifLater = option.equalsOption("gt")
        let ifEarlier = option.equalsOption("lt")
        guard
            let places = fieldPlaces(
                from: ifEndless || ifEnding || ifLater || ifEarlier ? 4 : 3,
                badCount: "ERR Parameter `numFields` should be greater than 0")
        else { return }
        let isOver = endMs <= store.wallMs
        unsafe changeExpiry(fields, places, to: isOver ? nil : endMs) { old in
            let oldMs = old == 0 ? Int64.max : old
            if ifEndless && old != 0 || ifEnding && old == 0 { return .unchanged }
            if ifLater && endMs <= oldMs || ifEarlier && endMs >= oldMs { return .unchanged }
            return isOver ? .deleted : .changed
        }
    }

    func persistFields() {
        guard let fields = lookMembers(words[1], .hash),
            let places = fieldPlaces(from: 2)
        else { return }
        unsafe changeExpiry(fields, places, to: 0) {
            $0 == 0 ? .endless : .changed
        }
    }

    /// HTTL, HPTTL, HEXPIRETIME and HPEXPIRETIME.
    func readFieldExpiry() {
        guard let fields = lookMembers(words[1], .hash),
            let places = fieldPlaces(from: 2)
        else { return }
        let unitMs: Int64 = facts.command == .httl || facts.command == .hexpiretime ? 1000 : 1
        let fromMs = facts.command == .httl || facts.command == .hpttl ? store.wallMs : 0
        out.beginArray(places.count)
        for place in places {
            switch unsafe fields.find(words[place])?.expiresAtMs {
            case nil: out.writeInteger(FieldReply.missing.rawValue)
            case 0?: out.writeInteger(FieldReply.endless.rawValue)
            case let endMs?: out.writeInteger((endMs - fromMs - 1) / unitMs + 1)
            }
        }
    }

    /// The positions of the fields in `FIELDS numfields field…`. nil: the error has been written.
    private func fieldPlaces(
        from place: Int, badCount: StaticString = "ERR Number of fields must be a positive integer"
    ) -> Range<Int>? {
        guard words[place].equalsOption("fields") else {
            out.writeError("ERR Mandatory argument FIELDS is missing or not at the right position")
            return nil
        }
        guard let count = RESPNumber.parseInteger(words[place + 1]), count > 0 else {
            out.writeError(badCount)
            return nil
        }
        guard count == words.count - place - 2 else {
            out.writeError("ERR The `numfields` parameter must match the number of arguments")
            return nil
        }
        return (place + 2)..<words.count
    }

    /// Sets the expiry of the fields that `decide` selects by their old expiry. If `endMs` is nil,
    /// deletes them.
    @unsafe private func changeExpiry(
        _ fields: Members, _ places: Range<Int>, to endMs: Int64?, _ decide: (Int64) -> FieldReply
    ) {
        guard mayOverwrite(words[1]) else { return out.writeError(RedisError.noPermission) }
        var chosen: [(name: UnsafeRawBufferPointer, value: UnsafeRawBufferPointer)] = unsafe []
        // Detects a field that is named twice. The second time, the field already has its new
        // expiry.
        var addresses = Set<Int>()
        var bytes = 0
        let replies = places.map { place -> FieldReply in
            guard let field = unsafe fields.find(words[place]) else { return .missing }
            let address = unsafe Int(bitPattern: field.name.unsafeBuffer.baseAddress)
            if addresses.contains(address) { return endMs.map(decide) ?? .missing }
            let reply = decide(field.expiresAtMs)
            guard reply == .changed || reply == .deleted else { return reply }
            addresses.insert(address)
            unsafe chosen.append((field.name.unsafeBuffer, field.value.unsafeBuffer))
            bytes += MemberEdits.bytesMax(
                name: field.name.count, value: endMs == nil ? 0 : field.value.count)
            return reply
        }
        guard bytes <= Self.rewrittenBytesMax else {
            return out.writeError("ERR one command changes the expiry of at most 1 MiB of fields")
        }
        if unsafe !chosen.isEmpty {
            var edits = unsafe MemberEdits(in: editsRoom(bytes))
            for place in unsafe chosen.indices {
                let field = unsafe chosen[place]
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
            guard edit(words[1], .hash, edits, event) != nil else { return }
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
