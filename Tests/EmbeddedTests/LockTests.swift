import EmbeddedNode
import Testing

@Suite("Locks") struct LockTests {
    @Test(arguments: [0, 1])
    func `requests for a locked key run in the order of their arrival`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard)
        let lock = node.lock(key)
        let (first, reader, last) = (
            node.connectRedis(), node.connect(as: .admin), node.connectRedis()
        )
        #expect(first.call("SET \(key) 1") == nil)
        #expect(reader.call("GET /default/key/\(key)") == nil)
        #expect(last.call("APPEND \(key) 2") == nil)
        #expect(
            node.connectRedis().call("GET \(node.key(onShard: shard, prefix: "free"))") == "nil")
        lock.release()
        node.runUntilIdle()
        #expect(reader.reply?.value == #""1""#)
        #expect(first.call("GET \(key)") == "12")
    }

    /// The argument says after how many turns the others come.
    @Test(arguments: 0..<8)
    func `nobody sees half of a transaction, not even after a kill`(turns: Int) {
        let node = TestNode()
        let (a, b) = (node.key(onShard: 0), node.key(onShard: 1))
        let (writer, reader) = (node.connectRedis(), node.connectRedis(toShard: 1))
        writer.call("MSET \(a) 0 \(b) 0")
        writer.send("MULTI", "INCR \(a)", "INCR \(b)", "EXEC")
        for turn in 0..<turns { node.shards[turn % 2].step() }
        #expect(["[0 0]", "[1 1]"].contains(reader.call("MGET \(b) \(a)")))
        writer.send("MULTI", "INCR \(a)", "INCR \(b)", "EXEC")
        for turn in 0..<turns { node.shards[turn % 2].step() }
        let isAcknowledged = writer.reply == "[2 2]"
        node.restart()
        let found = node.connectRedis().call("MGET \(a) \(b)")
        #expect(found == "[2 2]" || (found == "[1 1]" && !isAcknowledged))
    }

    @Test func `a write that waited for a transaction's long read survives a kill`() {
        let node = TestNode(shards: 1)
        let (redis, alice) = (node.connectRedis(), node.connect(as: "alice"))
        redis.send(words: ["SADD", "large"] + (0..<8000).map { "\($0)" })
        node.stepUntil { redis.reply != nil }
        let lock = node.lock("a")
        redis.send("MULTI", "GET a", "SMEMBERS large", "EXEC")
        node.runUntilIdle()
        #expect(alice.call("PUT /default/key/a", value(1)) == nil)
        lock.release()
        node.stepUntil { alice.reply != nil }
        #expect(alice.reply?.status == 201)
        node.restart()
        #expect(node.connectRedis().call("GET a") == "1")
    }

    @Test func `transactions that name their keys in opposite orders both end`() {
        let node = TestNode()
        let (a, b) = (node.key(onShard: 0), node.key(onShard: 1))
        let (one, other) = (node.connectRedis(toShard: 0), node.connectRedis(toShard: 1))
        one.send("MSET \(a) 1 \(b) 1")
        other.send("MSET \(b) 2 \(a) 2")
        node.runUntilIdle()
        #expect(one.reply == "OK" && other.reply == "OK")
        #expect(["[1 1]", "[2 2]"].contains(one.call("MGET \(a) \(b)")))
    }

    @Test func `FLUSHDB waits for a lock`() {
        let node = TestNode()
        let redis = node.connectRedis()
        redis.call("SET a 1")
        let lock = node.lock("a")
        #expect(redis.call("FLUSHDB") == nil)
        lock.release()
        node.runUntilIdle()
        #expect(redis.call("DBSIZE") == "0")
    }

    @Test(arguments: [1, 2])
    func `a FLUSHDB that waits deletes no later write of its own pipeline`(shards: Int) {
        let node = TestNode(shards: shards)
        let redis = node.connectRedis()
        let lock = node.lock("other")
        redis.send("FLUSHDB", "SET a 1")
        node.runUntilIdle()
        lock.release()
        node.runUntilIdle()
        #expect(redis.call("GET a") == "1")
    }

    // MARK: Changes of other nodes

    @Test func `a change of a locked key waits, and then goes before the requests in line`() {
        let cluster = TestCluster(shards: 1)
        let (here, there) = (cluster[0].connect(as: "alice"), cluster[1].connect(as: "alice"))
        here.require("PUT /notes/key/a", value(1))
        let lock = cluster[0].lock("a", in: "notes")
        let subscriber = cluster[0].connect(as: "bob")
        subscriber.call("GET /notes/subscribe")
        here.call("GET /notes/key/a")
        for number in [2222, 3333] { there.require("PUT /notes/key/a", value(number)) }
        there.require("PUT /notes/key/b", value(4444))
        #expect(subscriber.reply?.text.contains("4444") == true)
        #expect(subscriber.reply?.text.contains("2222") == false)
        lock.release()
        cluster.runUntilIdle()
        #expect(here.reply?.value == "3333")
    }

    @Test func `a node does not claim a parked change`() {
        let cluster = TestCluster()
        let lock = cluster[0].lock("a")
        let writer = cluster[1].connectRedis()
        writer.call("SET a 1")
        let hasReceived = cluster.threads[0].requestBarrier(.received)
        let hasMerged = cluster.threads[0].requestBarrier(.merged)
        cluster.threads[0].send(.sync(number: 1, atMs: 0))
        #expect(writer.call("WAIT 1 0") == nil)
        #expect(hasReceived() && !hasMerged())
        #expect(cluster.threads[0].syncedShardCount == 1)
        lock.release()
        cluster.runUntilIdle()
        #expect(hasMerged())
        #expect(cluster.threads[0].syncedShardCount == 2)
        #expect(writer.reply == "1")
    }

    @Test func `a count of a strong table waits for a parked change on any shard`() {
        let cluster = TestCluster(options: ["consistency": "strong"])
        let key = cluster[0].key(onShard: 1, in: "bank")
        let there = cluster[1].connect(as: "alice")
        there.require("PUT /bank/key/first", value(1))
        let lock = cluster[0].lock(key, in: "bank")
        there.require("PUT /bank/key/\(key)", value(1))
        let here = cluster[0].connect(as: "alice")
        #expect(here.call("GET /bank/count") == nil)
        lock.release()
        cluster.runUntilIdle()
        #expect(here.reply?.json?["count"]?.int == 2)
    }
}
