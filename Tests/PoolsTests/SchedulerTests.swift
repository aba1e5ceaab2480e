import Pools
import Testing

@Suite("Scheduler") final class SchedulerTests {
    private static let ms: UInt64 = 1_000_000

    /// Each piece of work is its own length.
    private let scheduler = Scheduler()
    private let ann = Tenant.user(1)
    private let bob = Tenant.user(2)
    private var nowNs: UInt64 = 1_000_000_000
    private var servedNs: [Tenant: UInt64] = [:]

    private func add(
        _ count: Int, ofNs ns: UInt64, as kind: Scheduler.Kind = .request, for tenant: Tenant
    ) {
        for _ in 0..<count { scheduler.enqueue(UInt32(ns), as: kind, for: tenant) }
    }

    private func work(ns: UInt64, for tenant: Tenant) {
        nowNs += ns
        servedNs[tenant, default: 0] += ns
        scheduler.charge(ns, to: tenant, atNs: nowNs)
    }

    /// Runs the waiting work of the turn that has begun, and returns whose it was.
    @discardableResult
    private func resume(isIdle: Bool = true) -> [Tenant] {
        var tenants: [Tenant] = []
        while let (ns, tenant) = scheduler.grantNext(isIdle: isIdle) {
            work(ns: UInt64(ns), for: tenant)
            scheduler.finishGrant()
            tenants.append(tenant)
        }
        return tenants
    }

    @discardableResult
    private func turn(isIdle: Bool = true) -> [Tenant] {
        scheduler.beginTurn(atNs: nowNs)
        return resume(isIdle: isIdle)
    }

    private func ratio(of tenant: Tenant, to other: Tenant) -> Double {
        Double(servedNs[tenant, default: 0]) / Double(servedNs[other, default: 0])
    }

    @Test func `a tenant who has used its budget waits, and nobody else`() {
        work(ns: Scheduler.budgetNs, for: ann)
        work(ns: Scheduler.budgetNs, for: .backend)
        #expect([ann, bob, .backend].map(scheduler.hasBudget) == [false, true, true])
        scheduler.beginTurn(atNs: nowNs, renewsBudgets: false)
        #expect(!scheduler.hasBudget(ann))
        scheduler.beginTurn(atNs: nowNs)
        #expect(scheduler.hasBudget(ann) && !scheduler.isActive)
    }

    @Test func `a crowd can't make a turn long, nor take the budget of the backends`() {
        var user: UInt32 = 0
        while user < 100, scheduler.hasBudget(.user(user)) {
            work(ns: Self.ms, for: .user(user))
            user += 1
        }
        #expect(user == 5 && scheduler.hasBudget(.backend))
    }

    @Test func `tenants get equal time, whatever the number and the length of their steps`() {
        add(1000, ofNs: 3 * Self.ms, for: ann)
        add(50_000, ofNs: 10_000, for: bob)
        for _ in 0..<200 { turn() }
        #expect((0.9...1.1).contains(ratio(of: ann, to: bob)))
    }

    @Test func `a backend gets twice the time of the users, and never all`() {
        add(5000, ofNs: 100_000, as: .bulk, for: .backend)
        add(5000, ofNs: 100_000, as: .bulk, for: ann)
        for _ in 0..<200 { turn() }
        #expect((1.9...2.1).contains(ratio(of: .backend, to: ann)))
    }

    @Test func `a request does not wait behind the handshakes of a crowd`() {
        for address in 1...5000 {
            add(1, ofNs: 400_000, as: .handshake, for: .address(UInt64(address)))
        }
        for _ in 0..<10 { turn() }
        add(1, ofNs: 1000, for: ann)
        add(1, ofNs: 1000, as: .startedHandshake, for: bob)
        #expect(Set(turn()).isSuperset(of: [ann, bob]))
    }

    @Test func `after a step that has overrun the turn, what has arrived goes first for as long`() {
        add(3, ofNs: 3 * Self.ms, as: .handshake, for: ann)
        #expect(turn() == [ann] && turn(isIdle: false) == [])
        #expect(turn(isIdle: true) == [ann] && turn(isIdle: false) == [])
        nowNs += 3 * Self.ms
        #expect(turn(isIdle: false) == [ann])
    }

    @Test func `a tenant who is alone goes on after a long step, in the first idle turn`() {
        add(3, ofNs: 40 * Self.ms, for: ann)
        #expect(turn() == [ann])
        #expect(turn(isIdle: false) == [])
        #expect(scheduler.hasReadyWork() && !scheduler.hasBudget(ann))
        #expect(turn() == [ann])
    }

    @Test func `after a long step a tenant waits for twice as long if another has come`() {
        add(3, ofNs: 40 * Self.ms, for: ann)
        turn()
        let endNs = nowNs + 80 * Self.ms
        scheduler.beginTurn(atNs: nowNs)
        work(ns: 1000, for: bob)
        #expect(resume() == [] && turn() == [])
        #expect(!scheduler.hasReadyWork() && scheduler.cooldownEndNs == endNs)
        add(1, ofNs: 1000, for: bob)
        #expect(turn() == [bob])
        nowNs = endNs
        #expect(turn(isIdle: false) == [ann])
    }

    @Test func `resumed work that brings more has no more than a quantum`() {
        add(1, ofNs: 0, for: ann)
        work(ns: Scheduler.budgetNs, for: ann)
        #expect(scheduler.grantNext(isIdle: false) != nil && scheduler.hasBudget(ann))
        work(ns: Scheduler.quantumNs, for: ann)
        #expect(!scheduler.hasBudget(ann))
    }

    @Test func `a blocked tenant's mail goes on`() {
        scheduler.block(ann)
        scheduler.block(ann)
        add(1, ofNs: 1, for: ann)
        add(1, ofNs: 2, as: .mail, for: ann)
        turn()
        scheduler.unblock(ann)
        #expect(servedNs[ann] == 2 && turn() == [] && !scheduler.hasReadyWork())
        scheduler.unblock(ann)
        #expect(turn() == [ann] && !scheduler.isActive)
    }

    @Test func `work that is removed costs no turn`() {
        add(3, ofNs: 1, for: ann)
        add(1, ofNs: 1, for: bob)
        add(1, ofNs: 2, for: bob)
        scheduler.removeAll { $0 == 1 }
        #expect(scheduler.count == 1 && turn() == [bob] && scheduler.count == 0)
    }

    @Test func `a long wait is a problem only if it is not behind the tenant's own work`() {
        let counters = PoolName.processorTime.counters
        let before = counters.unfairRefusals
        add(500, ofNs: 4 * Self.ms, for: ann)
        while scheduler.count > 0 { turn() }
        #expect(counters.refusals > 0 && counters.unfairRefusals == before)
        for user in 1...500 { add(1, ofNs: 4 * Self.ms, for: .user(UInt32(user))) }
        while scheduler.count > 0 { turn() }
        #expect(counters.unfairRefusals > before)
    }
}
