import Engine
import Foundation
import Machine
import Testing

@testable import Replication

/// Stands in for NATS: it greets a link, and collects what the link publishes. It answers no request.
final class TestEngine {
    typealias Message = (subject: String, payload: [UInt8])

    private static let greeting =
        #"INFO {"version":"2.99.0","jetstream":true,"max_payload":67108864}"# + "\r\nPONG\r\n"
    /// It only detects a hang.
    private static let patienceMs: Int32 = 30_000

    private let listener: Listener
    private var client: Int32 = -1

    init() throws { listener = try Listener.listen(on: .resolve(host: "127.0.0.1", port: 0)) }

    deinit { if client >= 0 { close(client) } }

    var address: EngineLink.Address {
        EngineLink.Address(host: "127.0.0.1", port: listener.address.port, user: "", password: "")
    }

    func accept(_ engine: EngineConnection) throws {
        _ = engine.waitForEvents(timeoutMs: 0, alsoReadable: -1)
        client = Self.greetClient(of: listener.fd)
        let events = engine.waitForEvents(timeoutMs: Int(Self.patienceMs), alsoReadable: -1)
        guard case .connected = events.first else { throw EngineFailure("the link is not open") }
        engine.didConnect()
    }

    /// A founder checks its engine with a call that blocks, so another thread has to greet it.
    func expectCheck() {
        Foundation.Thread.detachNewThread { [listening = listener.fd] in
            let client = Self.greetClient(of: listening)
            while !Self.receive(from: client).isEmpty {}
            close(client)
        }
    }

    /// What the node has published since the last call. A last message marks the end.
    func takePublished(by engine: EngineConnection) throws -> [Message] {
        engine.publish("end", [])
        var input: [UInt8] = []
        while !input.reversed().starts(with: ".end 0\r\n\r\n".utf8.reversed()) {
            _ = engine.waitForEvents(timeoutMs: 0, alsoReadable: -1)
            let more = Self.receive(from: client)
            try #require(!more.isEmpty)
            input += more
        }
        return Self.parse(input[...]).dropLast()
    }

    /// The subjects lose the cluster's id.
    private static func parse(_ input: ArraySlice<UInt8>) -> [Message] {
        var rest = input
        var messages: [Message] = []
        while let end = rest.firstIndex(of: UInt8(ascii: "\r")) {
            let words = String(decoding: rest[..<end], as: UTF8.self).split(separator: " ")
            rest = rest[(end + 2)...]
            guard words[0].hasSuffix("PUB"), let count = Int(words[words.count - 1]) else {
                continue
            }
            let subject = words[1].drop { $0 != "." }.dropFirst()
            messages.append((String(subject), Array(rest.prefix(count))))
            rest = rest.dropFirst(count + 2)
        }
        return messages
    }

    private static func greetClient(of listening: Int32) -> Int32 {
        guard awaitInput(on: listening) else { return -1 }
        let client = Glibc.accept(listening, nil, nil)
        send(client, greeting, greeting.utf8.count, Int32(MSG_NOSIGNAL))
        return client
    }

    /// Empty: the connection has ended.
    private static func receive(from client: Int32) -> [UInt8] {
        guard client >= 0, awaitInput(on: client) else { return [] }
        var bytes = [UInt8](repeating: 0, count: 64 << 10)
        let count = recv(client, &bytes, bytes.count, 0)
        return Array(bytes.prefix(max(0, count)))
    }

    private static func awaitInput(on descriptor: Int32) -> Bool {
        var watched = pollfd(fd: descriptor, events: Int16(POLLIN), revents: 0)
        return poll(&watched, 1, patienceMs) > 0
    }
}
