import EmbeddedNode
import Testing

/// In an ordered table, an agreed record beats a plain one whatever their times. See decision 65.
@Suite("The rank of agreed records") struct RankTests {
    @Test(arguments: ["PUT", "DELETE"])
    func `a later plain write of a node that was behind loses against an agreed one`(method: String)
    {
        let cluster = TestCluster()
        let clients = cluster.nodes.map { $0.connect(as: .admin) }
        clients[0].require("PUT /notes/key/a", value(0))
        cluster.threads[1].isLagging = true
        clients[0].require("PUT /notes", #"{"consistency":"ordered"}"#)
        clients[0].require("\(method) /notes/key/a", method == "PUT" ? value(1) : "")
        clients[1].require("PUT /notes/key/a", value(2))
        clients[1].require("PUT /notes/key/b", value(2))
        cluster.threads[1].isLagging = false
        cluster.runUntilIdle()
        for client in clients {
            #expect(client.call("GET /notes/key/a")?.value == (method == "PUT" ? "1" : nil))
            #expect(client.call("GET /notes/key/b")?.value == "2")
        }
    }

    @Test func `in an eventual table, a later plain write replaces a strong one`() {
        let cluster = TestCluster()
        let clients = cluster.nodes.map { $0.connect(as: "alice") }
        clients[0].require("PUT /notes/key/a", value(1), headers: ["X-Consistency": "strong"])
        clients[1].require("PUT /notes/key/a", value(2))
        #expect(clients.map { $0.call("GET /notes/key/a")?.value } == ["2", "2"])
    }

    @Test func `a write that was sent as a plain one is refused once its table is ordered`() {
        let cluster = TestCluster()
        let (alice, admin) = (cluster[0].connect(as: "alice"), cluster[0].connect(as: .admin))
        alice.require("PUT /notes/key/a", value(1))
        let lock = cluster[0].lock("a", in: "notes")
        alice.call("PUT /notes/key/a", value(2))
        admin.require("PUT /notes", #"{"consistency":"ordered"}"#)
        lock.release()
        cluster.runUntilIdle()
        #expect(alice.reply?.status == 503)
        #expect(alice.call("GET /notes/key/a")?.value == "1")
    }

    @Test func `a node drafts in an ordered table only when it has the table's plain writes`() {
        let cluster = TestCluster(options: ["fsync": "always"])
        let clients = cluster.nodes.map { $0.connect(as: .admin) }
        clients[0].require("PUT /notes/key/a", value(#"{"a":0}"#))
        cluster.threads[1].pause()
        clients[1].require("PUT /notes/key/a", value(#"{"a":1}"#))
        clients[0].require("PUT /notes", #"{"consistency":"ordered"}"#)
        #expect(clients[0].call("PATCH /notes/key/a", #"{"b":2}"#) == nil)
        cluster.threads[1].resume()
        cluster.run(forMs: 200)
        #expect(clients[1].call("GET /notes/key/a")?.value == #"{"a":1,"b":2}"#)
    }

    @Test func `a user can't order a table that holds values, but the admin can`() {
        let cluster = TestCluster()
        let alice = cluster[0].connect(as: "alice")
        cluster[1].connect(as: "bob").require("PUT /notes/key/a", value(1))
        #expect(alice.call("POST /notes/append/log", value(1))?.status == 409)
        #expect(alice.call("GET /notes")?.json?["consistency"]?.string == "eventual")
        cluster[0].connect(as: .admin).require("POST /notes/append/other", value(1))
        #expect(alice.call("GET /notes")?.json?["consistency"]?.string == "ordered")
    }

    @Test func `somebody who may not write a table does not order it`() {
        let cluster = TestCluster()
        let admin = cluster[0].connect(as: .admin)
        admin.require("PUT /notes", #"{"write":"admin"}"#)
        #expect(
            cluster[0].connect(as: "alice").call("POST /notes/append/a", value(1))?.status == 403)
        #expect(admin.call("GET /notes")?.json?["consistency"]?.string == "eventual")
    }

    @Test(arguments: [false, true])
    func `an audit drops a plain record that most replicas lack, but not an agreed one`(
        isAgreed: Bool
    ) {
        let cluster = TestCluster()
        let clients = cluster.nodes.map { $0.connect(as: .admin) }
        if isAgreed { clients[0].require("PUT /notes", #"{"consistency":"ordered"}"#) }
        clients[0].require("PUT /notes/key/a", value(1))
        cluster[1].dropRecord("a", in: "notes")
        let entry = cluster[0].replicationEntry(of: "a", in: "notes")!
        let shard = cluster[0].shard(of: "a", in: "notes")
        cluster.threads[0].send(.repair(entry, seen: entry.stamp, drops: true), toShard: shard)
        cluster.runUntilIdle()
        #expect(
            clients.map { $0.call("GET /notes/key/a")?.status }
                == (isAgreed ? [200, 200] : [404, 404]))
    }

    @Test func `an audit leaves a record alone that was written after it looked`() {
        let cluster = TestCluster(shards: 1)
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /notes/key/a", value(1))
        let entry = cluster[0].replicationEntry(of: "a", in: "notes")!
        alice.require("PUT /notes/key/a", value(2))
        for drops in [false, true] {
            cluster.threads[0].send(.repair(entry, seen: entry.stamp, drops: drops))
        }
        cluster.runUntilIdle()
        #expect(alice.call("GET /notes/key/a")?.value == "2")
    }
}
