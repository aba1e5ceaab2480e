import EmbeddedNode
import TestClient
import Testing

/// Threads take their steps in random order and at random speeds, while clients count, transfer and
/// append. Whatever the order, each client must see its own writes, and no total may be off.
///
/// `NEEDLETAIL_SEED` chooses other orders.
@Suite("Turns in random order") struct RandomTurnsTests {
    private static let accounts = ["a", "b", "c", "d"]
    private static let roundCount = 40

    /// One client of each kind, on one node.
    private struct Clients {
        let counter: RedisConnection
        let bank: RedisConnection
        let own: HTTPConnection
        let appender: HTTPConnection
    }

    @Test(arguments: 0..<UInt64(6))
    func `no order of turns loses, repeats or reorders a write`(run: UInt64) {
        var random = SeededRandom(seed: testSeed &+ run)
        var options = ["fsync": random.roll(2) == 0 ? "always" : "everysec"]
        if random.roll(2) == 0 { options["test-scarcity"] = "" }
        let cluster = run % 2 == 0 ? nil : TestCluster(shards: 2, options: options)
        let nodes = cluster?.nodes ?? [TestNode(shards: 3, options: options)]
        let clients = (0..<2).map { connect(to: nodes[$0 % nodes.count], as: $0, using: &random) }
        clients[0].bank.call("MSET a 0 b 0 c 0 d 0")
        for round in 1...Self.roundCount {
            for (index, own) in clients.enumerated() {
                send(round, of: index, by: own, using: &random)
            }
            nodes[0].slowDown(usPerClockReading: [0.1, 5, 50][random.roll(3)])
            for _ in 0..<random.roll(40) { nodes[0].stepAtRandom(using: &random) }
        }
        for _ in 0..<3000 { nodes[0].stepAtRandom(using: &random) }
        nodes[0].slowDown(usPerClockReading: 0.1)
        nodes[0].run(forMs: 1000)
        let seed: Comment = "NEEDLETAIL_SEED=\(testSeed)"
        expectRightReplies(to: clients, seed)
        if cluster == nil { nodes[0].restart(cuttingPower: options["fsync"] == "always") }
        for node in nodes { expectAllWrites(on: node, seed) }
    }

    private func connect(to node: TestNode, as index: Int, using random: inout SeededRandom)
        -> Clients
    {
        let shards = (0..<4).map { _ in random.roll(node.shards.count) }
        return Clients(
            counter: node.connectRedis(toShard: shards[0]),
            bank: node.connectRedis(toShard: shards[1]),
            own: node.connect(as: "user\(index)", toShard: shards[2]),
            appender: node.connect(as: .backend, toShard: shards[3]))
    }

    private func send(
        _ round: Int, of index: Int, by clients: Clients, using random: inout SeededRandom
    ) {
        let (from, to) = (Self.accounts[random.roll(4)], Self.accounts[random.roll(4)])
        let key = "/notes/key/\(index)-\(random.roll(5))"
        clients.counter.send("INCR counter")
        clients.bank.send(
            "MULTI", "DECRBY \(from) \(round)", "INCRBY \(to) \(round)", "MGET a b c d", "EXEC")
        clients.own.send("PUT \(key)", value(round))
        clients.own.send("GET \(key)")
        clients.appender.send("POST /inbox/append/all", value(1000 * index + round))
    }

    private func expectRightReplies(to clients: [Clients], _ seed: Comment) {
        let counts = clients.map { $0.counter.replies.compactMap { Int($0) } }
        #expect(counts.joined().sorted() == Array(1...2 * Self.roundCount), seed)
        for (own, counts) in zip(clients, counts) {
            #expect(counts == counts.sorted(), seed)
            let totals = own.bank.replies.filter { $0 != "OK" && $0 != "QUEUED" }.map(total)
            #expect(totals == Array(repeating: 0, count: Self.roundCount), seed)
            let values = (1...Self.roundCount).flatMap { ["\($0)", "\($0)"] }
            #expect(own.own.replies.map(\.value) == values, seed)
            #expect(own.appender.statuses == Array(repeating: 201, count: Self.roundCount), seed)
        }
    }

    private func expectAllWrites(on node: TestNode, _ seed: Comment) {
        let redis = node.connectRedis()
        #expect(redis.call("GET counter") == "\(2 * Self.roundCount)", seed)
        #expect(redis.call("MGET a b c d").flatMap(total) == 0, seed)
        let entries =
            node.connect(as: .admin).call("GET /inbox/entries/all?limit=100")?.entries ?? []
        for index in 0..<2 {
            let own = entries.filter { $0 / 1000 == index }.map { $0 % 1000 }
            #expect(own == Array(1...Self.roundCount), seed)
        }
    }

    /// The sum of the last four numbers in a reply; nil if it has fewer.
    private func total(of reply: String) -> Int? {
        let numbers = reply.split { " []".contains($0) }.compactMap { Int($0) }
        return numbers.count < 4 ? nil : numbers.suffix(4).reduce(0, +)
    }
}
