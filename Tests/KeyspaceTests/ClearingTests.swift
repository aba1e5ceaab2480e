import Keyspace
import Testing

@Suite("Clearing a table in a moment")
struct ClearingTests {
    @Test func `nothing is to be seen of a cleared table, and each end is told later`() throws {
        let shard = try Shard()
        for number in 0..<500 {
            shard.put("k\(number)", "1", expiry: number < 100 ? .at(shard.now + 10_000) : .never)
        }
        shard.put("other", "1", table: 3)
        shard.clearAtOnce(0)
        #expect(shard.get("k7").status == .missing)
        #expect(shard.names(0).isEmpty)
        #expect(shard.count(of: 0) == 0)
        #expect(shard.count == 2)
        shard.space.audit()

        // Written since: it is there, and its versions go on.
        #expect(shard.put("k7", "2").version == 3)
        #expect(shard.changes.map(\.kind) == [.deleted, .updated])
        #expect(shard.delete("k8").status == .missing)
        #expect(shard.names(0) == ["k7"])
        shard.now += 20_000
        shard.runUpkeep(1000)
        #expect(shard.changes.allSatisfy { $0.kind == .deleted })

        var reported = 0
        while shard.clearingsCount > 0 {
            shard.takeOutCleared(64)
            reported += shard.changes.count
        }
        #expect(reported > 300)
        shard.space.audit()
        #expect(shard.names(0) == ["k7"])
        #expect(shard.get("other", table: 3).status == .found)
    }

    @Test func `a full memory has room as soon as it is cleared`() throws {
        let shard = try Shard({
            $0.segmentBytes = 4096
            $0.memoryBytesMax = 2_000_000
        })
        let value = String(repeating: "x", count: 300)
        var number = 0
        while shard.put("k\(number)", value).status == .created { number += 1 }
        shard.clearAtOnce(0)
        for again in 0..<number / 2 {
            guard shard.put("n\(again)", value).status == .created else {
                Issue.record("no room for \(again) of \(number)")
                break
            }
        }
        shard.space.audit()
    }

    @Test(arguments: [Eviction.none, .lru])
    func `whatever is written between clearings is there afterwards`(_ eviction: Eviction) throws {
        let shard = try Shard({
            $0.segmentBytes = 4096
            $0.memoryBytesMax = eviction == .lru ? 3_000_000 : 0
            $0.eviction = eviction
            $0.tombstonesMax = 300
        })
        var dice = Dice(11)
        var model: [String: String] = [:]
        for step in 0..<60_000 {
            let key = "k\(dice.roll(5000))"
            switch dice.roll(1000) {
            case 0..<600:
                let value = String(repeating: "v", count: dice.roll(60))
                let expiry: Expiry = dice.roll(10) == 0 ? .at(shard.now + 1_000_000) : .never
                shard.put(key, value, expiry: expiry)
                model[key] = value
            case 600..<750:
                shard.delete(key)
                model[key] = nil
            case 750..<950:
                let found = shard.get(key)
                if eviction == .none { #expect(found.text == model[key]) }
                if model[key] == nil { #expect(found.status == .missing) }
            case 950..<997: shard.takeOutCleared(dice.roll(100))
            case 997: shard.runUpkeep(64)
            default:
                guard dice.roll(5) == 0 else { continue }
                shard.clearAtOnce(0)
                model = [:]
            }
            if step % 10_000 == 0 { shard.space.audit() }
        }
        while shard.clearingsCount > 0 { shard.takeOutCleared(500) }
        if eviction == .none { #expect(shard.names(0) == model.keys.sorted()) }
        shard.space.audit()
    }
}
