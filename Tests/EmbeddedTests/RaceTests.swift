import EmbeddedNode
@testable import FileServer
import Files
import Hooks
import Keyspace
import Machine
@testable import Replication
@testable import ShardRuntime
@testable import Storage
import Testing

/// In each of these tests, something happens while a request waits, or between two of its steps.
@Suite("Races") struct RaceTests {
    // MARK: Revocations

    @Test(arguments: ["entries/alice", "log/alice?offset=-1", "log/alice?offset=-1&live=sse"])
    func `a read that waits for memory shows no entry from after its revocation`(path: String) {
        let node = TestNode()
        let (alice, admin) = (node.connect(as: "alice"), node.connect(as: .admin))
        admin.require("PUT /inbox", #"{"read":"authenticated"}"#)
        admin.require("POST /inbox/append/alice", value(ofBytes: 100_000))
        let memory = node.fillClientMemory()
        #expect(alice.call("GET /inbox/\(path)") == nil)
        node.revoke("alice")
        admin.require("POST /inbox/append/alice", value(#""secret""#))
        memory.release()
        node.run(forMs: 200)
        #expect(alice.reply?.status == 503)
        #expect(alice.reply?.text.contains("secret") == false)
    }

    @Test func `a long poll whose reply waits for memory shows no entry from after its revocation`()
    {
        let node = TestNode()
        let key = node.key(onShard: 0, in: "inbox")
        let (alice, admin) = (node.connect(as: "alice", toShard: 1), node.connect(as: .admin))
        admin.require("PUT /inbox", #"{"read":"authenticated"}"#)
        admin.require("POST /inbox/append/\(key)", value(1))
        alice.call("GET /inbox/log/\(key)?offset=now&live=long-poll")
        // The memory is full by the time that Alice's shard learns of the entry.
        node.shards[1].pause()
        admin.require("POST /inbox/append/\(key)", value(ofBytes: 100_000))
        let memory = node.fillClientMemory()
        node.shards[1].resume()
        node.runUntilIdle()
        #expect(alice.reply == nil)
        node.revoke("alice")
        admin.require("POST /inbox/append/\(key)", value(#""secret""#))
        memory.release()
        node.run(forMs: 200)
        #expect(alice.reply?.status == 503)
        #expect(alice.reply?.text.contains("secret") == false)
    }

    @Test func `a stream does not open if its token is revoked after its first read`() {
        let node = TestNode()
        let key = node.key(onShard: 0, in: "inbox")
        let (alice, admin) = (node.connect(as: "alice", toShard: 1), node.connect(as: .admin))
        admin.require("PUT /inbox", #"{"read":"authenticated"}"#)
        admin.require("POST /inbox/append/\(key)", value(1))
        alice.send("GET /inbox/log/\(key)?offset=-1&live=sse")
        node.shards[1].step()
        // Shard 0 reads the log, and its result waits in the mailbox of Alice's shard.
        node.shards[1].pause()
        node.runUntilIdle()
        admin.call("POST /token/revoke", revocation(of: "alice"))
        node.shards[1].resume()
        node.run(forMs: 1000)
        admin.require("POST /inbox/append/\(key)", value(#""secret""#))
        #expect(alice.reply?.status == 503)
        #expect(alice.reply?.text.contains("secret") == false)
    }

    @Test func `a batch stops appending when its token is revoked`() {
        let node = TestNode(shards: 1)
        let (alice, admin) = (node.connect(as: "alice"), node.connect(as: .admin))
        node.slowDown(usPerClockReading: 100)
        alice.send("POST /inbox/append", batch(to: 0..<500, value: 1))
        node.stepUntil { node.stamp(of: "0", in: "inbox") != nil }
        node.revoke("alice")
        let stored = admin.require("GET /inbox/count")?.json?["count"]?.int ?? 0
        #expect((1..<250).contains(stored))
        #expect(alice.reply?.json?["errors"]?["499"]?["status"]?.int == 503)
    }

    @Test func `a batch that a lagging node takes after a logout appends nothing`() {
        let cluster = TestCluster()
        let (alice, admin) = (cluster[1].connect(as: "alice"), cluster[0].connect(as: .admin))
        alice.require("POST /inbox/append/first", value(1))
        cluster.threads[1].isLagging = true
        cluster[0].revoke("alice")
        // A batch has 512 appends in flight. It submits the others after the node has caught up.
        #expect(alice.call("POST /inbox/append", batch(to: 0..<600, value: 1)) == nil)
        cluster.threads[1].isLagging = false
        cluster.run(forMs: 200)
        #expect(alice.reply?.json?["errors"]?["599"]?["status"]?.int == 503)
        #expect(admin.call("GET /inbox/count")?.json?["count"]?.int == 1)
    }

    @Test func `a folder's move that a revocation stops halfway does not report success`() {
        let node = TestNode(shards: 1)
        let user = User("alice", read: ["files/*"], write: ["files/*"])
        let (alice, admin) = (node.connect(as: user), node.connect(as: .admin))
        for number in 100..<165 { alice.require("PUT /file/alice/old/\(number)/") }
        let created = node.stamp(of: "alice/old/163/", in: "files")
        let move = node.beginMove(of: "alice/old", to: "alice/new", as: user)
        // A step moves 64 records, and the next one begins with a scan for more.
        node.stepUntil { node.stamp(of: "alice/old/163/", in: "files") != created }
        node.revoke("alice")
        #expect(admin.call("GET /file/alice/old/164/")?.status == 200)
        #expect(move() == .failed)
    }

    @Test func `a ban ends a stream although its node has stopped between its two writes`() {
        let cluster = TestCluster(options: ["test-cheap-hash": "", "signup": "open"])
        let admins = cluster.nodes.map { $0.connect(as: .admin) }
        let login = cluster[1].connect(token: nil)
        login.send("POST /auth/alice", #"{"secret":"a long secret"}"#)
        let alice = cluster[1].connect(token: login.awaitReply()?.json?["token"]?.string)
        admins[1].require("PUT /inbox", #"{"read":"authenticated","consistency":"ordered"}"#)
        alice.require("GET /inbox/subscribe/alice")
        // The node syncs the account before it writes the revocation, and that sync never ends.
        cluster[0].journalWorkers.pause()
        #expect(admins[0].call("PATCH /admin/users/alice", #"{"is_active":false}"#) == nil)
        #expect(admins[1].call("GET /admin/users")?.text.contains(#""is_active":false"#) == true)
        admins[1].require("PATCH /admin/users/alice", #"{"is_active":false}"#)
        admins[1].require("POST /inbox/append/alice", value(#""secret""#))
        #expect(alice.reply?.text.contains("secret") == false)
        #expect(alice.isClosed)
    }

    @Test func `a ban holds on a node whose own change of the account is confirmed late`() {
        let cluster = TestCluster(options: ["test-cheap-hash": "", "signup": "open"])
        let admins = cluster.nodes.map { $0.connect(as: .admin) }
        let login = cluster[0].connect(token: nil)
        login.send("POST /auth/alice", #"{"secret":"a long secret"}"#)
        let key = cluster[0].connect(token: login.awaitReply()?.json?["token"]?.string).makeAPIKey()
        let program = cluster[0].connect(token: key.secret)
        program.require("PUT /notes/key/a", value(1))
        cluster.threads[0].holdsVerdicts = true
        #expect(admins[0].call("PATCH /admin/users/alice", #"{"is_active":true}"#) == nil)
        // The first verdict is that of the read which precedes the change.
        cluster.threads[0].holdsVerdicts = false
        cluster.threads[0].step()
        cluster.threads[0].holdsVerdicts = true
        cluster.runUntilIdle()
        admins[1].require("DELETE /admin/users/alice")
        cluster.threads[0].holdsVerdicts = false
        cluster.runUntilIdle()
        #expect(admins[0].reply?.status == 503)
        #expect(program.call("PUT /notes/key/a", value(2))?.status == 401)
        login.send("POST /auth/alice", #"{"secret":"a long secret"}"#)
        #expect(login.awaitReply()?.status == 401)
    }

    // MARK: Long work

    @Test(arguments: ["POST /admin/snapshot", "GET /admin/backup"])
    func `a node survives a snapshot or a backup that lasts for very many wake-ups`(request: String)
        throws
    {
        let status = try onStackOfShard {
            let node = TestNode(shards: 1)
            let admin = node.connect(as: .admin)
            admin.require("PUT /notes/key/a", value(1))
            node.snapshotWorker.pause()
            guard admin.call(request) == nil else { return nil }
            for _ in 0..<20_000 { node.shards[0].inTurn { _ in } }
            node.snapshotWorker.resume()
            return admin.awaitReply()?.status
        }
        #expect(status == 200)
    }

    @Test func `a restore loses no entry when the sweep runs between its requests`() throws {
        let (old, new) = (TestNode(), TestNode())
        let admin = old.connect(as: .admin)
        // The log's first page is too long to share a request with the records before it.
        admin.require("POST /inbox/append/a", value(ofBytes: 300_000))
        for number in 1...3 { admin.require("POST /inbox/append/a", value(number)) }
        let backup = try #require(admin.require("GET /admin/backup")).body
        let status = try new.restore(backup) { new.run(forMs: 3000) }
        #expect(status == 0)
        let log = new.connect(as: .admin).call("GET /inbox/key/a")
        #expect(log?.json?["value"]?["count"]?.int == 4)
    }

    @Test func `another client is served between the rewrites of a batch`() {
        let node = TestNode(shards: 1)
        let (writer, reader) = (node.connect(as: .admin), node.connect(as: .admin))
        let long = "\"\(String(repeating: "x", count: 300_000))\""
        writer.require("POST /chat/append?keep=100", batch(to: 0..<8, value: long))
        writer.require("POST /chat/append?keep=100&id=x", batch(to: 0..<8, value: long))
        // The replaced entry leaves so large a hole that each log is rewritten, which takes time.
        node.slowDown(usPerClockReading: 300)
        writer.send("POST /chat/append?keep=100&id=x", batch(to: 0..<8, value: 1))
        let before = node.stamp(of: "0", in: "chat")
        node.stepUntil { node.stamp(of: "0", in: "chat") != before }
        #expect(reader.call("GET /chat/entries/7?limit=1")?.entries == [])
        node.run(forMs: 1000)
        #expect(reader.call("GET /chat/entries/7?limit=1")?.entries == [1])
    }

    @Test func `eviction spares the keys of a strong table after FLUSHDB`() {
        let node = TestNode(shards: 1, options: ["eviction": "lru", "max-memory": "4MiB"])
        let (strong, cache) = (node.connectRedis(), node.connectRedis())
        node.connect(as: .admin).require("PUT /db9", #"{"consistency":"strong"}"#)
        strong.call("SELECT 9")
        // A table with only a few keys is cleared at once, and in another way.
        strong.call("MSET " + (0..<1100).map { "\($0) 1" }.joined(separator: " "))
        #expect(strong.call("FLUSHDB") == "OK")
        #expect(strong.call("SET kept 1") == "OK")
        for number in 0..<200 { cache.call("SETRANGE \(number) 50000 x") }
        #expect(cache.call("EXISTS 0 199") == "1")
        #expect(strong.call("GET kept") == "1")
    }

    // MARK: A node or a shard that is behind

    @Test func `appends go on while another node's change waits for a lock`() {
        let cluster = TestCluster()
        let backend = cluster[0].connect(as: .admin)
        backend.require("POST /inbox/append/alice", value(1))
        _ = cluster[0].lock("held", in: "notes")
        cluster[1].connect(as: "mallory").require("PUT /notes/key/held", value(1))
        #expect(backend.call("POST /inbox/append/alice", value(2))?.status == 201)
    }

    @Test func `the next sender of hooks does not skip a change that one shard has not merged`()
        throws
    {
        let cluster = TestCluster()
        let (held, free) = (
            cluster[0].key(onShard: 1, in: "notes"), cluster[0].key(onShard: 0, in: "notes")
        )
        let admin = cluster[1].connect(as: .admin)
        let hook = #"{"topics":["notes/*"],"url":"http://127.0.0.1:1/","wait":"1h"}"#
        admin.require("PUT /hooks/all", hook)
        cluster.runHookPeriods(2)
        // Node 0 sends. Node 1 would take over, and look only for changes beyond the checkpoint.
        let lock = cluster[0].lock(held, in: "notes")
        for key in [held, free] { admin.require("PUT /notes/key/\(key)", value(1)) }
        let stamp = try #require(cluster[1].stamp(of: held, in: "notes"))
        cluster.runHookPeriods(8)
        #expect(!cluster[1].hookCheckpoint.covers(stamp))
        lock.release()
        cluster.runHookPeriods(8)
        #expect(cluster[1].hookCheckpoint.covers(stamp))
    }

    @Test func `the next sender of hooks keeps the deletions that a full webhook has missed`() {
        let cluster = TestCluster(
            shards: 1, options: ["client-memory": "4MiB", "max-value": "1MiB"])
        let (admin, redis) = (cluster[0].connect(as: .admin), cluster[0].connectRedis())
        let keys = (0..<1500).map { "\($0)" + String(repeating: "k", count: 900) }
        for key in keys { redis.call("SET \(key) 1") }
        let hook = #"{"topics":["default/*"],"url":"http://127.0.0.1:1/","wait":"1h"}"#
        admin.require("PUT /hooks/all", hook)
        cluster.runHookPeriods(2)
        for key in keys { redis.call("DEL \(key)") }

        func deletionsAtNextSenderAfterThreeMinutes() -> Int {
            cluster.runHookPeriods(20)
            cluster[0].advanceClock(ms: 180_000)
            cluster.runHookPeriods(8)
            let now = Stamp(milliseconds: Int64(Clock.wallMs()), counter: 0, origin: 0)
            cluster.threads[1].send(.dropTombstones(upTo: now, agreedUpTo: now))
            cluster.runUntilIdle()
            return keys.count { cluster[1].stamp(of: $0, in: "default") != nil }
        }
        #expect(deletionsAtNextSenderAfterThreeMinutes() == keys.count)
        // Another hook keeps the cluster's hooks in use.
        let later = cluster[0].connect(as: .admin)
        later.require("PUT /hooks/other", #"{"topics":["other/*"],"url":"http://127.0.0.1:1/"}"#)
        later.require("DELETE /hooks/all")
        #expect(deletionsAtNextSenderAfterThreeMinutes() == 0)
    }

    @Test func `an erased inbox does not come back with a node that has missed its tombstone`() {
        let cluster = TestCluster()
        let admins = cluster.nodes.map { $0.connect(as: .admin) }
        for key in ["erased", "kept"] { admins[0].require("POST /inbox/append/\(key)", value(1)) }
        cluster.threads[1].isLagging = true
        admins[0].require("DELETE /inbox/key/erased")
        #expect(admins[1].call("GET /inbox/entries/erased")?.entries == [1])
        // Meanwhile the strong log was trimmed, and the source has dropped the tombstone.
        let all = ClusterWalk(number: 1, after: Stamp(rawValue: 0), origin: nil, scope: .all)
        let copy = cluster.walk(node: 0, all).filter { !$0.isTombstone }
        cluster.threads[1].receiveCopy(copy, from: cluster.threads[0])
        cluster.runUntilIdle()
        #expect(admins[1].call("GET /inbox/key/erased")?.status == 404)
        #expect(admins[1].call("GET /inbox/entries/kept")?.entries == [1])
    }
}

/// The body of a batch append to the logs with these numbers.
private func batch(to keys: Range<Int>, value: some CustomStringConvertible) -> String {
    #"{"keys":\#(keys.map(String.init)),"value":\#(value)}"#
}

/// The test's own stack is much larger than a shard's, and would hide an overflow.
private func onStackOfShard(_ body: @escaping @Sendable () -> Int?) throws -> Int? {
    let result = Guarded<Int?>(nil)
    let thread = try Thread.start(name: "shard") {
        let status = body()
        result.withLock { $0 = status }
    }
    thread.join()
    return result.withLock { $0 }
}

private enum MoveState { case running, succeeded, failed }

extension TestCluster {
    /// Rings the alarm of each node's hooks, because the real sender's thread keeps the real time.
    fileprivate func runHookPeriods(_ count: Int) {
        for _ in 0..<count {
            for thread in threads { thread.send(.hooks, toShard: 0) }
            run(forMs: UInt64(Checkpoint.periodMs))
        }
    }
}

extension TestNode {
    /// The stamp of a record's last write or its deletion. It takes no turn.
    fileprivate func stamp(of key: String, in table: String) -> Stamp? {
        shards[shard(of: key, in: table)].inspect { shard in
            let name = Array(table.utf8)
            guard let number = shard.store.table(name.bytes, adding: false) else { return nil }
            return shard.store.stamp(of: RecordName(table: number, key: Array(key.utf8)))
        }
    }

    /// The checkpoint of the hooks, as this node has stored it.
    fileprivate var hookCheckpoint: Checkpoint {
        let stored = shards[0].inspect { $0.store.value(of: HookRecord.checkpoint.recordName) }
        return Checkpoint(encoded: stored ?? [])
    }

    /// Does what FTP's `RNTO` does. The closure says what has become of it.
    fileprivate func beginMove(of folder: String, to target: String, as user: User)
        -> () -> MoveState
    {
        var state = MoveState.running
        let (from, to) = (FilePath(Array(folder.utf8))!, FilePath(Array(target.utf8))!)
        let token = Array(user.signToken().utf8)
        let finish: FileCompletion<Void> = { _, result in
            if case .success = result { state = .succeeded } else { state = .failed }
        }
        shards[0].inTurn { shard in
            let authentication = shard.authenticate(token: token.bytes)
            let credential = shard.credential(of: authentication)
            let call = FileCall.begin(as: credential, then: finish, on: &shard)
            call?.renameFile(from, to: to, on: &shard)
        }
        return { state }
    }
}
