import Cluster
import Journal
import Keyspace
import Testing

@testable import Replication

private func stamp(_ ms: Int64, of origin: Origin = Stamp.agreedOrigin) -> Stamp {
    Stamp(milliseconds: ms, counter: 0, origin: origin)
}

private func entry(at stamp: Stamp) -> Entry {
    Array("tk".utf8).withUnsafeBytes { bytes in
        var record = JournalRecord()
        record.kind = .updated
        record.stamp = stamp
        record.table = UnsafeRawBufferPointer(rebasing: bytes[..<1])
        record.key = UnsafeRawBufferPointer(rebasing: bytes[1...])
        return Entry(key: [], value: record.encoded, stamp: stamp)
    }
}

@Suite("A copy that replaces agreed records") struct CopiesTests {
    private static let drops = ["dropGuards", "dropRecords"]

    private let node: TestMember
    private let copies: Copies
    /// The source's log, which has the one proposal that the node has applied.
    private var history = LogHistory()

    init() throws {
        node = try TestMember()
        try node.connect()
        copies = Copies(
            core: node.core, leases: node.leases, moves: node.moves, strong: node.strong,
            logWatch: node.logWatch, regrouping: node.regrouping)
        var first = GroupCopy(
            position: LogPosition(sequence: 5, hash: 5),
            entries: [Entry(key: [], value: [], stamp: stamp(50, of: 2))])
        for ms: Int64 in [50, 100] { history.recordProposal(stamp: stamp(ms, of: 2), epoch: 1) }
        first.history = history
        node.strong.apply(first)
        _ = node.runShards()
    }

    /// Receives a copy of two pieces, and returns what the shards were told to drop.
    private func receiveCopy(
        history: LogHistory?, atSequence sequence: UInt64 = 9, betweenPieces: () -> Void = {}
    ) throws -> [String] {
        node.incomingCopy.request(from: 2)
        node.incomingCopy.poll()
        var request = Unpacker(try #require(node.takePublished().last).payload)
        let (_, number) = try #require(CopyMessage.read(from: &request))
        var begin = CopyMessage.begin.makePacker(number: number)
        begin.put(number)
        let head = CopyHead(complete: stamp(0), horizon: stamp(0), cursors: [:])
        head.pack(into: &begin)
        begin.put(LogPosition(sequence: sequence, hash: sequence))
        begin.put(stamp(100, of: 2))
        copies.receiveReply(begin.bytes)
        let source = OutgoingCopy(head, history: history, to: "", at: 0)
        source.didScanAllGuards()
        copies.receiveReply(source.makePiece(of: [], number: number, isLast: false))
        betweenPieces()
        copies.receiveReply(source.makePiece(of: [], number: number, isLast: true))
        return node.shardMessages().filter(Self.drops.contains)
    }

    @Test func `it drops first the guards and then the other records`() throws {
        #expect(try receiveCopy(history: history) == Self.drops)
        #expect(node.local.journal.sequence == 9 && node.local.file.history == history)
    }

    @Test(arguments: [nil, LogHistory(knownAfter: stamp(60))])
    func `it drops nothing if its source can't vouch for the node's history`(history: LogHistory?)
        throws
    {
        #expect(try receiveCopy(history: history) == [] && node.local.journal.sequence == 9)
    }

    @Test func `a node drops and skips nothing if the source has another history`() throws {
        #expect(try receiveCopy(history: LogHistory()) == [] && node.local.journal.sequence == 5)
    }

    @Test func `it drops nothing on a node that has read the strong log as far`() throws {
        #expect(try receiveCopy(history: history, atSequence: 5) == [])
    }

    @Test func `it drops no more once the members begin to unite their records`() throws {
        #expect(
            try receiveCopy(history: history) { node.regrouping.planRecovery() } == ["dropGuards"])
    }

    @Test func `it drops nothing if the shards have missed some of its keys`() throws {
        node.regrouping.planRecovery()
        #expect(try receiveCopy(history: history) { node.regrouping.didRebuild() } == [])
    }

    @Test func `an agreed record that the node has passed does not return in a chain`() throws {
        func isMerged(_ entry: Entry) -> Bool {
            node.local.journal.merge(entry)
            return !node.local.journal.takeMerges().isEmpty
        }
        var strong = entry(at: stamp(40, of: 3))
        #expect(isMerged(strong))
        strong.markAgreed()
        #expect(!isMerged(strong) && !isMerged(entry(at: stamp(40))))
        #expect(isMerged(entry(at: stamp(60))))
        let file = node.local.file.regrouped(as: node.local.membership, clusterID: "next")
        node.local.replaceJournal(with: file)
        #expect(isMerged(entry(at: stamp(40))))
    }
}
