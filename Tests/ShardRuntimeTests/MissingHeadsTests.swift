import Cluster
import Keyspace
import Storage
import Testing

@testable import ShardRuntime

@Suite("The search for the missing head of a log") struct MissingHeadsTests {
    private let name = RecordName(table: 20, key: [1])
    private var heads = MissingHeads()

    private func stamp(_ ms: Int64) -> Stamp { Stamp(milliseconds: ms, counter: 0, origin: 1) }

    private mutating func mismatch(atMs ms: Int64) -> MissingHeads.Search? {
        let edit = Entry(key: MissingHeads.editMark, value: [], stamp: stamp(ms))
        return heads.editDidNotMatch(edit, of: name)
    }

    private mutating func advance(_ search: MissingHeads.Search, isInCluster: Bool = true)
        -> MissingHeads.Action
    {
        heads.advance(search, isInCluster: isInCluster)
    }

    @Test mutating func `one search asks for the last edit, and ends only with that`() {
        let search = mismatch(atMs: 10)!
        #expect(mismatch(atMs: 20) == nil)
        #expect(search.request == Entry(key: MissingHeads.requestMark, value: [], stamp: stamp(20)))
        heads.didMerge(name, ownStamp: stamp(19))
        #expect(advance(search) == .request && heads.contains(name))
        heads.didMerge(name, ownStamp: stamp(20))
        #expect(advance(search) == .stop && heads.isEmpty)
    }

    @Test mutating func `a head is lost once all members have read fifteen requests`() {
        let search = mismatch(atMs: 10)!
        for _ in 0..<15 {
            #expect(advance(search) == .request)
            search.allMembersDidReadRequest()
        }
        #expect(advance(search) == .reportLoss && heads.isEmpty)
    }

    @Test mutating func `a node that is alone reports the loss at once`() {
        let search = mismatch(atMs: 10)!
        #expect(advance(search, isInCluster: false) == .reportLoss && heads.isEmpty)
    }

    @Test mutating func `a search that was cancelled does not go on beside the next one`() {
        let first = mismatch(atMs: 10)!
        heads.cancelAll()
        let second = mismatch(atMs: 20)!
        #expect([first, second].map { advance($0) } == [.stop, .request])
    }
}
