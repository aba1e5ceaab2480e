import TestClient
import Testing

@Suite(.serialized) struct `A greedy tenant` {
    @Test func `creates no table by a refused write, and only so many by others`() throws {
        let server = try Server.start()
        let (mallory, ada) = (try Tenant("mallory", on: server), try Tenant("ada", on: server))
        let made = try mallory.caller(server).post("/apikeys", #"{"name":"r","scopes":["read"]}"#)
        let reader = Caller(try server.connect(), made.json?["key"]?.string)
        expect(403, try reader.put("/refused/key/k", "1"))

        let program = try mallory.program(server)
        for first in stride(from: 0, to: 16_384, by: 128) {
            let rest =
                "/key/k HTTP/1.1\r\nHost: t\r\n\(program.credentials)Content-Length: 11\r\n\r\n"
            try program.client.send(
                (first..<first + 128).map { "PUT /t\($0)\(rest){\"value\":1}" }.joined())
            for _ in 0..<128 { try #require(try program.client.reply().status == 201) }
        }
        expect(507, try mallory.caller(server).put("/more/key/k", "1"))
        expect(201, try mallory.caller(server).put("/t0/key/more", "1"))
        expect(201, try ada.caller(server).put("/more/key/k", "1"))
    }

    @Test func `leaves content types for the others`() throws {
        let server = try Server.start(`The service`.options)
        let mallory = try Tenant("mallory", on: server).program(server)
        for number in 0..<256 { expect(200, try mallory.put("k", "v", "a/\(number)")) }
        expect(415, try mallory.put("k", "v", "a/more"))
        expect(200, try mallory.put("k", "v", "a/0"))
        expect(200, try Tenant("ada", on: server).program(server).put("k", "v", "a/more"))
    }

    @Test func `cannot make others wait with many keys or with the expiry of long fields`() throws {
        let server = try Server.start(["--shards", "2"])
        let redis = try Tenant("mallory", on: server).redis(server)
        let keys = (0...4096).map { "\($0)" }
        for command in ["SUNION", "PFCOUNT", "WATCH"] {
            #expect(try redis.ask([command] + keys).contains("at most 4096 keys"))
        }
        #expect(try redis.ask(["WATCH"] + keys.dropFirst()) == "OK")
        #expect(try !redis.ask(["EXISTS"] + keys).contains("ERR"))
        _ = try redis.ask("HSET", "h", "f", String(repeating: "x", count: 1 << 20))
        #expect(try redis.ask("HEXPIRE", "h", "60", "FIELDS", "1", "f").contains("at most 1 MiB"))
    }

    @Test func `gets an error for a command that finds no memory, and keeps the connection`() throws
    {
        let server = try Server.start(["--body-budget", "1MiB", "--max-value", "1MiB"])
        let redis = try RESPCaller(server)
        let long = String(repeating: "x", count: 700_000)
        #expect(try redis.ask("MSET", "a", long, "b", long).hasPrefix("-OOM "))
        #expect(try redis.ask("MULTI") == "OK")
        #expect(try redis.ask("MSET", "a", long, "b", long).hasPrefix("-OOM "))
        #expect(try redis.ask("EXEC").hasPrefix("-EXECABORT "))
        #expect(try redis.ask("SET", "a", String(long.prefix(100_000))) == "OK")
    }
}
