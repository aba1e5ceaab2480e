import TestClient
import Testing

/// Keys with one hash tag are on one shard, so their notifications arrive in order.
@Suite("Caches in Redis clients") struct TrackingTests {
    private func tracker(_ server: Server, _ options: String...) throws -> RESPCaller {
        let reader = try RESPCaller(server)
        #expect(try reader.call("HELLO", "3").contains("proto:3"))
        #expect(try reader.call(["CLIENT", "TRACKING", "ON"] + options) == "OK")
        return reader
    }

    @Test(arguments: NodeConfig.few)
    func `a client is notified only of keys that it has read, once for each read`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let (reader, writer) = (try tracker(server), try RESPCaller(server))
        _ = try reader.call("HGETALL", "{t}plain")
        _ = try reader.call("EVAL", "return redis.call('GET', '{t}script')", "0")
        for command in [["MULTI"], ["GET", "{t}multi"], ["EXEC"]] { _ = try reader.call(command) }
        for key in ["{t}plain", "{t}script", "{t}multi"] {
            for changed in ["{t}unread", key, key] { _ = try writer.call("SET", changed, "1") }
            #expect(RESPCaller.text(try reader.receive()) == ">invalidate [\(key)]")
        }
        #expect(server.isHealthy)
    }

    @Test(arguments: [("OPTIN", "YES", "{t}first"), ("OPTOUT", "NO", "{t}second")])
    func `CLIENT CACHING holds for one transaction`(
        _ mode: String, _ keyword: String, _ cached: String
    ) throws {
        let server = try NodeConfig(io: .epoll, shards: 2).start()
        let (reader, writer) = (try tracker(server, mode), try RESPCaller(server))
        #expect(try reader.call("CLIENT", "CACHING", keyword) == "OK")
        for command in [["MULTI"], ["PING"], ["GET", "{t}first"], ["EXEC"], ["GET", "{t}second"]] {
            _ = try reader.call(command)
        }
        _ = try writer.call("MSET", "{t}first", "1", "{t}second", "1")
        #expect(RESPCaller.text(try reader.receive()) == ">invalidate [\(cached)]")
        #expect(server.isHealthy)
    }

    @Test(arguments: NodeConfig.few)
    func `NOLOOP leaves out a client's own changes, but not an expiry or those of others`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let (own, other) = (try tracker(server, "BCAST", "NOLOOP"), try RESPCaller(server))
        for key in ["a", "b", "c", "d"] {
            #expect(try own.call("SET", key, "1") == "OK")
            #expect(try own.call("MSET", key, "2", "e", "2") == "OK")
            #expect(try own.call("EVAL", "return redis.call('INCR', KEYS[1])", "1", key) == "3")
            _ = try other.call("SET", key, "1")
            #expect(RESPCaller.text(try own.receive()) == ">invalidate [\(key)]")
        }
        #expect(try own.call("SET", "brief", "1", "PX", "200") == "OK")
        #expect(RESPCaller.text(try own.receive()) == ">invalidate [brief]")
        #expect(server.isHealthy)
    }

    @Test func `a client that has read too many keys is notified of all`() throws {
        let server = try NodeConfig(io: .epoll, shards: 1).start()
        let (reader, writer) = (try tracker(server), try RESPCaller(server))
        for round in 0..<17 {
            _ = try reader.call(["EXISTS"] + (0..<4000).map { "\(round):\($0)" })
        }
        for key in ["0:0", "16:3999", "unread"] {
            _ = try writer.call("SET", key, "1")
            #expect(RESPCaller.text(try reader.receive()) == ">invalidate [\(key)]")
        }
        #expect(server.isHealthy)
    }

    @Test(arguments: NodeConfig.few)
    func `a RESP2 pool gets its notifications on one subscribed connection`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let subscriber = try RESPCaller(server)
        let id = try subscriber.call("CLIENT", "ID")
        _ = try subscriber.call("SUBSCRIBE", "__redis__:invalidate")
        let pool = try (0..<4).map { _ in try RESPCaller(server) }
        for (number, reader) in pool.enumerated() {
            #expect(try reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", id) == "OK")
            #expect(try reader.call("CLIENT", "GETREDIR") == id)
            #expect(try reader.call("GET", "k\(number)") == "nil")
            #expect(try pool[0].call("SET", "k\(number)", "1") == "OK")
            let received = RESPCaller.text(try subscriber.receive())
            #expect(received == "[message __redis__:invalidate [k\(number)]]")
        }
        #expect(server.isHealthy)
    }

    @Test func `notifications are never redirected to another user`() throws {
        let server = try NodeConfig(io: .epoll, shards: 2).start()
        _ = try server.token("alice", "hers")
        let (subscriber, writer) = (try RESPCaller(server), try RESPCaller(server))
        let id = try subscriber.call("CLIENT", "ID")
        let reader = try tracker(server, "BCAST", "REDIRECT", id)
        #expect(try subscriber.call("HELLO", "3", "AUTH", "alice", "hers").contains("proto:3"))
        _ = try writer.call("SET", "secret", "1")
        #expect(RESPCaller.text(try reader.receive()) == ">tracking-redir-broken \(id)")
        #expect(try subscriber.call("PING") == "PONG")
        for other in [id, "999999", "-1"] {
            let reply = try writer.call("CLIENT", "TRACKING", "ON", "REDIRECT", other)
            #expect(reply == "-ERR The client ID you want redirect to does not exist")
        }
        #expect(server.isHealthy)
    }
}
