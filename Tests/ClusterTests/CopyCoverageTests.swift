import Cluster
import Keyspace
import Testing

private func stamp(_ ms: Int64, of origin: Origin = Stamp.agreedOrigin) -> Stamp {
    Stamp(milliseconds: ms, counter: 0, origin: origin)
}

/// Member 1 has proposed from 10 to 20 ms, and after a restart from 40 to 100 ms.
private let history: LogHistory = {
    var history = LogHistory()
    for (ms, epoch): (Int64, UInt32) in [(10, 1), (20, 1), (40, 2), (100, 2)] {
        history.recordProposal(stamp: stamp(ms, of: 1), epoch: epoch)
    }
    return history
}()

@Suite("The history of the strong log") struct LogHistoryTests {
    @Test func `it has the proposals of each run, and none that a run has lost`() {
        let found = [9, 10, 15, 20, 21, 40, 100, 101].filter {
            history.includes(proposalAt: stamp($0, of: 1))
        }
        #expect(found == [10, 15, 20, 40, 100])
        #expect(!history.includes(proposalAt: stamp(15, of: 2)))
    }

    @Test func `it forgets only the runs that every member has passed`() {
        var history = history
        history.forgetRuns(before: stamp(20, of: 1))
        #expect(history.includes(proposalAt: stamp(20, of: 1)))
        history.forgetRuns(before: stamp(50))
        #expect(!history.includes(proposalAt: stamp(20, of: 1)))
        #expect(history.includes(proposalAt: stamp(50, of: 1)))
    }

    @Test func `it lacks a proposal only if it knows that time`() {
        var history = history
        #expect(history.lacks(proposalAt: stamp(21, of: 1)))
        history.forgetRuns(before: stamp(30))
        #expect([15, 21, 35, 40].filter { history.lacks(proposalAt: stamp($0, of: 1)) } == [35])
        #expect(!LogHistory(knownAfter: stamp(30)).lacks(proposalAt: stamp(21, of: 1)))
    }

    @Test func `it survives being sent`() {
        var packer = Packer()
        history.pack(into: &packer)
        var unpacker = Unpacker(packer.bytes)
        #expect(LogHistory(from: &unpacker) == history)
    }
}

@Suite("What a copy may delete") struct CopyCoverageTests {
    /// The source is at 100 ms, and has the plain writes of all up to 5 ms and of member 2 up to 70.
    private func coverage(receiverAt receiver: Stamp?) -> CopyCoverage? {
        var cursor = Cursor()
        cursor.claim = stamp(70, of: 2)
        let head = CopyHead(complete: stamp(5), horizon: stamp(0), cursors: [2: cursor])
        return CopyCoverage(
            head, stamp: stamp(100, of: 1), history: history, receiverStamp: receiver)
    }

    @Test func `nothing, if the source's log lacks a proposal that the receiver has applied`() {
        #expect(coverage(receiverAt: stamp(21, of: 1)) == nil)
        #expect(coverage(receiverAt: stamp(50, of: 2)) == nil)
        #expect(coverage(receiverAt: stamp(20, of: 1)) != nil && coverage(receiverAt: nil) != nil)
    }

    @Test func `agreed records that the source had passed, and no later one`() throws {
        let copy = try #require(coverage(receiverAt: stamp(20, of: 1)))
        #expect(copy.includes(writeAt: stamp(99), isDrafted: false))
        #expect(copy.includes(writeAt: stamp(1, of: 0), isDrafted: false))
        #expect(!copy.includes(writeAt: stamp(101), isDrafted: false))
    }

    @Test func `no plain write that the source has not got`() throws {
        let copy = try #require(coverage(receiverAt: stamp(20, of: 1)))
        for isDrafted in [false, true] {
            #expect(copy.includes(writeAt: stamp(70, of: 2), isDrafted: isDrafted))
            #expect(!copy.includes(writeAt: stamp(71, of: 2), isDrafted: isDrafted))
            #expect(copy.includes(writeAt: stamp(4, of: 3), isDrafted: isDrafted))
            #expect(!copy.includes(writeAt: stamp(21, of: 3), isDrafted: isDrafted))
            // The receiver has passed this one in the strong log, if it came that way.
            #expect(copy.includes(writeAt: stamp(19, of: 3), isDrafted: isDrafted) == isDrafted)
        }
    }
}
