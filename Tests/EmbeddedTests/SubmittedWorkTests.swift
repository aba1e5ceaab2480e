import EmbeddedNode
import HTTPAPI
import Keyspace
import Safety
@testable import ShardRuntime
import Storage
import Testing
import Wire

/// What a feature submits on shard 0, without a client.
@Suite("Operations and steps of features") struct SubmittedWorkTests {
    /// What a closure has been called with so far.
    final class Results<Value> { var values: [Value] = [] }

    private func operation(
        _ kind: TableWork.Kind, _ key: String, _ json: String = "", as caller: Caller = .admin
    ) -> KeyOperation {
        KeyOperation(
            kind, as: caller, table: Array("notes".utf8), key: Array(key.utf8),
            value: Array(json.utf8))
    }

    /// Returns the statuses.
    private func submit(_ operation: KeyOperation, on node: TestNode) -> Results<Int> {
        let results = Results<Int>()
        node.shards[0].inTurn { shard in
            shard.submit(operation, from: nil) { results.values.append(Int($1.status.rawValue)) }
        }
        node.runUntilIdle()
        return results
    }

    /// Returns the status of a step on the key `a`.
    private func runStep(
        _ kind: KeyStep.Kind, as caller: Caller = .admin, skipsRules: Bool = false,
        on node: TestNode,
        _ run: @escaping (inout Shard, borrowing LentKey) throws(DurableReply) -> Void
    ) -> Int? {
        let results = Results<Int>()
        node.shards[0].inTurn { shard in
            let name = Array("notes".utf8)
            let table = shard.store.table(name.bytes, adding: true)!
            let step = KeyStep(kind, key: Array("a".utf8), in: table, as: caller)
            shard.submit(
                skipsRules ? step.skippingRules() : step, from: nil, willWait: { _ in }, run: run
            ) { _, result in
                switch result {
                case .success: results.values.append(200)
                case .failure(let reply): results.values.append(Int(reply.status.rawValue))
                }
            }
        }
        node.runUntilIdle()
        return results.values.first
    }

    private static func putTwo(_ shard: inout Shard, _ key: borrowing LentKey) throws(DurableReply)
    {
        let json = Array("2".utf8)
        try key.put(json: json.bytes, expiry: .keep, on: &shard)
    }

    private static func delete(_ shard: inout Shard, _ key: borrowing LentKey) throws(DurableReply)
    {
        try key.delete(on: &shard)
    }

    // MARK: Operations

    @Test func `an operation keeps its conditions and its expiry on any shard`() {
        let node = TestNode()
        for key in (0..<2).map({ node.key(onShard: $0, in: "notes") }) {
            var (creation, update) = (operation(.put, key, "1"), operation(.put, key, "2"))
            creation.ifNoneMatch = Array("*".utf8)
            creation.ttlMs = 500
            update.ifMatch = Array("*".utf8)
            #expect(
                [update, creation, creation].flatMap { submit($0, on: node).values } == [
                    412, 201, 412,
                ])
            node.run(forMs: 500)
            #expect(submit(operation(.get, key), on: node).values == [404])
        }
    }

    @Test func `only an allowed write makes a missing table`() {
        let node = TestNode()
        let operations = [
            operation(.get, "a"), operation(.delete, "a"), operation(.put, "a", "1", as: .nobody),
            operation(.publish, "a", "1", as: .nobody),
        ]
        #expect(operations.flatMap { submit($0, on: node).values } == [404, 404, 403, 403])
        let admin = node.connect(as: .admin)
        #expect(admin.call("GET /admin/tables")?.text.contains("notes") == false)
        #expect(submit(operation(.append, "a", "1"), on: node).values == [201])
        #expect(admin.call("GET /notes/entries/a")?.entries == [1])
    }

    @Test func `an operation that needs a sync or is strong waits for one, whatever fsync says`() {
        let node = TestNode(options: ["fsync": "no"])
        let plain = operation(.put, node.key(onShard: 1, in: "notes"), "1")
        var (synced, strong) = (plain, plain)
        synced.needsSync = true
        strong.consistency = .strong
        node.journalWorkers.pause()
        let results = [plain, synced, strong].map { submit($0, on: node) }
        #expect(results.map(\.values) == [[201], [], []])
        node.journalWorkers.resume()
        node.runUntilIdle()
        #expect(results.map(\.values) == [[201], [201], [201]])
    }

    @Test func `an operation waits for a majority if it asks for one, or its table is ordered`() {
        let cluster = TestCluster()
        var agreed = operation(.put, "a", "1")
        agreed.needsMajority = true
        let expectWait = { (operation: KeyOperation) in
            cluster.threads[0].holdsProposals = true
            let results = submit(operation, on: cluster[0])
            #expect(results.values.isEmpty)
            cluster.threads[0].holdsProposals = false
            cluster.runUntilIdle()
            #expect(results.values == [201])
        }
        expectWait(agreed)
        cluster[0].connect(as: .admin).require("POST /notes/append/log", value(1))
        expectWait(operation(.put, "b", "1"))
    }

    @Test func `a strong read calls a table missing only when a majority confirms it`() {
        let cluster = TestCluster()
        var read = operation(.get, "a")
        read.consistency = .strong
        #expect(submit(read, on: cluster[0]).values == [404])
        cluster.threads[0].pause()
        let unconfirmed = submit(read, on: cluster[0])
        cluster.run(forMs: 11_000)
        #expect(unconfirmed.values == [503])
    }

    @Test func `a strong read is told to try again if its table has appeared meanwhile`() {
        let cluster = TestCluster()
        var read = operation(.get, "a")
        read.consistency = .strong
        cluster.threads[0].pause()
        let results = submit(read, on: cluster[0])
        cluster[0].connect(as: "alice").require("PUT /notes/key/a", value(1))
        cluster.threads[0].resume()
        cluster.runUntilIdle()
        #expect(results.values == [503])
    }

    @Test func `a node that is not ready calls no key of an unknown table missing`() {
        let cluster = TestCluster()
        cluster[0].reportCutOff()
        #expect(submit(operation(.delete, "a"), on: cluster[0]).values == [503])
    }

    @Test func `operations beyond the spare slots are refused, and each is answered once`() {
        let node = TestNode(options: ["test-scarcity": ""])
        let results = Results<Int>()
        let append = operation(.append, node.key(onShard: 1, in: "notes"), "1")
        node.shards[0].inTurn { shard in
            for _ in 0..<200 {
                shard.submit(append, from: nil) { results.values.append(Int($1.status.rawValue)) }
            }
        }
        node.run(forMs: 500)
        #expect(results.values.count == 200 && Set(results.values) == [201, 503])
        let page = node.connect(as: .admin).call(
            "GET /notes/entries/\(node.key(onShard: 1, in: "notes"))?limit=200")
        #expect(page?.entries?.count == results.values.count { $0 == 201 })
    }

    // MARK: Steps

    @Test func `a step that was submitted as a read can't write`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("PUT /notes/key/a", value(1))
        #expect(runStep(.read, on: node, Self.putTwo) == 403)
        #expect(runStep(.read, on: node, Self.delete) == 403)
        #expect(alice.call("GET /notes/key/a")?.value == "1")
    }

    @Test func `a step obeys the rules, or skips them and leaves the record to its owner`() {
        let node = TestNode()
        let alice = node.connect(as: "alice")
        alice.require("PUT /notes/key/a", value(1))
        #expect(runStep(.writeRecord, as: .nobody, on: node, Self.putTwo) == 403)
        #expect(runStep(.writeRecord, as: .nobody, skipsRules: true, on: node, Self.putTwo) == 200)
        #expect(alice.call("GET /notes/key/a")?.value == "2")
        #expect(alice.reply?.json?["owner"]?.string == "app:alice")
        #expect((0..<2).map { _ in runStep(.writeRecord, on: node, Self.delete) } == [200, 404])
    }

    // MARK: Tasks and jobs

    @Test func `tasks keep their order through a full mailbox`() {
        let node = TestNode(options: ["test-scarcity": ""])
        let results = Results<Int>()
        for first in [0, 200] {
            node.shards[0].inTurn { shard in
                for number in first..<first + 200 {
                    shard.run(onShard: 1) { _ in results.values.append(number) }
                }
            }
            node.shards[1].step()
        }
        node.runUntilIdle()
        #expect(results.values == Array(0..<400))
    }

    @Test func `a shard that ends its turn in the middle of its mail reads the rest`() {
        let node = TestNode()
        let results = Results<Int>()
        node.shards[0].inTurn { shard in
            for number in 0..<2000 { shard.run(onShard: 1) { _ in results.values.append(number) } }
        }
        node.slowDown(usPerClockReading: 500)
        node.shards[1].step()
        #expect(results.values.count < 2000)
        node.slowDown(usPerClockReading: 0.1)
        node.runUntilIdle()
        #expect(results.values == Array(0..<2000))
    }

    @Test func `a task for the own shard runs at once, unless it is to run later`() {
        let node = TestNode()
        let results = Results<Int>()
        node.shards[0].inTurn { shard in
            shard.runLater(onShard: 0) { _ in results.values.append(3) }
            shard.run(onShard: 0) { _ in results.values.append(1) }
            results.values.append(2)
        }
        node.runUntilIdle()
        #expect(results.values == [1, 2, 3])
    }

    /// The first shard takes the most steps, and each waits once.
    private struct Countdown: ShardJob {
        var steps = 0

        mutating func step(on shard: inout Shard) -> JobStep<Int> {
            steps += 1
            if steps == 1 { return .waits }
            return steps < 30 - 10 * shard.shardIndex ? .more : .done(steps)
        }
    }

    @Test func `a job that waits and takes many turns reports once, in the order of the shards`() {
        let node = TestNode(shards: 3)
        let results = Results<[Int]>()
        node.slowDown(usPerClockReading: 100)
        node.shards[1].inTurn { shard in
            shard.runOnAllShards(Countdown()) { results.values.append([$0.shardIndex] + $1) }
        }
        node.run(forMs: 1000)
        #expect(results.values == [[1, 30, 20, 10]])
    }
}
