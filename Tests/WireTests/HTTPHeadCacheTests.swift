import Testing

@testable import Wire

/// A request is put together of these: everything before the version, and everything from it on.
private let starts = [
    "GET /t/key/k", "GET /", "PUT /t/key/a%2Fb", "GET /t/key/" + String(repeating: "k", count: 300),
    "GET /t/keys?limit=1", "GET /t/key/", "HEAD /t/key/k", "POST /t/store", "GET http://h/t/key/k",
    "GET /t/key/k#x", "GET  /t", "GET /t/key/\u{1}", "get /t/key/k", "GET *",
]
private let sections = [
    " HTTP/1.1\r\nHost: a\r\n\r\n", " HTTP/1.1\r\nHost: b\r\n\r\n", " HTTP/1.0\r\n\r\n",
    " HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer \(String(repeating: "x", count: 300))\r\n\r\n",
    " HTTP/1.1\r\nHost: a\r\nIf-None-Match: \"1\"\r\nAccept: */*\r\n\r\n",
    " HTTP/1.1\r\nHost: a\r\nContent-Length: 3\r\nContent-Type: application/json\r\n\r\n",
    " HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n", " HTTP/1.1\r\n\r\n",
    " HTTP/1.1\r\nHost: a\r\nX: \(String(repeating: "y", count: 2000))\r\n\r\n",
    " HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nAccept: a\r\nAccept: b\r\n\r\n",
]

@Suite("Fields met again") struct HTTPHeadMemoTests {
    /// Everything a head says.
    private func describeAll(_ head: HTTPRequestHead) -> String {
        let ranges = HTTPKnownField.allCases.map { field in
            head.valueRange(of: field).map {
                "\(field) \($0.start)+\($0.count) \(head.isRepeated(field))"
            }
                ?? "-"
        }
        return """
            \(head.method) \(head.target) \(head.minorVersion) \(head.keepAlive) \(head.expectsContinue) \
            \(head.isUpgrade) \(head.hasQuery) \(head.path) \(head.query) \(head.headByteCount) \
            \(head.fieldsStart) \(head.body) \(ranges)
            """
    }

    private func parse(_ bytes: [UInt8]) -> HTTPRequestHead? {
        guard case .head(let head) = HTTPRequestParser.parse(bytes.span.bytes, limits: HTTPLimits())
        else { return nil }
        return head
    }

    private func recall(
        _ memo: inout HTTPHeadCache, _ bytes: [UInt8], _ limits: HTTPLimits = HTTPLimits()
    ) -> HTTPRequestHead? {
        var head = HTTPRequestHead()
        return memo.parseFromCache(bytes.span.bytes, connection: 7, limits: limits, into: &head)
            ? head : nil
    }

    @Test(arguments: sections)
    func `mean the same behind any path, or nothing is said`(_ section: String) throws {
        var memo = HTTPHeadCache()
        let first = Array(("GET /first" + section).utf8)
        #expect(recall(&memo, first) == nil)
        if var head = parse(first) { memo.store(first.span.bytes, connection: 7, head: &head) }
        var recalled = 0
        for start in starts {
            for other in sections {
                let bytes = Array((start + other + "GET /next").utf8)
                guard let head = recall(&memo, bytes) else { continue }
                recalled += 1
                #expect(parse(bytes).map(describeAll) == describeAll(head), "\(start)\(other)")
            }
        }
        #expect(recalled == (parse(first) == nil || section.utf8.count > 800 ? 0 : 6))
    }

    @Test(arguments: sections)
    func `are not believed before all of them are there, nor when a byte differs`(
        _ section: String
    ) throws {
        var memo = HTTPHeadCache()
        var bytes = Array(("GET /t/key/k" + section).utf8)
        guard var head = parse(bytes) else { return }
        memo.store(bytes.span.bytes, connection: 7, head: &head)
        for count in 0..<bytes.count { #expect(recall(&memo, Array(bytes[..<count])) == nil) }
        for offset in "GET /t/key/k".utf8.count..<bytes.count {
            bytes[offset] ^= 1
            if let head = recall(&memo, bytes) {
                #expect(parse(bytes).map(describeAll) == describeAll(head))
            }
            bytes[offset] ^= 1
        }
        var tight = HTTPLimits()
        tight.headBytesMax = bytes.count - 1
        #expect(recall(&memo, bytes, tight) == nil)
        tight = HTTPLimits()
        tight.targetBytesMax = 7
        #expect(recall(&memo, bytes, tight) == nil)
    }

    @Test func `a plain read is told where its key and its head end`() throws {
        for section in sections {
            var memo = HTTPHeadCache()
            let first = Array(("GET /t/key/first" + section).utf8)
            guard var head = parse(first) else { continue }
            memo.store(first.span.bytes, connection: 7, head: &head)
            for start in starts where start.hasPrefix("GET /t/key/") {
                let bytes = Array((start + section).utf8)
                let found = memo.parsePlainGetFromCache(
                    bytes.span.bytes, keyOffset: 11, connection: 7, limits: HTTPLimits())
                guard let found else { continue }
                #expect(head.fieldsArePlain)
                #expect(found.headEnd == bytes.count)
                #expect(found.keyEnd == start.utf8.count)
                #expect(!start.contains("#") && !start.contains("\u{1}"))
            }
        }
    }

    @Test(arguments: [
        "Idempotency-Key: abcdefghijklmnopq\r\nAuthorization: Bearer a\r\nContent-Length: 120\r\n",
        "Content-Length:  120 \r\nAuthorization: Bearer a\r\nIdempotency-Key: a\r\n",
        "Idempotency-Key:\r\nContent-Length: 120\r\n", "Content-Length: 1\r\n",
        "Expect: 100-continue\r\nContent-Length: 1\r\n",
    ])
    func `of a write mean what the parser says, whichever byte differs`(_ fields: String) throws {
        var memo = HTTPHeadCache()
        var bytes = Array("POST /t/append/k HTTP/1.1\r\nHost: a\r\n\(fields)\r\n".utf8)
        var first = try #require(parse(bytes))
        memo.store(bytes.span.bytes, connection: 7, head: &first)
        let variable = [
            first.valueRange(of: .contentLength), first.valueRange(of: .idempotencyKey),
        ]
        .compactMap { $0.map { Int($0.start)..<Int($0.end) } }
        var recalled = 0
        for offset in "POST /t/append/k".utf8.count..<bytes.count {
            let original = bytes[offset]
            for byte in UInt8.min...UInt8.max where byte != original {
                bytes[offset] = byte
                guard let head = recall(&memo, bytes), head.path == first.path else { continue }
                recalled += 1
                #expect(variable.contains { $0.contains(offset) })
                #expect(parse(bytes).map(describeAll) == describeAll(head))
            }
            bytes[offset] = original
        }
        #expect(fields.contains("Expect") ? recalled == 0 : recalled >= 9)
    }

    @Test func `of a write are not believed beyond the limit on bodies`() throws {
        var memo = HTTPHeadCache()
        var limits = HTTPLimits()
        limits.bodyBytesMax = 500
        let request = {
            Array("PUT /t/key/k HTTP/1.1\r\nHost: a\r\nContent-Length: \($0 as Int)\r\n\r\n".utf8)
        }
        let first = request(100)
        var head = try #require(parse(first))
        memo.store(first.span.bytes, connection: 7, head: &head)
        #expect(recall(&memo, request(500), limits)?.body == .length(500))
        #expect(recall(&memo, request(501), limits) == nil)
    }

    /// The sender is cached by the section, so a stale one would give a request another user's rights.
    @Test func `give their section to no other head`() throws {
        var memo = HTTPHeadCache()
        let alice = Array(
            "PUT /t/key/k HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer a\r\n\r\n".utf8)
        let bob = Array("PUT /t/key/k HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer b\r\n\r\n".utf8)
        var head = try #require(parse(alice))
        memo.store(alice.span.bytes, connection: 7, head: &head)
        let section = head.section
        #expect(section != .none)
        #expect(recall(&memo, alice)?.section == section)

        let verdict = HTTPRequestParser.parse(bob.span.bytes, limits: HTTPLimits(), into: &head)
        #expect(verdict == .head && head.section == .none)
        memo.store(bob.span.bytes, connection: 7, head: &head)
        #expect(head.section != section && head.section.entry == section.entry)
    }

    @Test func `that always change are remembered now and then only`() throws {
        var memo = HTTPHeadCache()
        var hits = 0
        for number in 0..<1000 {
            let bytes = Array("GET / HTTP/1.1\r\nHost: a\r\nX: \(number)\r\n\r\n".utf8)
            if var head = parse(bytes) { memo.store(bytes.span.bytes, connection: 7, head: &head) }
            if recall(&memo, bytes) != nil { hits += 1 }
        }
        #expect((16...200).contains(hits))
    }
}
