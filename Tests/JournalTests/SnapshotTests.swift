import Keyspace
import Simulation
import Testing

@testable import Journal

@Suite("A snapshot") struct SnapshotTests {
    /// Takes a snapshot of these samples, dealt to shards by slot, and makes it count.
    static func take(
        _ scribe: Scribe, _ samples: [Sample], number: UInt64 = 1, rowsMax: Int = 1000
    ) throws {
        let shards = scribe.epoch.shards
        let starts = scribe.logs.map { $0.writer.appended }
        let first = scribe.logs.map { $0.writer.openSequence }
        let file = try SnapshotFile(
            scribe.disk, SnapshotHeader(epoch: scribe.epoch, number: number, starts: starts))
        for shard in 0..<shards {
            let rows = SnapshotRows(shard: shard)
            for sample in samples
            where Slot.shard(ofGroup: Slot.group(of: sample.slot), shards: shards) == shard {
                sample.withRecord { rows.add($0) }
                if rows.isFull || rows.records >= rowsMax { try file.writeBlock(rows) }
            }
            try file.writeBlock(rows)
        }
        try file.finish(ends: scribe.logs.map { $0.writer.appended })
        for shard in 0..<shards { try scribe.sync(shard) }
        try file.publish()
        let before = try Recovery.open(scribe.disk).manifest!
        let manifest = before.afterSnapshot(file.header, firstSegments: first)
        try manifest.write(to: scribe.disk)
        for path in try manifest.obsoleteFiles(on: scribe.disk) { try scribe.disk.remove(path) }
    }

    @Test func `is readable if the largest value shares its block with others`() {
        let epoch = Epoch(node: NodeID(high: 1, low: 2), number: 1, salt: 3, shards: 1)
        let header = SnapshotHeader(epoch: epoch, number: 1, starts: [0])
        let rawBytes = SnapshotRows.bytesTarget + (1 << 20) + Keyspace.valueBytesMax
        let block = SnapshotFooter.Block(
            offset: UInt64(header.bytes.count), bytes: 100, rawBytes: UInt32(rawBytes), records: 3,
            shard: 0)
        let footer = SnapshotFooter(blocks: [block], ends: [0], records: 3)
        let offset = header.bytes.count + 100
        let bytes = footer.encode(at: offset, key: header.key)
        #expect(SnapshotFooter.decode(bytes, at: offset, blocks: 1, header: header) == footer)
    }

    @Test(arguments: [1, 3, 1000], [1, 2, 5]) func `gives back every part of every record`(
        _ rowsMax: Int, _ shards: Int
    ) throws {
        var samples = LogTests.kinds.filter { $0.kind != .evicted }
        for index in samples.indices { samples[index].key += "\(index)" }
        samples = samples.filter { $0.key.utf8.count <= Key.bytesMax }
        samples += (0..<300).map { Sample($0) }
        let disk = SimulatedDisk(seed: 1)
        let scribe = try Scribe(disk, shards: shards)
        try Self.take(scribe, samples, rowsMax: rowsMax)
        disk.cutPower()
        #expect(try Set(recovered(disk, shards: shards).joined()) == Set(samples))
        #expect(try recovered(disk, shards: 3).joined().count == samples.count)
        for (shard, found) in try recovered(disk, shards: 3).enumerated() {
            #expect(
                found.allSatisfy {
                    Slot.shard(ofGroup: Slot.group(of: $0.slot), shards: 3) == shard
                })
        }
    }

    @Test func `takes the place of the log before it, and the log goes on behind it`() throws {
        let disk = SimulatedDisk(seed: 2)
        let scribe = try Scribe(disk)
        for number in 0..<300 { try scribe.write([Sample(number)]) }
        let segments = disk.paths.count
        try Self.take(scribe, (0..<300).map { Sample($0) })
        #expect(disk.paths.count < segments)
        try scribe.write([Sample(300)])
        try scribe.sync()
        disk.cutPower()
        #expect(try recovered(disk) == [(0...300).map { Sample($0) }])
        let second = try Scribe(disk, shards: 2)
        try second.write([Sample(301)], shard: 1)
        #expect(try recovered(disk).joined().count == 302)
        try Self.take(second, (0...301).map { Sample($0) }, number: 2)
        #expect(try recovered(disk).joined().count == 302)
        #expect(disk.paths.count == 4)
    }

    @Test func `an empty one is one`() throws {
        let disk = SimulatedDisk(seed: 3)
        try Self.take(try Scribe(disk, shards: 2), [])
        #expect(try recovered(disk) == [[]])
    }

    @Test func `keeps text of any letters, and bytes that look like words it would have packed`()
        throws
    {
        let vocabulary = (0..<700).map {
            "word\($0 % 26)" + String(repeating: "ab", count: $0 % 17)
        }
        var samples: [Sample] = []
        for number in 0..<900 {
            var sample = Sample(number)
            var value = number % 7 == 0 ? "\u{80}\u{7FF} naïve " : ""
            for index in 0..<number % 60 {
                value += vocabulary[(number * 31 + index * index) % vocabulary.count]
                value += index % 3 == 0 ? " " : index % 5 == 0 ? "\u{FFFD}" : ", "
            }
            sample.value = number % 11 == 0 ? String(repeating: "z", count: number) : value
            samples.append(sample)
        }
        for rowsMax in [1, 40, 1000] {
            let disk = SimulatedDisk(seed: 4)
            try Self.take(try Scribe(disk), samples, rowsMax: rowsMax)
            #expect(try Set(recovered(disk)[0]) == Set(samples))
            #expect(try Salvage(disk).report.snapshotRecords == 900)
        }
    }

    @Test func `of words takes a third of what they take`() throws {
        let disk = SimulatedDisk(seed: 5)
        let words = [
            "the", "north", "wind", "and", "sun", "were", "disputing", "which", "stronger",
        ]
        let samples = (0..<2000).map { number in
            var sample = Sample(number)
            var random = Random(seed: UInt64(number))
            sample.value = (0..<60).map { _ in words[random.below(9)] }.joined(separator: " ")
            return sample
        }
        try Self.take(try Scribe(disk), samples)
        let bytes = samples.reduce(0) { $0 + $1.value.utf8.count }
        #expect(disk.contents(of: FileNames.snapshot).count < bytes / 3)
    }

    @Test func `a large one spends no time on the words of its later blocks`() throws {
        func prose(_ number: Int) -> Sample {
            var sample = Sample(number)
            sample.value = String(repeating: "the north wind and the sun ", count: 20)
            return sample
        }
        // These hardly compress, so they fill the first 16 MiB.
        var random = Random(seed: 6)
        let noise = (0..<20).map { number in
            var sample = Sample(1000 + number)
            let bytes = (0..<1 << 20).map { _ in UInt8(random.below(128)) }
            sample.value = String(decoding: bytes, as: UTF8.self)
            return sample
        }
        let samples = (0..<100).map(prose) + noise + (100..<200).map(prose)
        let disk = SimulatedDisk(seed: 6)
        try Self.take(try Scribe(disk), samples, rowsMax: 100)
        #expect(try recovered(disk) == [samples])
        let blocks = try SnapshotSource.open(disk).footer.blocks
        let proseBytes = UInt32(100 * prose(0).value.utf8.count)
        #expect(try #require(blocks.first).rawBytes < proseBytes / 2)
        #expect(try #require(blocks.last).rawBytes > proseBytes)
    }
}
