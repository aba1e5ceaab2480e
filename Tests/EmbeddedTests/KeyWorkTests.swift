import EmbeddedNode
import Testing

/// Clients connect to shard 0. So a key on shard 0 is served at once, and one on shard 1 by mail.
@Suite("Work on a key") struct KeyWorkTests {
    // MARK: Access

    /// Requests that would change the log at KEY, each with its body.
    static let writes = [
        ("PUT /notes/key/KEY", value(2)), ("PATCH /notes/key/KEY", #"{"a":2}"#),
        ("DELETE /notes/key/KEY", ""), ("POST /notes/append/KEY", value(2)),
        ("DELETE /notes/entries/KEY?id=first", ""), ("POST /notes/log/KEY", "[2]"),
        ("DELETE /notes/log/KEY", ""), ("POST /notes/publish/KEY", value(2)),
        ("POST /notes/mark/KEY", #"{"up_to":"0009999999999999_0000000000000000","state":"read"}"#),
    ]

    @Test(arguments: [0, 1], [("owner", 401), ("admin", 403)])
    func `no kind of write gets past the table's rule`(shard: Int, rule: (String, status: Int)) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "notes")
        let (alice, bob) = (node.connect(as: "alice"), node.connect(as: "bob"))
        alice.require("POST /notes/append/\(key)?keep=10&id=first", value(1))
        node.connect(as: .admin).require("PUT /notes", #"{"write":"\#(rule.0)"}"#)
        let before = alice.call("GET /notes/entries/\(key)")?.text
        for (request, body) in Self.writes {
            let reply = bob.call(request.replacing("KEY", with: key), body)
            #expect(reply?.status == rule.status, "\(request)")
        }
        #expect(alice.call("GET /notes/entries/\(key)")?.text == before)
    }

    @Test(arguments: [0, 1])
    func `no kind of read shows another user's private log`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "notes")
        node.connect(as: .admin).require("PUT /notes", #"{"read":"owner"}"#)
        node.connect(as: "alice").require("POST /notes/append/\(key)", value(1))
        let (bob, stranger) = (node.connect(as: "bob"), node.connect(token: nil))
        for path in ["key/KEY", "key/KEY?from=start", "entries/KEY", "log/KEY", "subscribers/KEY"] {
            let request = "GET /notes/" + path.replacing("KEY", with: key)
            #expect([bob, stranger].map { $0.call(request)?.status } == [403, 401], "\(path)")
        }
    }

    @Test(arguments: [0, 1])
    func `a refusal names the topic, and is the same whether the key exists or not`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "notes")
        let (admin, bob) = (node.connect(as: .admin), node.connect(as: "bob"))
        admin.require("PUT /notes", #"{"read":"admin","write":"admin"}"#)
        let ask = { ["GET", "DELETE"].map { bob.call("\($0) /notes/key/\(key)")?.text ?? "" } }
        let whileMissing = ask()
        admin.require("PUT /notes/key/\(key)", value(1))
        #expect(ask() == whileMissing)
        #expect(whileMissing.allSatisfy { $0.contains("notes/\(key)") })
    }

    @Test(arguments: [0, 1])
    func `a user who may only write does not get the value through a write`(shard: Int) {
        let node = TestNode()
        let path = "/notes/key/\(node.key(onShard: shard, in: "notes"))"
        let (alice, bob) = (node.connect(as: "alice"), node.connect(as: "bob"))
        node.connect(as: .admin).require("PUT /notes", #"{"read":"owner","write":"authenticated"}"#)
        alice.require("PUT \(path)", value(#"{"a":"secret"}"#))
        bob.call("PUT \(path)", value(1), headers: ["If-None-Match": "*"])
        bob.call("PATCH \(path)", #"{"b":1}"#)
        #expect(bob.statuses == [412, 403])
        #expect(!bob.replies.contains { $0.text.contains("secret") })
        #expect(alice.call("GET \(path)")?.value == #"{"a":"secret"}"#)
    }

    @Test func `a node that is not ready calls no key missing, and tells a stranger nothing`() {
        let cluster = TestCluster()
        let (admin, bob) = (cluster[0].connect(as: .admin), cluster[0].connect(as: "bob"))
        admin.require("PUT /notes", #"{"read":"admin","write":"admin"}"#)
        admin.require("PUT /notes/key/there", value(1))
        #expect(admin.call("DELETE /notes/key/absent")?.status == 404)
        cluster[0].reportCutOff()
        for path in ["notes/key/absent", "notes/entries/absent?id=a", "unknown/key/absent"] {
            #expect(admin.call("DELETE /\(path)")?.status == 503, "\(path)")
        }
        for key in ["there", "absent"] { bob.call("DELETE /notes/key/\(key)") }
        #expect(bob.statuses == [403, 403])
    }

    // MARK: Conditions

    @Test(arguments: [0, 1], ["PUT", "PATCH", "DELETE"])
    func `a write with an old ETag is refused, and gets the present record`(
        shard: Int, method: String
    ) {
        let node = TestNode()
        let path = "/notes/key/\(node.key(onShard: shard, in: "notes"))"
        let alice = node.connect(as: "alice")
        let tags = [1, 2].map {
            alice.require("PUT \(path)", value(#"{"n":\#($0)}"#))?.header("ETag")
        }
        let write = { (tag: String?) in
            let body = method == "DELETE" ? "" : value(3)
            return alice.call("\(method) \(path)", body, headers: ["If-Match": tag ?? ""])
        }
        #expect(write(tags[0])?.status == 412)
        #expect(alice.reply?.value == #"{"n":2}"# && alice.reply?.header("ETag") == tags[1])
        #expect(write(tags[1].map { "W/" + $0 })?.status == 412)
        #expect(write(tags[1])?.status == (method == "PUT" ? 201 : 200))
    }

    @Test(arguments: [0, 1])
    func `a condition that is malformed or needs a record creates nothing`(shard: Int) {
        let node = TestNode()
        let path = "/notes/key/\(node.key(onShard: shard, in: "notes"))"
        let alice = node.connect(as: "alice")
        for headers in [["If-Match": "*"], ["If-Match": "junk"], ["If-None-Match": "junk"]] {
            alice.call("PUT \(path)", value(1), headers: headers)
        }
        alice.call("PATCH \(path)", #"{"a":1}"#)
        alice.call("GET \(path)")
        #expect(alice.statuses == [412, 400, 400, 404, 404])
    }

    @Test(arguments: [0, 1])
    func `a read gets 304 only for the present record, and only if it may read`(shard: Int) {
        let node = TestNode()
        let path = "/notes/key/\(node.key(onShard: shard, in: "notes"))"
        let (alice, bob) = (node.connect(as: "alice"), node.connect(as: "bob"))
        node.connect(as: .admin).require("PUT /notes", #"{"read":"owner"}"#)
        let cached = ["If-None-Match": alice.require("PUT \(path)", value(1))?.header("ETag") ?? ""]
        #expect(
            [alice, bob].map { $0.call("GET \(path)", headers: cached)?.status } == [304, 403])
        // The new record has the same version as the deleted one.
        alice.require("DELETE \(path)")
        alice.require("PUT \(path)", value(2))
        #expect(alice.call("GET \(path)", headers: cached)?.value == "2")
    }

    // MARK: Expiry and patches

    @Test(arguments: [0, 1], [("PATCH", "", 404), ("PATCH", "?ttl=9s", 200), ("PUT", "", 200)])
    func `a patch keeps the expiry unless it has a ttl, and a PUT ends it`(
        shard: Int, write: (method: String, query: String, laterStatus: Int)
    ) {
        let node = TestNode()
        let path = "/notes/key/\(node.key(onShard: shard, in: "notes"))"
        let alice = node.connect(as: "alice")
        alice.require("PUT \(path)?ttl=2s", value(#"{"a":1}"#))
        node.run(forMs: 1500)
        #expect(alice.call("GET \(path)")?.status == 200)
        alice.require("\(write.method) \(path)\(write.query)", value(2))
        node.run(forMs: 1000)
        #expect(alice.call("GET \(path)")?.status == write.laterStatus)
    }

    @Test func `a patch merges objects, and changes nothing else`() {
        let node = TestNode(options: ["max-value": "1KiB"])
        let alice = node.connect(as: "alice")
        let long = String(repeating: "x", count: 600)
        alice.require("PUT /notes/key/a", value(#"{"a":{"b":1,"c":2},"d":3}"#))
        #expect(
            alice.call("PATCH /notes/key/a", #"{"a":{"b":null}}"#)?.value == #"{"a":{"c":2},"d":3}"#
        )
        alice.require("PATCH /notes/key/a", #"{"e":"\#(long)"}"#)
        #expect(alice.call("PATCH /notes/key/a", #"{"f":"\#(long)"}"#)?.status == 413)
        alice.require("PUT /notes/key/list", value("[1]"))
        #expect(alice.call("PATCH /notes/key/list", #"{"a":1}"#)?.status == 409)
        #expect(alice.call("GET /notes/key/list")?.value == "[1]")
    }

    @Test(arguments: [0, 1])
    func `a patch of a hash sets and removes fields, and leaves it a hash`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard)
        let (redis, admin) = (node.connectRedis(), node.connect(as: .admin))
        redis.call("HSET \(key) kept 1 gone 2")
        let patches = [#"{"gone":null,"text":"a\u0062","json":[1]}"#, "{}"]
        for patch in patches { admin.call("PATCH /default/key/\(key)", patch) }
        #expect(admin.statuses == [200, 200])
        #expect(redis.call("HMGET \(key) kept gone text json") == "[1 nil ab [1]]")
    }

    @Test(arguments: [0, 1])
    func `the expired field of a locked hash goes only after the lock`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard)
        let (redis, subscriber) = (node.connectRedis(), node.connect(as: .admin))
        redis.send("HSET \(key) brief 1 lasting 2", "HPEXPIRE \(key) 500 FIELDS 1 brief")
        node.runUntilIdle()
        subscriber.call("GET /default/subscribe/\(key)")
        let countUpdates = { subscriber.reply?.text.ranges(of: "Updated").count }
        let lock = node.lock(key)
        node.run(forMs: 1000)
        #expect(countUpdates() == 1)
        lock.release()
        node.runUntilIdle()
        #expect(countUpdates() == 2)
        #expect(redis.call("HKEYS \(key)") == "[lasting]")
    }

    @Test func `the field of a strong hash expires by the agreed time, not by a node's own`() {
        let cluster = TestCluster(options: ["consistency": "strong"])
        let (writer, reader) = (cluster[0].connectRedis(), cluster[1].connectRedis())
        writer.call("HSET hash brief 1 lasting 2")
        writer.call("HPEXPIRE hash 20000 FIELDS 1 brief")
        reader.call("READONLY")
        cluster.threads[1].isLagging = true
        cluster.run(forMs: 21_000)
        #expect(reader.call("HLEN hash") == "2")
        cluster.threads[1].isLagging = false
        // The agreed time moves only with a proposal.
        writer.call("SET tick 1")
        #expect(reader.call("HKEYS hash") == "[lasting]")
    }

    // MARK: Private spaces and quotas

    @Test func `each user has a space of their own, also after a restart`() {
        let node = TestNode()
        node.connect(as: "alice").require("PUT /v1/kv/a", "1")
        node.connect(as: "bob", toShard: 1).require("PUT /v1/kv/a", "2")
        node.connect(as: "carol").require("DELETE /v1/kv/a")
        node.restart()
        let users: [User] = ["alice", "bob"]
        #expect(users.map { node.connect(as: $0).call("GET /v1/kv/a")?.text } == ["1", "2"])
        #expect(node.connect(as: "carol").call("GET /v1/kv/a")?.status == 404)
        #expect(node.connect(as: .admin).call("GET /default/key/a")?.status == 404)
    }

    @Test func `a quota counts all shards and spaces, and never stops a deletion`() {
        let node = TestNode(options: ["quota-keys": "3"])
        let paths = (0..<2).map { "/notes/key/\(node.key(onShard: $0, in: "notes"))" }
        let alice = node.connect(as: "alice")
        for path in paths { alice.require("PUT \(path)", value(1)) }
        alice.require("PUT /v1/kv/a", "1")
        #expect(alice.call("PUT /notes/key/more", value(1))?.status == 507)
        #expect(alice.reply?.errorMessage?.contains("alice") == true)
        alice.require("PUT \(paths[0])", value(2))
        alice.require("DELETE \(paths[1])")
        alice.require("PUT /notes/key/more", value(1))
    }

    @Test func `a restart remembers who has a quota, and who is a backend`() {
        let node = TestNode(options: ["quota-bytes": "4KiB"])
        node.connect(as: "alice").require("PUT /notes/key/a", value(ofBytes: 3000))
        node.connect(as: .backend).require("PUT /notes/key/b", value(ofBytes: 9000))
        node.connect(as: .admin).require("PUT /notes", #"{"write":"authenticated"}"#)
        node.restart()
        let alice = node.connect(as: "alice")
        #expect(alice.call("PUT /notes/key/c", value(ofBytes: 3000))?.status == 507)
        #expect(alice.call("PUT /notes/key/b", value(ofBytes: 9500))?.status == 201)
        #expect(alice.reply?.json?["owner"]?.string == "app:backend")
    }

    @Test func `a full node gives the operator's advice only to the admin`() {
        let node = TestNode(shards: 1, options: ["max-memory": "4MiB"])
        let (alice, admin) = (node.connect(as: "alice"), node.connect(as: .admin))
        for index in 0..<12 { admin.call("PUT /notes/key/\(index)", value(ofBytes: 500_000)) }
        alice.call("PUT /notes/key/more", value(ofBytes: 500_000))
        #expect([admin, alice].map(\.reply?.status) == [507, 507])
        #expect([admin, alice].map { $0.reply?.text.contains("memory limit") } == [true, false])
    }
}
