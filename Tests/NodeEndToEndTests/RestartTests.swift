import Glibc
import TestClient
import Testing

/// What a node knows after it was ended in the middle of everything.
@Suite("Restarts") struct RestartTests {
    @Test(arguments: NodeConfig.allCases, ["always", "everysec", "no"])
    func `what was acknowledged is there after a kill`(
        _ config: NodeConfig, _ policy: String
    ) throws {
        let home = try Home()
        let options = ["--fsync", policy]
        let first = try config.start(options, directory: home.data)
        let token = try first.token("alice", "alice's secret")
        let alice = Caller(try first.connect(), token)
        for number in 0..<50 {
            expect(201, try alice.put("/t/key/k\(number)", "{\"n\":\(number)}"))
        }
        expect(201, try alice.put("/t/key/k7", "\"seven\""))
        expect(200, try alice.delete("/t/key/k8"))
        expect(200, try alice.post("/t/store", "{\"many\":1,\"more\":2}"))
        first.crash()

        let second = try config.start(options, directory: home.data)
        let again = Caller(try second.connect(), token)
        expectRecord(try again.get("/t/key/k0"), "{\"n\":0}", version: 1, owner: "alice")
        expectRecord(try again.get("/t/key/k49"), "{\"n\":49}", version: 1, owner: "alice")
        expectRecord(try again.get("/t/key/k7"), "\"seven\"", version: 2, owner: "alice")
        expectRecord(try again.get("/t/key/more"), "2", version: 1, owner: "alice")
        expect(404, try again.get("/t/key/k8"))
        // A deleted key's versions go on.
        expectRecord(try again.put("/t/key/k8", "1"), "1", version: 3)
        second.crash()
    }

    @Test(arguments: NodeConfig.allCases)
    func `a large value is answered when the disk has it, on whichever shard it is`(
        _ config: NodeConfig
    ) throws {
        let home = try Home()
        let first = try config.start(["--fsync", "always"], directory: home.data)
        let alice = Caller(try first.connect(), try first.token("alice", "alice's secret"))
        let large = "\"" + String(repeating: "x", count: 400_000) + "\""
        for number in 0..<8 { expect(201, try alice.put("/t/key/k\(number)", large)) }
        first.crash()
        let second = try config.start(directory: home.data)
        for number in 0..<8 {
            expectRecord(try second.request("GET", "/t/key/k\(number)"), large, version: 1)
        }
        second.crash()
    }

    @Test(arguments: [("24MiB", 2), ("24MiB", 1), ("24MiB", 3), ("12MiB", 2)])
    func `a node that was full when it was killed starts with all it had`(
        _ memory: String, _ shards: Int
    ) throws {
        let home = try Home()
        let first = try NodeConfig(io: .epoll, shards: 2).start(
            ["--max-memory", "24MiB"], directory: home.data)
        let redis = try RESPCaller(first)
        var dice = SeededRandom()
        var sizes: [String: Int] = [:]
        var refused = 0
        while refused < 20 {
            // Keys are written more than once, and lists grow.
            let name = "k\(Int.random(in: 0..<200, using: &dice))"
            let sizeMax = Bool.random(using: &dice) ? 1_500_000 : 50_000
            let size = Int.random(in: 1...sizeMax, using: &dice)
            let text = String(repeating: "v", count: size)
            let isList = name.hasSuffix("7")
            let reply = try redis.call(isList ? "RPUSH" : "SET", name, text)
            if reply.hasPrefix("-OOM") {
                refused += 1
            } else {
                sizes[name] = isList ? Int(reply) : size
            }
        }
        first.crash()
        let second = try NodeConfig(io: .epoll, shards: shards).start(
            ["--max-memory", memory], directory: home.data)
        let again = try RESPCaller(second)
        #expect(try again.call("DBSIZE") == "\(sizes.count)")
        for (name, size) in sizes {
            #expect(try again.call(name.hasSuffix("7") ? "LLEN" : "STRLEN", name) == "\(size)")
        }
        if memory == "12MiB" {
            #expect(second.log.contains("the data takes more than --max-memory"))
            #expect(try again.call("SET", "new", "1").hasPrefix("-OOM"))
        }
        for name in sizes.keys { #expect(try again.call("DEL", name) == "1") }
        #expect(becomes { (try? again.call("SET", "new", "1")) == "OK" })
        second.crash()
    }

    @Test func `the choice of keyspace notifications outlives a restart, and the option rules`()
        throws
    {
        let home = try Home()
        let config = NodeConfig(io: .epoll, shards: 2)
        func chosen(_ server: Server) throws -> String {
            try RESPCaller(server).call("CONFIG", "GET", "notify-keyspace-events")
        }
        let first = try config.start(directory: home.data)
        #expect(try chosen(first) == "[notify-keyspace-events ]")
        #expect(
            try RESPCaller(first).call("CONFIG", "SET", "notify-keyspace-events", "AKE") == "OK")
        first.drain()
        let second = try config.start(directory: home.data)
        #expect(try chosen(second) == "[notify-keyspace-events AKE]")
        second.drain()
        let third = try config.start(
            ["--notify-keyspace-events", "Enl"], directory: home.data)
        #expect(try chosen(third) == "[notify-keyspace-events lEn]")

        let subscriber = try RESPCaller(third)
        #expect(try subscriber.call("PSUBSCRIBE", "__key*").contains("psubscribe"))
        let redis = try RESPCaller(third)
        for element in ["a", "b"] { _ = try redis.call("RPUSH", "list", element) }
        for event in ["new", "rpush", "rpush"] {
            #expect(
                RESPCaller.text(try subscriber.receive())
                    == "[pmessage __key* __keyevent@0__:\(event) list]")
        }
        third.drain()
    }

    @Test(arguments: NodeConfig.few)
    func `a name stays taken, and its secret stays the same`(_ config: NodeConfig) throws {
        let home = try Home()
        let first = try config.start(directory: home.data)
        let token = try first.token("alice", "alice's secret")
        expect(201, try Caller(first.connect(), token).put("/t/key/k", "1"))
        first.crash()
        let second = try config.start(directory: home.data)
        expect(401, try second.login("alice", "another secret"))
        let newToken = try second.token("alice", "alice's secret")
        expectRecord(
            try Caller(second.connect(), newToken).put("/t/key/k", "2"), "2", version: 2,
            owner: "alice")
        let bob = try second.token("bob", "bob's secret")
        expect(401, try Caller(second.connect(), bob).put("/t/key/k", "3"))
        second.drain()
    }

    @Test(arguments: NodeConfig.few)
    func `a record's owner keeps their name though their token was signed elsewhere`(
        _ config: NodeConfig
    ) throws {
        let home = try Home()
        let key = "JWT_SECRET=a key that two nodes have in common, long enough"
        let other = try config.start(environment: [key])
        let token = try other.token("carol", "carol's secret")
        let first = try config.start(directory: home.data, environment: [key])
        expectRecord(
            try Caller(first.connect(), token).put("/t/key/k", "1"), "1", owner: "carol")
        // The name is written beside the record, and nobody waits for it.
        first.drain()
        let second = try config.start(directory: home.data, environment: [key])
        expectRecord(try second.request("GET", "/t/key/k"), "1", owner: "carol")
        second.drain()
    }

    @Test(arguments: NodeConfig.few)
    func `what the admin set for a table still holds`(_ config: NodeConfig) throws {
        let home = try Home()
        let environment = ["ADMIN_PASSWORD=the operator's"]
        let first = try config.start(directory: home.data, environment: environment)
        let admin = Caller(try first.connect(), try first.token("admin", "the operator's"))
        expect(200, try admin.request("PUT", "/secrets", "{\"read\":\"owner\"}"))
        expect(201, try admin.put("/secrets/key/k", "1"))
        first.crash()
        let second = try config.start(directory: home.data, environment: environment)
        expect(401, try second.request("GET", "/secrets/key/k"))
        #expect(try second.request("GET", "/secrets").json?["read"]?.string == "owner")
        second.drain()
    }

    @Test func `a node that evicts forgets no user and opens no closed table`() throws {
        let home = try Home()
        let environment = ["ADMIN_PASSWORD=the operator's"]
        let options = ["--max-memory", "16MiB", "--eviction", "lru"]
        let config = NodeConfig(io: .uring, shards: 1)
        let first = try config.start(options, directory: home.data, environment: environment)
        _ = try first.token("alice", "alice's secret")
        let admin = Caller(try first.connect(), try first.token("admin", "the operator's"))
        expect(200, try admin.request("PUT", "/secrets", "{\"read\":\"owner\"}"))
        let redis = try RESPCaller(first)
        let value = String(repeating: "v", count: 2000)
        for round in 0..<60 {
            let pairs = (0..<200).flatMap { ["k\(round * 200 + $0)", value] }
            #expect(try redis.call(["MSET"] + pairs) == "OK")
        }
        #expect(try redis.call("EXISTS", "k0") == "0")
        first.crash()
        let second = try config.start(options, directory: home.data, environment: environment)
        expect(401, try second.login("alice", "another secret"))
        #expect(try second.request("GET", "/secrets").json?["read"]?.string == "owner")
        second.drain()
    }

    @Test(arguments: IODriver.allCases)
    func `the number of shards may be another one after a restart`(_ io: IODriver) throws {
        let home = try Home()
        var token = ""
        for (round, shards) in [1, 3, 2, 5, 1].enumerated() {
            let config = NodeConfig(io: io, shards: shards)
            let server = try config.start(directory: home.data)
            if round == 0 { token = try server.token("alice", "alice's secret") }
            let alice = Caller(try server.connect(), token)
            for number in 0..<40 {
                if round > 0 {
                    expectRecord(
                        try alice.get("/t/key/k\(number)"), "\(round - 1)", version: round)
                }
                expect(201, try alice.put("/t/key/k\(number)", "\(round)"))
            }
            if round % 2 == 0 { server.crash() } else { server.drain() }
        }
    }

    @Test func `what expired meanwhile does not come back, and what did not lives on`() throws {
        let home = try Home()
        let config = NodeConfig(io: .epoll, shards: 2)
        let first = try config.start(directory: home.data)
        let alice = Caller(try first.connect(), try first.token("alice", "alice's secret"))
        expect(201, try alice.put("/t/key/brief?ttl=10m", "1"))
        expect(201, try alice.put("/t/key/long?ttl=1h", "1"))
        let before = try alice.get("/t/key/long").json?["expires_at"]?.int
        first.crash()
        let second = try config.start(["--test-clock", "11m"], directory: home.data)
        expect(404, try second.request("GET", "/t/key/brief"))
        #expect(try second.request("GET", "/t/key/long").json?["expires_at"]?.int == before)
        #expect(before != nil)
        second.drain()
    }

    @Test func `a drain leaves a small directory, and nothing to cut`() throws {
        let home = try Home()
        let config = NodeConfig(io: .uring, shards: 1)
        let first = try config.start(directory: home.data)
        let token = try first.token("alice", "alice's secret")
        expect(201, try Caller(first.connect(), token).put("/t/key/k", "1"))
        first.drain()
        #expect(home.logs.count == 1)
        let size = fileSize("\(home.data)/journal/\(home.logs[0])")
        #expect(size > 0 && size < 4096)
        let second = try config.start(directory: home.data)
        #expect(!second.log.contains("torn"))
        second.drain()
    }

    @Test(arguments: NodeConfig.few)
    func `a snapshot covers what was written, and the log before it goes`(
        _ config: NodeConfig
    ) throws {
        let home = try Home()
        let environment = ["ADMIN_PASSWORD=the operator's"]
        let first = try config.start(directory: home.data, environment: environment)
        let admin = Caller(try first.connect(), try first.token("admin", "the operator's"))
        let anonymous = try first.connect()
        expect(401, try anonymous.request("POST", "/admin/snapshot", ""))
        let some = Caller(try first.connect(), try first.token("alice", "alice's secret"))
        expect(403, try some.client.request("POST", "/admin/snapshot", some.credentials))
        for number in 0..<300 { expect(201, try admin.put("/t/key/k\(number)", "\(number)")) }
        expect(200, try admin.delete("/t/key/k7"))
        let before = Set(home.logs)
        let taken = expect(
            200, try admin.client.request("POST", "/admin/snapshot", admin.credentials))
        // Alice's account and the admin's name are records, too.
        #expect(taken.json?["records"]?.int ?? 0 >= 300)
        #expect(fileSize("\(home.data)/storage.db") > 0)
        #expect(before.isDisjoint(with: home.logs))
        expect(201, try admin.put("/t/key/k8", "\"later\""))
        expect(200, try admin.delete("/t/key/k9"))
        first.crash()

        let second = try config.start(directory: home.data, environment: environment)
        let again = Caller(try second.connect(), try second.token("admin", "the operator's"))
        expectRecord(try again.get("/t/key/k299"), "299", version: 1, owner: "admin")
        expectRecord(try again.get("/t/key/k8"), "\"later\"", version: 2)
        expect(404, try again.get("/t/key/k9"))
        expect(404, try again.get("/t/key/k7"))
        expectRecord(try again.put("/t/key/k7", "1"), "1", version: 3)
        expect(200, try second.login("alice", "alice's secret"))
        second.drain()
    }

    /// A shard that had walked its records took turn after turn, a whole CPU, until others had
    /// written the file.
    @Test(arguments: NodeConfig.few)
    func `a shard waits for its snapshot to be written and does not spin`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(environment: ["ADMIN_PASSWORD=the operator's"])
        let admin = Caller(try server.connect(), try server.token("admin", "the operator's"))
        expect(201, try admin.put("/t/key/k", "1"))
        func turns() throws -> Int {
            try #require(try admin.get("/metrics").json?["turns"]?.int)
        }
        let before = try turns()
        for _ in 1...5 {
            expect(200, try admin.client.request("POST", "/admin/snapshot", admin.credentials))
        }
        #expect(try turns() - before < 1_000)
    }

    @Test func `the log's growth brings a snapshot by itself`() throws {
        let home = try Home()
        let config = NodeConfig(io: .epoll, shards: 2)
        let first = try config.start(["--test-limit", "snapshot-after=1MiB"], directory: home.data)
        let alice = Caller(try first.connect(), try first.token("alice", "alice's secret"))
        let value = "\"" + String(repeating: "x", count: 30_000) + "\""
        for number in 0..<60 { expect(201, try alice.put("/t/key/k\(number % 20)", value)) }
        #expect(becomes { first.log.contains("info snapshot") })
        first.crash()
        let second = try config.start(directory: home.data)
        let again = try second.connect()
        for number in 0..<20 { expect(200, try again.request("GET", "/t/key/k\(number)")) }
        second.drain()
    }

    @Test(arguments: NodeConfig.few)
    func `a new expiry is logged without the value, and holds after a kill`(_ config: NodeConfig)
        throws
    {
        let home = try Home()
        let first = try config.start(directory: home.data)
        let alice = Caller(try first.connect(), try first.token("alice", "alice's secret"))
        let value = String(repeating: "x", count: 100_000)
        expect(201, try alice.put("/default/key/json", "\"\(value)\""))
        let redis = try RESPCaller(first)
        // Time keeps running in a transaction, so this must outlast a stall of a busy machine.
        let soon = "5000"
        for command in [
            ["AUTH", "alice", "alice's secret"], ["MULTI"], ["SET", "text", value, "PX", soon],
            ["SET", "grown", "x", "PX", soon], ["APPEND", "grown", value], ["SET", "gone", value],
            ["PEXPIRE", "json", soon], ["PERSIST", "text"], ["PERSIST", "grown"],
            ["PERSIST", "json"], ["PEXPIRE", "gone", soon], ["EXEC"],
        ] {
            #expect(try !redis.call(command).contains("-"))
        }
        func logged() throws -> Int {
            try #require(first.request("GET", "/metrics").json?["wal_size"]?.int)
        }
        let before = try logged()
        for seconds in 1000..<1020 {
            #expect(try redis.call("EXPIRE", "json", "\(seconds)") == "1")
            #expect(try redis.call("GETEX", "text", "EX", "\(seconds)") == value)
        }
        // Once "gone" has expired, so have the other keys' first expiries, which a start replays.
        #expect(becomes(everyMs: 50) { (try? redis.call("EXISTS", "gone")) == "0" })
        #expect(try (1..<100_000).contains(logged() - before))
        first.crash()
        let second = try config.start(directory: home.data)
        let again = try RESPCaller(second)
        for (key, text) in [
            ("json", value), ("text", value), ("grown", "x" + value), ("gone", "nil"),
        ] {
            #expect(try again.call("GET", key) == text, "\(key)")
        }
        #expect(try Int(again.call("TTL", "json")) ?? 0 > 900)
        #expect(try again.call("TTL", "grown") == "-1")
        second.drain()
    }

    @Test func `damage refuses the start with the file, the place and what to do`() throws {
        let home = try Home()
        let config = NodeConfig(io: .epoll, shards: 1)
        let first = try config.start(["--fsync", "always"], directory: home.data)
        let alice = Caller(try first.connect(), try first.token("alice", "alice's secret"))
        for number in 0..<20 { expect(201, try alice.put("/t/key/k\(number)", "1")) }
        stop(first, by: SIGTERM, keepingJournalIn: home)
        let path = "\(home.data)/journal/\(home.logs[0])"
        let fd = open(path, O_RDWR)
        var byte: UInt8 = 0xA5
        #expect(pwrite(fd, &byte, 1, 300) == 1)
        close(fd)
        let ended = try Server.run(
            ["127.0.0.1:0", "--shards", "1", "--dir", home.data], directory: home.data)
        #expect(ended.exit == .code(1))
        let line = ended.logLines.last ?? ""
        #expect(
            line.hasPrefix("needletail: \(path)") || line.contains("/journal/1-0-1.log at byte"))
        #expect(line.contains("check"))
    }

    /// 49 of 500 keys were left, and nothing said so.
    @Test(arguments: [SIGTERM, SIGKILL])
    func `a log that lost its end refuses the start`(_ signal: Int32) throws {
        let home = try Home()
        let config = NodeConfig(io: .epoll, shards: 1)
        let first = try config.start(["--fsync", "always"], directory: home.data)
        let redis = try RESPCaller(first)
        #expect(
            try redis.call(["MSET"] + (0..<500).flatMap { ["k\($0)", "value"] }) == "OK")
        stop(first, by: signal, keepingJournalIn: home)
        let path = "\(home.data)/journal/\(home.logs[0])"
        #expect(truncate(path, fileSize(path) / 10) == 0)
        let ended = try Server.run(["127.0.0.1:0", "--shards", "1"], directory: home.data)
        #expect(ended.exit == .code(1))
        #expect(ended.logLines.last?.contains("/journal/1-0-1.log at byte") == true)
    }

    /// A folder in its way makes the snapshot of a clean stop fail.
    private func stop(_ node: Server, by signal: Int32, keepingJournalIn home: Home) {
        #expect(mkdir(home.data + "/storage.db.new", 0o700) == 0)
        node.signal(signal)
        _ = node.waitForExit()
        #expect(rmdir(home.data + "/storage.db.new") == 0)
    }

    private func fileSize(_ path: String) -> Int {
        var status = stat()
        return stat(path, &status) == 0 ? Int(status.st_size) : -1
    }
}
