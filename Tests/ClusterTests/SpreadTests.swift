@testable import Cluster
import Keyspace
import Simulation
import Testing

/// Notes the keys that were merged. A key is its group, in a table that any exception takes out
/// of the map.
private struct MergedKeys: Records {
    var keys: [UInt8] = []

    mutating func merge(_ entry: Entry) { keys += entry.key }
    func group(of entry: Entry, under map: Placement) -> Int? {
        map.exceptions.isEmpty ? Int(entry.key[0]) : nil
    }
    func commitOwnChange(_ entry: Entry) {}
    func persist(_ cursor: Cluster.Cursor, of origin: Origin) {}
    func persist(_ inventory: Inventory) {}
    func dropCursor(of origin: Origin) {}
    func persistRelay(isPending isOwed: Bool) {}
    func persistFirstCopyComplete(upTo complete: Stamp) {}
    func persistStoredMark(_ mark: Mark, sequence: UInt64) {}
    func dropTombstones(upTo stamp: Stamp) {}
}

@Suite("Groups that move between nodes") struct SpreadTests {
    /// Node 1 holds all groups, and node 2 all but group 0, in which it has this role.
    private func map(_ number: UInt64, _ role: Placement.Role? = nil, spreads: Bool = true)
        -> Placement
    {
        let group = Placement.Group(primary: 1, roles: [1: .serves, 2: .serves])
        var map = Placement(
            number: number, replicas: 2, groups: Array(repeating: group, count: 128))
        map.groups[0].roles[2] = role
        if !spreads { map.exceptions = [[116]] }
        return map
    }

    private func replica(_ origin: Origin, _ maps: Placement...) -> Replica {
        var records = MergedKeys()
        var replica = Replica(origin, epoch: 1, members: [1, 2], from: .init())
        for map in maps { replica.adoptMap(map, &records) }
        return replica
    }

    /// What node 1 sends to node 2, and to the engine, after writes to these groups.
    private func batches(_ groups: [UInt8], under map: Placement) throws -> (
        live: Batch, stored: Batch
    ) {
        var (writer, records) = (replica(1, map), MergedKeys())
        for group in groups {
            writer.writeLocalChange(
                Entry(key: [group], value: [], stamp: Stamp(rawValue: 257)), &records)
        }
        var (live, stored): (Batch?, Batch?)
        for output in writer.tick(at: 1000, &records) {
            if case .send(let batch, 2) = output { live = batch }
            if case .append(let batch, _) = output { stored = batch }
        }
        return (try #require(live), try #require(stored))
    }

    private func gainRequest(sequence: UInt64) throws -> CopyRequest {
        var (gainer, records) = (replica(2, map(1), map(2, .gains)), MergedKeys())
        let point = gainer.beginSync(at: 0)
        gainer.didSync(point)
        var request: CopyRequest?
        for now: Int64 in [0, 1000] {
            for case .copy(let requested, from: 1) in gainer.advanceMoves(
                at: now, living: [1], reports: [:], sequence: sequence, &records)
            { request = requested }
        }
        return try #require(request)
    }

    @Test func `end on equal replicas after any storm, and lose nothing`() throws {
        var counts = SpreadTrial.Counts()
        for seed in 0..<EventualTests.seeds / 4 { counts.add(try SpreadTrial.run(seed: seed)) }
        #expect(counts.writes > 1000 && counts.crashes > 50 && counts.forgotten > 5)
        #expect(counts.gains > 50 && counts.otherCopies > 20)
    }

    @Test(arguments: [48896, 56765] as [UInt64])
    func `a group that lost all replicas by force ends equal on its new ones`(seed: UInt64) throws {
        #expect(try SpreadTrial.run(seed: seed).forgotten > 0)
    }

    @Test func `three nodes that each miss another's trimmed chain catch up`() throws {
        #expect(try SpreadTrial.run(seed: 29023).otherCopies > 0)
    }

    @Test func `a copy that fails at its end leaves no record behind`() throws {
        #expect(try SpreadTrial.run(seed: 80553).gains > 0)
    }

    @Test func `a member is sent only its part, and one with another map takes that for a gap`()
        throws
    {
        let (live, stored) = try batches([0, 1, 0], under: map(1))
        #expect(live.entries.map(\.key) == [[1]] && live.last == 3 && stored.entries.count == 3)
        #expect(Batch(packed: live.packed) == live && Batch(packed: stored.packed) == stored)
        for (var reader, isGap) in [
            (replica(2, map(1)), false), (replica(2), true), (replica(2, map(1, .serves)), true),
            (replica(2, map(2, spreads: false)), true),
        ] {
            var records = MergedKeys()
            reader.receiveLiveBatch(live, &records)
            #expect(reader.gaps.isEmpty != isGap && records.keys == (isGap ? [] : [1]))
        }
    }

    @Test func `a write to a table that is no longer spread reaches a node that has the old map`()
        throws
    {
        var (reader, records) = (replica(2, map(1)), MergedKeys())
        reader.receiveStoredBatches(
            [(1, try batches([0], under: map(2, spreads: false)).stored)], of: 1, at: 0, &records)
        #expect(records.keys == [0])
        // A write under the old map is sent again.
        #expect(replica(1, map(1), map(2, spreads: false)).isRelaying)
        #expect(!replica(1, map(1, spreads: false), map(2)).isRelaying)
    }

    @Test func `a replica gives a group only with the gainer's map and strong writes`() throws {
        let request = try gainRequest(sequence: 9)
        #expect(replica(1, map(1)).makeCopyHead(for: request, sequence: 9) == nil)
        #expect(replica(1, map(2, .gains)).makeCopyHead(for: request, sequence: 8) == nil)
        #expect(
            replica(1, map(2, .gains)).makeCopyHead(for: request, sequence: 9)?.part?.requested == [
                0
            ])
    }

    @Test func `a replica stops giving a group that it has lost`() throws {
        var (giver, records) = (replica(1, map(2, .gains)), MergedKeys())
        let head = try #require(giver.makeCopyHead(for: try gainRequest(sequence: 0)))
        var next = map(3, .gains)
        next.groups[1].roles[1] = nil
        giver.adoptMap(next, &records)
        #expect(giver.canContinueSendingCopy(head))
        next.number = 4
        next.groups[0].roles[1] = nil
        giver.adoptMap(next, &records)
        #expect(!giver.canContinueSendingCopy(head))
    }

    @Test func `long values travel whole while a group is copied or the maps differ`() {
        #expect(replica(2).mayConfirmSplices(underMap: 0))
        #expect(replica(2, map(1)).mayConfirmSplices(underMap: 1))
        #expect(!replica(2, map(3)).mayConfirmSplices(underMap: 1))
        #expect(!replica(2, map(2, .gains)).mayConfirmSplices(underMap: 2))
    }

    @Test func `requests, headers, reports and inventories arrive as sent`() throws {
        let request = try gainRequest(sequence: 9)
        let giver = replica(1, map(2, .gains))
        let part = try #require(giver.makeCopyHead(for: request, sequence: 9)?.part)
        var report = Report(number: 7, whole: [3, 127])
        (report.isFull, report.marks) = (true, [4: Mark(2, 5)])
        var packer = Packer()
        request.pack(into: &packer)
        part.pack(into: &packer)
        report.pack(into: &packer)
        giver.inventory?.pack(into: &packer)
        var from = Unpacker(packer.bytes)
        let read = (
            CopyRequest(from: &from), CopyHead.Part(from: &from), Report(from: &from),
            Inventory(from: &from)
        )
        #expect(read == (request, part, report, giver.inventory))
        #expect(from.isValid && from.remainingBytes == 0)
    }
}
