import Pools
import Testing

@testable import ShardRuntime

@Suite("The order of requests in a draft") struct DraftOrderTests {
    private func requests(_ count: Int, of tenant: Tenant = .backend, inBatch: Bool = false)
        -> [StrongRequest]
    {
        (0..<count).map { _ in
            let request = StrongRequest(then: { _, _ in })
            request.tenant = tenant
            request.isPartOfBatch = inBatch
            return request
        }
    }

    /// The queue after a draft that `filler` has filled.
    private func reordered(_ queue: [StrongRequest], after filler: StrongRequest?)
        -> [StrongRequest]
    {
        var order = DraftOrder()
        order.recordDraft(filledBy: filler)
        return order.reordered(queue) { $0 }
    }

    private func isSame(_ one: [StrongRequest], _ other: [StrongRequest]) -> Bool {
        one.elementsEqual(other, by: ===)
    }

    @Test func `while a draft holds all requests, they keep their order`() {
        let queue = requests(100, inBatch: true) + requests(100) + requests(1, of: .user(1))
        #expect(isSame(reordered(queue, after: nil), queue))
    }

    @Test func `a user overtakes the tenant who has filled the last draft`() {
        let flood = requests(100)
        let user = requests(1, of: .user(1))
        #expect(isSame(reordered(flood + user, after: flood[0]), user + flood))
    }

    @Test func `a backend's notifications overtake its own announcement`() {
        let batch = requests(500, inBatch: true)
        let singles = requests(20)
        #expect(isSame(reordered(batch + singles, after: batch[0]), singles + batch))
    }

    @Test(arguments: [Tenant.backend, .user(1)])
    func `a batch and a flood of single appends each get about half of a draft`(_ flooder: Tenant) {
        let flood = requests(2000, of: flooder)
        let batch = requests(2000, inBatch: true)
        for queue in [flood + batch, batch + flood] {
            for filler in [flood[0], batch[0]] {
                let count = reordered(queue, after: filler).prefix(400).count { $0.isPartOfBatch }
                #expect(count > 150 && count < 250)
            }
        }
    }
}
