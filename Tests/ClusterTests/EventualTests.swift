import Cluster
import Glibc
import Keyspace
import Simulation
import Testing

private struct NoRecords: Records {
    func merge(_ entry: Entry) {}
    func commitOwnChange(_ entry: Entry) {}
    func persist(_ cursor: Cluster.Cursor, of origin: Origin) {}
    func dropCursor(of origin: Origin) {}
    func persistRelay(isPending isOwed: Bool) {}
    func persistFirstCopyComplete(upTo complete: Stamp) {}
    func persistStoredMark(_ mark: Mark, sequence: UInt64) {}
    func dropTombstones(upTo stamp: Stamp) {}
    func group(of entry: Entry, under map: Placement) -> Int? { nil }
    func persist(_ inventory: Inventory) {}
}

@Suite("Eventual tables on several nodes") struct EventualTests {
    /// Seeds are quick, also unoptimised; `cluster-soak` runs millions.
    static var seeds: UInt64 { getenv("NEEDLETAIL_SOAK") == nil ? 200 : 20_000 }

    @Test func `agree after any storm, and lose nothing that another node had`() throws {
        var counts = EventualTrial.Counts()
        for seed in 0..<Self.seeds { counts.add(try EventualTrial.run(seed: seed)) }
        // The storm is one.
        #expect(counts.writes > 5000 && counts.crashes > 300)
        #expect(counts.wipes > 50 && counts.copies > 100 && counts.lost > 50)
    }

    @Test func `keep the last agreed write of a key when they become ordered in a storm`() throws {
        var counts = EventualTrial.Counts()
        for seed in 0..<Self.seeds {
            counts.add(try EventualTrial.run(seed: seed, ordersTables: true))
        }
        #expect(counts.agreed > 400 && counts.outranked > 50)
        #expect(counts.crashes > 300 && counts.wipes > 50 && counts.copies > 100)
    }

    @Test func `a node is ready although a dead member has changes that it missed`() {
        var records = NoRecords()
        var writer = Replica(1, epoch: 1, members: [1, 2], from: .init())
        var late = Replica(2, epoch: 1, members: [1, 2], from: .init())
        writer.writeLocalChange(Entry(key: [1], value: [1], stamp: Stamp(rawValue: 257)), &records)
        _ = writer.tick(at: 1000, &records)
        for case .publish(let heartbeat) in writer.tick(at: 2000, &records) {
            late.receiveLiveBatch(heartbeat, &records)
        }
        #expect(!late.isCaughtUp(with: [1]))
        #expect(late.isCaughtUp(with: []))
    }

    @Test func `a full outbox is stored without pauses`() {
        var records = NoRecords()
        var writer = Replica(1, epoch: 1, members: [1, 2], from: .init())
        for number in 1...8 as ClosedRange<UInt64> {
            let value = [UInt8](repeating: 1, count: 300_000)
            writer.writeLocalChange(
                Entry(key: [1], value: value, stamp: Stamp(rawValue: number << 8 | 1)), &records)
        }
        for sequence in 1...9 as ClosedRange<UInt64> {
            _ = writer.tick(at: 1000, &records)
            _ = writer.handleAppendResult(.stored(sequence), at: 1000, &records)
        }
        #expect(writer.unstored.isEmpty)
    }

    @Test func `a stored write outlives a crash of its node and then the loss of that disk`() throws
    {
        _ = try EventualTrial.run(seed: 700_495_513)
    }

    @Test func `a write that a crash took is not expected back after the loss of that disk`() throws
    {
        _ = try EventualTrial.run(seed: 702_891_527)
    }

    @Test(arguments: [700_487_187, 800_633_908, 800_704_626] as [UInt64])
    func `a late piece of a copy does not leave a lost write on one node`(_ seed: UInt64) throws {
        _ = try EventualTrial.run(seed: seed)
    }

    @Test func `a copy that never ends does not hide what a member lost in a crash`() throws {
        _ = try EventualTrial.run(seed: 2_000_144_879)
    }

    @Test func `a splice that a crash took does not return when its node is removed`() throws {
        _ = try EventualTrial.run(seed: 3_100_024_033)
    }

    @Test func `a relayed tombstone stays until every member has it`() throws {
        _ = try EventualTrial.run(seed: 4_100_212_890)
    }

    @Test func `a new member with a slow clock loses no write`() throws {
        _ = try EventualTrial.run(seed: 4_100_306_040)
    }

    @Test(arguments: [15_863, 64_587] as [UInt64])
    func `a write that reached only a copy comes back to its node after a crash`(_ seed: UInt64)
        throws
    {
        _ = try EventualTrial.run(seed: seed)
    }

    @Test(arguments: [18_420, 46_623, 82_095, 83_370, 700_252_740] as [UInt64])
    func `a record that is sent again does not outlive its deletion`(_ seed: UInt64) throws {
        _ = try EventualTrial.run(seed: seed)
    }
}
