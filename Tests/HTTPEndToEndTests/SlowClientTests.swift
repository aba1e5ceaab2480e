import TestClient
import Testing

/// A busy machine makes a server late, never early. So a test that waits for a timeout has a short
/// one, and a test that must stay ahead of a timeout has a long one and moves the clock.
@Suite(.serialized) struct `Slow clients` {
    static let limitMs = 500
    static let soonEnoughMs = isMeasuring ? 6000 : waitMsMax
    static let minuteMs = 60_000

    @Test(.alsoMeasures, arguments: IODriver.allCases)
    func `a head that trickles in gets 408`(_ io: IODriver) throws {
        let server = try Server.start(io: io, ["--test-limit", "header-timeout=0.5"])
        let begun = monotonicMs()
        let client = try server.connect()
        let reply = try trickle(client, "GET /health HTTP/1.1\r\nHost: t\r\nX-Slow: ", "a")
        #expect(reply.status == 408)
        #expect(reply.errorMessage != nil)
        #expect(reply.announcesClose)
        #expect(monotonicMs() - begun >= Self.limitMs - 50)
        #expect(monotonicMs() - begun < Self.soonEnoughMs)
        #expect(client.waitForEnd().isOver)
        #expect(server.isHealthy)
    }

    @Test(.alsoMeasures, arguments: IODriver.allCases)
    func `the second head of a connection is timed as the first`(_ io: IODriver) throws {
        let server = try Server.start(io: io, ["--test-limit", "header-timeout=0.5"])
        let client = try server.connect()
        #expect(try client.request("GET", "/health").status == 200)
        let reply = try trickle(client, "GET /health HTTP/1.1\r\nHost: t\r\nX-Slow: ", "a")
        #expect(reply.status == 408)
        #expect(client.waitForEnd().isOver)
    }

    @Test(.alsoMeasures, arguments: IODriver.allCases, [true, false])
    func `a body that trickles in gets 408`(_ io: IODriver, _ chunked: Bool) throws {
        let server = try Server.start(
            io: io, ["--test-routes", "--test-limit", "body-timeout=0.5"])
        let begun = monotonicMs()
        let client = try server.connect()
        let framing = chunked ? "Transfer-Encoding: chunked" : "Content-Length: 100000"
        let reply = try trickle(
            client, "POST /_test/echo HTTP/1.1\r\nHost: t\r\n\(framing)\r\n\r\n",
            chunked ? "1\r\na\r\n" : "a")
        #expect(reply.status == 408)
        #expect(reply.errorMessage != nil)
        #expect(monotonicMs() - begun >= Self.limitMs - 50)
        #expect(monotonicMs() - begun < Self.soonEnoughMs)
        #expect(client.waitForEnd().isOver)
        #expect(server.isHealthy)
    }

    /// What came fast at the start buys no hours to sit on the memory of all bodies.
    @Test(.alsoMeasures, arguments: IODriver.allCases)
    func `a body that comes fast and then not at all gets 408`(_ io: IODriver) throws {
        let server = try Server.start(
            io: io, ["--test-routes", "--test-limit", "body-timeout=0.5"])
        let client = try server.connect()
        try client.send("POST /_test/echo HTTP/1.1\r\nHost: t\r\nContent-Length: 1000001\r\n\r\n")
        try client.send([UInt8](repeating: 1, count: 1_000_000))
        let reply = try client.reply(withinMs: Self.soonEnoughMs)
        #expect(reply.status == 408)
        #expect(server.isHealthy)
    }

    @Test(arguments: IODriver.allCases)
    func `a body that comes slowly but steadily is taken`(_ io: IODriver) throws {
        let server = try Server.start(
            io: io,
            [
                "--test-routes", "--test-limit", "body-timeout=1m", "--test-limit",
                "idle-timeout=12h",
            ])
        let client = try server.connect()
        try client.send("POST /_test/echo HTTP/1.1\r\nHost: t\r\nContent-Length: 720000\r\n\r\n")
        for _ in 0..<15 {
            try server.advanceClock(ms: Self.minuteMs / 5)
            try client.send([UInt8](repeating: 1, count: 48_000))
        }
        #expect(try client.reply().body.count == 720_000)
    }

    /// With epoll, the sends of a long reply complete at once, so none of them sets a deadline.
    @Test func `a long reply is whole if its request came just before the idle timeout`() throws {
        let server = try Server.start(
            io: .epoll, ["--test-routes", "--test-limit", "idle-timeout=25s"])
        let token = try server.token("ann", "hers")
        let client = try server.connect()
        let value = "\"\(String(repeating: "x", count: 700_000))\""
        #expect(try Caller(client, token).put("/t/key/long", value).status == 201)
        // One turn serves both, and the next turn sees the new time.
        let jump = "POST /_test/clock?ms=26000 HTTP/1.1\r\nHost: t\r\n\r\n"
        try client.send(jump + "GET /t/key/long HTTP/1.1\r\nHost: t\r\n\r\n")
        #expect(try client.reply().status == 200)
        #expect(try client.reply().body.count > 700_000)
    }

    /// Each head has the whole time, also where the one before it ended in the same piece.
    @Test(arguments: IODriver.allCases)
    func `heads that straddle the pieces they come in are timed one by one`(
        _ io: IODriver
    ) throws {
        let server = try Server.start(
            io: io,
            [
                "--test-routes", "--test-limit", "header-timeout=10m", "--test-limit",
                "idle-timeout=12h",
            ])
        let client = try server.connect()
        try client.send("GET /health HT")
        for _ in 0..<10 {
            try server.advanceClock(ms: 2 * Self.minuteMs)
            try client.send("TP/1.1\r\nHost: t\r\n\r\nGET /health HT")
            #expect(try client.reply().status == 200)
        }
    }

    @Test(.alsoMeasures, arguments: IODriver.allCases)
    func `a body that nobody wants is timed too`(_ io: IODriver) throws {
        let server = try Server.start(io: io, ["--test-limit", "body-timeout=0.5"])
        let client = try server.connect()
        try client.send("POST /nothing HTTP/1.1\r\nHost: t\r\nContent-Length: 1000\r\n\r\nabc")
        let reply = try client.reply()
        #expect([404, 408].contains(reply.status))
        #expect(client.waitForEnd(withinMs: Self.soonEnoughMs).isOver)
    }

    @Test(.alsoMeasures, arguments: IODriver.allCases)
    func `a connection that says nothing is closed`(_ io: IODriver) throws {
        let server = try Server.start(
            io: io, ["--test-limit", "header-timeout=0.5", "--test-limit", "idle-timeout=0.5"])
        let begun = monotonicMs()
        let client = try server.connect()
        do throws(ClientError) {
            let reply = try client.reply(withinMs: Self.soonEnoughMs)
            #expect(reply.status == 408)
        } catch .ended(unfinished: "", _) {
            // The node may close without a reply.
        }
        #expect(monotonicMs() - begun >= Self.limitMs - 50)
    }

    @Test(.alsoMeasures, arguments: IODriver.allCases)
    func `a connection that goes quiet is closed without a word`(_ io: IODriver) throws {
        let server = try Server.start(
            io: io, ["--test-routes", "--test-limit", "idle-timeout=10m"])
        let client = try server.connect()
        #expect(try client.request("GET", "/health").status == 200)
        try server.advanceClock(ms: 9 * Self.minuteMs)
        #expect(server.isHealthy)
        #expect(client.waitForEnd(withinMs: 0) == .stillOpen)
        try server.advanceClock(ms: Self.minuteMs)
        #expect(client.waitForEnd(withinMs: Self.soonEnoughMs) == .closed)
        #expect(server.isHealthy)
    }

    @Test(arguments: IODriver.allCases)
    func `a connection that keeps asking is kept`(_ io: IODriver) throws {
        let server = try Server.start(
            io: io,
            [
                "--test-limit", "idle-timeout=20m", "--test-limit", "header-timeout=10m",
                "--test-limit", "body-timeout=10m",
                "--test-routes",
            ])
        let client = try server.connect()
        for _ in 0..<35 {
            #expect(try client.request("GET", "/health").status == 200)
            try client.send(
                "POST /_test/echo HTTP/1.1\r\nHost: t\r\nContent-Length: 2\r\n\r\nok")
            #expect(try client.reply().text == "ok")
            try server.advanceClock(ms: Self.minuteMs)
        }
    }

    @Test(arguments: IODriver.allCases)
    func `who half-closes behind a request still gets the answer`(_ io: IODriver) throws {
        let server = try Server.start(io: io, ["--test-routes"])
        let body = String(repeating: "b", count: 200_000)
        let requests: [(String, Int)] = [
            ("GET /health HTTP/1.1\r\nHost: t\r\n\r\n", -1),
            ("GET /_test/bytes?n=2000000 HTTP/1.1\r\nHost: t\r\n\r\n", 2_000_000),
            ("GET /_test/stream?n=2000000 HTTP/1.1\r\nHost: t\r\n\r\n", 2_000_000),
            (
                "POST /_test/echo HTTP/1.1\r\nHost: t\r\nContent-Length: 200000\r\n\r\n" + body,
                200_000
            ),
        ]
        for (request, size) in requests {
            let client = try server.connect(receiveBuffer: 8192)
            try client.send(request)
            client.finishSending()
            let reply = try client.reply()
            #expect(reply.status == 200)
            #expect(size < 0 || reply.body.count == size)
            #expect(client.waitForEnd() == .closed)
        }
    }

    @Test(.alsoMeasures, arguments: IODriver.allCases)
    func `who vanishes in the middle leaves nothing behind`(_ io: IODriver) throws {
        let server = try Server.start(io: io, ["--test-routes"])
        #expect(server.isHealthy)
        let descriptors = server.stats.descriptors
        var residentKiB: [Int] = []
        var heapBytes: [Int] = []
        for _ in 0..<3 {
            for index in 0..<200 {
                try vanish(from: server, at: index)
            }
            #expect(
                becomes { server.stats.descriptors <= descriptors },
                "descriptors went from \(descriptors) to \(server.stats.descriptors)")
            #expect(server.isHealthy)
            residentKiB.append(server.stats.anonymousKiB)
            heapBytes.append(try server.testCount("heap_bytes"))
        }
        if isMeasuring {
            #expect(
                server.stats.isSanitized || residentKiB[2] <= residentKiB[1] + 1024,
                "resident KiB after each round: \(residentKiB)")
        }
        let heapBytesMax = heapBytes[1] + (1 << 20)
        #expect(try becomes { try server.testCount("heap_bytes") <= heapBytesMax }, "\(heapBytes)")
        // At a clean stop, the node checks that its clients have left nothing in its pools.
        server.drain()
    }

    /// Breaks off in one of eight ways.
    private func vanish(from server: Server, at index: Int) throws {
        let client = try server.connect(receiveBuffer: 4096)
        let half = String(repeating: "b", count: 30_000)
        switch index % 8 {
        case 0: break
        case 1: try client.send("GET /hea")
        case 2:
            try client.send(
                "POST /_test/echo HTTP/1.1\r\nHost: t\r\nContent-Length: 60000\r\n\r\n" + half)
        case 3:
            try client.send(
                "POST /_test/echo HTTP/1.1\r\nHost: t\r\nTransfer-Encoding: chunked\r\n\r\nFFFF\r\n"
                    + half)
        case 4: try client.send("GET /_test/bytes?n=5000000 HTTP/1.1\r\nHost: t\r\n\r\n")
        case 5:
            try client.send("GET /_test/stream?n=50000000 HTTP/1.1\r\nHost: t\r\n\r\n")
            #expect(try client.interimStatus() == 200)
        case 6:
            try client.send(
                String(repeating: "GET /_test/bytes?n=1000 HTTP/1.1\r\nHost: t\r\n\r\n", count: 50))
        default:
            try client.send("POST /_test/echo HTTP/1.1\r\nHost: t\r\nExpect: 100-continue\r\n")
            try client.send("Content-Length: 5\r\n\r\n")
            #expect(try client.interimStatus() == 100)
        }
        // Every other one says a proper goodbye.
        if index / 8 % 2 == 0 { client.reset() } else { client.close() }
    }

    /// Sends the start, then a piece every 20 ms until an answer comes.
    private func trickle(
        _ client: Client, _ start: String, _ piece: String
    ) throws(ClientError) -> Reply {
        try client.send(start)
        let deadline = Deadline.after(ms: Self.soonEnoughMs)
        while !deadline.isOver {
            do throws(ClientError) {
                try client.send(piece)
            } catch .reset {}
            do throws(ClientError) {
                return try client.reply(withinMs: 20)
            } catch .timedOut {}
        }
        throw .timedOut("an answer to a trickle")
    }
}
