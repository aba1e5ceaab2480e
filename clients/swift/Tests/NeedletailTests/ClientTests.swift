import Foundation
import Needletail
import Testing

@Suite(.serialized, .timeLimit(.minutes(2)), .enabled(if: Node.address != nil, "needs a node"))
struct ClientTests {
    let client: Client

    init() throws { client = try Node.client() }

    @Test("writes, reads and deletes a record")
    func records() async throws {
        struct Flight: Codable, Equatable { var gate: String }
        let written = try await client.put("swift", "a/b ü?", Flight(gate: "B44"), ttl: "1h")
        #expect(written.version == 1 && written.owner == "swift" && written.expiresAt != nil)
        #expect(try await client.get("swift", "a/b ü?")?.value == Flight(gate: "B44"))
        let late = await #expect(throws: Refusal.self) {
            try await client.put("swift", "a/b ü?", 1, ifVersion: 7)
        }
        #expect(late?.status == 412)
        try await client.delete("swift", "a/b ü?")
        #expect(try await client.get("swift", "a/b ü?", as: Flight.self) == nil)
    }

    @Test("gets only what changed after a drain, a kill and a cut")
    func restarts() async throws {
        for key in ["r1", "r2", "r3"] { try await client.put("swift", key, 1) }
        var events = client.watch("swift/r*").makeAsyncIterator()
        #expect(try await events.texts(3).sorted() == ["+r1=1", "+r2=1", "+r3=1"])
        for (round, fault) in zip(2..., ["drain", "kill", "cut"]) {
            try await Node.cause(fault)
            try await client.put("swift", "r1", round)
            try await client.delete("swift", "r3")
            #expect(try await events.texts(2).sorted() == ["r1=\(round)", "r3 deleted"])
            try await client.put("swift", "r3", round)
            #expect(try await events.text() == "r3=\(round)")
        }
        try await client.publish("swift", "r9", 9)
        #expect(try await events.text() == "r9=9")
    }

    @Test("follows a log through a kill, and gets each entry once")
    func logs() async throws {
        for number in 1...5 { try await client.append("swift", "log", number) }
        var entries = client.follow("swift", "log", from: .last(2)).makeAsyncIterator()
        #expect(try await entries.texts(2) == ["+log=4", "+log=5"])
        let sixth = try await client.append("swift", "log", 6)
        #expect(try await entries.text() == "log=6")
        try await Node.cause("kill")
        for number in 7...8 { try await client.append("swift", "log", number) }
        #expect(try await entries.texts(2) == ["log=7", "log=8"])
        try await client.append("swift", "log", 9, keep: 1)
        var late = client.follow("swift", "log", from: .after(sixth)).makeAsyncIterator()
        #expect(try await late.texts(2) == ["log reset", "+log=9"])
    }

    @Test("appends once under the caller's key")
    func ownKey() async throws {
        let first = try await client.append("swift", "once", 1, idempotencyKey: "a")
        #expect(try await client.append("swift", "once", 1, idempotencyKey: "a") == first)
        let other = await #expect(throws: Refusal.self) {
            try await client.append("swift", "once", 2, idempotencyKey: "a")
        }
        #expect(other?.status == 409)
    }

    @Test("repeats an append after a 503, a lost connection and silence")
    func retries() async throws {
        var client = Client(try #require(Node.unsteady))
        #expect(try await client.append("t", "k", 1) == "4 attempts, 4 connections, 1 key and body")
        client.retryFor = 0
        let refusal = await #expect(throws: Refusal.self) { try await client.append("t", "k", 1) }
        #expect(refusal?.status == 503)
    }

    @Test("pages through a log, and deletes an entry")
    func pages() async throws {
        let none = try await client.entries("swift", "pages/ü", as: Int.self)
        #expect(none.entries.isEmpty && !none.hasMore)
        for number in 1...4 { try await client.append("swift", "pages/ü", number) }
        let newest = try await client.entries("swift", "pages/ü", limit: 3, as: Int.self)
        #expect(newest.entries.map(\.value) == [4, 3, 2] && newest.hasMore)
        let offsets = newest.entries.map(\.offset)
        #expect(try await client.deleteEntry("swift", "pages/ü", offset: offsets[2]))
        #expect(try await !client.deleteEntry("swift", "pages/ü", offset: offsets[2]))
        let older = try await client.entries("swift", "pages/ü", before: offsets[0], as: Int.self)
        #expect(older.entries.map(\.value) == [3, 1] && !older.hasMore)
    }

    @Test("replaces and withdraws an entry by its id")
    func ids() async throws {
        let like = "like/ü &id=7+%"
        let first = try await client.append("swift", "bell", 1, id: like, keep: 50)
        var events = client.follow("swift", "bell", from: .last(1)).makeAsyncIterator()
        #expect(try await events.next()?.id == like)
        try await client.mark("swift", "bell", upTo: first)
        try await client.append("swift", "bell", 2, id: like, quiet: true)
        #expect(try await events.next()?.replaces == first)
        _ = try await client.appendMany("swift", ["bell"], 3, id: like, quiet: true)
        let quiet = try await client.entries("swift", "bell", as: Int.self)
        #expect(quiet.entries.map(\.value) == [3] && quiet.entries.map(\.state) == [.read])
        try await client.append("swift", "bell", 4, id: like)
        let loud = try await client.entries("swift", "bell", as: Int.self)
        #expect(loud.entries.map(\.id) == [like] && loud.unread == 1)
        #expect(try await client.withdraw("swift", "bell", id: like))
        #expect(try await !client.withdraw("swift", "bell", id: like))
    }

    @Test("marks entries by their offsets, and up to an offset")
    func marks() async throws {
        var offsets: [String] = []
        for number in 1...4 {
            offsets.append(try await client.append("swift", "marks", number, keep: 50))
        }
        #expect(
            try await client.mark("swift", "marks", offsets: [offsets[0]], state: .archived) == 3)
        #expect(try await client.mark("swift", "marks", upTo: offsets[1]) == 2)
        #expect(try await client.mark("swift", "marks", offsets: [offsets[3]]) == 1)
        let page = try await client.entries("swift", "marks", as: Int.self)
        #expect(page.entries.map(\.state) == [.read, .unread, .read, .archived])
        #expect(try await client.mark("swift", "no marks", offsets: offsets) == 0)
    }

    @Test("reads an entry by its id, and appends only if the log is unchanged")
    func conditions() async throws {
        func read(_ id: String) async throws -> Page<Int> {
            try await client.entries("swift", "bundle", id: id)
        }
        func append(_ count: Int, after page: Page<Int>, key: String? = nil) async throws -> String
        {
            try await client.append(
                "swift", "bundle", count, id: "a&b", keep: 50, ifVersion: page.version,
                idempotencyKey: key)
        }
        let missing = try await read("a&b")
        let offset = try await append(1, after: missing)
        let late = await #expect(throws: Refusal.self) { try await append(9, after: missing) }
        #expect(late?.status == 412)

        try await client.append("swift", "bundle", 7)
        #expect(try await read("other").entries.isEmpty)
        let unmarked = try await read("a&b")
        #expect(unmarked.entries.map(\.value) == [1])
        try await client.mark("swift", "bundle", offsets: [offset])
        let stale = await #expect(throws: Refusal.self) { try await append(9, after: unmarked) }
        #expect(stale?.status == 412)

        // A repeat gets the first reply, although the first attempt has changed the version.
        let current = try await read("a&b")
        let second = try await append(2, after: current, key: "second")
        #expect(try await append(2, after: current, key: "second") == second)
        #expect(try await read("a&b").entries.map(\.value) == [2])
    }

    @Test("imports entries with their times and states")
    func imports() async throws {
        let first = Date(timeIntervalSince1970: 1_700_000_000.001)
        let second = Date(timeIntervalSince1970: 1_700_000_000.002)
        try await client.append("swift", "old", 1, state: .read, time: first, keep: 50)
        _ = try await client.appendMany("swift", ["old"], 2, state: .archived, time: second)
        let again = await #expect(throws: Refusal.self) {
            try await client.append("swift", "old", 2, time: second)
        }
        #expect(again?.status == 409)
        let page = try await client.entries("swift", "old", as: Int.self)
        #expect(page.entries.map(\.time) == [second, first])
        #expect(page.entries.map(\.state) == [.archived, .read])
        var events = client.follow("swift", "old", from: .start).makeAsyncIterator()
        #expect(try await events.next()?.time == first)
    }

    @Test("asks that no hook sends an entry")
    func hooks() async throws {
        let client = Client(try #require(Node.unsteady))
        #expect(try await client.append("t", "muted", 1, hooks: false) == "hooks=false")
    }

    @Test("appends to many logs, and names those that refuse")
    func batch() async throws {
        try await client.put("swiftmany", "record", 1)
        let keys = (0...10_000).map(String.init) + ["7", "record"]
        let result = try await client.appendMany("swiftmany", keys, "hello", keep: 5)
        #expect(result.offsets.count == 10_001)
        #expect(result.errors.mapValues(\.status) == ["record": 409])
        let page = try await client.entries("swiftmany", "7", as: String.self)
        #expect(page.entries.map(\.offset) == [result.offsets["7"]])
    }

    @Test("splits a batch after a 413, and repeats only the keys with 503")
    func batchRetries() async throws {
        var client = Client(try #require(Node.unsteady))
        let result = try await client.appendMany("t", ["a", "b", "c", "d"], 1)
        #expect(result.offsets["d"] == "abcd ab ab b cd, 1 key")
        #expect(result.offsets.count == 4 && result.errors.isEmpty)
        client.retryFor = 0
        let late = try await client.appendMany("t", ["a", "b"], 1)
        #expect(late.offsets.count == 1 && late.errors.mapValues(\.status) == ["b": 503])
        await #expect(throws: Refusal.self) { try await client.appendMany("t", ["a"], 1) }
    }

    @Test("goes on with the next token, and holds a key")
    func tokens() async throws {
        try await Node.cause("close/swiftx")
        let closed = Client(try #require(Node.address))
        let refusal = await #expect(throws: Refusal.self) {
            for try await _ in closed.watch("swiftx/*") {}
        }
        #expect(refusal?.status == 401)
        var events = client.watch("swiftx/*", holding: ["swiftx/me"]).makeAsyncIterator()
        let held = try await events.next()
        #expect(try held?.value() == true && held?.key == "me")
        // Longer than the first token lasts.
        try await Task.sleep(for: .seconds(4))
        try await client.put("swiftx", "k", 1)
        #expect(try await events.text() == "k=1")
    }

    @Test("notices a network that is gone without a word")
    func silence() async throws {
        var client = Client(try #require(Node.address))
        client.silence = 2
        try await self.client.put("swift", "w", 1)
        var events = client.watch("swift/w").makeAsyncIterator()
        #expect(try await events.text() == "+w=1")
        // Heartbeats keep it open for longer than `silence`.
        try await Task.sleep(for: .seconds(3))
        try await Node.cause("silence")
        try await Node.cause("put/swift/w/2")
        #expect(try await events.text() == "w=2")
        try await Node.cause("cut")
    }

    @Test("ends when its task is cancelled")
    func cancelling() async throws {
        let watching = Task { [client] in for try await _ in client.watch("swift/none") {} }
        try await Task.sleep(for: .milliseconds(200))
        watching.cancel()
        await #expect(throws: CancellationError.self) { try await watching.value }
    }
}
