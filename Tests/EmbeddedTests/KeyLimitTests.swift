import EmbeddedNode
import Testing

/// Clients connect to shard 0. So a key on shard 0 is served at once, and one on shard 1 by mail.
@Suite("Limits and refusals of work on a key") struct KeyLimitTests {
    static func object(fields count: Int) -> String {
        "{" + (0..<count).map { #""\#($0)":1"# }.joined(separator: ",") + "}"
    }

    // MARK: Patches

    @Test func `a patched value may be exactly as long as the longest value`() {
        let node = TestNode(options: ["max-value": "1KiB"])
        let alice = node.connect(as: "alice")
        alice.require("PUT /notes/key/a", value(#"{"a":"\#(String(repeating: "x", count: 509))"}"#))
        for count in [501, 500] {
            alice.call("PATCH /notes/key/a", #"{"b":"\#(String(repeating: "x", count: count))"}"#)
        }
        #expect(alice.statuses == [201, 413, 200])
        #expect(alice.reply?.value?.utf8.count == 1024)
    }

    @Test func `a patch of a hash is an object with at most 16384 fields`() {
        let node = TestNode()
        let (redis, admin) = (node.connectRedis(), node.connect(as: .admin))
        redis.call("HSET hash 0 1")
        for patch in ["[1]", Self.object(fields: 16_385)] {
            admin.call("PATCH /default/key/hash", patch)
        }
        #expect(admin.statuses == [409, 413])
        #expect(redis.call("HLEN hash") == "1")
        admin.require("PATCH /default/key/hash", Self.object(fields: 16_384))
        #expect(redis.call("HLEN hash") == "16384")
    }

    @Test func `a patch of a hash decodes names, and keeps the expiry`() {
        let node = TestNode()
        let redis = node.connectRedis()
        redis.send("HSET hash ab 1", "EXPIRE hash 100")
        node.runUntilIdle()
        node.connect(as: .admin).require("PATCH /default/key/hash", #"{"a\u0062":"new"}"#)
        #expect(redis.call("HGETALL hash") == "[ab new]")
        #expect(redis.call("TTL hash") == "100")
    }

    @Test func `a patch with too many fields changes nothing`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("PUT /notes/key/a", value("{}"))
        #expect(alice.call("PATCH /notes/key/a", Self.object(fields: 32_769))?.status == 413)
        #expect(alice.call("GET /notes/key/a")?.value == "{}")
    }

    // MARK: Conditions

    @Test func `a condition on a missing key, or a malformed one, has its own status`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        for shard in 0..<2 {
            let path = "/notes/key/\(node.key(onShard: shard, in: "notes"))"
            alice.require("PUT \(path)", value(1))
            #expect(alice.call("GET \(path)", headers: ["If-None-Match": "junk"])?.status == 400)
            alice.require("DELETE \(path)")
            #expect(alice.call("DELETE \(path)", headers: ["If-Match": "*"])?.status == 404)
        }
    }

    @Test func `a write is refused by a weak If-None-Match, also beside an If-Match that holds`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        for shard in 0..<2 {
            let request = "PUT /notes/key/\(node.key(onShard: shard, in: "notes"))"
            let tag = alice.require(request, value(1))?.header("ETag") ?? ""
            alice.call(request, value(2), headers: ["If-Match": tag, "If-None-Match": "W/" + tag])
            alice.call(request, value(3), headers: ["If-Match": tag, "If-None-Match": #""99""#])
            #expect(alice.statuses.suffix(2) == [412, 201])
        }
    }

    @Test func `a private space keeps content types, and only a condition fails on a missing key`()
    {
        let node = TestNode()
        let (png, path) = (["Content-Type": "image/png"], "/v1/kv/a")
        for alice in (0..<2).map({ node.connect(as: "alice", toShard: $0) }) {
            #expect(alice.call("PUT \(path)", "bytes", headers: png)?.status == 200)
            #expect(alice.call("GET \(path)")?.header("Content-Type") == "image/png")
            for _ in 0..<2 { alice.call("DELETE \(path)") }
            alice.call("DELETE \(path)", headers: ["If-Match": "*"])
            #expect(alice.statuses.suffix(3) == [200, 200, 404])
        }
    }

    // MARK: Access

    @Test func `what a Redis client wrote is hidden from users until the table has a read rule`() {
        let node = TestNode()
        let clients = [node.connect(token: nil), node.connect(as: "bob"), node.connect(as: .admin)]
        let keys = (0..<2).map { node.key(onShard: $0) }
        for key in keys {
            node.connectRedis().call("SET \(key) secret")
            #expect(clients.map { $0.call("GET /default/key/\(key)")?.status } == [401, 403, 200])
        }
    }

    @Test func `a user who may not write a missing table is told so, and does not make it`() {
        let node = TestNode()
        let limited = node.connect(as: User("alice", write: ["inbox/alice"]))
        #expect(limited.call("PUT /notes/key/a", value(1))?.status == 403)
        #expect(limited.reply?.errorMessage?.contains("notes/a") == true)
        #expect(node.connect(as: .admin).call("GET /admin/tables")?.text.contains("notes") == false)
    }

    @Test func `subscribers are counted on all shards, and only for their key`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        let keys = (0..<2).map { node.key(onShard: $0, in: "notes") }
        alice.require("PUT /notes/key/other", value(1))
        for (key, shard) in [(0, 0), (0, 1), (1, 0), (1, 1), (1, 1)] {
            node.connect(as: "bob", toShard: shard).require("GET /notes/subscribe/\(keys[key])")
        }
        let texts = (keys + ["other"]).map { alice.call("GET /notes/subscribers/\($0)")?.text }
        #expect(texts == [2, 3, 0].map { #"{"count":\#($0)}"# })
    }

    // MARK: Memory

    @Test(arguments: [0, 1])
    func `a long write changes nothing if the memory for its reply has gone meanwhile`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "notes")
        let alice = node.connect(as: "alice")
        alice.require("PUT /notes/key/\(key)", value(1))
        let lock = node.lock(key, in: "notes")
        #expect(alice.call("PUT /notes/key/\(key)", value(ofBytes: 100_000)) == nil)
        let memory = node.fillClientMemory()
        lock.release()
        node.runUntilIdle()
        #expect(alice.reply?.status == 503)
        memory.release()
        #expect(alice.call("GET /notes/key/\(key)")?.value == "1")
    }

    @Test(arguments: [0, 1])
    func `a long record waits for memory in a 200 and a 412, but a 304 does not`(shard: Int) {
        let node = TestNode()
        let path = "/notes/key/\(node.key(onShard: shard, in: "notes"))"
        let written = node.connect(as: "alice").require("PUT \(path)", value(ofBytes: 100_000))
        let tag = written?.header("ETag") ?? ""
        // Otherwise the readers would share the text of that reply.
        node.restart()
        let clients = (0..<3).map { _ in node.connect(as: "alice") }
        let memory = node.fillClientMemory()
        #expect(clients[0].call("GET \(path)", headers: ["If-None-Match": tag])?.status == 304)
        #expect(clients[1].call("GET \(path)") == nil)
        #expect(clients[2].call("PUT \(path)", value(1), headers: ["If-None-Match": "*"]) == nil)
        memory.release()
        node.run(forMs: 200)
        #expect(clients.map(\.reply?.status) == [304, 200, 412])
        #expect(clients.dropFirst().allSatisfy { $0.reply?.value?.utf8.count == 100_002 })
    }

    @Test func `values around the longest that fits into a message arrive whole`() {
        let node = TestNode()
        let (alice, far) = (node.connect(as: "alice"), node.key(onShard: 1, in: "notes"))
        let path = "/notes/key/\(far)"
        let frame = (alice.require("PUT \(path)", value(ofBytes: 0))?.body.count ?? 0)
        // First the reply is 16 KiB long, and then the value with its quotes.
        for count in [16_384 - frame, 16_382].flatMap({ $0 - 1...$0 + 1 }) {
            #expect(alice.call("PUT \(path)", value(ofBytes: count))?.body.count == frame + count)
            #expect(alice.call("GET \(path)")?.value?.utf8.count == count + 2)
        }
    }

    // MARK: Header fields

    @Test func `only a long record that everybody may read is compressed`() {
        let node = TestNode()
        let (alice, admin) = (node.connect(as: "alice"), node.connect(as: .admin))
        let paths = (0..<2).map { "/notes/key/\(node.key(onShard: $0, in: "notes"))" }
        for path in paths { alice.require("PUT \(path)", value(ofBytes: 20_000)) }
        for (rule, coding) in [("owner", nil), ("public", "gzip")] {
            admin.require("PUT /notes", #"{"read":"\#(rule)"}"#)
            for path in paths {
                let reply = alice.require("GET \(path)", headers: ["Accept-Encoding": "gzip"])
                #expect(reply?.header("Content-Encoding") == coding)
            }
        }
    }

    @Test func `a user's write shows her quota, but a read and a backend's write don't`() {
        let node = TestNode(options: ["quota-keys": "5"])
        let (alice, backend) = (node.connect(as: "alice"), node.connect(as: .backend))
        for path in (0..<2).map({ "/notes/key/\(node.key(onShard: $0, in: "notes"))" }) {
            let replies = [
                alice.require("PUT \(path)", value(1)), alice.require("GET \(path)"),
                backend.require("PUT \(path)b", value(1)),
            ]
            let showsQuota = replies.map { $0?.headers.contains { $0.name.contains("Quota") } }
            #expect(showsQuota == [true, false, false])
        }
    }

    // MARK: In a cluster

    @Test func `a conditional write needs the lease, and is refused at once without a majority`() {
        let cluster = TestCluster()
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /notes/key/a", value(1))
        cluster.threads[0].pause()
        cluster.threads[0].send(.block(.noMajority))
        cluster.runUntilIdle()
        alice.call("PUT /notes/key/a", value(2), headers: ["If-Match": "*"])
        alice.call("PUT /notes/key/b", value(2), headers: ["If-None-Match": "*"])
        alice.call("DELETE /notes/key/a", headers: ["If-Match": "*"])
        #expect(alice.statuses == [201, 503, 503, 503])
        #expect(alice.call("GET /notes/key/a", headers: ["If-None-Match": "*"])?.status == 304)
    }

    @Test func `a node that is not ready deletes what it has, and calls no inbox missing`() {
        let cluster = TestCluster()
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /notes/key/a", value(1))
        cluster[0].reportCutOff()
        #expect(alice.call("DELETE /notes/key/a")?.status == 200)
        let mark = #"{"up_to":"0009999999999999_0000000000000000","state":"read"}"#
        #expect(alice.call("POST /notes/mark/absent", mark)?.status == 503)
    }
}
