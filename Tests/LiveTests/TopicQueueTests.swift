import Keyspace
import Live
import Safety
import Testing
import Wire

/// The queue of a prefix. An event is named by its number.
private struct Prefix {
    let queue = TopicQueue()
    private let frames = Immortal(FramePool())
    private var number: UInt32 = 0

    mutating func add(_ keys: UInt8..., owner: Principal = .anonymous, areMessages: Bool = false) {
        let text = Array("{}".utf8)
        for key in keys {
            number += 1
            var change = RecentChanges.Entry(
                .updated, stamp: Stamp(rawValue: 1), position: 0, hash: UInt64(key),
                table: 0, owner: owner, interest: ShardSet(),
                atNs: UInt64(number), keyCount: 1, textCount: text.count)
            change.isMessage = areMessages
            let name = [key]
            let frame = EventFrame.make(
                change, key: name.bytes, text: text.bytes, from: 0, origin: 1, in: frames)
            _ = queue.append(frame, order: EventOrder(number: number), atMs: 0, isShared: false)
        }
    }

    /// The events of the next round.
    func round(bytesMax: Int = 10_000) -> [UInt64] {
        var delivered: [UInt64] = []
        queue.fillRound(bytesMax: bytesMax, nowMs: 0)
        queue.endRound { delivered.append($0) }
        return delivered
    }
}

@Suite("A topic's queue") struct TopicQueueTests {
    @Test func `a round takes the events that fit, and at least one`() {
        var topic = Prefix()
        topic.add(1, 2, 3, 4)
        #expect(topic.round(bytesMax: 1) == [1])
        #expect(topic.round(bytesMax: 250) == [2, 3])
        #expect(topic.round() == [4] && topic.round() == [])
    }

    @Test func `it is behind once more than a round has waited for a while`() {
        var topic = Prefix()
        topic.add(1, 2)
        #expect(!topic.queue.isBehind(roundBytes: 0, nowMs: 49))
        #expect(!topic.queue.isBehind(roundBytes: 10_000, nowMs: 50))
        #expect(topic.queue.isBehind(roundBytes: 0, nowMs: 50))
    }

    @Test func `conflation keeps the newest event of each key, in order`() {
        var topic = Prefix()
        topic.add(1, 2, 1, 3, 2)
        topic.queue.conflate()
        #expect(topic.round() == [3, 4, 5])
    }

    @Test func `conflation drops no message, and no event of another owner`() {
        var topic = Prefix()
        topic.add(1, 1, areMessages: true)
        topic.add(2)
        topic.add(2, owner: .system)
        topic.queue.conflate()
        #expect(topic.round() == [1, 2, 3, 4])
    }

    @Test func `on a slow link, rounds shrink with the subscribers that get them`() {
        var pacing = TopicPacing()
        pacing.countSubscribers(visited: 100, withheld: 0)
        #expect(pacing.roundBytes(bytesPerS: 100_000_000) == 100_000)
        pacing.countSubscribers(visited: 100, withheld: 90)
        #expect(pacing.roundBytes(bytesPerS: 100_000_000) == 1_000_000)
    }

    @Test func `an idle topic forgets its use of the link, but not that of its turn`() {
        var pacing = TopicPacing()
        pacing.beginTurn(wireBytes: 1000)
        pacing.charge(wireBytes: 300)
        pacing.endRound(isIdle: false)
        #expect(pacing.sentBytes == 300)
        pacing.endRound(isIdle: true)
        #expect(pacing.sentBytes == 0 && pacing.turnBytes == 700)
    }
}
