import Testing

@testable import ShardRuntime

@Suite("The wait list") struct WaitListTests {
    /// The times at which a step is retried that never gets what it waits for.
    private func retries(of list: inout WaitList<String>, count: Int) -> [UInt64] {
        (0..<count).map { _ in
            let nowMs = list.dueMs
            #expect(list.takeDueRetries(atMs: nowMs - 1) == [])
            #expect(list.takeDueRetries(atMs: nowMs) == ["step"])
            list.add(retry: "step")
            return nowMs
        }
    }

    private func waitingSince(_ nowMs: UInt64) -> WaitList<String> {
        var list = WaitList<String>()
        list.add(retry: "step")
        #expect(list.takeDueRetries(atMs: nowMs) == ["step"])
        list.add(retry: "step")
        return list
    }

    @Test func `without events the pauses double up to a limit`() {
        var list = waitingSince(1000)
        #expect(
            retries(of: &list, count: 9).map { $0 - 1000 } == [1, 3, 7, 15, 31, 63, 127, 191, 255])
    }

    @Test func `an event ends a long pause, but not within a millisecond of the last try`() throws {
        var list = waitingSince(1000)
        let lastMs = try #require(retries(of: &list, count: 8).last)
        list.recordEvent()
        #expect(retries(of: &list, count: 3).map { $0 - lastMs } == [1, 2, 4])
    }

    @Test func `a new wait does not inherit the pause of an old one`() {
        var list = waitingSince(1000)
        _ = retries(of: &list, count: 8)
        _ = list.takeDueRetries(atMs: list.dueMs)
        #expect(list.dueMs == .max)
        list.add(retry: "step")
        #expect(list.takeDueRetries(atMs: 9000) == ["step"])
        list.add(retry: "step")
        #expect(list.dueMs == 9001)
    }

    @Test func `an event does not hurry a timer`() {
        var list = WaitList<String>()
        list.add("late", atMs: 30)
        list.add("early", atMs: 20)
        list.recordEvent()
        #expect(list.takeDueTimers(atMs: 19) == [])
        #expect(list.takeDueTimers(atMs: 20) == ["early"])
        #expect(list.dueMs == 30)
    }
}
