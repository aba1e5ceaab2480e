import TestClient
import Testing

@Suite("SELECT with the name of a table") struct SelectTests {
    private let config = NodeConfig(io: .epoll, shards: 3)

    @Test func `a Redis client shares a table with HTTP, under the table's rules`() throws {
        let node = try TableNode(config)
        let (alice, nobody) = (try node.asAliceOverRESP(), try RESPCaller(node.server))
        expect(201, try node.asBob().put("/flights/key/his", "1"))
        for caller in [alice, nobody] { #expect(try caller.call("SELECT", "flights") == "OK") }
        #expect(try nobody.call("GET", "his") == "1")
        #expect(try alice.call("SET", "his", "2").hasPrefix("-NOPERM"))
        #expect(try alice.call("SET", "hers", "2") == "OK")
        expect(200, try node.asBob().get("/flights/key/hers"))
        try node.setRule("owner", "flights")
        #expect(try alice.call("KEYS", "*") == "[hers]")
        for caller in [alice, nobody] {
            #expect(try caller.call("GET", "his").hasPrefix("-NOPERM"))
        }
    }

    @Test func `a name works in MULTI and in scripts, and CLIENT INFO shows it`() throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        for command in [["MULTI"], ["SELECT", "flights"], ["MSET", "a", "1", "b", "2", "c", "3"]] {
            _ = try redis.call(command)
        }
        #expect(try redis.call("EXEC") == "[OK OK]")
        #expect(try redis.call("CLIENT", "INFO").contains(" db=-1 table=flights "))
        #expect(try redis.call("SELECT", "db3") == "OK")
        let script = "redis.call('SELECT', 'flights') return redis.call('MGET', 'a', 'b', 'c')"
        #expect(try redis.call("EVAL", script, "0") == "[1 2 3]")
        #expect(try redis.call("CLIENT", "INFO").contains(" db=3 "))
        #expect(server.isHealthy)
    }

    @Test func `reserved tables are refused, and a client that may not write creates none`() throws
    {
        let server = try config.start(["--table-write", "admin"])
        let redis = try RESPCaller(server)
        for name in ["_accounts", "admin", "a/b", "", "01", String(repeating: "n", count: 129)] {
            #expect(try redis.call("SELECT", name).hasPrefix("-ERR"))
            #expect(
                try redis.call("EVAL", "redis.call('SELECT', ARGV[1])", "0", name).hasPrefix("-ERR")
            )
        }
        #expect(try redis.call("SELECT", "flights").hasPrefix("-NOPERM"))
        #expect(server.isHealthy)
    }

    @Test func `a read-only script creates no table`() throws {
        let server = try config.start()
        let reply = try RESPCaller(server).call("EVAL_RO", "redis.call('SELECT', 'new')", "0")
        #expect(reply.hasPrefix("-NOPERM") && server.isHealthy)
    }

    @Test func `subscribers and caches learn of a change in a named table`() throws {
        let server = try config.start()
        let (writer, cache) = (try RESPCaller(server), try RESPCaller(server))
        let subscriber = try RESPCaller(server)
        _ = try subscriber.call("PSUBSCRIBE", "__key*")
        #expect(try writer.call("CONFIG", "SET", "notify-keyspace-events", "KA") == "OK")
        for caller in [writer, cache] { _ = try caller.call("SELECT", "flights") }
        for command in [["HELLO", "3"], ["CLIENT", "TRACKING", "ON"], ["GET", "k"]] {
            _ = try cache.call(command)
        }
        _ = try writer.call("SET", "k", "v", "PX", "1")
        #expect(RESPCaller.text(try cache.receive()) == ">invalidate [k]")
        for event in ["set", "expire", "expired"] {
            #expect(
                RESPCaller.text(try subscriber.receive()).hasSuffix(
                    " __keyspace@flights__:k \(event)]"))
        }
        #expect(server.isHealthy)
    }
}
