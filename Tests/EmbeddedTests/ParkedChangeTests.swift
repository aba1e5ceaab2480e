import EmbeddedNode
import Testing

/// A lock holds up only its own key, also when the key's changes come from another node.
@Suite("A locked key in a cluster") struct ParkedChangeTests {
    @Test func `appends and rules overtake a change that waits for a lock`() {
        let cluster = TestCluster(shards: 1)
        let (here, there) = (cluster[0].connect(as: .admin), cluster[1].connect(as: .admin))
        let lock = cluster[0].lock("a", in: "notes")
        there.require("PUT /notes/key/a", value(1))
        there.require("POST /inbox/append/log", value(2))
        here.require("POST /inbox/append/log", value(3))
        there.require("PUT /chosen", #"{"consistency":"ordered"}"#)
        #expect(here.call("GET /inbox/entries/log")?.entries == [2, 3])
        #expect(here.call("GET /chosen")?.json?["consistency"]?.string == "ordered")
        lock.release()
        #expect(here.call("GET /notes/key/a")?.value == "1")
    }

    @Test func `a transaction that still waits for another shard holds up no change`() {
        let cluster = TestCluster()
        let (first, second) = (cluster[0].key(onShard: 0), cluster[0].key(onShard: 1))
        let (waiter, writer) = (cluster[0].connectRedis(), cluster[1].connectRedis())
        let lock = cluster[0].lock(second)
        waiter.send("MULTI", "GET \(first)", "GET \(second)", "EXEC")
        cluster.runUntilIdle()
        #expect(cluster[0].connectRedis().call("GET \(first)") == nil)
        writer.call("SET \(first) remote")
        #expect(writer.call("WAIT 1 0") == "1")
        lock.release()
        cluster.runUntilIdle()
        #expect(waiter.reply == "[remote nil]")
    }

    @Test func `the write lease moves while reads wait for a lock`() {
        let cluster = TestCluster(shards: 1)
        let counters = cluster.nodes.map { $0.connectRedis() }
        let (transaction, reader) = (cluster[0].connectRedis(), cluster[0].connectRedis())
        counters[0].call("INCR n")
        let lock = cluster[0].lock("n")
        transaction.send("MULTI", "GET n", "EXEC")
        #expect(reader.call("GET n") == nil)
        #expect([0, 1, 0].map { counters[$0].call("INCR free") } == ["1", "2", "3"])
        lock.release()
        cluster.runUntilIdle()
        #expect([transaction, reader].map(\.reply) == ["[1]", "1"])
    }

    @Test(arguments: [
        ["SET", "n", "9"], ["EVAL", "return redis.call('INCR', KEYS[1])", "1", "n"],
    ])
    func `a command that has lost the lease behind a lock never runs`(words: [String]) {
        let cluster = TestCluster(shards: 1)
        let clients = cluster.nodes.map { $0.connectRedis() }
        clients[0].call("INCR n")
        let lock = cluster[0].lock("n")
        clients[0].send(words: words)
        cluster.runUntilIdle()
        clients[1].call("INCR n")
        cluster.run(forMs: 1200)
        lock.release()
        cluster.runUntilIdle()
        #expect(
            clients[0].reply?.hasPrefix("-TRYAGAIN Another node became the write leader") == true)
        #expect(clients[0].call("INCR n") == "3")
    }

    @Test func `a locked log gets its entries in order, and a strong listing waits for them`() {
        let cluster = TestCluster(shards: 1)
        let (here, there) = (cluster[0].connect(as: .admin), cluster[1].connect(as: .admin))
        let (appender, lister) = (cluster[0].connect(as: .admin), cluster[0].connect(as: .admin))
        here.require("POST /inbox/append/other", value(0))
        let lock = cluster[0].lock("held", in: "inbox")
        for count in 8000..<8006 { there.require("POST /inbox/append/held", value(ofBytes: count)) }
        #expect(appender.call("POST /inbox/append/held", value(ofBytes: 1)) == nil)
        #expect(lister.call("GET /inbox/keys", headers: ["X-Consistency": "strong"]) == nil)
        here.require("POST /inbox/append/other", value(1))
        lock.release()
        cluster.run(forMs: 200)
        #expect(lister.reply?.text.contains("held") == true)
        for client in [here, there] {
            let entries = client.call("GET /inbox/entries/held")?.json?["entries"]?.elements
            #expect(entries?.map { $0["value"]?.string?.count } == [1] + (8000..<8006).reversed())
        }
    }
}
