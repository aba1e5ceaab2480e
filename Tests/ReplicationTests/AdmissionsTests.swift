import Cluster
import Keyspace
import Testing

@testable import Replication

/// A node that asks a member to let it in.
struct Applicant {
    enum Answer: Equatable { case reply(JoinReply), status(UInt16), notYet }

    let node: TestMember
    var member = TestMember.member(9)
    var rules: [String] = []
    var aheadMs: Int64 = 0

    /// Says hello, and returns the request that may follow.
    func makeRequest() throws -> JoinRequest {
        let own = [UInt8](repeating: 1, count: JoinMessages.nonceBytes)
        let hello = JoinMessages.helloBody(nonce: own, keys: node.host.keys)
        node.admissions.receive(JoinCall(), body: hello)
        var text: [UInt8]?
        for case .reply(_, let body) in node.runShards() { text = open(body, "hello", nonce: own) }
        let nonce = Array(try #require(text).dropFirst())
        return JoinRequest(
            member, rules: rules, met: [], nonce: nonce, nowMs: node.wallMs + aheadMs)
    }

    func send(_ request: JoinRequest) -> Answer {
        let sealed = node.host.keys.seal(request.packed, for: "join request")
        node.admissions.receive(JoinCall(), body: JoinMessages.body(sealed: sealed))
        return answer(to: request)
    }

    func join() throws -> Answer { send(try makeRequest()) }

    func answer(to request: JoinRequest) -> Answer {
        for message in node.runShards() {
            if case .refusal(_, let status, _) = message { return .status(status) }
            if case .reply(_, let body) = message,
                let reply = open(body, "answer", nonce: request.nonce).flatMap(JoinReply.init)
            {
                return .reply(reply)
            }
        }
        return .notYet
    }

    private func open(_ body: [UInt8], _ name: String, nonce: [UInt8]) -> [UInt8]? {
        JoinMessages.parseSealedBytes(in: body).flatMap {
            node.host.keys.open($0, for: JoinMessages.encryptionPurpose(name, nonce: nonce))
        }
    }
}

extension Applicant.Answer {
    var file: ClusterFile? { if case .reply(.joined(let file)) = self { file } else { nil } }

    func isWait(_ words: String) -> Bool {
        if case .reply(.wait(let reason)) = self { reason.contains(words) } else { false }
    }

    func isRefusal(_ words: String) -> Bool {
        if case .reply(.refused(let reason)) = self { reason.contains(words) } else { false }
    }
}

@Suite("Who may join") struct AdmissionsTests {
    private static let rule = "--token-keys https://user:password@example.com"

    private let node: TestMember
    private var applicant: Applicant

    init() throws {
        node = try TestMember(rules: [Self.rule])
        try node.connect()
        node.streams.didFinish(.provision(members: 3), failure: nil)
        node.hear(from: 2, 3)
        applicant = Applicant(node: node, rules: [Self.rule])
    }

    /// The engine answers the appends of the document. Returns the members in each.
    @discardableResult
    private func answerAppends(with result: Appended = .stored(1)) -> [[Origin]] {
        var lists: [[Origin]] = []
        for case .membership(let membership, let request, _) in node.takeRequests() {
            lists.append(membership.origins)
            _ = node.document.didAppend(membership, result)
            if let request { node.admissions.didAppend(membership, for: request, result) }
        }
        return lists
    }

    @Test func `a nonce that was not used for 30 seconds is refused`() throws {
        let request = try applicant.makeRequest()
        node.wait(ms: 30_001)
        #expect(applicant.send(request) == .status(403))
    }

    @Test func `a node is admitted only once the engine has stored the new members`() throws {
        let request = try applicant.makeRequest()
        #expect(applicant.send(request) == .notYet)
        #expect(answerAppends() == [[1, 2, 3, 4]])
        let file = try #require(applicant.answer(to: request).file)
        #expect(file.origin == 4 && file.isNew && file.membership[4]?.address == "host9:1")
        #expect(file.clusterID == "cluster" && file.signingKey == node.settings.signingKey)
    }

    @Test func `a join whose engine is replaced is told to try again`() throws {
        let request = try applicant.makeRequest()
        #expect(applicant.send(request) == .notYet)
        node.participation.rebuild(
            as: node.local.membership, clusterID: "cluster_1_1", for: node.regrouping,
            monitor: node.monitor)
        #expect(applicant.answer(to: request).isWait("rebuilding"))
    }

    @Test func `the loser of two joins at the same moment is told to try again`() throws {
        let request = try applicant.makeRequest()
        _ = applicant.send(request)
        answerAppends(with: .refused(last: 1))
        #expect(applicant.answer(to: request).isWait("another node is joining"))
        #expect(node.others == [2, 3])
    }

    @Test func `a node whose reply was lost gets the same number again`() throws {
        _ = try applicant.join()
        answerAppends()
        _ = node.runShards()
        #expect(try applicant.join().file?.origin == 4)
        #expect(answerAppends() == [])
    }

    @Test func `a recorded request cannot be played again`() throws {
        let request = try applicant.makeRequest()
        #expect(applicant.send(request) == .notYet)
        #expect(applicant.send(request) == .status(403))
    }

    @Test func `a request that is not sealed with the secret is refused`() throws {
        let request = try applicant.makeRequest()
        node.admissions.receive(JoinCall(), body: JoinMessages.body(sealed: request.packed))
        #expect(applicant.answer(to: request) == .status(403))
        node.admissions.receive(JoinCall(), body: request.packed)
        #expect(applicant.answer(to: request) == .status(400))
    }

    @Test(arguments: [-61_000, 61_000])
    mutating func `a clock that differs by over a minute is refused`(aheadMs: Int64) throws {
        applicant.aheadMs = aheadMs
        #expect(try applicant.join().isRefusal("differ by 61 s"))
    }

    @Test mutating func `a node that lacks an option waits, and the reason does not quote it`()
        throws
    {
        applicant.rules = []
        let answer = try applicant.join()
        #expect(answer.isWait("options have changed") && !answer.isWait("password"))
    }

    @Test mutating func `without a majority the reply names the nodes to start`() throws {
        node.wait(ms: 1501)
        #expect(try applicant.join().isWait("start host2:1, host3:1 again"))
        applicant.member.address = "host3:1"
        #expect(try applicant.join().isWait("start host2:1 again"))
    }

    @Test func `nobody joins while the cluster rebuilds its engines`() throws {
        node.regrouping.planRecovery()
        #expect(try applicant.join().isWait("must first rebuild"))
    }

    @Test mutating func `a node replaces the member at its address only once that is dead`() throws
    {
        applicant.member.address = "host3:1"
        #expect(try applicant.join().isWait("a live node has the address"))
        node.wait(ms: 1501)
        node.hear(from: 2)
        #expect(try applicant.join().isWait("still removing a former node"))
        #expect(answerAppends() == [[1, 2]])
        #expect(try applicant.join() == .notYet)
        #expect(answerAppends(with: .stored(2)) == [[1, 2, 4]])
    }

    @Test mutating func `an empty node does not replace a member with the last copy of a group`()
        throws
    {
        node.adoptMap { $0 == 0 ? [3] : [1, 2, 3] }
        node.wait(ms: 1501)
        node.hear(from: 2)
        applicant.member.address = "host3:1"
        #expect(try applicant.join().isRefusal("the last copy of 1 group of records"))
        #expect(answerAppends() == [])
    }

    @Test func `a new member that sends nothing for thirty seconds is removed again`() throws {
        _ = try applicant.join()
        answerAppends()
        let lists = [29_999, 1].map { (ms: Int64) in
            node.wait(ms: ms)
            node.admissions.undoOverdueJoins(in: node.document)
            node.document.removeForgottenMembers()
            return answerAppends(with: .stored(2))
        }
        #expect(lists == [[], [[1, 2, 3]]])
    }
}
