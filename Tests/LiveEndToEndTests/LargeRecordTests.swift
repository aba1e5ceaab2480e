import TestClient
import Testing

/// Short requests about large stored values.
@Suite(.serialized) struct `Large records` {
    private func start(shards: Int = 2) throws -> Server {
        try NodeConfig(io: .epoll, shards: shards).start([
            "--client-memory", "16MiB", "--max-value", "4MiB", "--test-routes",
        ])
    }

    private func hasGrown(_ server: Server, from beforeKiB: Int) -> Bool {
        !server.stats.isSanitized && server.stats.residentPeakKiB - beforeKiB > 64 << 10
    }

    /// The events of 3 MB can't be copied for their subscriber, and the zeros are short.
    @Test(arguments: [(500_000, "x", 400), (3_000_000, "x", 60), (3000, "\0", 8000)])
    func `a transaction of small changes to a value with a listener takes little memory`(
        _ size: Int, _ letter: String, _ changes: Int
    ) throws {
        let server = try start()
        let redis = try RESPCaller(server)
        _ = try redis.call("SET", "k", String(repeating: letter, count: size))
        let feed = try Feed(try server.connect(), "/default/subscribe/k")
        #expect(try feed.next()?.isInitial == true)
        let before = server.stats.residentPeakKiB
        _ = try redis.call("MULTI")
        for _ in 0..<changes { _ = try redis.call("SETRANGE", "k", "0", "y") }
        #expect(try redis.call("EXEC").hasSuffix("\(size)]"))
        var last = try feed.next(1)[0]
        while last.version != changes + 1 { last = try feed.next(1)[0] }
        #expect(last.data.utf8.count > size)
        #expect(!hasGrown(server, from: before))
    }

    @Test func `replies to PATCH that nobody reads stay within the memory for clients`() throws {
        let server = try start()
        let alice = Caller(try server.connect(), try server.token("alice", "alice's secret"))
        expect(
            201, try alice.put("/t/key/k", "{\"a\":\"\(String(repeating: "x", count: 3 << 20))\"}"))
        let before = server.stats.residentPeakKiB
        let patch = Client.requestBytes(
            "PATCH", "/t/key/k", alice.credentials, body: Array("{}".utf8))
        let crowd = try (0..<40).map { _ in try server.connect(receiveBuffer: 4096) }
        for client in crowd { try client.send(patch + patch) }
        for client in crowd { #expect(try client.waitForData()) }
        #expect(!hasGrown(server, from: before))
    }

    @Test(arguments: [1, 2])
    func `a PUT does not overtake the patches of a large value`(_ shards: Int) throws {
        let server = try start(shards: shards)
        let alice = Caller(try server.connect(), try server.token("alice", "alice's secret"))
        expect(
            201, try alice.put("/t/key/k", "{\"a\":\"\(String(repeating: "x", count: 1 << 20))\"}"))
        let patch = Client.requestBytes(
            "PATCH", "/t/key/k", alice.credentials, body: Array("{}".utf8))
        let put = Client.requestBytes(
            "PUT", "/t/key/k", alice.credentials, body: Array("{\"value\":1}".utf8))
        for _ in 0..<2 {
            let client = try server.connect()
            try client.send(patch + patch + patch + put)
            #expect(try (0..<4).map { _ in try client.reply().status } == [200, 200, 200, 201])
            expect(
                201,
                try alice.put("/t/key/k", "{\"a\":\"\(String(repeating: "y", count: 1 << 20))\"}"))
        }
    }

    @Test(.alsoMeasures)
    func `HEAD of a large sorted set gives its length without rendering it each time`() throws {
        let server = try start()
        let redis = try RESPCaller(server)
        _ = try redis.call(["ZADD", "z"] + (0..<20_000).flatMap { ["\($0).1", "m\($0)"] })
        let start = server.stats.ticks
        let whole = try server.request("GET", "/key/z")
        let once = server.stats.ticks - start + 1
        let renderedOnce = try server.testCount("rendered_bytes")
        #expect(whole.text.contains("{\"member\":\"m1\",\"score\":1.1}"))
        for client in try (0..<2).map({ _ in try server.connect() }) {
            for _ in 0..<100 {
                let length = try client.request("HEAD", "/key/z").header("content-length")
                #expect(length == "\(whole.body.count)")
            }
        }
        if isMeasuring { #expect(server.stats.ticks - start < 20 * once) }
        #expect(try server.testCount("rendered_bytes") < 20 * renderedOnce)
    }

    @Test func `a value whose JSON can never fit is refused at once, or shown without it`() throws {
        let server = try start()
        let redis = try RESPCaller(server)
        _ = try redis.call("SETRANGE", "k", "3000000", "x")
        #expect(try server.request("GET", "/key/k").status == 413)
        #expect(try server.request("GET", "/default/store").json?["k"]?["too_long"]?.bool == true)
        let feed = try Feed(try server.connect(), "/default/subscribe/k")
        _ = try (1...2).map { version in
            let event = try feed.next(1)[0]
            #expect(event.version == version && event.json?["value"]?["too_long"]?.bool == true)
            return try redis.call("APPEND", "k", "x")
        }
    }

    @Test func `a subscription that waits for memory ends with its client`() throws {
        let server = try start()
        let redis = try RESPCaller(server)
        _ = try redis.call("SET", "k", String(repeating: "x", count: 3 << 20))
        // A queue keeps its memory until EXEC.
        _ = try redis.call("MULTI")
        while try !redis.call("SET", "q", String(repeating: "x", count: 100_000)).hasPrefix("-") {}
        let feed = try Feed(try server.connect(), "/default/subscribe/k")
        #expect(try feed.isQuiet(forMs: 100))
        feed.close()
        let sleeps = becomes {
            let waits = server.stats.waits
            nap(ms: 500)
            return server.stats.waits - waits < 8
        }
        #expect(sleeps)
    }

    @Test func `a user gets an error for a reply that would take long to copy`() throws {
        let alice = try TableNode.shared(NodeConfig.few[0]).asAliceOverRESP()
        _ = try alice.call("HSET", "repeated", "f", String(repeating: "x", count: 1 << 20))
        let fields = [String](repeating: "f", count: 80)
        #expect(try alice.call(["HMGET", "repeated"] + fields).hasSuffix("ask for it in parts"))
        #expect(try alice.call("DEL", "repeated") == "1")
        let names = [String](repeating: "client", count: 513)
        #expect(try alice.call(["COMMAND", "DOCS"] + names).hasPrefix("-ERR at most 512 commands"))
    }
}
