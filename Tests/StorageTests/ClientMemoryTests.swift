import Testing

@testable import Buffers

@Suite("Memory for clients") struct ClientMemoryTests {
    @Test func `is refused past its bound and there again when it was let go`() {
        let memory = ClientMemory(bytesMax: 100)
        let first = memory.reserve(60)
        let second = memory.reserve(41)
        let third = memory.reserve(40)
        #expect(first && !second && third)
        memory.release(60)
        let fourth = memory.reserve(60)
        #expect(fourth)
        #expect(memory.heldBytes == 100)
    }

    @Test func `an answer that has to be held is counted past the bound`() {
        let memory = ClientMemory(bytesMax: 100)
        memory.hold(150)
        let more = memory.reserve(1)
        #expect(!more)
        #expect(memory.heldBytes == 150)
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
        let bytes = ClientMemory.bytes(
            available: available << 20, records: records << 20, valueBytesMax: 8 << 20)
        #expect(bytes >> 20 == expected)
    }
}
