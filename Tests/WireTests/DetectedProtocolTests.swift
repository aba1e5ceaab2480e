import Testing
import Wire

@Suite("The first line of a connection") struct FirstLineTests {
    static let examples: [(text: String, protocol: DetectedProtocol)] = [
        ("*1\r\n$4\r\nPING\r\n", .resp), ("\r\n*2\r\n$4\r\nECHO\r\n", .resp),
        ("PING\r\n", .inlineRESP), ("ping\n", .inlineRESP), ("SET a \"b c\"\r\n", .inlineRESP),
        ("GET key\r\n", .inlineRESP), ("get /key\r\n", .inlineRESP),
        ("SET page /index.html\r\n", .inlineRESP), ("bgrewriteaof\r\n", .inlineRESP),
        ("GET / HTTP/1.1\r\n", .http), ("GET /health\r\n", .http),
        ("GET\r\n\r\n", .http),
        ("GET http://a/ HTTP/1.1\r\n", .http), ("GET  /health HTTP/1.1\r\n", .http),
        ("GET  HTTP/1.1\r\n", .http), ("get /health HTTP/1.1\r\n", .http),
        ("SET / HTTP/1.1\r\n", .http), ("PING / HTTP/1.1\r\n", .http),
        ("POST / HTTP/1.1\r\n", .http),
        ("PUT /t/key/k HTTP/1.1\r\n", .http), ("DELETE / HTTP/1.1\r\n", .http),
        ("PRI * HTTP/2.0\r\n", .http2), ("\r\nGET / HTTP/1.1\r\n", .http), ("\u{16}\u{3}", .http),
        ("GETTING k\r\n", .http), ("nonsense\r\n", .http), ("PING/1\r\n", .http), ("\0", .http),
        ("SUPERCALIFRAGILISTIC\r\n", .http),
    ]

    /// Once it is decided it stays so, and a whole line always decides.
    @Test(arguments: examples)
    func `is known however it was split`(_ example: (text: String, protocol: DetectedProtocol)) {
        let bytes = Array(example.text.utf8)
        let commands = CommandLookup.make()
        let verdicts = (0...bytes.count).map { count in
            bytes[..<count].withUnsafeBytes { DetectedProtocol($0.bytes, commands) }
        }
        #expect(verdicts.last == example.protocol)
        #expect(verdicts.drop { $0 == .undecided }.allSatisfy { $0 == example.protocol })
    }

    @Test func `a line without end is decided all the same`() {
        let commands = CommandLookup.make()
        for (text, expected) in [
            (String(repeating: "\n", count: 20), DetectedProtocol.http),
            ("SET " + String(repeating: "x", count: 70_000), .inlineRESP),
        ] {
            #expect(
                Array(text.utf8).withUnsafeBytes { DetectedProtocol($0.bytes, commands) }
                    == expected)
        }
    }
}
