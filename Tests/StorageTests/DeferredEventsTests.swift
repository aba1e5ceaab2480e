import Keyspace
import Testing

@testable import Storage

@Suite("Events of long lists") struct LateEventsTests {
    @Test func `lists that are pushed to all the time take no more and more memory`() {
        var late = DeferredEvents()
        func push(_ list: UInt64, _ position: Int) {
            let isNoted = unsafe withUnsafeBytes(of: list) {
                unsafe late.addChange(
                    in: TableNumber(0), hash: list, key: $0.bytes,
                    position: CommitPosition(position))
            }
            #expect(isNoted)
        }
        push(0, 1)
        for round in 1..<10_000 {
            // There is always one more in the queue.
            push(UInt64(round % 3), round + 1)
            #expect(late.popFirst()?.hash == UInt64((round - 1) % 3))
        }
        #expect(late.queue.count < 200)
        push(7, 20_000)
        #expect(late.remove(hash: 7)?.position == 20_000)
        #expect(late.popFirst()?.position == 10_000)
        #expect(late.isEmpty)
    }
}
