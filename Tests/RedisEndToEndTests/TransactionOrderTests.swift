import TestClient
import Testing

/// A long command runs in slices, and the later commands of its transaction wait for it.
@Suite("The order of a transaction's commands") struct TransactionOrderTests {
    private let union = ["ZUNIONSTORE", "c", "2", "a", "b"]

    /// Several connections, so that the keys' own shard coordinates for some of them.
    private func connections(to server: Server) throws -> [RESPCaller] {
        let all = try (0..<4).map { _ in try RESPCaller(server) }
        let members = (0..<2000).flatMap { ["\($0)", "m\($0)"] }
        for key in ["a", "b"] { #expect(try all[0].call(["ZADD", key] + members) == "2000") }
        return all
    }

    /// The reply to EXEC.
    private func transact(_ commands: [[String]], on redis: RESPCaller) throws -> String {
        #expect(try redis.call("MULTI") == "OK")
        for command in commands { try redis.send(command) }
        for _ in commands { #expect(RESPCaller.text(try redis.receive()) == "QUEUED") }
        return try redis.call("EXEC")
    }

    @Test(arguments: [1, 2])
    func `a key that is deleted and set after a long command is there`(shards: Int) throws {
        let server = try NodeConfig(io: .epoll, shards: shards).start()
        let commands = [
            union, ["EXPIRE", "c", "600"], ["SET", "n", "1"], ["DEL", "s"],
            ["LTRIM", "l", "0", "9"], ["SET", "s", "kept"],
        ]
        for redis in try connections(to: server) {
            #expect(try redis.call("SET", "s", "old") == "OK")
            #expect(try transact(commands, on: redis) == "[2000 1 OK 1 OK OK]")
            #expect(try redis.call("GET", "s") == "kept")
        }
        server.drain()
    }

    @Test(arguments: [1, 2])
    func `pushes behind and between long commands keep their order`(shards: Int) throws {
        let server = try NodeConfig(io: .epoll, shards: shards).start()
        let numbers = (0..<1500).map(String.init)
        var commands = numbers.map { ["RPUSH", "list", $0] }
        for index in [1200, 601, 600, 600, 0] { commands.insert(union, at: index) }
        for redis in try connections(to: server) {
            _ = try transact([["DEL", "list"]] + commands, on: redis)
            let list = try redis.call("LRANGE", "list", "0", "-1")
            #expect(list == "[\(numbers.joined(separator: " "))]")
        }
        server.drain()
    }
}
