import Keyspace
import Machine
import Safety
import Storage
import Wire

/// Sorted set commands, as in Redis.
extension Call {
    func readScores() {
        var range: SortedSetRange? = nil
        if facts.command == .zcount || facts.command == .zlexcount {
            range = self.range(facts.command == .zcount ? .score : .name, words[2], words[3])
            guard range != nil else { return }
        }
        guard let members = lookMembers(words[1], .sortedSet) else { return }
        switch facts.command {
        case .zcard: out.writeInteger(members.count)
        case .zscore: writeScore(unsafe members.score(of: words[2]))
        case .zmscore:
            out.beginArray(words.count - 2)
            for place in 2..<words.count {
                writeScore(unsafe members.score(of: words[place]))
            }
        case .zrank, .zrevrank:
            guard words.count <= 4 else { return out.wrongArity(facts.command) }
            let hasScore = words.count == 4
            if hasScore, !words[3].equalsOption("withscore") {
                return out.writeError(RedisError.syntax)
            }
            guard let rank = unsafe members.rank(of: words[2]) else {
                return hasScore ? out.writeNullArray() : out.writeNull()
            }
            if hasScore { out.beginArray(2) }
            out.writeInteger(facts.command == .zrank ? rank : members.count - 1 - rank)
            if hasScore { writeScore(unsafe members.score(of: words[2])) }
        default: unsafe out.writeInteger(range?.ranks(in: members).count ?? 0)
        }
    }

    private func writeScore(_ score: Double?) {
        if let score { out.writeDouble(score) } else { out.writeNull() }
    }

    // MARK: Ranges

    /// How many members a command on one collection returns or removes; nil: all of them.
    @unsafe func reach(in members: Members) -> Int? {
        // The command has not checked the type yet, and other collections have no scores to read.
        guard members.kind == .sortedSet else { return nil }
        let kind = fixedRange(facts.command).kind
        switch facts.command {
        case .zrange:
            var by = SortedSetRange.Kind.rank
            for place in 4..<words.count {
                if words[place].equalsOption("byscore") { by = .score }
                if words[place].equalsOption("bylex") { by = .name }
            }
            return unsafe reach(by, words[2], words[3], members)
        default:
            guard let kind else { return nil }
            return unsafe reach(kind, words[2], words[3], members)
        }
    }

    @unsafe private func reach(
        _ kind: SortedSetRange.Kind, _ first: RawSpan, _ last: RawSpan, _ members: Members
    ) -> Int {
        guard let range = SortedSetRange(kind, first, last) else { return 1 }
        var count = unsafe range.ranks(in: members).count
        // In reverse order, the upper bound comes first.
        if kind != .rank, let other = SortedSetRange(kind, last, first) {
            count = unsafe max(count, other.ranks(in: members).count)
        }
        for place in 4..<max(4, words.count - 2) where words[place].equalsOption("limit") {
            let limit = RESPNumber.parseInteger(words[place + 2]) ?? 0
            return limit < 0 ? count : min(count, Int(min(limit, 1 << 30)))
        }
        return count
    }

    /// Parses a range. nil: the bounds are invalid, and the error has been written.
    private func range(
        _ kind: SortedSetRange.Kind, _ first: RawSpan, _ last: RawSpan
    ) -> SortedSetRange? {
        if let range = SortedSetRange(kind, first, last) { return range }
        switch kind {
        case .rank: out.writeError(RedisError.notInteger)
        case .score: out.writeError("ERR min or max is not a float")
        case .name: out.writeError("ERR min or max not valid string range item")
        }
        return nil
    }

    /// The range options that a command's name implies.
    private func fixedRange(_ command: RESPCommand) -> (
        kind: SortedSetRange.Kind?, isReversed: Bool?
    ) {
        switch command {
        case .zrevrange: (.rank, true)
        case .zremrangebyrank: (.rank, false)
        case .zremrangebyscore: (.score, false)
        case .zremrangebylex: (.name, false)
        case .zrangebyscore: (.score, false)
        case .zrevrangebyscore: (.score, true)
        case .zrangebylex: (.name, false)
        case .zrevrangebylex: (.name, true)
        default: (nil, nil)
        }
    }

    /// Runs ZRANGE, its variants, and ZRANGESTORE.
    func scoreRange(_ walk: inout MembersWalk) -> Bool {
        let stores = facts.command == .zrangestore
        if walk.isGathered {
            return storeMembers(&walk, words[1], .zrangestore)
        }
        var options: (range: SortedSetRange, withScores: Bool)?
        if walk.range == nil {
            options = rangeOptions()
            if options == nil { return true }
        }
        guard let members = lookSource(words[stores ? 2 : 1], .sortedSet) else {
            return true
        }
        if let (range, withScores) = options {
            walk.range = unsafe (range.ranks(in: members), range.isReversed, withScores)
        }
        guard let (ranks, isReversed, withScores) = walk.range else { return true }
        guard stores else {
            return unsafe writeMembers(&walk, members, ranks, isReversed, withScores)
        }
        beginGathering(&walk, .sortedSet)
        let isComplete = unsafe walk.next(ranks, of: members) { member in
            scratch.members.put(member.name, score: member.score)
        }
        guard isComplete else { return false }
        walk.isGathered = true
        return storeMembers(&walk, words[1], .zrangestore)
    }

    /// Parses a command's range and options. nil: the error has been written.
    private func rangeOptions() -> (range: SortedSetRange, withScores: Bool)? {
        let stores = facts.command == .zrangestore
        let source = stores ? 2 : 1
        var (kind, isReversed) = fixedRange(facts.command)
        var withScores = false
        var offset: Int64 = 0
        var limit: Int64 = -1
        var place = source + 3
        while place < words.count {
            let option = words[place]
            if !stores, option.equalsOption("withscores") {
                withScores = true
            } else if option.equalsOption("limit"), place + 2 < words.count {
                guard let first = integer(words[place + 1]),
                    let second = integer(words[place + 2])
                else { return nil }
                offset = first
                limit = second
                place += 2
            } else if isReversed == nil, option.equalsOption("rev") {
                isReversed = true
            } else if kind == nil, option.equalsOption("bylex") {
                kind = .name
            } else if kind == nil, option.equalsOption("byscore") {
                kind = .score
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
            place += 1
        }
        let by = kind ?? .rank
        if limit != -1, by == .rank {
            out.writeError(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX"
            )
            return nil
        }
        if withScores, by == .name {
            out.writeError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
            return nil
        }
        // In reverse order, the upper bound comes first.
        let swaps = isReversed == true && by != .rank
        guard
            var range = range(by, words[source + (swaps ? 2 : 1)], words[source + (swaps ? 1 : 2)])
        else { return nil }
        range.isReversed = isReversed ?? false
        if by != .rank {
            range.offset = offset
            range.limit = limit
        }
        return (range, withScores)
    }

    /// Writes the members in `ranks`, optionally reversed and with scores. Returns false if some
    /// remain.
    @unsafe func writeMembers(
        _ walk: inout MembersWalk, _ members: Members, _ ranks: Range<Int>, _ isReversed: Bool,
        _ withScores: Bool
    ) -> Bool {
        let isPair = withScores && out.version == 3
        if !walk.isWriting {
            walk.isWriting = true
            out.beginArray(ranks.count * (withScores && !isPair ? 2 : 1))
        }
        return unsafe walk.next(ranks, of: members, isReversed: isReversed) { member in
            if isPair { out.beginArray(2) }
            out.writeBulk(member.name)
            if withScores { out.writeDouble(member.score) }
        }
    }

    /// Runs ZREMRANGEBYRANK, ZREMRANGEBYSCORE and ZREMRANGEBYLEX.
    func removeRange(_ walk: inout MembersWalk) -> Bool {
        let (kind, event): (SortedSetRange.Kind, KeyEvent) =
            switch facts.command {
            case .zremrangebyrank: (.rank, .zremrangebyrank)
            case .zremrangebyscore: (.score, .zremrangebyscore)
            default: (.name, .zremrangebylex)
            }
        var bounds: SortedSetRange?
        if !walk.hasBegun {
            walk.hasBegun = true
            bounds = range(kind, words[2], words[3])
            if bounds == nil { return true }
        }
        guard let members = lookMembers(words[1], .sortedSet) else { return true }
        if let bounds { walk.removed = unsafe bounds.ranks(in: members) }
        // The collection may have expired since the last step.
        let ranks = walk.removed.clamped(to: 0..<members.count)
        if walk.isSliced {
            unsafe walk.limitSteps(ranks, of: members, toBytes: MembersWalk.stepBytesMax)
        } else if ranks.count < members.count, unsafe !ensureRoomToCopy(ranks, of: members) {
            return true
        }
        let count = min(ranks.count, walk.steps)
        let isLast = count == ranks.count
        if count > 0 {
            walk.isChanging = true
            let first = ranks.lowerBound..<(ranks.lowerBound + count)
            guard unsafe remove(first, of: members, words[1], isLast ? event : nil) else {
                return true
            }
        }
        walk.found += count
        walk.removed = ranks.lowerBound..<(ranks.upperBound - count)
        if isLast { out.writeInteger(walk.found) }
        return isLast
    }

    /// Removes members by their ranks. False: the error has been written. `event` is nil if more
    /// removals follow for the same command.
    @unsafe @discardableResult
    func remove(
        _ ranks: Range<Int>, of members: Members, _ key: RawSpan, _ event: KeyEvent?
    ) -> Bool {
        if ranks.count == members.count {
            guard delete(key, event: event) else { return false }
            note(.del, key)
            return true
        }
        var bytes = 0
        unsafe members.forEach(ranks) { bytes += MemberEdits.bytesMax(name: $0.name.count) }
        var edits = unsafe MemberEdits(in: editsRoom(bytes))
        unsafe members.forEach(ranks) { edits.remove($0.name) }
        return edit(key, .sortedSet, edits, event) != nil
    }

    // MARK: Adding

    private struct AddOptions {
        var onlyNew = false
        var onlyThere = false
        var onlyGreater = false
        var onlyLess = false
        var countsChanges = false
        var increases = false
    }

    func addScores() {
        if words.count == 4, let score = RESPNumber.parseDouble(words[2]) {
            return addScore(score)
        }
        var options = AddOptions()
        var first = 2
        while first < words.count {
            let word = words[first]
            if word.equalsOption("nx") {
                options.onlyNew = true
            } else if word.equalsOption("xx") {
                options.onlyThere = true
            } else if word.equalsOption("gt") {
                options.onlyGreater = true
            } else if word.equalsOption("lt") {
                options.onlyLess = true
            } else if word.equalsOption("ch") {
                options.countsChanges = true
            } else if word.equalsOption("incr") {
                options.increases = true
            } else {
                break
            }
            first += 1
        }
        guard words.count > first, (words.count - first) % 2 == 0 else {
            return out.writeError(RedisError.syntax)
        }
        if options.onlyNew, options.onlyThere {
            return out.writeError("ERR XX and NX options at the same time are not compatible")
        }
        if (options.onlyGreater && (options.onlyNew || options.onlyLess))
            || (options.onlyLess && options.onlyNew)
        {
            return out.writeError(
                "ERR GT, LT, and/or NX options at the same time are not compatible")
        }
        if options.increases, words.count - first > 2 {
            return out.writeError("ERR INCR option supports a single increment-element pair")
        }
        addScores(options, from: first)
    }

    /// ZADD of one member, without options. A paged set is searched only once, by the edit.
    private func addScore(_ score: Double) {
        guard let members = lookMembers(words[1], .sortedSet) else { return }
        if !members.isPaged, unsafe members.score(of: words[3]) == score {
            return replyUnchanged(words[1])
        }
        let before = members.count
        var edits = unsafe MemberEdits(in: editsRoom(from: 3))
        edits.put(words[3], score: score)
        guard let count = edit(words[1], .sortedSet, edits, .zadd) else { return }
        out.writeInteger(count == before ? 0 : 1)
    }

    func increaseScore() {
        var options = AddOptions()
        options.increases = true
        addScores(options, from: 2)
    }

    private func addScores(_ options: AddOptions, from first: Int) {
        // Nothing is added unless all scores are numbers.
        for place in stride(from: first, to: words.count, by: 2)
        where RESPNumber.parseDouble(words[place]) == nil {
            return out.writeError(RedisError.notFloat)
        }
        guard let members = lookMembers(words[1], .sortedSet) else { return }
        if members.isEmpty, options.onlyThere {
            return options.increases ? out.writeNull() : out.writeInteger(0)
        }
        // A member may be named more than once. Each occurrence sees the score that the previous
        // one set.
        let isMany = words.count - first > 2
        if isMany { scratch.members.reset(to: .sortedSet, seed: Randomness.uint64()) }
        var edits = unsafe MemberEdits(in: editsRoom(from: first))
        var added = 0
        var updated = 0
        var result: Double? = nil
        for place in stride(from: first, to: words.count, by: 2) {
            let name = words[place + 1]
            var score = RESPNumber.parseDouble(words[place]) ?? 0
            let before =
                unsafe (isMany ? scratch.members.members.score(of: name) : nil)
                ?? members.score(of: name)
            if let before {
                if options.onlyNew { continue }
                if options.increases {
                    score += before
                    if score.isNaN {
                        return out.writeError("ERR resulting score is not a number (NaN)")
                    }
                }
                if options.onlyGreater && score <= before || options.onlyLess && score >= before {
                    continue
                }
                result = score
                if score == before { continue }
                updated += 1
            } else {
                if options.onlyThere { continue }
                result = score
                added += 1
            }
            edits.put(name, score: score)
            if isMany { scratch.members.put(name, score: score) }
        }
        if edits.count > 0 {
            let event: KeyEvent = options.increases ? .zincr : .zadd
            guard edit(words[1], .sortedSet, edits, event) != nil else { return }
        } else if !mayOverwrite(words[1]) {
            return out.writeError(RedisError.noPermission)
        }
        if options.increases {
            writeScore(result)
        } else {
            out.writeInteger(options.countsChanges ? added + updated : added)
        }
    }

    // MARK: Popping

    func popScores() {
        guard words.count <= 3 else { return out.writeError(RedisError.syntax) }
        var wanted: Int64 = 1
        if words.count == 3 {
            guard let number = RESPNumber.parseInteger(words[2]), number >= 0 else {
                return out.writeError("ERR value is out of range, must be positive")
            }
            wanted = number
        }
        guard let members = lookMembers(words[1], .sortedSet) else { return }
        let isMax = facts.command == .zpopmax
        let count = Int(min(wanted, Int64(members.count)))
        guard count > 0 else { return out.beginArray(0) }
        let ranks = isMax ? (members.count - count)..<members.count : 0..<count
        guard unsafe ensureRoomToCopy(ranks, of: members) else { return }
        let isPair = words.count == 3 && out.version == 3
        out.beginArray(count * (isPair ? 1 : 2))
        unsafe members.forEach(ranks, isReversed: isMax) { member in
            if isPair { out.beginArray(2) }
            out.writeBulk(member.name)
            out.writeDouble(member.score)
        }
        let event: KeyEvent = isMax ? .zpopmax : .zpopmin
        unsafe remove(ranks, of: members, words[1], event)
    }

    /// ZMPOP and BZMPOP: `words` begin with the key count.
    func popFromFirst(waitsMs: UInt64?) {
        guard let asked = popOptions("min", "max") else { return }
        for place in asked.keys {
            guard let members = lookMembers(words[place], .sortedSet) else { return }
            if members.isEmpty { continue }
            let count = Int(min(asked.count, Int64(members.count)))
            let isMax = asked.isSecond
            let ranks = isMax ? (members.count - count)..<members.count : 0..<count
            guard unsafe ensureRoomToCopy(ranks, of: members) else { return }
            out.beginArray(2)
            out.writeBulk(words[place])
            out.beginArray(count)
            unsafe members.forEach(ranks, isReversed: isMax) { member in
                out.beginArray(2)
                out.writeBulk(member.name)
                out.writeDouble(member.score)
            }
            let event: KeyEvent = isMax ? .zpopmax : .zpopmin
            unsafe remove(ranks, of: members, words[place], event)
            return
        }
        waitOrNothing(waitsMs, .sortedSet)
    }

    struct PopOptions {
        var keys: Range<Int>
        var isSecond: Bool
        var count: Int64
    }

    /// `numkeys key … FIRST|SECOND [COUNT count]`; nil when the error has been written.
    func popOptions(_ first: StaticString, _ second: StaticString) -> PopOptions? {
        guard let keys = RESPNumber.parseInteger(words[1]), keys > 0 else {
            out.writeError("ERR numkeys should be greater than 0")
            return nil
        }
        guard keys < Int64(words.count - 2) else {
            out.writeError(RedisError.syntax)
            return nil
        }
        var place = 2 + Int(keys)
        let isSecond = words[place].equalsOption(second)
        guard isSecond || words[place].equalsOption(first) else {
            out.writeError(RedisError.syntax)
            return nil
        }
        var count: Int64? = nil
        place += 1
        while place < words.count {
            guard count == nil, place + 1 < words.count, words[place].equalsOption("count") else {
                out.writeError(RedisError.syntax)
                return nil
            }
            guard let number = RESPNumber.parseInteger(words[place + 1]), number > 0 else {
                out.writeError("ERR count should be greater than 0")
                return nil
            }
            count = number
            place += 2
        }
        return PopOptions(keys: 2..<(2 + Int(keys)), isSecond: isSecond, count: count ?? 1)
    }
}
