import TestClient
import Testing

/// Of 200 sockets, 190 may listen. One address may hold 192, and listen on 186.
@Suite struct `A node near its limit of connections` {
    private static let small = ["--max-connections", "200", "--shards", "2"]

    /// Opens streams until one is told to come back later, and returns the open ones.
    private func subscribers(_ server: Server, _ headers: String = "") throws -> [Feed] {
        var feeds: [Feed] = []
        while feeds.count < 200 {
            let feed = try Feed(try server.connect(), "/t/subscribe/k", headers)
            if feed.head.announcesClose { break }
            feeds.append(feed)
        }
        return feeds
    }

    private func isServed(_ client: Client) throws -> Bool {
        try client.request("GET", "/health").status == 200
    }

    @Test(arguments: IODriver.allCases)
    func `lets one address fill it with listeners, and still takes that address's writes`(
        _ io: IODriver
    ) throws {
        let server = try Server.start(io: io, Self.small)
        let feeds = try subscribers(server)
        #expect(feeds.count == 186)
        let (writer, subscriber) = (try RESPCaller(server), try RESPCaller(server))
        #expect(try writer.call("SET", "k", "v") == "OK")
        #expect(try !subscriber.call("SUBSCRIBE", "news").hasPrefix("-"))
        let page = try server.connect()
        try page.send(Socket.handshake("/ws"))
        #expect(try page.reply().status == 503)
        // A browser's socket does not stay behind its refused stream.
        let browser = HTTP2Link(try server.connect())
        #expect(try browser.request("GET", "/t/subscribe/k").text.hasPrefix("retry:"))
        while try browser.client.discardAvailable() > 0 {}
        let other = try Feed(try Client(port: server.port, from: 2), "/t/subscribe/k")
        #expect(!other.head.announcesClose)
        withExtendedLifetime(feeds) {}
    }

    @Test(arguments: IODriver.allCases)
    func `refuses the address that holds most, and serves another`(_ io: IODriver) throws {
        let server = try Server.start(io: io, Self.small)
        for _ in 0..<2 {
            var held: [Client] = []
            while held.count < 200, case let client = try server.connect(), try isServed(client) {
                held.append(client)
            }
            #expect(held.count == 192)
            let other = try Client(port: server.port, from: 2)
            #expect(try isServed(other))
            let feed = try Feed(try Client(port: server.port, from: 3), "/t/subscribe/k")
            #expect(!feed.head.announcesClose)
            // All slots are released, so the second round gets as many.
            let descriptors = server.stats.descriptors
            for client in held + [other] { client.close() }
            feed.close()
            #expect(becomes { server.stats.descriptors <= descriptors - 194 })
        }
    }

    @Test func `refuses a backend's subscription only in the last twentieth`() throws {
        let server = try Server.start(Self.small)
        let subscribers = try (0..<190).map { _ in try RESPCaller(server) }
        #expect(try subscribers.allSatisfy { try !$0.call("SUBSCRIBE", "news").hasPrefix("-") })
        let last = try RESPCaller(server)
        #expect(try last.call("SUBSCRIBE", "news") == "-ERR max number of clients reached")
        #expect(last.client.waitForEnd().isOver)
        withExtendedLifetime(subscribers) {}
    }

    @Test func `counts the listeners behind a trusted proxy by their own networks`() throws {
        let server = try Server.start(Self.small + ["--trusted-proxy", "127.0.0.1"])
        let first = try subscribers(server, "X-Forwarded-For: 2001:db8::1\r\n")
        #expect(first.count == 186)
        #expect(try subscribers(server, "X-Forwarded-For: 2001:db8::2\r\n").isEmpty)
        #expect(try subscribers(server, "X-Forwarded-For: 2001:db8:0:1::1\r\n").count >= 4)
        let pool = try (0..<7).map { _ in try server.connect() }
        #expect(try pool.allSatisfy(isServed))
        withExtendedLifetime(first) {}
    }

    /// 1 MiB of client memory has room for 576 streams beside the reserve and the reply blocks.
    @Test(arguments: IODriver.allCases)
    func `counts HTTP/2 streams as client memory, and keeps some for requests`(
        _ io: IODriver
    ) throws {
        let server = try Server.start(
            io: io, ["--max-connections", "3", "--client-memory", "1MiB", "--max-value", "64KiB"])
        let link = HTTP2Link(try server.connect())
        var ids: [Int32] = []
        while ids.count < 768 {
            let id = link.http.submit("GET", "/t/subscribe/k")
            try #require(try link.run { $0.replies[id]?.text.isEmpty == false })
            _ = try link.request("GET", "/health")
            if link.http.replies[id]?.code != nil { break }
            ids.append(id)
        }
        #expect((500...576 * 19 / 20).contains(ids.count))
        #expect(
            try link.request("POST", "/auth/a", body: "{\"secret\":\"a secret\"}").status == "200")
        #expect(try RESPCaller(server).call("INFO", "clients").contains("connected_clients:2\r\n"))
    }
}
