import Keyspace
import Live
import Testing

/// The changes of shard 0, of which shard 1 wants all unless told otherwise. Pages are texts.
private struct Source: ~Copyable {
    var recent: RecentChanges
    var publisher: Publisher<String>

    init(bytesMax: Int = RecentChanges.bytesDefault) {
        let recent = RecentChanges(bytesMax: bytesMax)
        publisher = Publisher(after: recent, shards: 3)
        self.recent = recent
    }

    mutating func change(at position: CommitPosition = 0, for shard: Int = 1, bytes: Int = 0) {
        var interest = ShardSet()
        interest.insert(shard)
        _ = unsafe recent.append(
            RecentChanges.Entry(
                .updated, stamp: Stamp(rawValue: 1), position: position, hash: 0, table: 0,
                owner: .anonymous, interest: interest, atNs: 0, keyCount: 0, textCount: bytes))
    }

    mutating func page(_ text: String, revealing position: CommitPosition = 0) {
        publisher.add(text, for: 1, after: recent.lastSeq, revealing: position)
    }

    /// One turn. The mailbox of shard 1 has no space for the change `fullAt`.
    mutating func deliver(through limit: CommitPosition = .max, fullAt: UInt64 = 0) -> [String] {
        var sent: [String] = []
        while true {
            while let change = publisher.nextChange(committedThrough: limit, in: recent) {
                if change.entry.seq == fullAt { publisher.markBehind(1) }
                if !publisher.isAnyShardBehind { sent.append("\(change.entry.seq)") }
            }
            guard let pending = publisher.nextPage(committedThrough: limit) else { break }
            if !publisher.parkIfBehind(pending) { sent.append(pending.page) }
        }
        publisher.finishDelivery(from: &recent)
        return sent
    }

    mutating func resend(fullAt: UInt64 = 0) -> [String] {
        var sent: [String] = []
        while let missed = publisher.nextMissed(by: 1, in: recent) {
            switch missed {
            case .lost: sent.append("lost")
            case .page(let pending): sent.append(pending.page)
            case .change(let change):
                if change.entry.seq == fullAt { return sent }
                sent.append("\(change.entry.seq)")
                publisher.didResend(change, to: 1, in: recent)
            }
        }
        return sent
    }
}

@Suite("Publisher") struct PublisherTests {
    @Test func `a page comes after the changes that it shows, and before the next`() {
        var source = Source()
        source.change()
        source.page("page")
        source.change()
        let turns = [source.deliver(), source.deliver()]
        #expect(turns == [["1", "page", "2"], []])
    }

    @Test func `a change waits until it is committed, and so does all that follows`() {
        var source = Source()
        source.change(at: 5)
        source.change(at: 9)
        source.page("page")
        let turns = [source.deliver(through: 5), source.deliver(through: 9)]
        #expect(turns == [["1"], ["2", "page"]])
    }

    @Test func `no change overtakes a page that reveals an uncommitted write`() {
        var source = Source()
        source.page("page", revealing: 7)
        source.change()
        let turns = [source.deliver(through: 6), source.deliver(through: 7)]
        #expect(turns == [[], ["page", "1"]])
    }

    @Test func `changes without subscribers hold up no page`() {
        var source = Source()
        _ = source.recent.countUnrecordedChange()
        source.page("page")
        let sent = source.deliver()
        let lastSeq = source.publisher.lastSeq(sentTo: 1)
        #expect(sent == ["page"])
        #expect(lastSeq == 1)
    }

    @Test func `a shard that is behind gets its own changes and pages later, in order`() {
        var source = Source()
        source.change()
        source.change()
        source.page("first")
        source.change(for: 2)
        source.change()
        source.page("second")
        var turns = [source.deliver(fullAt: 2), source.resend(fullAt: 4)]
        let lastSeq = source.publisher.lastSeq(sentTo: 1)
        turns.append(source.resend())
        let isBehind = source.publisher.isAnyShardBehind
        #expect(turns == [["1"], ["2", "first"], ["4", "second"]])
        #expect(lastSeq == 3)
        #expect(!isBehind)
    }

    @Test(arguments: [(1 << 20, ["1", "page"]), (9 << 20, ["lost", "page"])])
    func `changes are kept for a shard that is behind, up to a limit`(bytes: Int, sent: [String]) {
        var source = Source(bytesMax: 1024)
        source.change(bytes: bytes)
        source.page("page")
        let turns = [source.deliver(fullAt: 1), source.resend()]
        #expect(turns == [[], sent])
    }
}
