import Testing

@testable import Keyspace

@Suite("Tombstones") struct TombstonesTests {
    @Test func `the list returns the memory of a burst, and keeps its order`() {
        var tombstones = Tombstones(entriesMax: .max, bytesMax: .max)
        let emptyBytes = tombstones.bytes
        let hashes = Array(UInt64(0)..<10_000)
        for hash in hashes {
            tombstones.append(.init(hash: hash, stamp: Stamp(rawValue: 1), sinceMs: 0, keyBytes: 1))
        }
        var dropped: [UInt64] = []
        while let oldest = tombstones.oldest {
            dropped.append(oldest.hash)
            tombstones.dropOldest()
        }
        let bytes = tombstones.bytes
        #expect(dropped == hashes && bytes == emptyBytes)
    }
}
