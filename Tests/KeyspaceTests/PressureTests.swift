import Testing

@testable import Keyspace

/// Values that grow while the memory is full, so that one command removes many records.
@Suite("Growing under pressure") struct PressureTests {
    private static func make(_ eviction: Eviction, tombstones: Int = 16_384) throws -> Shard {
        try Shard({
            $0.segmentBytes = 64 << 10
            $0.memoryBytesMax = 4 << 20
            $0.eviction = eviction
            $0.tombstonesMax = tombstones
        })
    }

    /// Replaces bytes of a value from `offset` on, as SETRANGE does; at its end, as APPEND does.
    private static func overwrite(
        _ shard: Shard, _ key: String, at offset: Int, with new: [UInt8]
    ) -> Reply.Status {
        let count = shard.get(key).value?.count ?? 0
        return Array(key.utf8).withUnsafeBytes { key in
            new.withUnsafeBytes { new in
                var command = Command(
                    .splice, Key(0, key, hasher: shard.space.hasher), by: Principal(rawValue: 2))
                command.value.kind = .bytes
                command.splice = ListSplice(
                    offset: offset, removed: min(count - offset, new.count), inserted: new,
                    countChange: 0)
                return shard.space.execute(command, at: shard.now).status
            }
        }
    }

    private static func putBytes(_ shard: Shard, _ key: String, _ value: [UInt8]) -> Reply.Status {
        shard.run(.put, Array(key.utf8), value: value, as: .bytes).status
    }

    @Test(arguments: [Eviction.lru, .none])
    func `an append that needs thousands of records to go is refused or carried out`(
        _ eviction: Eviction
    ) throws {
        let shard = try Self.make(eviction)
        var long = [UInt8](repeating: 7, count: 1 << 20)
        #expect(Self.putBytes(shard, "long", long) == .created)
        #expect(Self.overwrite(shard, "long", at: long.count, with: [1]) == .updated)
        long.append(1)
        var number = 0
        while shard.put("k\(number)", "1", table: 1).status == .created, shard.changeCount < 2 {
            if number % 1000 == 0 { _ = shard.get("long") }
            number += 1
        }
        if eviction == .none { shard.clearAtOnce(1) }
        let piece = [UInt8](repeating: 9, count: 300_000)
        var refused = 0
        while Self.overwrite(shard, "long", at: long.count, with: piece) == .outOfMemory {
            refused += 1
            #expect(shard.changeCount <= Keyspace.removalsPerCallMax)
            #expect(shard.get("long").value == long)
            guard refused < 100 else { break }
        }
        #expect(refused > 0)
        #expect(refused < 100)
        #expect(shard.get("long").value == long + piece)
        shard.space.audit()
    }

    @Test func `an append does not write over what is deleted to make room for it`() throws {
        let shard = try Self.make(.none)
        let large = [UInt8](repeating: 3, count: 60_000)
        var number = 0
        while Self.putBytes(shard, "large\(number)", large) == .created { number += 1 }
        shard.clearAtOnce(0)
        // What is left of a large record lies where the next bytes are to go.
        let piece = [UInt8](repeating: 0xFF, count: 500)
        for number in 0..<60 {
            #expect(Self.putBytes(shard, "grown\(number)", piece) == .created)
            for index in 1...24 {
                let status = Self.overwrite(
                    shard, "grown\(number)", at: index * piece.count, with: piece)
                #expect(status == .updated)
            }
            shard.space.audit()
        }
    }

    @Test func `all tables that were cleared make room, not only the first`() throws {
        let shard = try Self.make(.none)
        let value = String(repeating: "x", count: 300)
        for number in 0..<100 { shard.put("k\(number)", value) }
        var number = 0
        while shard.put("k\(number)", value, table: 1).status == .created { number += 1 }
        shard.delete("k0", table: 1)
        shard.clearAtOnce(0)
        shard.clearAtOnce(1)
        for again in 0..<number / 2 {
            guard shard.put("n\(again)", value, table: 2).status == .created else {
                Issue.record("no room for \(again) of \(number)")
                break
            }
        }
        shard.space.audit()
    }

    @Test func `a deleted key can be written while its deletion is being forgotten`() throws {
        let shard = try Self.make(.none, tombstones: 10)
        let value = String(repeating: "x", count: 300)
        shard.put("gone", "1")
        var number = 0
        while shard.put("k\(number)", value).status == .created { number += 1 }
        shard.delete("gone")
        shard.clearAtOnce(0)
        // It takes the place of more records than there are deletions to remember.
        let long = String(repeating: "y", count: 15_000)
        #expect(shard.put("gone", long).status == .created)
        #expect(shard.changeCount > 10)
        #expect(shard.get("gone").text == long)
        shard.space.audit()
    }

    @Test(arguments: [1, 2, 3, 4], [Eviction.lru, .none])
    func `whatever grows, ends and is cleared, all parts agree`(
        _ seed: UInt64, _ eviction: Eviction
    ) throws {
        let shard = try Shard({
            $0.segmentBytes = 4096
            $0.memoryBytesMax = 1_500_000
            $0.eviction = eviction
            $0.tombstonesMax = 50 + Int(seed) * 100
        })
        var dice = Dice(seed)
        var model: [String: [UInt8]] = [:]
        var evictions = 0
        for step in 0..<6000 {
            let key = "k\(dice.roll(dice.roll(3) == 0 ? 20 : 4000))"
            let size = [30, 300, 900, 900, 900, 3000, 3000, 30_000][dice.roll(8)]
            let new = [UInt8](repeating: UInt8(dice.roll(256)), count: dice.roll(size) + 1)
            let choice = dice.roll(100)
            switch choice {
            case 0..<40:
                let expiry: Expiry = dice.roll(5) == 0 ? .at(shard.now + 5000) : .never
                let status = shard.run(
                    .put, Array(key.utf8), value: new, as: .bytes, expiry: expiry
                ).status
                if status != .outOfMemory { model[key] = new }
            case 40..<85:
                guard var value = shard.get(key).value else { continue }
                let offset = dice.roll(3) == 0 ? dice.roll(value.count) : value.count
                guard Self.overwrite(shard, key, at: offset, with: new) == .updated else { break }
                value.replaceSubrange(offset..<min(value.count, offset + new.count), with: new)
                model[key] = value
            case 85..<90:
                shard.delete(key)
                model[key] = nil
            case 90..<94: shard.takeOutCleared(dice.roll(50))
            case 94..<98:
                shard.now += Int64(dice.roll(300))
                shard.runUpkeep(dice.roll(64))
            default:
                guard dice.roll(15) == 0 else { continue }
                shard.clearAtOnce(0)
                model = [:]
            }
            if choice < 85, shard.changeCount > 1 { evictions += 1 }
            // What the changes name must still be there to be logged.
            for happening in shard.changes where !happening.name.hasPrefix("k") {
                #expect(happening.name == "cleared")
            }
            if let value = shard.get(key).value, value != model[key] {
                Issue.record("step \(step): \(key) has another value")
                return
            }
            if step % 20 == 0 { shard.space.audit() }
        }
        #expect(evictions > 0)
    }
}
