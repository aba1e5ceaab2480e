import EmbeddedNode
import Testing

/// Only the node with the write lease runs writes that read first.
@Suite("The write lease") struct LeaseTests {
    @Test func `a node counts on only when it has the last leader's writes`() {
        let cluster = TestCluster()
        let clients = cluster.nodes.map { $0.connectRedis() }
        cluster.threads[1].isLagging = true
        #expect(clients[0].call("INCR n") == "1")
        #expect(clients[1].call("INCR n") == nil)
        cluster.threads[1].isLagging = false
        cluster.runUntilIdle()
        #expect(clients[1].reply == "2")
        #expect(clients[0].call("INCR n") == "3")
    }

    @Test func `the lease stays until a write has run that is on its way to another shard`() {
        let cluster = TestCluster()
        let key = cluster[0].key(onShard: 1)
        let clients = cluster.nodes.map { $0.connectRedis() }
        clients[0].call("INCR \(key)")
        cluster[0].shards[1].pause()
        clients[0].call("INCR \(key)")
        #expect(clients[1].call("INCR \(key)") == nil)
        cluster[0].shards[1].resume()
        cluster.runUntilIdle()
        #expect(clients.map(\.reply) == ["2", "3"])
    }

    @Test func `the lease stays until the leader's writes are safe, and so sent`() {
        let cluster = TestCluster(options: ["fsync": "always"])
        let clients = cluster.nodes.map { $0.connectRedis() }
        clients[0].call("INCR n")
        cluster[0].journalWorkers.pause()
        clients[0].call("INCR n")
        #expect(clients[1].call("INCR n") == nil)
        cluster[0].journalWorkers.resume()
        cluster.runUntilIdle()
        #expect(clients.map(\.reply) == ["2", "3"])
    }

    @Test(arguments: [["INCR n"], ["MULTI", "INCR n", "INCR other", "EXEC"]], [false, true])
    func `a write that waits for a lock keeps the lease for a second`(
        commands: [String], isLate: Bool
    ) {
        let cluster = TestCluster()
        let clients = cluster.nodes.map { $0.connectRedis() }
        clients[0].call("INCR n")
        let lock = cluster[0].lock("n")
        for command in commands { clients[0].call(command) }
        #expect(clients[1].call("INCR n") == nil)
        cluster.run(forMs: isLate ? 1200 : 500)
        #expect(clients[1].reply == (isLate ? "2" : nil))
        lock.release()
        cluster.runUntilIdle()
        #expect(clients[0].reply?.contains("TRYAGAIN") == isLate)
        #expect(clients[0].call("GET n") == (isLate ? "2" : "3"))
    }

    @Test func `a patch that has lost the lease behind a lock is refused, but a plain write runs`()
    {
        let cluster = TestCluster()
        let (patcher, writer) = (cluster[0].connect(as: "alice"), cluster[0].connect(as: "alice"))
        writer.require("PUT /notes/key/a", value(#"{"a":1}"#))
        patcher.require("PATCH /notes/key/a", #"{"b":1}"#)
        let lock = cluster[0].lock("a", in: "notes")
        patcher.call("PATCH /notes/key/a", #"{"b":2}"#)
        writer.call("PUT /notes/key/a", value(3))
        cluster[1].connectRedis().call("INCR n")
        cluster.run(forMs: 1200)
        lock.release()
        cluster.runUntilIdle()
        #expect([patcher, writer].map(\.reply?.status) == [503, 201])
    }

    @Test func `a lease that has run out is not used`() {
        let cluster = TestCluster()
        let redis = cluster[0].connectRedis()
        redis.call("INCR n")
        cluster.threads[0].pause()
        cluster.threads[0].endLeaseTime()
        #expect(redis.call("INCR n") == nil)
        cluster.threads[0].resume()
        cluster.runUntilIdle()
        #expect(redis.reply == "2")
    }

    @Test func `without a majority, waiting writes are refused, and blind ones go on`() {
        let cluster = TestCluster()
        let (alice, redis) = (cluster[0].connect(as: "alice"), cluster[0].connectRedis())
        alice.require("PUT /notes/key/a", value(#"{"a":1}"#))
        cluster.threads[0].pause()
        alice.call("PATCH /notes/key/a", #"{"a":2}"#)
        redis.call("INCR n")
        cluster.threads[0].send(.block(.noMajority))
        cluster.runUntilIdle()
        #expect(alice.reply?.status == 503)
        #expect(redis.reply?.first == "-")
        #expect(redis.call("SET n 1") == "OK")
        #expect(alice.call("PUT /notes/key/a", value(3))?.status == 201)
    }

    @Test func `a node that was removed refuses all writes`() {
        let cluster = TestCluster()
        cluster.threads[0].send(.block(.removed))
        cluster.runUntilIdle()
        #expect(cluster[0].connect(as: "alice").call("PUT /notes/key/a", value(1))?.status == 503)
        #expect(cluster[0].connectRedis().call("SET n 1")?.first == "-")
        #expect(
            cluster[0].connect(as: .admin).call("PUT /notes", #"{"read":"owner"}"#)?.status == 503)
    }

    @Test func `a node that is left alone ends all waits for its cluster`() {
        let cluster = TestCluster()
        let (backend, counter, waiter) = (
            cluster[0].connect(as: .backend), cluster[0].connectRedis(), cluster[0].connectRedis()
        )
        backend.require("POST /inbox/append/alice", value(1))
        cluster.threads[0].pause()
        backend.send("POST /inbox/append/alice", value(2))
        counter.send("INCR n")
        waiter.call("WAIT 1 0")
        cluster.threads[0].send(.alone)
        cluster.runUntilIdle()
        #expect(backend.reply?.status == 503)
        #expect([counter.reply, waiter.reply] == ["1", "0"])
        backend.require("POST /inbox/append/alice", value(3))
    }

    @Test func `a blocked client that was woken without a majority is served when it returns`() {
        let cluster = TestCluster()
        let worker = cluster[0].connectRedis()
        let queues = [0, 1].map { cluster[0].key(onShard: $0) }
        worker.call("BLPOP \(queues[0]) \(queues[1]) 0")
        // The client's shard hears of the loss first.
        cluster.threads[0].send(.block(.noMajority), toShard: 0)
        cluster[0].connectRedis(toShard: 1).call("RPUSH \(queues[1]) mail")
        #expect(worker.reply == nil)
        cluster.threads[0].send(.block(nil))
        cluster.runUntilIdle()
        #expect(worker.reply == "[\(queues[1]) mail]")
    }

    /// The end of the test checks that the copy of the patch is freed.
    @Test func `a long patch that waits for the lease in vain is refused`() {
        let cluster = TestCluster()
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /notes/key/a", value("{}"))
        cluster.threads[0].pause()
        alice.call("PATCH /notes/key/a", value(ofBytes: 100_000))
        cluster.threads[0].send(.block(.noMajority))
        cluster.runUntilIdle()
        #expect(alice.reply?.status == 503)
    }
}
