import Cluster
@testable import EmbeddedNode
import Glibc
@testable import Journal
import Keyspace
@testable import ShardRuntime
@testable import Storage
import Testing

/// What `POST /admin/restore` does with the records of a backup. See decision 71.
@Suite("Restoring records") struct RestoreTests {
    /// The node that the records come from.
    private let old = TestNode(shards: 1)

    private func record(_ key: String, in table: String = "notes", _ body: String = value(1))
        -> [UInt8]
    {
        old.connect(as: .admin).require("PUT /\(table)/key/\(key)", body)
        return old.replicationEntry(of: key, in: table)!.value
    }

    /// The head of a new log, marked as `needletail restore` marks it.
    private func head(ofLog key: String, query: String = "", entryBytes: Int = 1) -> [UInt8] {
        let admin = old.connect(as: .admin)
        for _ in 0..<4 {
            admin.require("POST /inbox/append/\(key)\(query)", value(ofBytes: entryBytes))
        }
        let marked = old.inTurn(ofKey: key, in: "inbox") { shard, name in
            let record = shard.store.record(named: name)!
            return shard.store.keyspace.restoredLog(of: record, placeholderStatus: 0).head
        }
        return old.replicationEntry(of: key, in: "inbox")!.value.withUnsafeBytes {
            var record = JournalRecord(encoded: $0)!
            return marked.withUnsafeBytes {
                record.value = $0
                return record.encoded
            }
        }
    }

    private func pack(_ records: [[UInt8]], of table: String = "notes") -> [UInt8] {
        var packer = Packer()
        packer.put(Space.shared.rawValue)
        packer.put(table)
        packer.put(UInt32(records.count))
        for record in records { packer.put(record) }
        return packer.bytes
    }

    /// Returns the connection on which the reply comes.
    private func post(_ body: [UInt8], query: String = "", to node: TestNode) -> HTTPConnection {
        let admin = node.connect(as: .admin)
        admin.send(
            "POST /admin/restore\(query)", bytes: body,
            headers: ["Content-Type": "application/octet-stream"])
        node.run(forMs: 100)
        return admin
    }

    private func status(of path: String, on node: TestNode) -> Int? {
        node.connect(as: .admin.signedNow).call("GET \(path)")?.status
    }

    @Test func `a request with anything but records of its table restores nothing`() {
        let (good, foreign) = (record("a"), record("b", in: "other"))
        let bodies = [
            pack([]), pack([good, [1, 2, 3]]), pack([good, foreign]), pack([good]) + [0],
            Array(pack([good]).dropLast()), pack([good], of: ""),
        ]
        let node = TestNode()
        for body in bodies { #expect(post(body, to: node).reply?.status == 400) }
        #expect(status(of: "/notes/key/a", on: node) == 404)
    }

    @Test func `with fsync always, records are acknowledged only after their sync`() {
        let node = TestNode(options: ["fsync": "always"])
        let keys = [1, 0].map { node.key(onShard: $0, in: "notes") }
        let body = pack(keys.map { record($0) })
        node.journalWorkers.pause()
        let admin = post(body, to: node)
        #expect(admin.reply == nil)
        node.journalWorkers.resume()
        node.run(forMs: 100)
        #expect(admin.reply?.status == 200)
        node.restart(cuttingPower: true)
        #expect(keys.map { status(of: "/notes/key/\($0)", on: node) } == [200, 200])
    }

    @Test func `a failed sync fails the restore, and later records are not written`() {
        let bodies = [pack([record("a")]), pack([record("b")])]
        let node = TestNode(shards: 1, options: ["fsync": "always"])
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        #expect(bodies.map { post($0, to: node).reply?.status } == [503, 503])
        #expect(node.replicationEntry(of: "b", in: "notes") == nil)
    }

    @Test func `a full node refuses records`() {
        let node = TestNode(shards: 1, options: ["max-memory": "4MiB"])
        let statuses = (0..<8).map {
            post(pack([record("\($0)", value(ofBytes: 600_000))]), to: node).reply?.status
        }
        #expect(statuses.first == 200 && statuses.last == 507)
    }

    @Test(arguments: [false, true])
    func `a record waits for its lock, and is dropped if the token ends meanwhile`(revokes: Bool) {
        let node = TestNode(shards: 1)
        let lock = node.lock("a", in: "notes")
        let admin = post(pack([record("a")]), to: node)
        #expect(admin.reply == nil && node.replicationEntry(of: "a", in: "notes") == nil)
        if revokes { node.revoke("operator") }
        lock.release()
        node.run(forMs: 100)
        #expect((admin.reply?.status == 200) == !revokes)
        #expect(status(of: "/notes/key/a", on: node) == (revokes ? 404 : 200))
    }

    @Test func `the head of a log is refused without its pages, unless it has expired`() {
        let heads = [("a", ""), ("b", "?ttl=5s")].map {
            pack([head(ofLog: $0, query: $1, entryBytes: 10_000)], of: "inbox")
        }
        let node = TestNode()
        node.run(forMs: 6000)
        #expect(heads.map { post($0, to: node).reply?.status } == [409, 200])
        #expect(status(of: "/inbox/key/a", on: node) == 404)
        // In a cluster the pages may be on their way.
        let cluster = TestCluster(shards: 1)
        #expect(post(heads[0], to: cluster[0]).reply?.status == 503)
    }

    @Test(arguments: [false, true])
    func `a log orders its table, and a repeated head undoes no append`(isCluster: Bool) {
        let body = pack([head(ofLog: "a")], of: "inbox")
        let nodes = isCluster ? TestCluster(shards: 1).nodes : [TestNode(shards: 1)]
        let admin = nodes.last!.connect(as: .admin)
        #expect(post(body, to: nodes[0]).reply?.status == 200)
        #expect(admin.call("GET /inbox")?.json?["consistency"]?.string == "ordered")
        admin.require("POST /inbox/append/a", value(5))
        #expect(post(body, to: nodes[0]).reply?.status == 200)
        #expect(admin.call("GET /inbox/key/a")?.json?["value"]?["count"]?.int == 5)
    }

    @Test func `in a cluster, the reply waits until the other node has the records`() {
        let body = pack([record("a")])
        let cluster = TestCluster(shards: 1)
        cluster.threads[1].isLagging = true
        let admin = post(body, to: cluster[0])
        #expect(admin.reply == nil)
        cluster.threads[1].isLagging = false
        cluster.runUntilIdle()
        #expect(admin.reply?.status == 200 && status(of: "/notes/key/a", on: cluster[1]) == 200)
    }

    @Test func `a strong table gets no record that the cluster has not agreed on`() {
        let body = pack([record("a")])
        let cluster = TestCluster(shards: 1, options: ["consistency": "strong"])
        cluster.threads[0].holdsProposals = true
        let admin = post(body, to: cluster[0])
        cluster.threads[0].loseVerdict(isStored: false)
        cluster.threads[0].loseMajority()
        cluster.run(forMs: 100)
        #expect(admin.reply?.status == 503)
        #expect(cluster[0].replicationEntry(of: "a", in: "notes") == nil)
    }

    @Test func `a node that was removed restores nothing`() {
        let body = pack([record("a")])
        let cluster = TestCluster(shards: 1)
        cluster.threads[0].send(.block(.removed))
        #expect(post(body, to: cluster[0]).reply?.status == 503)
        #expect(cluster[0].replicationEntry(of: "a", in: "notes") == nil)
    }

    @Test func `a check names each missing log once, in order`() {
        let node = TestNode()
        var packer = Packer()
        packer.bytes = pack([], of: "inbox").dropLast(4)
        packer.put(UInt32(3))
        for shard in [1, 0, 1] {
            packer.put(node.key(onShard: shard, in: "inbox"))
            // The rest of a `LogExpectation`.
            packer.bytes += [UInt8](repeating: 0, count: 72)
        }
        #expect(
            post(packer.bytes, query: "?check=1", to: node).reply?.text == #"{"missing":[0,1,2]}"#)
        #expect(post(packer.bytes + [0], query: "?check=1", to: node).reply?.status == 400)
    }

    @Test func `an unfinished restore is a problem, also after a restart`() {
        func hasProblem() -> Bool? {
            old.connect(as: .admin).require("GET /admin/problems")?.text
                .contains("restore_unfinished")
        }
        old.connect(as: .admin).require("POST /admin/restore?mark=unfinished")
        #expect(hasProblem() == true)
        old.restart(cuttingPower: true)
        #expect(hasProblem() == true)
        old.connect(as: .admin).require("POST /admin/restore?mark=finished")
        #expect(hasProblem() == false)
        old.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        #expect(old.connect(as: .admin).call("POST /admin/restore?mark=unfinished")?.status == 503)
    }

    @Test func `a restore goes on after it has restored the end of its own token`() {
        var names: [RecordName] = []
        for user in ["operator", "alice", "bob", "carol"] {
            old.connect(as: .admin.signedNow).require("POST /token/revoke", revocation(of: user))
            let (stored, _) = old.shards[0].inspect { shard in
                var cursor: UInt64 = 0
                return shard.store.scanLiveRecords(cursor: &cursor) { table, _, _ in
                    table == ReservedTable.logins
                }
            }
            names += stored.filter { !names.contains($0) }
        }
        let records = names.map { name in
            old.shards[0].inspect { $0.store.replicationEntry(of: name)!.value }
        }
        let node = TestNode(shards: 1)
        node.slowDown(usPerClockReading: 300)
        let admin = post(pack(records, of: "_logins"), to: node)
        node.run(forMs: 1000)
        #expect(admin.reply?.status == 200)
        #expect(node.connect(as: "carol").call("PUT /notes/key/a", value(1))?.status == 401)
    }
}
