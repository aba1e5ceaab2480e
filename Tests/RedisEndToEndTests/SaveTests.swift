import Glibc
import TestClient
import Testing
import Wire

/// SAVE, BGSAVE, LASTSAVE and BGREWRITEAOF, and what INFO and CONFIG say of them.
@Suite("Saving for Redis") struct SaveTests {
    /// What `INFO` says under a name.
    private func figure(_ name: String, _ section: String, _ redis: RESPCaller) throws -> String? {
        let text = try redis.call("INFO", section)
        let line = text.split(whereSeparator: \.isNewline).first { $0.hasPrefix(name + ":") }
        return line.map { String($0.dropFirst(name.count + 1)) }
    }

    /// Four long reads keep a long write waiting with its key locked. MSET needs that key, and
    /// the snapshot waits for MSET.
    @Test func `a snapshot, a long write and a transaction do not wait for each other for ever`()
        throws
    {
        let data = try Server.temporaryDirectory()
        defer { Server.removeTree(data) }
        let server = try NodeConfig(io: .epoll, shards: 2).start(directory: data)
        let redis = try RESPCaller(server)
        for number in 0..<5 {
            _ = try redis.call(["SADD", "{t}s\(number)"] + (0..<1000).map { "\($0)" })
        }
        let readers = try (0..<4).map { _ in try RESPCaller(server) }
        for (number, reader) in readers.enumerated() {
            try reader.send(["ZUNION", "200"] + Array(repeating: "{t}s\(number)", count: 200))
        }
        _ = try LongMemberTests.steps(server, awaiting: 8)
        let (storer, setter) = (try RESPCaller(server), try RESPCaller(server))
        try storer.send("SUNIONSTORE", "{t}d", "{t}s4")
        _ = try LongMemberTests.steps(server, awaiting: 16)
        try setter.send(["MSET", "{t}d", "1"] + (0..<8).flatMap { ["k\($0)", "1"] })
        #expect(try redis.call("BGREWRITEAOF").contains("started"))
        // A debug build would need many seconds for the unions, so their clients give up.
        _ = try becomes(withinMs: 500) { try figure("aof_rewrites", "persistence", redis) == "1" }
        for reader in readers { reader.client.reset() }
        #expect(RESPCaller.text(try storer.receive()) == "1000")
        #expect(RESPCaller.text(try setter.receive()) == "OK")
        #expect(try becomes { try figure("aof_rewrites", "persistence", redis) == "1" })
        #expect(
            try becomes { try figure("aof_rewrite_in_progress", "persistence", redis) == "0" })
    }

    @Test(.alsoMeasures)
    func `a snapshot does not wait for a union that has written nothing yet`() throws {
        try inOneOfSeveralTries {
            let data = try Server.temporaryDirectory()
            defer { Server.removeTree(data) }
            let server = try NodeConfig(io: .epoll, shards: 1).start(directory: data)
            let (redis, storer) = (try RESPCaller(server), try RESPCaller(server))
            _ = try redis.call(["SADD", "s"] + (0..<4000).map { "\($0)" })
            // 80 sources take two seconds of a processor, which a busy machine may not have in time.
            let sources = Array(repeating: "s", count: isMeasuring ? 80 : 30)
            try storer.send(["ZUNIONSTORE", "d", "\(sources.count)"] + sources)
            _ = try LongMemberTests.steps(server, awaiting: 2)
            #expect(try redis.call("BGREWRITEAOF").contains("started"))
            try eventually { try figure("aof_rewrites", "persistence", redis) == "1" }
            // The union has not ended.
            try requireInTime((try? storer.client.waitForData(withinMs: 0)) == nil)
            #expect(RESPCaller.text(try storer.receive()) == "4000")
        }
    }

    /// The dump's empty key has no place here. SAVE wrote over the only file that had it.
    @Test func `a dump that came in only in part is kept when SAVE writes a new one`() throws {
        let home = try Server.temporaryDirectory()
        defer { Server.removeTree(home) }
        let whole = try #require(fileBytes("Tests/Support/Fixtures/valkey-9.rdb"))
        // One more string before the end, and no checksum.
        let ending: [UInt8] = [0, 0, 1, 0x78, 0xFF, 0, 0, 0, 0, 0, 0, 0, 0]
        let original = Array(whole.dropLast(9)) + ending
        try write(original, to: home + "/in.rdb")
        let partly = try Server.run(["import", home + "/in.rdb"], directory: home + "/other")
        #expect(partly.exit == .code(3))

        let data = home + "/data"
        #expect(mkdir(data, 0o700) == 0)
        try write(original, to: data + "/dump.rdb")
        let server = try NodeConfig(io: .uring, shards: 2).start(directory: data)
        #expect(server.log.contains("dump.rdb.imported"))
        let redis = try RESPCaller(server)
        #expect(try redis.call("GET", "greeting") == "hello")
        #expect(try redis.call("SAVE") == "OK")
        #expect(fileBytes(data + "/dump.rdb") != original)
        #expect(fileBytes(data + "/dump.rdb.imported") == original)
    }

    @Test(arguments: NodeConfig.few)
    func `replies are Redis' own`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        #expect(try redis.call("SET", "a", "1") == "OK")
        #expect(try redis.call("BGSAVE", "NOW") == "-ERR syntax error")
        #expect(try redis.call("BGSAVE", "SCHEDULE", "NOW") == "-ERR syntax error")
        #expect(
            try redis.call("SAVE", "x") == "-ERR wrong number of arguments for 'save' command")
        // One after the other in one piece: the first is not done before the others are read.
        let inProgress = "-ERR Background save already in progress"
        try redis.send("BGSAVE")
        #expect(RESPCaller.text(try redis.receive()) == "Background saving started")
        let isDone = try becomes {
            try figure("rdb_bgsave_in_progress", "persistence", redis) == "0"
        }
        #expect(isDone)
        let together = [["BGSAVE"], ["SAVE"], ["BGSAVE", "SCHEDULE"], ["BGREWRITEAOF"]]
        try redis.client.send(
            together.flatMap { command in RESPCaller.bytes(command.map { Array($0.utf8) }) })
        #expect(RESPCaller.text(try redis.receive()) == "Background saving started")
        #expect(RESPCaller.text(try redis.receive()) == inProgress)
        #expect(RESPCaller.text(try redis.receive()) == inProgress)
        #expect(
            RESPCaller.text(try redis.receive()) == "Background append only file rewriting started")
        let isOver = try becomes {
            try figure("rdb_bgsave_in_progress", "persistence", redis) == "0"
                && figure("aof_rewrite_in_progress", "persistence", redis) == "0"
        }
        #expect(isOver)
        #expect(try figure("aof_rewrites", "persistence", redis) == "1")

        #expect(try redis.call("MULTI") == "OK")
        #expect(try redis.call("BGSAVE") == "QUEUED")
        #expect(try redis.call("BGREWRITEAOF") == "QUEUED")
        #expect(
            try redis.call("EXEC")
                == "[Background saving scheduled Background append only file rewriting scheduled]")
        #expect(try redis.call("MULTI") == "OK")
        #expect(
            try redis.call("SAVE") == "-ERR Command not allowed inside a transaction")
        #expect(
            try redis.call("EXEC")
                == "-EXECABORT Transaction discarded because of previous errors.")
        #expect(server.isHealthy)
    }

    @Test(arguments: NodeConfig.few)
    func `others are served while one waits for SAVE, and its next command waits`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        #expect(try redis.call("SET", "a", "1") == "OK")
        // A file that can't be opened before somebody reads it takes as long as we like.
        let file = server.directory + "/dump.rdb.new"
        try #require(mkfifo(file, 0o600) == 0)
        try redis.client.send(
            RESPCaller.bytes([Array("SAVE".utf8)])
                + RESPCaller.bytes([Array("PING".utf8)]))
        let other = try RESPCaller(server)
        let isSaving = try becomes {
            try figure("rdb_bgsave_in_progress", "persistence", other) == "1"
        }
        #expect(isSaving)
        #expect(try other.call("SAVE") == "-ERR Background save already in progress")
        #expect(try other.call("BGSAVE") == "-ERR Background save already in progress")
        #expect(try other.call("SET", "a", "2") == "OK")
        var waiting = pollfd(fd: redis.client.fd, events: Int16(POLLIN), revents: 0)
        #expect(poll(&waiting, 1, 0) == 0)

        // What is no file can't be synced, which is an error like any of the disk's.
        let bytes = try #require(fileBytes(file))
        #expect(bytes.starts(with: Array("REDIS0010".utf8)))
        #expect(RESPCaller.text(try redis.receive()) == "-ERR")
        #expect(RESPCaller.text(try redis.receive()) == "PONG")
        #expect(try figure("rdb_last_bgsave_status", "persistence", other) == "err")
        #expect(server.log.contains("save failed"))
        #expect(!entries(of: server.directory).contains("dump.rdb"))
        #expect(try redis.call("SAVE") == "OK")
        #expect(try figure("rdb_last_bgsave_status", "persistence", other) == "ok")
        #expect(permissions(server.directory + "/dump.rdb") == 0o600)
        #expect(!entries(of: server.directory).contains("dump.rdb.new"))
    }

    @Test(arguments: NodeConfig.few)
    func `a drain waits for a SAVE that is under way`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        let file = server.directory + "/dump.rdb.new"
        try #require(mkfifo(file, 0o600) == 0)
        try redis.send("SAVE")
        let other = try RESPCaller(server)
        let isSaving = try becomes {
            try figure("rdb_bgsave_in_progress", "persistence", other) == "1"
        }
        #expect(isSaving)
        server.signal(SIGTERM)
        #expect(becomes { server.log.contains("draining") })
        #expect(fileBytes(file) != nil)
        #expect(RESPCaller.text(try redis.receive()) == "-ERR")
        #expect(server.waitForExit() == .code(0))
    }

    @Test(arguments: NodeConfig.few)
    func `LASTSAVE and INFO tell what was saved, when, and what has changed since`(
        _ config: NodeConfig
    ) throws {
        let before = wallClockMs() / 1000
        let server = try config.start()
        let redis = try RESPCaller(server)
        #expect(try figure("loading", "persistence", redis) == "0")
        let started = try #require(Int(try redis.call("LASTSAVE")))
        #expect(started >= before - 1)
        #expect(try figure("rdb_last_save_time", "persistence", redis) == "\(started)")
        #expect(try figure("rdb_last_bgsave_time_sec", "persistence", redis) == "-1")
        for number in 0..<100 {
            let life = number < 10 ? ["PX", "99999999"] : []
            #expect(try redis.call(["SET", "k\(number)", "v"] + life) == "OK")
        }
        #expect(try redis.call("SELECT", "3") == "OK")
        #expect(try redis.call("SET", "elsewhere", "v") == "OK")
        #expect(try figure("rdb_changes_since_last_save", "persistence", redis) == "101")
        let first = try #require(try figure("db0", "keyspace", redis))
        #expect(first.hasPrefix("keys=100,expires=10,avg_ttl=99"))
        #expect(try figure("db3", "keyspace", redis) == "keys=1,expires=0,avg_ttl=0")
        #expect(try redis.call("SAVE") == "OK")
        #expect(try figure("rdb_changes_since_last_save", "persistence", redis) == "0")
        #expect(try figure("rdb_saves", "persistence", redis) == "1")
        let saved = try #require(Int(try redis.call("LASTSAVE")))
        #expect(saved >= started && saved <= wallClockMs() / 1000)
        #expect(try redis.call("DEL", "elsewhere") == "1")
        #expect(try figure("rdb_changes_since_last_save", "persistence", redis) == "1")
        #expect(try figure("db3", "keyspace", redis) == nil)
        // Records that are overwritten, persisted and expired are counted out.
        #expect(try redis.call("SELECT", "0") == "OK")
        #expect(try redis.call("PERSIST", "k0") == "1")
        #expect(try redis.call("SET", "k1", "v") == "OK")
        #expect(try redis.call("DEL", "k2") == "1")
        #expect(try redis.call("PEXPIRE", "k3", "1") == "1")
        let isGone = try becomes {
            try figure("db0", "keyspace", redis)?.hasPrefix("keys=98,expires=6,") == true
        }
        #expect(isGone)
        #expect(try figure("expired_keys", "stats", redis) == "1")
        // A new start has lost nothing, so it owes no save.
        server.drain()
        let restarted = try config.start(directory: server.directory)
        let again = try RESPCaller(restarted)
        let isBack = try becomes {
            try figure("db0", "keyspace", again)?.hasPrefix("keys=98,expires=6,") == true
        }
        #expect(isBack)
        #expect(try figure("rdb_changes_since_last_save", "persistence", again) == "0")
        #expect(restarted.isHealthy)
    }

    @Test func `CONFIG tells what the node was started with`() throws {
        let options = [
            "--fsync", "always", "--dbfilename", "kept.rdb", "--max-memory", "64MiB", "--eviction",
            "lru", "--max-value", "1MiB",
        ]
        let server = try Server.start(options)
        let redis = try RESPCaller(server)
        let directory = try #require(realpath(server.directory, nil))
        defer { free(directory) }
        for (name, value) in [
            ("appendonly", "yes"), ("appendfsync", "always"), ("save", ""),
            ("dbfilename", "kept.rdb"), ("maxmemory", "67108864"),
            ("maxmemory-policy", "allkeys-lru"), ("proto-max-bulk-len", "1048576"),
            ("dir", String(cString: directory)), ("databases", "16"), ("port", "\(server.port)"),
        ] {
            #expect(try redis.call("CONFIG", "GET", name) == "[\(name) \(value)]")
        }
        #expect(try figure("aof_enabled", "persistence", redis) == "1")
        #expect(try figure("maxmemory_human", "memory", redis) == "64.00M")
        #expect(
            try redis.call("CONFIG", "SET", "dir", "/tmp")
                == "-ERR CONFIG SET failed (possibly related to argument 'dir') - can't set protected config"
        )
        #expect(try redis.call("SAVE") == "OK")
        #expect(entries(of: server.directory).contains("kept.rdb"))
    }

    @Test(arguments: NodeConfig.few)
    func `the admin alone saves, where there is one`(_ config: NodeConfig) throws {
        let server = try config.start(environment: ["ADMIN_PASSWORD=the operator's"])
        let redis = try RESPCaller(server)
        let saving = [
            ["SAVE"], ["BGSAVE"], ["BGREWRITEAOF"],
            ["CONFIG", "SET", "notify-keyspace-events", "KEA"],
        ]
        for command in saving { #expect(try redis.call(command).hasPrefix("-NOPERM ")) }
        #expect(try Int(redis.call("LASTSAVE")) != nil)
        #expect(!entries(of: server.directory).contains("dump.rdb"))
        #expect(try redis.call("AUTH", "admin", "the operator's") == "OK")
        for command in saving {
            let reply = try redis.call(command)
            #expect(!reply.hasPrefix("-"), "\(command): \(reply)")
            let isDone = try becomes {
                try figure("rdb_bgsave_in_progress", "persistence", redis) == "0"
            }
            #expect(isDone)
        }
    }
}

/// The same data on both sides of a file that a serving node wrote.
@Suite("What a serving node saves, in Redis", .needsRedis)
struct SavedInRedisTests {
    private func arguments(_ text: [String]) -> [[UInt8]] { text.map { Array($0.utf8) } }

    /// Asks a node many things and takes the replies as redis-server would give them.
    private func replies(_ redis: RESPCaller, _ commands: [[[UInt8]]]) throws -> [RedisReply] {
        func plain(_ value: RESPValue) -> RedisReply {
            switch value {
            case .simple(let bytes), .bulk(let bytes): .text(bytes)
            case .integer(let number): .number(number)
            case .array(let values): .list(values.map(plain))
            case .error(let bytes): .error(String(decoding: bytes, as: UTF8.self))
            default: .none
            }
        }
        var all: [RedisReply] = []
        for start in stride(from: 0, to: commands.count, by: 100) {
            let some = commands[start..<min(start + 100, commands.count)]
            try redis.client.send(some.flatMap { RESPCaller.bytes($0) })
            for _ in some { all.append(plain(try redis.receive())) }
        }
        return all
    }

    /// What is asked of every key of every database on either side.
    private func questions(_ redis: RESPCaller) throws -> [[[UInt8]]] {
        var queries: [[[UInt8]]] = []
        for database in 0..<16 {
            queries.append(arguments(["SELECT", "\(database)"]))
            queries.append(arguments(["DBSIZE"]))
            guard try redis.call("SELECT", "\(database)") == "OK",
                case .list(let keys) = try replies(redis, [arguments(["KEYS", "*"])])[0]
            else { continue }
            for case .text(let key) in keys {
                let name = [Array("TYPE".utf8), key]
                guard case .text(let type) = try replies(redis, [name])[0] else { continue }
                queries.append(name)
                queries.append([Array("PEXPIRETIME".utf8), key])
                queries.append(
                    type == Array("list".utf8)
                        ? [Array("LRANGE".utf8), key] + arguments(["0", "-1"])
                        : [Array("GET".utf8), key])
            }
        }
        return queries
    }

    @Test(arguments: [
        NodeConfig(io: .uring, shards: 1), NodeConfig(io: .epoll, shards: 2),
        NodeConfig(io: .uring, shards: 4),
    ])
    func `redis-server holds what SAVE wrote, key by key, and a node what redis-server saves`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        var dice = SeededRandom()
        func bytes(_ count: Int) -> [UInt8] {
            (0..<count).map { _ in .random(in: 0...255, using: &dice) }
        }
        var commands: [[[UInt8]]] = []
        for database in [0, 1, 15] {
            commands.append(arguments(["SELECT", "\(database)"]))
            for number in 0..<(isSoak ? 400 : 100) {
                // The second colon keeps a chance byte from making one key another.
                let key = Array("key:\(number):".utf8) + bytes(number % 7)
                switch number % 5 {
                case 0: commands.append([Array("SET".utf8), key, bytes(number)])
                case 1: commands.append([Array("SET".utf8), key, Array("\(number - 200)".utf8)])
                case 2:
                    let text = [UInt8](repeating: 0x61, count: number * 20)
                    commands.append([Array("SET".utf8), key, text])
                default:
                    let elements = (0..<number % 90 + 1).map {
                        $0 % 3 == 0 ? Array("\($0 * number)".utf8) : bytes($0)
                    }
                    commands.append([Array("RPUSH".utf8), key] + elements)
                    commands.append([Array("LPUSH".utf8), key, bytes(10_000)])
                }
                guard number % 4 == 0 else { continue }
                commands.append(
                    [Array("PEXPIREAT".utf8), key] + arguments(["\(4_000_000_000_000 + number)"]))
            }
        }
        for reply in try replies(redis, commands) {
            if case .error(let text) = reply { Issue.record("\(text)") }
        }
        let token = try server.token("alice", "alice's secret")
        let web = Caller(try server.connect(), token)
        #expect(try web.put("/key/word", #""a \"b\"\n☃""#).status == 201)
        #expect(try web.put("/key/object", #"{"a":[1,2]}"#).status == 201)
        #expect(try web.put("/notes/key/left", "1").status == 201)
        #expect(try web.put("/db16/key/left", "1").status == 201)
        #expect(try redis.call("SAVE") == "OK")
        #expect(becomes { server.log.contains("not saved records=2") })

        let queries = try questions(redis)
        let expected = try replies(redis, queries)
        let dump = try #require(fileBytes(server.directory + "/dump.rdb"))
        let other = try RedisServer.start(
            ["--sanitize-dump-payload", "yes"], dump: dump)
        let isSame = try other.call(all: queries) == expected
        #expect(isSame)
        #expect(queries.count > 3 * 300)

        // And back: what redis-server makes of it is what a new node takes in.
        #expect(try other.call("SAVE").string == "OK")
        let directory = try Server.temporaryDirectory()
        defer { Server.removeTree(directory) }
        try write(try #require(fileBytes(other.dumpFile)), to: directory + "/dump.rdb")
        let again = try config.start(directory: directory)
        let isBack = try replies(try RESPCaller(again), queries) == expected
        #expect(isBack)
    }

    private let keys = 5000
    private let padding = String(repeating: ".", count: 300)

    /// Writes every key once more.
    private func change(round: Int, _ caller: RESPCaller) throws {
        var commands: [[[UInt8]]] = []
        for key in 0..<keys {
            commands.append(arguments(["SET", "k\(key)", "\(round) \(padding)"]))
            // Keys that come and go, a thousand at a time.
            let temporary = "passing\(key % 1000)"
            commands.append(
                arguments(round % 2 == 0 ? ["SET", temporary, "\(round) "] : ["DEL", temporary]))
        }
        commands.append(arguments(["RPUSH", "list", "\(round)"]))
        for reply in try replies(caller, commands) {
            if case .error(let text) = reply { throw Refused(text: text) }
        }
    }

    @Test(arguments: [
        NodeConfig(io: .uring, shards: 1), NodeConfig(io: .epoll, shards: 2),
        NodeConfig(io: .uring, shards: 4),
    ])
    func `a dump written amid writes has each key once, as it was at some moment meanwhile`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        try change(round: 1, redis)
        let port = server.port
        for _ in 0..<(isSoak ? 20 : 3) {
            let first = try #require(
                Int(try redis.call("GET", "k\(keys - 1)").prefix { $0 != " " }))
            let rounds = try atOnce(2) { thread in
                let caller = try RESPCaller(port: port)
                if thread == 1 {
                    _ = try caller.call("SAVE")
                    return 0
                }
                var round = first
                for _ in 0..<4 {
                    round += 1
                    try change(round: round, caller)
                }
                return round
            }
            let dump = try #require(fileBytes(server.directory + "/dump.rdb"))
            let other = try RedisServer.start(
                ["--sanitize-dump-payload", "yes"], dump: dump)
            let held = try other.call(all: (0..<keys).map { arguments(["GET", "k\($0)"]) })
            for (key, reply) in held.enumerated() {
                let round = reply.string.flatMap { Int($0.prefix { $0 != " " }) } ?? 0
                let isWhole = reply.string?.hasSuffix(padding) == true
                if isWhole, round >= first, round <= rounds[0] { continue }
                Issue.record("k\(key) is \(reply), of rounds \(first) to \(rounds[0])")
                return
            }
            let list = try other.call("LRANGE", "list", "0", "-1").items ?? []
            #expect(list.map(\.string) == (1...max(1, list.count)).map { "\($0)" })
            #expect(list.count >= first && list.count <= rounds[0])
        }
    }

    private struct Refused: Error { let text: String }
}
