import EmbeddedNode
import Testing

/// Clients connect to shard 0. So a log on shard 0 is served at once, and one on shard 1 by mail.
@Suite("Work on a log") struct LogWorkTests {
    static let once = ["Idempotency-Key": "order-1"]

    // MARK: Appends

    @Test(arguments: [0, 1])
    func `an append replaces neither a value nor, on request, a log`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "inbox")
        let alice = node.connect(as: "alice")
        alice.require("PUT /inbox/key/\(key)", value(1))
        #expect(alice.call("POST /inbox/append/\(key)", value(2))?.status == 409)
        alice.require("DELETE /inbox/key/\(key)")
        for number in [3, 4] {
            alice.call("POST /inbox/append/\(key)", value(number), headers: ["If-None-Match": "*"])
        }
        #expect(alice.statuses.suffix(2) == [201, 412])
        #expect(alice.call("GET /inbox/entries/\(key)")?.entries == [3])
    }

    @Test(arguments: [0, 1])
    func `retention and ttl last until another append changes them`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "inbox")
        let alice = node.connect(as: "alice")
        alice.require("POST /inbox/append/\(key)?keep=2&ttl=2s", value(1))
        for number in [2, 3] { alice.require("POST /inbox/append/\(key)", value(number)) }
        #expect(alice.call("GET /inbox/entries/\(key)")?.entries == [2, 3])
        node.run(forMs: 2100)
        #expect(alice.call("GET /inbox/entries/\(key)")?.status == 404)
    }

    @Test func `only the owner of a log may loosen its retention`() {
        let node = TestNode()
        let (alice, bob) = (node.connect(as: "alice"), node.connect(as: "bob"))
        node.connect(as: .admin).require("PUT /chat", #"{"write":"authenticated"}"#)
        alice.require("POST /chat/append/room?keep=2", value(1))
        for keep in [3, 0, 2] { bob.call("POST /chat/append/room?keep=\(keep)", value(2)) }
        #expect(bob.statuses == [403, 403, 201])
        alice.require("POST /chat/append/room?keep=3", value(3))
        #expect(bob.call("GET /chat/entries/room")?.entries == [1, 2, 3])
    }

    @Test(arguments: [0, 1])
    func `a repeated append gets the first reply, also after a restart`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "inbox")
        let request = "POST /inbox/append/\(key)"
        let first = node.connect(as: "alice").require(request, value(1), headers: Self.once)
        node.restart()
        let alice = node.connect(as: "alice")
        #expect(alice.require(request, value(1), headers: Self.once)?.text == first?.text)
        #expect(alice.reply?.header("Idempotent-Replayed") == "true")
        #expect(alice.call(request, value(2), headers: Self.once)?.status == 409)
        #expect(alice.call("GET /inbox/entries/\(key)")?.entries == [1])
    }

    @Test(arguments: ["inbox", "default"])
    func `a retry on another node gets the first reply`(table: String) {
        let cluster = TestCluster()
        let clients = cluster.nodes.map { $0.connect(as: "alice") }
        let request = "POST /\(table)/append/a"
        let replies = clients.map { $0.require(request, value(1), headers: Self.once) }
        #expect(replies.map { $0?.header("Idempotent-Replayed") } == [nil, "true"])
        #expect(replies[0]?.text == replies[1]?.text)
        #expect(clients[1].call(request, value(2), headers: Self.once)?.status == 409)
        #expect(clients.map { $0.call("GET /\(table)/entries/a")?.entries } == [[1], [1]])
    }

    /// Each of these replies tells its client that an earlier write has happened.
    @Test(
        arguments: [0, 1],
        [
            ("POST /inbox/append/KEY", value(2), once, 201),
            ("DELETE /inbox/entries/KEY?id=first", "", [:], 404),
            ("POST /inbox/log/KEY", "[2]", producer(seq: 0), 204),
        ])
    func `the reply to a repetition waits for the sync of the original`(
        shard: Int, write: (request: String, body: String, headers: [String: String], status: Int)
    ) {
        let node = TestNode(options: ["fsync": "always"])
        let key = node.key(onShard: shard, in: "inbox")
        let clients = (0..<2).map { _ in node.connect(as: "alice") }
        clients[0].require("POST /inbox/append/\(key)?keep=10&id=first", value(1))
        node.journalWorkers.pause()
        let request = write.request.replacing("KEY", with: key)
        for client in clients {
            #expect(client.call(request, write.body, headers: write.headers) == nil)
        }
        node.journalWorkers.resume()
        node.runUntilIdle()
        #expect(clients[1].reply?.status == write.status)
    }

    // MARK: Pages, deletions and marks

    @Test(arguments: [0, 1])
    func `a deletion removes just its entry, and pages go on from its offset`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "inbox")
        let alice = node.connect(as: "alice")
        let offsets = (0..<5).map { alice.append($0, to: "/inbox/append/\(key)") }
        for _ in 0..<2 { alice.call("DELETE /inbox/entries/\(key)?offset=\(offsets[3])") }
        #expect(alice.statuses.suffix(2) == [200, 404])
        #expect(alice.call("GET /inbox/entries/\(key)")?.entries == [0, 1, 2, 4])
        let page = alice.call("GET /inbox/entries/\(key)?before=\(offsets[3])&limit=2")
        #expect(page?.entries == [1, 2] && page?.json?["more"]?.text == "true")
        #expect(alice.call("GET /inbox/key/\(key)?after=\(offsets[1])")?.json?["after"]?.int == 2)
    }

    @Test(arguments: [0, 1])
    func `an id replaces its older entry, and quiet keeps that one's state`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "inbox")
        let alice = node.connect(as: "alice")
        _ = alice.append(1, to: "/inbox/append/\(key)?keep=10&id=a")
        let last = alice.append(2, to: "/inbox/append/\(key)?id=b")
        let marked = alice.call("POST /inbox/mark/\(key)", #"{"up_to":"\#(last)","state":"read"}"#)
        #expect(marked?.json?["unread"]?.int == 0)
        alice.require("POST /inbox/append/\(key)?id=a&quiet=true", value(3))
        alice.require("POST /inbox/append/\(key)?id=b", value(4))
        #expect(alice.call("GET /inbox/entries/\(key)?state=read")?.entries == [3])
        #expect(alice.call("GET /inbox/entries/\(key)")?.entries == [3, 4])
    }

    @Test func `a log that is no inbox refuses ids, states and marks`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        let offset = alice.append(1, to: "/chat/append/room")
        alice.call("POST /chat/append/room?id=a", value(2))
        alice.call("POST /chat/mark/room", #"{"offsets":["\#(offset)"],"state":"read"}"#)
        alice.call("GET /chat/entries/room?state=read")
        #expect(alice.statuses == [201, 409, 409, 409])
        #expect(alice.call("GET /chat/entries/room")?.entries == [1])
    }

    @Test(arguments: [0, 1])
    func `a token that may mark one inbox can do nothing else`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "inbox")
        let backend = node.connect(as: .backend)
        let offset = backend.append(1, to: "/inbox/append/\(key)?keep=10&id=a")
        backend.require("POST /inbox/append/other?keep=10", value(1))
        let page = node.connect(as: User("alice", mark: ["inbox/\(key)"]))
        let mark = #"{"offsets":["\#(offset)"],"state":"read"}"#
        for log in [key, "other"] { page.call("POST /inbox/mark/\(log)", mark) }
        page.call("DELETE /inbox/entries/\(key)?id=a")
        page.call("POST /inbox/append/\(key)", value(2))
        #expect(page.statuses == [200, 403, 403, 403])
    }

    // MARK: Durable Streams

    static func producer(seq: Int, epoch: Int = 1) -> [String: String] {
        ["Producer-Id": "worker", "Producer-Epoch": "\(epoch)", "Producer-Seq": "\(seq)"]
    }

    @Test(arguments: [0, 1])
    func `a producer appends each number once and in order, also after a restart`(shard: Int) {
        let node = TestNode()
        let path = "/ai/log/\(node.key(onShard: shard, in: "ai"))"
        let first = node.connect(as: "alice")
        first.require("PUT \(path)", "[0]")
        for seq in [0, 1] { first.require("POST \(path)", "[1]", headers: Self.producer(seq: seq)) }
        node.restart()
        let alice = node.connect(as: "alice")
        for (seq, epoch) in [(1, 1), (3, 1), (2, 0), (2, 1)] {
            alice.call("POST \(path)", "[2]", headers: Self.producer(seq: seq, epoch: epoch))
        }
        #expect(alice.statuses == [204, 409, 403, 200])
        #expect(alice.call("GET \(path)")?.text == "[0,1,1,2]")
    }

    @Test func `an append that the quota refuses does not use up its producer's number`() {
        let node = TestNode(options: ["quota-bytes": "16KiB"])
        let alice = node.connect(as: "alice")
        alice.require("PUT /ai/log/a", "[0]")
        for body in ["[\(value(ofBytes: 20_000))]", "[1]"] {
            alice.call("POST /ai/log/a", body, headers: Self.producer(seq: 0))
        }
        #expect(alice.statuses == [201, 507, 200])
        #expect(alice.call("GET /ai/log/a")?.text == "[0,1]")
    }

    @Test func `a log that is closed or holds text takes no JSON append`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("PUT /ai/log/text", "Hello", headers: ["Content-Type": "text/plain"])
        alice.require("PUT /ai/log/closed", "[1]")
        alice.require("POST /ai/log/closed", "[2]", headers: ["Stream-Closed": "true"])
        for key in ["text", "closed"] { alice.call("POST /ai/append/\(key)", value(3)) }
        #expect(alice.statuses.suffix(2) == [409, 409])
        #expect(
            ["text", "closed"].map { alice.call("GET /ai/log/\($0)")?.text } == ["Hello", "[1,2]"])
    }

    @Test func `a fork needs the right to read its source, and outlives it`() {
        let node = TestNode()
        let (source, fork) = (node.key(onShard: 1, in: "ai"), node.key(onShard: 0, in: "ai"))
        let (alice, bob) = (node.connect(as: "alice"), node.connect(as: "bob"))
        node.connect(as: .admin).require("PUT /ai", #"{"read":"owner"}"#)
        alice.require("PUT /ai/log/\(source)", "[1,2]")
        let headers = ["Stream-Forked-From": "/ai/log/\(source)"]
        #expect(
            [bob, alice].map { $0.call("PUT /ai/log/\(fork)", headers: headers)?.status } == [
                403, 201,
            ])
        alice.require("DELETE /ai/log/\(source)")
        #expect(alice.call("GET /ai/entries/\(source)")?.status == 404)
        #expect(alice.call("GET /ai/log/\(fork)")?.text == "[1,2]")
    }

    @Test func `a stream of Redis' databases refuses strong requests`() {
        let cluster = TestCluster()
        let (alice, strong) = (cluster[0].connect(as: "alice"), ["X-Consistency": "strong"])
        alice.require("POST /default/append/a", value(1))
        alice.call("POST /default/append/new", value(2), headers: strong)
        alice.call("PUT /default/key/a", value(2), headers: strong)
        alice.call("GET /default/entries/a", headers: strong)
        #expect(alice.statuses == [201, 400, 400, 400])
    }

    @Test func `an entry of a durable stream may be exactly as long as the longest value`() {
        let node = TestNode(options: ["max-value": "64KiB"])
        let alice = node.connect(as: "alice")
        let text = ["Content-Type": "text/plain"]
        alice.require("PUT /ai/log/a", "", headers: text)
        let statuses = [65_536, 65_537].map {
            alice.call("POST /ai/log/a", String(repeating: "x", count: $0), headers: text)?.status
        }
        #expect(statuses == [204, 413])
    }
}

extension HTTPConnection {
    /// Returns the offset of the new entry.
    fileprivate func append(_ number: Int, to path: String) -> String {
        require("POST \(path)", value(number))?.json?["offset"]?.string ?? ""
    }
}
