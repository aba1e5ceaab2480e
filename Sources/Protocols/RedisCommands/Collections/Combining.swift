import Keyspace
import Machine
import Safety
import Storage
import Wire

/// Unions, intersections and differences of sets and sorted sets.
extension Call {
    /// Looks up a source collection for reading. It is on this shard, or another shard has lent a
    /// copy for this command.
    func lookUpSource(_ key: RawSpan, _ kind: ValueKind) -> Members? {
        guard let block = unsafe scratch.lent?.recordBlock(of: key) else {
            return lookUpMembers(key, kind)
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
    private func distinctKeyIndices(_ keys: Range<Int>, isDifference: Bool = false) -> [Int] {
        // Two keys are rarely equal, and reading a set twice is harmless, so skip the check.
        if keys.count <= 2 { return Array(keys) }
        var seen = Set<[UInt8]>()
        return keys.filter { index in
            if isDifference, index == keys.lowerBound { return true }
            return seen.insert(Array(arguments[index])).inserted
        }
    }

    /// Looks up the collections of the keys, in order. nil: the error has been written.
    private func lookUpSources(_ keys: [Int], _ kind: ValueKind) -> [Members]? {
        var all: [Members] = []
        all.reserveCapacity(keys.count)
        for index in keys {
            // A set counts as a sorted set whose scores are all 1.
            if kind == .sortedSet,
                readableMembers(arguments[index], in: context.table)?.kind == .set
            {
                guard let one = lookUpSource(arguments[index], .set) else { return nil }
                all.append(one)
                continue
            }
            guard let one = lookUpSource(arguments[index], kind) else { return nil }
            all.append(one)
        }
        return all
    }

    private typealias Operands = (combination: Combination, sources: [Members])

    /// What a command combines. Only its first step parses its arguments. nil: the error has been
    /// written.
    private func resolveOperands(_ walk: inout MembersWalk, _ kind: ValueKind) -> Operands? {
        if let known = walk.combination {
            return lookUpSources(known.keyIndices, kind).map { (known, $0) }
        }
        let parsed: Operands? =
            if metadata.command == .sintercard || metadata.command == .zintercard {
                parseIntersectionCountOperands(kind)
            } else if kind == .set {
                parseSetOperands()
            } else {
                parseSortedSetOperands()
            }
        walk.combination = parsed?.combination
        return parsed
    }

    /// Stores the result from `scratch.members` and replies with its member count. An empty result
    /// deletes the key. False: more members remain to be stored.
    func storeGatheredMembers(_ walk: inout MembersWalk, key: RawSpan, event: KeyEvent) -> Bool {
        guard walk.mayStore else { return false }
        let count = scratch.members.count
        let value = unsafe Value(scratch.members.kind, scratch.members.value)
        if count == 0 {
            let existed = writableKeyExists(key)
            if !existed || delete(key, event: .del) {
                out.writeInteger(0)
            }
        } else if unsafe shouldStoreInSteps(walk, valueBytes: value.bytes.count) {
            let members = scratch.members.members
            switch unsafe storeNextPart(&walk, of: members, as: key, expiry: .never, event: event) {
            case .more: return false
            case .refused: break
            case .done: out.writeInteger(count)
            }
        } else if unsafe write(makeCommand(.put, key, value: value), event: event) {
            out.writeInteger(count)
        }
        return true
    }

    // MARK: Sets

    /// Builds the union of the sets in `scratch.members`. False: there are more members.
    @unsafe private func gatherUnion(_ walk: inout MembersWalk, of sets: [Members]) -> Bool {
        return unsafe walk.visitNext(of: sets) { scratch.members.put($1.name, isNew: $0 == 0) }
    }

    /// Empties `scratch.members` before a command's first step.
    func beginGathering(_ walk: inout MembersWalk, _ kind: ValueKind) {
        guard !walk.hasBegun else { return }
        walk.hasBegun = true
        scratch.members.reset(to: kind, seed: Randomness.uint64())
    }

    private func parseSetOperands() -> Operands? {
        let operation = Combination.Operation(of: metadata.command)
        let keys = (metadata.storesResult ? 2 : 1)..<arguments.count
        let indices = distinctKeyIndices(keys, isDifference: operation == .difference)
        guard var sets = lookUpSources(indices, .set) else { return nil }
        let combination = Combination(operation, of: &sets, at: indices)
        return (combination, sets)
    }

    func combineSets(_ walk: inout MembersWalk) -> Bool {
        guard let (combination, sets) = resolveOperands(&walk, .set) else { return true }
        // Searching all earlier sets for each member would be quadratic in the number of sets.
        if combination.operation == .union, sets.count > Combination.searchedSetsMax {
            beginGathering(&walk, .set)
            guard unsafe walk.isGathered || gatherUnion(&walk, of: sets) else { return false }
            walk.isGathered = true
            let all = scratch.members.members
            if !walk.isWriting {
                walk.isWriting = true
                out.beginSet(all.count)
            }
            return unsafe walk.visitNext(0..<all.count, of: all) { out.writeBulk($0.name) }
        }
        if !walk.hasBegun {
            walk.hasBegun = true
            walk.replyStart = out.count
        }
        var found = 0
        let isDone = unsafe visitNextResultMembers(&walk, of: combination, sets: sets) { name in
            found += 1
            out.writeBulk(name)
        }
        walk.found += found
        if isDone { out.insertSetHead(walk.found, at: walk.replyStart) }
        return isDone
    }

    func combineAndStoreSets(_ walk: inout MembersWalk) -> Bool {
        let event: KeyEvent =
            switch metadata.command {
            case .sinterstore: .sinterstore
            case .sunionstore: .sunionstore
            default: .sdiffstore
            }
        if !walk.isGathered {
            guard let (combination, sets) = resolveOperands(&walk, .set) else { return true }
            beginGathering(&walk, .set)
            let isComplete =
                unsafe combination.operation == .union
                ? gatherUnion(&walk, of: sets)
                : visitNextResultMembers(&walk, of: combination, sets: sets) {
                    scratch.members.put($0, isNew: true)
                }
            guard isComplete else { return false }
            walk.isGathered = true
        }
        return storeGatheredMembers(&walk, key: arguments[1], event: event)
    }

    /// Passes each member of the result to `body` once. False: there are more.
    @unsafe private func visitNextResultMembers(
        _ walk: inout MembersWalk, of combination: Combination, sets: [Members],
        _ body: (RawSpan) -> Void
    ) -> Bool {
        switch combination.operation {
        case .intersection:
            guard let smallest = sets.indices.min(by: { sets[$0].count < sets[$1].count }) else {
                return true
            }
            return unsafe walk.visitNext(0..<sets[smallest].count, of: sets[smallest]) { member in
                for index in sets.indices where index != smallest {
                    guard unsafe sets[index].contains(member.name) else { return }
                }
                body(member.name)
            }
        case .difference:
            return unsafe combination.visitNextOfDifference(&walk, sources: sets) { body($0.name) }
        case .union:
            // A member of several sets is emitted only for the first set that has it.
            return unsafe walk.visitNext(of: sets) { index, member in
                for other in sets[..<index] where unsafe other.contains(member.name) { return }
                body(member.name)
            }
        }
    }

    /// SINTERCARD and ZINTERCARD.
    func countIntersection(_ walk: inout MembersWalk) -> Bool {
        let kind: ValueKind = metadata.command == .sintercard ? .set : .sortedSet
        guard let (combination, sets) = resolveOperands(&walk, kind) else { return true }
        let limit = combination.options.limit
        var found = 0
        let isDone = unsafe visitNextResultMembers(&walk, of: combination, sets: sets) { _ in
            found += 1
        }
        walk.found += found
        guard isDone || walk.found >= limit else { return false }
        out.writeInteger(min(walk.found, limit))
        return true
    }

    private func parseIntersectionCountOperands(_ kind: ValueKind) -> Operands? {
        let keys: Int64
        if kind == .set {
            guard let number = RESPNumber.parseInteger(arguments[1]), number > 0 else {
                out.writeError("ERR numkeys should be greater than 0")
                return nil
            }
            guard number <= Int64(arguments.count - 2) else {
                out.writeError("ERR Number of keys can't be greater than number of args")
                return nil
            }
            keys = number
        } else {
            guard let number = parseKeyCount(at: 1, command: .zintercard) else { return nil }
            keys = Int64(number)
        }
        let indices = distinctKeyIndices(2..<(2 + Int(keys)))
        var sets: [Members]? = nil
        if kind == .sortedSet {
            // Redis checks these keys before the options.
            sets = lookUpSources(indices, kind)
            guard sets != nil else { return nil }
        }
        var limit = Int.max
        var index = 2 + Int(keys)
        while index < arguments.count {
            guard arguments[index].equalsOption("limit"), index + 1 < arguments.count else {
                out.writeError(RedisError.syntax)
                return nil
            }
            guard let number = RESPNumber.parseInteger(arguments[index + 1]), number >= 0 else {
                out.writeError("ERR LIMIT can't be negative")
                return nil
            }
            limit = number == 0 ? Int.max : Int(number)
            index += 2
        }
        guard var sets = sets ?? lookUpSources(indices, kind) else {
            return nil
        }
        let combination = Combination(.intersection, of: &sets, at: indices, .init(limit: limit))
        return (combination, sets)
    }

    // MARK: Sorted sets

    /// Sources beyond `repeatedBytesFree` may be named `repeatsMax` times on average.
    private static var repeatsMax: Int { 4 }
    private static var repeatedBytesFree: Int { 2 << 20 }

    /// How many keys a command names; nil when the error has been written.
    private func parseKeyCount(at index: Int, command: RESPCommand) -> Int? {
        guard let number = parseInteger(arguments[index]) else { return nil }
        guard number > 0 else {
            out.writeError(
                "ERR at least 1 input key is needed for '", command.rawValue, tail: "' command")
            return nil
        }
        guard number <= Int64(arguments.count - index - 1) else {
            out.writeError(RedisError.syntax)
            return nil
        }
        return Int(number)
    }

    func combineSortedSets(_ walk: inout MembersWalk) -> Bool {
        if !walk.isGathered {
            guard let (combination, sources) = resolveOperands(&walk, .sortedSet) else {
                return true
            }
            beginGathering(&walk, .sortedSet)
            walk.isGathered =
                switch combination.operation {
                case .union: unsafe gatherUnion(&walk, of: sources, options: combination.options)
                case .intersection:
                    unsafe gatherIntersection(&walk, of: sources, options: combination.options)
                case .difference:
                    unsafe combination.visitNextOfDifference(&walk, sources: sources) {
                        scratch.members.put(
                            $0.name, score: Self.score($0, of: sources[0]), isNew: true)
                    }
                }
            guard walk.isGathered else { return false }
        }
        if metadata.storesResult {
            let event: KeyEvent =
                switch metadata.command {
                case .zunionstore: .zunionstore
                case .zinterstore: .zinterstore
                default: .zdiffstore
                }
            return storeGatheredMembers(&walk, key: arguments[1], event: event)
        }
        let result = scratch.members.members
        let withScores = walk.combination?.options.withScores == true
        return unsafe writeMembers(
            &walk, of: result, ranks: 0..<result.count, isReversed: false, withScores: withScores)
    }

    private func parseSortedSetOperands() -> Operands? {
        let operation = Combination.Operation(of: metadata.command)
        let isDifference = operation == .difference
        let countAt = metadata.storesResult ? 2 : 1
        guard let count = parseKeyCount(at: countAt, command: metadata.command) else {
            return nil
        }
        let keys = (countAt + 1)..<(countAt + 1 + count)
        // Scores add up, so a key of a union or an intersection counts each time it is named.
        let indices = isDifference ? distinctKeyIndices(keys, isDifference: true) : Array(keys)
        guard var sources = lookUpSources(indices, .sortedSet) else {
            return nil
        }
        if !isDifference, repeatsLargeKeysTooOften(keys, sources) {
            out.writeError("ERR a large key may be named at most 4 times: use WEIGHTS instead")
            return nil
        }
        guard let options = parseCombinationOptions(after: keys) else {
            return nil
        }
        let combination = Combination(operation, of: &sources, at: indices, options)
        return (combination, sources)
    }

    /// Parses WEIGHTS, AGGREGATE and WITHSCORES. nil: the error has been written.
    private func parseCombinationOptions(after keys: Range<Int>) -> Combination.Options? {
        let isWeighted = Combination.Operation(of: metadata.command) != .difference
        var options = Combination.Options()
        if isWeighted { options.weights = Array(repeating: 1, count: keys.count) }
        var index = keys.upperBound
        while index < arguments.count {
            let option = arguments[index]
            let left = arguments.count - index - 1
            if isWeighted, left >= keys.count, option.equalsOption("weights") {
                for source in 0..<keys.count {
                    guard let weight = RESPNumber.parseDouble(arguments[index + 1 + source]) else {
                        out.writeError("ERR weight value is not a float")
                        return nil
                    }
                    options.weights[source] = weight
                }
                index += keys.count
            } else if isWeighted, left >= 1, option.equalsOption("aggregate") {
                let argument = arguments[index + 1]
                if argument.equalsOption("sum") {
                    options.aggregate = .sum
                } else if argument.equalsOption("min") {
                    options.aggregate = .min
                } else if argument.equalsOption("max") {
                    options.aggregate = .max
                } else {
                    out.writeError(RedisError.syntax)
                    return nil
                }
                index += 1
            } else if !metadata.storesResult, option.equalsOption("withscores") {
                options.withScores = true
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
            index += 1
        }
        return options
    }

    /// Whether the command names large collections so often that a short request would keep its
    /// keys locked for minutes.
    private func repeatsLargeKeysTooOften(_ keys: Range<Int>, _ sources: [Members]) -> Bool {
        let all = sources.reduce(0) { $0 + $1.bytes }
        guard all > Self.repeatedBytesFree else { return false }
        let once = distinctKeyIndices(keys).reduce(0) { $0 + sources[$1 - keys.lowerBound].bytes }
        return all > Self.repeatsMax * once
    }

    private static func score(_ member: Member, of source: Members) -> Double {
        source.kind == .set ? 1 : member.score
    }

    private static func aggregateScores(
        _ one: Double, _ other: Double, using aggregate: Combination.Aggregate
    )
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

    private static func weightedScore(_ score: Double, weight: Double) -> Double {
        let product = score * weight
        return product.isNaN ? 0 : product
    }

    @unsafe private func gatherUnion(
        _ walk: inout MembersWalk, of sources: [Members], options: Combination.Options
    ) -> Bool {
        let weights = options.weights
        let aggregate = options.aggregate
        return unsafe walk.visitNext(of: sources) { index, member in
            var score = Self.weightedScore(
                Self.score(member, of: sources[index]), weight: weights[index])
            let before = unsafe index == 0 ? nil : scratch.members.members.score(of: member.name)
            if let before { score = Self.aggregateScores(before, score, using: aggregate) }
            scratch.members.put(member.name, score: score, isNew: before == nil)
        }
    }

    @unsafe private func gatherIntersection(
        _ walk: inout MembersWalk, of sources: [Members], options: Combination.Options
    ) -> Bool {
        let weights = options.weights
        let aggregate = options.aggregate
        let order = sources.indices.sorted { sources[$0].count < sources[$1].count }
        let smallest = order[0]
        return unsafe walk.visitNext(0..<sources[smallest].count, of: sources[smallest]) { member in
            var score = Self.weightedScore(
                Self.score(member, of: sources[smallest]), weight: weights[smallest])
            for index in order.dropFirst() {
                guard let other = unsafe sources[index].find(member.name) else { return }
                score = Self.aggregateScores(
                    score,
                    Self.weightedScore(
                        Self.score(other, of: sources[index]), weight: weights[index]),
                    using: aggregate)
            }
            scratch.members.put(member.name, score: score, isNew: true)
        }
    }
}
