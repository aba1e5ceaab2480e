import TestClient
import Testing

@Suite(.serialized) struct `Quotas of users` {
    @Test(arguments: NodeConfig.few)
    func `a user with all their keys gets no more on any protocol, also after a kill`(
        _ config: NodeConfig
    ) throws {
        let options = `The service`.options + ["--quota-keys", "4", "--scripts", "everyone"]
        let first = try config.start(options)
        defer { withExtendedLifetime(first) {} }
        let ada = try Tenant("ada", on: first)
        let put = expect(200, try ada.program(first).put("a", "1"))
        #expect(put.header("quota-keys-limit") == "4" && put.header("quota-keys-remaining") == "3")
        #expect(put.header("quota-bytes-limit") == nil)
        expect(201, try ada.caller(first).put("/t/key/b", "1"))
        #expect(try ada.redis(first).call("MSET", "c", "1", "d", "1", "e", "1").hasPrefix("-OOM"))
        #expect(try ada.redis(first).call("MSET", "x", "1", "y", "1") == "OK")
        first.crash()

        let server = try config.start(options, directory: first.directory)
        let (caller, program, redis) = (
            try ada.caller(server), try ada.program(server), try ada.redis(server)
        )
        let refused = expect(507, try program.put("new", "1"))
        #expect(refused.text.contains("quota") && refused.header("quota-keys-remaining") == "0")
        expect(507, try caller.put("/t/key/new", "1"))
        expect(507, try caller.post("/t/store", #"{"new":1}"#))
        for body in [#"{"new":1,"b":2}"#, #"{"b":2,"new":1}"#] {
            #expect(expect(200, try caller.post("/t/store", body)).text == #"{"stored":1}"#)
        }
        let socket = try server.socket("/ws", caller.credentials)
        #expect(
            try socket.request(#"{"id":1,"op":"put","table":"t","key":"new","value":1}"#)["status"]?
                .int
                == 507)
        for command in [
            "SET n 1", "INCR n", "APPEND n 1", "RPUSH n 1", "HSET n f 1", "SADD n 1", "ZADD n 1 a",
            "PFADD n 1", "COPY a n DB 3", "RENAME a n", "EVAL return(redis.call('SET','n',1)) 0",
        ] {
            let reply = try redis.call(command.split(separator: " ").map(String.init))
            #expect(reply.hasPrefix("-OOM") && reply.contains("quota"), "\(command): \(reply)")
        }
        #expect(try redis.call("INCR", "a") == "2")
        expect(200, try Tenant("bob", on: server).program(server).put("new", "1"))

        expect(200, try caller.delete("/t/key/b"))
        #expect(try redis.call("PEXPIRE", "x", "1") == "1")
        #expect(
            try becomes { try caller.get("/usage/stats").header("quota-keys-remaining") == "2" })
        expect(200, try program.put("new", "1"))
    }

    @Test(arguments: NodeConfig.few)
    func `no value grows past the quota of bytes, and a refusal loses nothing`(_ config: NodeConfig)
        throws
    {
        let server = try config.start(`The service`.options + ["--quota-bytes", "2MiB"])
        let ada = try Tenant("ada", on: server)
        let (program, redis) = (try ada.program(server), try ada.redis(server))
        func left() throws -> Int {
            let reply = try ada.caller(server).get("/usage")
            return try #require(reply.header("quota-bytes-remaining").flatMap { Int($0) })
        }
        // A copy of this is written in steps.
        let long = String(repeating: "x", count: 4000)
        for number in 0..<280 { #expect(try redis.call("HSET", "h", "\(number)", long) == "1") }
        #expect(try redis.call("COPY", "h", "{h}2").contains("quota"))
        #expect(try redis.call("EXISTS", "{h}2") == "0")
        #expect(try redis.call("DEL", "h") == "1")
        #expect(try left() == 2 << 20)

        #expect(try redis.call("RPUSH", "l", "a", "b", "c") == "3")
        #expect(try redis.call("SADD", "s", "a", "b") == "2")
        // Besides its value, the record takes 64 bytes and its key.
        let freeBytes = try left() - 64
        expect(507, try program.put("k", String(repeating: "x", count: freeBytes)))
        expect(200, try program.put("k", String(repeating: "x", count: freeBytes - 1)))
        for command in [
            "APPEND k x", "SETRANGE n 9999 x", "RPUSH l d", "SADD s c", "RPOPLPUSH l m",
            "SMOVE s t a",
        ] {
            let reply = try redis.call(command.split(separator: " ").map(String.init))
            #expect(reply.contains("quota"), "\(command): \(reply)")
        }
        #expect(try redis.call("RPOPLPUSH", "l", "l") == "c")
        #expect(try redis.call("LRANGE", "l", "0", "-1") == "[c a b]")
        #expect(try redis.call("SREM", "s", "a") == "1")
        expect(200, try program.put("k", "short"))
        #expect(try redis.call("DEL", "k", "l", "s") == "3")
        #expect(try left() == 2 << 20)
    }
}
