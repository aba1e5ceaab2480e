import Pools
import Testing

@Suite("Fair queue") struct FairQueueTests {
    private var queue = FairQueue<Int>(.hookQueue, capacity: 3200)

    /// The tens of an element are its tenant.
    private mutating func add(_ elements: Int...) {
        for element in elements {
            _ = queue.tryEnqueue(element, amount: 1, for: .user(UInt32(element / 10)))
        }
    }

    private mutating func takeAll() -> [Int] {
        var all: [Int] = []
        while let element = queue.popNext() { all.append(element) }
        return all
    }

    @Test mutating func `tenants take turns, and each keeps its order`() {
        add(10, 11, 12, 20, 30, 31)
        #expect(takeAll() == [10, 20, 30, 11, 31, 12])
        #expect(queue.isEmpty)
    }

    @Test mutating func `a tenant who fills the queue leaves room, and the second turn`() {
        while queue.tryEnqueue(10, amount: 1, for: .user(1)) {}
        add(20)
        #expect(takeAll().prefix(3) == [10, 20, 10])
    }

    @Test mutating func `an element counts once until it is given back`() {
        add(10)
        _ = queue.popNext()
        queue.enqueue(alreadyCounted: 10, for: .user(1))
        #expect(takeAll() == [10])
        #expect(queue.pool.amountHeld(by: .user(1)) == 1)
    }

    @Test mutating func `elements that are no longer wanted cost their tenant no turn`() {
        add(10, 20, 21, 22, 30)
        #expect(queue.popNext { $0 > 20 } == 21)
        #expect(!queue.contains(.user(1)))
        #expect(takeAll() == [30, 22])
    }

    @Test mutating func `a tenant whose elements are removed loses its turn`() {
        add(10, 20, 21, 22)
        queue.removeAll(of: .user(1)) { _ in true }
        queue.removeAll(of: .user(2)) { $0 == 21 }
        add(11, 12)
        #expect(takeAll() == [20, 11, 22, 12])
    }
}
