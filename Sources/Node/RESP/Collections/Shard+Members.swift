import Keyspace
import Machine
import Wire

/// Code shared by hashes, sets and sorted sets: lookup, editing and iteration.
extension Shard {
    static var notFloat: StaticString { "ERR value is not a valid float" }

    // MARK: Finding

    /// The key's collection, or an empty one if the key does not exist. nil: the error has been
    /// written.
    @inline(__always)
    mutating func lookMembers(
        _ key: UnsafeRawBufferPointer, _ kind: ValueKind, _ context: RESPContext,
        into out: inout RESPWriter
    ) -> Members? {
        switch unsafe look(key, context, into: &out) {
        case .refused: return nil
        case .missing: return Members(none: kind)
        case .record(let record):
            guard record.kind == kind else {
                out.error(Self.wrongType)
                return nil
            }
            return unsafe Members(record.value)
        }
    }

    // MARK: Changing

    /// A buffer outside the arena, large enough for edits with all words from position `first` on.
    @unsafe
    mutating func editsRoom(_ words: RESPWords, from first: Int) -> UnsafeMutableRawBufferPointer {
        var bytes = 0
        for place in first..<words.count {
            bytes += unsafe MemberEdits.bytesMax(name: words[place].count)
        }
        return unsafe editsRoom(bytes)
    }

    @unsafe
    mutating func editsRoom(_ bytes: Int) -> UnsafeMutableRawBufferPointer {
        let resp = unsafe resp
        return unsafe resp.pointee.value.take(bytes)
    }

    /// The reply to a command that changes nothing. A client that may not change the key must learn
    /// nothing about its members from the reply.
    mutating func replyUnchanged(
        _ key: UnsafeRawBufferPointer, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard unsafe mayOverwrite(key, context) else { return out.error(Self.noPermission) }
        out.integer(0)
    }

    /// Applies edits to a key's collection and returns the new member count. nil: the edits were
    /// refused, and the error has been written.
    mutating func edit(
        _ key: UnsafeRawBufferPointer, _ context: RESPContext, _ kind: ValueKind,
        _ edits: borrowing MemberEdits, _ event: KeyEvent?, isSequel: Bool = false,
        into out: inout RESPWriter
    ) -> Int? {
        var command = unsafe command(.splice, key, context, value: Value(kind, noBytes))
        unsafe command.splice.inserted = edits.bytes
        command.isSequel = isSequel
        let reply = change(command)
        switch reply.status {
        case .created, .updated, .deleted:
            unsafe resp.pointee.revealedWrite = reply.position
            let isGone = reply.status == .deleted
            if notifies {
                if let event { unsafe notify(event, key, context) }
                if isGone { unsafe notify(.del, key, context) }
            }
            guard !isGone, let record = reply.record else { return 0 }
            return unsafe Members(record.value).count
        case .found: return reply.record.map { unsafe Members($0.value).count } ?? 0
        case .missing: return 0
        default:
            writeFailure(reply.status, into: &out)
            return nil
        }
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

    /// HSCAN, SSCAN and ZSCAN.
    mutating func scanMembers(
        _ words: RESPWords, _ kind: ValueKind, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard let cursor = unsafe Self.cursor(words[2]) else {
            return out.error("ERR invalid cursor")
        }
        var pattern: UnsafeRawBufferPointer? = nil
        var wanted: Int64 = 10
        var hasValues = kind != .set
        guard let members = unsafe lookMembers(words[1], kind, context, into: &out) else { return }
        // Redis looks up the key first, and checks the options only if the key exists.
        if !members.isEmpty {
            var place = 3
            while place < words.count {
                if unsafe words[place].isOption("novalues") {
                    guard kind == .hash else {
                        return out.error("ERR NOVALUES option can only be used in HSCAN")
                    }
                    hasValues = false
                    place += 1
                    continue
                }
                defer { place += 2 }
                guard place + 1 < words.count else { return out.error(Self.syntaxError) }
                let value = unsafe words[place + 1]
                if unsafe words[place].isOption("count") {
                    guard let number = unsafe integer(value, into: &out) else { return }
                    guard number >= 1 else { return out.error(Self.syntaxError) }
                    wanted = number
                } else if unsafe words[place].isOption("match") {
                    guard value.count <= Key.bytesMax else { return out.error(Self.longPattern) }
                    // A lone `*` must also match the empty name. The glob matcher would not match
                    // it, just as in Redis.
                    let isAll = unsafe value.count == 1 && value[0] == UInt8(ascii: "*")
                    unsafe pattern = isAll ? nil : value
                } else {
                    return out.error(Self.syntaxError)
                }
            }
        }
        let start = out.count
        var found = 0
        let nowMs = turn.wallMs
        let workPerByte = unsafe pattern.map { 8 + $0.count / 16 } ?? 1
        var (next, work, written, movedCount) = (cursor, 0, 0, start)
        var hasFailed = false
        // The cursor can only stop between pages, and one page may refer to 200 long members.
        repeat {
            next = members.scan(next, count: 1) { member in
                wanted -= 1
                work += unsafe 128 + member.name.count * workPerByte
                if hasFailed || member.isExpired(at: nowMs) { return }
                if let pattern = unsafe pattern {
                    if unsafe member.name.count > Self.matchedBytesMax || work > Self.matchWorkMax {
                        out.rewind(to: start)
                        out.error(
                            "ERR the members are too long for MATCH, at most 64 KiB: scan without it"
                        )
                        hasFailed = true
                        return
                    }
                    guard unsafe Glob.matches(pattern, member.name) else { return }
                }
                unsafe out.bulk(member.name)
                if hasValues, kind == .hash { unsafe out.bulk(member.value) }
                if hasValues, kind == .sortedSet {
                    unsafe RESPNumber.text(member.score) { unsafe out.bulk($0) }
                }
                found += hasValues ? 2 : 1
                written += unsafe member.value.count
                hasFailed = !countReply(&out, from: start, &movedCount)
            }
        } while next != 0 && wanted > 0 && work + written < Self.scanWorkMax && !hasFailed
        if hasFailed { return }
        out.insertScanHead(cursor: next, found, at: start)
    }

    private static func cursor(_ word: UnsafeRawBufferPointer) -> UInt64? {
        guard word.count > 0, word.count <= 20 else { return nil }
        var number: UInt64 = 0
        for place in 0..<word.count {
            let digit = unsafe word[place] &- 0x30
            guard digit < 10 else { return nil }
            let (scaled, isOver) = number.multipliedReportingOverflow(by: 10)
            let (sum, isFull) = scaled.addingReportingOverflow(UInt64(digit))
            if isOver || isFull { return nil }
            number = sum
        }
        return number
    }

    // MARK: Random members

    /// The most members that a command may draw with repetition. The shard does nothing else
    /// meanwhile.
    private static var drawsMax: Int64 { 1 << 20 }

    /// Runs HRANDFIELD, SRANDMEMBER and ZRANDMEMBER.
    mutating func randomMembers(
        _ words: RESPWords, _ kind: ValueKind, _ context: RESPContext, into out: inout RESPWriter
    ) {
        guard words.count > 2 else {
            guard let members = unsafe lookMembers(words[1], kind, context, into: &out) else {
                return
            }
            guard !members.isEmpty else { return out.null() }
            return unsafe out.bulk(members.member(at: Int.random(in: 0..<members.count)).name)
        }
        guard let count = unsafe integer(words[2], into: &out) else { return }
        guard count != .min else {
            return out.error(
                "ERR value is out of range, value must between -9223372036854775807 and 9223372036854775807"
            )
        }
        var withMore = false
        if words.count > 3 {
            let option: StaticString = kind == .hash ? "withvalues" : "withscores"
            guard kind != .set, words.count == 4, unsafe words[3].isOption(option) else {
                return out.error(Self.syntaxError)
            }
            withMore = true
            guard abs(count) <= Int64.max / 2 else { return out.error("ERR value is out of range") }
        }
        guard let members = unsafe lookMembers(words[1], kind, context, into: &out) else { return }
        guard !members.isEmpty, count != 0 else { return out.array(0) }
        let isPair = withMore && out.version == 3
        func write(_ member: Member, _ out: inout RESPWriter) {
            if isPair { out.array(2) }
            unsafe out.bulk(member.name)
            guard withMore else { return }
            if kind == .hash { unsafe out.bulk(member.value) } else { out.double(member.score) }
        }
        let start = out.count
        var movedCount = start
        if count < 0 {
            // The same member may be drawn more than once.
            guard -count <= Self.drawsMax else {
                return out.error("ERR value is out of range, at most 1048576 members are drawn")
            }
            out.array(Int(-count) * (withMore && !isPair ? 2 : 1))
            for _ in 0..<Int(-count) {
                guard countReply(&out, from: start, &movedCount) else { return }
                write(members.member(at: Int.random(in: 0..<members.count)), &out)
            }
            return
        }
        let wanted = Int(min(count, Int64(members.count)))
        out.array(wanted * (withMore && !isPair ? 2 : 1))
        for rank in Self.randomRanks(wanted, of: members.count) {
            guard countReply(&out, from: start, &movedCount) else { return }
            write(members.member(at: rank), &out)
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
