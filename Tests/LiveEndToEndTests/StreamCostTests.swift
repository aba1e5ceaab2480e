import TestClient
import Testing

/// What subscribers cost those who write, and each other.
@Suite(.serialized) struct `The cost of live updates` {
    @Test(.alsoMeasures, arguments: NodeConfig.few)
    func `a long list takes pushes as fast as before after somebody has listened to another key`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(["--test-routes"])
        let redis = try RESPCaller(server)
        #expect(
            try redis.call(["RPUSH", "list"] + Array(repeating: "an element", count: 50_000))
                == "50000")
        func timeOfPushes() throws -> ContinuousClock.Duration {
            try ContinuousClock().measure {
                let count = 300
                let push = RESPCaller.bytes(["LPUSH", "list", "x"].map { Array($0.utf8) })
                try redis.client.send(Array(repeatElement(push, count: count).joined()))
                for _ in 0..<count { _ = try redis.receive() }
            }
        }
        // A stall spoils one try; a cost of each push shows in all of them.
        func leastTimeOfPushes() throws -> ContinuousClock.Duration {
            var least = try timeOfPushes()
            for _ in 0..<(isMeasuring ? 2 : 0) {
                let time = try timeOfPushes()
                least = min(least, time)
            }
            return least
        }
        let before = try leastTimeOfPushes()
        let feeds = try ["/t/subscribe", "/key/other"].map { target in
            try Feed(try server.connect(), target.replacing("/key/", with: "/default/subscribe/"))
        }
        let during = try leastTimeOfPushes()
        for feed in feeds { feed.close() }
        let asker = try server.connect()
        #expect(
            try becomes { try asker.request("GET", "/t/subscribers/k").text == "{\"count\":0}" })
        let after = try leastTimeOfPushes()
        // All pushes together have rendered less than one read of the list does.
        let byPushes = try server.testCount("rendered_bytes")
        expect(200, try asker.request("GET", "/key/list"))
        let byRead = try server.testCount("rendered_bytes") - byPushes
        #expect(byPushes < byRead)
        guard isMeasuring else { return }
        // Writing the list down as JSON at each push takes a thousand times as long.
        let most = before * 10 + .milliseconds(300)
        #expect(during < most && after < most, "\(before) \(during) \(after)")
    }

    @Test(arguments: NodeConfig.few)
    func `who listens to a long list is told its newest state, not each push of a pipeline`(
        _ config: NodeConfig
    ) throws {
        // The feed is read only after the pushes, so its buffer must fit them. A full buffer would
        // drop the last event too, which then counts as skipped and also arrives as the state.
        let server = try config.start(["--stream-buffer", "32MiB"])
        let redis = try RESPCaller(server)
        #expect(try redis.call(["RPUSH", "list"] + Array(repeating: "e", count: 5_000)) == "5000")
        let feed = try Feed(try server.connect(), "/default/subscribe/list")
        let first = try #require(try feed.next())
        #expect(first.isInitial && first.version == 1)
        let count = 500
        let push = RESPCaller.bytes(["RPUSH", "list", "last"].map { Array($0.utf8) })
        try redis.client.send(Array(repeatElement(push, count: count).joined()))
        for _ in 0..<count { _ = try redis.receive() }
        var events = 0
        var skipped = 0
        var version = 1
        while version < count + 1 {
            let message = try feed.next(1)[0]
            if message.name == "lagged" {
                skipped += try #require(message.json?["skipped"]?.int)
                continue
            }
            events += 1
            let next = try #require(message.version)
            #expect(next > version)
            version = next
        }
        #expect(events + skipped == count && events < count / 2, "\(events) \(skipped)")

        // One who comes back is told what the list has become.
        let last = try #require(feed.lastID)
        feed.close()
        let asker = try server.connect()
        #expect(
            try becomes {
                try asker.request("GET", "/default/subscribers/list").text == "{\"count\":0}"
            })
        #expect(try redis.call("RPUSH", "list", "newest") == "\(5_001 + count)")
        let again = try Feed(
            try server.connect(), "/default/subscribe/list", "Last-Event-ID: \(last)\r\n")
        // As the event that it missed, or after `reset`.
        var received = try again.next(1)[0]
        while received.name != nil { received = try again.next(1)[0] }
        #expect(received.version == count + 2)
        #expect(received.value?.hasSuffix("\"last\",\"newest\"]") == true)
        #expect(try redis.call("DEL", "list") == "1")
        #expect(try again.next()?.event == "Deleted")
    }

    @Test(.alsoMeasures) func `a client that leaves thousands of patterns keeps nobody waiting`()
        throws
    {
        let server = try NodeConfig.few[0].start()
        let crowd = try RESPCaller(server)
        let other = try RESPCaller(server)
        let time = try ContinuousClock().measure {
            for block in 0..<4 {
                let names = (0..<4_096).map { "pattern:\(block)-\($0)*" }
                try crowd.client.send(
                    RESPCaller.bytes((["PSUBSCRIBE"] + names).map { Array($0.utf8) }))
                for _ in names { _ = try crowd.receive() }
            }
            #expect(try other.call("PUBSUB", "NUMPAT") == "16384")
            crowd.client.close()
            #expect(try becomes { try other.call("PUBSUB", "NUMPAT") == "0" })
        }
        // Looking for each name among all others took ten times as long.
        if isMeasuring { #expect(time < .seconds(10)) }
    }

    @Test(arguments: NodeConfig.few)
    func `a new table can be listened to after thousands that nobody listens to any more`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        for round in 0..<17 {
            let topics = (0..<250).map { "topic=t\(round * 250 + $0)/k" }
            let feed = try Feed(
                try server.connect(), "/subscribe?\(topics.joined(separator: "&"))")
            #expect(feed.isOpen && feed.head.header("connection") != "close")
            feed.close()
        }
        let feed = try Feed(try server.connect(), "/new/subscribe/k")
        #expect(feed.head.header("connection") != "close")
        let alice = Caller(try server.connect(), try server.token("alice", "alice's secret"))
        expect(201, try alice.put("/new/key/k", "1"))
        #expect(try feed.next()?.value == "1")
    }
}
