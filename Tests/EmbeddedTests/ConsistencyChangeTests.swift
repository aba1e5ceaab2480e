import Cluster
import EmbeddedNode
import Replication
import Testing

/// A table becomes strong only while it is empty, and while no node can write to it unseen.
@Suite("A change of a table's consistency") struct ConsistencyChangeTests {
    private let strong = #"{"consistency":"strong"}"#

    @Test func `only an empty table becomes strong, and the lease moves on after either answer`() {
        let cluster = TestCluster()
        let (admin, other) = (cluster[0].connect(as: .admin), cluster[1].connect(as: .admin))
        let key = cluster[0].key(onShard: 1, in: "notes")
        other.require("PUT /notes/key/\(key)", value(1))
        #expect(admin.call("PUT /notes", strong)?.status == 409)
        #expect(cluster[1].connectRedis().call("INCR n") == "1")
        other.require("DELETE /notes/key/\(key)")
        admin.require("PUT /notes", strong)
        #expect(cluster[1].connectRedis().call("INCR n") == "2")
    }

    @Test func `it needs all members, and a lease that a majority has granted`() {
        let cluster = TestCluster(nodes: 1, shards: 1)
        let admin = cluster[0].connect(as: .admin)
        cluster[0].reportMembers(alive: [true, true, false])
        admin.call("PUT /notes", strong)
        cluster[0].reportMembers(alive: [true, true, true])
        cluster.threads[0].send(.block(.noMajority))
        cluster.runUntilIdle()
        admin.call("PUT /notes", strong)
        #expect(admin.replies.map { $0.text.contains("while all nodes are up") } == [true, true])
        #expect(admin.call("GET /notes")?.text.contains("strong") == false)
    }

    @Test(arguments: [
        ClusterExchange.ForShard.block(.noMajority),
        .lease(hasMajority: false, after: .init(rawValue: 0)),
    ])
    func `it is refused if its wait for the lease ends without a majority`(
        end: ClusterExchange.ForShard
    ) {
        let cluster = TestCluster(shards: 1)
        let admin = cluster[0].connect(as: .admin)
        cluster[1].connectRedis().call("INCR n")
        cluster.threads[1].pause()
        #expect(admin.call("PUT /notes", strong) == nil)
        cluster.threads[0].send(end)
        cluster.runUntilIdle()
        #expect(admin.reply?.text.contains("while all nodes are up") == true)
    }

    @Test func `the lease stays while the shards look whether the table is empty`() {
        let cluster = TestCluster(nodes: 1)
        let thread = cluster.threads[0]
        thread.pause()
        cluster[0].shards[1].pause()
        thread.send(.checkEmpty(table: Array("notes".utf8)), toShard: 0)
        cluster.runUntilIdle()
        thread.send(.lease(hasMajority: true, after: .init(rawValue: 0)), toShard: 0)
        thread.send(.barrier(.closed(nil), number: 999), toShard: 0)
        thread.resume()
        cluster.runUntilIdle()
        let isClosed = {
            thread.received.contains { if case .barrierPassed(999) = $0 { true } else { false } }
        }
        #expect(!isClosed())
        cluster[0].shards[1].resume()
        cluster.runUntilIdle()
        #expect(isClosed())
        #expect(thread.received.contains { if case .foundEmpty = $0 { true } else { false } })
    }
}
