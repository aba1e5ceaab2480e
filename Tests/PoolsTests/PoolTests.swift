import Pools
import Testing

@Suite("Pool") struct PoolTests {
    private func fill(_ pool: inout Pool, for payer: Payer) {
        while pool.take(1, for: payer) {}
    }

    @Test func `one payer gets less than half, and the next still gets something`() {
        var pool = Pool(.patterns, capacity: 3200)
        fill(&pool, for: .user(7))
        fill(&pool, for: .address(7))
        #expect(pool.held(by: .user(7)) == 1550)
        #expect(pool.held(by: .address(7)) == 775)
    }
}
