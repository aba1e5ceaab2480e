import Testing

@testable import ShardRuntime

@Suite struct `Changes that wait for locks` {
    private func drain(_ key: UInt64, of parked: inout ParkedChanges<String, String>) -> [String] {
        var changes: [String] = []
        while let change = parked.firstChange(of: key) {
            changes.append(change)
            parked.removeFirstChange(of: key)
        }
        return changes
    }

    private func runDueSteps(of parked: inout ParkedChanges<String, String>) -> [String] {
        var steps: [String] = []
        while let step = parked.dueStep {
            steps.append(step)
            parked.removeDueStep()
        }
        return steps
    }

    @Test func `each key keeps its order, and waits for no other key`() {
        var parked = ParkedChanges<String, String>()
        parked.park("a1", of: 1)
        parked.park("b1", of: 2)
        parked.park("b2", of: 2)
        #expect(drain(2, of: &parked) == ["b1", "b2"])
        #expect(parked.hasChanges(of: 1) && !parked.hasChanges(of: 2) && !parked.isEmpty)
        #expect(drain(1, of: &parked) == ["a1"])
        #expect(parked.isEmpty)
    }

    @Test func `a step waits for all earlier changes, and for no later one`() {
        var parked = ParkedChanges<String, String>()
        parked.park("a1", of: 1)
        parked.park("b1", of: 2)
        parked.postpone("sync")
        parked.park("a2", of: 1)
        parked.postpone("barrier")
        parked.removeFirstChange(of: 1)
        #expect(parked.dueStep == nil)
        parked.removeFirstChange(of: 2)
        #expect(runDueSteps(of: &parked) == ["sync"])
        parked.removeFirstChange(of: 1)
        #expect(!parked.isEmpty)
        #expect(runDueSteps(of: &parked) == ["barrier"])
        #expect(parked.isEmpty)
    }

    @Test func `steps keep their order if later changes are merged first`() {
        var parked = ParkedChanges<String, String>()
        parked.park("a", of: 1)
        parked.postpone("first")
        parked.park("b", of: 2)
        parked.postpone("second")
        parked.removeFirstChange(of: 2)
        parked.postpone("third")
        #expect(parked.dueStep == nil)
        parked.removeFirstChange(of: 1)
        #expect(runDueSteps(of: &parked) == ["first", "second", "third"])
    }

    @Test(arguments: [false, true])
    func `a reserved key goes to its changes before the requests in line`(holdsShard: Bool) {
        var locks = KeyLocks()
        let key = KeyLocks.LockSet(keys: [8])
        locks.lock(holdsShard ? KeyLocks.LockSet(isAll: true) : key, for: 1)
        locks.enqueue(.init(lockSet: key, transaction: 2, caller: 0, ticket: 2, message: nil))
        locks.reserve(8)
        #expect(locks.firstFreedKey() == nil)
        locks.release(1)
        #expect(locks.takeNextRunnable()?.transaction == nil)
        #expect(locks.firstFreedKey() == 8)
        locks.endReservation(8)
        #expect(locks.firstFreedKey() == nil)
        #expect(locks.takeNextRunnable()?.transaction == 2)
    }

    @Test func `a lock holds up changes only once its transaction has used it`() {
        var locks = KeyLocks()
        locks.lockAhead(KeyLocks.LockSet(keys: [8]), for: 1)
        let before = [locks.isHeld(8), locks.mustWait(for: .init(keys: [8]))]
        locks.beginUse(by: 1)
        let afterwards = locks.isHeld(8)
        #expect(before == [false, true] && afterwards)
    }

    @Test func `a reserved key holds up new requests for it or for the shard, and no others`() {
        var locks = KeyLocks()
        let all = [KeyLocks.LockSet(keys: [8]), .init(isAll: true), .init(keys: [10])]
        locks.lock(all[0], for: 1)
        locks.reserve(8)
        locks.release(1)
        let whileReserved = all.map { locks.mustWait(for: $0) } + [locks.isEmpty]
        #expect(whileReserved == [true, true, false, false])
        locks.endReservation(8)
        let afterwards = all.map { locks.mustWait(for: $0) } + [locks.isEmpty]
        #expect(afterwards == [false, false, false, true])
    }
}
