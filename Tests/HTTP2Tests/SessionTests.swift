import CNghttp2
import HTTP2
import TestClient
import Testing

@Suite("HTTP/2 sessions") struct SessionTests {
    // MARK: Requests

    struct Example: Sendable {
        var method = "GET"
        var path = "/t/key/a?x=1"
        var fields: [(String, String)] = []
        var body: String?
        var reads: String
    }

    @Test(
        arguments: [
            Example(reads: "GET /t/key/a?x=1 HTTP/1.1\r\nHost: localhost\r\n\r\n"),
            Example(
                fields: [("accept", "*/*"), ("cookie", "a=1"), ("cookie", "b=2")],
                reads: "GET /t/key/a?x=1 HTTP/1.1\r\nHost: localhost\r\naccept: */*\r\n"
                    + "cookie: a=1; b=2\r\n\r\n"),
            Example(
                method: "PUT", fields: [("content-length", "5")], body: "hello",
                reads:
                    "PUT /t/key/a?x=1 HTTP/1.1\r\nHost: localhost\r\ncontent-length: 5\r\n\r\nhello"
            ),
            Example(
                method: "POST",
                reads: "POST /t/key/a?x=1 HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"),
            Example(
                method: "OPTIONS", path: "*",
                reads: "OPTIONS * HTTP/1.1\r\nHost: localhost\r\n\r\n"),
        ], [1, 3, 10, Int.max])
    func `a request reads as HTTP/1_1, however it is split`(_ example: Example, _ piece: Int) {
        let pair = Pair()
        pair.piece = piece
        let id = pair.client.submit(
            example.method, example.path, example.fields, body: example.body.map { Array($0.utf8) })
        pair.exchange()
        #expect(pair.lines.map(\.text) == [example.reads])
        pair.reply(0, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        #expect(pair.client.replies[id]?.text == "ok")
        #expect(pair.client.replies[id]?.code == 0)
        #expect(pair.closed == [0])
        #expect(pair.session.streamCount == 0)
    }

    @Test func `a body of unknown length arrives in chunks`() {
        let pair = Pair()
        let id = pair.client.submit("POST", "/", body: Array("hello".utf8), ends: false)
        pair.exchange()
        pair.client.continueUpload(id, [UInt8](repeating: 0x61, count: 20), ends: true)
        pair.exchange()
        #expect(
            pair.lines[0].text
                == "POST / HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
                + "5\r\nhello\r\n14\r\naaaaaaaaaaaaaaaaaaaa\r\n0\r\n\r\n")
    }

    @Test func `a head that is too long reaches its reader without an end`() {
        var limits = HTTP2Limits()
        limits.headBytesMax = 2000
        let pair = Pair(limits)
        let long = String(repeating: "x", count: 900)
        pair.client.submit("GET", "/", (0..<10).map { ("x-\($0)", long) })
        pair.exchange()
        let text = pair.lines[0].text
        #expect(text.utf8.count > 2000 && text.utf8.count < 4000)
        #expect(!text.hasSuffix("\r\n\r\n"))
    }

    // MARK: Replies

    @Test(
        arguments: [
            ("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhello", "hello"),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nhe\r\n3\r\nllo\r\n0\r\n\r\n",
                "hello"
            ),
            (
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0a\r\n0123456789\r\n0\r\na: b\r\n\r\n",
                "0123456789"
            ),
            ("HTTP/1.1 200 OK\r\n\r\nto the end", "to the end"),
            ("HTTP/1.1 204 No Content\r\n\r\n", ""),
            ("HTTP/1.1 304 Not Modified\r\nContent-Length: 9\r\n\r\n", ""),
            ("HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n", ""),
        ], [1, 2, 5, Int.max])
    func `a reply arrives whole, however it is sent`(_ example: (String, String), _ piece: Int) {
        let pair = Pair()
        let id = pair.client.submit("GET", "/")
        pair.exchange()
        pair.reply(0, Array(example.0.utf8).pieces(of: piece), finishes: true)
        let reply = pair.client.replies[id]
        #expect(reply?.status == String(example.0.dropFirst(9).prefix(3)))
        #expect(reply?.text == example.1)
        #expect(reply?.isWhole == true && reply?.code == 0)
        #expect(reply?.fields["transfer-encoding"] == nil)
        #expect(pair.closed == [0])
    }

    @Test func `fields of the connection are left out, others keep their values`() {
        let pair = Pair()
        let id = pair.client.submit("HEAD", "/")
        pair.exchange()
        pair.reply(
            0,
            "HTTP/1.1 200 OK\r\nDate: now\r\nConnection: close\r\nETag: \"A:b\"\r\n"
                + "Content-Length: 77\r\n\r\n")
        let reply = pair.client.replies[id]
        #expect(reply?.fields == ["date": "now", "etag": "\"A:b\"", "content-length": "77"])
        #expect(reply?.isWhole == true)
    }

    @Test func `100 Continue comes before the reply`() {
        let pair = Pair()
        let id = pair.client.submit(
            "PUT", "/", [("expect", "100-continue"), ("content-length", "2")], body: [], ends: false
        )
        pair.exchange()
        pair.reply(0, "HTTP/1.1 100 Continue\r\n\r\n")
        #expect(pair.client.replies[id]?.status == "100")
        pair.client.continueUpload(id, Array("ab".utf8), ends: true)
        pair.exchange()
        #expect(pair.lines[0].text.hasSuffix("\r\n\r\nab"))
        pair.reply(0, "HTTP/1.1 201 Created\r\nContent-Length: 0\r\n\r\n")
        #expect(pair.client.replies[id]?.interimStatuses == ["100"])
        #expect(pair.client.replies[id]?.status == "201")
    }

    @Test func `a client that is answered early need not send the rest`() {
        let pair = Pair()
        let id = pair.client.submit(
            "PUT", "/", [("content-length", "9")], body: [1, 2], ends: false)
        pair.exchange()
        pair.reply(0, "HTTP/1.1 413 Content Too Large\r\nContent-Length: 0\r\n\r\n")
        #expect(pair.client.replies[id]?.status == "413")
        #expect(pair.client.replies[id]?.code == 0)
        #expect(pair.closed == [0])
    }

    // MARK: Many streams

    @Test func `hundreds of live streams share a connection, each with its own events`() {
        let pair = Pair()
        let ids = (0..<500).map { pair.client.submit("GET", "/t/subscribe/\($0)") }
        pair.exchange()
        #expect(pair.lines.count == 500)
        for line in 0..<500 {
            pair.lines[line].toSend.append(
                Array("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n".utf8))
            pair.lines[line].goOn()
        }
        pair.exchange()
        for round in 0..<3 {
            for line in 0..<500 {
                pair.lines[line].toSend.append(Array("4\r\n\(100 + line)\(round)\r\n".utf8))
                pair.lines[line].goOn()
            }
            pair.exchange()
        }
        for (line, id) in ids.enumerated() {
            let each = 100 + line
            #expect(pair.client.replies[id]?.text == "\(each)0\(each)1\(each)2")
        }
        #expect(pair.session.streamCount == 500)
    }

    @Test func `a stream that is not read blocks no other`() {
        let pair = Pair()
        // A window for the connection, none for a single stream but the first 64 KiB.
        nghttp2_session_set_local_window_size(pair.client.handle, 0, 0, 10_000_000)
        pair.client.reads = false
        let slow = pair.client.submit("GET", "/slow")
        pair.exchange()
        let long = [UInt8](repeating: 7, count: 300_000)
        pair.reply(0, [Array("HTTP/1.1 200 OK\r\nContent-Length: 300000\r\n\r\n".utf8), long])
        #expect(pair.client.replies[slow]?.body.count == 65_535)
        #expect(pair.lines[0].inFlight != nil)
        let quick = pair.client.submit("GET", "/quick")
        pair.exchange()
        pair.reply(1, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        #expect(pair.client.replies[quick]?.text == "ok")
        pair.client.reads = true
        nghttp2_session_consume(pair.client.handle, slow, 65_535)
        pair.exchange()
        #expect(pair.client.replies[slow]?.body == long)
        #expect(pair.lines[0].inFlight == nil)
    }

    @Test func `a request that is not taken waits with its client, and others go on`() {
        let pair = Pair()
        let long = [UInt8](repeating: 7, count: 700_000)
        pair.reply = { if $0.stream.connection == 0 { $0.stream.pauseReceiving() } }
        pair.client.submit("PUT", "/a", [("content-length", "700000")], body: long)
        pair.client.submit("PUT", "/b", [("content-length", "700000")], body: long)
        pair.exchange()
        #expect(pair.lines[0].received.count < 300_000)
        #expect(pair.lines[1].received.count > 700_000)
        pair.reply = nil
        pair.lines[0].stream.resumeReceiving()
        pair.exchange()
        #expect(pair.lines[0].received.count > 700_000)
    }

    @Test func `both sides can give a stream up`() {
        let pair = Pair()
        let ids = (0..<3).map { _ in pair.client.submit("GET", "/") }
        pair.exchange()
        nghttp2_submit_rst_stream(pair.client.handle, 0, ids[0], NGHTTP2_CANCEL.rawValue)
        pair.exchange()
        #expect(pair.lines[0].isGone)
        #expect(pair.closed == [0])
        pair.lines[1].toSend.append(Array("HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\nhe".utf8))
        pair.lines[1].goOn()
        pair.lines[1].stream.close()
        pair.handleEvents()
        pair.exchange()
        #expect(pair.client.replies[ids[1]]?.code == NGHTTP2_CANCEL.rawValue)
        #expect(pair.closed == [0, 1])
        pair.session.handleDisconnect()
        pair.handleEvents()
        #expect(pair.closed == [0, 1, 2])
        #expect(pair.session.streamCount == 0)
    }

    @Test func `WebSocket is opened on a stream and carries bytes both ways`() {
        let pair = Pair()
        pair.exchange()
        #expect(pair.client.settings[Int32(NGHTTP2_SETTINGS_ENABLE_CONNECT_PROTOCOL.rawValue)] == 1)
        let id = pair.client.submit(
            "CONNECT", "/ws", [(":protocol", "websocket"), ("sec-websocket-version", "13")],
            body: [], ends: false)
        pair.exchange()
        #expect(
            pair.lines.first?.text
                == "GET /ws HTTP/1.1\r\nHost: localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
                + "Sec-WebSocket-Key: bmVlZGxldGFpbCBodHRwMg==\r\nConnection: close\r\n"
                + "sec-websocket-version: 13\r\n\r\n"
        )
        pair.reply(
            0,
            "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                + "Sec-WebSocket-Accept: x\r\n\r\nfirst")
        #expect(pair.client.replies[id]?.status == "200")
        #expect(pair.client.replies[id]?.fields == [:])
        #expect(pair.client.replies[id]?.text == "first")
        pair.client.continueUpload(id, Array("frames".utf8))
        pair.exchange()
        #expect(pair.lines[0].text.hasSuffix("\r\n\r\nframes"))
        pair.client.continueUpload(id, [], ends: true)
        pair.exchange()
        #expect(pair.lines[0].hasEnded)
        pair.reply(0, "bye", finishes: true)
        #expect(pair.client.replies[id]?.text == "firstbye")
        #expect(pair.client.replies[id]?.code == 0)
    }

    @Test func `a connection that goes away ends its streams first`() {
        let pair = Pair()
        let id = pair.client.submit("GET", "/")
        pair.exchange()
        pair.session.sendGoAway(isFinal: true)
        pair.exchange()
        #expect(pair.client.goAwayCode == 0)
        #expect(!pair.session.isOver)
        pair.reply(0, "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok")
        #expect(pair.client.replies[id]?.text == "ok")
        #expect(pair.session.isOver)
    }
}
