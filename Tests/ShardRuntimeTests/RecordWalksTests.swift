import Storage
import Testing

@testable import ShardRuntime

@Suite("Walks over a shard's records") struct RecordWalksTests {
    @Test func `a walk ends only when the scan is at its end and no record is left over`() {
        var walks = RecordWalks()
        let positions = [
            RecordWalks.Position(cursor: 7),
            RecordWalks.Position(isAtEnd: true, leftOver: [RecordName(table: 20, key: [1])]),
            RecordWalks.Position(isAtEnd: true),
        ]
        let ends = positions.map { walks.didFinishSlice(of: 1, at: $0) }
        #expect(ends == [false, false, true] && !walks.isUnderWay(1))
    }

    @Test func `a cancelled walk begins anew, and all do when the node leaves its cluster`() {
        var walks = RecordWalks()
        for number: UInt64 in 1...2 { _ = walks.didFinishSlice(of: number, at: .init(cursor: 7)) }
        let comparison = walks.comparisonWithCopy()
        walks.cancel(1)
        #expect([1, 2].map { walks.position(of: $0).cursor } == [0, 7])
        walks.didLeaveCluster()
        let next = walks.comparisonWithCopy()
        #expect(!walks.isUnderWay(2) && next !== comparison)
    }
}
