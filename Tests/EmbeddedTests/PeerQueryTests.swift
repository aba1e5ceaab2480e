import Cluster
import EmbeddedNode
import Keyspace
@testable import Replication
import Safety
@testable import ShardRuntime
import Storage
import Testing

/// What a shard asks of the other members, and what it answers them.
@Suite("Queries, receipts and barriers") struct PeerQueryTests {
    private let zero = Stamp(rawValue: 0)

    @Test func `a node has caught up only if the members and a majority both confirm it`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        var answers: [Bool] = []
        let ask = {
            cluster[0].shards[0].inTurn { $0.afterCatchingUp { answers.append($1) } }
            cluster.runUntilIdle()
        }
        ask()
        cluster.threads[0].holdsProposals = true
        ask()
        cluster.threads[0].loseMajority()
        cluster.runUntilIdle()
        cluster.threads[0].pause()
        ask()
        cluster.run(forMs: 1100)
        // A real question has a client, whose connection wakes the shard for its check of waits.
        cluster[0].connectRedis().call("PING")
        cluster.run(forMs: 11_000)
        #expect(answers == [true, false, false])
    }

    @Test func `a node in the minority can't know that it has all of an eventual stream`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        var answers: [Bool] = []
        for alive in [[true, true, false], [true, false], [true, false, false]] {
            cluster[0].reportMembers(alive: alive)
            cluster[0].inTurn(ofKey: "events", in: "default") { shard, name in
                shard.afterCatchingUp(onLog: name) { answers.append($1) }
            }
            cluster.runUntilIdle()
        }
        #expect(answers == [true, true, false])
    }

    @Test func `a node answers a count of subscribers once, also for an unknown table`() {
        let cluster = TestCluster(nodes: 1)
        let key = cluster[0].key(onShard: 1, in: "notes")
        let streams = [0, 1].map { cluster[0].connect(as: "bob", toShard: $0) }
        cluster[0].connect(as: "bob").require("PUT /notes/key/\(key)", value(1))
        for stream in streams { stream.require("GET /notes/subscribe/\(key)") }
        for table in ["notes", "unknown"] {
            cluster.threads[0].send(
                .countSubscribers(table: Array(table.utf8), key: Array(key.utf8), id: 7, caller: 2))
            cluster.runUntilIdle()
        }
        let counts = cluster.threads[0].received.compactMap {
            if case .sendMessage(.subscribers(7, let count), to: 2) = $0 { count } else { nil }
        }
        #expect(counts == [2, 0])
    }

    @Test func `a node answers another member's question about its clients`() {
        let cluster = TestCluster(nodes: 1)
        cluster.threads[0].send(.adminQuery(.close("nowhere:1"), id: 7, caller: 2), toShard: 0)
        cluster.runUntilIdle()
        let count = cluster.threads[0].received.count {
            if case .sendMessage(.connections(7, _), to: 2) = $0 { true } else { false }
        }
        #expect(count == 1)
    }

    // MARK: Receipts

    @Test func `a wait for a majority asks for half of the members, and fails without an answer`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        var answers: [Bool] = []
        let ask = {
            cluster[0].shards[0].inTurn { $0.afterMajorityAcks(of: nil) { answers.append($1) } }
            cluster.runUntilIdle()
        }
        cluster[0].reportMembers(alive: [true, true, true, true, true])
        ask()
        let counts = cluster.threads[0].received.compactMap {
            if case .wantReceipts(let wait) = $0 { wait.count } else { nil }
        }
        #expect(counts == [2])
        cluster[0].reportMembers(alive: [true])
        cluster.threads[0].pause()
        ask()
        cluster.run(forMs: 1100)
        // A real question has a client, whose connection wakes the shard for its check of waits.
        cluster[0].connectRedis().call("PING")
        cluster.run(forMs: 11_000)
        #expect(answers == [true, false])
    }

    @Test func `no receipt confirms a write that the others have gone on without`() {
        let cluster = TestCluster(shards: 1)
        let redis = cluster[0].connectRedis()
        redis.call("INCR n")
        cluster.threads[0].send(.overtaken(nil))
        cluster.runUntilIdle()
        #expect(redis.call("WAIT 1 100") == "0")
        #expect(cluster[0].shards[0].inspect { $0.overtakenCount } == 1)
    }

    // MARK: The lease and barriers

    @Test func `a step gets the lease or the reason why not, whether it has waited or not`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        var answers: [WriteBlock?] = []
        let ask = { cluster[0].shards[0].inTurn { $0.withLease { answers.append($1) } } }
        cluster.threads[0].pause()
        ask()
        cluster.threads[0].send(.block(.slow))
        cluster.runUntilIdle()
        #expect(answers.isEmpty)
        cluster.threads[0].send(.block(.diskFull))
        cluster.runUntilIdle()
        ask()
        cluster.threads[0].send(.block(nil))
        cluster.runUntilIdle()
        ask()
        cluster.threads[0].resume()
        cluster.runUntilIdle()
        ask()
        #expect(answers == [.diskFull, .diskFull, nil, nil])
    }

    @Test func `a waiting blind write goes on when the lease turns out to be slow`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let clients = (0..<2).map { _ in cluster[0].connectRedis() }
        cluster.threads[0].pause()
        #expect([clients[0].call("SET a 1"), clients[1].call("INCR n")] == [nil, nil])
        cluster.threads[0].send(.block(.slow))
        cluster.runUntilIdle()
        #expect(clients.map(\.reply) == ["OK", nil])
    }

    @Test func `a command that has waited runs although the lease is taken away at once`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let redis = cluster[0].connectRedis()
        redis.call("INCR n")
        _ = cluster.threads[0].requestBarrier(.closed(nil))
        cluster.runUntilIdle()
        cluster.threads[0].pause()
        #expect(redis.call("INCR n") == nil)
        cluster.threads[0].send(.lease(hasMajority: true, after: zero))
        _ = cluster.threads[0].requestBarrier(.closed(nil))
        cluster.runUntilIdle()
        #expect(redis.reply == "2")
        #expect(redis.call("INCR n") == nil)
    }

    @Test func `a write does not overtake its connection's patch that waits for the lease`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let alice = cluster[0].connect(as: "alice")
        alice.require("PUT /notes/key/a", value("{}"))
        cluster.threads[0].pause()
        alice.send("PATCH /notes/key/a", #"{"a":1}"#)
        alice.call("PUT /notes/key/a", value(#"{"b":2}"#))
        cluster.threads[0].send(.block(.slow))
        cluster.runUntilIdle()
        cluster.threads[0].resume()
        cluster.runUntilIdle()
        #expect(alice.call("GET /notes/key/a")?.value == #"{"b":2}"#)
    }

    @Test func `the barriers sent and drained bring out a long record that was held back`() {
        let cluster = TestCluster(shards: 1)
        let clients = cluster.nodes.map { $0.connect(as: "alice") }
        for (count, barrier) in [(200_001, Barrier.sent), (200_002, .drained)] {
            for _ in 0..<3 { clients[0].require("PUT /notes/key/a", value(ofBytes: 200_000)) }
            clients[0].send("PUT /notes/key/a", value(ofBytes: count))
            cluster[0].stepUntil { clients[0].reply != nil }
            let hasPassed = cluster.threads[0].requestBarrier(barrier)
            cluster.runUntilIdle()
            #expect(hasPassed())
            #expect(clients[1].call("GET /notes/key/a")?.json?["value"]?.string?.count == count)
        }
    }

    @Test func `a node says that it can't confirm a version, if it lacks it or its disk hangs`() {
        let cluster = TestCluster(shards: 1, options: ["fsync": "no"])
        let failureCount = {
            cluster.threads[1].received.count {
                if case .barrierFailed = $0 { true } else { false }
            }
        }
        cluster.threads[1].isLagging = true
        cluster[0].connectRedis().call("SET a 1")
        let barrier = Barrier.stored([cluster[0].replicationEntry(of: "a")!])
        _ = cluster.threads[1].requestBarrier(barrier)
        cluster.runUntilIdle()
        #expect(failureCount() == 1)
        cluster[1].journalWorkers.pause()
        cluster.threads[1].isLagging = false
        cluster.runUntilIdle()
        _ = cluster.threads[1].requestBarrier(barrier)
        cluster.run(forMs: 400)
        #expect(failureCount() == 1)
        cluster.run(forMs: 200)
        #expect(failureCount() == 2)
    }
}
