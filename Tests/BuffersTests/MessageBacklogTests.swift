import Buffers
import Safety
import Testing

@Suite("Messages that Redis subscribers share") struct MessageBacklogTests {
    private func message(_ text: String, in memory: ClientMemory) -> SharedMessage {
        let bytes = Array(text.utf8)
        return SharedMessage(copying: bytes.bytes, countedIn: memory)
    }

    @Test(arguments: [(memoryBytes: 1 << 30, sends: 1), (memoryBytes: 1, sends: 100)])
    func `messages leave in order, together if memory allows`(memoryBytes: Int, sends: Int) {
        let memory = ClientMemory(bytesMax: memoryBytes)
        let backlog = MessageBacklog(countedIn: memory)
        let texts = (0..<100).map { "<\($0)>" }
        for text in texts { backlog.append(message(text, in: memory)) }
        var batches: [[UInt8]] = []
        while let batch = backlog.popBatch() { batches.append(Array(batch.bytes)) }
        #expect(Array(batches.joined()) == Array(texts.joined().utf8))
        #expect(batches.count == sends)
        #expect(backlog.lagBytes == 0)
        #expect(memory.balanceBytes == 0)
    }

    @Test func `a crowd holds one copy, and the last who has not read it pays for it`() {
        let memory = ClientMemory(bytesMax: 1 << 30)
        var backlogs = (0..<100).map { _ in MessageBacklog(countedIn: memory) }
        do {
            let long = message(String(repeating: "x", count: 100_000), in: memory)
            for backlog in backlogs { backlog.append(long) }
        }
        #expect(memory.balanceBytes < 110_000)
        #expect(backlogs[0].heldBytes < 1100)
        backlogs.removeLast(99)
        #expect(backlogs[0].heldBytes > 100_000)
        backlogs = []
        #expect(memory.balanceBytes == 0)
    }
}
