import Cluster
import Testing

private typealias Report = EarlyElection.Report

/// An engine of the group a, b and c. By default it follows c in term 5.
private func engine(
    _ id: String, _ role: Report.Role = .follower, term: UInt64 = 5, lastIndex: UInt64 = 40,
    leader: String? = "c", votedFor: String? = "c"
) -> Report {
    var report = Report(engine: id)
    report.version = "2.15.1"
    report.role = role
    report.term = term
    report.lastIndex = lastIndex
    report.leader = leader
    report.votedFor = votedFor
    report.quorum = 2
    report.peers = ["a", "b", "c"].filter { $0 != id }
    return report
}

private let followers = [engine("a"), engine("b")]

extension EarlyElection {
    /// Gives the same answers in each tick. Returns the ticks that request votes, counted from 1.
    fileprivate mutating func requests(
        in count: Int, _ replies: [Report], running: Set<String> = ["a", "b"]
    ) -> [Int] {
        (1...count).filter { _ in
            tick(replies, running: running).contains {
                if case .requestVotes = $0 { true } else { false }
            }
        }
    }
}

@Suite("Early elections") struct EarlyElectionTests {
    private var rule = EarlyElection()

    @Test mutating func `the third quiet tick requests votes for the silent engine`() {
        #expect(rule.requests(in: 2, followers) == [])
        #expect(
            rule.tick(followers, running: ["a", "b"]) == [.requestVotes(term: 6, candidate: "c")])
    }

    @Test mutating func `one append requests votes four times at most`() {
        #expect(rule.requests(in: 100, followers) == [3, 6, 9, 12])
    }

    @Test mutating func `a leader that answers starts the count again`() {
        #expect(rule.requests(in: 2, followers) == [])
        #expect(rule.requests(in: 50, followers + [engine("c", .leader)]) == [])
        #expect(rule.requests(in: 3, followers) == [3])
    }

    @Test mutating func `the leader of an old term does not count`() {
        #expect(rule.requests(in: 3, followers + [engine("c", .leader, term: 4)]) == [3])
    }

    @Test(arguments: 0..<4)
    mutating func `a change starts the count again`(change: Int) {
        let changed = [
            engine("b", .candidate), engine("b", term: 6), engine("b", lastIndex: 41),
            engine("b", votedFor: "a"),
        ]
        #expect(rule.requests(in: 2, followers) == [])
        #expect(rule.requests(in: 4, [engine("a"), changed[change]]) == [4])
    }

    @Test mutating func `a tick without a majority counts for nothing`() {
        #expect(rule.requests(in: 2, followers) == [])
        for replies in [[], [engine("a")], [engine("a"), engine("a")]] {
            for _ in 0..<20 { #expect(rule.tick(replies, running: ["a"]) == []) }
        }
        #expect(rule.requests(in: 1, followers) == [1])
    }

    @Test mutating func `an empty engine makes no majority`() {
        #expect(rule.requests(in: 50, [engine("a"), engine("b", lastIndex: 0)]) == [])
    }

    @Test mutating func `only an engine's latest answer of a tick counts`() {
        #expect(rule.requests(in: 50, followers + [engine("b", .leader)]) == [])
    }

    @Test mutating func `a silent engine is only slow while its node is heard`() {
        #expect(rule.requests(in: 50, followers, running: ["a", "b", "c"]) == [])
        #expect(rule.requests(in: 1, followers) == [1])
    }

    @Test mutating func `a node whose engine is outside the group holds nothing up`() {
        #expect(rule.requests(in: 3, followers, running: ["a", "b", "f"]) == [3])
    }

    @Test mutating func `followers that have refused a vote get the time to campaign`() {
        #expect(rule.requests(in: 3, followers) == [3])
        let refusing = ["a", "b"].map { engine($0, term: 6, leader: nil, votedFor: nil) }
        #expect(rule.requests(in: 19, refusing) == [19])
    }

    @Test mutating func `a split vote is followed by another request`() {
        #expect(rule.requests(in: 3, followers) == [3])
        let split = ["a", "b"].map { engine($0, .candidate, term: 7, leader: nil, votedFor: $0) }
        #expect(rule.requests(in: 3, split) == [])
        #expect(rule.tick(split, running: []).contains(.requestVotes(term: 8, candidate: "c")))
    }

    @Test mutating func `a leader that is back as a follower is replaced too`() {
        let all = followers + [engine("c", leader: nil)]
        #expect(rule.requests(in: 3, all, running: ["a", "b", "c"]) == [3])
    }

    @Test(arguments: ["2.12.8", "2.16.0", "2.150.1", "3.15.1", ""])
    mutating func `an untested version is left alone, even when it has fallen silent`(
        version: String
    ) {
        var other = engine("c")
        other.version = version
        #expect(rule.tick(followers + [other], running: []) == [.untested(version: version)])
        #expect(rule.requests(in: 50, followers) == [])
    }

    @Test mutating func `a late append is hurried until there is a new leader`() {
        let outputs = (0..<4).map { _ in rule.tick(followers, running: ["c"]) }
        #expect(outputs == [[], [], [], [.expectLeader]])
        let new = [engine("a", .leader, term: 7), engine("b", term: 7)]
        #expect(rule.tick(new, running: []) == [.expectLeader, .repeatAppend(isLeaderNew: true)])
        #expect(rule.tick(new, running: []) == [])
    }

    @Test func `a large value excuses late heartbeats for a while, and a small one does not`() {
        var delay = QueueDelay()
        delay.recordMessage(bytes: 1000, at: 4000)
        #expect(delay.delayMs(at: 4000) == 0)
        delay.recordMessage(bytes: 8_000_000, at: 4900)
        delay.recordMessage(bytes: 1000, at: 5100)
        #expect([5100, 9999, 10_000, 60_000].map(delay.delayMs) == [1280, 1280, 0, 0])
    }

    @Test mutating func `a leader that is only busy gets one repeat`() {
        let all = followers + [engine("c", .leader)]
        let outputs = (0..<50).flatMap { _ in rule.tick(all, running: []) }
        #expect(outputs == [.repeatAppend(isLeaderNew: false)])
    }
}
