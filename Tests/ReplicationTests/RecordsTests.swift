import Cluster
import Keyspace
import Testing

@testable import Replication

@Suite("Syncs and epochs") struct SyncsTests {
    private func report(_ node: TestMember, shard: Int, sync number: UInt64 = 1) {
        let stamp = Stamp(milliseconds: node.wallMs, counter: 0, origin: 1)
        node.syncs.shardDidSync(
            number: number, upTo: stamp, shard: shard, position: 7 + UInt64(shard))
        node.exchange.fileWriter.waitUntilIdle()
        #expect(node.syncs.handleFinishedSaves() == nil)
    }

    @Test func `the file is written only after every shard has synced`() throws {
        let node = try TestMember()
        node.syncs.beginIfDue()
        #expect(node.shardMessages() == ["sync"])
        report(node, shard: 0)
        report(node, shard: 1, sync: 99)
        #expect(!node.syncs.hasEnded(sync: 1))
        report(node, shard: 1)
        #expect(node.syncs.hasEnded(sync: 1))
        #expect(try ClusterFile.read(in: node.settings.directory)?.journalEnds.positions == [7, 8])
    }

    @Test func `no sync begins during another one`() throws {
        let node = try TestMember()
        node.syncs.beginIfDue()
        node.wait(ms: 5000)
        node.syncs.beginIfDue()
        #expect(node.shardMessages() == ["sync"])
    }

    @Test func `too many unstored changes are dropped only once the next epoch is saved`() throws {
        let node = try TestMember()
        node.chain.append(Array(repeating: record(bytes: 1 << 20), count: 65))
        node.syncs.enforceUnstoredLimit()
        node.syncs.beginIfDue()
        node.syncs.append(newChanges: [record(bytes: 100)])
        #expect(node.shardMessages().isEmpty)
        #expect(node.local.replica?.unstored.count == 65)
        node.exchange.fileWriter.waitUntilIdle()
        #expect(node.syncs.handleFinishedSaves() == .began)
        node.syncs.append(newChanges: [record(bytes: 100)])
        #expect(node.local.replica?.unstored.count == 0 && node.local.file.epoch == 2)
        #expect(node.syncs.hasUnchainedWrites)
    }
}

@Suite("Scans and copies") struct WalksTests {
    @Test func `a scan for another node passes all shards twice, first for the guards`() throws {
        let node = try TestMember()
        let number = node.walks.start(.relay, guardsFirst: true)
        var passes: [Bool] = []
        for shard in [0, 1, 0, 1] {
            node.walks.advance(unstoredBytes: 0)
            node.walks.advance(unstoredBytes: 0)
            for case .walk(let walk) in node.exchange.drainMessages(for: shard) {
                passes.append(walk.isOnlyForGuards)
            }
            #expect(
                node.walks.didReceiveSlice(of: number, isEnd: true)?.isDone == (passes.count == 4))
        }
        #expect(passes == [true, true, false, false])
        #expect(node.walks.didReceiveSlice(of: number, isEnd: true) == nil)
    }

    @Test func `a scan pauses while many changes wait for the engine`() throws {
        let node = try TestMember()
        node.walks.start(.repeating)
        node.walks.advance(unstoredBytes: 8 << 20)
        #expect(node.shardMessages().isEmpty)
    }

    @Test func `only the last piece of a copy is sent again`() {
        let zero = Stamp(rawValue: 0)
        let copy = OutgoingCopy(
            CopyHead(complete: zero, horizon: zero, cursors: [:]), history: nil, to: "inbox", at: 0)
        #expect(copy.answerRequest(forPiece: 0, at: 0) == .scan)
        _ = copy.makePiece(of: [record()], number: 1, isLast: false)
        let second = copy.makePiece(of: [record()], number: 1, isLast: false)
        #expect(copy.answerRequest(forPiece: 1, at: 0) == .resend(second))
        #expect(copy.answerRequest(forPiece: 0, at: 10) == .ignore)
        #expect(!copy.isAbandoned(at: 60_010) && copy.isAbandoned(at: 60_011))
    }

    @Test func `a request for a copy ends if its source stays silent`() throws {
        let node = try TestMember()
        node.incomingCopy.request(from: 2)
        #expect(node.incomingCopy.receive(CopyMessage.begin.makePacker(number: 99).bytes) == nil)
        node.wait(ms: 999)
        node.incomingCopy.poll()
        #expect(node.incomingCopy.isActive)
        node.wait(ms: 1)
        node.incomingCopy.poll()
        #expect(!node.incomingCopy.isActive)
    }
}

@Suite("What the shards get") struct ShardFeedTests {
    @Test func `a barrier is passed only when all shards have passed it`() throws {
        let node = try TestMember()
        var passed: [String] = []
        node.shards.after(.merged) { passed.append("merged") }
        node.shards.after(.stored([])) { passed.append("stored") }
        node.shards.shardDidPassBarrier(1)
        node.shards.shardDidFailBarrier(2)
        #expect(passed.isEmpty)
        for number: UInt64 in [1, 2, 2] { node.shards.shardDidPassBarrier(number) }
        #expect(passed == ["merged"])
    }

    @Test func `a message waits for its sender's guards, and later ones wait behind it`() throws {
        let node = try TestMember()
        var handled: [Int] = []
        for (index, sender, stamp) in [(0, 2, 500), (1, 2, 0), (2, 3, 0)] {
            node.shards.afterGuards(
                of: Origin(sender), upTo: Stamp(rawValue: UInt64(stamp)), bytes: 1
            ) {
                handled.append(index)
            }
        }
        node.shards.releaseGuardedMessages()
        #expect(handled == [2])
        node.local.journal.endRegrouping(after: [Stamp(rawValue: 500)])
        node.shards.releaseGuardedMessages()
        #expect(handled == [2, 0, 1])
    }
}

@Suite("Rounds of strong requests") struct DraftRoundsTests {
    @Test func `a round ends with the drafts of all shards, and a late one does not count`() {
        var rounds = DraftRounds(shardCount: 2)
        rounds.begin(5, on: 0, timeMs: 0)
        rounds.add([record()], of: 0, round: 5)
        rounds.add([record()], of: 1, round: 4)
        #expect(rounds.combine(bytesMax: 1000) == nil)
        rounds.add([], of: 1, round: 5)
        #expect(rounds.combine(bytesMax: 1000)?.shards.sorted() == [0, 1])
        #expect(!rounds.isWanted && !rounds.hasRound(on: 0))
    }

    @Test func `a draft that does not fit gets another round`() {
        var rounds = DraftRounds(shardCount: 2)
        rounds.begin(5, on: 0, timeMs: 0)
        for shard in 0..<2 { rounds.add([record(bytes: 600)], of: shard, round: 5) }
        #expect(rounds.combine(bytesMax: 1000)?.entries.count == 1)
        #expect(rounds.isWanted)
    }

    @Test func `without a majority the shards are told once, and again for each new request`()
        throws
    {
        let node = try TestMember()
        node.strong.poll()
        node.strong.poll()
        #expect(node.shardMessages() == ["noMajority"])
        node.strong.requestRound(for: 1)
        node.strong.poll()
        #expect(node.shardMessages() == ["noMajority"])
    }
}
