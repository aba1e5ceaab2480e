import Keyspace
import Machine
import Safety
import Storage
import Wire

/// Unions, intersections and differences of sets and sorted sets.
extension Call {
    /// Looks up a source collection for reading. It is on this shard, or another shard has lent a
    /// copy for this command.
    func lookSource(_ key: RawSpan, _ kind: ValueKind) -> Members? {
        guard let block = unsafe scratch.lent?.block(of: key) else {
            return lookMembers(key, kind)
        }
        guard block.count > 0 else { return Members(none: kind) }
        let (value, _) = unsafe RecordBlock.read(block)
        guard value.kind == kind else {
            out.writeError(RedisError.wrongType)
            return nil
        }
        return unsafe Members(value.bytes)
    }

    /// The positions of a command's keys, without duplicates: a repeated set changes neither a
    /// union nor an intersection. In a difference, a later key that equals the first is kept.
    private func distinctKeys(_ keys: Range<Int>, isDifference: Bool = false) -> [Int] {
        // Two keys are rarely equal, and reading a set twice is harmless, so skip the check.
        if keys.count <= 2 { return Array(keys) }
        var seen = Set<[UInt8]>()
        return keys.filter { place in
            if isDifference, place == keys.lowerBound { return true }
            return seen.insert(Array(words[place])).inserted
        }
    }

    /// Looks up the collections of the keys, in order. nil: the error has been written.
    private func sources(_ keys: [Int], _ kind: ValueKind) -> [Members]? {
        var all: [Members] = []
        all.reserveCapacity(keys.count)
        for place in keys {
            // A set counts as a sorted set whose scores are all 1.
            if kind == .sortedSet, peekMembers(words[place], context.table)?.kind == .set {
                guard let one = lookSource(words[place], .set) else { return nil }
                all.append(one)
                continue
            }
            guard let one = lookSource(words[place], kind) else { return nil }
            all.append(one)
        }
        return all
    }

    private typealias Operands = (combination: Combination, sources: [Members])

    /// What a command combines. Only its first step parses its words. nil: the error has been
    /// written.
    private func operands(_ walk: inout MembersWalk, _ kind: ValueKind) -> Operands? {
        if let known = walk.combination {
            return sources(known.places, kind).map { (known, $0) }
        }
        let parsed: Operands? =
            if facts.command == .sintercard || facts.command == .zintercard {
                parseCounted(kind)
            } else if kind == .set {
                parseSets()
            } else {
                parseScored()
            }
        walk.combination = parsed?.combination
        return parsed
    }

    /// Stores the result from `scratch.members` and replies with its member count. An empty result
    /// deletes the key. False: more members remain to be stored.
    func storeMembers(_ walk: inout MembersWalk, _ key: RawSpan, _ event: KeyEvent) -> Bool {
        guard walk.mayStore else { return false }
        let count = scratch.members.count
        let value = unsafe Value(scratch.members.kind, scratch.members.value)
        if count == 0 {
            let wasThere = isThere(key)
            if !wasThere || delete(key, event: .del) {
                out.writeInteger(0)
            }
        } else if unsafe storesInSteps(walk, valueBytes: value.bytes.count) {
            let members = scratch.members.members
            switch unsafe storeNext(&walk, members, as: key, .never, event) {
            case .more: return false
            case .refused: break
            case .done: out.writeInteger(count)
            }
        } else if unsafe write(command(.put, key, value: value), event: event) {
            out.writeInteger(count)
        }
        return true
    }

    // MARK: Sets

    /// Builds the union of the sets in `scratch.members`. False: there are more members.
    @unsafe private func unite(_ walk: inout MembersWalk, _ sets: [Members]) -> Bool {
        return unsafe walk.next(of: sets) { scratch.members.put($1.name) }
    }

    /// Empties `scratch.members` before a command's first step.
    func beginGathering(_ walk: inout MembersWalk, _ kind: ValueKind) {
        guard !walk.hasBegun else { return }
        walk.hasBegun = true
        scratch.members.reset(to: kind, seed: Randomness.uint64())
    }

    private func parseSets() -> Operands? {
        let operation = Combination.Operation(of: facts.command)
        let keys = (facts.storesResult ? 2 : 1)..<words.count
        let places = distinctKeys(keys, isDifference: operation == .difference)
        guard var sets = sources(places, .set) else { return nil }
        let combination = Combination(operation, of: &sets, at: places)
        return (combination, sets)
    }

    func combineSets(_ walk: inout MembersWalk) -> Bool {
        guard let (combination, sets) = operands(&walk, .set) else { return true }
        // Searching all earlier sets for each member would be quadratic in the number of sets.
        if combination.operation == .union, sets.count > Combination.searchedSetsMax {
            beginGathering(&walk, .set)
            guard unsafe walk.isGathered || unite(&walk, sets) else { return false }
            walk.isGathered = true
            let all = scratch.members.members
            if !walk.isWriting {
                walk.isWriting = true
                out.beginSet(all.count)
            }
            return unsafe walk.next(0..<all.count, of: all) { out.writeBulk($0.name) }
        }
        if !walk.hasBegun {
            walk.hasBegun = true
            walk.replyStart = out.count
        }
        var found = 0
        let isDone = unsafe combine(&walk, combination, sets) { name in
            found += 1
            out.writeBulk(name)
        }
        walk.found += found
        if isDone { out.insertSetHead(walk.found, at: walk.replyStart) }
        return isDone
    }

    func storeSets(_ walk: inout MembersWalk) -> Bool {
        let event: KeyEvent =
            switch facts.command {
            case .sinterstore: .sinterstore
            case .sunionstore: .sunionstore
            default: .sdiffstore
            }
        if !walk.isGathered {
            guard let (combination, sets) = operands(&walk, .set) else { return true }
            beginGathering(&walk, .set)
            let isComplete =
                unsafe combination.operation == .union
                ? unite(&walk, sets)
                : combine(&walk, combination, sets) { scratch.members.put($0) }
            guard isComplete else { return false }
            walk.isGathered = true
        }
        return storeMembers(&walk, words[1], event)
    }

    /// Passes each member of the result to `body` once. False: there are more.
    @unsafe private func combine(
        _ walk: inout MembersWalk, _ combination: Combination, _ sets: [Members],
        _ body: (RawSpan) -> Void
    ) -> Bool {
        switch combination.operation {
        case .intersection:
            guard let least = sets.indices.min(by: { sets[$0].count < sets[$1].count }) else {
                return true
            }
            return unsafe walk.next(0..<sets[least].count, of: sets[least]) { member in
                for place in sets.indices where place != least {
                    guard unsafe sets[place].contains(member.name) else { return }
                }
                body(member.name)
            }
        case .difference: return unsafe combination.subtract(&walk, sets) { body($0.name) }
        case .union:
            // A member of several sets is emitted only for the first set that has it.
            return unsafe walk.next(of: sets) { place, member in
                for other in sets[..<place] where unsafe other.contains(member.name) { return }
                body(member.name)
            }
        }
    }

    /// SINTERCARD and ZINTERCARD.
    func countIntersection(_ walk: inout MembersWalk) -> Bool {
        let kind: ValueKind = facts.command == .sintercard ? .set : .sortedSet
        guard let (combination, sets) = operands(&walk, kind) else { return true }
        let limit = combination.options.limit
        var found = 0
        let isDone = unsafe combine(&walk, combination, sets) { _ in found += 1 }
        walk.found += found
        guard isDone || walk.found >= limit else { return false }
        out.writeInteger(min(walk.found, limit))
        return true
    }

    private func parseCounted(_ kind: ValueKind) -> Operands? {
        let keys: Int64
        if kind == .set {
            guard let number = RESPNumber.parseInteger(words[1]), number > 0 else {
                out.writeError("ERR numkeys should be greater than 0")
                return nil
            }
            guard number <= Int64(words.count - 2) else {
                out.writeError("ERR Number of keys can't be greater than number of args")
                return nil
            }
            keys = number
        } else {
            guard let number = inputKeys(at: 1, .zintercard) else { return nil }
            keys = Int64(number)
        }
        let places = distinctKeys(2..<(2 + Int(keys)))
        var sets: [Members]? = nil
        if kind == .sortedSet {
            // Redis checks these keys before the options.
            sets = sources(places, kind)
            guard sets != nil else { return nil }
        }
        var limit = Int.max
        var place = 2 + Int(keys)
        while place < words.count {
            guard words[place].equalsOption("limit"), place + 1 < words.count else {
                out.writeError(RedisError.syntax)
                return nil
            }
            guard let number = RESPNumber.parseInteger(words[place + 1]), number >= 0 else {
                out.writeError("ERR LIMIT can't be negative")
                return nil
            }
            limit = number == 0 ? Int.max : Int(number)
            place += 2
        }
        guard var sets = sets ?? sources(places, kind) else {
            return nil
        }
        let combination = Combination(.intersection, of: &sets, at: places, .init(limit: limit))
        return (combination, sets)
    }

    // MARK: Sorted sets

    /// Sources beyond `repeatedBytesFree` may be named `repeatsMax` times on average.
    private static var repeatsMax: Int { 4 }
    private static var repeatedBytesFree: Int { 2 << 20 }

    /// How many keys a command names; nil when the error has been written.
    private func inputKeys(at place: Int, _ command: RESPCommand) -> Int? {
        guard let number = integer(words[place]) else { return nil }
        guard number > 0 else {
            out.error("ERR at least 1 input key is needed for '", command.rawValue, "' command")
            return nil
        }
        guard number <= Int64(words.count - place - 1) else {
            out.writeError(RedisError.syntax)
            return nil
        }
        return Int(number)
    }

    func combineScores(_ walk: inout MembersWalk) -> Bool {
        if !walk.isGathered {
            guard let (combination, sources) = operands(&walk, .sortedSet) else { return true }
            beginGathering(&walk, .sortedSet)
            walk.isGathered =
                switch combination.operation {
                case .union: unsafe unite(&walk, sources, combination.options)
                case .intersection: unsafe intersect(&walk, sources, combination.options)
                case .difference:
                    unsafe combination.subtract(&walk, sources) {
                        scratch.members.put($0.name, score: Self.score($0, of: sources[0]))
                    }
                }
            guard walk.isGathered else { return false }
        }
        if facts.storesResult {
            let event: KeyEvent =
                switch facts.command {
                case .zunionstore: .zunionstore
                case .zinterstore: .zinterstore
                default: .zdiffstore
                }
            return storeMembers(&walk, words[1], event)
        }
        let result = scratch.members.members
        let withScores = walk.combination?.options.withScores == true
        return unsafe writeMembers(&walk, result, 0..<result.count, false, withScores)
    }

    private func parseScored() -> Operands? {
        let operation = Combination.Operation(of: facts.command)
        let isDifference = operation == .difference
        let countAt = facts.storesResult ? 2 : 1
        guard let count = inputKeys(at: countAt, facts.command) else {
            return nil
        }
        let keys = (countAt + 1)..<(countAt + 1 + count)
        // Scores add up, so a key of a union or an intersection counts each time it is named.
        let places = isDifference ? distinctKeys(keys, isDifference: true) : Array(keys)
        guard var sources = sources(places, .sortedSet) else {
            return nil
        }
        if !isDifference, repeatsTooMuch(keys, sources) {
            out.writeError("ERR a large key may be named at most 4 times: use WEIGHTS instead")
            return nil
        }
        guard let options = scoreOptions(after: keys) else {
            return nil
        }
        let combination = Combination(operation, of: &sources, at: places, options)
        return (combination, sources)
    }

    /// Parses WEIGHTS, AGGREGATE and WITHSCORES. nil: the error has been written.
    private func scoreOptions(after keys: Range<Int>) -> Combination.Options? {
        let isWeighted = Combination.Operation(of: facts.command) != .difference
        var options = Combination.Options()
        if isWeighted { options.weights = Array(repeating: 1, count: keys.count) }
        var place = keys.upperBound
        while place < words.count {
            let option = words[place]
            let left = words.count - place - 1
            if isWeighted, left >= keys.count, option.equalsOption("weights") {
                for number in 0..<keys.count {
                    guard let weight = RESPNumber.parseDouble(words[place + 1 + number]) else {
                        out.writeError("ERR weight value is not a float")
                        return nil
                    }
                    options.weights[number] = weight
                }
                place += keys.count
            } else if isWeighted, left >= 1, option.equalsOption("aggregate") {
                let word = words[place + 1]
                if word.equalsOption("sum") {
                    options.aggregate = .sum
                } else if word.equalsOption("min") {
                    options.aggregate = .min
                } else if word.equalsOption("max") {
                    options.aggregate = .max
                } else {
                    out.writeError(RedisError.syntax)
                    return nil
                }
                place += 1
            } else if !facts.storesResult, option.equalsOption("withscores") {
                options.withScores = true
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
            place += 1
        }
        return options
    }

    /// Whether the command names large collections so often that a short request would keep its
    /// keys locked for minutes.
    private func repeatsTooMuch(_ keys: Range<Int>, _ sources: [Members]) -> Bool {
        let all = sources.reduce(0) { $0 + $1.bytes }
        guard all > Self.repeatedBytesFree else { return false }
        let once = distinctKeys(keys).reduce(0) { $0 + sources[$1 - keys.lowerBound].bytes }
        return all > Self.repeatsMax * once
    }

    private static func score(_ member: Member, of source: Members) -> Double {
        source.kind == .set ? 1 : member.score
    }

    private static func joined(_ one: Double, _ other: Double, _ aggregate: Combination.Aggregate)
        -> Double
    {
        switch aggregate {
        case .sum:
            // Two infinities may cancel each other out.
            let sum = one + other
            return sum.isNaN ? 0 : sum
        case .min: return min(one, other)
        case .max: return max(one, other)
        }
    }

    private static func weighted(_ score: Double, _ weight: Double) -> Double {
        let product = score * weight
        return product.isNaN ? 0 : product
    }

    @unsafe private func unite(
        _ walk: inout MembersWalk, _ sources: [Members], _ options: Combination.Options
    ) -> Bool {
        let weights = options.weights
        let aggregate = options.aggregate
        return unsafe walk.next(of: sources) { place, member in
            var score = Self.weighted(Self.score(member, of: sources[place]), weights[place])
            if let before = unsafe scratch.members.members.score(of: member.name) {
                score = Self.joined(before, score, aggregate)
            }
            scratch.members.put(member.name, score: score)
        }
    }

    @unsafe private func intersect(
        _ walk: inout MembersWalk, _ sources: [Members], _ options: Combination.Options
    ) -> Bool {
        let weights = options.weights
        let aggregate = options.aggregate
        let order = sources.indices.sorted { sources[$0].count < sources[$1].count }
        let least = order[0]
        return unsafe walk.next(0..<sources[least].count, of: sources[least]) { member in
            var score = Self.weighted(Self.score(member, of: sources[least]), weights[least])
            for place in order.dropFirst() {
                guard let other = unsafe sources[place].find(member.name) else { return }
                score = Self.joined(
                    score, Self.weighted(Self.score(other, of: sources[place]), weights[place]),
                    aggregate)
            }
            scratch.members.put(member.name, score: score)
        }
    }
}
