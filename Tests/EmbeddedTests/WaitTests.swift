import EmbeddedNode
import Testing

/// Alice's request waits for one thing, while something else happens.
@Suite("A request that waits") struct WaitTests {
    enum Cause: CaseIterable { case otherShard, lock, memory, lease, draft, tableOrder }

    /// Alice has sent a write that would set the field `n` of her record to 2, or append 2 to her log.
    struct Waiting {
        let node: TestNode
        let alice: HTTPConnection
        /// Ends the wait, and runs the node.
        let end: () -> Void
        /// Whether the write has taken effect.
        let isWritten: () -> Bool

        init(for cause: Cause) {
            let cluster = [.lease, .draft, .tableOrder].contains(cause) ? TestCluster() : nil
            let node = cluster?[0] ?? TestNode()
            // The test's other requests must not need the shard that it pauses.
            let key = node.key(onShard: 1, in: "notes")
            let alice = node.connect(as: "alice")
            let isLog = cause == .draft || cause == .tableOrder
            let padding = String(repeating: "x", count: cause == .memory ? 100_000 : 0)
            if cause == .draft { alice.require("POST /notes/append/\(key)", value(#"{"n":1}"#)) }
            if !isLog {
                alice.require("PUT /notes/key/\(key)", value(#"{"n":1,"p":"\#(padding)"}"#))
            }
            let release = Self.block(cause, on: node, in: cluster, key: key)
            let reply =
                isLog
                ? alice.call("POST /notes/append/\(key)", value(#"{"n":2}"#))
                : alice.call("PATCH /notes/key/\(key)", #"{"n":2}"#)
            #expect(reply == nil, "The request does not wait: \(reply?.text ?? "")")
            self.node = node
            self.alice = alice
            end = {
                release()
                node.run(forMs: 200)
            }
            isWritten = {
                let path = "GET /notes/\(isLog ? "entries" : "key")/\(key)"
                return node.connect(as: .admin).call(path)?.text.contains(#""n":2"#) == true
            }
        }

        private static func block(
            _ cause: Cause, on node: TestNode, in cluster: TestCluster?, key: String
        ) -> () -> Void {
            switch cause {
            case .otherShard:
                node.shards[1].pause()
                return node.shards[1].resume
            case .lock: return node.lock(key, in: "notes").release
            case .memory: return node.fillClientMemory().release
            case .lease:
                cluster![1].connectRedis().call("INCR counter")
                cluster!.threads[1].pause()
                return cluster!.threads[1].resume
            case .draft, .tableOrder:
                cluster!.threads[0].pause()
                return cluster!.threads[0].resume
            }
        }
    }

    @Test(arguments: Cause.allCases)
    func `it runs when the wait ends, before the requests behind it`(cause: Cause) {
        let waiting = Waiting(for: cause)
        let count = waiting.alice.replies.count
        waiting.alice.call("GET /health")
        waiting.node.run(forMs: 500)
        #expect(waiting.alice.replies.count == count)
        waiting.end()
        let replies = waiting.alice.replies.dropFirst(count)
        #expect(replies.map { $0.status / 100 } == [2, 2])
        #expect(replies.last?.text.contains("status") == true)
        #expect(waiting.isWritten())
    }

    @Test(arguments: Cause.allCases)
    func `it does nothing once its token is revoked`(cause: Cause) {
        let waiting = Waiting(for: cause)
        // The reply may need the thread that is paused, but the revocation holds at once.
        waiting.node.connect(as: .admin).call("POST /token/revoke", revocation(of: "alice"))
        waiting.end()
        #expect(waiting.alice.reply?.status == 503)
        #expect(!waiting.isWritten())
        #expect(waiting.alice.call("PUT /other/key/a", value(1))?.status == 401)
    }

    @Test(arguments: [Cause.lock, .memory, .lease])
    func `it is judged by a rule that has changed meanwhile`(cause: Cause) {
        let waiting = Waiting(for: cause)
        waiting.node.connect(as: .admin).require("PUT /notes", #"{"write":"admin"}"#)
        waiting.end()
        #expect(waiting.alice.reply?.status == 403)
        #expect(!waiting.isWritten())
    }

    /// The end of each test checks that no slot, lock or memory is left.
    @Test(arguments: Cause.allCases)
    func `its client may leave, and the next client gets only its own replies`(cause: Cause) {
        let waiting = Waiting(for: cause)
        waiting.alice.close()
        waiting.node.runUntilIdle()
        let bob = waiting.node.connect(as: "bob")
        bob.call("GET /health")
        waiting.end()
        #expect(bob.statuses == [200])
    }

    @Test(arguments: [Cause.memory, .draft, .tableOrder])
    func `it is refused when its time is over, and has no effect later`(cause: Cause) {
        let waiting = Waiting(for: cause)
        waiting.node.run(forMs: 4000)
        #expect(waiting.alice.reply == nil)
        waiting.node.run(forMs: 7000)
        #expect(waiting.alice.reply?.status == 503)
        waiting.end()
        #expect(!waiting.isWritten())
    }

    @Test(arguments: [Cause.lock, .memory, .lease, .draft, .tableOrder])
    func `other users are served meanwhile, on all shards`(cause: Cause) {
        let waiting = Waiting(for: cause)
        let bob = waiting.node.connect(as: "bob")
        for shard in 0..<2 {
            bob.require("PUT /other/key/\(waiting.node.key(onShard: shard, in: "other"))", value(1))
        }
        waiting.end()
    }

    @Test func `a write does not overtake an earlier one of its key that waits for memory`() {
        let waiting = Waiting(for: .memory)
        let path = "/notes/key/\(waiting.node.key(onShard: 1, in: "notes"))"
        waiting.alice.call("PUT \(path)", value(3))
        waiting.end()
        #expect(waiting.alice.call("GET \(path)")?.value == "3")
    }

    @Test(arguments: [0, 1])
    func `a blocked command takes nothing once its client has gone`(shard: Int) {
        let node = TestNode()
        let key = node.key(onShard: shard)
        let (gone, next, pusher) = (node.connectRedis(), node.connectRedis(), node.connectRedis())
        gone.call("BLPOP \(key) 0")
        next.call("BLPOP \(key) 0")
        gone.close()
        node.runUntilIdle()
        pusher.call("RPUSH \(key) job")
        #expect(next.reply == "[\(key) job]")
    }
}
