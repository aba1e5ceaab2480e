import EmbeddedNode
import Testing

/// What requests meet at the moment when a table gets its first log, and so becomes ordered.
@Suite("Ordering a table") struct OrderingTests {
    @Test func `a write that is drafted again stays before the first append`() {
        let cluster = TestCluster()
        let (redis, other) = (cluster[0].connectRedis(), cluster[1].connect(as: .admin))
        redis.call("SELECT again")
        cluster.threads[0].holdsProposals = true
        redis.send("XTRIM k MAXLEN 0", "XADD k 1-1 a 1")
        cluster.runUntilIdle()
        other.require("POST /noise/append/log", value(1))
        cluster.threads[0].holdsProposals = false
        cluster.run(forMs: 200)
        redis.call("XLEN k")
        #expect(redis.replies == ["OK", "0", "1-1", "1"])
    }

    @Test func `a transaction replaces a value by the first log`() {
        let cluster = TestCluster()
        let redis = cluster[0].connectRedis()
        redis.send("SELECT replaced", "SET k 1", "MULTI", "DEL k", "XADD k 1-1 a 1", "EXEC")
        cluster.run(forMs: 200)
        #expect(redis.reply == "[1 1-1]")
        #expect(redis.call("XLEN k") == "1")
    }

    @Test(arguments: [[0], [1], [0, 1]])
    func `a blocked client is told that nobody will serve it`(shards: [Int]) {
        let cluster = TestCluster()
        let keys = shards.map { cluster[0].key(onShard: $0, in: "jobs") }
        let worker = cluster[0].connectRedis()
        worker.call("SELECT jobs")
        #expect(worker.call("BLPOP \(keys.joined(separator: " ")) 0") == nil)
        cluster[0].connect(as: .admin).require("POST /jobs/append/log", value(1))
        #expect(worker.reply?.contains("strong and ordered tables") == true)
    }

    @Test func `refused appends to a counter order nothing, and lose no increment`() {
        let cluster = TestCluster()
        let counters = cluster.nodes.map { $0.connectRedis() }
        let admins = cluster.nodes.map { $0.connect(as: .admin) }
        for redis in counters { redis.call("SELECT counters") }
        counters[0].call("SET n 0")
        for _ in 0..<3 {
            for admin in admins { admin.send("POST /counters/append/n", value(1)) }
            for redis in counters { redis.send("INCR n") }
            cluster.run(forMs: 200)
        }
        #expect(admins.flatMap(\.statuses) == Array(repeating: 409, count: 6))
        #expect(counters.map { $0.call("GET n") } == ["6", "6"])
        #expect(admins[1].call("GET /counters")?.json?["consistency"]?.string == "eventual")
    }

    @Test func `a node that was behind does not trim an append by the old keep`() {
        let cluster = TestCluster()
        let admins = cluster.nodes.map { $0.connect(as: .admin) }
        admins[0].require("PUT /inbox", #"{"keep":2,"consistency":"ordered"}"#)
        cluster.threads[1].isLagging = true
        admins[0].require("PUT /inbox", #"{"keep":0}"#)
        for number in 1...3 { admins[0].require("POST /inbox/append/a", value(number)) }
        #expect(admins[1].call("POST /inbox/append/a", value(4)) == nil)
        cluster.threads[1].isLagging = false
        cluster.run(forMs: 200)
        for admin in admins {
            #expect(admin.call("GET /inbox/entries/a")?.entries == [1, 2, 3, 4])
        }
    }
}
