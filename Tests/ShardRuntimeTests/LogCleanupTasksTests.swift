import Testing

@testable import ShardRuntime
@testable import Storage

@Suite("The cleanup tasks of the sweep") struct LogCleanupTasksTests {
    private func task(mayReturn: Bool) -> LogCleanupTask {
        LogCleanupTask(
            head: RecordName(table: 20, key: [1]), trims: false, needsMajority: false, parts: nil,
            hasEnded: true, mayReturn: mayReturn)
    }

    @Test func `replicas are asked once in each round, and only if a log may return`() {
        var tasks = LogCleanupTasks()
        for mayReturn in [true, true, false] {
            tasks.didFind([task(mayReturn: false), task(mayReturn: mayReturn)], atMs: 0)
            #expect(tasks.hasUnconfirmedDeletions == mayReturn)
            tasks.awaitReplicas(ofGroupCount: 2)
            let isFirstLast = tasks.replicasDidAnswer(atMs: 0)
            #expect(!isFirstLast && tasks.isWaiting)
            let isSecondLast = tasks.replicasDidAnswer(atMs: 0)
            #expect(isSecondLast && !tasks.isWaiting && !tasks.hasUnconfirmedDeletions)
            tasks.keepOnly([])
        }
    }

    @Test func `the time to wait for locks begins anew when the replicas have answered`() {
        var tasks = LogCleanupTasks()
        tasks.didFind([task(mayReturn: true)], atMs: 1000)
        #expect([1249, 1250].map { tasks.mayWaitForLocks(atMs: $0) } == [true, false])
        tasks.awaitReplicas(ofGroupCount: 1)
        _ = tasks.replicasDidAnswer(atMs: 5000)
        #expect(tasks.mayWaitForLocks(atMs: 5249))
    }
}
