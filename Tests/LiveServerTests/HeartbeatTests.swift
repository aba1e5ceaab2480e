import TestClient
import Testing

@Suite struct Heartbeats {
    @Test func `no comment comes before the present state is complete`() throws {
        let server = try NodeShape(io: .epoll, shards: 2).start(["--heartbeat", "100ms"])
        let pairs = (0..<200).flatMap { ["k\($0)", "v"] }
        #expect(try RESPCaller(server).ask(["MSET"] + pairs) == "OK")
        // So many lists at once take longer than a heartbeat.
        let clients = try (0..<200).map { _ in try server.connect() }
        for client in clients { try client.send(Client.request("GET", "/default/subscribe")) }
        var early = 0
        for client in clients.suffix(20) {
            let feed = try Feed(hearing: client)
            _ = try feed.next(200)
            early += feed.comments
        }
        #expect(early == 0)
    }
}
