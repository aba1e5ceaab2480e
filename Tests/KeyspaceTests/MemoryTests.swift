import Keyspace
import Testing

@Suite("Memory")
struct MemoryTests {
    @Test func `with no eviction writes are refused at the limit, and reads and deletes go on`()
        throws
    {
        let shard = try Shard({
            $0.memoryBytesMax = 4 << 20
            $0.segmentBytes = 64 << 10
        })
        let value = String(repeating: "v", count: 1000)
        var stored = 0
        while shard.put("k\(stored)", value).status == .created { stored += 1 }
        #expect(stored > 2000)
        #expect(shard.memoryBytes <= 4 << 20)
        #expect(shard.get("k0").text == value)
        #expect(shard.put("k1", value).status == .updated)
        #expect(shard.put("another", value).status == .outOfMemory)
        #expect(shard.get("another").status == .missing)
        for number in 0..<200 { #expect(shard.delete("k\(number)").status == .deleted) }
        #expect(shard.put("another", value).status == .created)
        shard.space.audit()
    }

    @Test func `memory of a large value that was deleted is given back bit by bit`() throws {
        let shard = try Shard()
        shard.put("large", String(repeating: "v", count: 40 << 20))
        let full = shard.memoryBytes
        shard.delete("large")
        var calls = 0
        var isMore = true
        while isMore {
            let before = shard.memoryBytes
            isMore = shard.runUpkeep(32)
            #expect(before - shard.memoryBytes <= 2 << 20)
            calls += 1
        }
        #expect(full - shard.memoryBytes > 39 << 20)
        #expect(calls >= 20)
        shard.space.audit()
    }

    @Test func `large values that are written again and again do not pile up`() throws {
        let shard = try Shard()
        let mebibyte = String(repeating: "v", count: 1 << 20)
        let large = String(repeating: mebibyte, count: 10)
        shard.put("large", large)
        let one = shard.memoryBytes
        for _ in 0..<20 { shard.put("large", large) }
        #expect(shard.memoryBytes <= 3 * one)
        // At the limit memory that is needed is given back at once.
        let small = try Shard({ $0.memoryBytesMax = 64 << 20 })
        for number in 0..<20 {
            #expect(small.put("k\(number)", large + large + large).status == .created)
            #expect(small.delete("k\(number)").status == .deleted)
        }
        small.space.audit()
    }

    @Test(arguments: [4400, 7500, 13_500])
    func `the cleaner comes to rest although long values leave the ends of segments empty`(
        _ valueBytes: Int
    ) throws {
        let shard = try Shard({ $0.segmentBytes = 64 << 10 })
        let value = String(repeating: "v", count: valueBytes)
        for number in 0..<1000 { shard.put("k\(number)", value) }
        let full = shard.memoryBytes
        for number in stride(from: 0, to: 1000, by: 2) { shard.delete("k\(number)") }
        var calls = 0
        while shard.runUpkeep(128), calls < 1000 { calls += 1 }
        #expect(calls < 1000)
        #expect(shard.memoryBytes < full / 10 * 7)
        shard.space.audit()
    }

    @Test func `a refused overwrite leaves the old value`() throws {
        let shard = try Shard({
            $0.memoryBytesMax = 4 << 20
            $0.segmentBytes = 64 << 10
        })
        shard.put("k", "small")
        #expect(shard.put("k", String(repeating: "v", count: 5 << 20)).status == .outOfMemory)
        #expect(shard.get("k").text == "small")
        #expect(shard.get("k").version == 1)
        #expect(shard.changes.isEmpty)
    }

    @Test func `with lru what is used stays and what is not goes`() throws {
        let shard = try Shard({
            $0.memoryBytesMax = 4 << 20
            $0.segmentBytes = 64 << 10
            $0.eviction = .lru
        })
        let value = String(repeating: "v", count: 500)
        for number in 0..<100 { shard.put("hot\(number)", value) }
        var evicted = 0
        for number in 0..<30_000 {
            #expect(shard.put("cold\(number)", value).status == .created)
            evicted += shard.changes.filter { $0.kind == .evicted }.count
            _ = shard.get("hot\(number % 100)")
            if number % 50 == 0 {
                shard.runUpkeep(32)
                evicted += shard.changeCount
            }
            if shard.memoryBytes > 4 << 20 { Issue.record("over the limit") }
        }
        let hot = (0..<100).filter { shard.get("hot\($0)").status == .found }.count
        let oldest = (0..<1000).filter { shard.get("cold\($0)").status == .found }.count
        #expect(hot >= 95)
        #expect(oldest <= 20)
        #expect(evicted + shard.count == 30_100)
        shard.space.audit()
    }

    @Test func `accounts and rules of tables are never evicted`() throws {
        let shard = try Shard({
            $0.memoryBytesMax = 4 << 20
            $0.segmentBytes = 64 << 10
            $0.eviction = .lru
            $0.internalTables = 2
        })
        for number in 0..<100 { shard.put("account\(number)", "1", table: 1) }
        let value = String(repeating: "v", count: 500)
        for number in 0..<20_000 {
            #expect(shard.put("k\(number)", value, table: 2).status == .created)
        }
        #expect(shard.count(of: 1) == 100)
        #expect(shard.put("account100", value, table: 1).status == .created)
        shard.space.audit()
    }

    @Test func `a sample finds one large record among many small ones, and no dead one`() throws {
        let shard = try Shard({ $0.segmentBytes = 64 << 10 })
        for number in 0..<20_000 { shard.put("k\(number)", "small", table: 1) }
        shard.put("large", String(repeating: "v", count: 4 << 20), table: 2)
        shard.put("replaced", String(repeating: "v", count: 8 << 20), table: 3)
        shard.put("replaced", "small", table: 3)
        var sizes = [0, 0, 0, 0]
        for (record, bytes) in shard.space.sampleRecordsBySize() {
            sizes[Int(record.table)] += bytes
        }
        #expect(abs(sizes[1] - 20_000 * 40) < 200_000 && abs(sizes[2] - 4 << 20) < 200_000)
        #expect(sizes[3] < 100_000)
    }

    @Test func `a full node takes a new account, and starts again with all it had`() throws {
        func settings(_ settings: inout Keyspace.Settings) {
            settings.memoryBytesMax = 4 << 20
            settings.segmentBytes = 64 << 10
            settings.internalTables = 1
        }
        let shard = try Shard(settings)
        let value = String(repeating: "v", count: 500)
        var stored = 0
        while shard.put("k\(stored)", value, table: 1).status == .created { stored += 1 }
        var accounts = 0
        while shard.run(
            .put, Array("account\(accounts)".utf8), value: Array(value.utf8), sparesReserve: true
        ).status == .created { accounts += 1 }
        #expect(accounts > 50)
        #expect(accounts < 200)
        // The other half is the admin's.
        while shard.put("account\(accounts)", value).status == .created { accounts += 1 }
        #expect((200..<400).contains(accounts))
        #expect(shard.memoryBytes <= 4 << 20)

        let again = try Shard(settings)
        again.space.beginLoading(expecting: stored)
        // In the order in which they fit worst.
        for number in 0..<accounts { again.put("account\(number)", value) }
        for number in 0..<stored { again.put("k\(number)", value, table: 1) }
        again.space.finishLoading()
        #expect(again.count == stored + accounts)
        again.space.audit()
    }

    @Test(arguments: [1, 2, 4])
    func `a start loads more than the limit, and deleting makes room for writes again`(
        _ divisor: Int
    ) throws {
        func settings(_ bytes: Int) -> (inout Keyspace.Settings) -> Void {
            return { $0.memoryBytesMax = bytes }
        }
        let shard = try Shard(settings(16 << 20))
        var dice = Dice(3)
        var sizes: [Int] = []
        while true {
            let size = dice.roll(dice.roll(3) == 0 ? 1_500_000 : 60_000)
            guard
                shard.put("k\(sizes.count)", String(repeating: "v", count: size)).status == .created
            else { break }
            sizes.append(size)
        }
        let limit = 16 << 20 / divisor
        let again = try Shard(settings(limit))
        again.space.beginLoading(expecting: sizes.count)
        var order = Array(sizes.indices)
        for index in order.indices { order.swapAt(index, dice.roll(order.count)) }
        for number in order {
            // Each was written twice.
            for size in [dice.roll(60_000), sizes[number]] {
                let value = String(repeating: "v", count: size)
                try #require([.created, .updated].contains(again.put("k\(number)", value).status))
            }
        }
        again.space.finishLoading()
        again.space.audit()
        #expect(again.count == sizes.count)
        if divisor > 1 {
            #expect(again.space.excessBytes > 0)
            #expect(again.put("new", "1").status == .outOfMemory)
        }

        for number in order where again.liveBytes > limit / 4 { again.delete("k\(number)") }
        while again.runUpkeep(64) {}
        #expect(again.memoryBytes <= limit)
        #expect(again.put("new", String(repeating: "v", count: limit / 8)).status == .created)
        again.space.audit()
    }

    @Test func `values of any size keep the garbage bounded`() throws {
        let shard = try Shard({ $0.segmentBytes = 16 << 10 })
        var dice = Dice(11)
        for _ in 0..<100_000 {
            let value = String(repeating: "v", count: dice.roll(dice.roll(10) == 0 ? 3000 : 300))
            shard.put("k\(dice.roll(5000))", value)
        }
        #expect(Double(shard.memoryBytes) < Double(shard.liveBytes) * 1.35)
        shard.space.audit()
    }

    @Test func `an address space that is used up refuses and goes on`() throws {
        let shard = try Shard({
            $0.segmentBytes = 4096
            $0.addressBytes = 1 << 20
        })
        let value = String(repeating: "v", count: 500)
        var stored = 0
        while shard.put("k\(stored)", value).status == .created { stored += 1 }
        #expect(stored > 1000)
        for number in 0..<stored { #expect(shard.get("k\(number)").status == .found) }
        shard.space.audit()
        for number in 0..<500 { shard.delete("k\(number)") }
        while shard.runUpkeep(64) {}
        #expect(shard.put("again", value).status == .created)
    }
}

@Suite("Replay")
struct ReplayTests {
    /// What a change says, kept as the journal would.
    struct Logged {
        var happening: CopiedChange
        var created: Stamp
        var owner: Principal
        var expiresAt: Int64
    }

    static func apply(_ logged: Logged, to shard: Shard) -> Keyspace.ApplyResult {
        let happening = logged.happening
        return happening.key.withUnsafeBytes { key in
            happening.value.withUnsafeBytes { value in
                shard.space.apply(
                    IncomingRecord(
                        Key(happening.table, key, hasher: shard.space.hasher), Value(.json, value),
                        version: happening.version, stamp: happening.stamp,
                        created: logged.created, owner: logged.owner,
                        expiresAt: logged.expiresAt, isTombstone: happening.kind == .deleted),
                    at: shard.now, isJournaled: false)
            }
        }
    }

    @Test(arguments: [1, 2, 3])
    func `a log replayed in any order and twice over gives the same records`(
        _ seed: UInt64
    ) throws {
        let shard = try Shard({ $0.segmentBytes = 4096 })
        var dice = Dice(seed)
        var log: [Logged] = []
        for _ in 0..<5000 {
            let key = "k\(dice.roll(300))"
            switch dice.roll(4) {
            case 0: shard.delete(key)
            case 1: shard.expire(key, .at(shard.now + 1_000_000))
            default: shard.put(key, "\(dice.roll(1 << 30))", by: 5)
            }
            for number in 0..<shard.changeCount {
                let record = shard.space.change(at: number).record
                log.append(
                    Logged(
                        happening: shard.changes[number], created: record.created,
                        owner: record.owner, expiresAt: record.expiresAt))
            }
            shard.now += 1
        }
        let other = try Shard(seed: 99)
        other.now = shard.now
        for index in log.indices { log.swapAt(index, dice.roll(log.count)) }
        for logged in log { _ = ReplayTests.apply(logged, to: other) }
        for logged in log { #expect(ReplayTests.apply(logged, to: other) == .stale) }
        for number in 0..<300 {
            #expect(other.get("k\(number)") == shard.get("k\(number)"))
        }
        #expect(other.names() == shard.names())
        #expect(other.lastStamp == shard.lastStamp)
        #expect(other.position == 0)
        other.space.audit()
    }

    @Test func `an eviction is replayed unless the key was written since`() throws {
        let shard = try Shard()
        shard.put("k", "1")
        let first = try #require(shard.run(.get, Array("k".utf8)).record?.stamp)
        shard.put("k", "2")
        Array("k".utf8).withUnsafeBytes {
            shard.space.dropEvicted(Key(0, $0, hasher: shard.space.hasher), upTo: first)
        }
        #expect(shard.get("k").text == "2")
        Array("k".utf8).withUnsafeBytes {
            shard.space.dropEvicted(Key(0, $0, hasher: shard.space.hasher), upTo: shard.lastStamp)
        }
        #expect(shard.get("k").status == .missing)
        shard.space.audit()
    }
}
