import Testing

@testable import Wire

private func parse(_ text: String) -> NATSFrame.Parsed {
    Array(text.utf8).withUnsafeBytes { NATSFrame.parse($0.bytes) }
}

private let frames: [(String, NATSFrame)] = [
    ("PING\r\n", .ping), ("PONG\r\n", .pong), ("+OK\r\n", .ok), ("PING\n", .ping),
    ("INFO {\"version\":\"2.15.1\"} \r\n", .info(5..<25)),
    ("-ERR 'Authorization Violation'\r\n", .refusal(6..<29)),
    (
        "MSG l.5 1 5\r\nhello\r\n",
        .message(
            NATSMessage(subject: 4..<7, subscription: 1, headers: 13..<13, payload: 13..<18))
    ),
    (
        "MSG l.5 12 in.7 0\r\n\r\n",
        .message(
            NATSMessage(
                subject: 4..<7, subscription: 12, replyTo: 11..<15, headers: 19..<19,
                payload: 19..<19))
    ),
    (
        "HMSG r.1 2 12 14\r\nNATS/1.0\r\n\r\nhi\r\n",
        .message(
            NATSMessage(subject: 5..<8, subscription: 2, headers: 18..<30, payload: 30..<32))
    ),
    (
        "HMSG r.1 2 in.1 12 12\r\nNATS/1.0\r\n\r\n\r\n",
        .message(
            NATSMessage(
                subject: 5..<8, subscription: 2, replyTo: 11..<15, headers: 23..<35,
                payload: 35..<35))
    ),
]

@Suite("What a NATS server says") struct NATSTests {
    @Test(arguments: frames)
    func `a frame is read once it is whole`(_ text: String, _ frame: NATSFrame) {
        let count = text.utf8.count
        #expect(parse(text) == .frame(frame, byteCount: count))
        #expect(parse(text + "PING\r\n") == .frame(frame, byteCount: count))
        for end in 0..<count {
            let part = Array(text.utf8.prefix(end)).withUnsafeBytes { NATSFrame.parse($0.bytes) }
            guard case .needMore(let wanted) = part else {
                Issue.record("\(end) bytes of \(text) are \(part)")
                continue
            }
            #expect(wanted > end && wanted <= count)
        }
    }

    @Test(arguments: [
        ("HTTP/1.1 400 Bad Request\r\n", NATSViolation.unknownVerb), ("\r\n", .unknownVerb),
        ("MSG a 1\r\n", .badMessage), ("MSG a 1 -5\r\n", .badMessage),
        ("MSG a 1 99999999999\r\n", .badMessage), ("MSG a 1 b c 5\r\n", .badMessage),
        ("MSG a 1 1\r\nabc", .badMessage), ("HMSG a 1 5 4\r\n", .badMessage),
        (String(repeating: "x", count: NATSFrame.lineBytesMax), .lineTooLong),
    ])
    func `what is no frame ends the connection`(_ text: String, _ violation: NATSViolation) {
        #expect(parse(text) == .violation(violation))
    }

    @Test func `headers give a status and values`() {
        let text = Array("NATS/1.0 204 EOB\r\nNats-Num-Pending: 12\r\nA:b \r\n\r\n".utf8)
        text.withUnsafeBytes { raw in
            let all = 0..<text.count
            #expect(NATSHeaders.status(in: raw.bytes, headers: all) == 204)
            #expect(NATSHeaders.number(of: "Nats-Num-Pending", in: raw.bytes, headers: all) == 12)
            #expect(NATSHeaders.value(of: "A", in: raw.bytes, headers: all) == 42..<43)
            #expect(NATSHeaders.value(of: "Nats-Num", in: raw.bytes, headers: all) == nil)
        }
    }

    @Test func `an answer of JetStream is a sequence or a reason`() {
        let stored = JetStreamReply.parse(Array(#"{"stream":"x_S","seq":24}"#.utf8))
        #expect(stored?.sequence == 24 && stored?.errorCode == 0)
        let text =
            #"{"error":{"code":400,"err_code":10071,"description":"wrong last sequence: 3"},"seq":0}"#
        let refused = JetStreamReply.parse(Array(text.utf8))
        #expect(refused?.lastSequence == 3 && refused?.sequence == nil)
        #expect(JetStreamReply.parse(Array("oh".utf8)) == nil)
    }

    @Test func `a stream's leader and its current replicas are up to date`() {
        let text = """
            {"cluster":{"leader":"a","replicas":[{"name":"b","current":false},{"name":"c","current":true}]}}
            """
        #expect(JetStreamReply.parse(Array(text.utf8))?.currentServers == ["a", "c"])
        let leaderless = #"{"cluster":{"replicas":[{"name":"c","current":true}]}}"#
        #expect(JetStreamReply.parse(Array(leaderless.utf8))?.currentServers == [])
    }

    @Test func `a client's words are as the server wants them`() {
        var output: [UInt8] = []
        NATSWriter.appendSubscribe("l.*", as: 3, to: &output)
        NATSWriter.appendPublish("l.5", payload: Array("hello".utf8), to: &output)
        NATSWriter.appendPublish(
            "s.5", replyTo: "in.1", header: "Nats-Expected-Last-Subject-Sequence", value: 7,
            payload: Array("x".utf8), to: &output)
        #expect(
            String(decoding: output, as: UTF8.self)
                == "SUB l.* 3\r\nPUB l.5 5\r\nhello\r\nHPUB s.5 in.1 52 53\r\nNATS/1.0\r\n"
                + "Nats-Expected-Last-Subject-Sequence: 7\r\n\r\nx\r\n")
    }
}
