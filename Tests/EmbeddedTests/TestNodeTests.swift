import EmbeddedNode
import Testing

@Suite("The test node") struct TestNodeTests {
    @Test func `it serves HTTP and Redis' protocol, on any shard`() {
        let node = TestNode(shards: 2)
        let key = node.key(onShard: 1)
        #expect(node.connect(as: "alice").call("PUT /default/key/\(key)", value(17))?.status == 201)
        #expect(node.connectRedis(toShard: 1).call("GET \(key)") == "17")
    }

    /// The example in the README.
    @Test func `a read that waits for memory is refused after its token is revoked`() {
        let node = TestNode(shards: 2)
        let alice = node.connect(as: "alice")
        alice.require("POST /inbox/append/alice", value(ofBytes: 100_000))
        let memory = node.fillClientMemory()
        #expect(alice.call("GET /inbox/entries/alice") == nil)
        node.revoke("alice")
        memory.release()
        node.run(forMs: 100)
        #expect(alice.reply?.status == 503)
    }

    @Test func `a shard that gets no turn does nothing`() {
        let node = TestNode(shards: 2)
        let redis = node.connectRedis(toShard: 0)
        node.shards[1].pause()
        #expect(redis.call("SET \(node.key(onShard: 0)) 1") == "OK")
        #expect(redis.call("SET \(node.key(onShard: 1)) 1") == nil)
        node.shards[1].step()
        node.shards[0].step()
        #expect(redis.reply == "OK")
    }

    @Test func `time passes only when the test says so`() {
        let node = TestNode()
        let redis = node.connectRedis()
        redis.call("SET a 1 EX 60")
        node.run(forMs: 59_000)
        #expect(redis.call("GET a") == "1")
        node.run(forMs: 1000)
        #expect(redis.call("GET a") == "nil")
    }

    @Test func `a restart finds what the disk has`() {
        let node = TestNode()
        let redis = node.connectRedis()
        redis.call("SET a 1")
        node.restart()
        #expect(redis.isClosed)
        #expect(node.connectRedis().call("GET a") == "1")
    }

    @Test func `the members of a cluster share plain writes, counters and logs`() {
        let cluster = TestCluster(nodes: 3)
        #expect(cluster[0].connectRedis().call("SET a 1") == "OK")
        #expect(cluster[1].connectRedis().call("INCR a") == "2")
        #expect(cluster[2].connectRedis().call("INCR a") == "3")
        cluster[0].connect(as: .backend).require("POST /inbox/append/alice", value(17))
        let page = cluster[2].connect(as: .backend).call("GET /inbox/entries/alice")
        #expect(page?.json?["entries"]?[0]?["value"]?.int == 17)
    }

    /// The second example in the README.
    @Test func `a member that lags gets no write of the others`() {
        let cluster = TestCluster(nodes: 2)
        cluster.threads[1].isLagging = true
        cluster[0].connect(as: "alice").require("PUT /notes/key/a", value(1))
        #expect(cluster[1].connect(as: "bob").call("GET /notes/key/a")?.status == 404)
    }
}
