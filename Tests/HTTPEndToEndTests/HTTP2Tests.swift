import CNghttp2
import Foundation
import Glibc
import TestClient
import Testing

/// HTTP/2 as a browser and a backend meet it.
@Suite struct `HTTP/2` {
    /// In the clear by prior knowledge, and over TLS by ALPN.
    static let ways: [Client.TLSOptions?] = [
        nil, Client.TLSOptions(applications: ["h2", "http/1.1"]),
    ]

    private func link(_ server: Server, _ way: Client.TLSOptions? = nil) throws -> HTTP2Link {
        HTTP2Link(try server.connect(tls: way))
    }

    /// The same requests get the same replies as over HTTP/1.1.
    @Test(arguments: NodeConfig.allCases)
    func `every request is answered as over HTTP/1_1`(_ config: NodeConfig) throws {
        let server = try config.start(try TestCertificate.options())
        let token = try server.token("alice", "alice's secret")
        let cases: [(String, String, [(String, String)], String?)] = [
            ("PUT", "/t/key/a", [], "{\"value\":{\"n\":1}}"),
            ("PUT", "/t/key/a", [], "{\"value\":"),
            ("GET", "/t/key/a", [], nil), ("HEAD", "/t/key/a", [], nil),
            ("GET", "/t/key/none", [], nil), ("PATCH", "/t/key/a", [], "{\"m\":2}"),
            ("GET", "/t/keys", [], nil), ("GET", "/t/store", [], nil),
            ("POST", "/t/keys", [], "[\"a\"]"), ("GET", "/nothing/here", [], nil),
            ("OPTIONS", "/t/key/a", [("origin", "https://a.test")], nil),
            ("DELETE", "/t/key/a", [], nil), ("DELETE", "/t/key/a", [], nil),
            ("GET", "/t/key/a?x=\(String(repeating: "y", count: 20_000))", [], nil),
        ]
        for way in Self.ways {
            let link = try link(server, way)
            for (method, path, fields, body) in cases {
                let plain = try server.connect()
                let old = path.split(separator: "/", maxSplits: 1).joined(separator: "/")
                var text =
                    "\(method) /old-\(old) HTTP/1.1\r\nHost: a.test\r\nAuthorization: Bearer \(token)\r\n"
                for (name, value) in fields { text += "\(name): \(value)\r\n" }
                if let body { text += "Content-Length: \(body.utf8.count)\r\n" }
                try plain.send(text + "\r\n" + (body ?? ""))
                let expected = try plain.reply(toHead: method == "HEAD")
                let reply = try link.request(
                    method, "/new-\(way == nil ? 1 : 2)-\(old)",
                    [("authorization", "Bearer \(token)")] + fields,
                    body: body)
                #expect(reply.status == "\(expected.status)", "\(method) \(path.prefix(40))")
                #expect(reply.body.isEmpty == expected.body.isEmpty)
                for name in ["content-type", "allow", "access-control-allow-origin"] {
                    #expect(
                        reply.fields[name] == expected.header(name),
                        "\(method) \(path.prefix(40)): \(name)")
                }
            }
        }
    }

    @Test(arguments: NodeConfig.allCases)
    func `hundreds of live pages share one connection, and all are told`(_ config: NodeConfig)
        throws
    {
        let server = try config.start(try TestCertificate.options())
        for way in Self.ways {
            let link = try link(server, way)
            let ids = (0..<300).map {
                link.http.submit("GET", "/subscribe?topic=default/k\($0 % 10)")
            }
            #expect(try link.run { http in ids.allSatisfy { http.replies[$0]?.status == "200" } })
            let writer = try server.connect(tls: nil)
            for key in 0..<10 { try writer.send("SET k\(key) news-\(key)\r\n") }
            #expect(
                try link.run { http in
                    ids.enumerated().allSatisfy { index, id in
                        http.replies[id]?.text.contains("news-\(index % 10)") == true
                    }
                })
            #expect(link.http.replies.values.allSatisfy { $0.code == nil })
            // One that leaves takes no other with it.
            nghttp2_submit_rst_stream(link.http.handle, 0, ids[3], NGHTTP2_CANCEL.rawValue)
            try writer.send("SET k4 more\r\n")
            #expect(try link.run { $0.replies[ids[4]]?.text.contains("more") == true })
        }
    }

    @Test(arguments: NodeConfig.few)
    func `a stream that is not read delays no other, and gets everything later`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start()
        let writer = try server.connect(tls: nil)
        let value = [UInt8](repeating: 0x61, count: 1_000_000)
        try writer.send(
            Array("PING\r\n*3\r\n$3\r\nSET\r\n$4\r\nlong\r\n$\(value.count)\r\n".utf8) + value + [
                13, 10,
            ])
        #expect(try writer.readBytes(12) == Array("+PONG\r\n+OK\r\n".utf8))
        let link = try link(server)
        nghttp2_session_set_local_window_size(link.http.handle, 0, 0, 1 << 30)
        link.http.reads = false
        let slow = link.http.submit("GET", "/key/long")
        #expect(try link.run { $0.replies[slow]?.body.count == 65_535 })
        for _ in 0..<20 { #expect(try link.request("GET", "/health").status == "200") }
        link.http.reads = true
        nghttp2_session_consume(link.http.handle, slow, 65_535)
        #expect(try link.run { $0.replies[slow]?.isWhole == true })
        #expect(link.http.replies[slow]!.body.count > 1_000_000)
    }

    @Test(arguments: IODriver.allCases)
    func `WebSocket runs on a stream beside others`(_ io: IODriver) throws {
        let server = try Server.start(io: io)
        let link = try link(server)
        #expect(try link.request("GET", "/health").status == "200")
        let id = link.http.submit(
            "CONNECT", "/ws", [(":protocol", "websocket"), ("sec-websocket-version", "13")],
            body: [],
            ends: false)
        #expect(try link.run { $0.replies[id]?.status == "200" })
        let question = Array("{\"id\":1,\"op\":\"ping\"}".utf8)
        // A text frame with a mask of zeros.
        link.http.continueUpload(id, [0x81, 0x80 | UInt8(question.count), 0, 0, 0, 0] + question)
        #expect(try link.run { $0.replies[id]?.text.contains("\"id\":1") == true })
        #expect(try link.request("GET", "/health").status == "200")
    }

    @Test(arguments: ["/ws", "/health", "/default/key/k"])
    func `the data of a refused WebSocket is not a second request`(_ path: String) throws {
        let server = try Server.start()
        let token = try server.token("alice", "alice's secret")
        let hidden =
            "PUT /t/key/k HTTP/1.1\r\nHost: t\r\nAuthorization: Bearer \(token)\r\n"
            + "Content-Length: 11\r\n\r\n{\"value\":1}"
        let link = try link(server)
        let id = link.http.submit(
            "CONNECT", path, [(":protocol", "websocket")], body: Array(hidden.utf8), ends: false)
        #expect(try link.run { $0.replies[id]?.code != nil })
        #expect(try link.request("GET", "/t/key/k").status == "404")
    }

    @Test(arguments: IODriver.allCases)
    func `floods end their connection, and others are served`(_ io: IODriver) throws {
        let server = try Server.start(io: io)
        let good = try link(server)
        #expect(try good.request("GET", "/health").status == "200")
        let before = server.stats.residentKiB
        for _ in 0..<5 {
            let link = try link(server)
            // Cancelled only after they have left: else the client would not send them at all.
            var requested: [Int32] = []
            _ = try? link.run { http in
                for id in requested {
                    nghttp2_submit_rst_stream(http.handle, 0, id, NGHTTP2_CANCEL.rawValue)
                }
                requested = (0..<500).map { _ in http.submit("GET", "/health") }
                return http.goAwayCode != nil
            }
            #expect(link.http.goAwayCode == NGHTTP2_ENHANCE_YOUR_CALM.rawValue)
        }
        #expect(try good.request("GET", "/health").status == "200")
        #expect(server.stats.isSanitized || server.stats.residentKiB < before + 20_000)
    }

    /// Opens a thousand streams whose replies can never be sent.
    private func hold(
        _ server: Server, _ submit: (HTTP2Client) -> Int32
    ) throws -> HTTP2Link {
        let link = try link(server)
        #expect(try link.request("GET", "/health").status == "200")
        var window = nghttp2_settings_entry(
            settings_id: Int32(NGHTTP2_SETTINGS_INITIAL_WINDOW_SIZE.rawValue), value: 0)
        nghttp2_submit_settings(link.http.handle, 0, &window, 1)
        for _ in 0..<1000 { _ = submit(link.http) }
        try link.client.send(link.http.output())
        return link
    }

    @Test func `thousands of lists that nobody reads neither end the node nor keep others out`()
        throws
    {
        let server = try NodeConfig(io: .epoll, shards: 2).start(["--client-memory", "64MiB"])
        #expect(try RESPCaller(server).call("SET", "k", "v") == "OK")
        let links = try (0..<12).map { _ in try hold(server) { $0.submit("GET", "/default/keys") } }
        for _ in 0..<4 { #expect(try server.connect().request("GET", "/health").status == 200) }
        withExtendedLifetime(links) {}
    }

    @Test(.alsoMeasures)
    func `streams that nobody reads leave blocks for the clients of other protocols`() throws {
        // The node closes such connections after a second.
        try inOneOfSeveralTries {
            let server = try NodeConfig(io: .epoll, shards: 1).start([
                "--client-memory", "16MiB", "--max-value", "1MiB",
            ])
            #expect(try RESPCaller(server).call("SET", "k", "v") == "OK")
            let observer = try server.connect()
            let link = try hold(server) { $0.submit("GET", "/key/k") }
            func usedShare() throws -> Double {
                let reply = try observer.request("GET", "/metrics", "Accept: application/json\r\n")
                let pool = try #require(reply.json?["block_pool"])
                return Double(pool["used_bytes"]?.int ?? 0) / Double(pool["limit_bytes"]?.int ?? 1)
            }
            _ = try becomes { try usedShare() > 0.75 }
            // The first answer may come while the pool is still filling.
            let shares = try (0..<10).map { _ in try usedShare() }
            #expect(shares.allSatisfy { $0 < 0.95 }, "\(shares)")
            try requireInTime(shares.allSatisfy { $0 >= 0.75 })
            withExtendedLifetime(link) {}
        }
    }

    @Test func `long heads of requests that never end count as bodies do`() throws {
        let server = try Server.start([
            "--test-limit", "body-budget=8MiB", "--test-limit", "body-timeout=10m",
        ])
        let fields = Array(repeating: ("x", String(repeating: "a", count: 2900)), count: 4)
        let link = try hold(server) { $0.submit("PUT", "/t/key/k", fields, body: [], ends: false) }
        #expect(try link.run { $0.replies.values.contains { $0.status == "503" } })
    }

    @Test func `a client that is always in the middle of another head keeps its connection`() throws
    {
        let server = try Server.start([
            "--test-routes", "--test-limit", "header-timeout=100s", "--test-limit",
            "body-timeout=1h",
            "--test-limit", "idle-timeout=1h",
        ])
        let link = try link(server)
        #expect(try link.request("GET", "/health").status == "200")
        var rest: [UInt8] = []
        for _ in 0..<25 {
            link.http.submit("PUT", "/t/key/k", body: [], ends: false)
            let bytes = rest + link.http.output()
            try link.client.send(Array(bytes.dropLast()))
            try server.advanceClock(ms: 10_000)
            rest = bytes.suffix(1)
        }
        try link.client.send(rest)
        #expect(try link.request("GET", "/health").status == "200")
    }

    /// Its last request must not be read again from a buffer that others use by then.
    @Test(arguments: IODriver.allCases)
    func `a refused client gets nothing of what others send`(_ io: IODriver) throws {
        let server = try Server.start(io: io)
        let token = try server.token("alice", "alice's secret")
        let own = "{\"value\":\"\(String(repeating: "o", count: 200))\"}"
        let secret = "{\"value\":\"\(String(repeating: "s", count: 4000))\"}"
        let http = HTTP2Client()
        http.submit(
            "PUT", "/key/own",
            [("authorization", "Bearer \(token)"), ("content-length", "\(own.utf8.count)")],
            body: Array(own.utf8))
        let request = http.output()
        // More than a client may leave unanswered.
        for _ in 0..<150 { nghttp2_submit_ping(http.handle, 0, nil) }
        let refused = try server.connect(tls: nil)
        try refused.send(request + http.output())
        let other = try server.connect(tls: nil)
        for key in 0..<100 {
            try other.send(
                "PUT /key/k\(key) HTTP/1.1\r\nHost: a.test\r\nAuthorization: Bearer \(token)\r\n"
                    + "Content-Length: \(secret.utf8.count)\r\n\r\n\(secret)")
            #expect(try other.reply().status < 300)
        }
        refused.close()
        for _ in 0..<20 { #expect(try other.request("GET", "/health").status == 200) }
        let stored = try other.request("GET", "/key/own", "Authorization: Bearer \(token)\r\n")
        #expect(!stored.text.contains("ssss"))
    }

    @Test(arguments: IODriver.allCases)
    func `a drain ends streams in order and then the connection`(_ io: IODriver) throws {
        let server = try Server.start(io: io)
        let link = try link(server)
        let id = link.http.submit("GET", "/subscribe?topic=t/k")
        #expect(try link.run { $0.replies[id]?.status == "200" })
        server.signal(SIGTERM)
        #expect(try link.run { $0.replies[id]?.code != nil })
        #expect(link.http.replies[id]?.text.contains("event: bye") == true)
        #expect(link.http.replies[id]?.isWhole == true)
        #expect(server.waitForExit() == .code(0))
    }
}
