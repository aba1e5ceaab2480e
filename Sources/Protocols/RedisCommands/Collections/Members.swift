import Buffers
import Keyspace
import Safety
import Storage
import Wire

/// Code shared by hashes, sets and sorted sets: lookup, editing and iteration.
extension Call {
    // MARK: Finding

    /// The key's collection, or an empty one if the key does not exist. nil: the error has been
    /// written.
    @inline(__always)
    func lookUpMembers(_ key: RawSpan, _ kind: ValueKind) -> Members? {
        switch lookUp(key) {
        case .refused: return nil
        case .missing: return Members(none: kind)
        case .record(let record):
            guard unsafe record.kind == kind else {
                out.writeError(RedisError.wrongType)
                return nil
            }
            return unsafe Members(record.value)
        }
    }

    /// The key's collection of any kind, also if another shard lent it. nil: the key holds no
    /// collection that the client may read.
    func readableMembers(_ key: RawSpan, in table: TableNumber) -> Members? {
        guard let value = unsafe readableValue(key, in: table), value.kind.hasMembers else {
            return nil
        }
        return unsafe Members(value.bytes)
    }

    /// The key's value, also if another shard lent it. See `readableRecord`.
    func readableValue(_ key: RawSpan, in table: TableNumber) -> Value? {
        if let block = unsafe scratch.lent?.recordBlock(of: key) {
            return block.count > 0 ? unsafe RecordBlock.read(block).0 : nil
        }
        guard key.count <= Key.bytesMax else { return nil }
        return unsafe inTable(table).readableRecord(key).map { unsafe Value($0.kind, $0.value) }
    }

    /// The record that an estimate of work may look at. A user's estimate ignores what she may not
    /// read, because a refusal for too much work would tell her what it holds.
    func readableRecord(_ key: RawSpan) -> Record? {
        unsafe uncheckedRecord(key).flatMap {
            unsafe !context.caller.isOrdinaryUser || store.isVisible($0, to: context.caller)
                ? $0 : nil
        }
    }

    // MARK: Changing

    /// A buffer outside the arena, large enough for edits with all arguments from position `first`
    /// on.
    @unsafe
    func editsBuffer(from first: Int) -> UnsafeMutableRawBufferPointer {
        var bytes = 0
        for index in first..<arguments.count {
            bytes += MemberEdits.bytesMax(name: arguments[index].count)
        }
        return unsafe editsBuffer(bytes: bytes)
    }

    @unsafe
    func editsBuffer(bytes: Int) -> UnsafeMutableRawBufferPointer {
        return unsafe scratch.value.reserve(bytes)
    }

    /// The reply to a command that changes nothing. A client that may not change the key must learn
    /// nothing about its members from the reply.
    func replyUnchanged(_ key: RawSpan) {
        guard mayOverwrite(key) else { return out.writeError(RedisError.noPermission) }
        out.writeInteger(0)
    }

    /// Applies edits to a key's collection and returns the new member count. nil: the edits were
    /// refused, and the error has been written.
    @discardableResult
    func applyEdits(
        to key: RawSpan, kind: ValueKind, edits: borrowing MemberEdits,
        event: KeyEvent?, isContinuation: Bool = false
    ) -> Int? {
        var command = unsafe makeCommand(.splice, key, value: Value(kind, noBytes))
        command.isContinuation = isContinuation
        unsafe command.splice.inserted = edits.bytes
        guard let reply = unsafe writeReturningOutcome(command, event: event) else { return nil }
        guard reply.status != .deleted else {
            emitEvent(.del, key: key)
            return 0
        }
        return unsafe reply.record.map { unsafe Members($0.value).count } ?? 0
    }

    // MARK: Walking

    /// The longest member that is compared with a pattern. The matcher needs 32 bytes for each of
    /// its bytes.
    private static let matchedBytesMax = 64 * 1024
    /// A scan returns early after this much work, which takes a few milliseconds. A unit is about
    /// one byte copied.
    private static let scanWorkMax = 4 << 20
    /// MATCH fails after this much work in one call.
    private static let matchWorkMax = 20 << 20
    /// The work to visit one member, apart from its bytes.
    private static let workPerMember = 128

    /// The work to compare one byte of a name. It grows with the pattern's length.
    private static func matchCostPerByte(patternBytes: Int) -> Int { 8 + patternBytes / 16 }

    private struct ScanOptions {
        /// The position of the pattern among the arguments.
        var patternIndex: Int?
        var count: Int64 = 10
        var hasValues: Bool
    }

    /// HSCAN, SSCAN and ZSCAN.
    func scanMembers(_ kind: ValueKind) {
        guard let cursor = ScanCursor.parseUnsigned(arguments[2]) else {
            return out.writeError("ERR invalid cursor")
        }
        guard let members = lookUpMembers(arguments[1], kind) else { return }
        let start = out.count
        // Redis looks up the key first, and checks the options only if the key exists.
        if members.isEmpty { return out.insertScanHead(cursor: 0, count: 0, at: start) }
        guard var options = parseScanOptions(kind) else { return }
        var found = 0
        let nowMs = store.wallMs
        let workPerByte =
            options.patternIndex.map { Self.matchCostPerByte(patternBytes: arguments[$0].count) }
            ?? 1
        var next = cursor
        var work = 0
        var written = 0
        var hasFailed = false
        // The cursor can only stop between pages, and one page may refer to 200 long members.
        repeat {
            next = unsafe members.scan(next, count: 1) { member in
                options.count -= 1
                work += Self.workPerMember + member.name.count * workPerByte
                if hasFailed || member.isExpired(at: nowMs) { return }
                if let patternIndex = options.patternIndex {
                    if let refusal = Self.refusalToMatch(member, work: work) {
                        out.replaceReply(from: start, withError: refusal)
                        hasFailed = true
                        return
                    }
                    guard Glob.matches(arguments[patternIndex], member.name) else {
                        return
                    }
                }
                out.writeBulk(member.name)
                if options.hasValues, kind == .hash { out.writeBulk(member.value) }
                if options.hasValues, kind == .sortedSet {
                    RESPNumber.withText(of: member.score) { out.writeBulk($0) }
                }
                found += options.hasValues ? 2 : 1
                written += member.value.count
            }
        } while next != 0 && options.count > 0 && work + written < Self.scanWorkMax && !hasFailed
        if hasFailed { return }
        out.insertScanHead(cursor: next, count: found, at: start)
    }

    /// Estimates how many microseconds one call of a scan takes.
    func scanEffortUs() -> Int {
        guard let members = readableMembers(arguments[1], in: context.table) else { return 1 }
        var wanted = Int64(0)
        var workPerByte = 1
        // A pattern may look like an option, so the most costly reading counts.
        for index in 3..<max(3, arguments.count - 1) {
            let value = arguments[index + 1]
            if arguments[index].equalsOption("count") {
                wanted = max(wanted, RESPNumber.parseInteger(value) ?? 0)
            } else if arguments[index].equalsOption("match") {
                workPerByte = max(workPerByte, Self.matchCostPerByte(patternBytes: value.count))
            }
        }
        // A call visits at least one page.
        let visited = min(members.count, max(Int(wanted), MemberBuffer.flatCountMax))
        let bytes = members.bytes / max(1, members.count)
        return min(visited * (Self.workPerMember + bytes * workPerByte), Self.matchWorkMax) / 1000
    }

    private static func refusalToMatch(_ member: Member, work: Int) -> StaticString? {
        if member.name.count > matchedBytesMax {
            return "ERR a member is too long for MATCH, at most 64 KiB: scan without it"
        }
        guard work > matchWorkMax else { return nil }
        return "ERR MATCH would take too long: use a shorter pattern, or scan without it"
    }

    /// nil: the error has been written.
    private func parseScanOptions(_ kind: ValueKind) -> ScanOptions? {
        func refuse(_ text: StaticString) -> ScanOptions? {
            out.writeError(text)
            return nil
        }
        var options = ScanOptions(hasValues: kind != .set)
        var index = 3
        while index < arguments.count {
            if arguments[index].equalsOption("novalues") {
                guard kind == .hash else {
                    return refuse("ERR NOVALUES option can only be used in HSCAN")
                }
                options.hasValues = false
                index += 1
                continue
            }
            guard index + 1 < arguments.count else { return refuse(RedisError.syntax) }
            let value = arguments[index + 1]
            if arguments[index].equalsOption("count") {
                guard let count = parseInteger(value) else { return nil }
                guard count >= 1 else { return refuse(RedisError.syntax) }
                options.count = count
            } else if arguments[index].equalsOption("match") {
                guard value.count <= Key.bytesMax else { return refuse(RedisError.longPattern) }
                // A lone `*` must also match the empty name. The glob matcher would not match it,
                // just as in Redis.
                let isAll = value.count == 1 && value[0] == UInt8(ascii: "*")
                options.patternIndex = isAll ? nil : index + 1
            } else {
                return refuse(RedisError.syntax)
            }
            index += 2
        }
        return options
    }

    // MARK: Random members

    /// The most members that a command may draw with repetition. The shard does nothing else
    /// meanwhile.
    private static var drawsMax: Int64 { 1 << 20 }

    /// Runs HRANDFIELD, SRANDMEMBER and ZRANDMEMBER.
    func replyWithRandomMembers(_ kind: ValueKind) {
        guard arguments.count > 2 else {
            guard let members = lookUpMembers(arguments[1], kind) else {
                return
            }
            guard !members.isEmpty else { return out.writeNull() }
            return unsafe out.writeBulk(members.member(at: Int.random(in: 0..<members.count)).name)
        }
        guard let count = parseInteger(arguments[2]) else { return }
        guard count != .min else {
            return out.writeError(
                "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807"
            )
        }
        var withValues = false
        if arguments.count > 3 {
            let option: StaticString = kind == .hash ? "withvalues" : "withscores"
            guard kind != .set, arguments.count == 4, arguments[3].equalsOption(option) else {
                return out.writeError(RedisError.syntax)
            }
            withValues = true
            guard abs(count) <= Int64.max / 2 else {
                return out.writeError("ERR value is out of range")
            }
        }
        guard let members = lookUpMembers(arguments[1], kind) else { return }
        guard !members.isEmpty, count != 0 else { return out.beginArray(0) }
        let isPair = withValues && out.version == 3
        func write(_ member: Member) {
            if isPair { out.beginArray(2) }
            out.writeBulk(member.name)
            guard withValues else { return }
            if kind == .hash { out.writeBulk(member.value) } else { out.writeDouble(member.score) }
        }
        if count < 0 {
            // The same member may be drawn more than once.
            guard -count <= Self.drawsMax else {
                return out.writeError(
                    "ERR value is out of range, at most 1048576 members are returned")
            }
            out.beginArray(Int(-count) * (withValues && !isPair ? 2 : 1))
            for _ in 0..<Int(-count) {
                unsafe write(members.member(at: Int.random(in: 0..<members.count)))
            }
            return
        }
        let wanted = Int(min(count, Int64(members.count)))
        out.beginArray(wanted * (withValues && !isPair ? 2 : 1))
        for rank in Self.randomRanks(wanted, of: members.count) {
            unsafe write(members.member(at: rank))
        }
    }

    /// Distinct random numbers below a limit, in the order in which they are drawn.
    static func randomRanks(_ count: Int, of limit: Int) -> [Int] {
        if count * 2 >= limit { return Array((0..<limit).shuffled().prefix(count)) }
        var seen = Set<Int>()
        var ranks: [Int] = []
        ranks.reserveCapacity(count)
        while ranks.count < count {
            let rank = Int.random(in: 0..<limit)
            if seen.insert(rank).inserted { ranks.append(rank) }
        }
        return ranks
    }
}
