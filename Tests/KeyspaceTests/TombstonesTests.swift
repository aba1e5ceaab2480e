import Testing

@testable import Keyspace

@Suite("Tombstones") struct TombstonesTests {
    private func entry(_ hash: UInt64) -> Tombstones.Entry {
        .init(hash: hash, stamp: Stamp(rawValue: 1), sinceMs: 0, keyBytes: 1)
    }

    private func add(_ hashes: Range<UInt64>, areOfParts: Bool, to tombstones: inout Tombstones) {
        for hash in hashes {
            while tombstones.isFull { _ = tombstones.removeForSpace() }
            tombstones.append(entry(hash), isOfPart: areOfParts)
        }
    }

    private func removeAll(from tombstones: inout Tombstones) -> [UInt64] {
        var hashes: [UInt64] = []
        while let oldest = tombstones.removeOldest(if: { _ in true }) { hashes.append(oldest.hash) }
        return hashes
    }

    @Test func `the list returns the memory of a burst, and keeps its order`() {
        var tombstones = Tombstones(entriesMax: .max, bytesMax: .max)
        let emptyBytes = tombstones.bytes
        add(0..<10_000, areOfParts: false, to: &tombstones)
        let dropped = removeAll(from: &tombstones)
        let bytes = tombstones.bytes
        #expect(dropped == Array(0..<10_000) && bytes == emptyBytes)
    }

    @Test func `freed pages push out no other tombstone`() {
        var tombstones = Tombstones(entriesMax: 800, bytesMax: .max)
        add(0..<690, areOfParts: false, to: &tombstones)
        add(1000..<100_000, areOfParts: true, to: &tombstones)
        let kept = removeAll(from: &tombstones)
        #expect(kept == Array(0..<690) + Array(99_890..<100_000))
    }

    @Test func `other deletions leave an eighth of the list to the freed pages`() {
        var tombstones = Tombstones(entriesMax: 800, bytesMax: .max)
        add(0..<800, areOfParts: true, to: &tombstones)
        add(1000..<100_000, areOfParts: false, to: &tombstones)
        let kept = removeAll(from: &tombstones)
        #expect(kept == Array(99_300..<100_000) + Array(700..<800))
    }
}
