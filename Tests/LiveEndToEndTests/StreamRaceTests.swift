import Synchronization
import TestClient
import Testing

/// Writers write as fast as they can while subscribers come, go and come back at random.
@Suite(.serialized) struct `Listeners among writers` {
    private static let keys = (0..<12).map { "k\($0)" }

    /// What one subscriber has received, and what of it its last id covers.
    private struct Received {
        var versions: [String: Int] = [:]
        var values: [String: String] = [:]
        var faults: [String] = []

        mutating func record(_ message: Feed.Message) {
            if message.name == "reset" {
                versions = [:]
                values = [:]
            }
            guard message.name == nil, let key = message.key, let version = message.version else {
                return
            }
            if let before = versions[key], version <= before {
                faults.append("\(key) went from \(before) to \(message)")
            }
            versions[key] = version
            values[key] = message.value
        }
    }

    @Test(arguments: NodeConfig.allCases)
    func `each ends at the true state, and hears of a key in order`(_ config: NodeConfig) throws {
        let server = try config.start(["--heartbeat", "1s", "--test-routes"])
        let token = try server.token("alice", "alice's secret")
        let port = server.port
        let stops = Atomic(false)
        let writes = isSoak ? 200_000 : 4_000
        let writers = 2
        let finished = Atomic(0)
        let faults = try atOnce(isSoak ? 24 : 10) { number -> [String] in
            var dice = Dice(seed: testSeed &+ UInt64(number) &* 7919)
            if number < writers {
                let caller = Caller(try Client(port: port), token)
                // Also after an error, or the subscribers would go on for ever.
                defer {
                    if finished.add(1, ordering: .sequentiallyConsistent).newValue == writers {
                        // What expires has done so before anybody compares.
                        _ = try? caller.get("/_test/clock?ms=1100")
                        stops.store(true, ordering: .sequentiallyConsistent)
                    }
                }
                for _ in 0..<writes {
                    let path = "/t/key/\(Self.keys[dice.roll(12)])"
                    switch dice.roll(20) {
                    case 0, 1: _ = try caller.delete(path)
                    case 2: _ = try caller.put(path + "?ttl=1s", "\(dice.roll(1000))")
                    default:
                        let pad = String(repeating: "x", count: [0, 10, 1000][dice.roll(3)])
                        _ = try caller.put(path, "\"\(dice.roll(1_000_000))\(pad)\"")
                    }
                }
                return []
            }
            let mine: [String]
            let target: String
            switch number % 3 {
            case 0:
                mine = [Self.keys[dice.roll(12)]]
                target = "/t/subscribe/\(mine[0])"
            case 1:
                mine = Self.keys.filter { $0.hasPrefix("k1") }
                target = "/t/subscribe?prefix=k1"
            default:
                mine = [2, 5, 7].map { Self.keys[$0] }
                target = "/subscribe?" + mine.map { "topic=t/\($0)" }.joined(separator: "&")
            }
            var received = Received()
            var covered = Received()
            var lastID: String? = nil
            while true {
                let isFinal = stops.load(ordering: .sequentiallyConsistent)
                // Told again may be what no id has covered.
                received = lastID == nil ? Received(faults: received.faults) : covered
                covered.faults = received.faults
                let feed = try Feed(
                    try Client(port: port), target,
                    lastID.map { "Last-Event-ID: \($0)\r\n" } ?? "")
                var readsLeft = [2, 20, 200][dice.roll(3)]
                var known = lastID
                while isFinal || (readsLeft > 0 && !stops.load(ordering: .sequentiallyConsistent)) {
                    readsLeft -= 1
                    let message = try feed.next(withinMs: isFinal ? 300 : 20)
                    // An id by itself covers all that came before it.
                    if feed.lastID != known, message?.id == nil { covered = received }
                    known = feed.lastID
                    guard let message else {
                        if isFinal || feed.hasEnded { break }
                        continue
                    }
                    received.record(message)
                    if message.id != nil { covered = received }
                }
                covered.faults = received.faults
                guard isFinal else {
                    lastID = dice.roll(10) < 7 ? feed.lastID : nil
                    if lastID == nil { covered = Received(faults: received.faults) }
                    feed.close()
                    continue
                }
                let asker = Caller(try Client(port: port), nil)
                for key in mine {
                    var value: String? = nil
                    // The silence may have been a stall of the server.
                    let isReceived = try becomes { () throws -> Bool in
                        let record = try asker.get("/t/key/\(key)")
                        value = record.status == 200 ? record.json?["value"]?.text : nil
                        if received.values[key] == value { return true }
                        while let message = try feed.next(withinMs: 20) { received.record(message) }
                        return false
                    }
                    if !isReceived {
                        received.faults.append(
                            "\(key) is \(value ?? "gone"), not \(received.values[key] ?? "gone")")
                    }
                }
                return received.faults
            }
        }
        for fault in faults.joined() { Issue.record("seed \(testSeed): \(fault)") }
        #expect(server.isHealthy)
    }
}
