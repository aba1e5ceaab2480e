import EmbeddedNode
import Glibc
import Replication
@testable import ShardRuntime
import Testing

/// Who hears of it when a journal takes no more writes.
@Suite("Problems of the disk") struct DiskProblemTests {
    private func metric(_ name: String, of node: TestNode) -> Int? {
        let lines = node.connect(as: .admin).require(
            "GET /metrics", headers: ["Accept": "text/plain"])?.text.split(separator: "\n")
        return lines?.first { $0.hasPrefix("needletail_\(name)") }?.split(separator: " ").last
            .flatMap { Int($0) }
    }

    /// Fills the disk, and the journal of the key's shard. Returns the SET that found no space.
    private func fillJournal(ofKey key: String, in node: TestNode) -> String {
        node.disk.capacity = node.disk.bytesUsed
        let redis = node.connectRedis()
        let write = "SET \(key) \(String(repeating: "x", count: 30_000))"
        #expect((0..<1000).contains { _ in redis.call(write)?.contains("MISCONF") == true })
        return write
    }

    @Test func `a transaction changes nothing while only one of its journals has space`() {
        let node = TestNode()
        let key = node.key(onShard: 0)
        let write = fillJournal(ofKey: node.key(onShard: 1), in: node)
        let redis = node.connectRedis()
        redis.send("MULTI", "SET \(key) 1", write)
        #expect(redis.call("EXEC")?.contains("EXECABORT") == true)
        #expect(redis.call("GET \(key)") == "nil")
    }

    @Test func `the metrics count the journal's work, and show a failed disk`() {
        let node = TestNode(shards: 1, options: ["fsync": "always"])
        let redis = node.connectRedis()
        let names = ["journal_written_bytes_total", "journal_syncs_total"]
        let before = names.map { metric($0, of: node) ?? .max }
        redis.call("SET a 1")
        for (name, count) in zip(names, before) { #expect(metric(name, of: node) ?? 0 > count) }
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        redis.call("SET a 2")
        #expect(metric("journal_error", of: node) == 3)
    }

    @Test func `the cluster thread hears once that the disk is full, and once that it has space`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let alice = cluster[0].connect(as: "alice")
        cluster[0].disk.capacity = cluster[0].disk.bytesUsed
        for index in 0..<8 { alice.call("PUT /notes/key/\(index)", value(ofBytes: 300_000)) }
        #expect(metric("journal_error", of: cluster[0]) == 1)
        cluster[0].disk.capacity = .max
        cluster.run(forMs: 2500)
        let reports = cluster.threads[0].received.compactMap {
            if case .disk(_, let isFull) = $0 { isFull } else { nil }
        }
        #expect(reports == [true, false] && metric("journal_error", of: cluster[0]) == 0)
    }

    @Test func `FLUSHDB on a full disk answers OK only if the keys are gone`() {
        // The journal is left with space for some records, and with almost none.
        for sizes in [[20_000], [20_000, 1000, 1]] {
            let node = TestNode(shards: 1)
            let redis = node.connectRedis()
            node.disk.capacity = node.disk.bytesUsed
            var count = 0
            for size in sizes {
                let value = String(repeating: "x", count: size)
                while redis.call("SET \(count) \(value)") == "OK" { count += 1 }
            }
            let isFlushed = redis.call("FLUSHDB") == "OK"
            #expect(isFlushed == (sizes.count == 1))
            node.disk.capacity = .max
            node.restart()
            #expect(node.connectRedis().call("DBSIZE") == (isFlushed ? "0" : "\(count)"))
        }
    }

    @Test func `a request for a snapshot ends when the disk of another shard fails`() {
        let node = TestNode(options: ["fsync": "always"])
        let (admin, redis) = (node.connect(as: .admin), node.connectRedis(toShard: 1))
        node.snapshotWorker.pause()
        #expect(admin.call("POST /admin/snapshot") == nil)
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        redis.call("SET \(node.key(onShard: 1)) 1")
        #expect(admin.reply?.status == 503)
    }

    @Test(arguments: [0, 1])
    func `a long reply that shows a write whose sync fails becomes a plain error`(shard: Int) {
        let node = TestNode(options: ["fsync": "always"])
        let path = "/default/key/\(node.key(onShard: shard))"
        let (writer, reader) = (node.connect(as: "alice"), node.connect(as: "bob"))
        node.journalWorkers.pause()
        writer.call("PUT \(path)", value(ofBytes: 100_000))
        reader.call("GET \(path)")
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        node.journalWorkers.resume()
        node.runUntilIdle()
        for reply in [writer.reply, reader.reply] {
            #expect(reply?.status == 503 && reply?.header("ETag") == nil)
            #expect(reply?.text.contains("may or may not have been applied") == true)
        }
    }

    @Test func `a failed write of the journal spares the replies of earlier turns`() {
        let node = TestNode()
        let key = node.key(onShard: 1)
        let (early, late) = (node.connectRedis(), node.connectRedis(toShard: 1))
        early.send("SET \(key) 1")
        for shard in node.shards { shard.step() }
        node.disk.fault = { call, _ in call == .write ? EIO : 0 }
        late.send("SET \(key) 2")
        node.shards[1].step()
        node.runUntilIdle()
        #expect(early.reply == "OK" && late.isClosed)
    }

    @Test func `no shard's drain waits for a snapshot while another shard's disk fails`() {
        let node = TestNode()
        let redis = node.connectRedis()
        node.snapshotWorker.pause()
        node.connect(as: .admin).call("POST /admin/snapshot")
        #expect(node.shards[0].inspect { $0.awaitsSnapshot })
        node.disk.fault = { call, _ in call == .write ? EIO : 0 }
        redis.call("SET \(node.key(onShard: 1)) 1")
        #expect(!node.shards[0].inspect { $0.awaitsSnapshot })
    }
}
