import TestClient
import Testing

/// A list or a long record is compressed for a client that accepts it, if everybody may read it.
@Suite(.serialized) struct `Compressed replies` {
    private static let codings = ["gzip"]

    /// A value with a length of about `kilobytes`, and without one part like another.
    private static func value(_ kilobytes: Int) -> String {
        "[" + (0..<(kilobytes * 64)).map { "\"line \(100_000 + $0)\"" }.joined(separator: ",") + "]"
    }

    /// A table that everybody may read, by the admin's rule.
    private static func table(_ node: TableNode, read: String = "public") throws -> String {
        let table = node.table("packed")
        expect(200, try node.asAdmin().request("PUT", "/\(table)", "{\"read\":\"\(read)\"}"))
        return table
    }

    @Test(arguments: NodeConfig.allCases)
    func `lists are compressed, streamed or in pages`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let (table, alice) = (try Self.table(node), try node.asAlice())
        let members = (0..<4000).map { "\"key \($0)\":{\"degrees\":\($0 % 40),\"place\":\"roof\"}" }
        expect(200, try alice.post("/\(table)/store", "{\(members.joined(separator: ","))}"))
        // Longer than a piece, so it is a part of the list by itself.
        expect(201, try alice.put("/\(table)/key/long", Self.value(200)))
        let anonymous = try node.asAnonymous()
        for path in [
            "keys", "store", "keys?limit=3000", "store?limit=3000", "store?prefix=l&limit=5",
        ] {
            let plain = expect(200, try anonymous.get("/\(table)/\(path)"))
            #expect(plain.header("content-encoding") == nil)
            #expect(plain.header("vary") == "Accept-Encoding")
            for coding in Self.codings {
                let packed = expect(
                    200, try anonymous.get("/\(table)/\(path)", "Accept-Encoding: \(coding)\r\n"))
                #expect(packed.header("content-encoding") == coding, "\(path)")
                #expect(packed.header("vary") == "Accept-Encoding")
                #expect(packed.header("link") == plain.header("link"))
                #expect(try packed.unpacked() == plain.text, "\(path)")
                #expect(packed.body.count * 2 < plain.body.count, "\(path)")
                let head = expect(
                    200, try anonymous.head("/\(table)/\(path)", "Accept-Encoding: \(coding)\r\n"))
                #expect(head.header("content-encoding") == coding)
            }
        }
        let short = expect(
            200, try anonymous.get("/\(table)/keys?prefix=long", "Accept-Encoding: gzip\r\n"))
        #expect(short.header("content-encoding") == nil && short.text == "[\"long\"]")
    }

    @Test(arguments: NodeConfig.allCases)
    func `each form of a long record has a tag of its own, and conditions take them all`(
        _ config: NodeConfig
    ) throws {
        let node = try TableNode.shared(config)
        let (table, alice) = (try Self.table(node), try node.asAlice())
        for key in ["a", "b", "c", "d"] {
            let path = "/\(table)/key/\(key)"
            let put = expect(201, try alice.put(path, Self.value(500)))
            let tag = try #require(put.header("etag"))
            let plain = expect(200, try alice.get(path))
            #expect(plain.header("etag") == tag && plain.header("vary") == "Accept-Encoding")
            for coding in Self.codings {
                let accepts = "Accept-Encoding: \(coding)\r\n"
                let packed = expect(200, try alice.get(path, accepts))
                let own = "\(tag.dropLast())-\(coding)\""
                #expect(packed.header("content-encoding") == coding)
                #expect(packed.header("etag") == own)
                #expect(try packed.unpacked() == plain.text)
                #expect(packed.body.count * 2 < plain.body.count)
                let head = expect(200, try alice.head(path, accepts))
                #expect(head.header("etag") == own && head.header("content-encoding") == coding)
                // A cache finds its copy by the tag.
                for held in [tag, own] {
                    let same = expect(
                        304, try alice.get(path, accepts + "If-None-Match: \(held)\r\n"))
                    #expect(same.header("etag") == held)
                    #expect(same.header("vary") == "Accept-Encoding")
                }
                // Who has read a record compressed can change it on the condition that it is the same.
                expect(412, try alice.put(path, "1", "If-None-Match: \(own)\r\n"))
                expect(
                    412, try alice.put(path, "1", "If-Match: \"9-0000000000000000-\(coding)\"\r\n"))
            }
            let own = "\(tag.dropLast())-gzip\""
            expect(201, try alice.put(path, "1", "If-Match: \(own)\r\n"))
            expect(412, try alice.put(path, "2", "If-Match: \(own)\r\n"))
        }
    }

    @Test(arguments: NodeConfig.few)
    func `what only some may read is never compressed`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        for rule in ["authenticated", "owner", "admin"] {
            let (table, admin) = (try Self.table(node, read: rule), try node.asAdmin())
            expect(201, try admin.put("/\(table)/key/k", Self.value(50)))
            for path in ["key/k", "store", "keys", "store?limit=9"] {
                let reply = expect(
                    200, try admin.get("/\(table)/\(path)", "Accept-Encoding: gzip, zstd\r\n"))
                #expect(reply.header("content-encoding") == nil, "\(rule) \(path)")
                #expect(reply.header("vary") == nil)
            }
        }
        // Of a table without rules anonymous clients don't see what a Redis client has left; the
        // admin does.
        let (table, admin) = (node.table("packed"), try node.asAdmin())
        expect(201, try admin.put("/\(table)/key/k", Self.value(50)))
        let accepts = "Accept-Encoding: gzip\r\n"
        let ofAnonymous = expect(200, try node.asAnonymous().get("/\(table)/store", accepts))
        #expect(ofAnonymous.header("content-encoding") == "gzip")
    }

    @Test(arguments: NodeConfig.few)
    func `replies keep their order and connection, compressed or not`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let (table, alice) = (try Self.table(node), try node.asAlice())
        for key in 0..<8 {
            expect(201, try alice.put("/\(table)/key/\(key)", Self.value(90 + key)))
        }
        let plain = try (0..<8).map { try alice.get("/\(table)/key/\($0)").text }
        let client = try node.server.connect()
        var requests = ""
        for turn in 0..<40 {
            let coding = ["gzip", "zstd", "identity"][turn % 3]
            requests +=
                "GET /\(table)/key/\(turn % 8) HTTP/1.1\r\nHost: localhost\r\nAccept-Encoding: \(coding)\r\n\r\n"
        }
        try client.send(requests)
        for turn in 0..<40 {
            #expect(try client.reply().unpacked() == plain[turn % 8])
        }
        // HTTP/1.0 has no chunks.
        try client.send(
            "GET /\(table)/key/1 HTTP/1.0\r\nHost: localhost\r\nAccept-Encoding: gzip\r\n\r\n")
        let old = try client.reply()
        #expect(old.header("content-encoding") == nil && old.text == plain[1])
    }

    @Test(arguments: NodeConfig.few)
    func `clients that go away in the middle leave nothing behind`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let (table, alice) = (try Self.table(node), try node.asAlice())
        expect(201, try alice.put("/\(table)/key/k", Self.value(4000)))
        for path in ["key/k", "store"] {
            let readers = try (0..<20).map { _ in try node.server.connect() }
            for reader in readers {
                try reader.send(
                    "GET /\(table)/\(path) HTTP/1.1\r\nHost: localhost\r\nAccept-Encoding: gzip\r\n\r\n"
                )
            }
            for reader in readers { _ = try reader.replyHead() }
            for reader in readers { reader.reset() }
        }
        expect(200, try alice.get("/health"))
    }
}

@Test func `a long record is compressed each time, on whichever shard it is`() throws {
    let server = try Server.start(["--shards", "2"])
    let alice = Caller(try server.connect(), try server.token("alice", "a secret"))
    for key in 0..<16 {
        expect(201, try alice.put("/t/key/\(key)", "\"\(String(repeating: "x", count: 50_000))\""))
    }
    let browser = try server.connect()
    for number in 0..<64 {
        let reply = try browser.request("GET", "/t/key/\(number % 16)", "Accept-Encoding: gzip\r\n")
        #expect(reply.header("content-encoding") == "gzip")
    }
}
