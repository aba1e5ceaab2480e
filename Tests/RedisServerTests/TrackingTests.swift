import TestClient
import Testing

/// Keys with one hash tag are on one shard, so their notifications arrive in order.
@Suite("Caches in Redis clients") struct TrackingTests {
    private func tracker(_ server: Server, _ options: String...) throws -> RESPCaller {
        let reader = try RESPCaller(server)
        #expect(try reader.ask("HELLO", "3").contains("proto:3"))
        #expect(try reader.ask(["CLIENT", "TRACKING", "ON"] + options) == "OK")
        return reader
    }

    @Test(arguments: NodeShape.few)
    func `a client is notified only of keys that it has read, once for each read`(
        _ shape: NodeShape
    ) throws {
        let server = try shape.start()
        let (reader, writer) = (try tracker(server), try RESPCaller(server))
        _ = try reader.ask("HGETALL", "{t}plain")
        _ = try reader.ask("EVAL", "return redis.call('GET', '{t}script')", "0")
        for words in [["MULTI"], ["GET", "{t}multi"], ["EXEC"]] { _ = try reader.ask(words) }
        for key in ["{t}plain", "{t}script", "{t}multi"] {
            for changed in ["{t}unread", key, key] { _ = try writer.ask("SET", changed, "1") }
            #expect(RESPCaller.text(try reader.hear()) == ">invalidate [\(key)]")
        }
        #expect(server.answers)
    }

    @Test(arguments: [("OPTIN", "YES", "{t}first"), ("OPTOUT", "NO", "{t}second")])
    func `CLIENT CACHING holds for one transaction`(
        _ mode: String, _ word: String, _ cached: String
    ) throws {
        let server = try NodeShape(io: .epoll, shards: 2).start()
        let (reader, writer) = (try tracker(server, mode), try RESPCaller(server))
        #expect(try reader.ask("CLIENT", "CACHING", word) == "OK")
        for words in [["MULTI"], ["PING"], ["GET", "{t}first"], ["EXEC"], ["GET", "{t}second"]] {
            _ = try reader.ask(words)
        }
        _ = try writer.ask("MSET", "{t}first", "1", "{t}second", "1")
        #expect(RESPCaller.text(try reader.hear()) == ">invalidate [\(cached)]")
        #expect(server.answers)
    }

    @Test(arguments: NodeShape.few)
    func `NOLOOP leaves out a client's own changes, but not an expiry or those of others`(
        _ shape: NodeShape
    ) throws {
        let server = try shape.start()
        let (own, other) = (try tracker(server, "BCAST", "NOLOOP"), try RESPCaller(server))
        for key in ["a", "b", "c", "d"] {
            #expect(try own.ask("SET", key, "1") == "OK")
            #expect(try own.ask("MSET", key, "2", "e", "2") == "OK")
            #expect(try own.ask("EVAL", "return redis.call('INCR', KEYS[1])", "1", key) == "3")
            _ = try other.ask("SET", key, "1")
            #expect(RESPCaller.text(try own.hear()) == ">invalidate [\(key)]")
        }
        #expect(try own.ask("SET", "brief", "1", "PX", "200") == "OK")
        #expect(RESPCaller.text(try own.hear()) == ">invalidate [brief]")
        #expect(server.answers)
    }

    @Test func `a client that has read too many keys is notified of all`() throws {
        let server = try NodeShape(io: .epoll, shards: 1).start()
        let (reader, writer) = (try tracker(server), try RESPCaller(server))
        for round in 0..<17 { _ = try reader.ask(["EXISTS"] + (0..<4000).map { "\(round):\($0)" }) }
        for key in ["0:0", "16:3999", "unread"] {
            _ = try writer.ask("SET", key, "1")
            #expect(RESPCaller.text(try reader.hear()) == ">invalidate [\(key)]")
        }
        #expect(server.answers)
    }

    @Test(arguments: NodeShape.few)
    func `a RESP2 pool gets its notifications on one subscribed connection`(
        _ shape: NodeShape
    ) throws {
        let server = try shape.start()
        let listener = try RESPCaller(server)
        let id = try listener.ask("CLIENT", "ID")
        _ = try listener.ask("SUBSCRIBE", "__redis__:invalidate")
        let pool = try (0..<4).map { _ in try RESPCaller(server) }
        for (number, reader) in pool.enumerated() {
            #expect(try reader.ask("CLIENT", "TRACKING", "ON", "REDIRECT", id) == "OK")
            #expect(try reader.ask("CLIENT", "GETREDIR") == id)
            #expect(try reader.ask("GET", "k\(number)") == "nil")
            #expect(try pool[0].ask("SET", "k\(number)", "1") == "OK")
            let heard = RESPCaller.text(try listener.hear())
            #expect(heard == "[message __redis__:invalidate [k\(number)]]")
        }
        #expect(server.answers)
    }

    @Test func `notifications are never redirected to another user`() throws {
        let server = try NodeShape(io: .epoll, shards: 2).start()
        _ = try server.token("alice", "hers")
        let (listener, writer) = (try RESPCaller(server), try RESPCaller(server))
        let id = try listener.ask("CLIENT", "ID")
        let reader = try tracker(server, "BCAST", "REDIRECT", id)
        #expect(try listener.ask("HELLO", "3", "AUTH", "alice", "hers").contains("proto:3"))
        _ = try writer.ask("SET", "secret", "1")
        #expect(RESPCaller.text(try reader.hear()) == ">tracking-redir-broken \(id)")
        #expect(try listener.ask("PING") == "PONG")
        for other in [id, "999999", "-1"] {
            let reply = try writer.ask("CLIENT", "TRACKING", "ON", "REDIRECT", other)
            #expect(reply == "-ERR The client ID you want redirect to does not exist")
        }
        #expect(server.answers)
    }
}
