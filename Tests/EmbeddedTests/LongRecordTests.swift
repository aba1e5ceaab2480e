import Cluster
import EmbeddedNode
import Keyspace
@testable import Replication
import Testing

/// Long records travel late, or as partial updates. See decision 30.
@Suite("Sending long records") struct LongRecordTests {
    private let cluster = TestCluster(shards: 1)

    private func length(of key: String = "long") -> String? {
        cluster[1].connectRedis().call("STRLEN \(key)")
    }

    /// The bytes that the first node's shard has sent as changes.
    private var sentBytes: Int {
        cluster.threads[0].received.reduce(0) { sum, message in
            guard case .changed(let entries) = message else { return sum }
            return entries.reduce(sum) { $0 + $1.value.count }
        }
    }

    @Test(arguments: [10_000, 100_000])
    func `a sync brings the whole record to a node that has ignored its update`(bytes: Int) {
        let redis = cluster[0].connectRedis()
        redis.call("SETRANGE long \(bytes - 1) x")
        cluster.run(forMs: 300)
        cluster[1].dropRecord("long")
        redis.call("APPEND long y")
        #expect(length() == "0")
        cluster.threads[0].send(.sync(number: 1, atMs: 0))
        cluster.runUntilIdle()
        #expect(cluster.threads[0].syncedShardCount == 1 && length() == "\(bytes + 1)")
    }

    @Test func `a sync waits until all have confirmed an update, and then sends nothing again`() {
        let redis = cluster[0].connectRedis()
        redis.call("SETRANGE long 99999 x")
        cluster.run(forMs: 300)
        let before = sentBytes
        redis.call("APPEND long y")
        cluster.threads[1].pause()
        cluster.threads[0].send(.sync(number: 1, atMs: 0))
        cluster.runUntilIdle()
        #expect(cluster.threads[0].syncedShardCount == 0)
        cluster.threads[1].resume()
        cluster.runUntilIdle()
        #expect(cluster.threads[0].syncedShardCount == 1 && sentBytes - before < 1000)
    }

    @Test func `a barrier does not pass before the delayed records have left`() {
        let redis = cluster[0].connectRedis()
        for key in 0..<4 { redis.send("SET \(key) \(String(repeating: "x", count: 200_000))") }
        cluster.runUntilIdle()
        redis.call("SET long \(String(repeating: "x", count: 5000))")
        #expect(length() == "0")
        let hasSent = cluster.threads[0].requestBarrier(.sent)
        cluster.runUntilIdle()
        #expect(hasSent() && cluster[1].connectRedis().call("DBSIZE") == "5")
    }

    @Test func `a node does not confirm the version of a key that it has never had`() {
        cluster.threads[1].isLagging = true
        cluster[0].connectRedis().call("SET a 1")
        let versions = [
            cluster[0].replicationEntry(of: "a")!,
            Entry(key: [], value: [1, 2, 3], stamp: Stamp(rawValue: 1)),
        ]
        let barriers = versions.map { cluster.threads[1].requestBarrier(.stored([$0])) }
        cluster.runUntilIdle()
        #expect(barriers.map { $0() } == [false, false])
    }

    @Test func `a lock does not hide the very version that is asked for`() {
        cluster[0].connectRedis().call("SET a 1")
        _ = cluster[1].lock("a")
        let versions = [cluster[0].replicationEntry(of: "a")!]
        let isConfirmed = cluster.threads[1].requestBarrier(.stored(versions))
        cluster.runUntilIdle()
        #expect(isConfirmed())
    }
}
