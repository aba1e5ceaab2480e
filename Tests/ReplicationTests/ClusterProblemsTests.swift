import Cluster
import Keyspace
import Machine
import Testing

@testable import Replication

/// A process has one list of problems, so the suites that change it take turns.
@Suite("With the list of problems", .serialized) enum ProblemListWriters {}

extension ProblemListWriters {
    @Suite("The cluster's problems") final class ClusterProblemsTests {
        private let node: TestMember

        init() throws { node = try TestMember() }

        deinit { node.clusterProblems.report(nil) }

        private func becomeWell() throws {
            try node.connect()
            node.hear(from: 2, 3)
            node.catchUp.endStartIfComplete()
            node.logWatch.recordProgress()
        }

        private func report() -> [Problem: String] {
            let view = ClusterView(
                of: node.core, health: node.health, catchUp: node.catchUp, leases: node.leases,
                serving: node.serving, moves: node.moves, logWatch: node.logWatch,
                monitor: node.monitor, streams: node.streams, regrouping: node.regrouping,
                audits: AuditCounts(), strongLog: StrongLogCounts(), problems: [:])
            node.clusterProblems.report(view)
            return Dictionary(uniqueKeysWithValues: problems.all.map { ($0.problem, $0.message) })
        }

        @Test func `a node that starts gets ten seconds to reach the others`() {
            node.wait(ms: 9999)
            #expect(report() == [:])
            node.wait(ms: 1)
            #expect(report()[.engineAway] != nil)
            #expect(report()[.memberDead] == "host2:1, host3:1 are unreachable.")
        }

        @Test func `a dead member is the only problem, until it returns`() throws {
            try becomeWell()
            node.wait(ms: 1501)
            node.hear(from: 2)
            #expect(report() == [.memberDead: "host3:1 is unreachable."])
            node.hear(from: 3)
            #expect(report() == [:])
        }

        @Test func `a member with a full disk is named`() throws {
            try becomeWell()
            node.roster.record(.diskFull, of: 2)
            #expect(report() == [.memberBehind: "host2:1 is unable to write to disk."])
        }

        @Test func `a member's lag is a problem only while no other member is dead`() throws {
            try becomeWell()
            node.roster.record(.behind, of: 2)
            node.wait(ms: 26_000)
            node.hear(from: 2)
            #expect(report()[.memberBehind] == nil)
            node.hear(from: 3)
            #expect(report()[.memberBehind] == "host2:1 is over 30 s behind.")
        }

        @Test func `two members are a problem only if there were more`() throws {
            try becomeWell()
            node.changeMembers { $0.removeByForce([3], at: 0) }
            #expect(report()[.twoMembers] == nil)
            node.changeMembers { _ = $0.add(TestMember.member(4), at: 0) }
            node.changeMembers { $0.remove(4, at: 0) }
            #expect(report()[.twoMembers] != nil)
        }

        @Test func `a strong log that brings nothing for five seconds is a problem`() throws {
            try becomeWell()
            node.wait(ms: 5000)
            #expect(report()[.engineStalled] == nil)
            node.wait(ms: 1)
            #expect(report()[.engineStalled] != nil)
        }

        @Test func `the groups that a death has left with few copies or none are counted`() throws {
            try becomeWell()
            node.wait(ms: 1501)
            node.hear(from: 2)
            node.adoptMap { $0 < 2 ? [3] : [1, 2, 3] }
            #expect(report()[.groupsUnreachable]?.hasPrefix("No live node holds 2 of 128") == true)
            #expect(
                report()[.copiesMissing]
                    == "128 of 128 groups have too few copies, and 2 refuse read-modify-writes.")
        }

        @Test func `a node that goes on alone has none of its cluster's problems`() {
            node.wait(ms: 10_000)
            #expect(!report().isEmpty)
            node.founding.continueAsLastSurvivor()
            #expect(problems.all.isEmpty)
        }

        @Test func `the members hear of a new problem at once, and again each second`() throws {
            func send(afterMs ms: Int64) throws -> Bool {
                node.wait(ms: ms)
                _ = report()
                node.clusterProblems.sendToMembers()
                guard case .problems(let rows) = try node.takeSent()[3]?.first else { return false }
                return rows.contains("host2:1 is unable")
            }
            try becomeWell()
            #expect(try !send(afterMs: 0))
            node.roster.record(.diskFull, of: 2)
            #expect(try [0, 999, 1].map(send) == [true, false, true])
        }
    }
}
