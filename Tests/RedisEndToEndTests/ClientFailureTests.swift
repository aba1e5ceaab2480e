import Glibc
import TestClient
import Testing

/// A test may fail once in a thousand runs. Its message must then be enough to find the cause.
@Suite("Failures of the test clients") struct ClientFailureTests {
    @Test func `a late reply names the command, the line, the wait and the running node`() throws {
        let server = try Server.start()
        defer { withExtendedLifetime(server) {} }
        let redis = try RESPCaller(server)
        #expect(try redis.call("PING") == "PONG")
        try redis.send("BLPOP", "empty", "0")
        let (text, line) = (try failure { try redis.receive(withinMs: 50) }, #line)
        #expect(text.hasPrefix("Late: the connection is open, and the client waited for a reply"))
        #expect(text.contains("for a reply for 50 ms."))
        #expect(text.contains("ClientFailureTests.swift:\(line)\n"))
        #expect(text.contains(" ms ago: BLPOP empty 0\n"))
        #expect(text.contains(#"0 bytes since then, 7 in all. The last ones: +PONG\r\n"#))
        #expect(text.contains("(pid \(server.pid)) still runs"))
    }

    @Test func `a closed connection is not called late`() throws {
        let server = try Server.start()
        defer { withExtendedLifetime(server) {} }
        let redis = try RESPCaller(server)
        #expect(try redis.call("QUIT") == "OK")
        let text = try failure { try redis.receive() }
        #expect(text.hasPrefix("Closed: "))
        #expect(text.contains(" ms ago: QUIT\n"))
        #expect(text.contains("still runs"))
    }

    @Test func `a failure says how the node ended`() throws {
        let server = try Server.start()
        defer { withExtendedLifetime(server) {} }
        let client = try server.connect()
        try client.send("GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")
        #expect(try client.reply().status == 200)
        server.signal(SIGKILL)
        let text = try failure { try client.reply() }
        #expect(text.hasPrefix("Closed: ") || text.hasPrefix("Reset: "))
        #expect(text.contains(#" ms ago: GET /health HTTP/1.1\r\n"#))
        #expect(text.hasSuffix("ended with signal 9."))
    }

    @Test func `a long command is shortened`() throws {
        let server = try Server.start()
        defer { withExtendedLifetime(server) {} }
        let redis = try RESPCaller(server)
        try redis.send("BLPOP", String(repeating: "k", count: 1000), "0")
        let text = try failure { try redis.receive(withinMs: 0) }
        #expect(text.contains("kkk…\n"))
        #expect(text.count < 600)
    }

    @Test func `a WebSocket names its last message, not the masked bytes`() throws {
        let server = try Server.start()
        defer { withExtendedLifetime(server) {} }
        let socket = try server.socket("/ws")
        _ = try socket.request(#"{"op":"unknown"}"#)
        server.crash()
        let text = try failure { while true { _ = try socket.receive() } }
        #expect(text.contains(#" ms ago: {"op":"unknown"}"#))
    }

    /// The message of the error that a step must throw.
    private func failure<Value>(of step: () throws -> Value) throws -> String {
        try #require(throws: ClientError.self) { _ = try step() }.description
    }
}
