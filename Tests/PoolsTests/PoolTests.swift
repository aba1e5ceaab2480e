import Pools
import Testing

/// The counters belong to the process, so a test that reads them has a pool name of its own.
@Suite("Pool") struct PoolTests {
    private func fill(_ pool: inout Pool, for tenant: Tenant) {
        while pool.tryAcquire(1, for: tenant) {}
    }

    @Test func `one tenant gets less than half, and the next still gets something`() {
        var pool = Pool(.subscriptions, capacity: 3200)
        fill(&pool, for: .user(7))
        fill(&pool, for: .address(7))
        #expect(pool.amountHeld(by: .user(7)) == 1550)
        #expect(pool.amountHeld(by: .address(7)) == 775)
        #expect(pool.excess == nil)
    }

    @Test func `backends have room after any number of users`() {
        var pool = Pool(.subscriptions, capacity: 3200)
        for user: UInt32 in 0..<100 { fill(&pool, for: .user(user)) }
        fill(&pool, for: .backend)
        #expect(pool.amountHeld(by: .backend) == 100)
    }

    @Test func `a tenant who holds nothing may take one large thing`() {
        var pool = Pool(.subscriptions, capacity: 3200)
        #expect(!pool.hasCapacity(3000, for: .user(1)))
        #expect(pool.hasCapacity(3000, for: .user(1), isIndivisible: true))
        pool.forceAcquire(1, for: .user(1))
        #expect(!pool.hasCapacity(3000, for: .user(1), isIndivisible: true))
    }

    @Test func `the largest holder gives way to a thousand small ones`() {
        var pool = Pool(.connections, capacity: 2000, marginMax: 80)
        fill(&pool, for: .address(1))
        #expect(pool.count == 1920)
        for user: UInt32 in 0..<1000 {
            let isAdmitted = pool.tryAcquire(1, for: .user(user))
            #expect(isAdmitted)
            guard let excess = pool.excess else { continue }
            #expect(excess.tenant == .address(1))
            pool.release(excess.amount, from: excess.tenant)
        }
        #expect((920...940).contains(pool.amountHeld(by: .address(1))))
    }

    @Test func `neither a backend nor one of many equals has an excess`() {
        var pool = Pool(.subscriptions, capacity: 3200)
        pool.forceAcquire(3000, for: .backend)
        for user: UInt32 in 0..<100 { pool.forceAcquire(2, for: .user(user)) }
        #expect(pool.excess == nil)
    }

    @Test func `a refusal is unfair only for a backend, or within the share`() {
        var pool = Pool(.ftpPorts, capacity: 3200)
        let counters = pool.name.counters
        fill(&pool, for: .user(1))
        #expect((counters.refusals, counters.unfairRefusals) == (1, 0))
        fill(&pool, for: .backend)
        #expect((counters.refusals, counters.unfairRefusals) == (2, 1))
        fill(&pool, for: .user(2))
        #expect((counters.refusals, counters.unfairRefusals) == (3, 2))
        #expect(pool.excess?.tenant == .user(1))
    }

    @Test func `no address pays as a user or a backend`() {
        #expect(Tenant.address(Tenant.backend.number).isAddress)
        #expect(Tenant.address(Tenant.user(7).number).isAddress)
    }
}
