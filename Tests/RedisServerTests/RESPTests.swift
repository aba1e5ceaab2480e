import TestClient
import Testing
import Wire

@Suite("RESP on the main port") struct RESPTests {
    @Test(arguments: NodeShape.allCases)
    func `what RESP writes HTTP reads, and the other way round`(_ shape: NodeShape) throws {
        let server = try shape.start()
        let redis = try RESPCaller(server)
        let web = try server.connect()
        #expect(try redis.ask("SET", "greeting", "hello") == "OK")
        let shown = try web.ask("GET", "/key/greeting")
        #expect(shown.text.contains("\"value\":\"hello\""))
        let token = try server.token("alice", "alice's secret")
        let mine = Caller(web, token)
        _ = try mine.put("/key/word", #""a \"b\"\n""#)
        _ = try mine.put("/key/object", #"{"a":[1,2]}"#)
        #expect(try redis.ask("GET", "word") == "a \"b\"\n")
        #expect(try redis.ask("STRLEN", "word") == "6")
        #expect(try redis.ask("GET", "object") == #"{"a":[1,2]}"#)
        #expect(try redis.ask("SET", "word", "x") == "-NOPERM No permissions to access a key")
        #expect(try redis.ask("RPUSH", "list", "a", "b\"", "c") == "3")
        let list = try web.ask("GET", "/key/list")
        #expect(list.text.contains(#""value":["a","b\"","c"]"#))
        #expect(server.answers)
    }

    @Test(arguments: NodeShape.allCases)
    func `a deep pipeline is answered in order, however it was cut`(_ shape: NodeShape) throws {
        let server = try shape.start()
        let redis = try RESPCaller(server)
        var bytes: [UInt8] = []
        let count = 3000
        for number in 0..<count {
            bytes += RESPCaller.bytes(
                [Array("SET".utf8), Array("k\(number)".utf8), Array("v\(number)".utf8)])
            bytes += RESPCaller.bytes([Array("GET".utf8), Array("k\(number)".utf8)])
        }
        let said = bytes
        _ = try atOnce(2) { thread in
            guard thread == 0 else {
                for number in 0..<count {
                    #expect(RESPCaller.text(try redis.hear()) == "OK")
                    #expect(RESPCaller.text(try redis.hear()) == "v\(number)")
                }
                return
            }
            var at = 0
            var piece = 1
            while at < said.count {
                let end = min(said.count, at + piece)
                try redis.client.send(Array(said[at..<end]))
                at = end
                piece = piece % 997 + 31
            }
        }
        #expect(try redis.ask("DBSIZE") == "\(count)")
    }

    @Test(arguments: NodeShape.few)
    func `a value of megabytes goes in and out`(_ shape: NodeShape) throws {
        let server = try shape.start()
        let redis = try RESPCaller(server)
        let value = String(repeating: "0123456789abcdef", count: 250_000)
        #expect(try redis.ask("SET", "big", value) == "OK")
        #expect(try redis.ask("GET", "big") == value)
        #expect(try redis.ask("APPEND", "big", "!") == "\(value.utf8.count + 1)")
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
        let server = try NodeShape.few[0].start()
        let redis = try RESPCaller(server)
        try redis.client.send(sent)
        #expect(RESPCaller.text(try redis.hear()) == reply)
        if reply == "PONG" {
            #expect(
                RESPCaller.text(try redis.hear()) == "-ERR Protocol error: expected '*', got 'P'")
        }
        #expect(redis.client.ending().isOver)
    }

    @Test func `lines of words are for the port that speaks nothing else`() throws {
        let server = try Server.start(["--resp", "127.0.0.1:0"])
        let port = try server.respPort()
        let redis = try RESPCaller(port: port)
        try redis.client.send("SET a \"b c\"\r\nGET a\r\n")
        #expect(RESPCaller.text(try redis.hear()) == "OK")
        #expect(RESPCaller.text(try redis.hear()) == "b c")
    }

    /// As `redis-benchmark`, `redis-cli --pipe` and health checks of load balancers send them.
    @Test(arguments: NodeShape.few)
    func `a line of words is answered on the main port, however it was split`(
        _ shape: NodeShape
    ) throws {
        let server = try shape.start()
        for pieces in [["PING\r\n"], ["P", "IN", "G", "\r", "\n"], ["ping", "\n"]] {
            let redis = try RESPCaller(server)
            for piece in pieces { try redis.client.send(piece) }
            #expect(RESPCaller.text(try redis.hear()) == "PONG")
            try redis.client.send("SET a \"b c\"\r\nGET a\r\n")
            #expect(RESPCaller.text(try redis.hear()) == "OK")
            #expect(RESPCaller.text(try redis.hear()) == "b c")
        }
        let get = try RESPCaller(server)
        try get.client.send("GET a\r\n")
        #expect(RESPCaller.text(try get.hear()) == "b c")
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
        #expect(try redis.ask("GET", "a").hasPrefix("-DENIED "))
        #expect(try redis.ask("AUTH", "alice", "wrong secret").hasPrefix("-WRONGPASS "))
        #expect(try redis.ask("AUTH", "nobody", "some secret").hasPrefix("-WRONGPASS "))
        let long = String(repeating: "x", count: 300_000)
        #expect(try RESPCaller(server).ask("AUTH", "alice", long).hasPrefix("-WRONGPASS "))
        #expect(try redis.ask("AUTH", "alice", "alice's secret") == "OK")
        #expect(try redis.ask("SET", "hers", "1") == "OK")
        let other = try RESPCaller(server)
        #expect(try other.ask("SET", "hers", "2") == "-NOPERM No permissions to access a key")
        #expect(try other.ask("DEL", "hers") == "-NOPERM No permissions to access a key")
        #expect(try other.ask("GET", "hers") == "1")
        let greeted = try RESPCaller(port: port)
        #expect(
            try greeted.ask("HELLO", "3", "AUTH", "alice", "alice's secret").contains("proto:3"))
        #expect(try greeted.ask("GET", "none") == "nil")
    }

    @Test func `the least rank that LPOS can be given is the first match from the end`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        #expect(try redis.ask("RPUSH", "list", "a", "b", "a", "c") == "4")
        #expect(try redis.ask("LPOS", "list", "a", "RANK", "\(Int64.min)") == "2")
        #expect(try redis.ask("LPOS", "list", "a", "RANK", "\(Int64.min + 1)") == "nil")
    }

    /// `LINDEX list -9223372036854775808` ended the node.
    @Test func `an index as far away as a number can say is no element`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        #expect(try redis.ask("RPUSH", "list", "a", "b") == "2")
        for index in [Int64.min, -3, 2, Int64.max] {
            #expect(try redis.ask("LINDEX", "list", "\(index)") == "nil")
            #expect(try redis.ask("LSET", "list", "\(index)", "x") == "-ERR index out of range")
        }
    }

    @Test func `an end as far away as a number can say is told like any other`() throws {
        let server = try NodeShape.few[0].start()
        let redis = try RESPCaller(server)
        #expect(try redis.ask("SET", "a", "1", "PXAT", "9223372036854775807") == "OK")
        #expect(try redis.ask("PEXPIRETIME", "a") == "9223372036854775807")
        #expect(try redis.ask("EXPIRETIME", "a") == "9223372036854776")
        #expect(try redis.ask("TTL", "a").hasPrefix("92233"))
        #expect(server.answers)
    }

    @Test(arguments: NodeShape.few)
    func `the admin alone empties the node, where there is one`(_ shape: NodeShape) throws {
        let server = try shape.start(environment: ["ADMIN_PASSWORD=the operator's"])
        let redis = try RESPCaller(server)
        #expect(try redis.ask("SET", "a", "1") == "OK")
        #expect(try redis.ask("FLUSHALL").hasPrefix("-NOPERM "))
        #expect(try redis.ask("AUTH", "admin", "the operator's") == "OK")
        #expect(try redis.ask("FLUSHALL") == "OK")
        #expect(try redis.ask("DBSIZE") == "0")
    }

    @Test(arguments: NodeShape.few)
    func `what was written over RESP is there after a kill`(_ shape: NodeShape) throws {
        let server = try shape.start()
        let redis = try RESPCaller(server)
        for number in 0..<200 {
            _ = try redis.ask("SET", "k\(number)", "v\(number)")
            _ = try redis.ask("RPUSH", "list", "\(number)")
            if number % 3 == 0 { _ = try redis.ask("LPOP", "list") }
        }
        _ = try redis.ask("DEL", "k7")
        let list = try redis.ask("LRANGE", "list", "0", "-1")
        server.crash()
        let again = try shape.start(directory: server.directory)
        #expect(becomes { (try? RESPCaller(again).ask("PING")) == "PONG" })
        #expect(becomes { (try? RESPCaller(again).ask("DBSIZE")) == "200" })
        let after = try RESPCaller(again)
        #expect(try after.ask("LRANGE", "list", "0", "-1") == list)
        #expect(try after.ask("GET", "k7") == "nil")
        #expect(try after.ask("GET", "k8") == "v8")
    }

    @Test func `channels and patterns are no longer than keys`() throws {
        let server = try NodeShape.few[0].start()
        let redis = try RESPCaller(server)
        let refusal = "-ERR a channel or a pattern must be at most 1024 bytes"
        let long = String(repeating: "a", count: 1025)
        #expect(try redis.ask("PSUBSCRIBE", long) == refusal)
        #expect(try redis.ask("PUBLISH", long, "hello") == refusal)
        #expect(try redis.ask("KEYS", long) == refusal)
        #expect(try redis.ask("SCAN", "0", "MATCH", long) == refusal)
        #expect(try redis.ask("PUBLISH", "news", long) == "0")
    }

    @Test func `a transaction of reads in the middle of a long list is answered`() throws {
        let server = try NodeShape.few[0].start()
        let redis = try RESPCaller(server)
        let elements = (0..<100_000).map { "\($0)" }
        try redis.client.send(
            RESPCaller.bytes((["RPUSH", "list"] + elements).map { Array($0.utf8) }))
        #expect(RESPCaller.text(try redis.hear()) == "100000")
        #expect(try redis.ask("MULTI") == "OK")
        for _ in 0..<20 { #expect(try redis.ask("LRANGE", "list", "50000", "50000") == "QUEUED") }
        try redis.say("EXEC")
        guard case .array(let replies) = try redis.hear() else {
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

    @Test(arguments: NodeShape.few)
    func `SCAN meets every key that is there all the while`(_ shape: NodeShape) throws {
        let server = try shape.start()
        let redis = try RESPCaller(server)
        for number in 0..<3000 { try redis.say("SET", "old\(number)", "1") }
        for _ in 0..<3000 { _ = try redis.hear() }
        var seen: Set<String> = []
        var cursor = "0"
        var grown = 0
        repeat {
            try redis.say("SCAN", cursor, "COUNT", "100")
            guard case .array(let parts) = try redis.hear(), case .bulk(let next) = parts[0],
                case .array(let keys) = parts[1]
            else {
                Issue.record("SCAN answered something else")
                return
            }
            cursor = String(decoding: next, as: UTF8.self)
            for key in keys { seen.insert(RESPCaller.text(key)) }
            for _ in 0..<300 {
                try redis.say("SET", "new\(grown)", "1")
                grown += 1
            }
            for _ in 0..<300 { _ = try redis.hear() }
        } while cursor != "0" && grown < 100_000
        #expect((0..<3000).allSatisfy { seen.contains("old\($0)") })
    }

    @Test(arguments: NodeShape.few)
    func `what is published is heard on every shard, and a PUT over HTTP too`(
        _ shape: NodeShape
    ) throws {
        let server = try shape.start()
        let listeners = try (0..<4).map { _ in try RESPCaller(server) }
        for listener in listeners {
            #expect(try listener.ask("SUBSCRIBE", "news").contains("subscribe news 1"))
            #expect(
                try listener.ask("PSUBSCRIBE", "__keyspace@0__:*").contains("psubscribe"))
        }
        let redis = try RESPCaller(server)
        #expect(try redis.ask("PUBLISH", "news", "now") == "4")
        for listener in listeners {
            #expect(RESPCaller.text(try listener.hear()) == "[message news now]")
        }
        #expect(try redis.ask("CONFIG", "SET", "notify-keyspace-events", "KEA") == "OK")
        let token = try server.token("alice", "alice's secret")
        _ = try Caller(try server.connect(), token).put("/key/told", "1")
        for listener in listeners {
            #expect(
                RESPCaller.text(try listener.hear())
                    == "[pmessage __keyspace@0__:* __keyspace@0__:told set]")
        }
    }

    @Test(arguments: [
        NodeShape(io: .uring, shards: 1), NodeShape(io: .epoll, shards: 2),
        NodeShape(io: .uring, shards: 4),
    ])
    func `clients of every shard are listed, and ended`(_ shape: NodeShape) throws {
        let server = try shape.start()
        let redis = try RESPCaller(server)
        #expect(try redis.ask("CLIENT", "SETNAME", "asker") == "OK")
        var others = try (0..<6).map { _ in try RESPCaller(server) }
        var ids: [String] = []
        for (number, other) in others.enumerated() {
            #expect(try other.ask("CLIENT", "SETNAME", "other\(number)") == "OK")
            ids.append(try other.ask("CLIENT", "ID"))
        }
        #expect(Set(ids).count == 6)
        #expect(try others[5].ask("SUBSCRIBE", "news").contains("subscribe news 1"))
        func names(_ words: String...) throws -> [String] {
            try redis.ask(words).split(separator: "\n").compactMap { line in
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
        #expect(try redis.ask("CLIENT", "LIST", "TYPE", "x") == "-ERR Unknown client type 'x'")
        #expect(try redis.ask("CLIENT", "LIST", "ID", "x") == "-ERR Invalid client ID")
        #expect(try redis.ask("CLIENT", "LIST", "BY", "x") == "-ERR syntax error")

        #expect(try redis.ask("CLIENT", "KILL", "ID", ids[0]) == "1")
        #expect(others[0].client.ending().isOver)
        #expect(try redis.ask("CLIENT", "KILL", "ID", ids[0]) == "0")
        #expect(
            try redis.ask("CLIENT", "KILL", "ID", "0")
                == "-ERR client-id should be greater than 0")
        #expect(try redis.ask("CLIENT", "KILL", "127.0.0.1:1") == "-ERR No such client")
        #expect(try redis.ask("CLIENT", "KILL", "TYPE", "pubsub") == "1")
        #expect(others[5].client.ending().isOver)
        #expect(try redis.ask("MULTI") == "OK")
        #expect(try redis.ask("CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes") == "QUEUED")
        #expect(try redis.ask("PING") == "QUEUED")
        #expect(try redis.ask("EXEC") == "[4 PONG]")
        others.removeAll()
        #expect(try becomes { try names("CLIENT", "LIST") == ["asker"] })
        // Whoever ends itself hears of it first.
        #expect(try redis.ask("CLIENT", "KILL", "USER", "default", "SKIPME", "no") == "1")
        #expect(redis.client.ending().isOver)
        #expect(server.answers)
    }

    /// MSET and MGET were answered when their keys lay on more shards than one.
    @Test(arguments: [
        NodeShape(io: .uring, shards: 1), NodeShape(io: .epoll, shards: 2),
        NodeShape(io: .uring, shards: 4),
    ])
    func `whoever wants no replies gets none, whatever shards the keys are on`(
        _ shape: NodeShape
    ) throws {
        let server = try shape.start()
        let redis = try RESPCaller(server)
        let keys = (0..<20).map { "quiet\($0)" }
        try redis.say("CLIENT", "REPLY", "OFF")
        try redis.client.send(
            RESPCaller.bytes((["MSET"] + keys.flatMap { [$0, "1"] }).map { Array($0.utf8) }))
        try redis.client.send(RESPCaller.bytes((["MGET"] + keys).map { Array($0.utf8) }))
        try redis.say("MULTI")
        for key in keys { try redis.say("INCR", key) }
        try redis.say("EXEC")
        #expect(try redis.ask("CLIENT", "REPLY", "ON") == "OK")
        try redis.say("CLIENT", "REPLY", "SKIP")
        try redis.client.send(RESPCaller.bytes((["DEL"] + keys[1...]).map { Array($0.utf8) }))
        #expect(try redis.ask("GET", keys[0]) == "2")
        #expect(try redis.ask(["EXISTS"] + keys) == "1")
        #expect(server.answers)
    }

    @Test(arguments: NodeShape.few)
    func `without replies errors are silent, MULTI queues, and SUBSCRIBE is confirmed`(
        _ shape: NodeShape
    ) throws {
        let server = try shape.start()
        let redis = try RESPCaller(server)
        try redis.say("CLIENT", "REPLY", "OFF")
        for command in [
            ["NONSENSE"], ["GET"], ["OBJECT", "IDLETIME", "a", "b"], ["MULTI"], ["SET", "a", "1"],
            ["DISCARD"],
        ] {
            try redis.client.send(RESPCaller.bytes(command.map { Array($0.utf8) }))
        }
        #expect(try redis.ask("CLIENT", "REPLY", "ON") == "OK")
        #expect(try redis.ask("GET", "a") == "nil")
        try redis.say("CLIENT", "REPLY", "SKIP")
        try redis.say("CLIENT", "REPLY", "SKIP")
        try redis.say("SET", "a", "2")
        #expect(try redis.ask("GET", "a") == "2")
        try redis.say("CLIENT", "REPLY", "SKIP")
        #expect(try redis.ask("SUBSCRIBE", "news") == "[subscribe news 1]")
        #expect(server.answers)
    }

    @Test func `one SCAN finds all keys of a small database, on whichever shards`() throws {
        let server = try NodeShape(io: .epoll, shards: 4).start()
        let redis = try RESPCaller(server)
        let keys = ["a", "b", "c", "d", "e", "f"]
        for key in keys { #expect(try redis.ask("SET", key, "1") == "OK") }
        let words = try redis.ask("SCAN", "0").split { "[ ]".contains($0) }
        #expect(words.map(String.init).sorted() == ["0"] + keys)
        #expect(try redis.ask("SCAN", "0", "MATCH", "e") == "[0 [e]]")
        #expect(try redis.ask("SCAN", "0", "COUNT", "0") == "-ERR syntax error")
        #expect(server.answers)
    }

    @Test func `a range of names is found where the scores rise with the names`() throws {
        let server = try NodeShape(io: .epoll, shards: 1).start()
        let redis = try RESPCaller(server)
        #expect(try redis.ask("ZADD", "z", "1", "a", "002", "b", "3", "c", "4", "d") == "4")
        #expect(try redis.ask("ZRANGE", "z", "[b", "[c", "BYLEX") == "[b c]")
        #expect(try redis.ask("ZRANGE", "z", "(b", "(e", "BYLEX") == "[c d]")
        #expect(server.answers)
    }

    @Test func `a script in a MULTI is known from its turn on, and may use any key`() throws {
        let server = try NodeShape(io: .epoll, shards: 2).start()
        let redis = try RESPCaller(server)
        let text = "return redis.call('INCR', 'undeclared')"
        let name = try redis.ask("SCRIPT", "LOAD", text)
        for (loading, replies) in [
            (["EVAL", text, "0"], "[[0] 1 2]"), (["SCRIPT", "LOAD", text], "[[0] \(name) 3]"),
        ] {
            _ = try redis.ask("SCRIPT", "FLUSH")
            for words in [["MULTI"], ["SCRIPT", "EXISTS", name], loading, ["EVALSHA", name, "0"]] {
                _ = try redis.ask(words)
            }
            #expect(try redis.ask("EXEC") == replies)
        }
        #expect(server.answers)
    }

    @Test func `ZRANGESTORE refuses a set of another shard and keeps its target`() throws {
        let server = try NodeShape(io: .epoll, shards: 4).start()
        let redis = try RESPCaller(server)
        for key in ["a", "b", "c", "d"] {
            #expect(try redis.ask("SADD", key, "x") == "1")
            #expect(try redis.ask("ZUNIONSTORE", "z", "1", key) == "1")
            #expect(try redis.ask("ZRANGESTORE", "z", key, "5", "9").hasPrefix("-WRONGTYPE"))
            #expect(try redis.ask("ZCARD", "z") == "1")
        }
        #expect(server.answers)
    }

    /// What `CLIENT TRACKING` promises, whoever changes the key and on whichever shard it is.
    @Test(arguments: NodeShape.few)
    func `a client that keeps what it reads is told when it changes`(_ shape: NodeShape) throws {
        let server = try shape.start()
        let reader = try RESPCaller(server)
        let writer = try RESPCaller(server)
        #expect(try reader.ask("HELLO", "3").contains("proto:3"))
        #expect(try reader.ask("CLIENT", "TRACKING", "ON", "OPTIN") == "OK")
        #expect(try reader.ask("CLIENT", "TRACKINGINFO").contains("flags:[on optin]"))
        let keys = (0..<6).map { "k\($0)" }
        for key in keys {
            #expect(try reader.ask("CLIENT", "CACHING", "YES") == "OK")
            #expect(try reader.ask("GET", key) == "nil")
            #expect(try writer.ask("SET", key, "1") == "OK")
            #expect(RESPCaller.text(try reader.hear()) == ">invalidate [\(key)]")
        }
        #expect(try reader.ask("CLIENT", "TRACKING", "ON") == "OK")
        #expect(try reader.ask("GET", "web") == "nil")
        let alice = Caller(try server.connect(), try server.token("alice", "hers"))
        expect(201, try alice.put("/key/web", "1"))
        #expect(RESPCaller.text(try reader.hear()) == ">invalidate [web]")
        // A client's own change comes after the replies to what it read before.
        for key in keys {
            try reader.say("GET", key)
            try reader.say("SET", key, "2")
            #expect(RESPCaller.text(try reader.hear()) == "1")
            #expect(RESPCaller.text(try reader.hear()) == "OK")
            #expect(RESPCaller.text(try reader.hear()) == ">invalidate [\(key)]")
        }
        #expect(try reader.ask("CLIENT", "TRACKING", "OFF") == "OK")
        #expect(try writer.ask("SET", keys[0], "3") == "OK")
        #expect(try reader.ask("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "user:") == "OK")
        #expect(try writer.ask("SET", "other", "3") == "OK")
        #expect(try writer.ask("SET", "user:1", "3") == "OK")
        #expect(RESPCaller.text(try reader.hear()) == ">invalidate [user:1]")
        // A further prefix does not replace the first.
        #expect(try reader.ask("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", "item:") == "OK")
        #expect(try writer.ask("SET", "user:2", "3") == "OK")
        #expect(RESPCaller.text(try reader.hear()) == ">invalidate [user:2]")
    }

    @Test func `prefixes that thousands of clients track take memory for clients only`() throws {
        let server = try NodeShape(io: .epoll, shards: 1).start(
            ["--client-memory", "8MiB", "--max-value", "1MiB"])
        let words =
            ["CLIENT", "TRACKING", "ON", "BCAST"] + (0..<2000).flatMap { _ in ["PREFIX", "a"] }
        var clients: [RESPCaller] = []
        var reply = "OK"
        while reply == "OK", clients.count < 100 {
            clients.append(try RESPCaller(server))
            reply = try clients[clients.count - 1].ask(words)
        }
        #expect(reply.hasPrefix("-OOM"), "\(clients.count) clients: \(reply)")
        // Asking again does not add up, and what ends is given back.
        for _ in 0..<200 { #expect(try clients[0].ask(words) == "OK") }
        #expect(try clients[0].ask("CLIENT", "TRACKING", "OFF") == "OK")
        #expect(try clients[clients.count - 1].ask(words) == "OK")
    }

    @Test(arguments: NodeShape.few)
    func `INFO counts what monitors look for, and anew when told to`(_ shape: NodeShape) throws {
        let server = try shape.start()
        let redis = try RESPCaller(server)
        func figure(_ name: String, _ section: String = "stats") throws -> String? {
            let lines = try redis.ask("INFO", section).split(whereSeparator: \.isNewline)
            return lines.first { $0.hasPrefix(name + ":") }.map {
                String($0.dropFirst(name.count + 1))
            }
        }
        #expect(try redis.ask("SET", "a", "1") == "OK")
        for key in ["a", "b", "c", "a", "a"] { _ = try redis.ask("GET", key) }
        #expect(try becomes { try figure("keyspace_hits") == "3" })
        #expect(try becomes { try figure("keyspace_misses") == "2" })
        #expect(try figure("instantaneous_ops_per_sec").flatMap { Int($0) } != nil)
        #expect(try figure("cmdstat_get", "commandstats")?.hasPrefix("calls=5,usec=") == true)
        #expect(try redis.ask("CONFIG", "RESETSTAT") == "OK")
        #expect(try figure("keyspace_hits") == "0")
        #expect(try figure("cmdstat_get", "commandstats") == nil)
        #expect(try redis.ask("GET", "a") == "1")
        #expect(try becomes { try figure("keyspace_hits") == "1" })
        let client = try redis.ask("CLIENT", "INFO")
        #expect(client.contains(" qbuf=") && client.contains(" tot-mem="), "\(client)")
        let names = try redis.ask("COMMAND", "LIST", "FILTERBY", "PATTERN", "config*")
        #expect(names.contains("config|get") && names.contains("config "), "\(names)")
        let metrics = try server.connect().ask("GET", "/metrics", "Accept: text/plain\r\n").text
        #expect(metrics.contains(#"needletail_requests_total{shard="0",class="resp"}"#))
    }

    /// Its end follows from the last command alone, since nothing is sent that it could follow from.
    @Test(arguments: [
        NodeShape(io: .uring, shards: 1), NodeShape(io: .epoll, shards: 4),
        NodeShape(io: .uring, shards: 4),
    ])
    func `whoever wants no replies and says that was all is let go at once`(
        _ shape: NodeShape
    ) throws {
        let server = try shape.start(["--fsync", "always"])
        let redis = try RESPCaller(server)
        let keys = (0..<20).map { "quiet\($0)" }
        let commands = [
            ["CLIENT", "REPLY", "OFF"], ["MSET"] + keys.flatMap { [$0, "1"] },
        ]
        try redis.client.send(
            commands.flatMap { RESPCaller.bytes($0.map { Array($0.utf8) }) })
        redis.client.finishSending()
        #expect(redis.client.ending().isOver)
        let other = try RESPCaller(server)
        #expect(try other.ask(["EXISTS"] + keys) == "20")
    }

    @Test func `a node that runs alone joins nobody and leaves what it was never in`() throws {
        let server = try Server.start(environment: ["ADMIN_PASSWORD=the operator's"])
        let redis = try RESPCaller(server)
        let joining = [
            ["REPLICAOF", "127.0.0.1", "1"], ["CLUSTER", "MEET", "127.0.0.1", "1"],
            ["CLUSTER", "FORGET", "0123"], ["CLUSTER", "RESHARD"],
        ]
        for words in joining { #expect(try redis.ask(words).hasPrefix("-NOPERM "), "\(words)") }
        #expect(try redis.ask("REPLICAOF", "NO", "ONE").hasPrefix("-NOPERM "))
        #expect(try redis.ask("AUTH", "admin", "the operator's") == "OK")
        for words in joining {
            let reply = words[1] == "FORGET" ? "Unknown node" : "A node joins a cluster when"
            #expect(try redis.ask(words).hasPrefix("-ERR \(reply)"), "\(words)")
        }
        let advice = try redis.ask("REPLICAOF", "::1", "7000")
        #expect(advice.hasSuffix("needletail 127.0.0.1:0 [::1]:7000 --dir EMPTY_DIRECTORY"))
        #expect(try redis.ask("REPLICAOF", "a\r\n+b", "1").hasSuffix("LISTEN MEMBER"))
        #expect(try redis.ask("REPLICAOF", "NO", "ONE") == "OK")
        #expect(try redis.ask("ROLE").hasPrefix("[master "))
    }
}
