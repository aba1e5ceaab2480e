import Testing

@testable import ShardRuntime

@Suite("Shards on one processor") struct ProcessorSharingTests {
    private let lastShards = ProcessorSharing.LastShards()

    /// A shard whose turns take 100 µs each.
    private struct BusyShard {
        let index: Int
        let lastShards: ProcessorSharing.LastShards
        var sharing = ProcessorSharing()
        var turn: UInt32 = 0
        var nowNs: UInt64 = 1_000_000_000

        /// Runs turns that all leave work, and returns how often the shard has yielded.
        mutating func yields(inTurns count: Int, on processor: Int) -> Int {
            var yields = 0
            for _ in 0..<count {
                turn &+= 1
                nowNs += 100_000
                guard sharing.endsSlice(afterTurn: turn, startedAtNs: nowNs) else { continue }
                let shouldYield = sharing.shouldYield(
                    shard: index, on: processor, lastShards: lastShards, atNs: nowNs)
                if shouldYield { yields += 1 }
            }
            return yields
        }

        /// A turn after which the shard may sleep.
        mutating func finishWork() {
            turn &+= 1
            nowNs += 5_000_000
        }
    }

    private func makeShards() -> (BusyShard, BusyShard) {
        (BusyShard(index: 0, lastShards: lastShards), BusyShard(index: 1, lastShards: lastShards))
    }

    @Test func `two busy shards on one processor yield after each slice`() {
        var (first, second) = makeShards()
        #expect(first.yields(inTurns: 40, on: 3) == 0)
        #expect(second.yields(inTurns: 4, on: 3) == 1)
        #expect(first.yields(inTurns: 3, on: 3) == 0)
        #expect(first.yields(inTurns: 1, on: 3) == 1)
        // The kernel has ignored that yield.
        #expect(first.yields(inTurns: 8, on: 3) == 2)
    }

    @Test func `shards on their own processors never yield`() {
        var (first, second) = makeShards()
        for _ in 0..<10 {
            #expect(first.yields(inTurns: 40, on: 0) == 0)
            #expect(second.yields(inTurns: 40, on: 1) == 0)
        }
    }

    @Test func `a shard stops yielding when the other one has left`() {
        var (first, second) = makeShards()
        _ = second.yields(inTurns: 4, on: 0)
        #expect(first.yields(inTurns: 104, on: 0) > 0)
        #expect(first.yields(inTurns: 1000, on: 0) == 0)
    }

    @Test func `a shard with little work neither yields nor makes another one yield`() {
        var (busy, quiet) = makeShards()
        for _ in 0..<10 {
            #expect(busy.yields(inTurns: 40, on: 0) == 0)
            #expect(quiet.yields(inTurns: 2, on: 0) == 0)
            quiet.finishWork()
        }
    }
}
