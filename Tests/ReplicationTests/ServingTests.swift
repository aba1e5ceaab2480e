import Cluster
import Keyspace
import Synchronization
import Testing

@testable import Replication

@Suite("Ready to serve") struct ServingTests {
    private func reason(of node: TestMember) -> NotReadyReason? {
        node.serving.updateReadiness()
        return node.exchange.notReadyReason
    }

    @Test func `a node that is cut off for five seconds lets its clients go, until it is back`()
        throws
    {
        let node = try TestMember()
        #expect(reason(of: node) == nil)
        node.wait(ms: 5000)
        #expect(reason(of: node) == .cutOff && reason(of: node) == .cutOff)
        #expect(node.shardMessages() == ["readinessChanged"])
        node.hear(from: 2)
        #expect(reason(of: node) == nil && node.shardMessages() == ["readinessChanged"])
    }

    @Test func `one of two members goes on serving alone`() throws {
        let node = try TestMember(memberCount: 2)
        #expect(reason(of: node) == nil)
        node.wait(ms: 60_000)
        #expect(reason(of: node) == nil)
    }

    @Test func `a node whose disk has stalled is not ready`() throws {
        let node = try TestMember()
        _ = node.health.recordDisk(isStalled: true)
        #expect(reason(of: node) == .diskStalled)
    }
}

@Suite("Published messages between nodes") struct PublishedMessagesTests {
    private let node: TestMember
    private let sender: TestMember

    init() throws {
        node = try TestMember()
        sender = try TestMember(as: 2)
        try sender.connect()
    }

    private func publish(_ text: String, arrives: Bool = true) throws {
        sender.serving.publish(Array(text.utf8), on: [1], isSharded: false)
        for (_, payload) in try sender.takePublished() where arrives {
            node.serving.receivePublished(payload)
        }
    }

    private func sendHeartbeat() throws {
        sender.serving.sendReport(to: 1)
        for case .serving(let report, let counts) in try sender.takeSent()[1] ?? [] {
            node.serving.receive(report, counts, from: 2)
        }
    }

    /// What the node's subscribers get.
    private func heard() -> [String] {
        node.runShards().compactMap { message in
            switch message {
            case .published(_, let text, _): String(decoding: text, as: UTF8.self)
            case .message(let topic): "key: " + String(decoding: topic.value, as: UTF8.self)
            case .missed(let counts): "missed \(counts.channels + counts.topics)"
            default: nil
            }
        }
    }

    @Test func `messages for channels and for keys arrive in their order`() throws {
        try publish("a")
        sender.serving.publish(
            TopicMessage(
                table: [1], key: [1], value: Array("b".utf8), isJSON: false, timeMs: 0,
                ownerHigh: 0, ownerLow: 0, ownerName: []))
        try publish("c")
        try sendHeartbeat()
        #expect(heard() == ["a", "key: b", "c"])
    }

    @Test func `subscribers learn of a gap before the next message`() throws {
        try publish("a")
        try publish("b", arrives: false)
        try publish("c", arrives: false)
        try publish("d")
        #expect(heard() == ["a", "missed 2", "d"])
    }

    @Test func `the loss of the last message is told once, with the next heartbeat`() throws {
        try publish("a")
        try publish("b", arrives: false)
        try sendHeartbeat()
        try sendHeartbeat()
        #expect(heard() == ["a", "missed 1"])
    }

    @Test func `an overloaded node drops a message, and tells its subscribers`() throws {
        try publish("a")
        node.exchange.backlog.mergingBytes.store(MergeBacklog.bytesMax + 1, ordering: .relaxed)
        try publish("b")
        try sendHeartbeat()
        #expect(heard() == ["a", "missed 1"])
    }

    @Test(arguments: [false, true])
    func `a publisher's restart is a gap only after a crash`(hasCrashed: Bool) throws {
        try publish("a")
        if !hasCrashed { sender.serving.didStopPublishing() }
        try sendHeartbeat()
        sender.serving.beginMembership()
        try publish("b")
        #expect(heard() == (hasCrashed ? ["a", "missed 1", "b"] : ["a", "b"]))
    }
}
