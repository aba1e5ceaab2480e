import TestClient
import Testing

@Suite(.serialized) struct `Patches` {
    @Test(arguments: NodeConfig.allCases)
    func `patches merge as RFC 7396 shows`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let (table, alice) = (node.table(), try node.asAlice())
        for (index, example) in Self.examples.enumerated() {
            let path = "/\(table)/key/p\(index)"
            expect(201, try alice.put(path, example.value))
            let patched = expect(200, try alice.patch(path, example.patch), "\(example)")
            let value = try #require(patched.json?["value"], "\(patched.text)")
            #expect(isSame(value, try #require(JSON(example.result))), "\(example): \(value.text)")
            #expect(patched.json?["version"]?.int == 2)
            #expect(patched.json?["owner"]?.string == "alice")
            #expect(try alice.get(path).text == patched.text)
            #expect(patched.header("etag") == (try alice.head(path)).header("etag"))
        }
    }

    /// Of RFC 7396 appendix A, those whose value is an object.
    static let examples: [(value: String, patch: String, result: String)] = [
        (#"{"a":"b"}"#, #"{"a":"c"}"#, #"{"a":"c"}"#),
        (#"{"a":"b"}"#, #"{"b":"c"}"#, #"{"a":"b","b":"c"}"#),
        (#"{"a":"b"}"#, #"{"a":null}"#, "{}"),
        (#"{"a":"b","b":"c"}"#, #"{"a":null}"#, #"{"b":"c"}"#),
        (#"{"a":["b"]}"#, #"{"a":"c"}"#, #"{"a":"c"}"#),
        (#"{"a":"c"}"#, #"{"a":["b"]}"#, #"{"a":["b"]}"#),
        (#"{"a":{"b":"c"}}"#, #"{"a":{"b":"d","c":null}}"#, #"{"a":{"b":"d"}}"#),
        (#"{"a":[{"b":"c"}]}"#, #"{"a":[1]}"#, #"{"a":[1]}"#),
        (#"{"e":null}"#, #"{"a":1}"#, #"{"e":null,"a":1}"#),
        ("{}", #"{"a":{"bb":{"ccc":null}}}"#, #"{"a":{"bb":{}}}"#),
        (
            #"{"n":1e400,"m":0.10}"#, #"{"k":12345678901234567890}"#,
            #"{"n":1e400,"m":0.10,"k":12345678901234567890}"#
        ),
        (#"{"a":1}"#, "{}", #"{"a":1}"#),
    ]

    @Test(arguments: NodeConfig.allCases)
    func `a patch needs an object to merge into, and its owner`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let table = node.table()
        let (alice, bob) = (try node.asAlice(), try node.asBob())
        expect(404, try alice.patch("/\(table)/key/none", "{\"a\":1}"))
        for (index, value) in ["1", "null", "\"text\"", "[{}]", "true"].enumerated() {
            let path = "/\(table)/key/v\(index)"
            expect(201, try alice.put(path, value))
            expect(409, try alice.patch(path, "{\"a\":1}"), value)
            expectRecord(try alice.get(path), value, version: 1)
        }
        let path = "/\(table)/key/object"
        expect(201, try alice.put(path, "{}"))
        expect(401, try bob.patch(path, "{\"a\":1}"))
        expect(401, try node.asAnonymous().patch(path, "{\"a\":1}"))
        for body in ["", "{", "{\"a\":}", "{\"a\":1}x", "{\"a\":\"\\ud800\"}", "{'a':1}"] {
            expect(400, try alice.patch(path, body), body)
        }
        expectRecord(try alice.get(path), "{}", version: 1)
    }

    @Test(arguments: NodeConfig.allCases)
    func `a patch is said to be JSON or a merge patch`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let (path, alice) = ("/\(node.table())/key/k", try node.asAlice())
        expect(201, try alice.put(path, "{}"))
        for type in [
            "application/merge-patch+json", "application/json", "Application/JSON",
            "application/json; charset=utf-8", "application/merge-patch+json;charset=UTF-8",
        ] {
            expect(200, try alice.patch(path, "{\"a\":1}", "Content-Type: \(type)\r\n"), type)
        }
        expect(200, try alice.patch(path, "{\"a\":1}", ""), "none is said")
        for type in ["text/plain", "application/json-patch+json", "application/jsonx", "json"] {
            expect(415, try alice.patch(path, "{\"a\":1}", "Content-Type: \(type)\r\n"), type)
        }
    }

    @Test(arguments: NodeConfig.allCases)
    func `patches of many at once lose nothing`(_ config: NodeConfig) throws {
        let node = try TableNode.shared(config)
        let path = "/\(node.table())/key/k"
        expect(201, try node.asAlice().put(path, "{}"))
        let each = 40
        let statuses = try atOnce(4) { number in
            let alice = try node.asAlice()
            return try (0..<each).map {
                try alice.patch(path, "{\"w\(number)-\($0)\":\($0)}").status
            }
        }
        #expect(statuses.flatMap { $0 }.allSatisfy { $0 == 200 })
        let record = try #require(try node.asAlice().get(path).json)
        #expect(record["version"]?.int == 1 + 4 * each)
        #expect(record["value"]?.names?.count == 4 * each)
    }

    @Test func `a patch that would take too long is refused, and changes nothing`() throws {
        let node = try TableNode.shared(NodeConfig.few[1])
        let (path, alice) = ("/\(node.table())/key/k", try node.asAlice())
        func expectRefusal(of patch: String, saying limit: String) throws {
            #expect(expect(413, try alice.patch(path, patch)).text.contains(limit))
        }
        expect(201, try alice.put(path, fields(100_000)))
        expect(200, try alice.patch(path, fields(32_768)))
        try expectRefusal(of: fields(32_769), saying: "32768 fields")
        let blanks = String(repeating: " ", count: (1 << 20) - 2)
        expect(200, try alice.patch(path, "{\(blanks)}"))
        try expectRefusal(of: "{\(blanks) }", saying: "1 MiB")
        let escapes = String(repeating: "\\n", count: 250_001)
        try expectRefusal(of: "{\"\(escapes)\":1}", saying: "250000 escapes")
        expect(200, try alice.patch(path, #"{"one more":1}"#))
        try expectRefusal(of: "{}", saying: "100000 fields")
        #expect(try alice.get(path).text.contains(#""one more":1},"version":4,"#))
    }

    @Test func `a patch for a hash has at most 16384 fields`() throws {
        let node = try TableNode.shared(NodeConfig.few[1])
        let (key, alice) = (node.table("hash"), try node.asAlice())
        let redis = try node.asAliceOverRESP()
        _ = try redis.call("HSET", key, "0", "0")
        #expect(expect(413, try alice.patch("/key/\(key)", fields(16_385))).text.contains("16384"))
        expectRecord(try alice.get("/key/\(key)"), #"{"0":"0"}"#, version: 1)
        expect(200, try alice.patch("/key/\(key)", fields(16_384)))
    }

    private func fields(_ count: Int) -> String {
        "{" + (0..<count).map { "\"\($0)\":1" }.joined(separator: ",") + "}"
    }

    /// Equal but for the order of members; numbers as they are written.
    private func isSame(_ one: JSON, _ other: JSON) -> Bool {
        switch (one.kind, other.kind) {
        case (.object(let members), .object(let others)):
            members.count == others.count
                && members.allSatisfy { member in
                    other[member.name].map { isSame(member.value, $0) } ?? false
                }
        case (.array(let elements), .array(let others)):
            elements.count == others.count && zip(elements, others).allSatisfy(isSame)
        default: one.text == other.text
        }
    }
}
