import EmbeddedNode
import Glibc
import Testing

/// Nothing reveals a write before the write is as safe as `--fsync` promises. Each client is on
/// shard 0, and the argument is the shard of its key.
@Suite("The commit point") struct CommitPointTests {
    @Test(arguments: [0, 1])
    func `a write survives a kill right after its reply`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard)
        let alice = node.connect(as: "alice")
        node.journalWorkers.pause()
        alice.send("PUT /default/key/\(key)", value(1))
        for index in [0, 1, 0] where alice.reply == nil { node.shards[index].step() }
        #expect(alice.reply?.status == 201)
        node.restart()
        #expect(node.connectRedis().call("GET \(key)") == "1")
    }

    @Test(arguments: [0, 1])
    func `with fsync always, nobody sees a write before its sync`(shard: Int) {
        let node = TestNode(options: ["fsync": "always"])
        let key = node.key(onShard: shard)
        let subscriber = node.connect(as: "bob")
        subscriber.call("GET /default/subscribe/\(key)")
        let (writer, reader) = (node.connect(as: "alice"), node.connect(as: "bob"))
        let redis = node.connectRedis()
        node.journalWorkers.pause()
        #expect(writer.call("PUT /default/key/\(key)", value(1234)) == nil)
        #expect(reader.call("GET /default/key/\(key)") == nil)
        #expect(redis.call("GET \(key)") == nil)
        #expect(subscriber.reply?.text.contains("1234") == false)
        node.journalWorkers.resume()
        node.runUntilIdle()
        #expect(writer.reply?.status == 201)
        #expect(reader.reply?.value == "1234")
        #expect(redis.reply == "1234")
        #expect(subscriber.reply?.text.contains("1234") == true)
    }

    @Test(
        arguments: [0, 1],
        [
            ("DELETE /default/key/", ""), ("PATCH /default/key/", #"{"b":2}"#),
            ("POST /inbox/append/", value(2)),
            ("POST /inbox/mark/", #"{"up_to":"OFFSET","state":"read"}"#),
        ])
    func `every kind of write waits for its sync`(shard: Int, request: (path: String, body: String))
    {
        let node = TestNode(options: ["fsync": "always"])
        let isLog = request.path.contains("inbox")
        let key = node.key(onShard: shard, in: isLog ? "inbox" : "default")
        let alice = node.connect(as: "alice")
        let path = isLog ? "POST /inbox/append/" : "PUT /default/key/"
        let offset =
            alice.require(path + key + (isLog ? "?keep=9" : ""), value(#"{"a":1}"#))?.json?[
                "offset"]?.string ?? ""
        node.journalWorkers.pause()
        #expect(
            alice.call(request.path + key, request.body.replacing("OFFSET", with: offset)) == nil)
        node.journalWorkers.resume()
        node.runUntilIdle()
        #expect([200, 201].contains(alice.reply?.status), "\(alice.reply?.text ?? "")")
    }

    @Test func `a sync releases only the writes that it covers`() {
        let node = TestNode(shards: 1, options: ["fsync": "always"])
        let (first, second) = (node.connect(as: "alice"), node.connectRedis())
        node.journalWorkers.pause()
        first.call("PUT /default/key/a", value(1))
        second.call("SET b 2")
        node.journalWorkers.step()
        node.runUntilIdle()
        #expect(first.reply?.status == 201)
        #expect(second.reply == nil)
    }

    @Test func `a read of an older record does not wait for the sync of another`() {
        let node = TestNode(shards: 1, options: ["fsync": "always"])
        node.connect(as: "alice").require("PUT /notes/key/old", value(1))
        node.journalWorkers.pause()
        node.connect(as: "alice").call("PUT /notes/key/new", value(2))
        #expect(node.connect(as: "bob").call("GET /notes/key/old")?.value == "1")
    }

    @Test(arguments: [0, 1])
    func `a write that the journal refuses is never acknowledged`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard)
        let (alice, redis) = (node.connect(as: "alice"), node.connectRedis())
        let bystander = node.connectRedis(toShard: shard)
        alice.require("PUT /default/key/{\(key)}a", value(0))
        node.disk.fault = { call, _ in call == .write ? EIO : 0 }
        alice.send("PUT /default/key/{\(key)}a", value(1))
        redis.send("SET {\(key)}b 2")
        bystander.send("PING")
        node.runUntilIdle()
        // The client's own shard has written the reply already, so it can only close the connection.
        #expect(shard == 0 ? alice.isClosed && alice.reply == nil : alice.reply?.status == 503)
        #expect(shard == 0 ? redis.isClosed && redis.reply == nil : redis.reply?.first == "-")
        #expect(bystander.reply == "PONG")
    }

    @Test(arguments: [0, 1])
    func `a failed sync fails the writes that wait for it, and all later ones`(shard: Int) {
        let node = TestNode(options: ["fsync": "always"])
        let key = node.key(onShard: shard)
        let (alice, redis) = (node.connect(as: "alice"), node.connectRedis())
        alice.require("PUT /default/key/\(key)", value(0))
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        alice.send("PUT /default/key/\(key)", value(1))
        redis.send("SET {\(key)}b 2")
        node.runUntilIdle()
        #expect(alice.reply?.status == 503)
        #expect(redis.reply?.first == "-")
        node.disk.fault = nil
        node.run(forMs: 3000)
        #expect(alice.call("PUT /default/key/\(key)", value(3))?.status == 503)
    }

    @Test func `a full disk refuses writes until it has space again`() {
        let node = TestNode(shards: 1)
        let alice = node.connect(as: "alice")
        node.disk.capacity = node.disk.bytesUsed
        let accepted = (0..<10).prefix {
            alice.call("PUT /notes/key/\($0)", value(ofBytes: 300_000))?.status == 201
        }
        #expect(alice.reply?.status == 503)
        #expect(alice.call("GET /notes/key/\(accepted.count)")?.status == 404)
        node.disk.capacity = .max
        node.run(forMs: 2000)
        #expect(alice.call("PUT /notes/key/later", value(ofBytes: 300_000))?.status == 201)
        node.restart()
        let count = node.connect(as: "alice").call("GET /notes/count")?.json?["count"]?.int
        #expect(count == accepted.count + 1)
    }

    @Test(arguments: [
        ("PUT /notes", #"{"read":"owner"}"#), ("POST /token/revoke", revocation(of: "alice")),
    ])
    func `a rule and a revocation wait for a sync, whatever fsync says`(path: String, body: String)
    {
        let node = TestNode(options: ["fsync": "no"])
        let (admin, alice) = (node.connect(as: .admin), node.connect(as: "alice"))
        alice.require("PUT /notes/key/a", value(1))
        node.journalWorkers.pause()
        admin.send(path, body)
        node.run(forMs: 2000)
        #expect(admin.reply == nil)
        node.journalWorkers.resume()
        node.runUntilIdle()
        #expect(admin.reply?.status == 200)
        node.restart(cuttingPower: true)
        let reader = path == "PUT /notes" ? node.connect(token: nil) : node.connect(as: "alice")
        #expect(reader.call("PUT /notes/key/a", value(2))?.status == 401)
    }

    @Test func `a rule that the disk fails to sync is not acknowledged`() {
        let node = TestNode()
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        #expect(node.connect(as: .admin).call("PUT /notes", #"{"read":"owner"}"#)?.status == 503)
    }

    @Test func `a write to a strong table of a single node waits for a sync`() {
        let node = TestNode(options: ["fsync": "no"])
        node.connect(as: .admin).require("PUT /bank", #"{"consistency":"strong"}"#)
        let alice = node.connect(as: "alice")
        node.journalWorkers.pause()
        #expect(alice.call("PUT /bank/key/a", value(1)) == nil)
        node.journalWorkers.resume()
        node.runUntilIdle()
        #expect(alice.reply?.status == 201)
    }

    @Test func `other nodes get a write only once it is safe on its own`() {
        let cluster = TestCluster(options: ["fsync": "always"])
        cluster[0].journalWorkers.pause()
        cluster[0].connect(as: "alice").call("PUT /notes/key/a", value(1))
        let bob = cluster[1].connect(as: "bob")
        #expect(bob.call("GET /notes/key/a")?.status == 404)
        cluster[0].journalWorkers.resume()
        cluster.runUntilIdle()
        #expect(bob.call("GET /notes/key/a")?.value == "1")
    }

    @Test func `a snapshot waits for a transaction, and keeps the writes that came meanwhile`() {
        let node = TestNode()
        let (a, b) = (node.key(onShard: 0), node.key(onShard: 1))
        let (admin, redis) = (node.connect(as: .admin), node.connectRedis())
        redis.call("MSET \(a) 1 \(b) 1")
        node.snapshotWorker.pause()
        admin.call("POST /admin/snapshot")
        for round in 2...6 {
            #expect(redis.call("MSET \(a) \(round) \(b) \(round)") == "OK")
            node.snapshotWorker.step()
        }
        node.snapshotWorker.resume()
        node.runUntilIdle()
        #expect(admin.reply?.status == 200)
        #expect(redis.call("MSET \(a) 7 \(b) 7") == "OK")
        node.restart()
        #expect(node.connectRedis().call("MGET \(a) \(b)") == "[7 7]")
    }

    @Test(arguments: [0, 1])
    func `an append to a durable stream whose sync fails is not acknowledged`(shard: Int) {
        let node = TestNode(options: ["fsync": "always"])
        let alice = node.connect(as: "alice")
        let path = "/ai/log/\(node.key(onShard: shard, in: "ai"))"
        alice.require("PUT \(path)", "[0]")
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        #expect(alice.call("POST \(path)", "[1]")?.status == 503)
    }

    @Test func `a subscriber gets no event for a write whose sync fails`() {
        let node = TestNode(options: ["fsync": "always"])
        let key = node.key(onShard: 0, in: "notes")
        let (alice, bob) = (node.connect(as: "alice"), node.connect(as: "bob", toShard: 1))
        bob.require("GET /notes/subscribe/\(key)")
        alice.require("PUT /notes/key/\(key)", value(#""synced""#))
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        alice.send("PUT /notes/key/\(key)", value(#""doomed""#))
        node.run(forMs: 3000)
        #expect(["synced", "doomed"].map { bob.reply?.text.contains($0) } == [true, false])
    }

    /// The request goes on at the commit point, when the check of its key gets its result.
    @Test
    func `a write of several keys that has waited for a lock survives a kill after its reply`() {
        let node = TestNode(shards: 1)
        let alice = node.connect(as: "alice")
        let lock = node.lock("a", in: "notes")
        #expect(alice.call("POST /notes/store", #"{"a":1,"b":2}"#) == nil)
        lock.release()
        node.stepUntil { alice.reply != nil }
        node.restart()
        #expect(node.connect(as: "alice").call("GET /notes/key/b")?.value == "2")
    }
}
