import Cluster
import EmbeddedNode
import Machine
import Replication
import TestClient
import Testing

/// Which requests go through the strong log, and what their clients are told when that fails.
@Suite("Strong requests and their refusals") struct StrongRequestTests {
    private let strong = ["X-Consistency": "strong"]

    @Test func `only a read may lower the consistency of a strong table`() {
        let cluster = TestCluster(nodes: 1, options: ["consistency": "strong"])
        cluster[0].connect(as: "alice").require("PUT /bank/key/a", value(1))
        cluster.threads[0].pause()
        let eventual = ["X-Consistency": "eventual"]
        let connect = { cluster[0].connect(as: "alice") }
        #expect(connect().call("GET /bank/key/a", headers: eventual)?.value == "1")
        #expect(connect().call("PUT /bank/key/a", value(2), headers: eventual) == nil)
        #expect(connect().call("GET /bank/key/a") == nil)
        #expect(connect().call("GET /unknown/key/a") == nil)
    }

    @Test(arguments: [false, true])
    func `a plain read does not overtake its connection's agreed write`(isOrdered: Bool) {
        let cluster = TestCluster(nodes: 1)
        let admin = cluster[0].connect(as: .admin)
        if isOrdered { admin.require("PUT /notes", #"{"consistency":"ordered"}"#) }
        for key in [0, 1].map({ cluster[0].key(onShard: $0, in: "notes") }) {
            admin.send("PUT /notes/key/\(key)", value(1), headers: isOrdered ? [:] : strong)
            #expect(admin.call("GET /notes/key/\(key)")?.value == "1")
        }
    }

    @Test func `a strong write does not overtake its connection's plain write`() {
        let cluster = TestCluster(nodes: 1)
        let alice = cluster[0].connect(as: "alice")
        let key = cluster[0].key(onShard: 1, in: "notes")
        cluster[0].shards[1].pause()
        for number in 1...200 { alice.send("PUT /notes/key/\(key)", value(number)) }
        alice.call("PUT /notes/key/\(key)", value(0), headers: strong)
        cluster[0].slowDown(usPerClockReading: 100)
        cluster[0].shards[1].resume()
        cluster.run(forMs: 1000)
        #expect(alice.call("GET /notes/key/\(key)")?.value == "0")
    }

    @Test func `a strong write says how many other members have it`() {
        let cluster = TestCluster(shards: 1)
        let alice = cluster[0].connectLoggedIn()
        #expect(alice.call("PUT /v1/kv/a", value(1), headers: strong)?.json?["replicas"]?.int == 1)
    }

    @Test func `an unknown table is missing only if a majority says so`() {
        let cluster = TestCluster(nodes: 1)
        let alice = cluster[0].connect(as: "alice")
        #expect(alice.call("GET /unknown/key/a", headers: strong)?.status == 404)
        cluster.threads[0].holdsProposals = true
        #expect(alice.call("GET /unknown/key/a", headers: strong) == nil)
        cluster.threads[0].loseMajority()
        cluster.runUntilIdle()
        #expect(alice.reply?.status == 503)
    }

    @Test func `a strong listing without a majority is refused`() {
        let cluster = TestCluster(nodes: 1)
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /notes/key/a", value(1))
        cluster.threads[0].holdsProposals = true
        #expect(alice.call("GET /notes/keys", headers: strong) == nil)
        cluster.threads[0].loseMajority()
        cluster.runUntilIdle()
        #expect(alice.reply?.status == 503)
    }

    @Test func `without client memory a long strong read is refused, and a short one is served`() {
        let cluster = TestCluster(nodes: 1, options: ["consistency": "strong"])
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /bank/key/long", value(ofBytes: 200_000))
        alice.require("PUT /bank/key/short", value(1))
        _ = cluster[0].fillClientMemory()
        #expect(alice.call("GET /bank/key/long")?.status == 503)
        #expect(
            alice.call("PUT /bank/key/long", value(1), headers: ["If-None-Match": "*"])?.status
                == 503)
        #expect(alice.call("GET /bank/key/short")?.value == "1")
    }

    @Test func `a strong write keeps its condition while later requests arrive`() {
        let cluster = TestCluster(nodes: 1, options: ["consistency": "strong"])
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /bank/key/a", value(1))
        let tag = alice.require("GET /bank/key/a")?.header("ETag") ?? ""
        cluster.threads[0].pause()
        alice.call("PUT /bank/key/a", value(2), headers: ["If-Match": tag])
        alice.call("PUT /bank/key/b", value(ofBytes: 2000))
        cluster.threads[0].resume()
        cluster.runUntilIdle()
        #expect(alice.statuses == [201, 200, 201, 201])
    }

    @Test func `a stream of an eventual database takes no strong request`() {
        let cluster = TestCluster(nodes: 1)
        let (admin, redis) = (cluster[0].connect(as: .admin), cluster[0].connectRedis())
        redis.send("XADD events * a 1", "SET plain 1")
        cluster.runUntilIdle()
        admin.call("POST /default/append/fresh", value(1), headers: strong)
        admin.call("GET /default/entries/events", headers: strong)
        admin.call("DELETE /default/key/events", headers: strong)
        admin.call("GET /default/key/plain", headers: strong)
        #expect(admin.statuses == [400, 400, 400, 200])
        #expect(redis.call("XLEN events") == "1")
    }

    @Test func `expiry in a draft goes by the time of its round`() {
        let cluster = TestCluster(nodes: 1, shards: 1, options: ["consistency": "strong"])
        let redis = cluster[0].connectRedis()
        redis.call("SET a 1 EX 60")
        cluster.threads[0].pause()
        redis.call("SET a 2 NX")
        let laterMs = Int64(Clock.wallMs()) + 61_000
        cluster.threads[0].send(
            .draft(number: 99, after: .init(rawValue: 0), atMs: laterMs, replicas: 0))
        cluster.threads[0].send(.verdict(isCommitted: true))
        cluster.runUntilIdle()
        #expect(redis.reply == "OK")
    }

    @Test func `a write that is too long for a proposal changes nothing`() {
        let cluster = TestCluster(
            nodes: 1, shards: 1, options: ["consistency": "strong", "max-value": "14MiB"])
        let redis = cluster[0].connectRedis()
        let script = "for _, key in ipairs(KEYS) do redis.call('SETRANGE', key, 8000000, 'x') end"
        redis.send(words: ["EVAL", script, "2", "{k}a", "{k}b"])
        cluster.run(forMs: 200)
        #expect(redis.reply?.contains("MiB") == true)
        #expect(redis.call("EXISTS {k}a {k}b") == "0")
        #expect(redis.call("SET c 1") == "OK")
    }

    @Test func `a script that adds more than the node can hold changes nothing`() {
        let cluster = TestCluster(
            nodes: 1, shards: 1, options: ["consistency": "strong", "max-memory": "8MiB"])
        let redis = cluster[0].connectRedis()
        let script = "for _, key in ipairs(KEYS) do redis.call('SETRANGE', key, 900000, 'x') end"
        redis.send(words: ["EVAL", script, "12"] + (0..<12).map { "{k}\($0)" })
        cluster.run(forMs: 200)
        #expect(redis.reply?.contains("OOM") == true)
        #expect(redis.call("DBSIZE") == "0")
    }

    @Test func `a committed write of several keys is acknowledged when the last of them shows it`()
    {
        let cluster = TestCluster(nodes: 1, shards: 1, options: ["consistency": "strong"])
        let redis = cluster[0].connectRedis()
        cluster.threads[0].holdsProposals = true
        redis.call("MSET {k}a 1 {k}b 1 {k}c 1")
        let locks = ["{k}a", "{k}b", "{k}c"].map { cluster[0].lock($0) }
        cluster.threads[0].holdsProposals = false
        for index in [0, 2, 1] {
            cluster.runUntilIdle()
            #expect(redis.reply == nil)
            locks[index].release()
        }
        cluster.runUntilIdle()
        #expect(redis.reply == "OK")
    }

    // MARK: Whom a timeout blames

    @Test func `a node whose locks hold up all changes blames itself`() {
        let cluster = TestCluster(shards: 1)
        let backend = cluster[0].connect(as: .backend)
        backend.require("POST /inbox/append/alice", value(1))
        _ = cluster[0].lock("a")
        cluster[1].connectRedis().call("SET a 1")
        // No later message may overtake this one, which waits for the parked change.
        cluster.threads[0].send(.alone)
        backend.call("POST /inbox/append/alice", value(2))
        cluster.run(forMs: 10_000)
        #expect(backend.reply?.errorMessage?.hasSuffix("try another node") == true)
    }

    @Test func `a node with a full disk blames itself, and says which write may take effect`() {
        let cluster = TestCluster(nodes: 1, shards: 1, options: ["consistency": "strong"])
        let clients = (0..<2).map { _ in cluster[0].connect(as: "alice") }
        clients[0].require("PUT /bank/key/a", value(1))
        cluster.threads[0].holdsProposals = true
        for client in clients { client.call("PUT /bank/key/a", value(ofBytes: 100_000)) }
        cluster.threads[0].send(.block(.diskFull))
        cluster.run(forMs: 10_000)
        #expect(
            clients.map(\.reply?.errorMessage) == [
                "This node can't apply the cluster's changes now: the change may still take effect",
                "This node can't apply the cluster's changes now, so nothing was changed: try another node",
            ])
    }

    @Test func `a write that waits in vain for a parked change blames the lock`() {
        let cluster = TestCluster(shards: 1, options: ["consistency": "strong"])
        let clients = cluster.nodes.map { $0.connect(as: "alice") }
        clients[0].require("PUT /bank/key/a", value(1))
        cluster.threads[0].holdsProposals = true
        clients[0].call("PUT /bank/key/a", value(ofBytes: 100_000))
        let lock = cluster[0].lock("a", in: "bank")
        clients[1].require("PUT /bank/key/a", value(2))
        cluster.threads[0].holdsProposals = false
        cluster.run(forMs: 10_000)
        #expect(clients[0].reply?.errorMessage?.hasPrefix("The key is locked") == true)
        lock.release()
        #expect(clients[0].call("GET /bank/key/a")?.value == "2")
    }

    @Test func `a write that reaches its shard after the node is left alone is refused at once`() {
        let cluster = TestCluster(nodes: 1, options: ["consistency": "strong"])
        let alice = cluster[0].connect(as: "alice")
        let key = cluster[0].key(onShard: 1, in: "bank")
        alice.require("PUT /bank/key/\(key)", value(1))
        cluster.threads[0].pause()
        cluster.threads[0].send(.alone, toShard: 1)
        cluster.runUntilIdle()
        #expect(alice.call("PUT /bank/key/\(key)", value(ofBytes: 100_000))?.status == 503)
    }
}
