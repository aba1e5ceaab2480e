import TestClient
import Testing
import Wire

/// What the client of a Redis connection may ask for, by who it is.
@Suite struct `Permissions over RESP` {
    @Test(arguments: NodeShape.few)
    func `a refused SET with GET is answered once, and the next reply is the next command's`(
        _ shape: NodeShape
    ) throws {
        let node = try TableNode.shared(shape)
        let (alice, bob) = (try node.asAliceOverRESP(), try node.asBobOverRESP())
        let key = node.table("hers")
        #expect(try alice.ask("SET", key, "1") == "OK")
        #expect(
            try bob.ask("SET", key, "2", "GET") == "-NOPERM No permissions to access a key")
        #expect(try bob.ask("ECHO", "next") == "next")
        #expect(try alice.ask("GET", key) == "1")
    }

    /// `redis://:PASSWORD@HOST`, as different clients send it.
    @Test(arguments: [
        ["AUTH"], ["AUTH", "default"], ["AUTH", "admin"], ["HELLO", "3", "AUTH", "default"],
    ])
    func `a client that knows only the password is the admin`(_ words: [String]) throws {
        let redis = try RESPCaller(TableNode.shared(NodeShape.few[0]).server)
        #expect(try redis.ask(words + ["wrong"]).hasPrefix("-WRONGPASS "))
        #expect(!(try redis.ask(words + [TableNode.adminPassword]).hasPrefix("-")))
        #expect(!(try redis.ask("CLIENT", "LIST").hasPrefix("-")))
    }

    @Test func `an account gives nobody the commands of the admin, in a transaction neither`()
        throws
    {
        let server = try Server.start(["--shards", "2"])
        _ = try server.token("mallory", "mallory's secret")
        let (local, mallory) = (try RESPCaller(server), try RESPCaller(server))
        #expect(try local.ask("SET", "k", "1") == "OK")
        #expect(try mallory.ask("AUTH", "mallory", "mallory's secret") == "OK")
        let commands = Self.adminCommands
        #expect(commands.count >= 15)
        for words in commands {
            let refusal = try mallory.ask(words)
            #expect(refusal.hasPrefix("-NOPERM "), "\(words): \(refusal)")
            #expect(try mallory.ask("MULTI") == "OK")
            #expect(try mallory.ask(words).hasPrefix("-NOPERM "), "\(words) in MULTI")
            #expect(try mallory.ask("EXEC").hasPrefix("-EXECABORT "), "\(words) in MULTI")
        }
        #expect(try local.ask("GET", "k") == "1")
        // A connection from the same machine without AUTH is the operator's own.
        #expect(try local.ask("CONFIG", "SET", "notify-keyspace-events", "") == "OK")
        #expect(try local.ask("CLIENT", "LIST").contains("user=mallory"))
        #expect(try local.ask("FLUSHALL") == "OK")
        #expect(try local.ask("DBSIZE") == "0")
    }

    @Test(arguments: NodeShape.few)
    func `a table that is closed over HTTP is closed to Redis clients too, at once`(
        _ shape: NodeShape
    ) throws {
        let node = try TableNode(shape)
        let (local, bob) = (try RESPCaller(node.server), try node.asBobOverRESP())
        let alice = try node.asAliceOverRESP()
        #expect(try bob.ask("SET", "his", "1") == "OK")
        for number in 0..<8 { #expect(try alice.ask("SET", "hers\(number)", "1") == "OK") }
        #expect(try local.ask("GET", "hers0") == "1")
        expect(200, try node.asAdmin().say("PUT", "/default", "{\"read\":\"owner\"}"))
        for stranger in [local, try RESPCaller(node.server)] {
            #expect(try stranger.ask("GET", "hers0").hasPrefix("-NOPERM "))
            #expect(try stranger.ask("KEYS", "*").hasPrefix("-NOPERM "))
            #expect(try stranger.ask("RANDOMKEY").hasPrefix("-NOPERM "))
            #expect(try stranger.ask("COPY", "hers0", "x", "DB", "1").hasPrefix("-NOPERM "))
        }
        #expect(try bob.ask("GET", "hers0").hasPrefix("-NOPERM "))
        #expect(try bob.ask("KEYS", "*") == "[his]")
        for _ in 0..<8 { #expect(try bob.ask("RANDOMKEY") == "his") }
        #expect(try alice.ask("GET", "hers0") == "1")
    }

    @Test(arguments: [2, 3])
    func `what may not be taken from another's list or key is not copied either`(
        _ shards: Int
    ) throws {
        let node = try TableNode.shared(NodeShape(io: .epoll, shards: shards))
        let (alice, bob) = (try node.asAliceOverRESP(), try node.asBobOverRESP())
        for number in 0..<6 {
            let (list, key) = ("alices-list\(number)", "alices-key\(number)")
            _ = try alice.ask("DEL", list, key)
            #expect(try alice.ask("RPUSH", list, "a") == "1")
            #expect(try alice.ask("SET", key, "1") == "OK")
            #expect(try bob.ask("LMOVE", list, "bobs-list", "LEFT", "RIGHT").hasPrefix("-NOPERM "))
            #expect(try bob.ask("RENAME", key, "bobs-key").hasPrefix("-NOPERM "))
            // His own is not deleted where hers may not be.
            #expect(try bob.ask("SET", "bobs", "1") == "OK")
            #expect(try bob.ask("DEL", "bobs", key).hasPrefix("-NOPERM "))
            #expect(try bob.ask("EXISTS", "bobs-list", "bobs-key", "bobs", key, list) == "3")
        }
    }

    @Test func `half a command does not keep its connection, nor does a stranger`() throws {
        let server = try Server.start([
            "--test-routes", "--resp", "0.0.0.0:0", "--header-timeout", "1m", "--body-timeout",
            "1m", "--idle-timeout", "1h",
        ])
        let (minuteMs, hourMs) = (60_000, 3_600_000)
        let half = Array("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100000\r\nx".utf8)
        for bytes in [Array("*".utf8), half, half + Array(repeating: 0x78, count: 9000)] {
            let slow = try RESPCaller(server)
            try slow.client.send(bytes)
            // The time counts from when the node has read the bytes, so one jump may be too early.
            try eventually {
                try server.advanceClock(ms: minuteMs)
                return (try? slow.client.hears(withinMs: 0)) != nil
            }
            #expect(RESPCaller.text(try slow.hear()) == "-ERR The command took too long to arrive")
            #expect(slow.client.ending().isOver, "after \(bytes.count) bytes")
        }
        let port = try server.respPort()
        let (stranger, known) = (try RESPCaller(port: port), try RESPCaller(server))
        #expect(try stranger.ask("GET", "k").hasPrefix("-DENIED "))
        #expect(try known.ask("PING") == "PONG")
        // Who is served may be quiet for as long as they like: here three times the limit.
        try server.advanceClock(ms: 3 * hourMs)
        #expect(stranger.client.ending().isOver)
        #expect(try known.ask("PING") == "PONG")
    }

    @Test func `a web page cannot write through the port for Redis clients`() throws {
        let server = try Server.start(["--resp", "127.0.0.1:0"])
        let port = try server.respPort()
        for first in ["POST / HTTP/1.1", "PUT / HTTP/1.1", "GET / HTTP/1.1"] {
            let page = try Client(port: port)
            try page.send("\(first)\r\nHost: localhost\r\n\r\nSET pwned 1\r\n")
            while try page.drop(withinMs: patienceMs) > 0 {}
        }
        #expect(try RESPCaller(server).ask("EXISTS", "pwned") == "0")
    }

    /// Every command that the command table keeps for the admin, with as many words as it takes.
    private static var adminCommands: [[String]] {
        CommandTable.rows.flatMap { row in
            let own = row.flags.contains(.adminOnly) ? [([row.name], row)] : []
            let subs = row.subcommands.filter { $0.flags.contains(.adminOnly) }
            return own + subs.map { ([row.name, $0.name], $0) }
        }.map { names, row in
            names + Array(repeating: "x", count: max(0, abs(row.arity) - names.count))
        }
    }
}
