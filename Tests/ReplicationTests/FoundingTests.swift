import Cluster
import Engine
import Keyspace
import Testing

@testable import Replication

extension ProblemListWriters {
    @Suite("From one node to two and back") struct FoundingTests {
        /// Returns the file that the second node gets.
        @discardableResult
        private func foundCluster(on node: TestMember) throws -> ClusterFile {
            node.nats.expectCheck()
            return try #require(try Applicant(node: node).join().file)
        }

        private func lastSurvivor() throws -> ClusterFile {
            let node = try TestMember(as: 2)
            node.founding.continueAsLastSurvivor()
            return try #require(node.founding.settingsAsSingleNode?.alone)
        }

        @Test func `the first join makes a cluster of two, whose founder stays ready`() throws {
            let node = try TestMember(memberCount: 0)
            let file = try foundCluster(on: node)
            #expect(file.origin == 2 && file.signingKey == node.settings.signingKey)
            #expect(file.membership.members.map(\.address) == ["host1:1", "host9:1"])
            #expect(try node.savedFile?.clusterID == file.clusterID)
            #expect(node.catchUp.isReady && !node.shards.isClosed)
        }

        @Test func `a node without a usable engine says so, and stays as it is`() throws {
            let node = try TestMember(memberCount: 0, engine: .own(path: "/missing"))
            #expect(try Applicant(node: node).join().isRefusal("there is no program at /missing"))
            #expect(try node.savedFile == nil)
        }

        @Test func `a founder whose second node never comes is a single node again`() throws {
            let node = try TestMember(memberCount: 0)
            try foundCluster(on: node)
            node.wait(ms: 30_000)
            node.admissions.undoOverdueJoins(in: node.document)
            #expect(node.shardMessages().contains("alone") && !node.engine.isStarted)
            #expect(node.founding.settingsAsSingleNode != nil)
            #expect(try node.savedFile == nil)
        }

        @Test func `a later join that fails does not end the cluster`() throws {
            let node = try TestMember(memberCount: 0)
            try foundCluster(on: node)
            node.founding.confirm()
            #expect(!node.founding.undoIfUnconfirmed() && node.local.isMember)
            #expect(try node.savedFile != nil)
        }

        @Test func `the last survivor serves all groups alone, also after a restart`() throws {
            let node = try TestMember()
            node.adoptMap { _ in [1, 2, 3] }
            _ = node.runShards()
            node.founding.continueAsLastSurvivor()
            #expect(node.shardMessages().suffix(3) == ["placement", "alone", "topology"])
            let file = try #require(try node.savedFile)
            #expect(!file.isMember && !file.hasOnlyPart && file.membership.origins == [1])
        }

        @Test func `a join that waits for the engine is answered when the cluster ends`() throws {
            let node = try TestMember()
            try node.connect()
            node.streams.didFinish(.provision(members: 3), failure: nil)
            node.hear(from: 2, 3)
            let applicant = Applicant(node: node)
            let request = try applicant.makeRequest()
            #expect(applicant.send(request) == .notYet)
            node.founding.continueAsLastSurvivor()
            #expect(applicant.answer(to: request).isWait("the cluster has ended"))
        }

        @Test func `a survivor's next cluster tells the former members of their removal`() throws {
            let node = try TestMember(memberCount: 0, as: 2, alone: lastSurvivor())
            #expect(try foundCluster(on: node).membership.origins == [2, 4])
            let call = RollCall(
                clusterID: "cluster", number: 0, sender: TestMember.member(1),
                progress: .init(epoch: 1, claim: Stamp(rawValue: 0)), wallMs: node.wallMs)
            let reply = try #require(node.rollCalls.makeReply(to: call, at: "", isExpected: true))
            let received = try #require(RollCall(packed: reply.packed))
            #expect(
                call.verdict(forReply: received, members: [1, 2, 3], plansRegrouping: false)
                    == .removed)
        }

        @Test func `a survivor whose second node never comes keeps its file`() throws {
            let alone = try lastSurvivor()
            let node = try TestMember(memberCount: 0, as: 2, alone: alone)
            try foundCluster(on: node)
            #expect(node.founding.undoIfUnconfirmed())
            #expect(try node.savedFile == alone)
        }
    }
}
