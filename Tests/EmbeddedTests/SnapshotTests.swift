import EmbeddedNode
import Glibc
import Testing

@Suite("Snapshots and backups") struct SnapshotTests {
    @Test func `a snapshot keeps owners, rules, revocations, logs and expiry through a power cut`()
    {
        let node = TestNode(options: ["fsync": "no"])
        let (admin, alice) = (node.connect(as: .admin), node.connect(as: "alice"))
        admin.require("PUT /notes", #"{"read":"owner"}"#)
        alice.require("PUT /notes/key/a?ttl=5s", value(1))
        alice.require("POST /inbox/append/alice", value(2))
        node.revoke("carol")
        admin.require("POST /admin/snapshot")
        node.restart(cuttingPower: true)
        let clients = ["alice", "bob", "carol"].map { node.connect(as: User($0)) }
        #expect(clients.map { $0.call("GET /notes/key/a")?.status } == [200, 403, 401])
        #expect(clients[0].call("GET /inbox/entries/alice")?.entries == [2])
        node.run(forMs: 5000)
        #expect(clients[0].call("GET /notes/key/a")?.status == 404)
    }

    /// The argument says how many jobs of the snapshot have run before the kill.
    @Test(arguments: 0..<6)
    func `a kill during a snapshot loses no write, and brings no deleted key back`(jobs: Int) {
        let node = TestNode()
        let (a, b) = (node.key(onShard: 0), node.key(onShard: 1))
        let redis = node.connectRedis()
        redis.call("MSET \(a) 0 \(b) 0 gone 0")
        node.snapshotWorker.pause()
        node.connect(as: .admin).call("POST /admin/snapshot")
        for _ in 0..<jobs {
            node.snapshotWorker.step()
            for key in [a, b] { redis.call("INCR \(key)") }
        }
        #expect(redis.call("DEL gone") == "1")
        node.restart()
        #expect(node.connectRedis().call("MGET \(a) \(b) gone") == "[\(jobs) \(jobs) nil]")
    }

    @Test func `a snapshot that fails leaves the journal, and lets transactions go on`() {
        let node = TestNode()
        let (a, b) = (node.key(onShard: 0), node.key(onShard: 1))
        let (admin, redis) = (node.connect(as: .admin), node.connectRedis())
        redis.call("MSET \(a) 1 \(b) 1")
        node.disk.fault = { call, _ in call == .rename ? EIO : 0 }
        #expect(admin.call("POST /admin/snapshot")?.status == 503)
        node.disk.fault = nil
        #expect(redis.call("MSETNX \(a) 2 \(b) 2") == "0")
        node.restart()
        #expect(node.connectRedis().call("MGET \(a) \(b)") == "[1 1]")
    }

    @Test func `the keys of a FLUSHDB that a kill has interrupted stay away after the next one`() {
        let node = TestNode(shards: 1)
        func fill(_ redis: RedisConnection, prefix: String) {
            redis.call("MSET " + (0..<2000).map { "\(prefix)\($0) 1" }.joined(separator: " "))
        }
        let first = node.connectRedis()
        fill(first, prefix: "old")
        node.slowDown(usPerClockReading: 200)
        first.send("FLUSHDB")
        node.stepUntil { first.reply == "OK" }
        node.slowDown(usPerClockReading: 0.1)
        node.restart()
        let second = node.connectRedis()
        fill(second, prefix: "new")
        #expect(second.call("FLUSHDB") == "OK")
        node.run(forMs: 1000)
        node.restart()
        #expect(node.connectRedis().call("DBSIZE") == "0")
    }

    // MARK: The cut of a backup

    @Test func `a backup waits for a change that is parked behind a lock`() {
        let cluster = TestCluster()
        let (admin, there) = (cluster[0].connect(as: .admin), cluster[1].connect(as: .admin))
        cluster[0].snapshotWorker.pause()
        admin.call("GET /admin/backup")
        let lock = cluster[0].lock("a", in: "notes")
        there.require("PUT /notes/key/a", value(#""parked for a while""#))
        cluster[0].snapshotWorker.resume()
        cluster.run(forMs: 200)
        #expect(admin.reply == nil)
        lock.release()
        cluster.run(forMs: 200)
        #expect(admin.reply?.text.contains("parked for a while") == true)
    }

    @Test func `a backup has all that was agreed before its cut, and merges go on after it`() {
        let cluster = TestCluster()
        let (admin, there) = (cluster[0].connect(as: .admin), cluster[1].connect(as: .admin))
        cluster[0].snapshotWorker.pause()
        admin.call("GET /admin/backup")
        cluster.threads[0].isLagging = true
        there.require("POST /inbox/append/a", value(#""agreed before""#))
        cluster[0].snapshotWorker.resume()
        cluster.run(forMs: 200)
        #expect(admin.reply == nil)
        cluster.threads[0].isLagging = false
        cluster.run(forMs: 200)
        #expect(admin.reply?.text.contains("agreed before") == true)
        there.require("PUT /notes/key/a", value(1))
        #expect(cluster[0].connect(as: .admin).call("GET /notes/key/a")?.value == "1")
    }

    @Test func `a backup whose cut never comes fails, and the next one works`() {
        let cluster = TestCluster()
        let admin = cluster[0].connect(as: .admin)
        cluster.threads[0].holdsCuts = true
        admin.call("GET /admin/backup")
        cluster.run(forMs: 9000)
        #expect(admin.reply == nil)
        cluster.run(forMs: 20_000)
        // A real cluster thread's messages keep giving the shard turns.
        cluster.threads[0].send(.topology)
        cluster.run(forMs: 200)
        #expect(admin.reply?.status == 503)
        cluster.threads[0].holdsCuts = false
        #expect(cluster[0].connect(as: .admin).require("GET /admin/backup")?.status == 200)
    }

    @Test func `a backup keeps the pages of a log whose head it still has`() {
        let cluster = TestCluster(shards: 1)
        let (there, admin) = (cluster[0].connect(as: .admin), cluster[1].connect(as: .admin))
        for _ in 0..<4 { there.require("POST /inbox/append/a", value(ofBytes: 10_000)) }
        let count = cluster[1].logPageCount
        cluster.threads[1].holdsCuts = true
        #expect(admin.call("GET /admin/backup") == nil)
        cluster.threads[1].isLagging = true
        there.require("DELETE /inbox/key/a")
        cluster.run(forMs: 2000)
        cluster.threads[1].mergePlainWrites()
        cluster.runUntilIdle()
        #expect(cluster.nodes.map(\.logPageCount) == [0, count])
        cluster.threads[1].holdsCuts = false
        cluster.run(forMs: 200)
        #expect(admin.reply?.status == 200 && cluster[1].logPageCount == 0)
    }
}
