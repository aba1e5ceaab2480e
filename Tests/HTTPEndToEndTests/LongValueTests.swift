import TestClient
import Testing

/// A node that has little memory for its clients, and clients who want much of it.
@Suite(.serialized) struct `Long values and little memory` {
    private static let options = ["--client-memory", "16MiB", "--max-value", "2MiB"]
    private static let long = String(repeating: "x", count: 1 << 20)

    private func used(_ server: Server) throws -> Int {
        try server.request("GET", "/metrics").json?["client_memory"]?["used_bytes"]?.int ?? -1
    }

    /// Whether the node stops polling: at once when measuring, otherwise at some time.
    private func fallsAsleep(_ server: Server) -> Bool {
        becomes(withinMs: isMeasuring ? 0 : waitMsMax) {
            let waits = server.stats.waits
            nap(ms: 300)
            return server.stats.isSanitized || server.stats.waits - waits < 100
        }
    }

    /// What a crowd asks for that then reads nothing of it.
    private static let greedy: [(about: String, request: [UInt8])] = [
        ("GET, pipelined", (0..<50).flatMap { _ in Client.requestBytes("GET", "/t/key/a") }),
        ("a stream", Client.requestBytes("GET", "/t/subscribe/a")),
        ("the store", Client.requestBytes("GET", "/t/store")),
        ("a page of the store", Client.requestBytes("GET", "/t/store?limit=10")),
        (
            "many keys",
            Client.requestBytes(
                "POST", "/t/keys", "Content-Type: application/json\r\n",
                body: Array("[\"a\",\"b\",\"c\",\"d\"]".utf8))
        ),
    ]

    @Test(arguments: NodeConfig.few, 0..<5)
    func `a crowd that does not read one long record makes the node hold it once`(
        _ config: NodeConfig, _ kind: Int
    ) throws {
        let (about, request) = Self.greedy[kind]
        let server = try config.start(Self.options)
        let alice = Caller(try server.connect(), try server.token("alice", "alice's secret"))
        for key in ["a", "b", "c", "d"] {
            expect(201, try alice.put("/t/key/\(key)", "\"\(Self.long)\""))
        }
        let before = server.stats.resetPeakKiB()
        let crowd = try (0..<40).map { _ in try server.connect(receiveBuffer: 4096) }
        for client in crowd { try client.send(request) }
        for client in crowd { #expect(try client.waitForData(), "\(about)") }
        let grown = server.stats.residentPeakKiB - before
        print("\(about), 40 times a record of 1 MiB, \(config): \(grown) KiB more")
        // What clients may hold, and the buffers that every busy node has.
        #expect(server.stats.isSanitized || grown < (16 + 16) << 10, "\(about)")
        // Others are served, also the same record.
        expect(201, try alice.put("/t/key/small", "1"))
        let other = try server.connect()
        #expect(try other.request("GET", "/t/key/small").status == 200)
        #expect(try other.request("GET", "/t/key/a").body.count > 1 << 20)
        for client in crowd { client.reset() }
        #expect(try becomes { try used(server) < 1 << 20 }, "\(about)")
    }

    @Test(arguments: NodeConfig.few)
    func `parallel reads of more long values than there is memory for are all answered`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(Self.options)
        let alice = Caller(try server.connect(), try server.token("alice", "alice's secret"))
        for key in 0..<24 { expect(201, try alice.put("/t/key/k\(key)", "\"\(Self.long)\"")) }
        let port = server.port
        let replies = try atOnce(24) { number -> String in
            guard let client = try? Client(port: port) else { return "not connected" }
            for round in 0..<3 {
                let key = (number + round * 7) % 24
                guard let reply = try? client.request("GET", "/t/key/k\(key)") else {
                    return "cut off"
                }
                if reply.status != 200 || reply.body.count < 1 << 20 { return "\(reply.status)" }
            }
            return "all"
        }
        #expect(replies.allSatisfy { $0 == "all" }, "\(replies)")
    }

    @Test(.alsoMeasures, arguments: NodeConfig.few)
    func `who asks for a long value while others hold all memory gets it when they go`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(Self.options)
        let alice = Caller(try server.connect(), try server.token("alice", "alice's secret"))
        for key in 0..<14 { expect(201, try alice.put("/t/key/k\(key)", "\"\(Self.long)\"")) }
        expect(201, try alice.put("/t/key/small", "1"))
        let holders = try (0..<13).map { number in
            let client = try server.connect(receiveBuffer: 4096)
            // More than sockets hold.
            let request = Client.requestBytes("GET", "/t/key/k\(number)")
            try client.send((0..<20).flatMap { _ in request })
            return client
        }
        // One address gets all but the reserve of 3 MiB, less a part of a value.
        #expect(try becomes { try used(server) > 8 << 20 })
        let reader = try server.connect()
        try reader.send(Client.requestBytes("GET", "/t/key/k13"))
        let subscriber = try server.connect()
        try subscriber.send(Client.requestBytes("GET", "/t/subscribe/k13"))
        #expect(try server.request("GET", "/t/key/small").status == 200)
        for holder in holders { holder.reset() }
        #expect(try reader.reply().status == 200)
        let feed = try Feed(readingFrom: subscriber)
        #expect(try feed.next()?.value?.count == Self.long.count + 2)
        // With everybody gone the node holds nothing, and sleeps.
        reader.reset()
        subscriber.reset()
        #expect(try becomes { try used(server) < 1 << 20 })
        #expect(fallsAsleep(server))
    }

    @Test(.alsoMeasures)
    func `clients that stop reading hold no more than the limit, whichever shard has the keys`()
        throws
    {
        let server = try NodeConfig(io: .uring, shards: 2).start(Self.options)
        let alice = Caller(try server.connect(), try server.token("alice", "alice's secret"))
        expect(201, try alice.put("/t/key/small", "1"))
        for key in 0..<32 { expect(201, try alice.put("/t/key/k\(key)", "\"\(Self.long)\"")) }
        let holders = try (0..<32).map { number in
            let client = try server.connect(receiveBuffer: 4096)
            // From now on its shard knows the table, and takes the short way to it.
            #expect(try client.request("GET", "/t/key/small").status == 200)
            let request = Client.requestBytes("GET", "/t/key/k\(number)")
            try client.send((0..<20).flatMap { _ in request })
            return client
        }
        #expect(try becomes { try used(server) > 8 << 20 })
        var most = 0
        for _ in 0..<100 {
            most = max(most, try used(server))
            nap(ms: 2)
        }
        #expect(most < 14 << 20)
        // With everybody gone the node holds nothing, and sleeps.
        for holder in holders { holder.reset() }
        #expect(try becomes { try used(server) < 1 << 20 })
        #expect(fallsAsleep(server))
    }

    @Test func `nobody is refused memory for a text that is kept only for the next reader`() throws
    {
        let server = try NodeConfig(io: .uring, shards: 1).start(Self.options)
        let alice = Caller(try server.connect(), try server.token("alice", "alice's secret"))
        let redis = try RESPCaller(server)
        let part = String(Self.long.prefix(100_000))
        #expect(try redis.call("MULTI") == "OK")
        // All but 2 MiB and a little. Then the reply to a long write, and at once what fills the rest.
        for _ in 0..<49 { #expect(try redis.call("SET", "queued", part) == "QUEUED") }
        expect(201, try alice.put("/t/key/a", "\"\(Self.long)\""))
        while try redis.call("SET", "queued", part) == "QUEUED" {}
        let memory = try server.request("GET", "/metrics").json?["client_memory"]
        let limit = try #require(memory?["limit_bytes"]?.int)
        #expect(try becomes { try used(server) > limit - 900_000 })
    }

    /// Among the long forms: who has stopped reading is known after seconds.
    @Test(.enabled(if: isSoak))
    func `an upload gets the memory of clients that have stopped reading`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start(Self.options)
        let token = try server.token("alice", "alice's secret")
        let alice = Caller(try server.connect(), token)
        for key in 0..<11 { expect(201, try alice.put("/t/key/k\(key)", "\"\(Self.long)\"")) }
        let holders = try (0..<11).map { number in
            let client = try server.connect(receiveBuffer: 4096)
            let request = Client.requestBytes("GET", "/t/key/k\(number)")
            try client.send((0..<20).flatMap { _ in request })
            return client
        }
        #expect(try becomes { try used(server) > 10 << 20 })
        let longer = "\"\(Self.long)\(Self.long.dropLast(100))\""
        let isStored = try becomes(everyMs: 50) {
            // A refusal ends the connection.
            let writer = Caller(try server.connect(), token)
            return (try? writer.put("/t/key/new", longer))?.status == 201
        }
        #expect(isStored)
        for holder in holders { holder.reset() }
    }
}

/// Among the long forms: it waits for seconds.
@Test(.enabled(if: isSoak))
func `a read that finds no memory is refused after seconds, also behind a stream that waits`()
    throws
{
    let server = try NodeConfig(io: .uring, shards: 1).start([
        "--client-memory", "16MiB", "--max-value", "2MiB",
    ])
    let long = String(repeating: "x", count: 1 << 20)
    let alice = Caller(try server.connect(), try server.token("alice", "alice's secret"))
    for key in ["a", "b"] { expect(201, try alice.put("/t/key/\(key)", "\"\(long)\"")) }
    // A queue keeps its memory until EXEC.
    let redis = try RESPCaller(server)
    let part = String(long.prefix(100_000))
    #expect(try redis.call("MULTI") == "OK")
    while try !redis.call("SET", "queued", part).hasPrefix("-") {}
    let subscriber = try server.connect()
    try subscriber.send(Client.requestBytes("GET", "/t/subscribe/a"))
    #expect(try server.request("GET", "/health").status == 200)
    #expect(try server.request("GET", "/t/key/b").status == 503)
}

@Test func `a list that finds no memory gets one refusal, and the next request its own reply`()
    throws
{
    let server = try Server.start([
        "--client-memory", "16MiB", "--max-value", "2MiB", "--test-routes", "--test-limit",
        "idle-timeout=12h",
    ])
    let redis = try RESPCaller(server)
    #expect(try redis.call("SET", "k", "v") == "OK")
    #expect(try redis.call("MULTI") == "OK")
    while try !redis.call("SET", "queued", String(repeating: "x", count: 4000)).hasPrefix("-") {}
    let client = try server.connect()
    try client.send(
        Client.requestBytes("GET", "/default/keys") + Client.requestBytes("GET", "/health"))
    // The node waits some seconds for memory.
    try eventually {
        try server.advanceClock(ms: 5000)
        return (try? client.waitForData(withinMs: 100)) == true
    }
    #expect(try client.reply().status == 503)
    #expect(try client.reply().text.contains("healthy"))
}

/// The same over RESP.
@Suite(.serialized) struct `Long replies to Redis clients` {
    private static let options = ["--client-memory", "16MiB", "--max-value", "2MiB"]
    private static let long = String(repeating: "x", count: 1 << 20)

    @Test(arguments: NodeConfig.few)
    func `a reply longer than the node may hold is one error, and the next is the next command's`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(Self.options)
        let redis = try RESPCaller(server)
        let keys = (0..<14).map { "k\($0)" }
        for key in keys { #expect(try redis.call("SET", key, Self.long) == "OK") }
        #expect(try redis.call(["MGET"] + keys).hasPrefix("-OOM "))
        #expect(try redis.call("PING") == "PONG")
        // One value many times is held once.
        try redis.send(["MGET"] + Array(repeating: "k1", count: 20))
        guard case .array(let values) = try redis.receive() else {
            Issue.record("no values")
            return
        }
        #expect(values.count == 20)
        #expect(values.allSatisfy { RESPCaller.text($0).utf8.count == 1 << 20 })
        #expect(try redis.call("MULTI") == "OK")
        for _ in 0..<20 { #expect(try redis.call("GET", "k2") == "QUEUED") }
        #expect(try redis.call("STRLEN", "k2") == "QUEUED")
        try redis.send(["EXEC"])
        guard case .array(let replies) = try redis.receive() else {
            Issue.record("no replies")
            return
        }
        #expect(replies.count == 21)
        #expect(RESPCaller.text(replies[0]).utf8.count == 1 << 20)
        #expect(RESPCaller.text(replies[20]) == "\(1 << 20)")
        #expect(try redis.call("GETRANGE", "k1", "0", "3") == "xxxx")
    }

    @Test(arguments: NodeConfig.few)
    func `a long range of a list is what was pushed, whatever the elements' lengths`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(Self.options)
        let redis = try RESPCaller(server)
        var elements = (0..<4000).map { "\($0)" + String(repeating: "e", count: $0 % 97) }
        elements[7] = ""
        elements[2000] = String(repeating: "long", count: 50_000)
        elements[2001] = String(repeating: "y", count: 65_523)
        for from in stride(from: 0, to: elements.count, by: 500) {
            _ = try redis.call(["RPUSH", "l"] + elements[from..<from + 500])
        }
        for range in [0..<4000, 3..<3990, 1999..<2002] {
            try redis.send(["LRANGE", "l", "\(range.lowerBound)", "\(range.upperBound - 1)"])
            guard case .array(let values) = try redis.receive() else {
                Issue.record("no elements")
                return
            }
            #expect(values.map(RESPCaller.text) == Array(elements[range]), "\(range)")
        }
        #expect(try redis.call("PING") == "PONG")
    }

    @Test func `what a client makes its connection remember is bounded`() throws {
        let server = try NodeConfig.few[0].start(Self.options)
        let redis = try RESPCaller(server)
        // Longer than a key can be: nobody's, and nothing to remember.
        for number in 0..<20 { #expect(try redis.call("WATCH", "\(number)" + Self.long) == "OK") }
        #expect(try redis.call("CLIENT", "SETNAME", Self.long).hasPrefix("-ERR "))
        #expect(try redis.call("MULTI") == "OK")
        var queued = 0
        // Short commands can always arrive, so it is the queue that refuses them.
        let value = String(Self.long.prefix(32 << 10))
        while try redis.call("SET", "k", value) == "QUEUED" { queued += value.utf8.count }
        #expect(((1 << 20)..<(12 << 20)).contains(queued))
        #expect(try redis.call("EXEC").hasPrefix("-EXECABORT "))
        #expect(try redis.call("SET", "k", Self.long) == "OK")
    }
}
