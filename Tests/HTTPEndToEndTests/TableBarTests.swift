import Glibc
import Synchronization
import TestClient
import Testing

/// What other people notice while somebody asks for very much. These are figures as well as tests:
/// they are printed, and held against their bars on a machine that does nothing else.
@Suite(.serialized, .enabled(if: isSoak)) struct `Much at once on tables` {
    private static let million = 1_000_000

    @Test(arguments: IODriver.allCases)
    func `a million records that expire in one second hold nobody up`(_ io: IODriver) throws {
        let server = try Server.start(io: io)
        let alice = Caller(try server.connect(), try server.token("alice", "hers"))
        expect(201, try alice.put("/t/key/stays", "1"))
        let quiet = try latencies(alice, forMs: 3000)
        // Every record's time comes within the same second, however long storing them takes.
        let due = wallClockMs() / 1000 + 90
        try store(Self.million, alice) { number in
            ("/t/key/k\(number)?ttl=\(due - wallClockMs() / 1000)s", "{\"value\":\(number)}")
        }
        #expect(wallClockMs() / 1000 < due, "storing took too long")
        #expect(try keys(server) == Self.million + 1)
        while wallClockMs() < due * 1000 { nap(ms: 10) }
        let crowded = try latencies(alice, forMs: 5000)
        print("a million records fall due, \(io): quiet \(quiet), meanwhile \(crowded)")
        #expect(becomes(withinMs: 60_000) { (try? keys(server)) == 1 })
        #expect(crowded.p99 <= 5000)
    }

    @Test(arguments: IODriver.allCases)
    func `a million records are listed in bounded memory while others are served`(
        _ io: IODriver
    ) throws {
        let server = try Server.start(io: io)
        let alice = Caller(try server.connect(), try server.token("alice", "hers"))
        try store(Self.million, alice) { number in
            ("/t/key/k\(number)", "{\"value\":\"\(String(repeating: "v", count: 100))\"}")
        }
        // The reader, who asks and the node share the machine's processors here, and whoever else
        // runs on it: what counts is the median of some rounds.
        var added: [Int] = []
        for _ in 0..<5 {
            let quiet = try latencies(alice, forMs: 1000)
            let before = server.stats.resetPeakKiB()
            let reader = Listing(try server.connect())
            reader.begin()
            let crowded = try latencies(alice, forMs: 60_000) { !reader.isOver }
            let grown = server.stats.residentPeakKiB - before
            print(
                "\(reader.count >> 20) MiB listed, \(io): \(grown) KiB more at the peak; "
                    + "quiet \(quiet), meanwhile \(crowded)")
            #expect(reader.count > Self.million * 150)
            #expect(grown < 16 * 1024)
            added.append(crowded.p99 - quiet.p99)
        }
        #expect(added.sorted()[added.count / 2] <= 2000)
    }

    @Test(arguments: IODriver.allCases)
    func `a thousand wrong logins a second keep nobody waiting`(_ io: IODriver) throws {
        let server = try Server.start(io: io, environment: ["NEEDLETAIL_TEST_CHEAP_HASH=0"])
        let alice = Caller(try server.connect(), try server.token("alice", "hers"))
        expect(201, try alice.put("/t/key/stays", "1"))
        let quiet = try latencies(alice, forMs: 5000)
        let guesser = Guesser(try server.connect(), perSecond: 1000)
        guesser.begin()
        _ = try latencies(alice, forMs: 2000)
        let before = server.stats.residentKiB
        let crowded = try latencies(alice, forMs: 10_000)
        let grown = server.stats.residentKiB - before
        guesser.end()
        print(
            "\(guesser.requested) wrong logins in 12 s, \(guesser.statuses), \(io): \(grown) KiB more; "
                + "quiet \(quiet), meanwhile \(crowded)")
        #expect(guesser.requested > 10_000)
        #expect(Set(guesser.statuses.keys).isSubset(of: [401, 429, 503]))
        #expect(grown < 1024)
        #expect(crowded.p99 <= 2 * quiet.p99)
    }

    // MARK: Private parts

    /// Stores so many records in pipelines, as `request` says.
    private func store(
        _ count: Int, _ caller: Caller, _ request: (Int) -> (target: String, body: String)
    ) throws {
        let depth = 500
        for start in stride(from: 0, to: count, by: depth) {
            var bytes: [UInt8] = []
            for number in start..<start + depth {
                let (target, body) = request(number)
                bytes += Client.requestBytes(
                    "PUT", target, caller.credentials, body: Array(body.utf8))
            }
            try caller.client.sendConcurrently(bytes)
            for _ in 0..<depth {
                guard try caller.client.reply().status == 201 else {
                    throw StartError(description: "a record was not stored")
                }
            }
        }
    }

    private func keys(_ server: Server) throws -> Int {
        let reply = try server.connect().request("GET", "/stats")
        return reply.json?["total_keys"]?.int ?? -1
    }

    /// GETs of one key, one after the other with a little rest, and how long they took.
    private func latencies(
        _ caller: Caller, forMs: Int, while goesOn: () -> Bool = { true }
    ) throws -> Latencies {
        var took: [Int] = []
        let end = monotonicMs() + Int64(forMs)
        while monotonicMs() < end, goesOn() {
            let begun = monotonicNs()
            let reply = try caller.client.request("GET", "/t/key/stays")
            took.append(Int(monotonicNs() - begun) / 1000)
            guard reply.status == 200 || reply.status == 404 else {
                throw ClientError.malformed("\(reply.status) \(reply.text)")
            }
            usleep(500)
        }
        return Latencies(took)
    }
}

private struct Latencies: CustomStringConvertible {
    let p50: Int
    let p99: Int
    let most: Int

    init(_ unsorted: [Int]) {
        let took = unsorted.sorted()
        p50 = took.isEmpty ? 0 : took[took.count / 2]
        p99 = took.isEmpty ? 0 : took[took.count * 99 / 100]
        most = took.last ?? 0
    }

    var description: String { "p50 \(p50) µs, p99 \(p99) µs, at most \(most) µs" }
}

/// Reads a whole table as fast as it comes.
private final class Listing: Sendable {
    private let client: Client
    private let over = Atomic(false)
    private let received = Atomic(0)

    init(_ client: Client) { self.client = client }

    var isOver: Bool { over.load(ordering: .acquiring) }
    var count: Int { received.load(ordering: .relaxed) }

    func begin() {
        background {
            defer { self.over.store(true, ordering: .releasing) }
            guard
                (try? self.client.send(
                    "GET /t/store HTTP/1.1\r\nHost: t\r\nConnection: close\r\n\r\n")) != nil
            else { return }
            while let count = try? self.client.discardAvailable(), count > 0 {
                self.received.add(count, ordering: .relaxed)
            }
        }
    }
}

/// Says wrong secrets at a steady rate, whether they are answered or not.
private final class Guesser: @unchecked Sendable {
    private let client: Client
    private let perSecond: Int
    private let stopping = Atomic(false)
    private let ended = Barrier(2)
    private(set) var requested = 0
    private(set) var statuses: [Int: Int] = [:]

    init(_ client: Client, perSecond: Int) {
        self.client = client
        self.perSecond = perSecond
    }

    func begin() {
        background {
            let begun = monotonicMs()
            while !self.stopping.load(ordering: .relaxed) {
                // Those that are due by now, in one pipeline.
                let due = Int(monotonicMs() - begun) * self.perSecond / 1000 - self.requested
                guard due > 0 else {
                    nap(ms: 1)
                    continue
                }
                let guesses = (0..<min(due, 100)).flatMap { number in
                    Client.requestBytes(
                        "POST", "/auth/alice",
                        body: Array("{\"secret\":\"wrong \(self.requested + number)\"}".utf8))
                }
                guard (try? self.client.send(guesses)) != nil else { break }
                for _ in 0..<min(due, 100) {
                    guard let reply = try? self.client.reply() else { break }
                    self.statuses[reply.status, default: 0] += 1
                    self.requested += 1
                }
            }
            self.ended.wait()
        }
    }

    func end() {
        stopping.store(true, ordering: .relaxed)
        ended.wait()
    }
}
