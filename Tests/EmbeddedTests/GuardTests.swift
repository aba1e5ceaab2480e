import Cluster
import EmbeddedNode
import Glibc
import Keyspace
import Replication
import ShardRuntime
import Storage
import Testing

/// The reply to the change of a rule, an option or an API key says what has become of it.
@Suite("Changing a guard") struct GuardTests {
    private func readRule(on node: TestNode) -> String? {
        node.connect(as: .admin.signedNow).call("GET /notes")?.json?["read"]?.string
    }

    /// Stores guards until the node has only the memory left that it keeps for the admin.
    private func fillWithGuards(_ node: TestNode) {
        for bytes in [500_000, 60_000, 8000, 1000, 100, 1] {
            var isFull = false
            for index in 0..<30 where !isFull {
                let key = Array("_\(bytes)-\(index)".utf8)
                node.shards[0].inTurn { shard in
                    let name = RecordName(table: ReservedTable.logins, key: key)
                    shard.changeGuard(name, by: nil, usesReserve: false) { _, _ in
                        (.put(Array(value(ofBytes: bytes).utf8)), ())
                    } then: { _, result in
                        isFull = (try? result.get()) == nil
                    }
                }
                node.runUntilIdle()
            }
        }
    }

    @Test func `a change that is not synced yet is not in effect, and the next one keeps it`() {
        let node = TestNode()
        let admins = [0, 1].map { node.connect(as: .admin, toShard: $0) }
        admins[0].require("PUT /notes", #"{"read":"authenticated"}"#)
        node.journalWorkers.pause()
        admins[0].call("PUT /notes", #"{"read":"owner"}"#)
        admins[1].call("PUT /notes", #"{"write":"admin"}"#)
        #expect(readRule(on: node) == "authenticated")
        node.journalWorkers.resume()
        node.runUntilIdle()
        node.restart()
        #expect(readRule(on: node) == "owner")
        #expect(node.connect(as: "alice").call("PUT /notes/key/a", value(1))?.status == 403)
    }

    /// The next start may find its record.
    @Test func `a rule whose sync fails holds, but none that comes later`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        for rule in ["owner", "admin"] { admin.call("PUT /notes", #"{"read":"\#(rule)"}"#) }
        #expect(admin.statuses == [503, 503] && readRule(on: node) == "owner")
    }

    @Test func `a revocation whose sync fails is not acknowledged, but holds`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        admin.send("POST /token/revoke", revocation(of: "alice"))
        node.run(forMs: 2000)
        #expect(admin.reply?.status == 503)
        #expect(node.connect(as: "alice").call("PUT /notes/key/a", value(1))?.status == 401)
    }

    @Test func `a change is dropped if its token ends before its draft`() {
        let cluster = TestCluster(shards: 1)
        let admins = (0..<3).map { _ in cluster[0].connect(as: .admin) }
        cluster.threads[0].holdsProposals = true
        admins[0].call("PUT /notes", #"{"read":"authenticated"}"#)
        admins[1].call("PUT /notes", #"{"read":"owner"}"#)
        admins[2].call("POST /token/revoke", revocation(of: "operator"))
        cluster.threads[0].holdsProposals = false
        cluster.run(forMs: 2000)
        #expect(admins[1].reply?.status != 200 && readRule(on: cluster[1]) == "authenticated")
    }

    @Test func `a change is dropped if its token ends on the way to its shard`() {
        let node = TestNode()
        let tables = (0..<8).map { "table\($0)" }
        let admins = tables.map { _ in node.connect(as: .admin) }
        let other = node.connect(as: .admin)
        node.shards[1].pause()
        for (admin, table) in zip(admins, tables) {
            admin.call("PUT /\(table)", #"{"write":"admin"}"#)
        }
        let waiting = zip(admins, tables).filter { $0.0.reply == nil }
        other.call("POST /token/revoke", revocation(of: "operator"))
        node.shards[1].resume()
        node.run(forMs: 2000)
        #expect(!waiting.isEmpty)
        let alice = node.connect(as: "alice")
        for (admin, table) in waiting {
            #expect(admin.reply?.status != 200)
            #expect(alice.call("PUT /\(table)/key/a", value(1))?.status == 201)
        }
    }

    @Test(arguments: [WriteBlock.diskFull, .removed])
    func `a node that can't write proposes no guard, and acknowledges none`(block: WriteBlock) {
        let cluster = TestCluster(shards: 1)
        let admin = cluster[0].connect(as: .admin)
        let count = cluster.proposalCount
        cluster.threads[0].send(.block(block))
        cluster.runUntilIdle()
        admin.call("PUT /notes", #"{"read":"owner"}"#)
        admin.send("POST /token/revoke", revocation(of: "alice"))
        cluster.run(forMs: 2000)
        #expect(admin.statuses == [503, 503])
        #expect(cluster.proposalCount == count)
    }

    @Test func `only a change that was not drafted is said to have changed nothing`() {
        let cluster = TestCluster(shards: 1)
        let (drafted, queued) = (cluster[0].connectRedis(), cluster[0].connectRedis())
        cluster.threads[0].holdsProposals = true
        drafted.call("CONFIG SET table-read owner")
        queued.call("CONFIG SET table-write admin")
        cluster.threads[0].loseMajority()
        cluster.runUntilIdle()
        #expect(drafted.reply?.hasPrefix("-UNCONFIRMED") == true)
        #expect(queued.reply?.hasPrefix("-CLUSTERDOWN") == true)
    }

    @Test func `an option holds on all shards of all nodes`() {
        let cluster = TestCluster()
        let clients = [(0, 0), (0, 1), (1, 0), (1, 1)].map {
            cluster[$0].connect(as: "alice", toShard: $1)
        }
        for client in clients { client.require("PUT /notes/key/a", value(1)) }
        #expect(cluster[0].connectRedis().call("CONFIG SET table-write admin") == "OK")
        for client in clients { #expect(client.call("PUT /notes/key/a", value(2))?.status == 403) }
    }

    @Test func `the last choice of notifications survives a restart`() {
        let node = TestNode()
        for (shard, classes) in ["Eg", "Ex"].enumerated() {
            node.connectRedis(toShard: shard).call("CONFIG SET notify-keyspace-events \(classes)")
        }
        node.restart()
        let reply = node.connectRedis().call("CONFIG GET notify-keyspace-events")
        #expect(reply == "[notify-keyspace-events xE]")
    }

    @Test(arguments: [false, true])
    func `a full node makes no API key, but deletes one and takes a rule`(isCluster: Bool) {
        let options = ["max-memory": "4MiB"]
        let node =
            isCluster
            ? TestCluster(nodes: 1, shards: 1, options: options)[0]
            : TestNode(shards: 1, options: options)
        let (owner, admin) = (node.connectLoggedIn(), node.connect(as: .admin))
        let key = owner.makeAPIKey()
        fillWithGuards(node)
        #expect(owner.call("POST /apikeys", #"{"name":"second"}"#)?.status == 507)
        owner.require("DELETE /apikeys/\(key.id)")
        admin.require("PUT /notes", #"{"read":"owner"}"#)
    }
}
