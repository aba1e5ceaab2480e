import Pools
import Testing
import Wire

@testable import Buffers

@Suite("Memory for clients") struct ClientMemoryTests {
    @Test func `is refused past its bound and there again when it was let go`() {
        let memory = ClientMemory(bytesMax: 100)
        let first = memory.tryAcquire(60, for: .backend)
        let second = memory.tryAcquire(41, for: .backend)
        let third = memory.tryAcquire(40, for: .backend)
        #expect(first && !second && third)
        memory.release(60, from: .backend)
        let fourth = memory.tryAcquire(60, for: .backend)
        #expect(fourth)
        #expect(memory.heldBytes == 100)
    }

    @Test func `an answer that has to be held is counted past the bound`() {
        let memory = ClientMemory(bytesMax: 100)
        memory.forceAcquire(150, for: .backend)
        let more = memory.tryAcquire(1, for: .backend)
        #expect(!more)
        #expect(memory.heldBytes == 150)
    }

    @Test func `keeps its last eighth for tenants who hold little`() {
        let memory = ClientMemory(bytesMax: 800)
        while memory.tryAcquire(10, for: .user(1)) {}
        #expect(memory.heldBytes == 700)
        #expect(memory.tryAcquire(50, for: .user(2)))
        #expect(memory.tryAcquire(50, for: .backend))
        #expect(memory.excess?.tenant == .user(1))
    }

    @Test func `a burst of buffers does not take the reserve before they are counted`() {
        let memory = ClientMemory(bytesMax: 800)
        while memory.tryAcquireBuffer(10, for: .address(1)) {}
        #expect(memory.heldBytes == 730)
        memory.reportBufferUsage([.address(1): 730], ofShard: 0)
        #expect(memory.excess == nil)
        #expect(memory.tryAcquireBuffer(20, for: .address(2)))
        #expect(memory.excess?.tenant == .address(1))
    }

    @Test func `replies for a shard that is late with its count leave half of the reserve`() {
        let memory = ClientMemory(bytesMax: 800, shardCount: 2)
        while memory.tryAcquire(10, for: .user(1)) {}
        // Shard 0 makes the replies, and finds none of them on its own connections.
        while memory.tryAcquireBuffer(10, for: .address(2)) {
            memory.reportBufferUsage([:], ofShard: 0)
        }
        #expect(memory.heldBytes == 750)
        // Once shard 1 has found none either, the address holds little again.
        memory.reportBufferUsage([:], ofShard: 1)
        #expect(memory.tryAcquireBuffer(10, for: .address(2)))
    }

    @Test func `has room for a backend's longest value beside any number of large holders`() {
        let memory = ClientMemory(bytesMax: 800, valueBytesMax: 80)
        for user: UInt32 in 0..<20 { while memory.tryAcquire(30, for: .user(user)) {} }
        #expect(memory.tryAcquire(80, for: .backend))
    }

    @Test func `readers of one text pay equal parts of it`() {
        let text = SharedBytes(4, countedIn: ClientMemory(bytesMax: 800)) { $0.write("text") }
        var count = BufferCount()
        count.add(text, to: 1)
        count.add(text, to: 2)
        count.add(eventBytes: 100, to: 2)
        count.add(eventBytes: 100, to: 3)
        #expect(count.bytesByConnection(frameBytes: 100) == [1: 2, 2: 52, 3: 50])
    }

    @Test(arguments: [
        // A container of 512 MiB that has 300 for records.
        (512, 300, 106), (512, 384, 64),
        // A large machine whose owner gave the node little, and one that gave it much.
        (24_000, 100, 256), (24_000, 18_000, 3_000),
        // The longest value has to fit.
        (64, 48, 32),
    ])
    func `is by default half of what records leave`(available: Int, records: Int, expected: Int) {
        let bytes = ClientMemory.defaultBytesMax(
            available: available << 20, records: records << 20, valueBytesMax: 8 << 20)
        #expect(bytes >> 20 == expected)
    }
}
