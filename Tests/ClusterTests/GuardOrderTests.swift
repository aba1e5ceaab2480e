import Cluster
import Keyspace
import Testing

@Suite("Guards come before the data of other nodes") struct GuardOrderTests {
    private static func stamp(_ number: UInt64) -> Stamp { Stamp(rawValue: number) }

    @Test func `a message carries its stamp, and one of 1_3_0 has none`() {
        let message = GuardedMessage([1, 2, 3], guardStamp: Self.stamp(7))
        #expect(GuardedMessage(packed: message.packed) == message)
        let bare = GuardedMessage(packed: [1, 2, 3])
        #expect(bare == GuardedMessage([1, 2, 3], guardStamp: Self.stamp(0)))
    }

    @Test func `a message waits until the log has brought its sender's guards`() {
        var order = GuardOrder<String>()
        order.didSendLog(upTo: Self.stamp(10), fence: nil)
        #expect(!order.mustHold(from: 2, guardStamp: Self.stamp(10)))
        #expect(order.mustHold(from: 2, guardStamp: Self.stamp(11)))
        _ = order.hold("write", bytes: 1, from: 2, guardStamp: Self.stamp(11))
        #expect(order.release(afterFence: 0) == [])
        order.didSendLog(upTo: Self.stamp(12), fence: nil)
        #expect(order.release(afterFence: 0) == ["write"])
        #expect(order.senders == [])
    }

    @Test func `guards count only once the shards have passed their fence`() {
        var order = GuardOrder<String>()
        order.didSendLog(upTo: Self.stamp(10), fence: nil)
        order.didSendLog(upTo: Self.stamp(20), fence: 2)
        order.didSendLog(upTo: Self.stamp(30), fence: 3)
        #expect(!order.mustHold(from: 2, guardStamp: Self.stamp(10)))
        _ = order.hold("first", bytes: 1, from: 2, guardStamp: Self.stamp(20))
        _ = order.hold("second", bytes: 1, from: 2, guardStamp: Self.stamp(30))
        #expect(order.release(afterFence: 1) == [])
        #expect(order.release(afterFence: 2) == ["first"])
        #expect(order.release(afterFence: 3) == ["second"])
    }

    @Test func `a sender's messages keep their order, and hold up no other sender`() {
        var order = GuardOrder<String>()
        _ = order.hold("late", bytes: 1, from: 2, guardStamp: Self.stamp(5))
        #expect(order.mustHold(from: 2, guardStamp: Self.stamp(0)))
        #expect(!order.mustHold(from: 3, guardStamp: Self.stamp(0)))
    }

    @Test func `a sender's oldest messages are dropped when too many wait`() {
        var order = GuardOrder<Int>()
        let bytes = GuardOrder<Int>.heldBytesMax / 2
        let dropped = (1...5).flatMap {
            order.hold($0, bytes: bytes, from: 2, guardStamp: Self.stamp(5))
        }
        #expect(dropped == [1, 2, 3])
        order.didSendLog(upTo: Self.stamp(5), fence: nil)
        #expect(order.release(afterFence: 0) == [4, 5])
    }
}
