import EmbeddedNode
import Testing

/// Clients connect to shard 0, and their first request waits for shard 1.
@Suite("Requests behind a pending reply") struct PipelineTests {
    /// Sends `count` increments to a paused shard, and returns how many have left their connection.
    private func countSent(of count: Int, on node: TestNode) -> Int? {
        let (redis, far) = (node.connectRedis(), node.key(onShard: 1))
        node.shards[1].pause()
        for _ in 0..<count { redis.send("INCR \(far)") }
        node.runUntilIdle()
        node.shards[0].pause()
        node.shards[1].resume()
        let other = node.connectRedis(toShard: 1)
        node.runUntilIdle()
        let sent = other.call("GET \(far)").flatMap { Int($0) }
        node.shards[0].resume()
        node.run(forMs: 200)
        #expect(redis.replies == (1...count).map { "\($0)" })
        return sent
    }

    @Test func `a connection has as many requests in flight as the pipeline depth allows`() {
        #expect(countSent(of: 30, on: TestNode(options: ["test-limit": "pipeline-depth=20"])) == 20)
    }

    @Test func `without client memory, a connection has only eight requests in flight`() {
        let node = TestNode()
        _ = node.fillClientMemory()
        #expect(countSent(of: 30, on: node) == 8)
    }

    @Test func `a connection stops being served when too many replies wait behind one`() {
        let node = TestNode()
        let (near, far) = (node.key(onShard: 0), node.key(onShard: 1))
        let (redis, other) = (node.connectRedis(), node.connectRedis())
        redis.call("SET \(near) \(String(repeating: "x", count: 10_000))")
        node.shards[1].pause()
        redis.send("GET \(far)")
        for _ in 0..<100 { redis.send("GET \(near)") }
        redis.call("DEL \(near)")
        #expect(other.call("EXISTS \(near)") == "1")
        node.shards[1].resume()
        node.run(forMs: 100)
        #expect(redis.replies.count == 103 && redis.reply == "1")
    }

    @Test func `replies that have waited and left don't count against later ones`() {
        let node = TestNode()
        let keys = (0..<2).map { node.key(onShard: $0) }
        let redis = node.connectRedis()
        redis.call("SET \(keys[0]) \(String(repeating: "x", count: 1500))")
        for _ in 0..<200 { redis.send("GET \(keys[1])", "GET \(keys[0])") }
        node.run(forMs: 100)
        node.shards[1].pause()
        redis.send("GET \(keys[1])", "GET \(keys[0])")
        redis.call("DEL \(keys[0])")
        #expect(node.connectRedis().call("EXISTS \(keys[0])") == "0")
    }

    @Test func `a client may leave with short, long and missing replies in a deep pipeline`() {
        let node = TestNode()
        let (near, far) = (node.key(onShard: 0), node.key(onShard: 1))
        let alice = node.connect(as: "alice")
        for key in [near, far] { alice.require("PUT /default/key/\(key)", value(ofBytes: 50_000)) }
        node.shards[1].pause()
        for _ in 0..<10 { alice.send("GET /default/key/\(far)") }
        for path in ["health", "default/key/\(near)", "health"] { alice.call("GET /\(path)") }
        alice.close()
        node.runUntilIdle()
        let next = node.connect(as: "bob")
        for path in ["default/key/{\(far)}absent", "health"] { next.call("GET /\(path)") }
        node.shards[1].resume()
        node.runUntilIdle()
        #expect(next.statuses == [404, 200])
    }

    @Test func `a short reply follows a long one that waits for its turn`() {
        let node = TestNode()
        let (near, far) = (node.key(onShard: 0), node.key(onShard: 1))
        let redis = node.connectRedis()
        redis.call("SET \(near) \(String(repeating: "x", count: 100_000))")
        node.shards[1].pause()
        redis.send("GET \(far)", "ECHO a", "GET \(near)", "ECHO bb", "ECHO cccc", "GET \(far)")
        node.runUntilIdle()
        node.shards[1].resume()
        node.runUntilIdle()
        #expect(redis.replies.dropFirst().map(\.utf8.count) == [3, 1, 100_000, 2, 4, 3])
    }

    @Test func `a message to a subscriber does not overtake its pending reply`() {
        let node = TestNode()
        let (redis, publisher) = (node.connectRedis(), node.connectRedis())
        let (near, far) = (node.key(onShard: 0), node.key(onShard: 1))
        redis.send("HELLO 3", "SUBSCRIBE \(near)")
        node.runUntilIdle()
        let lock = node.lock(far)
        redis.call("INCR \(far)")
        for text in ["a", "b"] { publisher.call("PUBLISH \(near) \(text)") }
        #expect(redis.replies.count == 2)
        lock.release()
        node.runUntilIdle()
        #expect(redis.replies.dropFirst(2) == ["1", ">message \(near) a", ">message \(near) b"])
    }

    @Test func `a new rule holds for the requests that follow it in a pipeline`() {
        let node = TestNode()
        let (admin, near) = (node.connect(as: .admin), node.key(onShard: 0, in: "notes"))
        node.shards[1].pause()
        admin.send("PUT /notes", #"{"read":"public"}"#)
        admin.call("PUT /notes/key/\(near)", value(1))
        #expect(node.connect(as: .admin).call("GET /notes/key/\(near)")?.status == 404)
        node.shards[1].resume()
        node.runUntilIdle()
        #expect(admin.statuses == [200, 201])
    }

    @Test func `when all slots are taken, requests wait and none is lost`() {
        let node = TestNode(options: ["test-scarcity": ""])
        let key = node.key(onShard: 0, in: "notes")
        let clients = (0..<10).map { _ in node.connect(as: "alice") }
        clients[0].require("POST /notes/append/\(key)", value(0))
        let lock = node.lock(key, in: "notes")
        for client in clients {
            for _ in 0..<8 { client.send("POST /notes/append/\(key)", value(1)) }
        }
        node.runUntilIdle()
        lock.release()
        node.run(forMs: 200)
        #expect(clients.flatMap(\.statuses) == Array(repeating: 201, count: 81))
    }

    @Test(arguments: [10, 100_000])
    func `a read of several keys waits for the sync of what it shows`(bytes: Int) {
        let node = TestNode(options: ["fsync": "always"])
        let (alice, bob) = (node.connect(as: "alice"), node.connect(as: "bob"))
        for shard in 0..<2 {
            let key = node.key(onShard: shard, in: "notes")
            alice.require("PUT /notes/key/\(key)", value(1))
            node.journalWorkers.pause()
            alice.call("PUT /notes/key/\(key)", value(ofBytes: bytes))
            #expect(bob.call("POST /notes/keys", #"["\#(key)"]"#) == nil)
            node.journalWorkers.resume()
            node.runUntilIdle()
            #expect(bob.reply?.text.contains(String(repeating: "x", count: 10)) == true)
        }
    }
}
