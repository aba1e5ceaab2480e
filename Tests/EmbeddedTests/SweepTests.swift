import EmbeddedNode
import Testing

/// The sweep trims logs that nobody writes to, and frees the pages that no log needs.
@Suite("The sweep of logs") struct SweepTests {
    /// Makes a log that is too long for its head, and so has pages.
    private func fill(_ path: String, as client: HTTPConnection) {
        for _ in 0..<4 { client.require("POST \(path)", value(ofBytes: 10_000)) }
    }

    private func entryCount(_ path: String, on node: TestNode) -> Int? {
        node.connect(as: .admin).call("GET \(path)")?.json?["value"]?["count"]?.int
    }

    @Test(arguments: [false, true])
    func `old entries go without an append, and newer ones stay`(restarts: Bool) {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("POST /inbox/append/a?keep_for=10s", value(1))
        node.run(forMs: 7000)
        alice.require("POST /inbox/append/a", value(2))
        if restarts { node.restart() }
        node.run(forMs: 7000)
        #expect(node.connect(as: "alice").call("GET /inbox/entries/a")?.entries == [2])
    }

    @Test func `a table's new retention reaches its logs, and deletes those that it empties`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        for table in ["inbox", "chat"] { fill("/\(table)/append/a", as: admin) }
        admin.require("PUT /inbox", #"{"keep":1,"keep_for":"10s"}"#)
        node.run(forMs: 5000)
        #expect(entryCount("/inbox/key/a", on: node) == 1)
        node.run(forMs: 10_000)
        #expect(admin.call("GET /inbox/key/a")?.status == 404)
        #expect(entryCount("/chat/key/a", on: node) == 4)
    }

    @Test(arguments: [("DELETE", "inbox"), ("PUT", "inbox"), ("ttl", "inbox"), ("PUT", "default")])
    func `all nodes free the pages of a log that has ended`(end: String, table: String) {
        let cluster = TestCluster(nodes: 3, shards: 1)
        let alice = cluster[1].connect(as: "alice")
        fill("/\(table)/append/kept", as: alice)
        let keptCounts = cluster.nodes.map(\.logPageCount)
        fill("/\(table)/append/a\(end == "ttl" ? "?ttl=1s" : "")", as: alice)
        #expect(cluster[0].logPageCount > keptCounts[0])
        if end != "ttl" { alice.require("\(end) /\(table)/key/a", end == "PUT" ? value(1) : "") }
        cluster.run(forMs: 2000)
        // The agreed time moves only with a proposal.
        alice.require("POST /clock/append/tick", value(1))
        cluster.run(forMs: 10_000)
        #expect(cluster.nodes.map(\.logPageCount) == keptCounts)
        #expect(alice.call("GET /\(table)/entries/kept")?.json?["entries"]?.elements?.count == 4)
    }

    @Test func `a locked log is not trimmed, and holds up no other`() {
        let node = TestNode(shards: 1)
        let alice = node.connect(as: "alice")
        for key in ["a", "b"] { alice.require("POST /inbox/append/\(key)?keep_for=1s", value(1)) }
        let stamp = node.replicationEntry(of: "a", in: "inbox")?.stamp
        let lock = node.lock("a", in: "inbox")
        node.run(forMs: 5000)
        #expect(node.replicationEntry(of: "a", in: "inbox")?.stamp == stamp)
        #expect(entryCount("/inbox/key/b", on: node) == 0)
        lock.release()
        node.run(forMs: 3000)
        #expect(entryCount("/inbox/key/a", on: node) == 0)
    }

    @Test func `in a cluster, no entry goes before the trim is agreed`() {
        let cluster = TestCluster()
        fill("/inbox/append/a?keep_for=1s", as: cluster[0].connect(as: "alice"))
        for thread in cluster.threads { thread.holdsProposals = true }
        cluster.run(forMs: 5000)
        #expect(cluster.nodes.map { entryCount("/inbox/key/a", on: $0) } == [4, 4])
        for thread in cluster.threads { thread.holdsProposals = false }
        cluster.run(forMs: 5000)
        #expect(cluster.nodes.map { entryCount("/inbox/key/a", on: $0) } == [0, 0])
    }

    @Test func `a node that was behind does not trim by the old retention`() {
        let cluster = TestCluster()
        let admin = cluster[1].connect(as: .admin)
        admin.require("PUT /inbox", #"{"keep_for":"2s"}"#)
        fill("/inbox/append/a", as: admin)
        // The first node is the one that trims agreed logs.
        cluster.threads[0].isLagging = true
        admin.require("PUT /inbox", #"{"keep_for":"30d"}"#)
        cluster.run(forMs: 5000)
        cluster.threads[0].isLagging = false
        cluster.run(forMs: 5000)
        #expect(cluster.nodes.map { entryCount("/inbox/key/a", on: $0) } == [4, 4])
    }

    @Test func `the pages of a deleted eventual stream stay until others have the deletion`() {
        let cluster = TestCluster(nodes: 3, shards: 1)
        let alice = cluster[0].connect(as: "alice")
        fill("/default/append/a", as: alice)
        let count = cluster[0].logPageCount
        for thread in cluster.threads[1...] { thread.isLagging = true }
        alice.require("DELETE /default/key/a")
        // The last seconds come after the shard has given up its wait for the others.
        cluster.run(forMs: 40_000)
        #expect(count > 0 && cluster[0].logPageCount == count)
        for thread in cluster.threads { thread.isLagging = false }
        cluster.run(forMs: 5000)
        #expect(cluster[0].logPageCount == 0)
    }
}
