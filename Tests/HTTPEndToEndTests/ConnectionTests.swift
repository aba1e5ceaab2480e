import Glibc
import TestClient
import Testing

@Suite(.serialized) struct `Many connections` {
    init() { raiseDescriptorLimit() }

    @Test(arguments: IODriver.allCases)
    func `one too many is told so, and the others are unharmed`(_ io: IODriver) throws {
        let server = try Server.start(io: io, ["--max-connections", "20"])
        let inside = try (0..<20).map { _ in try server.connect() }
        for client in inside { #expect(try client.request("GET", "/health").status == 200) }
        for _ in 0..<5 {
            let outside = try server.connect()
            try? outside.send("GET /health HTTP/1.1\r\nHost: t\r\n\r\n")
            let refusal = try outside.reply()
            #expect(refusal.status == 503)
            #expect(refusal.header("retry-after").flatMap { Int($0) } != nil)
            #expect(refusal.errorMessage != nil)
            #expect(refusal.announcesClose)
            #expect(outside.waitForEnd().isOver)
        }
        for client in inside { #expect(try client.request("GET", "/health").status == 200) }
        inside[7].close()
        #expect(becomes { server.isHealthy }, "the place that became free is given to another")
        for (index, client) in inside.enumerated() where index != 7 {
            #expect(try client.request("GET", "/health").status == 200)
        }
    }

    @Test(arguments: IODriver.allCases)
    func `a crowd over the limit that says nothing is sent away too`(_ io: IODriver) throws {
        let server = try Server.start(
            io: io, ["--max-connections", "10", "--test-limit", "header-timeout=0.5"])
        let inside = try (0..<10).map { _ in try server.connect() }
        for client in inside { #expect(try client.request("GET", "/health").status == 200) }
        let descriptors = server.stats.descriptors
        let crowd = try (0..<100).map { _ in try server.connect() }
        for client in inside { #expect(try client.request("GET", "/health").status == 200) }
        #expect(becomes { server.stats.descriptors <= descriptors + 1 })
        for client in inside { #expect(try client.request("GET", "/health").status == 200) }
        for client in crowd { client.close() }
    }

    @Test(.alsoMeasures, arguments: IODriver.allCases)
    func `a further round of connections leaves no more than the one before`(_ io: IODriver) throws
    {
        // How many are served at the same moment, and so how many buffers are in use, differs from
        // round to round on a busy machine: it may take some until as many were as ever will be.
        let (perRound, roundsMax) = isSoak ? (10_000, 2) : (2000, isMeasuring ? 6 : 2)
        let server = try Server.start(io: io, ["--test-routes"])
        #expect(server.isHealthy)
        let descriptors = server.stats.descriptors
        var residentKiB: [Int] = []
        var heapBytes: [Int] = []
        var added = Int.max
        for round in 1...roundsMax where added > 256 {
            var opened = 0
            while opened < perRound {
                try openAndClose(500, server)
                opened += 500
            }
            #expect(
                becomes { server.stats.descriptors <= descriptors },
                "round \(round): descriptors \(descriptors) → \(server.stats.descriptors)")
            residentKiB.append(server.stats.anonymousKiB)
            heapBytes.append(try server.testCount("heap_bytes"))
            if round > 1 { added = residentKiB[round - 1] - residentKiB[round - 2] }
        }
        print("\(perRound) connections a round, \(io): \(residentKiB) KiB resident after each")
        if isMeasuring {
            #expect(server.stats.isSanitized || added <= 256, "\(residentKiB) KiB")
        }
        let heapBytesMax = heapBytes[heapBytes.count - 2] + (256 << 10)
        #expect(try becomes { try server.testCount("heap_bytes") <= heapBytesMax }, "\(heapBytes)")
        // At a clean stop, the node checks that its clients have left nothing in its pools.
        server.drain()
    }

    @Test(.enabled(if: isSoak), arguments: IODriver.allCases)
    func `fifteen thousand idle connections are held`(_ io: IODriver) throws {
        let server = try Server.start(io: io, ["--test-limit", "idle-timeout=300"])
        let before = server.stats.residentKiB
        let clients = try (0..<15_000).map { _ in try server.connect() }
        for client in clients { #expect(try client.request("GET", "/health").status == 200) }
        let each = (server.stats.residentKiB - before) * 1024 / clients.count
        print("15,000 idle connections, \(io): \(each) bytes resident each")
        for client in clients { #expect(try client.request("GET", "/health").status == 200) }
        #expect(server.isHealthy)
    }

    @Test(arguments: IODriver.allCases)
    func `connections are dealt evenly to two shards, and stay`(_ io: IODriver) throws {
        let server = try Server.start(io: io, ["--test-routes", "--shards", "2"])
        var served: [String: Int] = [:]
        for client in try (0..<10).map({ _ in try server.connect() }) {
            let shard = try client.request("GET", "/_test/shard")
            #expect(shard.status == 200)
            served[shard.text, default: 0] += 1
            for _ in 0..<5 { #expect(try client.request("GET", "/_test/shard").text == shard.text) }
        }
        #expect(served == ["{\"shard\":0}": 5, "{\"shard\":1}": 5])
    }

    @Test(.measures, .needsURing)
    func `closing a connection costs no more because thousands are open`() throws {
        /// The server's time for closing them all.
        func ticks(_ io: IODriver) throws -> Int {
            let server = try Server.start(io: io, ["--test-limit", "idle-timeout=300"])
            let clients = try (0..<6000).map { _ in try RESPCaller(server) }
            for client in clients { _ = try client.call("PING") }
            let before = server.stats.ticks
            #expect(try clients[0].call("CLIENT", "KILL", "TYPE", "normal") == "5999")
            try eventually { server.stats.descriptors < 100 }
            return withExtendedLifetime(clients) { server.stats.ticks - before }
        }
        let (uring, epoll) = (try ticks(.uring), try ticks(.epoll))
        print("6,000 disconnects: \(uring) ticks on io_uring, \(epoll) on epoll")
        #expect(uring <= 3 * epoll + 15)
    }

    /// A periodic timer would keep every sleep of its thread short.
    @Test func `an idle server plans to sleep for seconds`() throws {
        let nodes = try NodeConfig.allCases.map { config in
            let server = try config.start(["--test-routes"])
            // Connections are dealt evenly, so each shard gets one.
            let clients = try (0..<config.shards).map { _ in try server.connect() }
            // The first reply covers the time before the node was idle.
            _ = try shortestSleepMs(clients)
            return (config: config, server: server, clients: clients)
        }
        var restless = nodes
        // A request makes the threads plan short sleeps for two or three seconds.
        for pauseMs in [3500, 5000, 8000, 12_000] where !restless.isEmpty {
            nap(ms: pauseMs)
            restless = try restless.filter { try shortestSleepMs($0.clients) < 3000 }
        }
        #expect(restless.map(\.config) == [])
    }

    /// Each server must pass three seconds without a wake-up or a tick. They may come late: a young
    /// node releases its start-up memory, and a far deadline cascades at any moment.
    ///
    /// All of them idle at once, because this is a test that has to wait.
    @Test(.measures) func `an idle server sleeps`() throws {
        let servers = try NodeConfig.allCases.map { config in
            let server = try config.start()
            let idle = try (0..<10).map { _ in try server.connect() }
            for client in idle { #expect(try client.request("GET", "/health").status == 200) }
            return (config: config, server: server, idle: idle)
        }
        var awake = servers.map {
            (config: $0.config, figures: $0.server.stats, work: -1, end: Deadline.after(ms: 0))
        }
        _ = becomes(everyMs: 100) {
            awake = awake.compactMap { config, figures, before, end in
                let isOver = end.isOver
                // A sanitizer has a thread of its own that wakes.
                let work = figures.ticks + (figures.isSanitized ? 0 : figures.waits)
                if work != before { return (config, figures, work, .after(ms: 3000)) }
                return isOver ? nil : (config, figures, work, end)
            }
            return awake.isEmpty
        }
        #expect(awake.map(\.config) == [])
        for (config, server, idle) in servers {
            if config.shards == 1 {
                // The node releases its start-up memory gradually.
                let figures = server.stats
                #expect(
                    becomes { figures.isSanitized || figures.residentKiB <= 6 * 1024 },
                    "\(config): \(figures.residentKiB) KiB")
            }
            for client in idle { #expect(try client.request("GET", "/health").status == 200) }
        }
    }

    /// Asks the main thread and each client's shard for its longest sleep since the last call.
    /// Returns the shortest of these.
    private func shortestSleepMs(_ clients: [Client]) throws -> Double {
        let counts = try clients.map { try $0.request("GET", "/_test/counts").json }
        let sleeps = [counts[0]?["main_sleep_ms"]] + counts.map { $0?["shard_sleep_ms"] }
        return sleeps.map { $0?.number ?? 0 }.min() ?? 0
    }

    /// Opens so many at once, asks on each, and closes them in one of three ways.
    private func openAndClose(_ count: Int, _ server: Server) throws {
        let clients = try (0..<count).map { _ in try server.connect() }
        for (index, client) in clients.enumerated() {
            let headers = index % 3 == 0 ? "Connection: close\r\n" : ""
            #expect(try client.request("GET", "/health", headers).status == 200)
        }
        for (index, client) in clients.enumerated() {
            switch index % 3 {
            case 0: #expect(client.waitForEnd() == .closed)
            case 1: client.reset()
            default: client.close()
            }
        }
    }
}

extension ProcessStats {
    /// Resident memory without the executable's pages, which the node releases and reads again.
    var anonymousKiB: Int {
        let rows = contents("/proc/\(pid)/status")?.split(separator: "\n") ?? []
        let row = rows.first { $0.hasPrefix("RssAnon:") } ?? ""
        return Int(String(row.filter(\.isNumber))) ?? 0
    }
}
