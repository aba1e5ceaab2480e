import EmbeddedNode
import Machine
import TestClient
import Testing

/// Batches of different entries, imports, and what a bundle and a digest read.
@Suite("Sending notifications") struct SendingTests {
    private static let dayMs = 86_400_000
    private var nowMs: Int { Int(Clock.wallMs()) }

    /// Each entry is its key, its value, and maybe more fields.
    private func batch(_ entries: [(String, Int, String)]) -> String {
        let texts = entries.map {
            #"{"key":"\#($0)","value":\#($1)\#($2.isEmpty ? "" : "," + $2)}"#
        }
        return #"{"entries":[\#(texts.joined(separator: ","))]}"#
    }

    private func field(_ name: String, of page: Reply?) -> [String]? {
        page?.json?["entries"]?.elements?.map { $0[name]?.text ?? "" }.reversed()
    }

    // MARK: Batches

    @Test func `a key's entries keep their order, on its shard and on another`() {
        let node = TestNode(shards: 2)
        let keys = (0..<2).map { node.key(onShard: $0, in: "inbox") }
        let admin = node.connect(as: .admin)
        let reply = admin.require(
            "POST /inbox/append", batch((0..<200).map { (keys[$0 % 2], $0, "") }))
        let offsets = reply?.json?["offsets"]?.elements?.map(\.text) ?? []
        for (index, key) in keys.enumerated() {
            let page = admin.call("GET /inbox/entries/\(key)?limit=1000")
            let positions = Array(stride(from: index, to: 200, by: 2))
            #expect(page?.entries == positions)
            #expect(field("offset", of: page) == positions.map { offsets[$0] })
        }
    }

    @Test func `a refused entry has null and an error, and its key's next one is stored`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        let entries = [("a", 1, #""time":20"#), ("a", 2, #""time":10"#), ("a", 3, "")]
        let reply = admin.require("POST /inbox/append", batch(entries))?.json
        #expect(reply?["offsets"]?.elements?.map { $0.string != nil } == [true, false, true])
        #expect(reply?["errors"]?["1"]?["status"]?.int == 409)
        #expect(admin.call("GET /inbox/entries/a")?.entries == [1, 3])
    }

    @Test func `a list of keys names each key in its reply, as JSON`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        admin.require("PUT /inbox/key/b", value(1))
        let reply = admin.require("POST /inbox/append", #"{"keys":["a","b","c\""],"value":1}"#)?
            .json
        #expect(["a", "b", "c\""].map { reply?["offsets"]?[$0] != nil } == [true, false, true])
        #expect(reply?["errors"]?["b"]?["status"]?.int == 409)
    }

    @Test func `an empty batch succeeds`() {
        let node = TestNode()
        let reply = node.connect(as: .admin).require("POST /inbox/append", batch([]))
        #expect(reply?.text == #"{"offsets":[],"errors":{}}"#)
    }

    @Test func `one key that the user may not write stores no entry`() {
        let node = TestNode()
        let (alice, bob) = (node.connect(as: "alice"), node.connect(as: "bob"))
        bob.require("POST /inbox/append/b", value(0))
        alice.send("POST /inbox/append", batch([("a", 1, ""), ("a", 2, ""), ("b", 3, "")]))
        #expect(alice.awaitReply()?.status == 401)
        #expect(alice.call("GET /inbox/entries/a")?.status == 404)
    }

    @Test(arguments: [true, false])
    func `after a 503 the key's later entries wait for the retry, which doubles none`(
        isStored: Bool
    ) {
        let cluster = TestCluster()
        let admin = cluster[0].connect(as: .admin)
        let (body, headers) = (batch((1...3).map { ("a", $0, "") }), ["Idempotency-Key": "k"])
        admin.require("POST /inbox/append/a", value(0))
        cluster.threads[0].holdsProposals = true
        #expect(admin.call("POST /inbox/append", body, headers: headers) == nil)
        cluster.threads[0].loseVerdict(isStored: isStored)
        cluster.threads[0].holdsProposals = false
        cluster.run(forMs: 20_000)
        let errors = admin.reply?.json?["errors"]
        #expect(["0", "1", "2"].map { errors?[$0]?["status"]?.int } == [503, 503, 503])
        #expect(admin.call("GET /inbox/entries/a")?.entries == (isStored ? [0, 1] : [0]))
        admin.require("POST /inbox/append", body, headers: headers)
        #expect(admin.call("GET /inbox/entries/a")?.entries == [0, 1, 2, 3])
    }

    @Test func `a batch that keeps storing entries is not cut off after two minutes`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        let locks = ["a", "b"].map { key in
            admin.require("POST /inbox/append/\(key)", value(0))
            return node.lock(key, in: "inbox")
        }
        #expect(
            admin.call("POST /inbox/append", batch([("a", 1, ""), ("a", 2, ""), ("b", 3, "")]))
                == nil)
        for lock in locks {
            node.run(forMs: 70_000)
            lock.release()
        }
        node.run(forMs: 100)
        #expect(
            admin.reply?.json?["offsets"]?.elements?.map { $0.string != nil } == [true, true, true])
    }

    @Test func `a repeat after a 507 does not put an older entry over a newer one`() {
        let node = TestNode(options: ["quota-bytes": "20000"])
        let (alice, headers) = (node.connect(as: "alice"), ["Idempotency-Key": "k"])
        alice.require("PUT /notes/key/ballast", value(ofBytes: 15_000))
        let long = #""id":"x","value":"\#(String(repeating: "x", count: 10_000))""#
        let body = #"{"entries":[{"key":"a",\#(long)},{"key":"a","id":"x","value":2}]}"#
        let first = alice.require("POST /inbox/append?keep=9", body, headers: headers)?.json
        #expect(["0", "1"].map { first?["errors"]?[$0]?["status"]?.int } == [507, 507])
        alice.require("DELETE /notes/key/ballast")
        alice.require("POST /inbox/append?keep=9", body, headers: headers)
        #expect(alice.call("GET /inbox/entries/a")?.entries == [2])
    }

    @Test func `a repeat may leave other keys out, and equal entries of a key stay apart`() {
        let node = TestNode()
        let (admin, headers) = (node.connect(as: .admin), ["Idempotency-Key": "k"])
        let entries = [("b", 1, ""), ("a", 1, ""), ("a", 1, "")]
        let first = admin.require("POST /inbox/append", batch(entries), headers: headers)
        let again = admin.require(
            "POST /inbox/append", batch(Array(entries[1...])), headers: headers)
        let offsets = [first, again].map { $0?.json?["offsets"]?.elements?.suffix(2).map(\.text) }
        #expect(offsets[0] == offsets[1])
        #expect(admin.call("GET /inbox/entries/a")?.entries == [1, 1])
    }

    @Test(arguments: ["hooks=false", "state=read", "time=17"])
    func `a repeat with another option gets 409`(option: String) {
        let node = TestNode()
        let (admin, headers) = (node.connect(as: .admin), ["Idempotency-Key": "k"])
        let request = "POST /inbox/append/a?keep=9"
        admin.require("\(request)&\(option)", value(1), headers: headers)
        #expect(admin.call("\(request)&\(option)", value(1), headers: headers)?.status == 201)
        #expect(admin.call(request, value(1), headers: headers)?.status == 409)
    }

    // MARK: States and times

    @Test func `an entry has its first state, with or without an id`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        admin.require("POST /inbox/append/a?keep=2&state=read", value(1))
        admin.require("POST /inbox/append/a?id=x&state=archived", value(2))
        #expect(
            field("state", of: admin.call("GET /inbox/entries/a")) == [#""read""#, #""archived""#])
        admin.require("POST /inbox/append/a", value(3))
        #expect(admin.call("GET /inbox/entries/a")?.json?["unread"]?.int == 1)
        #expect(admin.call("POST /inbox/append/plain?state=unread", value(1))?.status == 409)
    }

    @Test func `an imported entry has its time in pages and in events`() {
        let node = TestNode()
        let (admin, live) = (node.connect(as: .admin), node.connect(as: .admin))
        admin.require("PUT /inbox", #"{"keep":50}"#)
        live.require("GET /inbox/subscribe/a?states=true&from=start")
        admin.require("POST /inbox/append/a?time=1700000000000", value(1))
        admin.require("POST /inbox/append/a?hooks=false", value(2))
        let times = field("time", of: admin.call("GET /inbox/entries/a"))?.compactMap { Int($0) }
        #expect(times?.first == 1_700_000_000_000)
        #expect(abs((times?.last ?? 0) - nowMs) < 1000)
        #expect(live.reply?.text.contains(#""state":"unread","time":1700000000000"#) == true)
    }

    @Test func `a time must be later than that of every entry that the log has had`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        func status(at time: Int) -> Int? {
            admin.call("POST /inbox/append/a?keep=9&id=x&time=\(time)", value(time))?.status
        }
        #expect([20, 20, 19, nowMs + 60_000, 21].map(status) == [201, 409, 409, 409, 201])
        #expect(admin.call("GET /inbox/entries/a")?.entries == [21])
        admin.require("DELETE /inbox/entries/a?id=x")
        #expect(status(at: 21) == 409)
        admin.require("POST /inbox/append/a", value(0))
        node.run(forMs: 5000)
        #expect([nowMs - 6000, nowMs - 1000].map(status) == [409, 201])
    }

    @Test func `an import does not follow an entry to which XADD has given a small id`() {
        let node = TestNode()
        #expect(node.connectRedis().call("XADD a 1-1 field value") == "1-1")
        let admin = node.connect(as: .admin)
        #expect(admin.call("POST /default/append/a?time=5", value(1))?.status == 409)
    }

    @Test func `keep_for counts from an entry's time, and deletes the log that it empties`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        admin.require("PUT /inbox", #"{"keep":50,"keep_for":"1d"}"#)
        let times = [-5000, 5000, 700_000].map { #""time":\#(nowMs - Self.dayMs + $0)"# }
        admin.require("POST /inbox/append", batch((0..<3).map { ("a", $0, times[$0]) }))
        #expect(admin.call("GET /inbox/entries/a")?.entries == [1, 2])
        // The node closes a connection that is idle for so long.
        node.run(forMs: 600_000)
        #expect(node.connect(as: .admin).call("GET /inbox/entries/a")?.entries == [2])
        node.run(forMs: 700_000)
        #expect(node.connect(as: .admin).call("GET /inbox/entries/a")?.status == 404)
    }

    @Test func `a reader resumes at an imported entry that was removed`() {
        let node = TestNode()
        let (admin, live) = (node.connect(as: .admin), node.connect(as: .admin))
        let entries = (1...3).map { ("a", $0, #""id":"\#($0)","time":\#($0)"#) }
        let offsets = admin.require("POST /inbox/append?keep=9", batch(entries))?.json?["offsets"]
        admin.require("DELETE /inbox/entries/a?id=2")
        live.require("GET /inbox/subscribe/a?from=\(offsets?.elements?[1].string ?? "")")
        #expect(live.reply?.text.contains(#""value":3"#) == true)
        #expect(live.reply?.text.contains("reset") == false)
    }

    // MARK: Bundles and digests

    @Test func `a page by id has only that entry`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        admin.require(
            "POST /inbox/append?keep=9", batch((1...3).map { ("a", $0, #""id":"\#($0)""#) }))
        let page = admin.call("GET /inbox/entries/a?id=2")
        #expect(page?.entries == [2] && page?.json?["more"]?.text == "false")
        #expect(admin.call("GET /inbox/entries/a?id=4")?.entries == [])
        #expect(admin.call("GET /inbox/entries/a?id=2&state=read")?.entries == [])
        admin.require("POST /inbox/append/plain", value(1))
        #expect(admin.call("GET /inbox/entries/plain?id=2")?.status == 409)
    }

    @Test(arguments: [0, 1])
    func `a page's ETag lets an append pass until the inbox changes`(shard: Int) {
        let node = TestNode(shards: 2)
        let (admin, key) = (
            node.connect(as: .admin, toShard: 0), node.key(onShard: shard, in: "inbox")
        )
        let offset = admin.require("POST /inbox/append/\(key)?keep=9", value(1))?.json?["offset"]?
            .text
        func condition() -> [String: String] {
            ["If-Match": admin.call("GET /inbox/entries/\(key)?id=x")?.header("etag") ?? "none"]
        }
        let stale = condition()
        admin.require("POST /inbox/mark/\(key)", #"{"up_to":\#(offset ?? ""),"state":"read"}"#)
        #expect(admin.call("POST /inbox/append/\(key)", value(2), headers: stale)?.status == 412)
        #expect(
            admin.call("POST /inbox/append/\(key)", value(2), headers: condition())?.status == 201)
    }

    @Test func `a summary has the unread count while its log is an inbox`() {
        let node = TestNode()
        let admin = node.connect(as: .admin)
        admin.require("POST /inbox/append", batch([("a", 1, ""), ("a", 2, "")]))
        #expect(admin.call("GET /inbox/key/a")?.text.contains("unread") == false)
        admin.require("PUT /inbox", #"{"keep":50}"#)
        for path in ["key/a", "key/a?after=start", "store", "subscribe?prefix=a"] {
            let reader = node.connect(as: .admin)
            reader.require("GET /inbox/\(path)")
            node.runUntilIdle()
            #expect(reader.reply?.text.contains(#""unread":2}"#) == true, "\(path)")
        }
    }
}
