import Live
import Pools
import ShardRuntime
import Testing

extension WaitingMessages<String> {
    @discardableResult
    fileprivate mutating func add(
        _ text: String, of tenant: Tenant = .user(1), key: UInt64 = 0, bytes: Int = 10
    ) -> Bool {
        add(text, of: tenant, toKey: key, valueBytes: bytes, heldBytes: bytes, at: 0)
    }

    /// A whole round, in which all messages meet the same `delay`.
    fileprivate mutating func round(delay: MessageDelay? = nil, at nowMs: UInt64 = 0) -> [String] {
        guard beginRound(after: .nextTurn) else { return [] }
        var verdicts: [String] = []
        while let waiter = next {
            let delay = hasBudget(for: waiter.tenant) ? delay : .ownFlood
            switch decide(delay: delay, isBlocked: false, at: nowMs) {
            case .wait(let wakeUp):
                verdicts.append("\(waiter.work) waits for \(wakeUp.map { "\($0)" } ?? "topic")")
            case let verdict:
                verdicts.append("\(verdict) \(waiter.work)")
                removeNext()
            }
        }
        _ = endRound()
        return verdicts
    }
}

@Suite("Waiting messages") struct WaitingMessagesTests {
    private func make() -> WaitingMessages<String> { WaitingMessages(bytesMax: 30 << 20) }

    @Test func `messages to a key keep their order, and backends go first`() {
        var waiting = make()
        waiting.add("a")
        waiting.add("b")
        waiting.add("c", of: .backend)
        #expect(waiting.hasMessages(of: .user(1), toKey: 0))
        #expect(waiting.round() == ["publish c", "publish a", "publish b"])
        #expect(!waiting.hasMessages(of: .user(1), toKey: 0))
    }

    @Test func `a message waits for what has delayed it, and is refused after a second`() {
        var waiting = make()
        waiting.add("a")
        #expect(waiting.round(delay: .fullTopic) == ["a waits for topic"])
        #expect(waiting.round(delay: .busyNode, at: 999) == ["a waits for freeSpace"])
        #expect(waiting.round(delay: .busyNode, at: 1000) == ["refuse a"])
    }

    @Test func `a tenant sends only so much in a round, and its other queue is next`() {
        var waiting = make()
        waiting.add("a", bytes: 64 << 10)
        waiting.add("b")
        waiting.add("c", key: 1)
        #expect(waiting.round() == ["publish a", "b waits for nextTurn", "c waits for nextTurn"])
        #expect(waiting.round() == ["publish c", "publish b"])
    }

    @Test func `backends leave space for users`() {
        var waiting = make()
        let accepted = [
            waiting.add("a", of: .backend, bytes: 10 << 20), waiting.add("b", of: .backend),
            waiting.add("c"),
        ]
        #expect(accepted == [true, false, true])
    }

    @Test func `free space begins no round if the next turn has one`() {
        var waiting = make()
        waiting.add("a")
        let isNew = [waiting.expect(.nextTurn), waiting.expect(.nextTurn)]
        let begins = [waiting.beginRound(after: .freeSpace), waiting.beginRound(after: .nextTurn)]
        #expect(isNew == [true, false])
        #expect(begins == [false, true])
    }
}
