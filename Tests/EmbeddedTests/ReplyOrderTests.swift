import EmbeddedNode
import Testing

/// A connection gets its replies in the order of its requests, and each request sees the earlier ones.
@Suite("The order of replies") struct ReplyOrderTests {
    @Test func `later replies wait behind one from another shard, and earlier ones don't`() {
        let node = TestNode()
        let (near, far) = (node.key(onShard: 0), node.key(onShard: 1))
        let (alice, redis) = (node.connect(as: "alice"), node.connectRedis())
        alice.require("PUT /default/key/\(near)", value(1))
        alice.require("PUT /default/key/\(far)", value(2))
        node.shards[1].pause()
        for key in [near, far, near, "absent/\(near)", far, near] {
            alice.send("GET /default/key/\(key)")
            redis.send("GET \(key)")
        }
        node.runUntilIdle()
        #expect(alice.replies.dropFirst(2).map(\.value) == ["1"])
        #expect(redis.replies == ["1"])
        node.shards[1].resume()
        node.runUntilIdle()
        #expect(alice.replies.dropFirst(2).map(\.value) == ["1", "2", "1", nil, "2", "1"])
        #expect(redis.replies == ["1", "2", "1", "nil", "2", "1"])
    }

    @Test func `a reply that comes early from a third shard waits for its turn`() {
        let node = TestNode(shards: 3)
        let keys = [1, 2, 0].map { node.key(onShard: $0) }
        let alice = node.connect(as: "alice")
        node.shards[1].pause()
        for (index, key) in keys.enumerated() {
            alice.send("PUT /default/key/\(key)", value(index))
        }
        node.runUntilIdle()
        #expect(alice.replies.isEmpty)
        node.shards[1].resume()
        node.runUntilIdle()
        #expect(alice.replies.map(\.value) == ["0", "1", "2"])
    }

    @Test func `a long reply keeps its place between short ones`() {
        let node = TestNode()
        let (near, far) = (node.key(onShard: 0), node.key(onShard: 1))
        let alice = node.connect(as: "alice")
        alice.require("PUT /default/key/\(near)", value(ofBytes: 100_000))
        alice.require("PUT /default/key/\(far)", value(ofBytes: 50_000))
        for path in [far, near, "absent", near, far] { alice.send("GET /default/key/\(path)") }
        node.runUntilIdle()
        let counts = alice.replies.dropFirst(2).map { $0.json?["value"]?.string?.utf8.count }
        #expect(counts == [50_000, 100_000, nil, 100_000, 50_000])
    }

    @Test func `a client that reads late gets all replies in order`() {
        let node = TestNode()
        let keys = [node.key(onShard: 0), node.key(onShard: 1)]
        let redis = node.connectRedis()
        for key in keys { redis.call("SET \(key) \(key)\(String(repeating: "x", count: 10_000))") }
        redis.stopReading()
        for index in 0..<200 { redis.send("GET \(keys[index % 2])", "ECHO \(index)") }
        node.runUntilIdle()
        redis.resumeReading()
        node.runUntilIdle()
        let starts = redis.replies.dropFirst(2).map { String($0.prefix { $0 != "x" }) }
        #expect(starts == (0..<200).flatMap { [keys[$0 % 2], "\($0)"] })
    }

    @Test func `the reply to a client that has gone does not reach the next one in its slot`() {
        let node = TestNode()
        let far = node.key(onShard: 1)
        node.connect(as: "alice", toShard: 1).require("PUT /default/key/\(far)", value(1))
        node.shards[1].pause()
        let gone = node.connect(as: "alice")
        gone.call("GET /default/key/\(far)")
        gone.close()
        node.runUntilIdle()
        let next = node.connect(as: "bob")
        next.call("DELETE /default/key/\(far)")
        node.shards[1].resume()
        node.runUntilIdle()
        #expect(next.statuses == [401])
    }

    @Test func `full mailboxes in both directions delay requests, and lose none`() {
        let node = TestNode(options: ["test-scarcity": ""])
        let clients = [0, 1].map { (node.connectRedis(toShard: $0), node.key(onShard: 1 - $0)) }
        let padding = String(repeating: "x", count: 2000)
        for (client, key) in clients {
            for _ in 0..<100 { client.send("APPEND \(key) \(padding)", "GETRANGE \(key) 0 2999") }
        }
        node.run(forMs: 1000)
        for (client, _) in clients {
            let lengths = client.replies.compactMap { Int($0) }
            #expect(lengths == (1...100).map { 2000 * $0 })
            #expect(client.replies.count == 200)
        }
    }

    @Test func `a shard that sleeps is woken when its full mailbox has space again`() {
        let node = TestNode(options: ["test-scarcity": ""])
        let (alice, far) = (node.connect(as: "alice"), node.key(onShard: 1))
        node.shards[1].pause()
        for _ in 0..<20 { alice.send("PUT /default/key/\(far)", value(ofBytes: 10_000)) }
        node.run(forMs: 1000)
        node.shards[1].resume()
        node.runUntilIdle()
        #expect(alice.statuses == Array(repeating: 201, count: 20))
    }

    @Test func `a busy shard keeps the order of one client's writes`() {
        let node = TestNode()
        let far = node.key(onShard: 1)
        let clients = (0..<3).map { node.connect(as: "user\($0)") }
        node.connect(as: .admin).require("PUT /default", #"{"write":"authenticated"}"#)
        node.slowDown(usPerClockReading: 50)
        for round in 0..<20 {
            for (index, client) in clients.enumerated() {
                client.send("PUT /default/key/{\(far)}\(index)", value(round))
                client.send("GET /default/key/{\(far)}\(index)")
            }
        }
        node.run(forMs: 2000)
        for client in clients {
            #expect(client.replies.map(\.value) == (0..<20).flatMap { ["\($0)", "\($0)"] })
        }
    }

    @Test func `a count sees the earlier writes of its connection on all shards`() {
        let node = TestNode(shards: 3)
        let alice = node.connect(as: "alice")
        for shard in 0..<3 { alice.send("PUT /default/key/\(node.key(onShard: shard))", value(1)) }
        node.shards[2].pause()
        #expect(alice.call("GET /default/count") == nil)
        node.shards[2].resume()
        node.runUntilIdle()
        #expect(alice.reply?.json?["count"]?.int == 3)
    }

    @Test func `a read does not overtake its connection's write to an ordered table`() {
        let cluster = TestCluster()
        let backend = cluster[0].connect(as: .backend)
        backend.require("POST /inbox/append/alice", value(1))
        cluster.threads[0].holdsProposals = true
        backend.send("POST /inbox/append/alice", value(2))
        backend.call("GET /inbox/entries/alice")
        cluster.threads[0].holdsProposals = false
        cluster.runUntilIdle()
        #expect(backend.reply?.entries == [1, 2])
    }

    @Test func `a plain write does not overtake its connection's strong one`() {
        let cluster = TestCluster()
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /notes/key/a", value(0))
        cluster.threads[0].holdsProposals = true
        alice.send("PUT /notes/key/a", value(1), headers: ["X-Consistency": "strong"])
        alice.call("PUT /notes/key/a", value(2))
        #expect(cluster[1].connect(as: "bob").call("GET /notes/key/a")?.value == "0")
        cluster.threads[0].holdsProposals = false
        cluster.runUntilIdle()
        #expect(alice.call("GET /notes/key/a")?.value == "2")
    }

    @Test func `a command that waits for the earlier replies runs when the last has come`() {
        let node = TestNode()
        let redis = node.connectRedis()
        redis.call("PING")
        redis.send("GET \(node.key(onShard: 1))", "RESET", "PING")
        node.runUntilIdle()
        #expect(redis.replies == ["PONG", "nil", "RESET", "PONG"])
    }

    @Test func `a pipeline goes on after own replies have left between those of two other shards`()
    {
        let node = TestNode(shards: 3)
        let keys = (0..<3).map { node.key(onShard: $0) }
        let redis = node.connectRedis()
        node.shards[2].pause()
        redis.send("GET \(keys[1])", "ECHO own", "GET \(keys[2])")
        node.runUntilIdle()
        #expect(redis.replies == ["nil", "own"])
        node.shards[2].resume()
        node.runUntilIdle()
        redis.send("GET \(keys[1])", "ECHO a", "ECHO b")
        node.runUntilIdle()
        #expect(redis.replies.dropFirst(2) == ["nil", "nil", "a", "b"])
    }

    @Test func `a count does not overtake its connection's writes that wait on a busy shard`() {
        let node = TestNode()
        let (alice, far) = (node.connect(as: "alice"), node.key(onShard: 1))
        node.shards[1].pause()
        for index in 0..<60 { alice.send("PUT /default/key/{\(far)}\(index)", value(1)) }
        alice.call("GET /default/count")
        node.slowDown(usPerClockReading: 100)
        node.shards[1].resume()
        node.run(forMs: 1000)
        #expect(alice.reply?.json?["count"]?.int == 60)
    }
}
