import Cluster
import EmbeddedNode
import Keyspace
@testable import Replication
import Safety
@testable import ShardRuntime
import TestClient
import Testing

/// When a member is ready, and how it and others leave the cluster.
@Suite("Readiness and membership") struct MembershipTests {
    private let zero = Stamp(rawValue: 0)

    @Test func `a node that is not ready ends its streams and takes no message, until it is`() {
        let cluster = TestCluster(nodes: 1)
        let stream = cluster[0].connect(as: "bob", toShard: 1)
        stream.require("GET /notes/subscribe/a")
        cluster[0].reportCutOff()
        cluster.run(forMs: 2000)
        #expect(stream.isClosed)
        #expect(cluster[0].shards.map { $0.inspect { $0.refusesNewStreams } } == [true, true])
        #expect(cluster[0].connect(as: "alice").call("GET /ready")?.status == 503)
        #expect(
            cluster[0].connect(as: "alice").call("POST /notes/publish/a", value(1))?.status == 503)
        cluster[0].clusterExchange.announce(notReady: nil)
        let later = cluster[0].connect(as: "bob")
        later.require("GET /notes/subscribe/a")
        cluster[0].connect(as: "alice").require("POST /notes/publish/a", value(1234))
        #expect(later.reply?.text.contains("1234") == true)
        #expect(cluster[0].shards.map { $0.inspect { $0.seemsNotReady } } == [false, false])
    }

    @Test func `a member that has not caught up is not ready`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let probe = cluster[0].connect(token: nil)
        #expect(probe.call("GET /ready")?.status == 200)
        ClusterView(startingFrom: ClusterFile()).publish(in: cluster[0].clusterExchange)
        #expect(probe.call("GET /ready")?.text.contains("catching up") == true)
    }

    @Test func `a lock makes a node unready only if it holds up all changes for five seconds`() {
        let cluster = TestCluster(shards: 1)
        let status = { cluster[0].connect(token: nil).call("GET /ready")?.status }
        let lock = cluster[0].lock("a")
        cluster[1].connectRedis().call("SET a 1")
        cluster.run(forMs: 5500)
        #expect(status() == 200)
        // No later message may overtake this one, which waits for the parked change.
        cluster.threads[0].send(.alone)
        cluster.run(forMs: 4500)
        #expect(status() == 200)
        cluster.run(forMs: 600)
        #expect(status() == 503)
        lock.release()
        cluster.runUntilIdle()
        #expect(status() == 200)
    }

    @Test func `subscribers are told that messages of another node were lost`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let stream = cluster[0].connect(as: "bob")
        let before = stream.require("GET /notes/subscribe/a")?.text
        cluster.threads[0].send(.missed(MessageCounts(topics: 3)))
        cluster.runUntilIdle()
        #expect(stream.reply?.text != before)
    }

    @Test func `a dead member is forgotten by either id, and a minority regroups`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let redis = cluster[0].connectRedis()
        cluster[0].reportMembers(alive: [true, true, false])
        redis.call("CLUSTER FORGET 6e6f646533\(String(repeating: "0", count: 30)) FORCE")
        cluster[0].reportMembers(alive: [true, false, false])
        redis.call("CLUSTER FORGET node2 FORCE")
        #expect(redis.call("CLUSTER FORGET node FORCE") == "-ERR Unknown node")
        let requests = cluster.threads[0].received.compactMap { message -> String? in
            switch message {
            case .forget(let origin, true): "forget \(origin)"
            case .regroup(let gone): "regroup without \(gone)"
            default: nil
            }
        }
        #expect(requests == ["forget 3", "regroup without [2, 3]"])
    }

    @Test func `a node that is left alone ends its queries and its refusals`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        var hasAll: Bool?
        cluster.threads[0].pause()
        cluster[0].shards[0].inTurn { $0.afterCatchingUp { hasAll = $1 } }
        cluster.threads[0].send(.block(.unconfirmed))
        cluster.threads[0].send(.alone)
        cluster.runUntilIdle()
        #expect(hasAll == false)
        #expect(cluster[0].connect(as: "alice").call("PUT /notes/key/a", value(1))?.status == 201)
        #expect(cluster[0].connectRedis().call("WAIT 1 0") == "0")
        cluster[0].shards[0].inTurn { $0.afterCatchingUp { hasAll = $1 } }
        #expect(hasAll == true)
    }

    @Test func `a node that joins again has no lease from its time alone`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let redis = cluster[0].connectRedis()
        redis.call("INCR n")
        cluster.threads[0].send(.alone)
        cluster.threads[0].send(.share(origin: 1, after: zero, isNew: false))
        cluster.threads[0].pause()
        cluster.runUntilIdle()
        #expect(redis.call("INCR n") == nil)
    }

    @Test func `a strong table follows its node out of the cluster and into the next`() {
        let cluster = TestCluster(nodes: 1, shards: 1, options: ["consistency": "strong"])
        let redis = cluster[0].connectRedis()
        redis.call("SET a 1")
        cluster.threads[0].send(.alone)
        cluster.runUntilIdle()
        let count = cluster.proposalCount
        #expect(redis.call("INCR a") == "2")
        #expect(cluster.proposalCount == count)
        cluster.threads[0].send(.share(origin: 1, after: zero, isNew: false))
        cluster.runUntilIdle()
        #expect(redis.call("INCR a") == "3")
        #expect(cluster.proposalCount > count)
    }
}
