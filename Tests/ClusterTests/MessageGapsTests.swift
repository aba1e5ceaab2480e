import Keyspace
import Cluster
import Testing

@Suite("Gaps in published messages") struct MessageGapsTests {
    private let one = MessageCounts(topics: 1)
    private var sender = MessageGaps(1, run: 1, at: 0)
    private var receiver = MessageGaps(2, run: 2, at: 100)

    private mutating func deliver() -> MessageCounts {
        receiver.detectMissed(sender.recordPublish(one, at: 200), with: one, at: 200)
    }

    private mutating func beat() -> MessageCounts? {
        var packer = Packer()
        packer.put(sender.ownSenderCounts(at: 200))
        var from = Unpacker(packer.bytes)
        return from.readSenderCounts().map { receiver.detectMissed($0, at: 200) }
    }

    @Test mutating func `the next message or heartbeat reveals a loss, once`() {
        #expect(deliver() == .zero)
        _ = sender.recordPublish(one, at: 200)
        #expect(deliver() == one)
        _ = sender.recordPublish(MessageCounts(channels: 1), at: 200)
        #expect(beat() == MessageCounts(channels: 1))
        #expect(beat() == .zero)
    }

    @Test(arguments: [50, 150] as [Int64])
    mutating func `a node misses only what was published after its start`(atMs: Int64) {
        _ = sender.recordPublish(one, at: atMs)
        #expect(beat() == (atMs > 100 ? one : .zero))
    }

    @Test(arguments: [true, false], [true, false])
    mutating func `only the crash of a publisher is a gap`(hasPublished: Bool, isClean: Bool) {
        if hasPublished { _ = deliver() }
        if isClean { sender.markOwnCountsFinal() }
        #expect(beat() == .zero)
        sender = MessageGaps(1, run: 3, at: 200)
        #expect(beat() == (hasPublished && !isClean ? one : .zero))
    }

    @Test mutating func `a loss that a witness has reported is not reported again`() {
        #expect(beat() == .zero)
        let early = sender.recordPublish(one, at: 200)
        #expect(receiver.detectMissed(relayed: sender.ownSenderCounts(at: 200), at: 200) == one)
        #expect(receiver.detectMissed(early, at: 200) == .zero)
        #expect(beat() == .zero)
    }
}
