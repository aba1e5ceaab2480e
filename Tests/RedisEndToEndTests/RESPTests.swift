import TestClient
import Testing
import Wire

@Suite("RESP on the main port") struct RESPTests {
    @Test(arguments: NodeConfig.allCases)
    func `what RESP writes HTTP reads, and the other way round`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        let web = try server.connect()
        #expect(try redis.call("SET", "greeting", "hello") == "OK")
        let shown = try web.request("GET", "/key/greeting")
        #expect(shown.text.contains("\"value\":\"hello\""))
        let token = try server.token("alice", "alice's secret")
        let mine = Caller(web, token)
        _ = try mine.put("/key/word", #""a \"b\"\n""#)
        _ = try mine.put("/key/object", #"{"a":[1,2]}"#)
        #expect(try redis.call("GET", "word") == "a \"b\"\n")
        #expect(try redis.call("STRLEN", "word") == "6")
        #expect(try redis.call("GET", "object") == #"{"a":[1,2]}"#)
        #expect(try redis.call("SET", "word", "x") == "-NOPERM No permissions to access a key")
        #expect(try redis.call("RPUSH", "list", "a", "b\"", "c") == "3")
        let list = try web.request("GET", "/key/list")
        #expect(list.text.contains(#""value":["a","b\"","c"]"#))
        #expect(server.isHealthy)
    }

    @Test(arguments: NodeConfig.allCases)
    func `a deep pipeline is answered in order, however it was cut`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        var bytes: [UInt8] = []
        let count = 3000
        for number in 0..<count {
            bytes += RESPCaller.bytes(
                [Array("SET".utf8), Array("k\(number)".utf8), Array("v\(number)".utf8)])
            bytes += RESPCaller.bytes([Array("GET".utf8), Array("k\(number)".utf8)])
        }
        let sent = bytes
        _ = try atOnce(2) { thread in
            guard thread == 0 else {
                for number in 0..<count {
                    #expect(RESPCaller.text(try redis.receive()) == "OK")
                    #expect(RESPCaller.text(try redis.receive()) == "v\(number)")
                }
                return
            }
            var at = 0
            var piece = 1
            while at < sent.count {
                let end = min(sent.count, at + piece)
                try redis.client.send(Array(sent[at..<end]))
                at = end
                piece = piece % 997 + 31
            }
        }
        #expect(try redis.call("DBSIZE") == "\(count)")
    }

    @Test(arguments: NodeConfig.few)
    func `a value of megabytes goes in and out`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        let value = String(repeating: "0123456789abcdef", count: 250_000)
        #expect(try redis.call("SET", "big", value) == "OK")
        #expect(try redis.call("GET", "big") == value)
        #expect(try redis.call("APPEND", "big", "!") == "\(value.utf8.count + 1)")
    }

    @Test(arguments: [
        ("*1\r\n$x\r\n", "-ERR Protocol error: invalid bulk length"),
        ("*a\r\n", "-ERR Protocol error: invalid multibulk length"),
        ("*1\r\n+OK\r\n", "-ERR Protocol error: expected '$', got '+'"),
        ("$4\r\nPING\r\n", "-ERR Protocol error: expected '*', got '$'"),
        ("*1\r\n$4\r\nPING\r\nPING\r\n", "PONG"),
    ])
    func `what is no protocol is told so, and the connection ends`(
        _ sent: String, _ reply: String
    ) throws {
        let server = try NodeConfig.few[0].start()
        let redis = try RESPCaller(server)
        try redis.client.send(sent)
        #expect(RESPCaller.text(try redis.receive()) == reply)
        if reply == "PONG" {
            #expect(
                RESPCaller.text(try redis.receive()) == "-ERR Protocol error: expected '*', got 'P'"
            )
        }
        #expect(redis.client.waitForEnd().isOver)
    }

    @Test func `lines of words are for the port that speaks nothing else`() throws {
        let server = try Server.start(["--resp", "127.0.0.1:0"])
        let port = try server.respPort()
        let redis = try RESPCaller(port: port)
        try redis.client.send("SET a \"b c\"\r\nGET a\r\n")
        #expect(RESPCaller.text(try redis.receive()) == "OK")
        #expect(RESPCaller.text(try redis.receive()) == "b c")
    }

    /// As `redis-benchmark`, `redis-cli --pipe` and health checks of load balancers send them.
    @Test(arguments: NodeConfig.few)
    func `a line of words is answered on the main port, however it was split`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        for pieces in [["PING\r\n"], ["P", "IN", "G", "\r", "\n"], ["ping", "\n"]] {
            let redis = try RESPCaller(server)
            for piece in pieces { try redis.client.send(piece) }
            #expect(RESPCaller.text(try redis.receive()) == "PONG")
            try redis.client.send("SET a \"b c\"\r\nGET a\r\n")
            #expect(RESPCaller.text(try redis.receive()) == "OK")
            #expect(RESPCaller.text(try redis.receive()) == "b c")
        }
        let get = try RESPCaller(server)
        try get.client.send("GET a\r\n")
        #expect(RESPCaller.text(try get.receive()) == "b c")
        let web = try server.connect()
        for piece in ["G", "ET", " ", "/health HT", "TP/1.1\r\nHost: a\r\n\r\n"] {
            try web.send(piece)
        }
        expect(200, try web.reply())
    }

    @Test func `nobody is served from elsewhere without saying who they are`() throws {
        let server = try Server.start(["--resp", "0.0.0.0:0", "--signup", "open"])
        let port = try server.respPort()
        _ = try server.token("alice", "alice's secret")
        let redis = try RESPCaller(port: port)
        #expect(try redis.call("GET", "a").hasPrefix("-DENIED "))
        #expect(try redis.call("AUTH", "alice", "wrong secret").hasPrefix("-WRONGPASS "))
        #expect(try redis.call("AUTH", "nobody", "some secret").hasPrefix("-WRONGPASS "))
        let long = String(repeating: "x", count: 300_000)
        #expect(try RESPCaller(server).call("AUTH", "alice", long).hasPrefix("-WRONGPASS "))
        #expect(try redis.call("AUTH", "alice", "alice's secret") == "OK")
        #expect(try redis.call("SET", "hers", "1") == "OK")
        let other = try RESPCaller(server)
        #expect(try other.call("SET", "hers", "2") == "-NOPERM No permissions to access a key")
        #expect(try other.call("DEL", "hers") == "-NOPERM No permissions to access a key")
        #expect(try other.call("GET", "hers") == "1")
        let greeted = try RESPCaller(port: port)
        #expect(
            try greeted.call("HELLO", "3", "AUTH", "alice", "alice's secret").contains("proto:3"))
        #expect(try greeted.call("GET", "none") == "nil")
    }

    @Test func `the least rank that LPOS can be given is the first match from the end`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        #expect(try redis.call("RPUSH", "list", "a", "b", "a", "c") == "4")
        #expect(try redis.call("LPOS", "list", "a", "RANK", "\(Int64.min)") == "2")
        #expect(try redis.call("LPOS", "list", "a", "RANK", "\(Int64.min + 1)") == "nil")
    }

    /// `LINDEX list -9223372036854775808` ended the node.
    @Test func `an index as far away as a number can say is no element`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        #expect(try redis.call("RPUSH", "list", "a", "b") == "2")
        for index in [Int64.min, -3, 2, Int64.max] {
            #expect(try redis.call("LINDEX", "list", "\(index)") == "nil")
            #expect(try redis.call("LSET", "list", "\(index)", "x") == "-ERR index out of range")
        }
    }

    @Test func `an end as far away as a number can say is told like any other`() throws {
        let server = try NodeConfig.few[0].start()
        let redis = try RESPCaller(server)
        #expect(try redis.call("SET", "a", "1", "PXAT", "9223372036854775807") == "OK")
        #expect(try redis.call("PEXPIRETIME", "a") == "9223372036854775807")
        #expect(try redis.call("EXPIRETIME", "a") == "9223372036854776")
        #expect(try redis.call("TTL", "a").hasPrefix("92233"))
        #expect(server.isHealthy)
    }

    @Test(arguments: NodeConfig.few)
    func `the admin alone empties the node, where there is one`(_ config: NodeConfig) throws {
        let server = try config.start(environment: ["ADMIN_PASSWORD=the operator's"])
        let redis = try RESPCaller(server)
        #expect(try redis.call("SET", "a", "1") == "OK")
        #expect(try redis.call("FLUSHALL").hasPrefix("-NOPERM "))
        #expect(try redis.call("AUTH", "admin", "the operator's") == "OK")
        #expect(try redis.call("FLUSHALL") == "OK")
        #expect(try redis.call("DBSIZE") == "0")
    }

    @Test(arguments: NodeConfig.few)
    func `what was written over RESP is there after a kill`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        for number in 0..<200 {
            _ = try redis.call("SET", "k\(number)", "v\(number)")
            _ = try redis.call("RPUSH", "list", "\(number)")
            if number % 3 == 0 { _ = try redis.call("LPOP", "list") }
        }
        _ = try redis.call("DEL", "k7")
        let list = try redis.call("LRANGE", "list", "0", "-1")
        server.crash()
        let again = try config.start(directory: server.directory)
        #expect(becomes { (try? RESPCaller(again).call("PING")) == "PONG" })
        #expect(becomes { (try? RESPCaller(again).call("DBSIZE")) == "200" })
        let after = try RESPCaller(again)
        #expect(try after.call("LRANGE", "list", "0", "-1") == list)
        #expect(try after.call("GET", "k7") == "nil")
        #expect(try after.call("GET", "k8") == "v8")
    }

    @Test func `channels and patterns are no longer than keys`() throws {
        let server = try NodeConfig.few[0].start()
        let redis = try RESPCaller(server)
        let refusal = "-ERR a channel or a pattern must be at most 1024 bytes"
        let long = String(repeating: "a", count: 1025)
        #expect(try redis.call("PSUBSCRIBE", long) == refusal)
        #expect(try redis.call("PUBLISH", long, "hello") == refusal)
        #expect(try redis.call("KEYS", long) == refusal)
        #expect(try redis.call("SCAN", "0", "MATCH", long) == refusal)
        #expect(try redis.call("PUBLISH", "news", long) == "0")
    }

    @Test func `a transaction of reads in the middle of a long list is answered`() throws {
        let server = try NodeConfig.few[0].start()
        let redis = try RESPCaller(server)
        let elements = (0..<100_000).map { "\($0)" }
        try redis.client.send(
            RESPCaller.bytes((["RPUSH", "list"] + elements).map { Array($0.utf8) }))
        #expect(RESPCaller.text(try redis.receive()) == "100000")
        #expect(try redis.call("MULTI") == "OK")
        for _ in 0..<20 { #expect(try redis.call("LRANGE", "list", "50000", "50000") == "QUEUED") }
        try redis.send("EXEC")
        guard case .array(let replies) = try redis.receive() else {
            Issue.record("EXEC answered something else")
            return
        }
        #expect(replies.count == 20)
        for reply in replies {
            guard case .array(let found) = reply else {
                Issue.record("LRANGE answered something else")
                return
            }
            #expect(found.map { RESPCaller.text($0) } == ["50000"])
        }
    }

    @Test(arguments: NodeConfig.few)
    func `SCAN meets every key that is there all the while`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        for number in 0..<3000 { try redis.send("SET", "old\(number)", "1") }
        for _ in 0..<3000 { _ = try redis.receive() }
        var seen: Set<String> = []
        var cursor = "0"
        var grown = 0
        repeat {
            try redis.send("SCAN", cursor, "COUNT", "100")
            guard case .array(let parts) = try redis.receive(), case .bulk(let next) = parts[0],
                case .array(let keys) = parts[1]
            else {
                Issue.record("SCAN answered something else")
                return
            }
            cursor = String(decoding: next, as: UTF8.self)
            for key in keys { seen.insert(RESPCaller.text(key)) }
            for _ in 0..<300 {
                try redis.send("SET", "new\(grown)", "1")
                grown += 1
            }
            for _ in 0..<300 { _ = try redis.receive() }
        } while cursor != "0" && grown < 100_000
        #expect((0..<3000).allSatisfy { seen.contains("old\($0)") })
    }

    @Test(arguments: NodeConfig.few)
    func `what is published is heard on every shard, and a PUT over HTTP too`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let subscribers = try (0..<4).map { _ in try RESPCaller(server) }
        for subscriber in subscribers {
            #expect(try subscriber.call("SUBSCRIBE", "news").contains("subscribe news 1"))
            #expect(
                try subscriber.call("PSUBSCRIBE", "__keyspace@0__:*").contains("psubscribe"))
        }
        let redis = try RESPCaller(server)
        #expect(try redis.call("PUBLISH", "news", "now") == "4")
        for subscriber in subscribers {
            #expect(RESPCaller.text(try subscriber.receive()) == "[message news now]")
        }
        #expect(try redis.call("CONFIG", "SET", "notify-keyspace-events", "KEA") == "OK")
        let token = try server.token("alice", "alice's secret")
        _ = try Caller(try server.connect(), token).put("/key/told", "1")
        for subscriber in subscribers {
            #expect(
                RESPCaller.text(try subscriber.receive())
                    == "[pmessage __keyspace@0__:* __keyspace@0__:told set]")
        }
    }

    @Test(arguments: [
        NodeConfig(io: .uring, shards: 1), NodeConfig(io: .epoll, shards: 2),
        NodeConfig(io: .uring, shards: 4),
    ])
    func `clients of every shard are listed, and ended`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        #expect(try redis.call("CLIENT", "SETNAME", "asker") == "OK")
        var others = try (0..<6).map { _ in try RESPCaller(server) }
        var ids: [String] = []
        for (number, other) in others.enumerated() {
            #expect(try other.call("CLIENT", "SETNAME", "other\(number)") == "OK")
            ids.append(try other.call("CLIENT", "ID"))
        }
        #expect(Set(ids).count == 6)
        #expect(try others[5].call("SUBSCRIBE", "news").contains("subscribe news 1"))
        func names(_ command: String...) throws -> [String] {
            try redis.call(command).split(separator: "\n").compactMap { line in
                line.split(separator: " ").first { $0.hasPrefix("name=") }
                    .map { String($0.dropFirst(5)) }
            }.sorted()
        }
        let all = ["asker"] + (0..<6).map { "other\($0)" }
        #expect(try names("CLIENT", "LIST") == all)
        #expect(
            try names("CLIENT", "LIST", "ID", ids[1], ids[3], "999999") == ["other1", "other3"])
        #expect(try names("CLIENT", "LIST", "TYPE", "pubsub") == ["other5"])
        #expect(try names("CLIENT", "LIST", "TYPE", "replica") == [])
        #expect(try redis.call("CLIENT", "LIST", "TYPE", "x") == "-ERR Unknown client type 'x'")
        #expect(try redis.call("CLIENT", "LIST", "ID", "x") == "-ERR Invalid client ID")
        #expect(try redis.call("CLIENT", "LIST", "BY", "x") == "-ERR syntax error")

        #expect(try redis.call("CLIENT", "KILL", "ID", ids[0]) == "1")
        #expect(others[0].client.waitForEnd().isOver)
        #expect(try redis.call("CLIENT", "KILL", "ID", ids[0]) == "0")
        #expect(
            try redis.call("CLIENT", "KILL", "ID", "0")
                == "-ERR client-id should be greater than 0")
        #expect(try redis.call("CLIENT", "KILL", "127.0.0.1:1") == "-ERR No such client")
        #expect(try redis.call("CLIENT", "KILL", "TYPE", "pubsub") == "1")
        #expect(others[5].client.waitForEnd().isOver)
        #expect(try redis.call("MULTI") == "OK")
        #expect(try redis.call("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes") == "QUEUED")
        #expect(try redis.call("PING") == "QUEUED")
        #expect(try redis.call("EXEC") == "[4 PONG]")
        others.removeAll()
        #expect(try becomes { try names("CLIENT", "LIST") == ["asker"] })
        // A client that kills itself gets the reply first.
        #expect(try redis.call("CLIENT", "KILL", "USER", "default", "SKIPME", "no") == "1")
        #expect(redis.client.waitForEnd().isOver)
        #expect(server.isHealthy)
    }

    /// MSET and MGET were answered when their keys lay on more shards than one.
    @Test(arguments: [
        NodeConfig(io: .uring, shards: 1), NodeConfig(io: .epoll, shards: 2),
        NodeConfig(io: .uring, shards: 4),
    ])
    func `whoever wants no replies gets none, whatever shards the keys are on`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        let keys = (0..<20).map { "quiet\($0)" }
        try redis.send("CLIENT", "REPLY", "OFF")
        try redis.client.send(
            RESPCaller.bytes((["MSET"] + keys.flatMap { [$0, "1"] }).map { Array($0.utf8) }))
        try redis.client.send(RESPCaller.bytes((["MGET"] + keys).map { Array($0.utf8) }))
        try redis.send("MULTI")
        for key in keys { try redis.send("INCR", key) }
        try redis.send("EXEC")
        #expect(try redis.call("CLIENT", "REPLY", "ON") == "OK")
        try redis.send("CLIENT", "REPLY", "SKIP")
        try redis.client.send(RESPCaller.bytes((["DEL"] + keys[1...]).map { Array($0.utf8) }))
        #expect(try redis.call("GET", keys[0]) == "2")
        #expect(try redis.call(["EXISTS"] + keys) == "1")
        #expect(server.isHealthy)
    }

    @Test(arguments: NodeConfig.few)
    func `without replies errors are silent, MULTI queues, and SUBSCRIBE is confirmed`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        try redis.send("CLIENT", "REPLY", "OFF")
        for command in [
            ["NONSENSE"], ["GET"], ["OBJECT", "IDLETIME", "a", "b"], ["MULTI"], ["SET", "a", "1"],
            ["DISCARD"],
        ] {
            try redis.client.send(RESPCaller.bytes(command.map { Array($0.utf8) }))
        }
        #expect(try redis.call("CLIENT", "REPLY", "ON") == "OK")
        #expect(try redis.call("GET", "a") == "nil")
        try redis.send("CLIENT", "REPLY", "SKIP")
        try redis.send("CLIENT", "REPLY", "SKIP")
        try redis.send("SET", "a", "2")
        #expect(try redis.call("GET", "a") == "2")
        try redis.send("CLIENT", "REPLY", "SKIP")
        #expect(try redis.call("SUBSCRIBE", "news") == "[subscribe news 1]")
        #expect(server.isHealthy)
    }

    @Test func `one SCAN finds all keys of a small database, on whichever shards`() throws {
        let server = try NodeConfig(io: .epoll, shards: 4).start()
        let redis = try RESPCaller(server)
        let keys = ["a", "b", "c", "d", "e", "f"]
        for key in keys { #expect(try redis.call("SET", key, "1") == "OK") }
        let parts = try redis.call("SCAN", "0").split { "[ ]".contains($0) }
        #expect(parts.map(String.init).sorted() == ["0"] + keys)
        #expect(try redis.call("SCAN", "0", "MATCH", "e") == "[0 [e]]")
        #expect(try redis.call("SCAN", "0", "COUNT", "0") == "-ERR syntax error")
        #expect(server.isHealthy)
    }

    @Test func `a range of names is found where the scores rise with the names`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let redis = try RESPCaller(server)
        #expect(try redis.call("ZADD", "z", "1", "a", "002", "b", "3", "c", "4", "d") == "4")
        #expect(try redis.call("ZRANGE", "z", "[b", "[c", "BYLEX") == "[b c]")
        #expect(try redis.call("ZRANGE", "z", "(b", "(e", "BYLEX") == "[c d]")
        #expect(server.isHealthy)
    }

    @Test func `a script in a MULTI is known from its turn on, and may use any key`() throws {
        let server = try NodeConfig(io: .epoll, shards: 2).start()
        let redis = try RESPCaller(server)
        let text = "return redis.call('INCR', 'undeclared')"
        let name = try redis.call("SCRIPT", "LOAD", text)
        for (loading, replies) in [
            (["EVAL", text, "0"], "[[0] 1 2]"), (["SCRIPT", "LOAD", text], "[[0] \(name) 3]"),
        ] {
            _ = try redis.call("SCRIPT", "FLUSH")
            for command in [
                ["MULTI"], ["SCRIPT", "EXISTS", name], loading, ["EVALSHA", name, "0"],
            ] {
                _ = try redis.call(command)
            }
            #expect(try redis.call("EXEC") == replies)
        }
        #expect(server.isHealthy)
    }

    @Test func `ZRANGESTORE refuses a set of another shard and keeps its target`() throws {
        let server = try NodeConfig(io: .epoll, shards: 4).start()
        let redis = try RESPCaller(server)
        for key in ["a", "b", "c", "d"] {
            #expect(try redis.call("SADD", key, "x") == "1")
            #expect(try redis.call("ZUNIONSTORE", "z", "1", key) == "1")
            #expect(try redis.call("ZRANGESTORE", "z", key, "5", "9").hasPrefix("-WRONGTYPE"))
            #expect(try redis.call("ZCARD", "z") == "1")
        }
        #expect(server.isHealthy)
    }

    /// What `CLIENT TRACKING` promises, whoever changes the key and on whichever shard it is.
    @Test(arguments: NodeConfig.few)
    func `a client that keeps what it reads is told when it changes`(_ config: NodeConfig) throws {
        let server = try config.start()
        let reader = try RESPCaller(server)
        let writer = try RESPCaller(server)
        #expect(try reader.call("HELLO", "3").contains("proto:3"))
        #expect(try reader.call("CLIENT", "TRACKING", "ON", "OPTIN") == "OK")
        #expect(try reader.call("CLIENT", "TRACKINGINFO").contains("flags:[on optin]"))
        let keys = (0..<6).map { "k\($0)" }
        for key in keys {
            #expect(try reader.call("CLIENT", "CACHING", "YES") == "OK")
            #expect(try reader.call("GET", key) == "nil")
            #expect(try writer.call("SET", key, "1") == "OK")
            #expect(RESPCaller.text(try reader.receive()) == ">invalidate [\(key)]")
        }
        #expect(try reader.call("CLIENT", "TRACKING", "ON") == "OK")
        #expect(try reader.call("GET", "web") == "nil")
        let alice = Caller(try server.connect(), try server.token("alice", "hers"))
        expect(201, try alice.put("/key/web", "1"))
        #expect(RESPCaller.text(try reader.receive()) == ">invalidate [web]")
        // A client's own change comes after the replies to what it read before.
        for key in keys {
            try reader.send("GET", key)
            try reader.send("SET", key, "2")
            #expect(RESPCaller.text(try reader.receive()) == "1")
            #expect(RESPCaller.text(try reader.receive()) == "OK")
            #expect(RESPCaller.text(try reader.receive()) == ">invalidate [\(key)]")
        }
        #expect(try reader.call("CLIENT", "TRACKING", "OFF") == "OK")
        #expect(try writer.call("SET", keys[0], "3") == "OK")
        #expect(try reader.call("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "user:") == "OK")
        #expect(try writer.call("SET", "other", "3") == "OK")
        #expect(try writer.call("SET", "user:1", "3") == "OK")
        #expect(RESPCaller.text(try reader.receive()) == ">invalidate [user:1]")
        // A further prefix does not replace the first.
        #expect(try reader.call("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "item:") == "OK")
        #expect(try writer.call("SET", "user:2", "3") == "OK")
        #expect(RESPCaller.text(try reader.receive()) == ">invalidate [user:2]")
    }

    @Test func `prefixes that thousands of clients track take memory for clients only`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start(
            ["--client-memory", "8MiB", "--max-value", "1MiB"])
        let command =
            ["CLIENT", "TRACKING", "ON", "BCAST"] + (0..<2000).flatMap { _ in ["PREFIX", "a"] }
        var clients: [RESPCaller] = []
        var reply = "OK"
        while reply == "OK", clients.count < 100 {
            clients.append(try RESPCaller(server))
            reply = try clients[clients.count - 1].call(command)
        }
        #expect(reply.hasPrefix("-OOM"), "\(clients.count) clients: \(reply)")
        // Asking again does not add up, and what ends is given back.
        for _ in 0..<200 { #expect(try clients[0].call(command) == "OK") }
        #expect(try clients[0].call("CLIENT", "TRACKING", "OFF") == "OK")
        #expect(try clients[clients.count - 1].call(command) == "OK")
    }

    @Test(arguments: NodeConfig.few)
    func `INFO counts what monitors look for, and anew when told to`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        func figure(_ name: String, _ section: String = "stats") throws -> String? {
            let lines = try redis.call("INFO", section).split(whereSeparator: \.isNewline)
            return lines.first { $0.hasPrefix(name + ":") }.map {
                String($0.dropFirst(name.count + 1))
            }
        }
        #expect(try redis.call("SET", "a", "1") == "OK")
        for key in ["a", "b", "c", "a", "a"] { _ = try redis.call("GET", key) }
        #expect(try becomes { try figure("keyspace_hits") == "3" })
        #expect(try becomes { try figure("keyspace_misses") == "2" })
        #expect(try figure("instantaneous_ops_per_sec").flatMap { Int($0) } != nil)
        #expect(try figure("cmdstat_get", "commandstats")?.hasPrefix("calls=5,usec=") == true)
        #expect(try redis.call("CONFIG", "RESETSTAT") == "OK")
        #expect(try figure("keyspace_hits") == "0")
        #expect(try figure("cmdstat_get", "commandstats") == nil)
        #expect(try redis.call("GET", "a") == "1")
        #expect(try becomes { try figure("keyspace_hits") == "1" })
        let client = try redis.call("CLIENT", "INFO")
        #expect(client.contains(" qbuf=") && client.contains(" tot-mem="), "\(client)")
        let names = try redis.call("COMMAND", "LIST", "FILTERBY", "PATTERN", "config*")
        #expect(names.contains("config|get") && names.contains("config "), "\(names)")
        let metrics = try server.connect().request("GET", "/metrics", "Accept: text/plain\r\n").text
        #expect(metrics.contains(#"needletail_requests_total{shard="0",class="resp"}"#))
    }

    /// Its end follows from the last command alone, since nothing is sent that it could follow from.
    @Test(arguments: [
        NodeConfig(io: .uring, shards: 1), NodeConfig(io: .epoll, shards: 4),
        NodeConfig(io: .uring, shards: 4),
    ])
    func `whoever wants no replies and says that was all is let go at once`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(["--fsync", "always"])
        let redis = try RESPCaller(server)
        let keys = (0..<20).map { "quiet\($0)" }
        let commands = [
            ["CLIENT", "REPLY", "OFF"], ["MSET"] + keys.flatMap { [$0, "1"] },
        ]
        try redis.client.send(
            commands.flatMap { RESPCaller.bytes($0.map { Array($0.utf8) }) })
        redis.client.finishSending()
        #expect(redis.client.waitForEnd().isOver)
        let other = try RESPCaller(server)
        #expect(try other.call(["EXISTS"] + keys) == "20")
    }

    @Test func `a node that runs alone joins nobody and leaves what it was never in`() throws {
        let server = try Server.start(environment: ["ADMIN_PASSWORD=the operator's"])
        let redis = try RESPCaller(server)
        let joining = [
            ["REPLICAOF", "127.0.0.1", "1"], ["CLUSTER", "MEET", "127.0.0.1", "1"],
            ["CLUSTER", "FORGET", "0123"], ["CLUSTER", "RESHARD"],
        ]
        for command in joining {
            #expect(try redis.call(command).hasPrefix("-NOPERM "), "\(command)")
        }
        #expect(try redis.call("REPLICAOF", "NO", "ONE").hasPrefix("-NOPERM "))
        #expect(try redis.call("AUTH", "admin", "the operator's") == "OK")
        for command in joining {
            let reply = command[1] == "FORGET" ? "Unknown node" : "A node joins a cluster when"
            #expect(try redis.call(command).hasPrefix("-ERR \(reply)"), "\(command)")
        }
        let advice = try redis.call("REPLICAOF", "::1", "7000")
        #expect(advice.hasSuffix("needletail 127.0.0.1:0 [::1]:7000 --dir EMPTY_DIRECTORY"))
        #expect(try redis.call("REPLICAOF", "a\r\n+b", "1").hasSuffix("LISTEN JOIN"))
        #expect(try redis.call("REPLICAOF", "NO", "ONE") == "OK")
        #expect(try redis.call("ROLE").hasPrefix("[master "))
    }
}
