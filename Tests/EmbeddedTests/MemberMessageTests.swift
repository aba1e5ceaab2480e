import Cluster
import EmbeddedNode
import Keyspace
import Machine
@testable import Replication
import Synchronization
import TestClient
import Testing

/// What a shard does with each message of the cluster thread, and in which order.
@Suite("Messages from the cluster thread") struct MemberMessageTests {
    private let zero = Stamp(rawValue: 0)
    private var nowMs: Int64 { Int64(Clock.wallMs()) }

    private func walk(_ number: UInt64 = 1, origin: Origin? = nil) -> ClusterWalk {
        ClusterWalk(number: number, after: zero, origin: origin, scope: .all)
    }

    // MARK: Time

    @Test func `new writes are stamped after what a join, a first copy or a lease has named`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let redis = cluster[0].connectRedis()
        let messages: [(Stamp) -> ClusterExchange.ForShard] = [
            { .share(origin: 1, after: $0, isNew: false) }, { .open(after: $0) },
            { .lease(hasMajority: true, after: $0) },
        ]
        for (index, message) in messages.enumerated() {
            let stamp = Stamp(
                milliseconds: nowMs + 10_000 * Int64(index + 1), counter: 0, origin: 2)
            cluster.threads[0].send(message(stamp))
            cluster.runUntilIdle()
            redis.call("SET key\(index) 1")
            #expect(cluster[0].replicationEntry(of: "key\(index)")?.stamp ?? zero > stamp)
        }
    }

    @Test func `keys expire by the cluster's clock if the node's own is far from it`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let redis = cluster[0].connectRedis()
        redis.call("SET a 1 EX 60")
        cluster[0].clusterExchange.clockOffsetMs.add(600_000, ordering: .relaxed)
        #expect(redis.call("GET a") == "nil")
    }

    // MARK: Order

    @Test func `refusals overtake a message that has to wait, and barriers do not`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let (backend, redis) = (cluster[0].connect(as: .backend), cluster[0].connectRedis())
        backend.require("POST /inbox/append/alice", value(1))
        cluster.threads[0].send(.awaitFile(number: 0))
        let first = cluster.threads[0].requestBarrier(.received)
        cluster.threads[0].send(.awaitFile(number: 1))
        let second = cluster.threads[0].requestBarrier(.received)
        #expect(backend.call("POST /inbox/append/alice", value(2)) == nil)
        #expect(redis.call("INCR n") == nil)
        cluster.threads[0].send(.noMajority)
        cluster.threads[0].send(.block(.noMajority))
        cluster.runUntilIdle()
        #expect(backend.reply?.status == 503)
        #expect(redis.reply?.first == "-")
        #expect(first() && !second())
    }

    @Test func `a walk begins only when the parked changes are merged`() {
        let cluster = TestCluster(shards: 1)
        let lock = cluster[0].lock("a")
        cluster[1].connectRedis().call("SET a 1")
        #expect(cluster.walk(node: 0, walk()).isEmpty)
        lock.release()
        cluster.runUntilIdle()
        let counts = cluster.threads[0].received.compactMap {
            if case .walked(_, let entries, _) = $0 { entries.count } else { nil }
        }
        #expect(counts == [1])
    }

    @Test func `a tombstone is kept until an older change that is parked has met it`() {
        let cluster = TestCluster(shards: 1)
        let clients = cluster.nodes.map { $0.connect(as: "alice") }
        clients[0].require("PUT /notes/key/a", value(1))
        cluster.threads[0].isLagging = true
        clients[1].require("PUT /notes/key/a", value(2))
        clients[0].require("DELETE /notes/key/a")
        let lock = cluster[0].lock("a", in: "notes")
        cluster.threads[0].isLagging = false
        cluster.runUntilIdle()
        let now = Stamp(milliseconds: nowMs, counter: 0, origin: 0)
        cluster.threads[0].send(.dropTombstones(upTo: now, agreedUpTo: now))
        cluster.runUntilIdle()
        lock.release()
        cluster.runUntilIdle()
        #expect(clients[0].call("GET /notes/key/a")?.status == 404)
    }

    @Test func `parked changes wait while the disk is full, and none is lost`() {
        let cluster = TestCluster(shards: 1)
        let writer = cluster[1].connect(as: "alice")
        let lock = cluster[0].lock("a", in: "notes")
        for count in 300_000..<300_008 {
            writer.require("PUT /notes/key/a", value(ofBytes: count)); cluster.run(forMs: 1000)
        }
        let hasMerged = cluster.threads[0].requestBarrier(.merged)
        cluster[0].disk.capacity = cluster[0].disk.bytesUsed
        lock.release()
        cluster.run(forMs: 500)
        #expect(!hasMerged())
        cluster[0].disk.capacity = .max
        cluster.run(forMs: 2000)
        #expect(hasMerged())
        let reply = cluster[0].connect(as: "alice").call("GET /notes/key/a")
        #expect(reply?.json?["value"]?.string?.count == 300_007)
    }

    // MARK: Merging

    @Test func `a record that this release can't read is skipped`() {
        let cluster = TestCluster(shards: 1)
        cluster.threads[0].isLagging = true
        cluster[1].connect(as: "alice").require("PUT /notes/key/a", value(1))
        let known = cluster[1].replicationEntry(of: "a", in: "notes")!
        let unknown = Entry(key: [], value: [255, 255, 255], stamp: known.stamp)
        cluster[0].clusterExchange.backlog.mergingBytes.add(
            3 + known.value.count, ordering: .relaxed)
        cluster.threads[0].send(.merge([unknown, known]))
        cluster.runUntilIdle()
        #expect(cluster[0].connect(as: "alice").call("GET /notes/key/a")?.value == "1")
    }

    @Test func `a write counts as lost only if a member replaced it while out of reach`() {
        let cluster = TestCluster(shards: 1)
        let clients = cluster.nodes.map { $0.connect(as: "alice") }
        func countAfterConflict() -> UInt64 {
            for client in clients { client.require("PUT /notes/key/a", value(1)) }
            return cluster[0].clusterExchange.lostWrites.load(ordering: .relaxed)
        }
        #expect(countAfterConflict() == 0)
        cluster.threads[0].send(.silent(2, sinceMs: nowMs))
        #expect(countAfterConflict() == 1)
        cluster.threads[0].send(.returned(2, atMs: nowMs))
        #expect(countAfterConflict() == 1)
    }

    @Test func `another node's write wakes a blocked reader, and breaks a watch`() {
        let cluster = TestCluster(shards: 1)
        let (reader, watcher) = (cluster[0].connectRedis(), cluster[0].connectRedis())
        reader.call("XREAD BLOCK 0 STREAMS events $")
        watcher.call("WATCH events")
        cluster[1].connectRedis().call("XADD events 1-1 a b")
        #expect(reader.reply?.contains("1-1") == true)
        watcher.send("MULTI", "SET b 1")
        #expect(watcher.call("EXEC") == "nil")
    }

    @Test func `options and functions that one node sets hold on the others`() {
        let cluster = TestCluster(shards: 1)
        let clients = cluster.nodes.map { $0.connectRedis() }
        #expect(clients[0].call("CONFIG SET eviction lru") == "OK")
        let library = "#!lua name=mine\nredis.register_function('seven', function() return 7 end)"
        clients[0].send(words: ["FUNCTION", "LOAD", library])
        cluster.run(forMs: 200)
        #expect(clients[1].call("CONFIG GET eviction")?.contains("lru") == true)
        #expect(clients[1].call("FCALL seven 0") == "7")
    }

    @Test func `a write that is agreed after its API key's deletion does nothing`() {
        let cluster = TestCluster(options: ["consistency": "strong"])
        let owner = cluster[0].connectLoggedIn()
        let key = owner.makeAPIKey()
        let program = cluster[1].connect(token: key.secret)
        program.require("PUT /bank/key/a", value(1))
        cluster.threads[1].isLagging = true
        owner.require("DELETE /apikeys/\(key.id)")
        #expect(program.call("PUT /bank/key/a", value(2)) == nil)
        cluster.threads[1].isLagging = false
        cluster.runUntilIdle()
        #expect(program.reply?.status == 503)
        #expect(owner.call("GET /bank/key/a")?.value == "1")
    }

    @Test func `an agreed record that a replica lacks is proposed again`() {
        let cluster = TestCluster(shards: 1)
        let admin = cluster[1].connect(as: .admin)
        admin.require("PUT /notes", #"{"consistency":"ordered"}"#)
        admin.require("PUT /notes/key/a", value(1))
        cluster[1].dropRecord("a", in: "notes")
        cluster.threads[0].send(.repropose(cluster[0].replicationEntry(of: "a", in: "notes")!))
        cluster.run(forMs: 200)
        #expect(admin.call("GET /notes/key/a")?.value == "1")
    }

    // MARK: Walks

    @Test func `one message drops all tombstones up to its stamp, and no later one`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let redis = cluster[0].connectRedis()
        let keys = (0..<600).map { "key\($0)" }
        redis.send(words: ["MSET", "later", "1"] + keys.flatMap { [$0, "1"] })
        redis.send(words: ["DEL"] + keys)
        cluster.run(forMs: 100)
        let stamp = Stamp(milliseconds: nowMs - 1, counter: 0, origin: 0)
        redis.call("DEL later")
        cluster.threads[0].send(.dropTombstones(upTo: stamp, agreedUpTo: stamp))
        cluster.runUntilIdle()
        #expect(cluster.walk(node: 0, walk()).count { $0.isTombstone } == 1)
    }

    @Test func `a walk keeps to its origin or to guards, and marks agreed records if asked`() {
        let cluster = TestCluster(shards: 1)
        let admin = cluster[0].connect(as: .admin)
        cluster[1].connectRedis().call("SET theirs 1")
        cluster[0].connectRedis().call("SET ours 1")
        #expect(cluster.walk(node: 0, walk(origin: 2)).map(\.stamp.origin) == [2])
        admin.require("PUT /bank", #"{"consistency":"strong"}"#)
        admin.require("PUT /bank/key/a", value(1))
        let guards = cluster.walk(
            node: 0,
            ClusterWalk(number: 2, after: zero, origin: nil, scope: .all, isOnlyForGuards: true))
        #expect(!guards.isEmpty && guards.allSatisfy(\.isGuard))
        let marked = cluster.walk(
            node: 0,
            ClusterWalk(number: 3, after: zero, origin: nil, scope: .all, marksAgreedRecords: true))
        #expect(marked.count { $0.isAgreed && !$0.isGuard } == 1)
    }

    @Test func `a walk that has begun does not wait for changes that are parked later`() {
        let cluster = TestCluster(shards: 1)
        let alice = cluster[0].connect(as: "alice")
        for index in 0..<4 { alice.require("PUT /notes/key/\(index)", value(ofBytes: 200_000)) }
        cluster.threads[0].send(.walk(walk()))
        _ = cluster[0].lock("a")
        cluster[1].connectRedis().call("SET a 1")
        #expect(!cluster.walk(node: 0, walk()).isEmpty)
    }

    @Test func `a walk comes in slices, and one that is ended forgets its place`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let alice = cluster[0].connect(as: "alice")
        for index in 0..<4 { alice.require("PUT /notes/key/\(index)", value(ofBytes: 200_000)) }
        cluster.threads[0].send(.walk(walk()))
        cluster.threads[0].send(.endWalk(number: 1))
        cluster.runUntilIdle()
        #expect(
            cluster.threads[0].received.contains {
                if case .walked(_, _, false) = $0 { true } else { false }
            })
        #expect(cluster.walk(node: 0, walk()).count { $0.value.count > 200_000 } == 4)
    }
}
