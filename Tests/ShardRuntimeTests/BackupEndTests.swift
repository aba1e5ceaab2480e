import Cluster
import Keyspace
import Testing

@testable import ShardRuntime

@Suite("The end of a backup") struct BackupEndTests {
    private let timeoutMs = UInt64(BackupCut.timeoutMs)

    @Test func `the time for a cut counts from the read barrier`() {
        var end = BackupEnd()
        let before = [0, 10 * timeoutMs].map { end.advance(snapshot: 1, atMs: $0) }
        let asksForCut = end.didPassReadBarrier(snapshot: 1, atMs: 10 * timeoutMs)
        let after = [11 * timeoutMs - 1, 11 * timeoutMs].map { end.advance(snapshot: 1, atMs: $0) }
        #expect(
            before == [.awaitReadBarrier, .wait] && asksForCut && after == [.wait, .abandonCut])
    }

    @Test func `a snapshot takes neither the deadline nor the barrier of an earlier one`() {
        var end = BackupEnd()
        _ = end.advance(snapshot: 1, atMs: 0)
        _ = end.didPassReadBarrier(snapshot: 1, atMs: 0)
        let first = end.advance(snapshot: 2, atMs: 0)
        let asksForCut = end.didPassReadBarrier(snapshot: 1, atMs: 0)
        let later = end.advance(snapshot: 2, atMs: timeoutMs)
        #expect(first == .awaitReadBarrier && !asksForCut && later == .wait)
    }

    @Test func `held deletions come back once, and in order`() {
        var end = BackupEnd()
        let deletions = [1, 2].map { Entry(key: [], value: [], stamp: Stamp(rawValue: $0)) }
        for deletion in deletions { end.hold(deletion) }
        let taken = end.takeHeldDeletions()
        #expect(taken == deletions && !end.holdsDeletions)
    }
}
