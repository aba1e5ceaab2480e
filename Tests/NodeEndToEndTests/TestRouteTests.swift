import Glibc
import TestClient
import Testing

@Suite("What the node offers to tests") struct TestRouteTests {
    @Test func `a read beyond a buffer stops the node with a message`() throws {
        let server = try Server.start(["--test-routes"])
        #expect(throws: ClientError.self) { try server.request("GET", "/_test/overrun") }
        let exit = server.waitForExit()
        #expect([.signal(SIGILL), .signal(SIGTRAP)].contains(exit), "\(exit)")
        #expect(server.log.contains("UnsafeRawBufferPointer.swift"), "\(server.log)")
        #expect(server.log.contains("Fatal error"))
    }

    /// The waiters' timeouts for sending expire in the same turn, which must not close them.
    @Test func `blocked clients get their replies when the clock jumps past their timeout`() throws
    {
        let server = try Server.start(["--test-routes", "--shards", "2"])
        let waiters = try (0..<2).map { _ in try RESPCaller(server) }
        for waiter in waiters { try waiter.send("BLPOP", "jobs", "3600") }
        try eventually {
            try RESPCaller(server).call("INFO", "clients").contains("blocked_clients:2")
        }
        try server.advanceClock(ms: 3_600_001)
        for waiter in waiters { #expect(RESPCaller.text(try waiter.receive()) == "nil") }
    }

    @Test func `time can pass while the node is down`() throws {
        let home = try Home()
        let before = try Server.start(directory: home.data)
        #expect(try RESPCaller(before).call("SET", "short", "1", "EX", "3600") == "OK")
        #expect(try RESPCaller(before).call("SET", "long", "1", "EX", "9000") == "OK")
        before.drain()
        let after = try Server.start(["--test-clock", "2h"], directory: home.data)
        try eventually { try RESPCaller(after).call("MGET", "short", "long") == "[nil 1]" }
    }

    @Test func `nobody can move the clock of an ordinary node`() throws {
        let server = try Server.start()
        #expect(try server.request("GET", "/_test/clock?ms=1000").status == 404)
    }
}
