import Glibc
import TestClient
import Testing

/// How the bytes of a row reach the server.
enum Delivery: CaseIterable, Sendable {
    case whole
    case byteByByte
}

@Suite(.serialized) struct `Hostile requests` {
    @Test func `the table holds two hundred and more rows, each named once`() {
        #expect(Hostile.all.count >= 200)
        let names = Hostile.all.map(\.name)
        let twice = Dictionary(grouping: names, by: { $0 }).filter { $0.value.count > 1 }.keys
        #expect(twice.isEmpty, "named twice: \(twice.sorted())")
    }

    @Test(arguments: IODriver.allCases, Delivery.allCases)
    func `each gets its verdict and leaves nothing behind`(
        _ io: IODriver, _ delivery: Delivery
    ) throws {
        let server = try Server.start(
            io: io,
            [
                "--test-routes", "--max-value", "65536", "--test-limit", "header-timeout=10m",
                "--test-limit", "idle-timeout=10m",
            ])
        #expect(server.isHealthy)
        let descriptors = server.stats.descriptors
        for row in Hostile.all {
            for complaint in complaints(about: row, delivery, server) {
                Issue.record("\(row.name) [\(io), \(delivery)]: \(complaint)")
            }
            guard server.pollExit() == .stillRunning else {
                Issue.record(
                    "the server ended (\(server.pollExit())) at: \(row.name)\n\(server.log)")
                return
            }
        }
        #expect(server.isHealthy)
        #expect(
            becomes { server.stats.descriptors <= descriptors },
            "descriptors went from \(descriptors) to \(server.stats.descriptors)")
    }

    @Test(arguments: IODriver.allCases)
    func `a refusal arrives even while the client is still sending`(_ io: IODriver) throws {
        let server = try Server.start(io: io, ["--test-routes", "--max-value", "65536"])
        for _ in 0..<20 {
            let client = try server.connect()
            try client.send(
                "POST /_test/echo HTTP/1.1\r\nHost: test\r\nContent-Length: 1000000\r\n\r\n")
            do throws(ClientError) {
                for _ in 0..<10 { try client.send([UInt8](repeating: 120, count: 100_000)) }
            } catch .reset {}
            let reply = try client.reply()
            #expect(reply.status == 413)
            #expect(reply.errorMessage != nil)
            client.finishSending()
            // A reset could overtake the answer on a real network (RFC 9112 9.6).
            #expect(client.waitForEnd() == .closed)
        }
    }

    /// Plays a row; what was wrong.
    private func complaints(
        about row: Hostile, _ delivery: Delivery, _ server: Server
    ) -> [String] {
        var found: [String] = []
        do throws(ClientError) {
            let client = try server.connect()
            do throws(ClientError) {
                switch delivery {
                case .whole: try client.send(row.bytes)
                case .byteByByte: try client.sendByteByByte(row.bytes)
                }
            } catch .reset {}
            if row.ends { client.finishSending() }
            for (index, expected) in row.replies.enumerated() {
                do throws(ClientError) {
                    let reply = try client.reply(toHead: expected.toHead)
                    let isLast = index == row.replies.count - 1
                    found += complaints(
                        about: reply, expected, closes: isLast && row.after == .closes && !row.ends)
                } catch .ended(unfinished: "", _) where row.mayStaySilent {
                    return found
                } catch .reset where row.mayStaySilent {
                    return found
                }
            }
            switch row.after {
            case .closes:
                let ending = client.waitForEnd()
                if !ending.isOver { found.append("had to close, but: \(ending)") }
            case .serves:
                let reply = try client.request("GET", "/health")
                if reply.status != 200 || !reply.text.contains("healthy") {
                    found.append("the request behind it got \(reply.status) \(reply.text)")
                }
            case .either: break
            }
        } catch {
            found.append(error.description)
        }
        return found
    }

    private func complaints(
        about reply: Reply, _ expected: Hostile.ExpectedReply, closes: Bool
    ) -> [String] {
        var found: [String] = []
        if !expected.statuses.contains(reply.status) {
            found.append("expected \(expected.statuses), got \(reply.status) \(reply.text)")
        }
        if reply.status >= 400 && !expected.toHead && reply.errorMessage == nil {
            found.append(
                "a \(reply.status) without {\"error\":…}: \(reply.headers) \(reply.text)")
        }
        if reply.status == 405 && reply.header("allow") == nil {
            found.append("a 405 without Allow")
        }
        if closes && !reply.announcesClose {
            found.append("closes without saying so: \(reply.status) \(reply.headers)")
        }
        return found
    }
}
