@testable import Engine
import Foundation
import Machine
import Testing

/// A link, and a server that answers only what the test tells it to.
private final class Conversation {
    let link: EngineLink
    private var fd: Int32 = -1
    private var received = ""
    private(set) var events: [EngineEvent] = []

    init() throws {
        let listener = try Listener.listen(on: .resolve(host: "127.0.0.1", port: 0))
        let address = EngineLink.Address(
            host: "127.0.0.1", port: listener.address.port, user: "", password: "")
        link = EngineLink([address], clusterID: "test", isShared: true)
        link.readWaitMs = 600_000
        while fd < 0 {
            turn()
            fd = accept(listener.fd, nil, nil)
        }
        say("INFO {}\r\nPONG\r\n")
        wait { link.isConnected }
        events = []
    }

    deinit { close(fd) }

    /// The reply subjects of the reads so far.
    var reads: [Substring] {
        let lines = received.split(separator: "\r\n").filter { $0.hasPrefix("PUB $JS.API.DIRECT") }
        return lines.map { $0.split(separator: " ")[2] }
    }

    func sendEmptyReply(_ subject: Substring) {
        say("HMSG \(subject) 0 16 16\r\nNATS/1.0 404\r\n\r\n\r\n")
    }

    func wait(until holds: () -> Bool) {
        // The limit only detects a hang.
        for _ in 0..<6000 where !holds() { turn() }
    }

    func say(_ text: String) { send(fd, text, text.utf8.count, Int32(MSG_NOSIGNAL)) }

    private func turn() {
        events += link.waitForEvents(timeoutMs: 5, alsoReadable: -1)
        var bytes = [UInt8](repeating: 0, count: 4096)
        let count = recv(fd, &bytes, bytes.count, Int32(MSG_DONTWAIT))
        received += String(decoding: bytes.prefix(max(0, count)), as: UTF8.self)
    }
}

@Suite("Reads from a frozen engine") struct RepeatedReadTests {
    @Test(arguments: [0, 1])
    func `a read is repeated, and the first answer to any attempt counts`(first: Int) throws {
        let conversation = try Conversation()
        conversation.link.requestMessages("s.0", after: 0, ticket: 7)
        conversation.wait { conversation.reads.count >= 2 }
        try #require(conversation.reads.count >= 2)
        conversation.sendEmptyReply(conversation.reads[first])
        conversation.sendEmptyReply(conversation.reads[1 - first])
        // This comes after any other event of the read.
        conversation.say("MSG test.end 1 0\r\n\r\n")
        conversation.wait { conversation.events.count >= 2 }
        let events = conversation.events
        guard events.count == 2, case .read(7, [], true) = events[0],
            case .message("end", _, _) = events[1]
        else {
            Issue.record("\(events)")
            return
        }
        #expect(conversation.reads.count <= 4)
    }
}
