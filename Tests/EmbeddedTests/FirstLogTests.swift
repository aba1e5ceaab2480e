import Cluster
import EmbeddedNode
import Replication
import Testing

/// The first log of a table orders it, and that can fail. See decision 65.
@Suite("The first log of a table") struct FirstLogTests {
    private let cluster = TestCluster(shards: 1)

    private func consistency(of table: String) -> String? {
        cluster[0].connect(as: .admin).call("GET /\(table)")?.json?["consistency"]?.string
    }

    @Test func `not even the admin's log orders a table whose rule says eventual`() {
        let admin = cluster[0].connect(as: .admin)
        admin.require("PUT /notes", #"{"consistency":"eventual"}"#)
        #expect(admin.call("POST /notes/append/a", value(1))?.status == 409)
        #expect(consistency(of: "notes") == "eventual")
    }

    @Test func `a user's log waits for the other node's values, and fails alone`() {
        let (alice, backend) = (cluster[0].connect(as: "alice"), cluster[0].connect(as: .backend))
        cluster.threads[0].isLagging = true
        cluster[1].connect(as: "bob").require("PUT /notes/key/a", value(1))
        #expect(alice.call("POST /notes/append/first", value(1)) == nil)
        backend.call("POST /notes/append/second", value(1))
        cluster.threads[0].isLagging = false
        cluster.run(forMs: 200)
        #expect([alice, backend].map(\.reply?.status) == [409, 201])
    }

    @Test func `a log whose table could not be ordered fails, and the next one works`() {
        let admin = cluster[0].connect(as: .admin)
        cluster.threads[0].send(.block(.diskFull))
        cluster.runUntilIdle()
        #expect(admin.call("POST /notes/append/a", value(1))?.status == 503)
        #expect(consistency(of: "notes") == "eventual")
        cluster.threads[0].send(.block(nil))
        cluster.runUntilIdle()
        admin.require("POST /notes/append/a", value(2))
        #expect(admin.call("GET /notes/entries/a")?.entries == [2])
    }

    @Test func `the first write to each ordered table needs no answer from a silent node`() {
        let admin = cluster[0].connect(as: .admin)
        for table in ["a", "b"] { admin.require("PUT /\(table)", #"{"consistency":"ordered"}"#) }
        cluster.run(forMs: 300)
        cluster.threads[1].pause()
        for table in ["a", "b"] {
            #expect(admin.call("PUT /\(table)/key/k", value(1))?.status == 201)
        }
    }

    @Test func `a single node stores the mark of each table that has had a log`() {
        let node = TestNode()
        let (tables, alice) = (["a", "b", "c"], node.connect(as: "alice"))
        for table in tables { alice.send("POST /\(table)/append/k", value(1)) }
        for table in tables { alice.require("DELETE /\(table)/key/k") }
        node.connect(as: .admin).require("POST /admin/snapshot")
        node.restart()
        let admin = node.connect(as: .admin)
        for table in tables {
            #expect(admin.call("GET /\(table)")?.json?["consistency"]?.string == "ordered")
        }
    }
}
