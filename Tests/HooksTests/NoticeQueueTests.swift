import Testing

@testable import Hooks

@Suite struct NoticeQueueTests {
    @Test func `a notice that always fails is given up after four minutes`() {
        var queue = NoticeQueue()
        _ = queue.add([1], isOfStranger: false, atMs: 0)
        var timesS: [Int64] = []
        while let dueMs = queue.nextDueMs, let attempt = queue.next(atMs: dueMs) {
            timesS.append(dueMs / 1000)
            queue.finish(attempt.number, isDelivered: false, atMs: dueMs)
        }
        #expect(timesS == [0, 1, 3, 7, 15, 31, 63, 127, 255])
        #expect(queue.metrics.drops == 1)
        #expect(queue.metrics.owed == 0)
    }

    @Test func `strangers' notices merge, and leave room for the others`() {
        var queue = NoticeQueue()
        func add(_ byte: UInt8, isOfStranger: Bool) -> Bool {
            let message = [UInt8](repeating: byte, count: NoticeQueue.bytesMax / 3)
            return queue.add(message, isOfStranger: isOfStranger, atMs: 0)
        }
        let added = [
            add(1, isOfStranger: true), add(1, isOfStranger: true), add(2, isOfStranger: true),
            add(3, isOfStranger: false), add(4, isOfStranger: false),
        ]
        #expect(added == [true, false, false, true, false])
        #expect(queue.metrics.drops == 2)
    }
}
