import Keyspace
import Safety
import Testing

/// What a collection should hold.
private struct Truth {
    var kind: ValueKind
    var members: [[UInt8]: (value: [UInt8], score: Double)] = [:]

    /// In the order of a sorted set.
    var ordered: [(name: [UInt8], score: Double)] {
        members.map { ($0.key, $0.value.score) }.sorted {
            $0.1 == $1.1 ? $0.0.lexicographicallyPrecedes($1.0) : $0.1 < $1.1
        }
    }
}

@Suite("Hashes, sets and sorted sets")
struct MemberTests {
    private func isSame(_ one: UnsafeRawBufferPointer, _ other: [UInt8]) -> Bool {
        one.count == other.count && one.elementsEqual(other)
    }

    /// Holds everything a collection can be asked against the truth.
    private func compare(_ members: Members, _ model: Truth, _ dice: inout Dice) -> String? {
        guard members.kind == model.kind else { return "it is another kind" }
        guard members.count == model.members.count else {
            return "\(members.count) members, not \(model.members.count)"
        }
        var names: [[UInt8]] = []
        var bad: String?
        members.forEach(0..<members.count) { member in
            let name = Array(member.name)
            names.append(name)
            guard let truth = model.members[name] else { return bad = "a member nobody added" }
            if !isSame(member.value.unsafeBuffer, truth.value) { bad = "a value nobody wrote" }
            if member.score != truth.score { bad = "score \(member.score), not \(truth.score)" }
        }
        if let bad { return bad }
        guard Set(names).count == names.count else { return "a member is there twice" }
        var reversed: [[UInt8]] = []
        let from = dice.roll(names.count + 1)
        members.forEach(from..<names.count, isReversed: true) { reversed.append(Array($0.name)) }
        guard reversed.reversed().elementsEqual(names[from...]) else { return "backwards differs" }
        for name in names.prefix(40) + names.suffix(40) {
            let found = storedValue(of: name, in: members)
            guard found == model.members[name]?.value else { return "a member can't be found" }
        }
        var scanned = Set<[UInt8]>()
        var cursor: UInt64 = 0
        repeat {
            cursor = members.scan(cursor, count: 10) { scanned.insert(Array($0.name)) }
        } while cursor != 0
        guard scanned == Set(names) else { return "a scan missed members" }
        for rank in stride(from: 0, to: names.count, by: names.count / 20 + 1)
        where names[rank].withUnsafeBytes({ members.rank(of: $0.bytes) }) != rank {
            return "a wrong rank"
        }
        guard model.kind == .sortedSet else { return nil }
        let truth = model.ordered
        guard truth.map(\.name) == names else { return "the order is wrong" }
        for _ in 0..<min(names.count, 20) {
            let rank = dice.roll(names.count)
            guard isSame(members.member(at: rank).name.unsafeBuffer, names[rank]) else {
                return "another member"
            }
            let score = truth[rank].score
            guard
                members.count(before: score, inclusive: false)
                    == truth.count(where: { $0.score < score }),
                members.count(before: score, inclusive: true)
                    == truth.count(where: { $0.score <= score })
            else { return "a wrong count by score" }
        }
        return nil
    }

    private func name(_ number: Int, _ dice: inout Dice, long: Bool) -> [UInt8] {
        var name = Array("user:\(number)".utf8)
        // The same number is always the same name.
        if long, number % 37 == 5 { name += [UInt8](repeating: 120, count: number * 13 % 5000) }
        return name
    }

    private static let scores: [Double] = [
        0, -0.0, 1, -1, 127, 128, -128, -129, 65535, 1e6, 0.5, -2.25, .infinity, -.infinity, 1e300,
        2.5e-300, 9_007_199_254_740_991, 9_007_199_254_740_994, 3.14159, -40_000_000_000,
    ]

    private func storm(_ kind: ValueKind, seed: UInt64, names: Int, steps: Int, long: Bool) throws {
        let shard = try Shard({ $0.segmentBytes = 64 << 10 }, seed: seed)
        let copy = try Shard({ $0.segmentBytes = 64 << 10 }, seed: seed + 1)
        var dice = Dice(seed)
        var model = Truth(kind: kind)
        var buffer = [UInt8](repeating: 0, count: 400_000)
        for step in 0..<steps {
            // Waves: it grows large, and shrinks to nothing.
            let isGrowing = step / (steps / 6 + 1) % 2 == 0
            let base = shard.stamp(of: "k")
            let count = dice.roll((dice.roll(9) == 0) ? 60 : 4) + 1
            buffer.withUnsafeMutableBytes { buffer in
                var edits = MemberEdits(in: buffer)
                var isSame = kind != .hash && shard.withMembers("k") { $0?.isPaged == true }
                for _ in 0..<count {
                    let name = name(dice.roll(names), &dice, long: long)
                    if (dice.roll(5) == 0) == isGrowing {
                        // What is not there can be removed: it changes nothing.
                        name.withUnsafeBytes { edits.remove($0.bytes) }
                        model.members[name] = nil
                        isSame = false
                        continue
                    }
                    var value: [UInt8] = []
                    var score = 0.0
                    switch kind {
                    case .hash:
                        let length = long && (dice.roll(12) == 0) ? dice.roll(6000) : dice.roll(30)
                        value = (0..<length).map { UInt8(truncatingIfNeeded: $0 &* 7 &+ step) }
                        name.withUnsafeBytes { name in
                            value.withUnsafeBytes { edits.put(name.bytes, value: $0.bytes) }
                        }
                    case .sortedSet:
                        score =
                            (dice.roll(3) == 0)
                            ? MemberTests.scores[dice.roll(MemberTests.scores.count)]
                            : Double(dice.roll(50))
                        name.withUnsafeBytes { edits.put($0.bytes, score: score) }
                    default: name.withUnsafeBytes { edits.put($0.bytes) }
                    }
                    if model.members[name]?.1 != score { isSame = false }
                    model.members[name] = (value, score)
                }
                let status = shard.edit("k", kind, edits.bytes)
                if isSame {
                    #expect(status == .found && shard.stamp(of: "k") == base)
                    return
                }
                if model.members.isEmpty {
                    #expect(status == .deleted || status == .missing)
                } else {
                    #expect(status == (base == nil ? .created : .updated))
                }
                shard.replay("k", kind, edits.bytes, base: base, into: copy)
            }
            guard step % 40 == 0 || step == steps - 1 else { continue }
            for shard in [shard, copy] {
                let wrong = shard.withMembers("k") { members -> String? in
                    guard let members else { return model.members.isEmpty ? nil : "it is gone" }
                    return compare(members, model, &dice)
                }
                try #require(wrong == nil, "\(model.members.count) members at step \(step)")
                shard.space.audit()
            }
            shard.now += 1
            shard.runUpkeep(64)
        }
    }

    @Test(arguments: [ValueKind.hash, .set, .sortedSet])
    func `are what a dictionary would be after thousands of changes`(_ kind: ValueKind) throws {
        try storm(kind, seed: 1, names: 3000, steps: 360, long: false)
        try storm(kind, seed: 2, names: 600, steps: 240, long: true)
        try storm(kind, seed: 3, names: 150, steps: 300, long: false)
    }

    @Test func `a sorted set that grows at its end fills its pages`() throws {
        let shard = try Shard()
        var buffer = [UInt8](repeating: 0, count: 4000)
        for number in 0..<20_000 {
            buffer.withUnsafeMutableBytes { buffer in
                var edits = MemberEdits(in: buffer)
                Array("m\(number)".utf8).withUnsafeBytes {
                    edits.put($0.bytes, score: Double(number))
                }
                #expect(shard.edit("k", .sortedSet, edits.bytes) != .outOfMemory)
            }
        }
        shard.space.audit()
        // 13 bytes a member, twice.
        #expect(shard.liveBytes < 20_000 * 45)
    }

    @Test func `another expiry leaves a large collection where it is`() throws {
        let shard = try Shard()
        var buffer = [UInt8](repeating: 0, count: 40_000)
        buffer.withUnsafeMutableBytes { buffer in
            var edits = MemberEdits(in: buffer)
            for number in 0..<1000 {
                Array("m\(number)".utf8).withUnsafeBytes { edits.put($0.bytes) }
            }
            #expect(shard.edit("k", .set, edits.bytes) == .created)
        }
        let before = shard.withMembers("k") { $0?.count }
        #expect(shard.expire("k", .at(shard.now + 500)).status == .updated)
        #expect(shard.splicedPosition == shard.position)
        shard.space.audit()
        #expect(shard.expire("k", .never).expiresAt == 0)
        shard.space.audit()
        #expect(shard.withMembers("k") { $0?.count } == before)
        shard.expire("k", .at(shard.now + 500))
        shard.now += 501
        #expect(shard.get("k").status == .missing)
        shard.runUpkeep(64)
        shard.space.audit()
    }
}

extension Shard {
    fileprivate func withMembers<CopiedReply>(_ key: String, _ body: (Members?) -> CopiedReply)
        -> CopiedReply
    {
        Array(key.utf8).withUnsafeBytes { bytes in
            body(space.get(Key(0, bytes, hasher: space.hasher), at: now).map { Members($0.value) })
        }
    }

    fileprivate func stamp(of key: String) -> Stamp? {
        Array(key.utf8).withUnsafeBytes { bytes in
            space.get(Key(0, bytes, hasher: space.hasher), at: now).map(\.stamp)
        }
    }

    var splicedPosition: CommitPosition { space.spliced.position }

    fileprivate func edit(
        _ key: String, _ kind: ValueKind, _ edits: UnsafeRawBufferPointer
    ) -> Reply.Status {
        Array(key.utf8).withUnsafeBytes { bytes in
            var command = Command(
                .splice, Key(0, bytes, hasher: space.hasher), by: Principal(rawValue: 2),
                value: Value(kind, UnsafeRawBufferPointer(start: nil, count: 0)))
            command.splice.inserted = edits
            return space.execute(command, at: now).status
        }
    }

    /// Tells another keyspace what was done here, as the log would.
    fileprivate func replay(
        _ key: String, _ kind: ValueKind, _ edits: UnsafeRawBufferPointer, base: Stamp?,
        into other: Shard
    ) {
        other.now = now
        let bytes = Array(key.utf8)
        bytes.withUnsafeBytes { bytes in
            let name = Key(0, bytes, hasher: other.space.hasher)
            guard space.changeCount > 0 else { return }
            let change = space.change(at: 0)
            let isGone = change.kind != .updated
            let isSpliced = change.position == space.spliced.position
            let value = isGone ? [] : Array(change.record.usedValue)
            value.withUnsafeBytes { value in
                let incoming = IncomingRecord(
                    name, Value(isGone ? .json : kind, value), version: change.version,
                    stamp: change.stamp, created: isGone ? change.stamp : change.record.created,
                    owner: Principal(rawValue: 2), isTombstone: isGone)
                if isSpliced, let base {
                    let applied = other.space.apply(
                        incoming, splicing: space.spliced.splice, on: base, at: now)
                    #expect(applied == .applied)
                } else {
                    #expect(other.space.apply(incoming, at: now, isJournaled: true) == .applied)
                }
            }
        }
    }
}

private func storedValue(of name: [UInt8], in members: Members) -> [UInt8]? {
    guard let member = members.find(name.bytes) else { return nil }
    return Array(member.value)
}
