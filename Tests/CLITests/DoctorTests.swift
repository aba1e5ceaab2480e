import Testing

@testable import CLI

@Suite("The stream doctor") struct DoctorTests {
    /// A reply as it would arrive: when, and what.
    private func seen(
        _ parts: [(ms: Int, text: String)], end: Observation.End = .stillOpen, atMs: Int = 70_000
    ) -> Observation {
        var observer = ReplyObserver()
        for part in parts {
            let isHTTP = observer.receive(Array(part.text.utf8), atMs: part.ms)
            #expect(isHTTP)
        }
        observer.recordEnd(end, atMs: atMs)
        return observer.observation
    }

    private let head = "HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\n"
    private let beats = [15, 30, 45, 60].map { (ms: $0 * 1000, text: "2\r\n:\n\r\n") }

    @Test func `a stream that nothing disturbs is well`() {
        let well = seen([(12, head + "\r\ne\r\nretry: 1000\n\n\r\n")] + beats)
        #expect(Diagnosis.findings(well).isEmpty)
        #expect(
            Diagnosis.reportText(for: well)
                == "No problems found: first bytes after 12 ms, and the stream was open for 70 s.\n"
        )
    }

    @Test func `bytes that come late are held back, and nginx is told to let go`() {
        let held = seen([(10, head + "Server: nginx/1.22\r\n\r\n"), (60_000, "retry: 1000\n\n")])
        let findings = Diagnosis.findings(held)
        #expect(findings.map(\.problem).first?.hasPrefix("Something buffers the stream") == true)
        #expect(findings.first?.fixes == [.init(proxy: .nginx, line: "proxy_buffering off;")])
    }

    @Test func `signs of life that do not come are noticed`() {
        let silent = seen([(10, head + "\r\nretry: 1000\n\n"), (50_000, ":\n")])
        #expect(
            Diagnosis.findings(silent).first?.problem.contains("nothing arrived for 50 s") == true)
        // Nobody shows itself: there is a line for each.
        #expect(Diagnosis.findings(silent).first?.fixes.count == 3)
    }

    @Test func `a proxy that answers for a stopped node is not taken for a stream`() {
        let away = seen([(2, head + "Content-Length: 13\r\n\r\nretry: 1000\n\n")], atMs: 3000)
        #expect(Diagnosis.reportText(for: away).contains("is the node running?"))
    }

    @Test func `compression is found`() {
        let packed = seen(
            [(10, head + "Content-Encoding: gzip\r\ncf-ray: 1\r\n\r\n\u{1F}")] + beats)
        let finding = Diagnosis.findings(packed).first
        #expect(finding?.problem.contains("compresses the stream (gzip)") == true)
        #expect(finding?.fixes.map(\.proxy) == [.cloudflare])
    }

    @Test func `a cut at a minute is found, and a node that was stopped is not blamed on a proxy`()
    {
        let start = [(ms: 10, text: head + "Server: awselb/2.0\r\n\r\nretry: 1000\n\n")]
        let cut = seen(start + beats.dropLast(), end: .ended(atMs: 60_010), atMs: 60_010)
        #expect(
            Diagnosis.findings(cut).map(\.problem) == ["Something closes the stream after 60 s."])
        #expect(Diagnosis.findings(cut).first?.fixes.first?.line.contains("idle_timeout") == true)
        let stopped = seen(
            start + [(2000, "event: b"), (2001, "ye\ndata: {}\n\n")], end: .ended(atMs: 2002),
            atMs: 2002)
        #expect(Diagnosis.findings(stopped).first?.problem.contains("stopped") == true)
    }

    @Test(arguments: [
        ("502 Bad Gateway", "does not reach the node"), ("401 Unauthorized", "needs a token"),
        ("301 Moved\r\nLocation: https://b", "moved to https://b"),
        ("200 OK\r\nContent-Type: text/html", "text/html, not a stream"),
        ("418 Teapot", "status 418"),
    ])
    func `a reply that is no stream is explained`(_ reply: String, _ part: String) {
        let text = Diagnosis.reportText(for: seen([(5, "HTTP/1.1 \(reply)\r\n\r\n")]))
        #expect(text.contains(part), "\(text)")
    }

    @Test func `a head is understood however it is split`() {
        let text = Array((head + "\r\nretry: 1\n\n").utf8)
        var observer = ReplyObserver()
        for byte in text { _ = observer.receive([byte], atMs: 7) }
        #expect(observer.observation.status == 200)
        #expect(observer.observation.fields["content-type"] == "text/event-stream")
        #expect(observer.observation.arrivalsMs.count == 10)
        var other = ReplyObserver()
        let isHTTP = other.receive(Array("SSH-2.0\r\n\r\n".utf8), atMs: 1)
        #expect(!isHTTP)
    }

    @Test(
        arguments: [
            ("https://a.test/t/subscribe/k?x=1#y", "a.test:443/t/subscribe/k?x=1"),
            ("http://[::1]:6660/subscribe", "[::1]:6660/subscribe"),
            ("https://a.test", "a.test:443/"),
            ("ftp://a.test/", nil), ("https:///x", nil), ("http://a:0/", nil),
            ("http://a/b c", nil),
        ] as [(String, String?)])
    func `an address is read as browsers read it`(_ text: String, _ expected: String?) {
        #expect(WebAddress(text).map { $0.authority + $0.target } == expected)
    }
}
