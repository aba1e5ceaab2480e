import EmbeddedNode
import Testing

/// A guard, such as a rule or a revocation, takes effect on all shards of a node before any of them
/// merges a later record.
@Suite("The fence behind guards") struct FenceTests {
    static let guards = [
        ("PUT /inbox", #"{"read":"admin"}"#), ("POST /token/revoke", revocation(of: "alice")),
    ]

    /// The argument `slowShard` takes its turns only after the others have done all that they can.
    @Test(arguments: guards, [0, 1, 2])
    func `a node that was behind shows no entry under an old guard`(
        change: (path: String, body: String), slowShard: Int
    ) {
        let cluster = TestCluster(shards: 3)
        let admin = cluster[0].connect(as: .admin)
        let keys = (0..<3).map { cluster[1].key(onShard: $0, in: "inbox") }
        admin.require("PUT /inbox", #"{"read":"authenticated","consistency":"ordered"}"#)
        let streams = (0..<3).map { cluster[1].connect(as: "alice", toShard: $0) }
        for (stream, key) in zip(streams, keys) { stream.require("GET /inbox/subscribe/\(key)") }
        cluster.threads[1].isLagging = true
        admin.require(change.path, change.body)
        for key in keys { admin.require("POST /inbox/append/\(key)", value(#""secret""#)) }
        cluster[1].shards[slowShard].pause()
        cluster.threads[1].isLagging = false
        cluster.runUntilIdle()
        cluster[1].shards[slowShard].resume()
        cluster.runUntilIdle()
        #expect(streams.map { $0.reply?.text.contains("secret") } == [false, false, false])
        let page = cluster[1].connect(as: .admin).call("GET /inbox/entries/\(keys[0])")
        #expect(page?.text.contains("secret") == true)
    }

    @Test(arguments: [0, 1])
    func `no shard merges a later write before the guard is on the disk`(shard: Int) {
        let cluster = TestCluster()
        let key = cluster[1].key(onShard: shard, in: "notes")
        let admin = cluster[0].connect(as: .admin)
        cluster[1].journalWorkers.pause()
        admin.require("PUT /other", #"{"read":"admin"}"#)
        admin.require("PUT /notes/key/\(key)", value(1), headers: ["X-Consistency": "strong"])
        let reader = cluster[1].connect(as: .admin)
        #expect(reader.call("GET /notes/key/\(key)")?.status == 404)
        cluster[1].journalWorkers.resume()
        cluster.runUntilIdle()
        #expect(reader.call("GET /notes/key/\(key)")?.value == "1")
    }

    @Test(arguments: guards)
    func `a write that is agreed after a guard is judged by it`(path: String, body: String) {
        let cluster = TestCluster()
        let (alice, admin) = (cluster[1].connect(as: "alice"), cluster[0].connect(as: .admin))
        alice.require("POST /inbox/append/alice", value(1))
        cluster.threads[1].isLagging = true
        admin.require(path, path == "PUT /inbox" ? #"{"write":"admin"}"# : body)
        #expect(alice.call("POST /inbox/append/alice", value(2)) == nil)
        cluster.threads[1].isLagging = false
        cluster.runUntilIdle()
        #expect([403, 503].contains(alice.reply?.status))
        #expect(admin.call("GET /inbox/entries/alice")?.entries == [1])
    }

    @Test func `a rule holds on all shards of its node when its reply comes`() {
        let cluster = TestCluster()
        let (admin, bob) = (
            cluster[0].connect(as: .admin), cluster[0].connect(as: "bob", toShard: 1)
        )
        bob.require("PUT /notes/key/a", value(1))
        cluster.threads[0].holdsProposals = true
        #expect(admin.call("PUT /notes", #"{"read":"admin"}"#) == nil)
        #expect(bob.call("GET /notes/key/a")?.status == 200)
        cluster.threads[0].holdsProposals = false
        cluster.runUntilIdle()
        #expect(admin.reply?.status == 200)
        #expect(bob.call("GET /notes/key/a")?.status == 403)
    }

    @Test func `two changes of a table's rules both hold, whichever nodes they come to`() {
        let cluster = TestCluster()
        let admins = [0, 0, 1].map { cluster[$0].connect(as: .admin) }
        admins[0].require("PUT /notes/key/a", value(1))
        cluster.threads[0].holdsProposals = true
        admins[0].send("PUT /notes", #"{"read":"owner"}"#)
        admins[1].send("PUT /notes", #"{"keep":17}"#)
        admins[2].call("PUT /notes", #"{"write":"admin"}"#)
        cluster.threads[0].holdsProposals = false
        cluster.runUntilIdle()
        let rules = admins[2].call("GET /notes")?.json
        #expect(
            ["read", "write", "keep"].map { rules?[$0]?.text } == [#""owner""#, #""admin""#, "17"])
    }

    @Test func `without a majority a revocation holds on its node, but is not acknowledged`() {
        let cluster = TestCluster()
        let (admin, alice) = (cluster[0].connect(as: .admin), cluster[0].connect(as: "alice"))
        cluster.threads[0].holdsProposals = true
        #expect(admin.call("POST /token/revoke", revocation(of: "alice")) == nil)
        cluster.threads[0].loseMajority()
        cluster.runUntilIdle()
        #expect(admin.reply?.status == 503)
        #expect(alice.call("PUT /notes/key/a", value(1))?.status == 401)
    }

    @Test func `a guard is not parked behind a lock`() {
        let cluster = TestCluster(shards: 1)
        let admin = cluster[0].connect(as: .admin)
        _ = cluster[1].lock("a", in: "notes")
        admin.require("PUT /notes/key/a", value(1))
        cluster[0].revoke("alice")
        #expect(cluster[1].connect(as: "alice").call("PUT /notes/key/b", value(1))?.status == 401)
    }

    @Test func `a revocation that no majority has agreed on is synced before its reply`() {
        let cluster = TestCluster(options: ["fsync": "no"])
        let admin = cluster[0].connect(as: .admin)
        cluster[0].journalWorkers.pause()
        cluster.threads[0].holdsProposals = true
        admin.call("POST /token/revoke", revocation(of: "alice"))
        cluster.threads[0].loseMajority()
        cluster.runUntilIdle()
        #expect(admin.reply == nil)
        cluster[0].journalWorkers.resume()
        cluster.run(forMs: 11_000)
        #expect(admin.reply?.status == 503)
    }
}
