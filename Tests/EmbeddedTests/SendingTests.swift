import Cluster
import EmbeddedNode
import Keyspace
@testable import Replication
import Testing

/// What a shard tells the cluster thread is true: which changes it has sent, synced and merged.
@Suite("Sending and merging") struct SendingTests {
    @Test func `a shard reports a sync only when its disk has the changes`() {
        let cluster = TestCluster(shards: 1, options: ["fsync": "no"])
        cluster[1].connectRedis().call("SET a 1")
        cluster[0].journalWorkers.pause()
        cluster.threads[0].send(.sync(number: 1, atMs: 0))
        cluster.runUntilIdle()
        #expect(cluster.threads[0].syncedShardCount == 0)
        cluster[0].journalWorkers.resume()
        cluster.runUntilIdle()
        #expect(cluster.threads[0].syncedShardCount == 1)
    }

    @Test func `a node that lacks the base of a partial update gets the whole record`() {
        let cluster = TestCluster()
        let clients = cluster.nodes.map { $0.connectRedis() }
        clients[0].call("SET long \(String(repeating: "x", count: 200_000))")
        cluster.run(forMs: 2000)
        cluster[1].dropRecord("long")
        #expect(clients[0].call("APPEND long y") == "200001")
        #expect(clients[1].call("APPEND long z") == "200002")
        #expect(clients[0].call("GETRANGE long -3 -1") == "xyz")
    }

    @Test func `the last of many writes of a long record reaches the other node`() {
        let cluster = TestCluster()
        let clients = cluster.nodes.map { $0.connect(as: "alice") }
        for count in 200_000...200_003 {
            clients[0].send("PUT /notes/key/a", value(ofBytes: count))
        }
        cluster.run(forMs: 3000)
        #expect(clients[1].call("GET /notes/key/a")?.json?["value"]?.string?.count == 200_003)
    }

    @Test func `a long message is merged whole, over several turns`() {
        let cluster = TestCluster(shards: 1)
        let writer = cluster[0].connectRedis()
        cluster.threads[1].isLagging = true
        for index in 0..<200 { writer.send("SET key\(index) 1") }
        cluster.runUntilIdle()
        cluster[1].slowDown(usPerClockReading: 200)
        cluster.threads[1].isLagging = false
        cluster.run(forMs: 500)
        writer.call("SET later 1")
        #expect(cluster[1].connectRedis().call("DBSIZE") == "201")
    }

    @Test func `changes wait while the disk is full, and none is lost`() {
        let cluster = TestCluster(shards: 1)
        let writer = cluster[0].connect(as: "alice")
        cluster[1].disk.capacity = cluster[1].disk.bytesUsed
        for index in 0..<8 { writer.require("PUT /notes/key/\(index)", value(ofBytes: 300_000)) }
        let hasMerged = cluster.threads[1].requestBarrier(.merged)
        cluster.run(forMs: 2000)
        #expect(!hasMerged())
        cluster[1].disk.capacity = .max
        cluster.run(forMs: 2000)
        #expect(hasMerged())
        #expect(cluster[1].connect(as: "alice").call("GET /notes/count")?.json?["count"]?.int == 8)
    }

    @Test func `a read with a token waits for the write that the token names`() {
        let cluster = TestCluster()
        cluster.threads[1].isLagging = true
        let written = cluster[0].connect(as: "alice").require("PUT /notes/key/a", value(1))
        let headers = ["X-Needletail-Token": written?.header("X-Needletail-Token") ?? ""]
        let reader = cluster[1].connect(as: "alice")
        #expect(reader.call("GET /notes/key/a", headers: headers) == nil)
        cluster.threads[1].isLagging = false
        cluster.runUntilIdle()
        #expect(reader.reply?.value == "1")
    }

    /// The answer comes at the end of the test, which checks that the question is forgotten then.
    @Test func `a question that the cluster thread never answers ends all the same`() {
        let cluster = TestCluster()
        let redis = cluster[0].connectRedis()
        redis.call("SET a 1")
        cluster.threads[0].pause()
        #expect(redis.call("WAIT 1 100") == nil)
        cluster.run(forMs: 35_000)
        #expect(redis.reply == "0")
    }

    @Test func `a walk sends each record and tombstone that is newer than its stamp`() {
        let cluster = TestCluster(shards: 1)
        let redis = cluster[0].connectRedis()
        redis.call("MSET old 1 gone 1")
        let stamp = cluster[0].replicationEntry(of: "gone")!.stamp
        for index in 0..<50 {
            redis.send("SET new\(index) \(String(repeating: "x", count: 20_000))")
        }
        redis.call("DEL gone")
        let entries = cluster.walk(
            node: 0, ClusterWalk(number: 1, after: stamp, origin: nil, scope: .all))
        #expect(entries.count { !$0.isTombstone } == 50)
        #expect(entries.count { $0.isTombstone } == 1)
    }

    /// The end of the test checks that the messages no longer count as waiting to be merged.
    @Test func `a published message reaches the subscribers of other nodes`() {
        let cluster = TestCluster()
        let (redis, page) = (cluster[1].connectRedis(toShard: 1), cluster[1].connect(as: "bob"))
        redis.call("SUBSCRIBE news")
        page.require("GET /notes/subscribe/a")
        cluster[0].connectRedis().call("PUBLISH news hello")
        cluster[0].connect(as: "alice").require("POST /notes/publish/a", value(1234))
        #expect(redis.replies.last == "[message news hello]")
        #expect(page.reply?.text.contains("1234") == true)
    }
}
