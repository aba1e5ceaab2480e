import COpenSSL
import Foundation
import Glibc
import TestClient
import Testing

/// TLS on the port of everything else.
@Suite struct `Secure connections` {
    static let plain: Client.TLSOptions? = nil

    @Test(arguments: NodeConfig.allCases)
    func `HTTP, RESP and live updates are spoken over TLS and in the clear, on one port`(
        _ config: NodeConfig
    ) throws {
        let server = try config.start(try TestCertificate.options())
        for wish in [
            nil, Client.TLSOptions(version: TLS1_2_VERSION),
            Client.TLSOptions(version: TLS1_3_VERSION),
        ] {
            let client = try server.connect(tls: wish)
            #expect(
                client.tlsVersion
                    == wish.map { $0.version == TLS1_2_VERSION ? "TLSv1.2" : "TLSv1.3" })
            #expect(try client.request("GET", "/health").status == 200)
            let redis = try server.connect(tls: wish)
            try redis.send("SET k value\r\nGET k\r\n")
            #expect(try redis.readBytes(16) == Array("+OK\r\n$5\r\nvalue\r\n".utf8))
            let subscriber = try server.connect(tls: wish)
            try subscriber.send(
                "GET /subscribe?topic=default/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
            #expect(try subscriber.replyHead().status == 200)
            try redis.send("SET k again\r\n")
            var received: [UInt8] = []
            for _ in 0..<20 where !String(decoding: received, as: UTF8.self).contains("again") {
                received += try subscriber.readAvailable(withinMs: waitMsMax)
            }
            #expect(String(decoding: received, as: UTF8.self).contains("again"))
        }
    }

    @Test func `a crowd that uploads right after its handshakes loses no connection`() throws {
        let server = try Server.start(try TestCertificate.options())
        let port = server.port
        let command = RESPCaller.bytes([
            Array("SET".utf8), [107], [UInt8](repeating: 120, count: 400_000),
        ])
        let replies = try atOnce(32) { _ in
            let client = try Client(port: port, tls: Client.TLSOptions())
            try client.send(command)
            return try client.readBytes(5)
        }
        #expect(replies.allSatisfy { $0 == Array("+OK\r\n".utf8) })
    }

    @Test(arguments: NodeConfig.few)
    func `long values and pipelines pass in both directions`(_ config: NodeConfig) throws {
        let server = try config.start(try TestCertificate.options())
        let client = try server.connect(tls: .init())
        let value = [UInt8](repeating: 0x61, count: 3_000_000)
        try client.send(
            Array("PING\r\n*3\r\n$3\r\nSET\r\n$4\r\nlong\r\n$\(value.count)\r\n".utf8) + value + [
                13, 10,
            ])
        #expect(try client.readBytes(12) == Array("+PONG\r\n+OK\r\n".utf8))
        try client.send("GET long\r\n")
        #expect(try client.readBytes(10) == Array("$3000000\r\n".utf8))
        #expect(try client.readBytes(value.count + 2) == value + [13, 10])
        try client.send(String(repeating: "PING\r\n", count: 20_000))
        #expect(try client.readBytes(7 * 20_000).count == 140_000)
    }

    @Test(arguments: IODriver.allCases)
    func `the end of a connection is said, so that nothing seems cut off`(_ io: IODriver) throws {
        let server = try Server.start(io: io, try TestCertificate.options())
        let client = try server.connect(tls: .init())
        #expect(try client.request("GET", "/health", "Connection: close\r\n").status == 200)
        // A missing goodbye would be a reset to this client.
        #expect(client.waitForEnd() == .closed)
        let other = try server.connect(tls: .init())
        try other.send("GET /health HTTP/1.1\r\nHost: t\r\n\r\n")
        other.finishSending()
        #expect(try other.reply().status == 200)
        #expect(other.waitForEnd() == .closed)
    }

    @Test(arguments: IODriver.allCases)
    func `what is no handshake is refused, and nobody else suffers`(_ io: IODriver) throws {
        let server = try Server.start(
            io: io,
            try TestCertificate.options() + [
                "--test-routes", "--test-limit", "header-timeout=1m", "--test-limit",
                "idle-timeout=12h",
            ])
        let good = try server.connect(tls: .init())
        #expect(throws: ClientError.self) {
            try server.connect(tls: .init(version: TLS1_1_VERSION))
        }
        #expect(throws: ClientError.self) { try server.connect(tls: .init(applications: ["smtp"])) }
        for garbage in [
            [0x16], [0x16, 3, 1, 0xFF, 0xFF] + [UInt8](repeating: 1, count: 70_000),
            Array("\u{16}GET / HTTP/1.1\r\n\r\n".utf8),
        ] as [[UInt8]] {
            let client = try server.connect(tls: Self.plain)
            try? client.send(garbage)
            // The node has read the garbage before the clock moves. A part of a hello then times out.
            #expect(server.isHealthy)
            try server.advanceClock(ms: 60_000)
            // An alert may come first.
            while (try? client.discardAvailable()) ?? 0 > 0 {}
            #expect(client.waitForEnd().isOver)
        }
        #expect(try good.request("GET", "/health").status == 200)
    }

    @Test(arguments: IODriver.allCases)
    func `a new certificate is taken without a restart, and a bad one changes nothing`(
        _ io: IODriver
    ) throws {
        let folder = try Server.temporaryDirectory()
        defer { try? FileManager.default.removeItem(atPath: folder) }
        func renew() throws { #expect(try Server.run(["cert", "--out", folder]).exit == .code(0)) }
        try renew()
        let server = try Server.start(
            io: io, ["--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem"])
        let client = try server.connect(tls: .init())
        func loads() -> Int { server.logLines.count { $0.contains("certificate loaded") } }
        try renew()
        server.signal(SIGHUP)
        #expect(becomes { loads() == 1 })
        #expect(try server.connect(tls: .init()).request("GET", "/health").status == 200)
        try "nonsense".write(toFile: folder + "/cert.pem", atomically: true, encoding: .utf8)
        server.signal(SIGHUP)
        #expect(becomes { server.log.contains("certificate not loaded") })
        #expect(try server.connect(tls: .init()).request("GET", "/health").status == 200)
        #expect(try client.request("GET", "/health").status == 200)
    }

    @Test func `--tls-only sends readers to https and refuses what carries a secret`() throws {
        let server = try Server.start(try TestCertificate.options() + ["--tls-only"])
        #expect(server.logLines.contains { $0.contains(" open=https://") })
        let client = try server.connect(tls: Self.plain)
        let moved = try client.request("GET", "/t/keys?limit=5")
        #expect(moved.status == 308)
        #expect(moved.header("location") == "https://localhost/t/keys?limit=5")
        #expect(try client.request("HEAD", "/health").status == 308)
        #expect(try client.request("GET", "/t/keys?access_token=x").status == 403)
        #expect(try client.request("GET", "/health", "X-API-Key: k\r\n").status == 403)
        #expect(try client.request("DELETE", "/t/key/a").status == 403)
        let redis = try server.connect(tls: Self.plain)
        try redis.send("PING\r\n")
        #expect(
            try String(decoding: redis.readAvailable(withinMs: waitMsMax), as: UTF8.self)
                == "-ERR this node answers over TLS only\r\n")
        #expect(redis.waitForEnd().isOver)
        #expect(try server.connect(tls: .init()).request("GET", "/health").status == 200)
    }

    @Test func `--tls-client-ca keeps out a client that speaks plain text`() throws {
        let authority = try TestCertificate.folder() + "/ca.pem"
        let server = try Server.start(
            try TestCertificate.options() + ["--tls-client-ca", authority])
        #expect(try server.connect(tls: Self.plain).request("POST", "/auth/mallory").status == 403)
    }

    @Test(arguments: [
        (["--tls-cert", "a"], "--tls-cert: needs --tls-key"),
        (["--tls-only"], "--tls-only: needs a certificate"),
        (["--tls-cert", "/none", "--tls-key", "/none"], "--tls-cert: open /none: No such file"),
        (["--tls-p12", "/etc/hostname"], "--tls-p12 /etc/hostname: not a PKCS#12 file"),
    ])
    func `a certificate that cannot be used is refused at start, with the cure`(
        _ options: [String], _ sentence: String
    ) throws {
        let outcome = try Server.run(["127.0.0.1:0"] + options)
        #expect(outcome.exit == .code(64) || outcome.exit == .code(1))
        #expect(outcome.logLines.contains { $0.contains(sentence) }, "\(outcome.logLines)")
    }

    @Test func `PKCS#12 serves as well as two files`() throws {
        let file = try TestCertificate.folder() + "/cert.p12"
        let server = try Server.start(["--tls-p12", file])
        #expect(try server.connect(tls: .init()).request("GET", "/health").status == 200)
    }
}
