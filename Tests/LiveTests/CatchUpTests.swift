import Buffers
import Live
import Pools
import Testing

extension CatchUp {
    /// The next request, in words.
    fileprivate func next(_ serial: UInt32) -> String? {
        switch nextStep(serial: serial) {
        case .staleKey(let key): "key \(key)"
        case .part(let shard, let part): "shard \(shard) after \(part.after), \(part.seq)"
        case .key, nil: nil
        }
    }

    fileprivate func receive(_ lastKey: [UInt8], from shard: Int = 0, isLast: Bool) {
        didReceivePage(from: shard, lastKey: lastKey, seq: 9, listPosition: nil, isLast: isLast)
    }

    fileprivate func interest(in key: [UInt8], from shard: Int = 0, isMessage: Bool = false)
        -> Interest
    {
        interest(inEventOf: key, from: shard, isMessage: isMessage) { 0 }
    }
}

@Suite("Catching up") struct CatchUpTests {
    private let held = HeldBytes(countedIn: ClientMemory(bytesMax: 1 << 30), for: .backend)

    @Test func `a list asks each shard, and goes on after the last key of its page`() {
        let list = CatchUp(.records, shards: 2)
        #expect(list.next(1) == "shard 0 after [], 0")
        #expect(list.next(2) == "shard 1 after [], 0")
        #expect(list.next(3) == nil && list.requestsInFlight == 2)
        list.receive([5], from: 0, isLast: false)
        list.receive([], from: 1, isLast: true)
        #expect(list.next(3) == "shard 0 after [5], 9")
        #expect(!list.awaitsPage(serial: 1, from: 0, isKeyUnderPrefix: false))
        #expect(list.awaitsPage(serial: 3, from: 0, isKeyUnderPrefix: false) && !list.isDone)
        list.receive([7], from: 0, isLast: true)
        #expect(list.isDone)
    }

    @Test func `during a list, only the keys that were listed get their events`() {
        let list = CatchUp(.records, shards: 2)
        #expect(list.interest(in: [1]) == .unwanted)
        list.receive([5], from: 0, isLast: false)
        list.receive([], from: 1, isLast: true)
        #expect(list.interest(in: [5]) == .wanted && list.interest(in: [6]) == .unwanted)
        #expect(list.interest(in: [6], from: 1) == .wanted)
    }

    @Test func `the replay of a key asks only its shard`() {
        let replay = CatchUp(.replay, shards: 3, onlyShard: 1, replayingAfter: [(0, 4), (1, 6)])
        #expect(replay.next(1) == "shard 1 after [], 6")
        #expect(replay.next(2) == nil)
    }

    @Test func `a stale key skips events until it is requested, and then waits for its page`() {
        let stale = CatchUp(staleKeysHeldBy: held)
        #expect(stale.markStale([1]))
        #expect(stale.interest(in: [1]) == .skipped && stale.interest(in: [2]) == .wanted)
        #expect(stale.next(7) == "key [1]")
        #expect(stale.interest(in: [1]) == .unwanted)
        #expect(stale.interest(in: [1], isMessage: true) == .skipped, "no page has a message")
        stale.receive([1], isLast: false)
        #expect(stale.next(8) == "key [1]", "a log takes several pages")
        stale.receive([1], isLast: true)
        #expect(stale.isDone && held.count == 0)
    }

    @Test func `too many stale keys make the stream restart`() {
        let stale = CatchUp(staleKeysHeldBy: held)
        let refused = (0..<2000).first { !stale.markStale(Array("\($0)".utf8)) }
        #expect(refused == 1024)
    }
}
