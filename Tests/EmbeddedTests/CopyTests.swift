@testable import Cluster
import EmbeddedNode
import Keyspace
@testable import Replication
import Testing

/// A node that has missed a part of the strong log gets a copy, and drops the agreed records that the
/// copy lacks. See decision 70.
@Suite("Copies and stored versions") struct CopyTests {
    /// A copy that began at `stamp`, when its source had all writes until then.
    private func coverage(upTo stamp: Stamp) -> CopyCoverage {
        let head = CopyHead(complete: stamp, horizon: Stamp(rawValue: 0), cursors: [:])
        return CopyCoverage(head, stamp: stamp, history: LogHistory(), receiverStamp: nil)!
    }

    @Test func `a copy drops only the agreed records that its source must have had`() {
        let cluster = TestCluster(shards: 1)
        let admin = cluster[0].connect(as: .admin)
        admin.require("PUT /bank", #"{"consistency":"ordered"}"#)
        let paths = [
            "/notes/key/plain", "/bank/key/deleted", "/bank/key/copied", "/bank/key/later",
        ]
        for path in paths { admin.require("PUT \(path)", value(1)) }
        let copied = cluster[0].replicationEntry(of: "copied", in: "bank")!
        cluster.threads[0].sendCopiedKeys([copied])
        cluster.threads[0].send(.dropRecords(missingFrom: coverage(upTo: copied.stamp)))
        cluster.runUntilIdle()
        #expect(paths.map { admin.call("GET \($0)")?.status } == [200, 404, 200, 200])
        // The node makes no tombstone, which would reach the others.
        #expect(cluster[1].connect(as: .admin).call("GET /bank/key/deleted")?.status == 200)
    }

    @Test func `a copy drops a locked record after its lock, and forgets an earlier copy's keys`() {
        let cluster = TestCluster(shards: 1, options: ["consistency": "strong"])
        let admin = cluster[0].connect(as: .admin)
        admin.require("PUT /bank/key/a", value(1))
        let entry = cluster[0].replicationEntry(of: "a", in: "bank")!
        cluster.threads[0].sendCopiedKeys([entry])
        cluster.threads[0].send(.copyEnded)
        let lock = cluster[0].lock("a", in: "bank")
        cluster.threads[0].send(.dropRecords(missingFrom: coverage(upTo: entry.stamp)))
        cluster.runUntilIdle()
        #expect(cluster[0].replicationEntry(of: "a", in: "bank") != nil)
        lock.release()
        cluster.runUntilIdle()
        #expect(admin.call("GET /bank/key/a")?.status == 404)
    }

    @Test func `a copy that lacks an API key ends it, and leaves other records for later`() {
        let cluster = TestCluster(shards: 1, options: ["consistency": "strong"])
        let program = cluster[0].connect(token: cluster[0].connectLoggedIn().makeAPIKey().secret)
        program.require("PUT /bank/key/a", value(1))
        let stamp = cluster[0].replicationEntry(of: "a", in: "bank")!.stamp
        cluster.threads[0].send(.dropGuards(missingFrom: coverage(upTo: stamp), stamp: stamp))
        cluster.runUntilIdle()
        #expect(program.call("PUT /bank/key/a", value(2))?.status == 401)
        #expect(cluster[0].connect(as: .admin).call("GET /bank/key/a")?.value == "1")
    }

    @Test func `a new member serves nothing until its first copy has arrived`() {
        let cluster = TestCluster()
        let (alice, redis) = (cluster[1].connect(as: "alice"), cluster[1].connectRedis())
        cluster.threads[1].send(.share(origin: 2, after: Stamp(rawValue: 0), isNew: true))
        cluster[0].connect(as: "alice").require("PUT /notes/key/a", value(1))
        alice.call("GET /notes/key/a")
        alice.call("PUT /notes/key/a", value(2))
        #expect(alice.statuses == [503, 503])
        #expect(redis.call("GET a")?.hasPrefix("-LOADING") == true)
        cluster.threads[1].send(.open(after: Stamp(rawValue: 0)))
        cluster.runUntilIdle()
        #expect(alice.call("GET /notes/key/a")?.value == "1")
    }

    @Test(arguments: [false, true])
    func `an audit mends a damaged value, also if the damaged one is newer`(isNewer: Bool) {
        let cluster = TestCluster(shards: 1)
        let alice = cluster[1].connect(as: "alice")
        alice.require("PUT /notes/key/a", value(1))
        let good = cluster[1].replicationEntry(of: "a", in: "notes")!
        if isNewer { alice.require("PUT /notes/key/a", value(2)) }
        if !isNewer { cluster[1].dropRecord("a", in: "notes") }
        let seen = cluster[1].replicationEntry(of: "a", in: "notes")?.stamp ?? good.stamp
        cluster.threads[1].send(.repair(good, seen: seen, drops: false))
        cluster.runUntilIdle()
        #expect(alice.call("GET /notes/key/a")?.value == "1")
    }

    // MARK: Whether a node has stored a version

    @Test func `a node confirms a version only once it has it on its disk`() {
        let cluster = TestCluster(options: ["fsync": "no"])
        let redis = cluster[0].connectRedis()
        redis.call("SET a 1")
        cluster.threads[1].isLagging = true
        redis.call("SET a 2")
        let versions = [cluster[0].replicationEntry(of: "a")!]
        let early = cluster.threads[1].requestBarrier(.stored(versions))
        cluster.runUntilIdle()
        cluster.threads[1].isLagging = false
        cluster[1].journalWorkers.pause()
        cluster.runUntilIdle()
        let late = cluster.threads[1].requestBarrier(.stored(versions))
        cluster.runUntilIdle()
        #expect(!late())
        cluster[1].journalWorkers.resume()
        cluster.runUntilIdle()
        #expect(late() && !early())
    }

    @Test(arguments: [false, true])
    func `a newer version counts too, unless a transaction still locks it`(isLocked: Bool) {
        let cluster = TestCluster()
        let redis = cluster[0].connectRedis()
        redis.call("SET a 1")
        let versions = [cluster[0].replicationEntry(of: "a")!]
        redis.call("SET a 2")
        if isLocked { _ = cluster[1].lock("a") }
        let isConfirmed = cluster.threads[1].requestBarrier(.stored(versions))
        cluster.runUntilIdle()
        #expect(isConfirmed() == !isLocked)
    }
}
