import TestClient
import Testing
import Wire

/// Lua scripts, as a client of Redis sends them.
@Suite("Scripts") struct ScriptTests {
    static let configs = [
        NodeConfig(io: .uring, shards: 1), NodeConfig(io: .uring, shards: 4),
        NodeConfig(io: .epoll, shards: 3),
    ]

    @Test(arguments: configs)
    func `a script reads and writes keys wherever they are`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        #expect(
            try redis.call("EVAL", "return redis.call('SET', KEYS[1], ARGV[1])", "1", "k", "v")
                == "OK")
        #expect(try redis.call("GET", "k") == "v")
        let many = """
            local sum = 0
            for i = 1, 50 do
                redis.call('INCRBY', 'n' .. i, i)
                sum = sum + redis.call('GET', 'n' .. i)
            end
            redis.call('MSET', 'a', 1, 'b', 2, 'c', 3, 'd', 4)
            return {sum, redis.call('MGET', 'a', 'b', 'c', 'd', 'e'), redis.call('EXISTS', 'n1', 'n50')}
            """
        #expect(try redis.call("EVAL", many, "0") == "[1275 [1 2 3 4 nil] 2]")
        #expect(try redis.call("GET", "n50") == "50")
    }

    @Test(arguments: configs)
    func `a lock is released only by its owner`(_ config: NodeConfig) throws {
        let release = """
            if redis.call("get",KEYS[1]) == ARGV[1] then
                return redis.call("del",KEYS[1])
            else
                return 0
            end
            """
        let server = try config.start()
        let redis = try RESPCaller(server)
        _ = try redis.call("SET", "lock", "mine", "NX", "PX", "30000")
        #expect(try redis.call("EVAL", release, "1", "lock", "theirs") == "0")
        let name = try redis.call("SCRIPT", "LOAD", release)
        #expect(try redis.call("EVALSHA", name, "1", "lock", "mine") == "1")
        #expect(try redis.call("EXISTS", "lock") == "0")
    }

    @Test(arguments: configs)
    func `nobody sees half of a script's changes`(_ config: NodeConfig) throws {
        let server = try config.start()
        let port = server.port
        let accounts = (0..<6).map { "account\($0)" }
        _ = try RESPCaller(server).call(["MSET"] + accounts.flatMap { [$0, "1000"] })
        let transfer = """
            redis.call('DECRBY', 'account' .. ARGV[1], 7)
            redis.call('INCRBY', 'account' .. ARGV[2], 7)
            return 1
            """
        _ = try atOnce(5) { number in
            let redis = try RESPCaller(port: port)
            for round in 0..<100 {
                if number < 3 {
                    let (from, to) = ((round + number) % 6, (round * 5 + 1) % 6)
                    #expect(try redis.call("EVAL", transfer, "0", "\(from)", "\(to)") == "1")
                } else {
                    let seen = try redis.call(["MGET"] + accounts)
                    let sum = seen.dropFirst().dropLast().split(separator: " ")
                        .reduce(0) { $0 + (Int($1) ?? 0) }
                    #expect(sum == 6000, "\(seen)")
                }
            }
        }
        #expect(server.isHealthy)
    }

    @Test func `errors have Redis' words`() throws {
        let server = try Server.start()
        let redis = try RESPCaller(server)
        let name = try redis.call("SCRIPT", "LOAD", "return foo")
        #expect(
            try redis.call("EVAL", "return foo", "0")
                == "-ERR user_script:1: Script attempted to access nonexistent global variable 'foo' "
                + "script: \(name), on @user_script:1.")
        #expect(
            try redis.call("EVAL", "x = 1", "0").hasPrefix(
                "-ERR user_script:1: Attempt to modify a readonly table"))
        #expect(
            try redis.call("EVAL", "return redis.call('SUBSCRIBE', 'c')", "0").hasPrefix(
                "-ERR This Redis command is not allowed from script script: "))
        #expect(
            try redis.call("EVAL", "return redis.call('NOPE')", "0").hasPrefix(
                "-ERR Unknown Redis command called from script"))
        #expect(
            try redis.call("EVAL_RO", "return redis.call('SET', 'a', 1)", "0").hasPrefix(
                "-ERR Write commands are not allowed from read-only scripts."))
        #expect(
            try redis.call("EVALSHA", String(repeating: "a", count: 40), "0")
                == "-NOSCRIPT No matching script. Please use EVAL.")
        #expect(
            try redis.call("EVAL", "return 1", "2", "k")
                == "-ERR Number of keys can't be greater than number of args")
        _ = try redis.call("SET", "text", "x")
        #expect(
            try redis.call("EVAL", "return redis.call('LPUSH', 'text', 1)", "0").hasPrefix(
                "-WRONGTYPE Operation against a key holding the wrong kind of value script: "))
        #expect(
            try redis.call("EVAL", "return redis.pcall('LPUSH', 'text', 1)['err']", "0")
                == "WRONGTYPE Operation against a key holding the wrong kind of value")
    }

    @Test(arguments: configs)
    func `functions are loaded, called, listed and carried to another node`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        let library = """
            #!lua name=counters
            local function add(keys, args) return redis.call('INCRBY', keys[1], args[1]) end
            redis.register_function('add', add)
            redis.register_function{function_name = 'look', callback = function(keys)
                return redis.call('GET', keys[1])
            end, flags = {'no-writes'}, description = 'the number'}
            """
        #expect(try redis.call("FUNCTION", "LOAD", library) == "counters")
        #expect(
            try redis.call("FUNCTION", "LOAD", library) == "-ERR Library 'counters' already exists")
        #expect(try redis.call("FCALL", "add", "1", "n", "5") == "5")
        #expect(try redis.call("FCALL_RO", "look", "1", "n") == "5")
        #expect(
            try redis.call("FCALL_RO", "add", "1", "n", "5")
                == "-ERR Can not execute a script with write flag using *_ro command.")
        #expect(try redis.call("FCALL", "none", "0") == "-ERR Function not found")
        #expect(try redis.call("FUNCTION", "LIST").contains("the number"))
        try redis.send("FUNCTION", "DUMP")
        guard case .bulk(let dump) = try redis.receive() else {
            throw ClientError.malformed("a dump that is no bulk string")
        }
        #expect(try redis.call("FUNCTION", "FLUSH") == "OK")
        #expect(try redis.call("FCALL", "add", "1", "n", "5") == "-ERR Function not found")
        try redis.client.send(
            RESPCaller.bytes([Array("FUNCTION".utf8), Array("RESTORE".utf8), dump]))
        #expect(RESPCaller.text(try redis.receive()) == "OK")
        #expect(try redis.call("FCALL", "add", "1", "n", "5") == "10")
        #expect(
            try redis.call("FUNCTION", "LOAD", "#!lua name=bad\nredis.call('PING')")
                == "-ERR Error registering functions: redis.call/pcall can only be called inside a script invocation"
        )
    }

    @Test(arguments: configs)
    func `a script that loops is killed, and others are served meanwhile`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let (looping, other) = (try RESPCaller(server), try RESPCaller(server))
        // After this time, others get BUSY.
        #expect(try other.call("CONFIG", "SET", "busy-reply-threshold", "600000") == "OK")
        #expect(
            try other.call("SCRIPT", "KILL") == "-NOTBUSY No scripts in execution right now.")
        for body in ["while true do end", "while true do redis.pcall('GET', KEYS[1]) end"] {
            try looping.send("EVAL", body, "1", "k")
            #expect(try other.call("PING") == "PONG")
            #expect(try other.call("SET", "another", "1") == "OK")
            while try other.call("SCRIPT", "KILL") != "OK" {}
            #expect(
                RESPCaller.text(try looping.receive())
                    == "-ERR Script killed by user with SCRIPT KILL...")
        }
        try looping.send("EVAL", "redis.call('SET', KEYS[1], 1) while true do end", "1", "k")
        while true {
            let reply = try other.call("SCRIPT", "KILL")
            if reply.hasPrefix("-UNKILLABLE ") { break }
            #expect(reply.hasPrefix("-NOTBUSY "))
        }
    }

    @Test(arguments: configs)
    func `a script in MULTI is a command like others`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        #expect(try redis.call("MULTI") == "OK")
        #expect(try redis.call("SET", "a", "1") == "QUEUED")
        #expect(
            try redis.call("EVAL", "return redis.call('INCR', 'a') + redis.call('INCR', 'b')", "0")
                == "QUEUED")
        #expect(try redis.call("INCR", "b") == "QUEUED")
        #expect(try redis.call("EXEC") == "[OK 3 2]")
    }

    @Test(arguments: ["for i = 1, 3000000 do end", "redis.call('PUBLISH', 'c', 'm')", ""])
    func `pipelined scripts stay atomic and in order, whatever they do between two writes`(
        _ between: String
    ) throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let script = "redis.call('INCR', KEYS[1]) \(between) return redis.call('INCR', KEYS[1])"
        let pair = [["EVAL", script, "1", "n"], ["GET", "n"]].flatMap {
            RESPCaller.bytes($0.map { Array($0.utf8) })
        }
        let callers = try (0..<3).map { _ in try RESPCaller(server) }
        for caller in callers { try caller.client.send((0..<5).flatMap { _ in pair }) }
        for caller in callers {
            let seen = try (0..<10).map { _ in Int(RESPCaller.text(try caller.receive())) ?? 1 }
            #expect(seen == seen.sorted() && seen.allSatisfy { $0 % 2 == 0 })
        }
        #expect(try callers[0].call("GET", "n") == "30")
    }

    @Test func `a script reads and returns a long value`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let redis = try RESPCaller(server)
        let long = String(repeating: "x", count: 100_000)
        _ = try redis.call("SET", "k", long)
        #expect(try redis.call("EVAL", "return redis.call('GET', KEYS[1])", "1", "k") == long)
        #expect(server.isHealthy)
    }

    @Test func `a script that repeats a refused command can be killed`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let (looper, other) = (try RESPCaller(server), try RESPCaller(server))
        try looper.send("EVAL", "while true do redis.pcall('nothing') end", "0")
        #expect(becomes { (try? other.call("SCRIPT", "KILL")) == "OK" })
        #expect(RESPCaller.text(try looper.receive()).contains("killed"))
        #expect(server.isHealthy)
    }
}
