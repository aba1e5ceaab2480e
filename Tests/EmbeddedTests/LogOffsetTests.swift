import EmbeddedNode
import Glibc
import Testing

@Suite("Offsets and entries of a log") struct LogOffsetTests {
    static let future = "0009999999999999_0000000000000000"
    static let markAll = #"{"up_to":"\#(future)","state":"read"}"#

    /// Appends the numbers below `count`, and returns their offsets.
    private func append(_ count: Int, to path: String, by client: HTTPConnection) -> [String] {
        (0..<count).map { client.require("POST \(path)", value($0))?.json?["offset"]?.string ?? "" }
    }

    @Test(arguments: [0, 1])
    func `from says where a reader would begin, and never beyond the end`(shard: Int) {
        let node = TestNode()
        let (alice, key) = (node.connect(as: "alice"), node.key(onShard: shard, in: "inbox"))
        let offsets = append(6, to: "/inbox/append/\(key)?keep=3", by: alice)
        let starts = [
            ("start", 2), ("end", 5), ("-1", 4), ("-9", 2), (offsets[3], 3), (offsets[0], 2),
            (Self.future, 5),
        ]
        for (from, index) in starts {
            let reply = alice.call("GET /inbox/key/\(key)?from=\(from)")
            #expect(reply?.json?["offset"]?.string == offsets[index], "\(from)")
        }
    }

    @Test func `a reader that is only a little ahead of its log is not sent back`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("POST /inbox/append/a", value(1))
        let later = append(1, to: "/inbox/append/b", by: alice)[0]
        #expect(alice.call("GET /inbox/key/a?from=\(later)")?.json?["offset"]?.string == later)
    }

    @Test func `a key without a log has no offset, no page and no entry to change`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("PUT /inbox/key/plain", value(1))
        let plain = alice.call("GET /inbox/key/plain?from=start")
        #expect(plain?.value == "1" && plain?.json?["offset"] == nil)
        #expect(alice.call("GET /inbox/key/absent?from=start")?.status == 404)
        for key in ["plain", "absent"] {
            alice.call("GET /inbox/entries/\(key)")
            alice.call("DELETE /inbox/entries/\(key)?id=a")
            alice.call("POST /inbox/mark/\(key)", Self.markAll)
            #expect(alice.statuses.suffix(3) == [404, 404, 404])
        }
    }

    @Test func `a stream of Redis' databases is no inbox, whatever it keeps`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("POST /default/append/a?keep=10", value(1))
        for (request, body) in [
            ("GET /default/entries/a?state=read", ""), ("POST /default/append/a?id=x", value(2)),
            ("POST /default/mark/a", Self.markAll),
        ] {
            #expect(alice.call(request, body)?.status == 409)
            #expect(alice.reply?.errorMessage?.contains("Redis") == true, "\(request)")
        }
    }

    @Test func `a mark counts what stays unread`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        let offsets = append(12, to: "/inbox/append/a?keep=20", by: alice)
        let mark = #"{"offsets":["\#(offsets[1])"],"state":"read"}"#
        #expect(alice.call("POST /inbox/mark/a", mark)?.text == #"{"unread":11}"#)
    }

    @Test func `marks and deletions of entries don't renew a sliding expiry`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("PUT /inbox/log/a", "[0]", headers: ["Stream-TTL": "2"])
        alice.require("POST /inbox/append/a?keep=10&id=x", value(1))
        node.run(forMs: 1500)
        alice.require("POST /inbox/mark/a", Self.markAll)
        alice.require("DELETE /inbox/entries/a?id=x")
        node.run(forMs: 1500)
        #expect(alice.call("GET /inbox/entries/a")?.status == 404)
    }

    @Test func `a key of idempotency belongs to its id too`() {
        let node = TestNode()
        let (alice, once) = (node.connect(as: "alice"), ["Idempotency-Key": "order-1"])
        for query in ["id=a", "id=a", "id=b", "id=a&quiet=true"] {
            alice.call("POST /inbox/append/a?keep=10&\(query)", value(1), headers: once)
        }
        #expect(alice.statuses == [201, 201, 409, 409])
    }

    @Test func `an append with If-Match needs the present version, and makes no log`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("POST /inbox/append/a", value(1))
        let tag = ["If-Match": alice.require("GET /inbox/key/a")?.header("ETag") ?? ""]
        for key in ["a", "a", "b"] {
            alice.call("POST /inbox/append/\(key)", value(2), headers: tag)
        }
        #expect(alice.statuses.suffix(3) == [201, 412, 404])
    }

    // MARK: The disk

    @Test(arguments: [0, 1])
    func `no kind of read shows a log before its sync`(shard: Int) {
        let node = TestNode(options: ["fsync": "always"])
        let (alice, key) = (node.connect(as: "alice"), node.key(onShard: shard, in: "inbox"))
        alice.require("POST /inbox/append/\(key)", value(1))
        node.journalWorkers.pause()
        alice.call("POST /inbox/append/\(key)", value(2))
        let paths = [
            "entries/\(key)", "key/\(key)?from=end", "key/\(key)?after=start", "log/\(key)",
        ]
        let readers = paths.map { _ in node.connect(as: "alice") }
        for (reader, path) in zip(readers, paths) {
            #expect(reader.call("GET /inbox/\(path)") == nil, "\(path)")
        }
        node.journalWorkers.resume()
        node.runUntilIdle()
        #expect(readers.allSatisfy { $0.reply?.status == 200 })
    }

    @Test(arguments: [0, 1])
    func `no kind of write is acknowledged before its sync`(shard: Int) {
        let node = TestNode(options: ["fsync": "always"])
        let keys = ["a", "b", "c"].map { node.key(onShard: shard, in: "inbox", prefix: $0) }
        let alice = node.connect(as: "alice")
        alice.require("POST /inbox/append/\(keys[0])?keep=10&id=x", value(1))
        for key in keys[1...] { alice.require("PUT /inbox/key/\(key)", value("{}")) }
        for (request, body) in [
            ("POST /inbox/mark/\(keys[0])", Self.markAll),
            ("DELETE /inbox/entries/\(keys[0])?id=x", ""),
            ("PATCH /inbox/key/\(keys[1])", #"{"a":1}"#), ("DELETE /inbox/key/\(keys[2])", ""),
        ] {
            node.journalWorkers.pause()
            #expect(alice.call(request, body) == nil, "\(request)")
            node.journalWorkers.resume()
            node.runUntilIdle()
            #expect(alice.reply?.status == 200)
        }
    }

    @Test(arguments: [0, 1])
    func `a change of a log that the journal refuses is never acknowledged`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard, in: "inbox")
        let writes = [
            ("POST /inbox/log/\(key)", "[2]"), ("POST /inbox/append/\(key)", value(3)),
            ("POST /inbox/mark/\(key)", Self.markAll), ("DELETE /inbox/entries/\(key)?id=x", ""),
        ]
        let clients = writes.map { _ in node.connect(as: "alice") }
        clients[0].require("POST /inbox/append/\(key)?keep=10&id=x", value(1))
        node.disk.fault = { call, _ in call == .write ? EIO : 0 }
        for (client, write) in zip(clients, writes) { client.send(write.0, write.1) }
        node.runUntilIdle()
        for client in clients {
            #expect(client.reply.map { $0.status == 503 } ?? client.isClosed)
        }
    }

    @Test func `after a failed sync, no change of a log is acknowledged or shown`() {
        let node = TestNode(shards: 1, options: ["fsync": "always"])
        let alice = node.connect(as: "alice")
        alice.require("POST /inbox/append/a?keep=10&id=x", value(1))
        node.disk.fault = { call, _ in call == .sync ? EIO : 0 }
        alice.call("PUT /inbox/key/other", value(1))
        alice.call("POST /inbox/mark/a", Self.markAll)
        alice.call("DELETE /inbox/entries/a?id=x")
        alice.call("POST /inbox/append/a", value(2))
        alice.call("POST /inbox/log/a", "[2]", headers: LogWorkTests.producer(seq: 0))
        #expect(alice.statuses == [201, 503, 503, 503, 503, 503])
        #expect(alice.call("GET /inbox/entries/a?state=unread")?.entries == [1])
    }

    @Test func `a producer's repetition is known after others have appended`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("PUT /ai/log/a", "[0]")
        alice.require("POST /ai/log/a", "[1]", headers: LogWorkTests.producer(seq: 0))
        alice.require("POST /ai/log/a", "[2]")
        #expect(
            alice.call("POST /ai/log/a", "[1]", headers: LogWorkTests.producer(seq: 0))?.status
                == 204)
        #expect(alice.call("GET /ai/log/a")?.text == "[0,1,2]")
    }
}
