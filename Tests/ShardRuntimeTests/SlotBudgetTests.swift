import Testing

@testable import ShardRuntime

@Suite("Slots for pending replies") struct SlotBudgetTests {
    /// Uses reservations until there is none, and returns their number.
    private func exhaust(_ reserve: () -> SlotReservation?) -> Int {
        var count = 0
        while let slot = reserve() {
            slot.markUsed()
            count += 1
        }
        return count
    }

    @Test func `a reservation keeps its slot from others, until it is dropped`() {
        let budget = SlotBudget(capacity: 64, shardCount: 1)
        let held = budget.reserve(for: .request)
        let whileHeld = exhaust { budget.reserve(for: .lockOwner) }
        _ = consume held
        let afterwards = exhaust { budget.reserve(for: .lockOwner) }
        #expect(whileHeld == 63)
        #expect(afterwards == 1)
    }

    @Test(arguments: [1, 4, 8])
    func `a transaction with its locks can ask every shard, whatever others took`(shards: Int) {
        let budget = SlotBudget(capacity: 64, shardCount: shards)
        _ = exhaust { budget.reserveOrSpare(for: .request) }
        _ = exhaust { budget.reserveOrSpare(for: .lockRequest) }
        let left = exhaust { budget.reserve(for: .lockOwner) }
        let unused = budget.slotCount - budget.count
        #expect(left >= shards)
        #expect(unused == 0)
    }

    @Test func `a freed spare slot admits no new request`() {
        let budget = SlotBudget(capacity: 64, shardCount: 1)
        _ = exhaust { budget.reserveOrSpare(for: .request) }
        budget.release(isSpare: true)
        let requests = exhaust { budget.reserve(for: .request) }
        let spares = exhaust { budget.reserveOrSpare(for: .request) }
        #expect(requests == 0)
        #expect(spares == 1)
    }

    @Test func `a reservation knows whether it has taken a spare slot`() {
        let budget = SlotBudget(capacity: 64, shardCount: 1)
        let whileFree = budget.reserveOrSpare(for: .request)?.isSpare
        _ = exhaust { budget.reserve(for: .request) }
        let whenFull = budget.reserveOrSpare(for: .request)?.isSpare
        #expect(whileFree == false)
        #expect(whenFull == true)
    }
}
