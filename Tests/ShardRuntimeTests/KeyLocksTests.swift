import Testing

@testable import ShardRuntime

@Suite struct `Keys that are held` {
    /// What holds keys or waits for them, and in which order it came.
    fileprivate struct LockRequest {
        let keys: Set<UInt64>
        let isAll: Bool

        func meets(_ other: LockRequest) -> Bool {
            isAll || other.isAll || !keys.isDisjoint(with: other.keys)
        }
    }

    private struct Model: ~Copyable {
        var locks = KeyLocks()
        var requests: [UInt64: LockRequest] = [:]
        var locking: Set<UInt64> = []
        var waiting: Set<UInt64> = []

        mutating func requestLock(_ number: UInt64, _ keys: [UInt64]) {
            requests[number] = LockRequest(keys: Set(keys), isAll: keys.isEmpty)
            let lockSet = KeyLocks.LockSet(keys: keys, isAll: keys.isEmpty)
            guard locks.mustWait(for: lockSet) else { return begin(number, lockSet) }
            waiting.insert(number)
            let one = KeyLocks.Waiter(
                lockSet: lockSet, transaction: number, caller: 0, ticket: number, message: nil)
            locks.enqueue(one)
        }

        mutating func begin(_ number: UInt64, _ lockSet: KeyLocks.LockSet) {
            guard let one = requests[number] else { return }
            for other in locking {
                let meets = requests[other]?.meets(one) ?? false
                #expect(!meets, "\(number) does not wait for \(other)")
            }
            // Only what wants the whole shard may be overtaken.
            for other in waiting where other < number && requests[other]?.isAll == false {
                let meets = requests[other]?.meets(one) ?? false
                #expect(!meets, "\(number) overtakes \(other)")
            }
            locking.insert(number)
            locks.lock(lockSet, for: number)
        }

        mutating func release(_ number: UInt64) {
            locking.remove(number)
            locks.release(number)
            while let next = locks.takeNextRunnable() {
                waiting.remove(next.ticket)
                begin(next.ticket, next.lockSet)
            }
        }
    }

    @Test func `whoever waits has its turn, and nobody overtakes`() {
        for seed in 0..<200 as Range<UInt64> {
            var state = seed
            func random(_ count: Int) -> Int {
                state = state &* 6_364_136_223_846_793_005 &+ 1_442_695_040_888_963_407
                return Int(state >> 33) % count
            }
            var model = Model()
            for number in 1...200 as ClosedRange<UInt64> {
                let isAll = random(12) == 0
                model.requestLock(
                    number, isAll ? [] : (0...random(4)).map { _ in UInt64(2 * random(8) + 100) })
                if random(3) == 0, let one = model.locking.min() { model.release(one) }
            }
            while let one = model.locking.min() { model.release(one) }
            let isOver = model.waiting.isEmpty && model.locks.isEmpty
            #expect(isOver, "seed \(seed)")
        }
    }

    @Test(.timeLimit(.minutes(1)))
    func `a hundred thousand wait for one key, and each release is quick`() {
        var model = Model()
        for number in 0..<100_000 as Range<UInt64> {
            let lockSet = KeyLocks.LockSet(keys: [7])
            guard number > 0 else {
                model.locks.lock(lockSet, for: 0)
                continue
            }
            let one = KeyLocks.Waiter(
                lockSet: lockSet, transaction: number, caller: 0, ticket: number, message: nil)
            model.locks.enqueue(one)
        }
        var ended: UInt64 = 0
        model.locks.release(0)
        while let next = model.locks.takeNextRunnable() {
            ended += 1
            #expect(next.ticket == ended)
            model.locks.lock(next.lockSet, for: next.transaction)
            model.locks.release(next.transaction)
        }
        #expect(ended == 99_999)
    }
}
