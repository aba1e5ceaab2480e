import Cluster
import EmbeddedNode
import Testing

/// A strong request runs in a draft, and takes effect when the cluster has stored the draft's records.
@Suite("Drafts and their verdicts") struct DraftTests {
    /// Two nodes, on which Alice's inbox has the entry 1.
    struct Inbox {
        let cluster: TestCluster
        let thread: PlayedThread
        let writer: HTTPConnection

        init(shards: Int = 2) {
            cluster = TestCluster(shards: shards)
            thread = cluster.threads[0]
            writer = cluster[0].connect(as: .backend)
            writer.require("POST /inbox/append/alice", value(1))
            cluster.run(forMs: 200)
        }

        func entries(onNode index: Int, of key: String = "alice") -> [Int]? {
            cluster[index].connect(as: .admin).call("GET /inbox/entries/\(key)")?.entries
        }
    }

    @Test func `nobody sees a draft before its verdict`() {
        let inbox = Inbox()
        let subscriber = inbox.cluster[0].connect(as: .admin)
        subscriber.call("GET /inbox/subscribe/alice")
        inbox.thread.holdsProposals = true
        #expect(inbox.writer.call("POST /inbox/append/alice", value(2222)) == nil)
        #expect(inbox.thread.hasProposal)
        #expect(inbox.entries(onNode: 0) == [1])
        #expect(subscriber.reply?.text.contains("2222") == false)
        inbox.thread.holdsProposals = false
        inbox.cluster.runUntilIdle()
        #expect(inbox.writer.reply?.status == 201)
        #expect(subscriber.reply?.text.contains("2222") == true)
        #expect(inbox.entries(onNode: 1) == [1, 2222])
    }

    @Test func `a draft runs again when another node's proposal has come first`() {
        let inbox = Inbox()
        inbox.thread.holdsProposals = true
        inbox.writer.call("POST /inbox/append/alice", value(3))
        inbox.cluster[1].connect(as: .backend).require("POST /inbox/append/alice", value(2))
        inbox.thread.holdsProposals = false
        inbox.cluster.runUntilIdle()
        #expect(inbox.writer.statuses == [201, 201])
        #expect(inbox.entries(onNode: 0) == [1, 2, 3])
        #expect(inbox.entries(onNode: 1) == [1, 2, 3])
    }

    @Test func `of two nodes that create one key, only one succeeds`() {
        let cluster = TestCluster(options: ["consistency": "strong"])
        let clients = cluster.nodes.map { $0.connect(as: "alice") }
        clients[0].require("PUT /bank/key/other", value(0))
        cluster.threads[0].holdsProposals = true
        for (index, client) in clients.enumerated() {
            client.call("PUT /bank/key/a", value(index), headers: ["If-None-Match": "*"])
        }
        cluster.threads[0].holdsProposals = false
        cluster.runUntilIdle()
        #expect(clients.map(\.reply?.status) == [412, 201])
    }

    @Test func `a verdict answers only the requests that were in its draft`() {
        let inbox = Inbox()
        inbox.thread.holdsProposals = true
        inbox.writer.call("POST /inbox/append/alice", value(2))
        let later = inbox.cluster[0].connect(as: .backend)
        later.call("POST /inbox/append/alice", value(3))
        inbox.thread.loseVerdict(isStored: true)
        inbox.thread.holdsProposals = false
        inbox.cluster.runUntilIdle()
        #expect(inbox.writer.reply?.errorMessage?.hasSuffix("may still take effect") == true)
        #expect(later.reply?.status == 201)
        #expect(inbox.entries(onNode: 0) == [1, 2, 3])
    }

    @Test func `a draft that was lost leaves nothing in the next one`() {
        let inbox = Inbox()
        inbox.thread.holdsProposals = true
        inbox.writer.call("POST /inbox/append/alice", value(2))
        inbox.thread.loseVerdict(isStored: false)
        inbox.thread.holdsProposals = false
        inbox.writer.require("POST /inbox/append/alice", value(3))
        #expect(inbox.writer.statuses == [201, 503, 201])
        #expect(inbox.entries(onNode: 1) == [1, 3])
    }

    @Test func `without a majority, only a drafted write may still take effect`() {
        let inbox = Inbox()
        let (reader, later) = (
            inbox.cluster[0].connect(as: .admin), inbox.cluster[0].connect(as: .admin)
        )
        inbox.thread.holdsProposals = true
        reader.send("GET /inbox/entries/alice", headers: ["X-Consistency": "strong"])
        inbox.writer.call("POST /inbox/append/alice", value(2))
        later.call("POST /inbox/append/alice", value(3))
        inbox.thread.loseMajority()
        inbox.cluster.runUntilIdle()
        let mayTakeEffect = [inbox.writer, reader, later].map {
            $0.reply?.text.contains("may still")
        }
        #expect(mayTakeEffect == [true, false, false])
    }

    @Test func `a drafted write whose time is over may still take effect`() {
        let inbox = Inbox()
        inbox.thread.holdsProposals = true
        inbox.writer.call("POST /inbox/append/alice", value(2))
        inbox.cluster.run(forMs: 10_000)
        #expect(inbox.writer.reply?.errorMessage?.hasSuffix("may still take effect") == true)
        inbox.writer.call("POST /inbox/append/alice", value(3))
        inbox.thread.holdsProposals = false
        inbox.cluster.runUntilIdle()
        #expect(inbox.entries(onNode: 1) == [1, 2, 3])
    }

    @Test func `a strong read waits until its node has caught up`() {
        let inbox = Inbox()
        inbox.cluster.threads[1].isLagging = true
        inbox.writer.require("POST /inbox/append/alice", value(2))
        inbox.writer.require("PUT /fresh/key/a", value(7), headers: ["X-Consistency": "strong"])
        #expect(inbox.entries(onNode: 1) == [1])
        let readers = ["/inbox/entries/alice", "/fresh/key/a"].map { path in
            let reader = inbox.cluster[1].connect(as: .admin)
            #expect(reader.call("GET \(path)", headers: ["X-Consistency": "strong"]) == nil)
            return reader
        }
        inbox.cluster.threads[1].isLagging = false
        inbox.cluster.runUntilIdle()
        #expect(readers[0].reply?.entries == [1, 2])
        #expect(readers[1].reply?.value == "7")
    }

    @Test func `the requests of one draft see each other, and subscribers see each of them`() {
        let cluster = TestCluster(options: ["consistency": "strong"])
        let (alice, bob) = (cluster[0].connect(as: "alice"), cluster[1].connect(as: "bob"))
        alice.require("PUT /bank/key/a", value(0))
        bob.call("GET /bank/subscribe/a")
        for number in [1111, 2222] {
            alice.send("PUT /bank/key/a", value(number))
            alice.send("GET /bank/key/a")
        }
        alice.send("DELETE /bank/key/a")
        alice.call("GET /bank/key/a")
        #expect(alice.replies.map(\.value) == ["0", "1111", "1111", "2222", "2222", nil, nil])
        #expect(bob.reply?.text.contains("Deleted") == true)
        #expect(cluster[1].connect(as: "bob").call("GET /bank/key/a")?.status == 404)
    }

    @Test func `requests that don't fit into one draft follow in order`() {
        let inbox = Inbox(shards: 1)
        let proposalCount = inbox.cluster.proposalCount
        inbox.thread.pause()
        for _ in 0..<6 { inbox.writer.send("PUT /inbox/key/long", value(ofBytes: 300_000)) }
        inbox.writer.call("PUT /inbox/key/long", value(7))
        inbox.thread.resume()
        inbox.cluster.runUntilIdle()
        #expect(inbox.writer.statuses == Array(repeating: 201, count: 8))
        #expect(inbox.cluster.proposalCount - proposalCount == 3)
        #expect(inbox.cluster[1].connect(as: .admin).call("GET /inbox/key/long")?.value == "7")
    }

    @Test(arguments: [false, true])
    func `only a shard's own processor time ends a draft`(isOwnTime: Bool) {
        let inbox = Inbox(shards: 1)
        inbox.thread.pause()
        for number in 2...20 { inbox.writer.send("POST /inbox/append/alice", value(number)) }
        inbox.cluster.runUntilIdle()
        let proposalCount = inbox.cluster.proposalCount
        inbox.cluster[0].slowDown(
            usPerClockReading: isOwnTime ? 200 : 1, stolenUs: isOwnTime ? 0 : 200)
        inbox.thread.resume()
        inbox.cluster.run(forMs: 1000)
        #expect(inbox.entries(onNode: 1) == Array(1...20))
        #expect((inbox.cluster.proposalCount - proposalCount > 1) == isOwnTime)
    }

    @Test func `a script that takes too long changes nothing, and its neighbours succeed`() {
        let cluster = TestCluster(shards: 1, options: ["consistency": "strong"])
        let clients = (0..<3).map { _ in cluster[0].connectRedis() }
        clients[0].call("SET n 0")
        cluster.threads[0].pause()
        clients[0].call("INCR n")
        clients[1].send(words: ["EVAL", "while true do redis.call('INCR', KEYS[1]) end", "1", "n"])
        cluster.runUntilIdle()
        clients[2].call("INCR n")
        cluster.threads[0].resume()
        cluster.runUntilIdle()
        #expect(clients.map(\.reply?.first) == ["1", "-", "2"])
        #expect(cluster[1].connectRedis().call("GET n") == "2")
    }

    @Test func `a full node refuses a strong write before it is agreed`() {
        let cluster = TestCluster(
            shards: 1, options: ["consistency": "strong", "max-memory": "8MiB"])
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /bank/key/first", value(0))
        for index in 0..<12 { alice.send("PUT /bank/key/\(index)", value(ofBytes: 900_000)) }
        cluster.run(forMs: 200)
        #expect(Set(alice.statuses) == [201, 507])
        let count = cluster[1].connect(as: "alice").call("GET /bank/count")?.json?["count"]?.int
        #expect(count == alice.statuses.count { $0 == 201 })
    }

    // MARK: Locks

    @Test func `a request is not drafted on a record that lacks a parked change`() {
        let inbox = Inbox()
        inbox.thread.holdsProposals = true
        inbox.writer.call("POST /inbox/append/alice", value(3))
        let lock = inbox.cluster[0].lock("alice", in: "inbox")
        inbox.cluster[1].connect(as: .backend).require("POST /inbox/append/alice", value(2))
        inbox.thread.holdsProposals = false
        inbox.cluster[0].connect(as: .backend).require("POST /inbox/append/bob", value(1))
        #expect(inbox.writer.reply == nil)
        lock.release()
        inbox.cluster.runUntilIdle()
        #expect(inbox.writer.reply?.status == 201)
        #expect(inbox.entries(onNode: 1) == [1, 2, 3])
    }

    @Test func `a committed write is acknowledged only when its own node shows it`() {
        let inbox = Inbox()
        inbox.thread.holdsProposals = true
        inbox.writer.call("POST /inbox/append/alice", value(2))
        let lock = inbox.cluster[0].lock("alice", in: "inbox")
        inbox.thread.holdsProposals = false
        inbox.cluster.runUntilIdle()
        #expect(inbox.entries(onNode: 1) == [1, 2])
        #expect(inbox.writer.reply == nil)
        lock.release()
        inbox.cluster.runUntilIdle()
        #expect(inbox.writer.reply?.status == 201)
    }

    @Test func `a strong write does not overtake a read that waits for the key's lock`() {
        let inbox = Inbox()
        let lock = inbox.cluster[0].lock("alice", in: "inbox")
        inbox.writer.send("GET /inbox/entries/alice")
        inbox.writer.call("POST /inbox/append/alice", value(2))
        lock.release()
        inbox.cluster.runUntilIdle()
        #expect(inbox.writer.replies.map(\.entries) == [nil, [1], nil])
    }

    // MARK: Damage

    @Test func `a node whose head of a log is gone fetches it before it appends`() {
        let inbox = Inbox()
        inbox.cluster[1].dropRecord("alice", in: "inbox")
        inbox.cluster.threads[1].holdsProposals = true
        inbox.writer.require("POST /inbox/append/alice", value(2))
        let other = inbox.cluster[1].connect(as: .backend)
        other.call("POST /inbox/append/alice", value(3))
        inbox.cluster.threads[1].holdsProposals = false
        inbox.cluster.run(forMs: 200)
        if other.reply?.status == 503 { other.require("POST /inbox/append/alice", value(3)) }
        #expect(inbox.entries(onNode: 0) == [1, 2, 3])
        #expect(inbox.entries(onNode: 1) == [1, 2, 3])
    }
}
