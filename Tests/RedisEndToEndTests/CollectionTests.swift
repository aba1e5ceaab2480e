import Glibc
import TestClient
import Testing

/// Hashes, sets and sorted sets as Redis clients use them, and as a browser sees them. What each command
/// replies is compared with redis-server in Tests/System/differential.
@Suite("Hashes, sets and sorted sets over RESP and HTTP") struct CollectionTests {
    @Test(arguments: [1, 4])
    func `a reply is refused before it takes more memory than clients have`(_ shards: Int) throws {
        let server = try NodeConfig(io: .uring, shards: shards).start([
            "--client-memory", "16MiB", "--max-value", "2MiB",
        ])
        let redis = try RESPCaller(server)
        let value = String(repeating: "x", count: 100_000)
        _ = try redis.call("HSET", "user", "field", value)
        #expect(try redis.call("HMGET", "user", "field", "none") == "[\(value) nil]")
        let fields = [String](repeating: "field", count: 1000)
        #expect(try redis.call(["HMGET", "user"] + fields).hasPrefix("-OOM "))
        #expect(try redis.call("HRANDFIELD", "user", "-1000", "WITHVALUES").hasPrefix("-OOM "))
        #expect(try redis.call("HRANDFIELD", "user", "-3") == "[field field field]")
        #expect(try redis.call("HRANDFIELD", "user", "-2000000").hasPrefix("-ERR value is out of"))
    }

    @Test func `all of it is there after a kill, and after a snapshot`() throws {
        let path = try Server.temporaryDirectory()
        defer { Server.removeTree(path) }
        let config = NodeConfig(io: .uring, shards: 2)
        var server = try config.start([], directory: path + "/data")
        var redis = try RESPCaller(server)
        let fields = (0..<2000).flatMap { ["field\($0)", "value\($0)"] }
        _ = try redis.call(["HSET", "wide"] + fields)
        _ = try redis.call("HDEL", "wide", "field7", "field8")
        _ = try redis.call("HINCRBY", "wide", "count", "41")
        _ = try redis.call("HINCRBY", "wide", "count", "1")
        _ = try redis.call("EXPIRE", "wide", "100000")
        _ = try redis.call(["ZADD", "ranking"] + (0..<2000).flatMap { ["\($0 % 50)", "m\($0)"] })
        _ = try redis.call("ZINCRBY", "ranking", "100", "m1")
        _ = try redis.call("ZREMRANGEBYRANK", "ranking", "0", "99")
        _ = try redis.call("SADD", "small", "a", "b", "c")
        _ = try redis.call("SREM", "small", "b")
        let questions = [
            ["HLEN", "wide"], ["HGET", "wide", "count"], ["HGET", "wide", "field7"],
            ["ZCARD", "ranking"], ["ZREVRANGE", "ranking", "0", "9", "WITHSCORES"],
            ["ZRANK", "ranking", "m60"], ["SMEMBERS", "small"],
        ]
        let before = try questions.map { try redis.call($0) }
        #expect(before[0] == "1999" && before[1] == "42" && before[3] == "1900")
        for round in 0..<2 {
            if round == 1 { #expect(try redis.call("SAVE") == "OK") }
            server.signal(SIGKILL)
            _ = server.waitForExit()
            server = try config.start([], directory: path + "/data")
            redis = try RESPCaller(server)
            #expect(try questions.map { try redis.call($0) } == before)
            #expect(try Int(redis.call("TTL", "wide")) ?? 0 > 99_000)
        }
    }

    @Test func `a browser sees them as JSON`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        let redis = try RESPCaller(server)
        _ = try redis.call("HSET", "user", "name", "Ada", "age", "36")
        _ = try redis.call("SADD", "tags", "red", "\"blue\"")
        _ = try redis.call("ZADD", "ranking", "2.5", "bob", "1", "alice")
        func value(_ key: String) throws -> String {
            let text = expect(200, try Caller(try server.connect(), nil).get("/key/\(key)")).text
            let start = try #require(text.firstRange(of: "\"value\":")).upperBound
            return String(
                text[start..<(try #require(text.firstRange(of: ",\"version\""))).lowerBound])
        }
        #expect(try value("user") == #"{"name":"Ada","age":"36"}"#)
        #expect(try value("tags") == #"["red","\"blue\""]"#)
        #expect(
            try value("ranking")
                == #"[{"member":"alice","score":1},{"member":"bob","score":2.5}]"#)
    }

    // MARK: Waiting

    private static func names(_ count: Int) -> [String] { (0..<count).map { "queue\($0)" } }

    /// Waits until a client stands in line: what it waits for is pushed after that.
    private func whenBlocked(_ count: Int, _ redis: RESPCaller) throws {
        try eventually {
            try redis.call("INFO", "clients").contains("blocked_clients:\(count)\r\n")
        }
    }

    @Test(arguments: [1, 2, 4])
    func `whoever waits first is served first, on one key and on many`(_ shards: Int) throws {
        let server = try NodeConfig(io: .uring, shards: shards).start()
        let pusher = try RESPCaller(server)
        let waiters = try (0..<4).map { _ in try RESPCaller(server) }
        for (number, waiter) in waiters.enumerated() {
            // Every other one waits for queues on all shards.
            let others = number % 2 == 0 ? [] : Self.names(9)
            try waiter.client.send(
                RESPCaller.bytes((["BLPOP", "jobs"] + others + ["0"]).map { Array($0.utf8) }))
            try whenBlocked(number + 1, pusher)
        }
        for number in 0..<4 {
            #expect(try pusher.call("RPUSH", "jobs", "job\(number)") == "1")
            #expect(RESPCaller.text(try waiters[number].receive()) == "[jobs job\(number)]")
        }
        try whenBlocked(0, pusher)
        #expect(try pusher.call("LLEN", "jobs") == "0")
    }

    @Test func `a client that waits is told when its time is over, or the element is there`() throws
    {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        let (one, other) = (try RESPCaller(server), try RESPCaller(server))
        #expect(try one.call("BLPOP", "none", "0.05") == "nil")
        #expect(try one.call(["BRPOP"] + Self.names(8) + ["0.05"]) == "nil")
        #expect(try one.call("BLPOP", "none", "-1") == "-ERR timeout is negative")
        // What follows on the connection waits, too.
        try one.send("BZPOPMIN", "ranking", "0")
        try one.send("SET", "after", "1")
        try whenBlocked(1, other)
        #expect(try other.call("GET", "after") == "nil")
        _ = try other.call("ZADD", "ranking", "2", "b", "1", "a")
        #expect(RESPCaller.text(try one.receive()) == "[ranking a 1]")
        #expect(RESPCaller.text(try one.receive()) == "OK")
        try one.send("BLMOVE", "from", "to", "LEFT", "RIGHT", "0")
        try whenBlocked(1, other)
        _ = try other.call("RPUSH", "from", "x")
        #expect(RESPCaller.text(try one.receive()) == "x")
        #expect(try other.call("LRANGE", "to", "0", "-1") == "[x]")
        // Inside MULTI nobody waits.
        _ = try one.call("MULTI")
        _ = try one.call("BLPOP", "none", "0")
        #expect(try one.call("EXEC") == "[nil]")
    }

    @Test(arguments: [1, 2])
    func `a client waits for at most 1024 keys`(_ shards: Int) throws {
        let server = try NodeConfig(io: .uring, shards: shards).start()
        let redis = try RESPCaller(server)
        defer { withExtendedLifetime(server) {} }
        #expect(try redis.call(["BLPOP"] + Self.names(1024) + ["0.01"]) == "nil")
        #expect(
            try redis.call(["BLPOP"] + Self.names(1025) + ["0.01"])
                == "-ERR a blocking command takes at most 1024 keys")
        // LMPOP does not wait, and looks at all of them.
        _ = try redis.call("RPUSH", "queue1999", "a")
        #expect(
            try redis.call(["LMPOP", "2000"] + Self.names(2000) + ["LEFT", "COUNT", "2"])
                == "[queue1999 [a]]")
    }

    @Test func `what a transaction adds and takes away wakes nobody`() throws {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        let (one, other) = (try RESPCaller(server), try RESPCaller(server))
        try one.send("BLPOP", "jobs", "0")
        try whenBlocked(1, other)
        for command in [["MULTI"], ["RPUSH", "jobs", "a"], ["DEL", "jobs"], ["EXEC"]] {
            _ = try other.call(command)
        }
        _ = try other.call("RPUSH", "jobs", "b")
        #expect(RESPCaller.text(try one.receive()) == "[jobs b]")
    }

    @Test(arguments: [["BLPOP", "jobs", "0"], ["BLPOP"] + names(8) + ["jobs", "0"]])
    func `an element is not lost on a client that has left`(_ command: [String]) throws {
        let server = try NodeConfig(io: .uring, shards: 2).start()
        let other = try RESPCaller(server)
        do {
            let gone = try RESPCaller(server)
            try gone.client.send(RESPCaller.bytes(command.map { Array($0.utf8) }))
            try whenBlocked(1, other)
            gone.client.close()
        }
        try whenBlocked(0, other)
        _ = try other.call("RPUSH", "jobs", "a")
        #expect(try other.call("LLEN", "jobs") == "1")
    }

    @Test(arguments: IODriver.allCases, [["jobs"], names(8) + ["jobs"]])
    func `an element is not lost on a client that sent more and has left`(
        _ io: IODriver, _ keys: [String]
    ) throws {
        let server = try NodeConfig(io: io, shards: 2).start()
        let (gone, other) = (try RESPCaller(server), try RESPCaller(server))
        try gone.send(["BLPOP"] + keys + ["0"])
        try whenBlocked(1, other)
        try gone.send("ECHO", String(repeating: "x", count: 300_000))
        gone.client.close()
        try whenBlocked(0, other)
        #expect(try other.call("RPUSH", "jobs", "a") == "1")
        #expect(try other.call("LLEN", "jobs") == "1")
        // A client that sends too much to be watched is told so.
        try other.send(["BLPOP"] + keys.dropLast() + ["none", "0"])
        try other.send("EXISTS", String(repeating: "x", count: 1 << 20))
        #expect(
            RESPCaller.text(try other.receive()).hasPrefix("-UNBLOCKED a blocked client may send"))
        #expect(RESPCaller.text(try other.receive()) == "0")
        #expect(server.isHealthy)
    }

    @Test(arguments: [1, 2])
    func `clients that wait for many keys count against the client memory`(_ shards: Int) throws {
        let server = try NodeConfig(io: .epoll, shards: shards).start([
            "--client-memory", "1MiB", "--max-value", "64KiB",
        ])
        let (command, other) = (["BLPOP"] + Self.names(1000) + ["queue0"], try RESPCaller(server))
        let waiters = [try RESPCaller(server), try RESPCaller(server)]
        for (number, waiter) in waiters.enumerated() {
            try waiter.send(command + ["0"])
            try whenBlocked(number + 1, other)
        }
        #expect(try other.call(command + ["0"]).hasPrefix("-OOM"))
        #expect(try other.call("BLPOP", "jobs", "0.01") == "nil")
        waiters[0].client.close()
        try whenBlocked(1, other)
        #expect(try other.call(command + ["0.01"]) == "nil")
        _ = try other.call("RPUSH", "queue999", "a")
        #expect(RESPCaller.text(try waiters[1].receive()) == "[queue999 a]")
        #expect(server.isHealthy)
    }

    @Test(.alsoMeasures)
    func `clients that leave long queues together do not hold up the others`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let (command, other) = (["BLPOP"] + Self.names(1000) + ["0"], try RESPCaller(server))
        let waiters = try (0..<200).map { _ in try RESPCaller(server) }
        let start = server.stats.ticks
        for waiter in waiters { try waiter.send(command) }
        try whenBlocked(200, other)
        let entered = server.stats.ticks
        for waiter in waiters.dropLast() { waiter.client.close() }
        try whenBlocked(1, other)
        if isMeasuring { #expect(server.stats.ticks - entered <= 5 + (entered - start) / 2) }
        _ = try other.call("RPUSH", "queue500", "a")
        #expect(RESPCaller.text(try waiters[199].receive()) == "[queue500 a]")
    }

    @Test(arguments: [3, 500])
    func `ZADD of the score that a member has changes nothing`(count: Int) throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let redis = try RESPCaller(server)
        _ = try redis.call(["ZADD", "z"] + (0..<count).flatMap { ["\($0)", "m\($0)"] })
        for (score, name, added, exec) in [
            ("2", "m2", "0", "[]"), ("-0", "m0", "0", "[]"), ("-1.5", "m2", "0", "nil"),
            ("-300", "new", "1", "nil"),
        ] {
            _ = try redis.call("WATCH", "z")
            #expect(try redis.call("ZADD", "z", score, name) == added)
            _ = try redis.call("MULTI")
            #expect(try redis.call("EXEC") == exec)
        }
        #expect(try redis.call("ZRANGE", "z", "0", "3") == "[new m2 m0 m1]")
        #expect(server.isHealthy)
    }
}
