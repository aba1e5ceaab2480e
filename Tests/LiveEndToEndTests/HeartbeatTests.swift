import TestClient
import Testing

@Suite struct Heartbeats {
    @Test(arguments: ["/default/subscribe", "/default/subscribe/absent"])
    func `a comment says at once that there is no record`(_ path: String) throws {
        let server = try NodeConfig(io: .epoll, shards: 2).start(["--heartbeat", "1h"])
        let client = try server.connect()
        try client.send(Client.requestBytes("GET", path))
        let feed = try Feed(readingFrom: client)
        let deadline = Deadline.after(ms: waitMsMax)
        while feed.comments == 0, !deadline.isOver { #expect(try feed.next(withinMs: 5) == nil) }
        #expect(feed.comments > 0)
    }

    @Test func `no comment comes before the present state is complete`() throws {
        let server = try NodeConfig(io: .epoll, shards: 2).start(["--heartbeat", "100ms"])
        let pairs = (0..<200).flatMap { ["k\($0)", "v"] }
        #expect(try RESPCaller(server).call(["MSET"] + pairs) == "OK")
        // So many lists at once take longer than a heartbeat.
        let clients = try (0..<200).map { _ in try server.connect() }
        for client in clients { try client.send(Client.requestBytes("GET", "/default/subscribe")) }
        var early = 0
        for client in clients.suffix(20) {
            let feed = try Feed(readingFrom: client)
            _ = try feed.next(200)
            early += feed.comments
        }
        #expect(early == 0)
    }
}
