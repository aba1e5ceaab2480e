import Machine
import Testing

@Suite("Block pool") struct BlockPoolTests {
    private let capacity = 64

    private func pool() throws -> BlockPool {
        try BlockPool.make(byteCountMax: capacity * BlockPool.blockBytes)
    }

    @Test func `the last quarter is for those who hold nothing yet`() throws {
        var pool = try pool()
        var taken = 0
        while pool.allocate(mayUseReserve: false) != nil { taken += 1 }
        let isExhausted = pool.isExhausted
        #expect(taken == 48 && isExhausted)
        while pool.allocate(mayUseReserve: true) != nil { taken += 1 }
        let used = pool.used
        #expect(taken == capacity && used == capacity)
    }

    @Test func `no block is handed out twice, and each has its own memory`() throws {
        var pool = try pool()
        var taken: Set<UInt32> = []
        while let block = pool.allocate(mayUseReserve: true) {
            #expect(taken.insert(block).inserted)
            let bytes = pool.address(of: block)
            bytes[0] = UInt8(block)
            bytes[BlockPool.blockBytes - 1] = UInt8(block)
        }
        #expect(taken.count == capacity)
        for block in taken {
            let bytes = pool.address(of: block)
            #expect(bytes[0] == UInt8(block) && bytes[BlockPool.blockBytes - 1] == UInt8(block))
        }
    }

    @Test func `what was given back last is warm and is taken first`() throws {
        var pool = try pool()
        let first = pool.allocate(mayUseReserve: true)
        let second = pool.allocate(mayUseReserve: true)
        pool.release(first!)
        let third = pool.allocate(mayUseReserve: true)
        #expect(third == first)
        pool.release(first!)
        pool.release(second!)
        let fourth = pool.allocate(mayUseReserve: true)
        let used = pool.used
        #expect(fourth == second && used == 1)
    }

    @Test func `what slow readers held goes back to the kernel once it was not needed for a while`()
        throws
    {
        var pool = try pool()
        var taken: [UInt32] = []
        while let block = pool.allocate(mayUseReserve: true) {
            pool.address(of: block)[100] = 1
            taken.append(block)
        }
        let full = pool.hasUnusedMemory
        #expect(!full, "all of it is in use")
        for block in taken.dropLast(10) { pool.release(block) }
        // All were in use since the last look, which is the first.
        let first = pool.releaseUnusedMemory(limit: 1000)
        #expect(!first && taken.allSatisfy { pool.address(of: $0)[100] == 1 })
        let second = pool.releaseUnusedMemory(limit: 20)
        let third = pool.releaseUnusedMemory(limit: 1000)
        let more = pool.hasUnusedMemory
        #expect(second && !third && !more)
        let kept = taken.filter { pool.address(of: $0)[100] == 1 }
        #expect(
            kept == Array(taken.dropFirst(50).prefix(4)) + taken.suffix(10), "the last, and used")
        // One that is taken again and given back has its memory again.
        var again: [UInt32] = []
        for _ in 0..<20 {
            guard let block = pool.allocate(mayUseReserve: true) else { break }
            pool.address(of: block)[100] = 2
            again.append(block)
        }
        for block in again { pool.release(block) }
        let used = pool.hasUnusedMemory
        #expect(used && again.count == 20)
        _ = pool.releaseUnusedMemory(limit: 1000)
        _ = pool.releaseUnusedMemory(limit: 1000)
        #expect(again.count { pool.address(of: $0)[100] == 2 } == 4)
    }

    @Test func `exhausted ends as soon as blocks come back`() throws {
        var pool = try pool()
        var taken: [UInt32] = []
        while let block = pool.allocate(mayUseReserve: true) { taken.append(block) }
        for block in taken.prefix(17) { pool.release(block) }
        let isExhausted = pool.isExhausted
        let canTake = pool.canAllocate(mayUseReserve: false)
        #expect(!isExhausted && canTake)
    }
}
