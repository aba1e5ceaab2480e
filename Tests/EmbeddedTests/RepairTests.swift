@testable import Cluster
import EmbeddedNode
import Keyspace
@testable import Replication
import Testing

/// How a member mends its records: by an audit, by a copy, or by asking for the head of a log.
@Suite("Repairs") struct RepairTests {
    private let cluster = TestCluster(shards: 1)
    private let admins: [HTTPConnection]

    init() { admins = cluster.nodes.map { $0.connect(as: .admin) } }

    /// Writes on the first node, and returns the record.
    @discardableResult
    private func put(_ key: String, in table: String = "notes", _ number: Int = 1) -> Entry {
        admins[0].require("PUT /\(table)/key/\(key)", value(number))
        return cluster[0].replicationEntry(of: key, in: table)!
    }

    private func send(_ message: ClusterExchange.ForShard, toNode node: Int = 0) {
        cluster.threads[node].send(message)
        cluster.runUntilIdle()
    }

    private func coverage(upTo stamp: Stamp) -> CopyCoverage {
        let head = CopyHead(complete: stamp, horizon: Stamp(rawValue: 0), cursors: [:])
        return CopyCoverage(head, stamp: stamp, history: LogHistory(), receiverStamp: nil)!
    }

    // MARK: Audits

    @Test func `an audit leaves a locked record alone`() {
        let (old, new) = (put("a", 1), put("a", 2))
        let lock = cluster[0].lock("a", in: "notes")
        for drops in [false, true] { send(.repair(old, seen: new.stamp, drops: drops)) }
        lock.release()
        #expect(admins[0].call("GET /notes/key/a")?.value == "2")
    }

    @Test func `an audit mends a value that has the right stamp`() {
        let good = put("a", 2)
        var damaged = good
        damaged.value[damaged.value.count - 1] ^= 1
        for (entry, text) in [(damaged, "3"), (good, "2")] {
            send(.repair(entry, seen: good.stamp, drops: false))
            #expect(admins[0].call("GET /notes/key/a")?.value == text)
        }
    }

    @Test(arguments: ["strong", "ordered"])
    func `a committed record yields to a newer one, but not to an older one`(consistency: String) {
        admins[0].require("PUT /notes", #"{"consistency":"\#(consistency)"}"#)
        let (first, second) = (put("a", 1), put("a", 2))
        send(.repair(first, seen: second.stamp, drops: false))
        #expect(cluster[0].replicationEntry(of: "a", in: "notes")?.stamp == second.stamp)
        cluster.threads[1].isLagging = true
        let third = put("a", 3)
        send(.repair(third, seen: second.stamp, drops: false), toNode: 1)
        #expect(cluster[1].replicationEntry(of: "a", in: "notes")?.stamp == third.stamp)
    }

    @Test func `an audit that drops an API key ends it, but a table's rules stay`() {
        admins[0].require("PUT /notes", #"{"write":"admin"}"#)
        let secret = cluster[0].connectLoggedIn().makeAPIKey().secret
        let everything = ClusterWalk(number: 1, after: Stamp(rawValue: 0), origin: nil, scope: .all)
        for entry in cluster.walk(node: 0, everything) {
            send(.repair(entry, seen: entry.stamp, drops: true))
        }
        #expect(cluster[0].connect(token: secret).call("PUT /other/key/a", value(1))?.status == 401)
        #expect(cluster.walk(node: 0, everything).contains { $0.value.contains("notes".utf8) })
    }

    // MARK: Copies

    @Test func `a copy's tombstone does not keep a record, and the guards' scan hides none`() {
        admins[0].require("PUT /notes", #"{"consistency":"ordered"}"#)
        put("a")
        cluster.threads[1].isLagging = true
        admins[0].require("DELETE /notes/key/a")
        let tombstone = cluster[0].replicationEntry(of: "a", in: "notes")!
        let copy = coverage(upTo: tombstone.stamp)
        cluster.threads[1].sendCopiedKeys([tombstone])
        send(.dropGuards(missingFrom: copy, stamp: tombstone.stamp), toNode: 1)
        #expect(admins[1].call("GET /notes/key/a")?.status == 200)
        send(.dropRecords(missingFrom: copy), toNode: 1)
        #expect(admins[1].call("GET /notes/key/a")?.status == 404)
    }

    @Test func `a copy drops nothing of a table that became ordered while it arrived`() {
        cluster.threads[0].sendCopiedKeys([put("a")])
        admins[0].require("PUT /notes", #"{"consistency":"ordered"}"#)
        send(.dropRecords(missingFrom: coverage(upTo: put("a", 2).stamp)))
        #expect(admins[0].call("GET /notes/key/a")?.value == "2")
    }

    @Test func `a busy shard drops all that a copy lacks, over several turns`() {
        admins[0].require("PUT /notes", #"{"consistency":"ordered"}"#)
        for key in 0..<100 { admins[0].send("PUT /notes/key/\(key)", value(1)) }
        let kept = put("kept")
        cluster[0].slowDown(usPerClockReading: 300)
        cluster.threads[0].sendCopiedKeys([kept])
        cluster.threads[0].send(.dropRecords(missingFrom: coverage(upTo: kept.stamp)))
        cluster.run(forMs: 1000)
        #expect(admins[0].require("GET /notes/count")?.json?["count"]?.int == 1)
    }

    // MARK: Missing heads

    /// The second node gets an edit of a head that it lacks. Its request for the head is held.
    private func loseHead() {
        admins[0].require("POST /inbox/append/a", value(ofBytes: 2000))
        cluster[1].dropRecord("a", in: "inbox")
        cluster.threads[1].holdsProposals = true
        admins[0].require("POST /inbox/append/a", value(2))
    }

    @Test func `a shard asks again for a head, and reports no sync until it has it`() {
        loseHead()
        send(.sync(number: 1, atMs: 0), toNode: 1)
        cluster.threads[1].loseVerdict(isStored: false)
        send(.noMajority, toNode: 1)
        #expect(cluster.threads[1].syncedShardCount == 0)
        cluster.threads[1].holdsProposals = false
        cluster.run(forMs: 2500)
        #expect(cluster.threads[1].syncedShardCount == 1)
        #expect(admins[1].call("GET /inbox/key/a")?.json?["value"]?["count"]?.int == 2)
    }

    @Test func `the search for a head that no member has ends`() {
        loseHead()
        cluster[0].dropRecord("a", in: "inbox")
        cluster.threads[1].holdsProposals = false
        send(.sync(number: 1, atMs: 0), toNode: 1)
        cluster.run(forMs: 20_000)
        #expect(cluster.threads[1].syncedShardCount == 0)
        cluster.run(forMs: 15_000)
        #expect(cluster.threads[1].syncedShardCount == 1)
    }
}
