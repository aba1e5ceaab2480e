import Glibc
import TestClient
import Testing
import Wire

/// Commands that go through a long list, or name thousands of keys: others are served meanwhile, and
/// the answer is what it would be if nobody else were there.
@Suite("Long commands") struct LongCommandTests {
    /// Enough to be carried out in slices.
    static let length = 60_000
    static let keys = (0..<3000).map { "key\($0)" }

    struct Refused: Error {}

    static func fill(_ redis: RESPCaller, _ list: String, _ elements: [String]) throws {
        for start in stride(from: 0, to: elements.count, by: 20_000) {
            let some = elements[start..<min(start + 20_000, elements.count)]
            _ = try redis.call(["RPUSH", list] + some)
        }
    }

    /// What takes long, and what was made for it.
    enum Work: CaseIterable {
        case transaction, pipeline, keys, manyKeys
    }

    @Test(.alsoMeasures, arguments: Work.allCases)
    func `others are answered while one client asks for something long`(_ work: Work) throws {
        let server = try NodeConfig(io: .uring, shards: 1).start()
        let (one, other) = (try RESPCaller(server), try RESPCaller(server))
        _ = try other.call("SET", "other", "value")
        var commands: [[String]]
        switch work {
        case .transaction, .pipeline:
            try Self.fill(one, "list", Array(repeating: "a", count: 4 * Self.length))
            commands = Array(repeating: ["LPOS", "list", "none"], count: 60)
            if work == .transaction { commands = [["MULTI"]] + commands + [["EXEC"]] }
        case .keys, .manyKeys:
            let names = (0..<40_000).map { "a\($0)" }
            _ = try one.call(["MSET"] + names.flatMap { [$0, "v"] })
            commands = Array(
                repeating: work == .keys ? ["KEYS", "*9*9*9*"] : ["EXISTS"] + names,
                count: work == .keys ? 100 : 10)
        }
        // In front of it something whose reply tells that the node has begun.
        commands.insert(["ECHO", "begun"], at: 0)
        let bytes = commands.flatMap { RESPCaller.bytes($0.map { Array($0.utf8) }) }
        let stepsBefore = try LongMemberTests.steps(server)
        try one.client.send(bytes)
        #expect(RESPCaller.text(try one.receive()) == "begun")
        #expect(try other.call("GET", "other") == "value")
        // The last of the replies has not come.
        var replies = commands.count - 1
        while try one.pollReply() { replies -= 1 }
        if isMeasuring { #expect(replies > 0) }
        for _ in 0..<replies { _ = try one.receive() }
        // Others are served between two steps. EXISTS has no steps: it only arrives in pieces.
        if work == .manyKeys { return }
        try eventually { try LongMemberTests.steps(server) - stepsBefore >= 50 }
    }

    @Test(arguments: NodeConfig.few)
    func `keys can be written while MULTI goes through all of them again and again`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let (one, other) = (try RESPCaller(server), try RESPCaller(server))
        // This transaction would take many seconds. The test does not wait for its end.
        _ = try one.call(["MSET"] + (0..<60_000).flatMap { ["key\($0)", "v"] })
        #expect(try one.call("MULTI") == "OK")
        for _ in 0..<10_000 { #expect(try one.call("KEYS", "*9*9*9*") == "QUEUED") }
        try one.send("EXEC")
        for key in Self.keys[..<20] { #expect(try other.call("SET", key, "w") == "OK") }
        #expect(try !one.pollReply())
    }

    @Test(arguments: NodeConfig.few)
    func `a key is free again when the client is gone whose MULTI reads it`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let other = try RESPCaller(server)
        try Self.fill(other, "list", Array(repeating: "a", count: 4 * Self.length))
        do {
            let one = try RESPCaller(server)
            #expect(try one.call("MULTI") == "OK")
            #expect(try one.call("GET", "key") == "QUEUED")
            for _ in 0..<20_000 { #expect(try one.call("LPOS", "list", "none") == "QUEUED") }
            try one.send("EXEC")
        }
        #expect(try other.call("SET", "key", "value") == "OK")
    }

    @Test(.alsoMeasures, arguments: NodeConfig.few)
    func `what a client asked for ends when the client is gone`(_ config: NodeConfig) throws {
        let server = try config.start()
        let other = try RESPCaller(server)
        try Self.fill(other, "list", Array(repeating: "a", count: 4 * Self.length))
        // As many as are taken in at once.
        let count = 60
        for _ in 0..<2 {
            let one = try RESPCaller(server)
            let bytes = RESPCaller.bytes(["LPOS", "list", "none"].map { Array($0.utf8) })
            try one.client.send(Array(repeatElement(bytes, count: count).joined()))
            _ = try one.receive()
            one.client.reset()
        }
        // It waits for those that were to be carried out before it.
        #expect(try other.call("RPUSH", "list", "b") == "\(4 * Self.length + 1)")
        let figures = try other.call("INFO", "commandstats")
        let line = try #require(
            figures.split(whereSeparator: \.isNewline).first { $0.hasPrefix("cmdstat_lpos") })
        let calls = try #require(
            line.split(separator: "=").dropFirst().first?.split(separator: ",").first)
        // On a busy machine, the node may have finished before the client is gone.
        let callsMax = isMeasuring ? 2 * count - 1 : 2 * count
        #expect(try #require(Int(calls)) <= callsMax, "\(line)")
    }

    @Test(arguments: NodeConfig.few)
    func `EXEC of many reads is refused what the node may not hold`(_ config: NodeConfig) throws {
        let server = try config.start(["--client-memory", "16MiB", "--max-value", "2MiB"])
        let redis = try RESPCaller(server)
        let value = String(repeating: "x", count: 12_000)
        _ = try redis.call("SET", "key", value)
        #expect(try redis.call("MULTI") == "OK")
        for _ in 0..<3000 { #expect(try redis.call("GET", "key") == "QUEUED") }
        try redis.send("EXEC")
        guard case .array(let replies) = try redis.receive() else {
            Issue.record("EXEC has no array")
            return
        }
        #expect(replies.count == 3000)
        #expect(replies.first.map(RESPCaller.text) == value)
        #expect(replies.contains { RESPCaller.text($0).hasPrefix("-OOM") })
        #expect(try redis.call("GET", "key") == value)
    }

    @Test(arguments: NodeConfig.few)
    func `a long list answers and changes as a short one does`(_ config: NodeConfig) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        var model = (0..<Self.length).map { "\($0 % 1000)" }
        try Self.fill(redis, "list", model)
        let middle = Self.length / 2
        #expect(try redis.call("LINDEX", "list", "\(middle)") == model[middle])
        #expect(try redis.call("LINDEX", "list", "-\(middle - 5)") == model[middle + 5])
        #expect(try redis.call("LPOS", "list", "none") == "nil")
        #expect(try redis.call("LPOS", "list", "7", "RANK", "-1") == "\(Self.length - 993)")
        #expect(try redis.call("LPOS", "list", "7", "RANK", "40") == "39007")
        #expect(
            try redis.call("LPOS", "list", "999", "RANK", "58", "COUNT", "2") == "[57999 58999]")
        #expect(
            try redis.call("LPOS", "list", "999", "COUNT", "0", "MAXLEN", "2500") == "[999 1999]")
        let everywhere = (0..<60).map { "\($0 * 1000)" }.joined(separator: " ")
        #expect(try redis.call("LPOS", "list", "0", "COUNT", "0") == "[\(everywhere)]")

        #expect(try redis.call("LSET", "list", "\(middle)", "mark") == "OK")
        model[middle] = "mark"
        #expect(try redis.call("LINSERT", "list", "AFTER", "mark", "new") == "\(Self.length + 1)")
        model.insert("new", at: middle + 1)
        #expect(try redis.call("LINSERT", "list", "BEFORE", "none", "new") == "-1")
        #expect(try redis.call("LREM", "list", "-3", "5") == "3")
        for _ in 0..<3 { model.remove(at: model.lastIndex(of: "5") ?? 0) }
        #expect(try redis.call("LREM", "list", "2", "6") == "2")
        for _ in 0..<2 { model.remove(at: model.firstIndex(of: "6") ?? 0) }
        #expect(try redis.call("LREM", "list", "0", "0") == "59")
        model.removeAll { $0 == "0" }
        #expect(try redis.call("LREM", "list", "0", "none") == "0")
        #expect(try redis.call("LTRIM", "list", "100", "-101") == "OK")
        model = Array(model[100..<(model.count - 100)])
        #expect(try redis.call("LRANGE", "list", "0", "-1") == "[\(model.joined(separator: " "))]")
    }

    @Test(arguments: NodeConfig.few)
    func `a long list that is trimmed at both ends is the same after a kill`(_ config: NodeConfig)
        throws
    {
        let first = try config.start()
        defer { withExtendedLifetime(first) {} }
        let elements = (0..<Self.length).map { "element \($0)" }
        let redis = try RESPCaller(first)
        try Self.fill(redis, "list", elements)
        #expect(try redis.call("LTRIM", "list", "1", "-3") == "OK")
        #expect(try redis.call("LTRIM", "list", "20000", "29999") == "OK")
        first.crash()
        let second = try config.start(directory: first.directory)
        let kept = elements[20_001...30_000].joined(separator: " ")
        #expect(try RESPCaller(second).call("LRANGE", "list", "0", "-1") == "[\(kept)]")
    }

    @Test(arguments: NodeConfig.few)
    func `what is pushed while a long list is searched is neither lost nor removed twice`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let port = server.port
        try Self.fill(try RESPCaller(server), "list", Array(repeating: "a", count: Self.length))
        let rounds = 40
        let removed = try atOnce(4) { number in
            let redis = try RESPCaller(port: port)
            var removed = 0
            for round in 0..<rounds {
                switch number {
                case 0, 1:
                    _ = try redis.call(round % 2 == 0 ? "RPUSH" : "LPUSH", "list", "b")
                case 2: removed += Int(try redis.call("LREM", "list", "0", "b")) ?? 0
                default:
                    // In one transaction nothing comes between.
                    _ = try redis.call("MULTI")
                    _ = try redis.call("LREM", "list", "0", "b")
                    _ = try redis.call("LPOS", "list", "b")
                    let parts = try redis.call("EXEC").dropFirst().dropLast().split(separator: " ")
                    #expect(parts.last == "nil")
                    removed += parts.first.flatMap { Int($0) } ?? 0
                }
            }
            return removed
        }
        let last = Int(try RESPCaller(server).call("LREM", "list", "0", "b")) ?? 0
        #expect(removed.reduce(0, +) + last == 2 * rounds)
        #expect(try RESPCaller(server).call("LLEN", "list") == "\(Self.length)")
    }

    @Test(arguments: NodeConfig.few)
    func `thousands of keys are set and read at once or not at all`(_ config: NodeConfig) throws {
        let server = try config.start()
        let port = server.port
        _ = try RESPCaller(server).call(["MSET"] + Self.keys.flatMap { [$0, "first"] })
        _ = try atOnce(4) { number in
            let redis = try RESPCaller(port: port)
            for round in 0..<5 {
                if number < 2 {
                    let command = ["MSET"] + Self.keys.flatMap { [$0, "\(number)-\(round)"] }
                    guard (try? redis.call(command)) == "OK" else { throw Refused() }
                } else {
                    guard let seen = try? redis.call(["MGET"] + Self.keys) else { throw Refused() }
                    let values = seen.dropFirst().dropLast().split(separator: " ")
                    #expect(values.count == Self.keys.count)
                    #expect(Set(values).count == 1)
                }
            }
        }
        let redis = try RESPCaller(server)
        let pairs = Self.keys.flatMap { [$0, "new"] }
        #expect(try redis.call(["MSETNX", "free", "x"] + pairs) == "0")
        #expect(try redis.call("EXISTS", "free") == "0")
        #expect(try redis.call(["EXISTS", "none"] + Self.keys) == "\(Self.keys.count)")
        #expect(try redis.call(["DEL", "none"] + Self.keys + Self.keys) == "\(Self.keys.count)")
        #expect(try redis.call(["MSETNX", "free", "x"] + pairs + pairs) == "1")
        #expect(try redis.call("DBSIZE") == "\(Self.keys.count + 1)")
    }

    @Test(arguments: NodeConfig.few)
    func `a transaction of long and short commands runs them whole and in order`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        let values = [10, 300_000, 100_000, 2_000_000, 20, 200_000].enumerated().map {
            String(repeating: "\($0.offset)", count: $0.element)
        }
        var commands = [["MULTI"]]
        for (number, value) in values.enumerated() {
            commands += [["SET", "key\(number)", value], ["APPEND", "all", value]]
        }
        try redis.client.send(commands.flatMap { RESPCaller.bytes($0.map { Array($0.utf8) }) })
        for _ in commands { _ = try redis.receive() }
        #expect(try redis.call("EXEC").hasSuffix("OK \(values.joined().count)]"))
        for (number, value) in values.enumerated() {
            #expect(try redis.call("GET", "key\(number)") == value)
        }
        #expect(try redis.call("GET", "all") == values.joined())
    }

    @Test(arguments: NodeConfig.few)
    func `a client that leaves in the middle of something long leaves no key locked`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let redis = try RESPCaller(server)
        try Self.fill(redis, "list", Array(repeating: "a", count: Self.length))
        for _ in 0..<5 {
            let leaving = try RESPCaller(server)
            try leaving.send("MULTI")
            for _ in 0..<5 { try leaving.send("LREM", "list", "0", "b") }
            try leaving.send("EXEC")
            try leaving.send("LPOS", "list", "b")
            leaving.client.close()
            #expect(try redis.call("LSET", "list", "0", "a") == "OK")
        }
    }

    @Test(arguments: NodeConfig.few)
    func `KEYS names every key that is there all the time, whatever others write`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let port = server.port
        _ = try RESPCaller(server).call(["MSET"] + Self.keys.flatMap { [$0, "v"] })
        _ = try atOnce(2) { number in
            let redis = try RESPCaller(port: port)
            for round in 0..<(number == 0 ? 300 : 10) {
                if number == 0 {
                    _ = try redis.call("SET", "key\(round * 7)-", "v")
                    _ = try redis.call("DEL", "key\(round * 7 - 70)-")
                } else {
                    let seen = try redis.call("KEYS", "key*[0-9]").dropFirst().dropLast()
                        .split(separator: " ")
                    #expect(seen.count == Self.keys.count)
                    #expect(Set(seen).count == Self.keys.count)
                }
            }
        }
        #expect(try RESPCaller(server).call("KEYS", "key12") == "[key12]")
        let one = try RESPCaller(server).call("RANDOMKEY")
        #expect(one.hasPrefix("key"))
    }

    @Test func `KEYS is counted while it waits and while it writes`() throws {
        let server = try NodeConfig(io: .uring, shards: 1).start(["--client-memory", "16MiB"])
        let redis = try RESPCaller(server)
        let filler = String(repeating: "k", count: 600)
        let names = (0..<30_000).map { "\($0 % 10)-\($0)-\(filler)" }
        for from in stride(from: 0, to: names.count, by: 3000) {
            _ = try redis.call(["MSET"] + names[from..<from + 3000].flatMap { [$0, "v"] })
        }
        // Several pieces of counted memory are one reply.
        let some = try redis.call("KEYS", "7-*").dropFirst().dropLast().split(separator: " ")
        #expect(Set(some.map { String($0) }) == Set(names.filter { $0.hasPrefix("7-") }))
        #expect(some.count == 3000)
        let before = server.stats.resetPeakKiB()
        let callers = try (0..<4).map { _ in try RESPCaller(server) }
        for caller in callers { try caller.send("KEYS", "*") }
        for caller in callers { #expect(RESPCaller.text(try caller.receive()).hasPrefix("-OOM ")) }
        // Most of these wait for the first ones.
        let pattern = "none*" + String(repeating: "x", count: 1 << 20)
        let command = RESPCaller.bytes([Array("KEYS".utf8), Array(pattern.utf8)])
        for _ in 0..<60 { try redis.client.send(command) }
        for _ in 0..<60 { _ = try redis.receive() }
        let grown = server.stats.residentPeakKiB - before
        #expect(server.stats.isSanitized || grown < 40 << 10, "\(grown) KiB")
        #expect(try redis.call("PING") == "PONG")
    }

    @Test(arguments: NodeConfig.few)
    func `what FLUSHALL has deleted stays deleted, also if the node is killed at once`(
        _ config: NodeConfig
    ) throws {
        let home = try Server.temporaryDirectory()
        defer { Server.removeTree(home) }
        let first = try config.start(directory: home + "/data")
        let redis = try RESPCaller(first)
        let many = (0..<20_000).map { "old\($0)" }
        _ = try redis.call(["MSET"] + many.flatMap { [$0, "v"] })
        #expect(try redis.call("WATCH", "old5") == "OK")
        #expect(try RESPCaller(first).call("FLUSHALL") == "OK")
        #expect(try redis.call("DBSIZE") == "0")
        #expect(try redis.call("SET", "old7", "new") == "OK")
        #expect(try redis.call("EXISTS", "old7", "old8") == "1")
        #expect(try redis.call("KEYS", "*") == "[old7]")
        _ = try redis.call("MULTI")
        _ = try redis.call("SET", "old5", "v")
        #expect(try redis.call("EXEC") == "nil")
        first.signal(SIGKILL)
        _ = first.waitForExit()

        // The keys are dealt out anew.
        let next = NodeConfig(io: config.io, shards: 3 - config.shards)
        for _ in 0..<2 {
            let second = try next.start(directory: home + "/data")
            let again = try RESPCaller(second)
            #expect(try again.call("DBSIZE") == "1")
            #expect(try again.call("GET", "old7") == "new")
            second.signal(SIGTERM)
            _ = second.waitForExit()
        }
    }
}
