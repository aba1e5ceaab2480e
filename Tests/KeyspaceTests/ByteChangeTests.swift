import Testing

@testable import Keyspace

@Suite("Parts of bytes") struct ByteChangeTests {
    private static let key = Array("log".utf8)

    /// Replaces a part of the bytes, and does to `other` what a start would do by the log.
    private func splice(
        _ shard: Shard, _ range: Range<Int>, _ new: [UInt8], replayedIn other: Shard? = nil
    ) -> Reply.Status {
        Self.key.withUnsafeBytes { key in
            new.withUnsafeBytes { new in
                var command = Command(
                    .splice, Key(0, key, hasher: shard.space.hasher), by: Principal(rawValue: 2))
                command.value.kind = .bytes
                command.splice = ListSplice(
                    offset: range.lowerBound, removed: range.count, inserted: new, countChange: 0)
                let before = shard.space.get(command.key, at: shard.now)?.valueCount ?? 0
                let reply = shard.space.execute(command, at: shard.now)
                if let record = reply.record, reply.status == .updated, let other {
                    let spliced = shard.space.spliced
                    // Only the change that makes the value roomy is logged whole.
                    let isWhole =
                        before < Record.fullHeaderThreshold
                        && record.valueCount >= Record.fullHeaderThreshold
                    #expect((spliced.position != reply.position) == isWhole)
                    let incoming = IncomingRecord(
                        Key(0, key, hasher: other.space.hasher),
                        Value(.bytes, isWhole ? record.value : new),
                        version: record.version, stamp: record.stamp, created: record.created,
                        owner: record.owner)
                    for expected in [Keyspace.ApplyResult.applied, .stale] {
                        let applied =
                            isWhole
                            ? other.space.apply(incoming, at: other.now, isJournaled: false)
                            : other.space.apply(
                                incoming, splicing: spliced.splice, on: spliced.base, at: other.now)
                        #expect(applied == expected)
                    }
                }
                return reply.status
            }
        }
    }

    private func value(_ shard: Shard) -> [UInt8]? {
        shard.copy(shard.run(.get, Self.key)).value
    }

    @Test(arguments: [1, 2, 3])
    func `are what an array has after the same, and so in a replay`(_ seed: UInt64) throws {
        let shards = try (0..<2).map { _ in try Shard({ $0.segmentBytes = 4096 }) }
        var dice = Dice(seed)
        var bytes: [UInt8] = [1, 2, 3]
        for shard in shards {
            #expect(shard.run(.put, Self.key, value: bytes, as: .bytes).status == .created)
        }
        // The two have stamps of their own for the first write.
        let stamp = shards[0].run(.get, Self.key).record?.stamp
        #expect(stamp == shards[1].run(.get, Self.key).record?.stamp)
        for round in 0..<2000 {
            let start = dice.roll(3) == 0 ? dice.roll(bytes.count + 1) : bytes.count
            let end = min(bytes.count, start + dice.roll(2) * dice.roll(50))
            let new = (0..<end - start + dice.roll(dice.roll(40) == 0 ? 9000 : 30)).map {
                UInt8(truncatingIfNeeded: $0 + round)
            }
            bytes.replaceSubrange(start..<end, with: new)
            #expect(splice(shards[0], start..<end, new, replayedIn: shards[1]) == .updated)
            if dice.roll(9) == 0 { shards[0].put("other\(round)", "1") }
            if round % 100 == 0 {
                for shard in shards {
                    #expect(value(shard) == bytes)
                    shard.space.audit()
                }
            }
        }
        for shard in shards { #expect(value(shard) == bytes) }
    }

    @Test func `an append to megabytes touches what it appends`() throws {
        let shard = try Shard()
        let long = [UInt8](repeating: 7, count: 4 << 20)
        #expect(shard.run(.put, Self.key, value: long, as: .bytes).status == .created)
        #expect(splice(shard, long.count..<long.count, [1]) == .updated)
        let before = shard.run(.get, Self.key).record
        let memory = shard.memoryBytes
        for round in 1...1000 {
            let end = long.count + round
            #expect(splice(shard, end..<end, [UInt8(truncatingIfNeeded: round)]) == .updated)
        }
        // It lies where it lay.
        #expect(shard.run(.get, Self.key).record == before)
        #expect(shard.memoryBytes - memory <= 8192)
        shard.space.audit()
    }

    @Test func `at the memory limit an append is refused and the value stays`() throws {
        let shard = try Shard({
            $0.memoryBytesMax = 4 << 20
            $0.segmentBytes = 64 << 10
        })
        var count = 100
        #expect(
            shard.run(.put, Self.key, value: [UInt8](repeating: 7, count: count), as: .bytes).status
                == .created)
        let piece = [UInt8](repeating: 8, count: 50_000)
        while splice(shard, count..<count, piece) == .updated { count += piece.count }
        #expect(count > 1 << 20)
        #expect(shard.memoryBytes <= 4 << 20)
        #expect(value(shard)?.count == count)
        shard.space.audit()
    }
}
