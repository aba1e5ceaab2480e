import Testing

@testable import Wire

private func parse(_ bytes: some Collection<UInt8>) -> FTPCommand.Parsed {
    Array(bytes).withUnsafeBytes { FTPCommand.parse($0.bytes) }
}

private func command(_ verb: FTPCommand.Verb, _ argument: String) -> FTPCommand {
    FTPCommand(verb, Array(argument.utf8))
}

private func text(_ bytes: [UInt8]) -> String { String(decoding: bytes, as: UTF8.self) }

@Suite("FTP's codec") struct FTPTests {
    @Test(arguments: [
        ("NOOP\r\n", command(.noop, "")), ("user Alice\n", command(.user, "Alice")),
        ("STOR  ä b \r\n", command(.stor, " ä b ")), ("XPWD\r\n", command(.pwd, "")),
        ("PASS a\tb\r\n", command(.pass, "a\tb")),
    ])
    func `reads the same command however it is split`(_ line: String, _ expected: FTPCommand) {
        let bytes = Array(line.utf8)
        for count in bytes.indices { #expect(parse(bytes[..<count]) == .needMore) }
        #expect(parse(bytes + "QUIT\r\n".utf8) == .command(expected, byteCount: bytes.count))
    }

    @Test func `skips the signals of Telnet before ABOR`() {
        let bytes = [0xFF, 0xF4, 0xFF, 0xF2] + Array("ABOR\r\n".utf8)
        #expect(parse(bytes) == .command(command(.abor, ""), byteCount: 10))
    }

    @Test(arguments: [
        ("SITE x", 502), ("", 502), ("STOR", 501), ("STOR a\rb", 501), ("CWD a\0", 501),
    ])
    func `refuses a line and goes on`(_ line: String, _ code: Int) {
        guard case .refused(let reply, line.utf8.count + 2) = parse((line + "\r\n").utf8) else {
            Issue.record("not refused")
            return
        }
        #expect(reply.code == code)
    }

    @Test(arguments: [
        "POST / HTTP/1.1\r\n", String(repeating: "a", count: FTPCommand.lineBytesMax),
    ])
    func `ends a session that is not FTP`(_ line: String) {
        if case .violation = parse(line.utf8) { return }
        Issue.record("no violation")
    }

    @Test func `reads the addresses of active mode`() {
        #expect(command(.port, "10,0,0,1,4,1").hostAndPort.map { "\($0) \($1)" } == "10.0.0.1 1025")
        #expect(command(.eprt, "|2|::1|5000|").hostAndPort.map { "\($0) \($1)" } == "::1 5000")
        for bad in ["10,0,0,1,4", "10,0,0,256,4,1", "10,0,0,1,4,1,", "10,0,0,1,-4,1"] {
            #expect(command(.port, bad).hostAndPort == nil)
        }
        for bad in ["|3|a|1|", "|1|a|65536|", "|1|a|1", "|"] {
            #expect(command(.eprt, bad).hostAndPort == nil)
        }
    }

    @Test func `reads only times that exist`() {
        #expect(FTPTime.parse(Array("19941106084937.25".utf8)[...]) == 784_111_777_000)
        #expect(FTPTime.parse(Array("20240229000000".utf8)[...]) == 1_709_164_800_000)
        for bad in [
            "20230229000000", "20240101240000", "19691231235959", "2024", "20240101000000.",
        ] {
            #expect(FTPTime.parse(Array(bad.utf8)[...]) == nil)
        }
    }

    @Test func `lists in three forms, and a name cannot forge a line`() {
        func entry(_ form: FTPListing, _ size: Int?, nowMs: Int64 = 784_111_777_000) -> String {
            let name = Array("a\nb".utf8)
            return text(
                FTPListing.sanitizedLine(
                    form.formatEntry(name: name, size: size, timeMs: 784_111_777_000, nowMs: nowMs))
            )
        }
        #expect(entry(.names, 5) == "a?b\r\n")
        #expect(entry(.facts, 5) == "type=file;size=5;modify=19941106084937; a?b\r\n")
        #expect(entry(.long, 5) == "-rw-r--r-- 1 ftp ftp            5 Nov 06 08:49 a?b\r\n")
        #expect(
            entry(.long, nil, nowMs: 0) == "drwxr-xr-x 1 ftp ftp            0 Nov 06  1994 a?b\r\n")
        #expect(text(command(.list, "-la -t -x y").listedPath) == "-x y")
    }

    @Test func `writes replies`() {
        #expect(
            text(FTPReply(211, "A", lines: ["211 b"]).bytes) == "211-A\r\n 211 b\r\n211 End\r\n")
        #expect(FTPReply.folder([0x2F, 0x22], message: "is new").text == "\"/\"\"\" is new")
        #expect(FTPReply.passive(v4: 0x7F00_0001, port: 1025).text.hasSuffix("(127,0,0,1,4,1)"))
    }
}
