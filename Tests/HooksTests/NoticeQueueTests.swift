import Pools
import Testing

@testable import Hooks

@Suite struct NoticeQueueTests {
    @Test func `a notice that always fails is given up after four minutes`() {
        var queue = NoticeQueue()
        _ = queue.add([1], for: .user(1), merges: false)
        var timesS: [Int64] = []
        while let dueMs = queue.nextDueMs, let attempt = queue.startNextAttempt(atMs: dueMs) {
            timesS.append(dueMs / 1000)
            queue.finishAttempt(attempt.number, isDelivered: false, atMs: dueMs)
        }
        #expect(timesS == [0, 1, 3, 7, 15, 31, 63, 127, 255])
        #expect(queue.metrics.drops == 1)
        #expect(queue.metrics.pendingCount == 0)
    }

    @Test func `equal notices merge, and a flood leaves room and a turn for the others`() {
        var queue = NoticeQueue()
        func add(_ byte: UInt8, for tenant: Tenant) -> Bool {
            let message = [UInt8](repeating: byte, count: NoticeQueue.bytesMax / 5)
            return queue.add(message, for: tenant, merges: true)
        }
        let added = [1, 1, 2, 3].map { add($0, for: .address(1)) } + [add(4, for: .address(2))]
        #expect(added == [true, false, true, false, true])
        #expect(queue.metrics.drops == 1)
        let sent = (0..<3).map { _ in queue.startNextAttempt(atMs: 0)?.message.first }
        #expect(sent == [1, 4, 2])
    }
}
