import TestClient
import Testing
import Wire

/// What the client of a Redis connection may ask for, by who it is.
@Suite struct `Permissions over RESP` {
    @Test(arguments: NodeConfig.few)
    func `a refused SET with GET is answered once, and the next reply is the next command's`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode.shared(config)
        let (alice, bob) = (try node.asAliceOverRESP(), try node.asBobOverRESP())
        let key = node.table("hers")
        #expect(try alice.call("SET", key, "1") == "OK")
        #expect(
            try bob.call("SET", key, "2", "GET") == "-NOPERM No permissions to access a key")
        #expect(try bob.call("ECHO", "next") == "next")
        #expect(try alice.call("GET", key) == "1")
    }

    /// `redis://:PASSWORD@HOST`, as different clients send it.
    @Test(arguments: [
        ["AUTH"], ["AUTH", "default"], ["AUTH", "admin"], ["HELLO", "3", "AUTH", "default"],
    ])
    func `a client that knows only the password is the admin`(_ command: [String]) throws {
        let redis = try RESPCaller(TableNode.shared(NodeConfig.few[0]).server)
        #expect(try redis.call(command + ["wrong"]).hasPrefix("-WRONGPASS "))
        #expect(!(try redis.call(command + [TableNode.adminPassword]).hasPrefix("-")))
        #expect(!(try redis.call("CLIENT", "LIST").hasPrefix("-")))
    }

    @Test func `an account gives nobody the commands of the admin, in a transaction neither`()
        throws
    {
        let server = try Server.start(["--shards", "2"])
        _ = try server.token("mallory", "mallory's secret")
        let (local, mallory) = (try RESPCaller(server), try RESPCaller(server))
        #expect(try local.call("SET", "k", "1") == "OK")
        #expect(try mallory.call("AUTH", "mallory", "mallory's secret") == "OK")
        let commands = Self.adminCommands
        #expect(commands.count >= 15)
        for command in commands {
            let refusal = try mallory.call(command)
            #expect(refusal.hasPrefix("-NOPERM "), "\(command): \(refusal)")
            #expect(try mallory.call("MULTI") == "OK")
            #expect(try mallory.call(command).hasPrefix("-NOPERM "), "\(command) in MULTI")
            #expect(try mallory.call("EXEC").hasPrefix("-EXECABORT "), "\(command) in MULTI")
        }
        #expect(try local.call("GET", "k") == "1")
        // A connection from the same machine without AUTH is the operator's own.
        #expect(try local.call("CONFIG", "SET", "notify-keyspace-events", "") == "OK")
        #expect(try local.call("CLIENT", "LIST").contains("user=mallory"))
        #expect(try local.call("FLUSHALL") == "OK")
        #expect(try local.call("DBSIZE") == "0")
    }

    @Test(arguments: NodeConfig.few)
    func `a table that is closed over HTTP is closed to Redis clients too, at once`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode(config)
        let (local, bob) = (try RESPCaller(node.server), try node.asBobOverRESP())
        let alice = try node.asAliceOverRESP()
        #expect(try bob.call("SET", "his", "1") == "OK")
        for number in 0..<8 { #expect(try alice.call("SET", "hers\(number)", "1") == "OK") }
        #expect(try local.call("GET", "hers0") == "1")
        expect(200, try node.asAdmin().request("PUT", "/default", "{\"read\":\"owner\"}"))
        for anonymous in [local, try RESPCaller(node.server)] {
            #expect(try anonymous.call("GET", "hers0").hasPrefix("-NOPERM "))
            #expect(try anonymous.call("KEYS", "*").hasPrefix("-NOPERM "))
            #expect(try anonymous.call("RANDOMKEY").hasPrefix("-NOPERM "))
            #expect(try anonymous.call("COPY", "hers0", "x", "DB", "1").hasPrefix("-NOPERM "))
        }
        #expect(try bob.call("GET", "hers0").hasPrefix("-NOPERM "))
        #expect(try bob.call("KEYS", "*") == "[his]")
        for _ in 0..<8 { #expect(try bob.call("RANDOMKEY") == "his") }
        #expect(try alice.call("GET", "hers0") == "1")
    }

    @Test(arguments: [2, 3])
    func `what may not be taken from another's list or key is not copied either`(
        _ shards: Int
    ) throws {
        let node = try TableNode.shared(NodeConfig(io: .epoll, shards: shards))
        let (alice, bob) = (try node.asAliceOverRESP(), try node.asBobOverRESP())
        for number in 0..<6 {
            let (list, key) = ("alices-list\(number)", "alices-key\(number)")
            _ = try alice.call("DEL", list, key)
            #expect(try alice.call("RPUSH", list, "a") == "1")
            #expect(try alice.call("SET", key, "1") == "OK")
            #expect(try bob.call("LMOVE", list, "bobs-list", "LEFT", "RIGHT").hasPrefix("-NOPERM "))
            #expect(try bob.call("RENAME", key, "bobs-key").hasPrefix("-NOPERM "))
            // His own is not deleted where hers may not be.
            #expect(try bob.call("SET", "bobs", "1") == "OK")
            #expect(try bob.call("DEL", "bobs", key).hasPrefix("-NOPERM "))
            #expect(try bob.call("EXISTS", "bobs-list", "bobs-key", "bobs", key, list) == "3")
        }
    }

    @Test func `half a command does not keep its connection, nor does a stranger`() throws {
        let server = try Server.start([
            "--test-routes", "--resp", "0.0.0.0:0", "--test-limit", "header-timeout=1m",
            "--test-limit",
            "body-timeout=1m", "--test-limit", "idle-timeout=1h",
        ])
        let (minuteMs, hourMs) = (60_000, 3_600_000)
        let half = Array("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$100000\r\nx".utf8)
        for bytes in [Array("*".utf8), half, half + Array(repeating: 0x78, count: 9000)] {
            let slow = try RESPCaller(server)
            try slow.client.send(bytes)
            // The time counts from when the node has read the bytes, so one jump may be too early.
            try eventually {
                try server.advanceClock(ms: minuteMs)
                return (try? slow.client.waitForData(withinMs: 0)) != nil
            }
            #expect(
                RESPCaller.text(try slow.receive()) == "-ERR The command took too long to arrive")
            #expect(slow.client.waitForEnd().isOver, "after \(bytes.count) bytes")
        }
        let port = try server.respPort()
        let (anonymous, known) = (try RESPCaller(port: port), try RESPCaller(server))
        #expect(try anonymous.call("GET", "k").hasPrefix("-DENIED "))
        #expect(try known.call("PING") == "PONG")
        // Who is served may be quiet for as long as they like: here three times the limit.
        try server.advanceClock(ms: 3 * hourMs)
        #expect(anonymous.client.waitForEnd().isOver)
        #expect(try known.call("PING") == "PONG")
    }

    @Test func `a web page cannot write through the port for Redis clients`() throws {
        let server = try Server.start(["--resp", "127.0.0.1:0"])
        let port = try server.respPort()
        for first in ["POST / HTTP/1.1", "PUT / HTTP/1.1", "GET / HTTP/1.1"] {
            let page = try Client(port: port)
            try page.send("\(first)\r\nHost: localhost\r\n\r\nSET pwned 1\r\n")
            while try page.discardAvailable(withinMs: waitMsMax) > 0 {}
        }
        #expect(try RESPCaller(server).call("EXISTS", "pwned") == "0")
    }

    /// Every command that the command table keeps for the admin, with as many arguments as it
    /// takes.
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
