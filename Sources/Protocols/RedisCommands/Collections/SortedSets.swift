import Keyspace
import Machine
import Safety
import Storage
import Wire

/// Sorted set commands, as in Redis.
extension Call {
    func handleSortedSetRead() {
        var range: SortedSetRange? = nil
        if metadata.command == .zcount || metadata.command == .zlexcount {
            range = self.parseRange(
                by: metadata.command == .zcount ? .score : .name, from: arguments[2],
                to: arguments[3])
            guard range != nil else { return }
        }
        guard let members = lookUpMembers(arguments[1], .sortedSet) else { return }
        switch metadata.command {
        case .zcard: out.writeInteger(members.count)
        case .zscore: writeScore(unsafe members.score(of: arguments[2]))
        case .zmscore:
            out.beginArray(arguments.count - 2)
            for index in 2..<arguments.count {
                writeScore(unsafe members.score(of: arguments[index]))
            }
        case .zrank, .zrevrank:
            guard arguments.count <= 4 else { return out.writeWrongArityError(metadata.command) }
            let hasScore = arguments.count == 4
            if hasScore, !arguments[3].equalsOption("withscore") {
                return out.writeError(RedisError.syntax)
            }
            guard let rank = unsafe members.rank(of: arguments[2]) else {
                return hasScore ? out.writeNullArray() : out.writeNull()
            }
            if hasScore { out.beginArray(2) }
            out.writeInteger(metadata.command == .zrank ? rank : members.count - 1 - rank)
            if hasScore { writeScore(unsafe members.score(of: arguments[2])) }
        default: unsafe out.writeInteger(range?.ranks(in: members).count ?? 0)
        }
    }

    private func writeScore(_ score: Double?) {
        if let score { out.writeDouble(score) } else { out.writeNull() }
    }

    // MARK: Ranges

    /// How many members a command on one collection returns or removes; nil: all of them.
    @unsafe func affectedMemberCount(in members: Members) -> Int? {
        // The command has not checked the type yet, and other collections have no scores to read.
        guard members.kind == .sortedSet else { return nil }
        let kind = impliedRangeOptions(of: metadata.command).kind
        switch metadata.command {
        case .zrange:
            var by = SortedSetRange.Kind.rank
            for index in 4..<arguments.count {
                if arguments[index].equalsOption("byscore") { by = .score }
                if arguments[index].equalsOption("bylex") { by = .name }
            }
            return unsafe affectedMemberCount(
                by: by, from: arguments[2], to: arguments[3], in: members)
        default:
            guard let kind else { return nil }
            return unsafe affectedMemberCount(
                by: kind, from: arguments[2], to: arguments[3], in: members)
        }
    }

    @unsafe private func affectedMemberCount(
        by kind: SortedSetRange.Kind, from first: RawSpan, to last: RawSpan, in members: Members
    ) -> Int {
        guard let range = SortedSetRange(kind, from: first, to: last) else { return 1 }
        var count = unsafe range.ranks(in: members).count
        // In reverse order, the upper bound comes first. Then the range looks empty.
        if count == 0, kind != .rank, let other = SortedSetRange(kind, from: last, to: first) {
            count = unsafe other.ranks(in: members).count
        }
        for index in 4..<max(4, arguments.count - 2) where arguments[index].equalsOption("limit") {
            let limit = RESPNumber.parseInteger(arguments[index + 2]) ?? 0
            return limit < 0 ? count : min(count, Int(min(limit, 1 << 30)))
        }
        return count
    }

    /// Parses a range. nil: the bounds are invalid, and the error has been written.
    private func parseRange(
        by kind: SortedSetRange.Kind, from first: RawSpan, to last: RawSpan
    ) -> SortedSetRange? {
        if let range = SortedSetRange(kind, from: first, to: last) { return range }
        switch kind {
        case .rank: out.writeError(RedisError.notInteger)
        case .score: out.writeError("ERR min or max is not a float")
        case .name: out.writeError("ERR min or max not valid string range item")
        }
        return nil
    }

    /// The range options that a command's name implies.
    private func impliedRangeOptions(of command: RESPCommand) -> (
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
    func readOrStoreSortedSetRange(_ walk: inout MembersWalk) -> Bool {
        let stores = metadata.command == .zrangestore
        if walk.isGathered {
            return storeGatheredMembers(&walk, key: arguments[1], event: .zrangestore)
        }
        var options: (range: SortedSetRange, withScores: Bool)?
        if walk.range == nil {
            options = parseSortedSetRangeOptions()
            if options == nil { return true }
        }
        guard let members = lookUpSource(arguments[stores ? 2 : 1], .sortedSet) else {
            return true
        }
        if let (range, withScores) = options {
            walk.range = unsafe (range.ranks(in: members), range.isReversed, withScores)
        }
        guard let (ranks, isReversed, withScores) = walk.range else { return true }
        guard stores else {
            return unsafe writeMembers(
                &walk, of: members, ranks: ranks, isReversed: isReversed, withScores: withScores)
        }
        beginGathering(&walk, .sortedSet)
        let isComplete = unsafe walk.visitNext(ranks, of: members) { member in
            scratch.members.put(member.name, score: member.score, isNew: true)
        }
        guard isComplete else { return false }
        walk.isGathered = true
        return storeGatheredMembers(&walk, key: arguments[1], event: .zrangestore)
    }

    /// Parses a command's range and options. nil: the error has been written.
    private func parseSortedSetRangeOptions() -> (range: SortedSetRange, withScores: Bool)? {
        let stores = metadata.command == .zrangestore
        let source = stores ? 2 : 1
        var (kind, isReversed) = impliedRangeOptions(of: metadata.command)
        var withScores = false
        var offset: Int64 = 0
        var limit: Int64 = -1
        var index = source + 3
        while index < arguments.count {
            let option = arguments[index]
            if !stores, option.equalsOption("withscores") {
                withScores = true
            } else if option.equalsOption("limit"), index + 2 < arguments.count {
                guard let first = parseInteger(arguments[index + 1]),
                    let second = parseInteger(arguments[index + 2])
                else { return nil }
                offset = first
                limit = second
                index += 2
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
            index += 1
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
            var range = parseRange(
                by: by, from: arguments[source + (swaps ? 2 : 1)],
                to: arguments[source + (swaps ? 1 : 2)])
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
        _ walk: inout MembersWalk, of members: Members, ranks: Range<Int>, isReversed: Bool,
        withScores: Bool
    ) -> Bool {
        let isPair = withScores && out.version == 3
        if !walk.isWriting {
            walk.isWriting = true
            out.beginArray(ranks.count * (withScores && !isPair ? 2 : 1))
        }
        return unsafe walk.visitNext(ranks, of: members, isReversed: isReversed) { member in
            if isPair { out.beginArray(2) }
            out.writeBulk(member.name)
            if withScores { out.writeDouble(member.score) }
        }
    }

    /// Runs ZREMRANGEBYRANK, ZREMRANGEBYSCORE and ZREMRANGEBYLEX.
    func removeSortedSetRange(_ walk: inout MembersWalk) -> Bool {
        let (kind, event): (SortedSetRange.Kind, KeyEvent) =
            switch metadata.command {
            case .zremrangebyrank: (.rank, .zremrangebyrank)
            case .zremrangebyscore: (.score, .zremrangebyscore)
            default: (.name, .zremrangebylex)
            }
        var bounds: SortedSetRange?
        if !walk.hasBegun {
            walk.hasBegun = true
            bounds = parseRange(by: kind, from: arguments[2], to: arguments[3])
            if bounds == nil { return true }
        }
        guard let members = lookUpMembers(arguments[1], .sortedSet) else { return true }
        if let bounds { walk.removed = unsafe bounds.ranks(in: members) }
        // The collection may have expired since the last step.
        let ranks = walk.removed.clamped(to: 0..<members.count)
        if walk.isSliced {
            unsafe walk.limitSteps(ranks, of: members, toBytes: MembersWalk.stepBytesMax)
        } else if ranks.count < members.count, unsafe !ensureMemoryToCopy(ranks, of: members) {
            return true
        }
        let count = min(ranks.count, walk.steps)
        let isLast = count == ranks.count
        if count > 0 {
            walk.isChanging = true
            let first = ranks.lowerBound..<(ranks.lowerBound + count)
            guard
                unsafe removeRanks(
                    first, of: members, key: arguments[1], event: isLast ? event : nil)
            else {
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
    func removeRanks(
        _ ranks: Range<Int>, of members: Members, key: RawSpan, event: KeyEvent?
    ) -> Bool {
        if ranks.count == members.count {
            guard delete(key, event: event) else { return false }
            emitEvent(.del, key: key)
            return true
        }
        var bytes = 0
        unsafe members.forEach(ranks) { bytes += MemberEdits.bytesMax(name: $0.name.count) }
        var edits = unsafe MemberEdits(in: editsBuffer(bytes: bytes))
        unsafe members.forEach(ranks) { edits.remove($0.name) }
        return applyEdits(to: key, kind: .sortedSet, edits: edits, event: event) != nil
    }

    // MARK: Adding

    struct AddOptions {
        var onlyNew = false
        var onlyExisting = false
        var onlyGreater = false
        var onlyLess = false
        var countsChanges = false
        var increments = false
    }

    func addSortedSetMembers() {
        if arguments.count == 4, let score = RESPNumber.parseDouble(arguments[2]) {
            return addSortedSetMember(score: score)
        }
        var options = AddOptions()
        var first = 2
        while first < arguments.count {
            let argument = arguments[first]
            if argument.equalsOption("nx") {
                options.onlyNew = true
            } else if argument.equalsOption("xx") {
                options.onlyExisting = true
            } else if argument.equalsOption("gt") {
                options.onlyGreater = true
            } else if argument.equalsOption("lt") {
                options.onlyLess = true
            } else if argument.equalsOption("ch") {
                options.countsChanges = true
            } else if argument.equalsOption("incr") {
                options.increments = true
            } else {
                break
            }
            first += 1
        }
        guard arguments.count > first, (arguments.count - first) % 2 == 0 else {
            return out.writeError(RedisError.syntax)
        }
        if options.onlyNew, options.onlyExisting {
            return out.writeError("ERR XX and NX options at the same time are not compatible")
        }
        if (options.onlyGreater && (options.onlyNew || options.onlyLess))
            || (options.onlyLess && options.onlyNew)
        {
            return out.writeError(
                "ERR GT, LT, and/or NX options at the same time are not compatible")
        }
        if options.increments, arguments.count - first > 2 {
            return out.writeError("ERR INCR option supports a single increment-element pair")
        }
        addSortedSetMembers(options, from: first)
    }

    /// Adds the last argument, without options. A paged set is searched only once, by the edit.
    func addSortedSetMember(score: Double) {
        let last = arguments.count - 1
        guard let members = lookUpMembers(arguments[1], .sortedSet) else { return }
        if !members.isPaged, unsafe members.score(of: arguments[last]) == score {
            return replyUnchanged(arguments[1])
        }
        let before = members.count
        var edits = unsafe MemberEdits(in: editsBuffer(from: last))
        edits.put(arguments[last], score: score)
        guard let count = applyEdits(to: arguments[1], kind: .sortedSet, edits: edits, event: .zadd)
        else { return }
        out.writeInteger(count == before ? 0 : 1)
    }

    func incrementScore() {
        var options = AddOptions()
        options.increments = true
        addSortedSetMembers(options, from: 2)
    }

    private func addSortedSetMembers(_ options: AddOptions, from first: Int) {
        addSortedSetMembers(options, from: first, scoreArguments: 1) {
            RESPNumber.parseDouble(arguments[$0]) ?? fail(RedisError.notFloat)
        }
    }

    /// Each member follows the `scoreArguments` that give its score. `parseScore` gets the position
    /// of the first of them, and writes the error if it returns nil.
    func addSortedSetMembers(
        _ options: AddOptions, from first: Int, scoreArguments: Int, parseScore: (Int) -> Double?
    ) {
        let scoreIndices = stride(from: first, to: arguments.count, by: scoreArguments + 1)
        // Nothing is added unless all scores are valid.
        guard let firstScore = parseScore(first) else { return }
        for index in scoreIndices where index > first && parseScore(index) == nil { return }
        guard let members = lookUpMembers(arguments[1], .sortedSet) else { return }
        if members.isEmpty, options.onlyExisting {
            return options.increments ? out.writeNull() : out.writeInteger(0)
        }
        // A member may be named more than once. Each occurrence sees the score that the previous
        // one set.
        let isMany = arguments.count - first > scoreArguments + 1
        if isMany { scratch.members.reset(to: .sortedSet, seed: Randomness.uint64()) }
        var edits = unsafe MemberEdits(in: editsBuffer(from: first))
        var added = 0
        var updated = 0
        var result: Double? = nil
        for index in scoreIndices {
            let name = arguments[index + scoreArguments]
            var score = index == first ? firstScore : parseScore(index) ?? 0
            let before =
                unsafe (isMany ? scratch.members.members.score(of: name) : nil)
                ?? members.score(of: name)
            if let before {
                if options.onlyNew { continue }
                if options.increments {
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
                if options.onlyExisting { continue }
                result = score
                added += 1
            }
            edits.put(name, score: score)
            if isMany { scratch.members.put(name, score: score) }
        }
        if edits.count > 0 {
            let event: KeyEvent = options.increments ? .zincr : .zadd
            guard applyEdits(to: arguments[1], kind: .sortedSet, edits: edits, event: event) != nil
            else { return }
        } else if !mayOverwrite(arguments[1]) {
            return out.writeError(RedisError.noPermission)
        }
        if options.increments {
            writeScore(result)
        } else {
            out.writeInteger(options.countsChanges ? added + updated : added)
        }
    }

    // MARK: Popping

    func popSortedSetMembers() {
        guard arguments.count <= 3 else { return out.writeError(RedisError.syntax) }
        var wanted: Int64 = 1
        if arguments.count == 3 {
            guard let number = RESPNumber.parseInteger(arguments[2]), number >= 0 else {
                return out.writeError("ERR value is out of range, must be positive")
            }
            wanted = number
        }
        guard let members = lookUpMembers(arguments[1], .sortedSet) else { return }
        let isMax = metadata.command == .zpopmax
        let count = Int(min(wanted, Int64(members.count)))
        guard count > 0 else { return out.beginArray(0) }
        let ranks = isMax ? (members.count - count)..<members.count : 0..<count
        guard unsafe ensureMemoryToCopy(ranks, of: members) else { return }
        let isPair = arguments.count == 3 && out.version == 3
        out.beginArray(count * (isPair ? 1 : 2))
        unsafe members.forEach(ranks, isReversed: isMax) { member in
            if isPair { out.beginArray(2) }
            out.writeBulk(member.name)
            out.writeDouble(member.score)
        }
        let event: KeyEvent = isMax ? .zpopmax : .zpopmin
        unsafe removeRanks(ranks, of: members, key: arguments[1], event: event)
    }

    /// ZMPOP and BZMPOP: `arguments` begin with the key count.
    func popFromFirstSortedSet(waitsMs: UInt64?) {
        guard let options = parsePopOptions("min", "max") else { return }
        for index in options.keys {
            guard let members = lookUpMembers(arguments[index], .sortedSet) else { return }
            if members.isEmpty { continue }
            let count = Int(min(options.count, Int64(members.count)))
            let isMax = options.isSecond
            let ranks = isMax ? (members.count - count)..<members.count : 0..<count
            guard unsafe ensureMemoryToCopy(ranks, of: members) else { return }
            out.beginArray(2)
            out.writeBulk(arguments[index])
            out.beginArray(count)
            unsafe members.forEach(ranks, isReversed: isMax) { member in
                out.beginArray(2)
                out.writeBulk(member.name)
                out.writeDouble(member.score)
            }
            let event: KeyEvent = isMax ? .zpopmax : .zpopmin
            unsafe removeRanks(ranks, of: members, key: arguments[index], event: event)
            return
        }
        blockOrWriteNull(waitsMs, kind: .sortedSet)
    }

    struct PopOptions {
        var keys: Range<Int>
        var isSecond: Bool
        var count: Int64
    }

    /// `numkeys key … FIRST|SECOND [COUNT count]`; nil when the error has been written.
    func parsePopOptions(_ first: StaticString, _ second: StaticString) -> PopOptions? {
        guard let keys = RESPNumber.parseInteger(arguments[1]), keys > 0 else {
            out.writeError("ERR numkeys should be greater than 0")
            return nil
        }
        guard keys < Int64(arguments.count - 2) else {
            out.writeError(RedisError.syntax)
            return nil
        }
        var index = 2 + Int(keys)
        let isSecond = arguments[index].equalsOption(second)
        guard isSecond || arguments[index].equalsOption(first) else {
            out.writeError(RedisError.syntax)
            return nil
        }
        var count: Int64? = nil
        index += 1
        while index < arguments.count {
            guard count == nil, index + 1 < arguments.count, arguments[index].equalsOption("count")
            else {
                out.writeError(RedisError.syntax)
                return nil
            }
            guard let number = RESPNumber.parseInteger(arguments[index + 1]), number > 0 else {
                out.writeError("ERR count should be greater than 0")
                return nil
            }
            count = number
            index += 2
        }
        return PopOptions(keys: 2..<(2 + Int(keys)), isSecond: isSecond, count: count ?? 1)
    }
}
