import Cluster
@testable import Engine
import Foundation
import Testing

private let hasEngine = ConditionTrait.enabled(
    if: Engines.binary != nil, "needs nats-server: ./dev engine")

/// Repeats a step while a condition holds. The limit only detects a hang.
private func repeatWhile(_ condition: @autoclosure () -> Bool, _ step: () -> Void) {
    let end = Date() + 30
    while condition(), Date() < end { step() }
}

@Suite("Real engines", .serialized, hasEngine) struct EngineTests {
    /// More than one read gives.
    private static let chainCount = EngineLink.readMessagesMax + 10

    @Test func `three engines keep streams in order and pass on what is said live`() throws {
        let engines = try Engines(3)
        for index in 0..<3 {
            #expect(engines.waitUntilConnected(index), "\(engines.links[index].lastError ?? "")")
        }
        engines.links[1].subscribe("l.*")
        engines.links[2].subscribe("r.*")
        let failure = engines.provide(0, members: 3)
        #expect(failure == nil)
        #expect(engines.provide(1, members: 3) == nil, "twice is as good as once")

        // Live, with an answer.
        try #require(engines.reachEachOther())
        let inbox = engines.links[0].newInbox()
        engines.links[0].publish("l.5", Array("who?".utf8), replyTo: inbox)
        let replyTo = engines.waitForEvent(1) { event -> String? in
            if case .message("l.5", Array("who?".utf8), let replyTo) = event {
                replyTo
            } else {
                nil
            }
        }
        engines.links[1].publish(try #require(replyTo), Array("me".utf8))
        let reply = engines.waitForEvent(0) { event -> [UInt8]? in
            if case .message(inbox, let payload, nil) = event { payload } else { nil }
        }
        #expect(reply == Array("me".utf8))

        // In order, by an expected sequence.
        let first = try #require(engines.appendSurely(0, "s.5", "a", expecting: 0))
        _ = try #require(engines.appendSurely(1, "s.6", "other", expecting: 0))
        #expect(engines.append(1, "s.5", "late", expecting: 0) == .refused(last: first))
        let second = try #require(engines.appendSurely(2, "s.5", "b", expecting: first))
        #expect(second > first + 1, "sequences are those of the stream")
        let followed = engines.waitForEvent(2) { event -> StoredMessage? in
            if case .followed("s.5", let stored) = event, stored.sequence == second {
                stored
            } else {
                nil
            }
        }
        #expect(followed?.previous == first)
        #expect(followed?.payload == Array("b".utf8))

        // Read in pieces; trimmed, and the sequence still known.
        let old = try #require(engines.appendSurely(0, "e.1", "old", expecting: 0))
        var last: UInt64 = 0
        for number in 0..<Self.chainCount {
            last = try #require(engines.appendSurely(0, "e.2", "\(number)", expecting: last))
        }
        // Another server may be a little behind.
        var all: [StoredMessage] = []
        repeatWhile(all.count < Self.chainCount) {
            all = engines.read(2, "e.2", after: 0)
        }
        #expect(
            all.map { String(decoding: $0.payload, as: UTF8.self) }
                == (0..<Self.chainCount).map(String.init))
        #expect(zip(all, all.dropFirst()).allSatisfy { $0.sequence == $1.previous })
        // Cut off at its front when it is too large; the only message of another chain stays.
        let tidied = engines.newTicket()
        engines.links[0].trimChains(bytesMax: 1000, ticket: tidied)
        #expect(engines.waitUntilDone(0, tidied) == .some(nil))
        repeatWhile(all.count == Self.chainCount) {
            all = engines.read(2, "e.2", after: 0)
        }
        #expect((Self.chainCount / 2..<Self.chainCount * 4 / 5).contains(all.count), "\(all.count)")
        #expect(engines.read(0, "e.1", after: 0).map(\.sequence) == [old])
        let ticket = engines.newTicket()
        engines.links[0].trim("e.2", before: last, ticket: ticket)
        #expect(engines.waitUntilDone(0, ticket) == .some(nil))
        #expect(engines.appendSurely(0, "e.2", "next", expecting: last) == last + 1)
        var left: [StoredMessage] = []
        repeatWhile(left.first?.sequence != last) {
            left = engines.read(1, "e.2", after: 0)
        }
        #expect(left.first?.sequence == last)
    }

    @Test func `a leader that is killed takes nothing with it and comes back`() throws {
        let engines = try Engines(3)
        for index in 0..<3 { #expect(engines.waitUntilConnected(index)) }
        #expect(engines.provide(0, members: 3) == nil)
        var last: UInt64 = 0
        var sequences: [UInt64] = []
        func append(_ count: Int, by index: Int) throws {
            for _ in 0..<count {
                let text = "\(sequences.count)"
                last = try #require(engines.appendSurely(index, "s.0", text, expecting: last))
                sequences.append(last)
            }
        }
        try append(20, by: 0)
        let leader = engines.supervisors[0].queryHealth().leader
        let killed = try #require(Int(leader.dropFirst()))
        let id = try String(
            contentsOfFile: "\(engines.folder)/\(killed)/engine/engine.pid", encoding: .utf8)
        kill(try #require(Int32(id.dropLast())), SIGKILL)
        try append(20, by: (killed + 1) % 3)
        // The keeper starts it again, and it has everything.
        let isBack = (0..<600).contains { _ in
            _ = engines.supervise(killed)
            if engines.supervisors[killed].queryHealth().isHealthy { return true }
            usleep(50_000)
            return false
        }
        #expect(isBack, "\(engines.supervisors[killed].queryHealth())")
        try append(5, by: killed)
        var all: [StoredMessage] = []
        repeatWhile(all.count < 45) { all = engines.read(killed, "s.0", after: 0) }
        #expect(all.map(\.sequence) == sequences)
        #expect(
            all.map { String(decoding: $0.payload, as: UTF8.self) } == (0..<45).map(String.init))
    }

    @Test func `old changes leave the engine, except the last of each node`() throws {
        let engines = try Engines(2)
        for index in 0..<2 { #expect(engines.waitUntilConnected(index)) }
        // With one replica, every read sees every append.
        #expect(engines.provide(0, members: 1) == nil)
        func append(_ subject: String, after: UInt64) throws -> UInt64 {
            try #require(engines.appendSurely(0, subject, "\(after)", expecting: after))
        }
        func left(since: Date) -> [UInt64] {
            let ticket = engines.newTicket()
            let ageMs = UInt64(max(0, -since.timeIntervalSinceNow * 1000))
            engines.links[0].trimChains(bytesMax: .max, ageMsMax: ageMs, ticket: ticket)
            #expect(engines.waitUntilDone(0, ticket) == .some(nil))
            return ["e.1", "e.2"].flatMap { engines.read(0, $0, after: 0).map(\.sequence) }
        }
        // The age limit counts whole seconds.
        func nextSecond() -> Date {
            usleep(1_100_000)
            return Date()
        }
        #expect(left(since: Date()) == [])
        let idle = try append("e.1", after: append("e.1", after: 0))
        let old = try append("e.2", after: 0)
        let since = nextSecond()
        _ = nextSecond()
        let young = try append("e.2", after: old)
        let last = try append("e.2", after: young)
        #expect(left(since: since - 3600).count == 5)
        #expect(left(since: since) == [idle, young, last])
        #expect(left(since: nextSecond()) == [idle, last])
    }

    @Test func `another user who listens at the engine's port gets no password`() throws {
        let engines = try Engines(2)
        #expect(engines.waitUntilConnected(0))
        let link = EngineLink([engines.supervisors[0].address], clusterID: Engines.clusterID)
        link.engineUser += 1
        for _ in 0..<600 where link.lastError?.contains("another user") != true {
            #expect(link.waitForEvents(timeoutMs: 50, alsoReadable: -1).isEmpty)
        }
        #expect(link.lastError == "another user (uid \(geteuid())) listens on the NATS port")
        #expect(link.greeting.isEmpty && !link.isConnected)
    }

    @Test func `the log names the signal that killed the engine`() throws {
        let engines = try Engines(2)
        #expect(engines.waitUntilConnected(0))
        let id = try String(
            contentsOfFile: "\(engines.folder)/0/engine/engine.pid", encoding: .utf8)
        kill(try #require(Int32(id.dropLast())), SIGKILL)
        var line: String?
        for _ in 0..<600 where line == nil {
            usleep(50_000)
            line = engines.supervise(0)
        }
        #expect(line?.contains("killed by SIGKILL") == true, "\(line ?? "")")
    }

    @Test func `a member that is gone for good counts no more`() throws {
        let engines = try Engines(3)
        for index in 0..<3 { #expect(engines.waitUntilConnected(index)) }
        #expect(engines.provide(0, members: 3) == nil)
        engines.supervisors[2].stop()
        var failure = ""
        for _ in 0..<300 {
            do {
                try engines.supervisors[0].removePeerEngine(named: "n2")
                failure = ""
                break
            } catch {
                failure = "\(error)"
                usleep(100_000)
            }
        }
        #expect(failure == "")
        #expect(engines.provide(0, members: 2) == nil)
        #expect(engines.appendSurely(1, "s.1", "a", expecting: 0) != nil)
    }

    @Test func `an engine without its data gets it from the others under a new name`() throws {
        let engines = try Engines(3)
        for index in 0..<3 { #expect(engines.waitUntilConnected(index)) }
        #expect(engines.provide(0, members: 3) == nil)
        let stored = engines.appendSurely(1, "s.1", "a", expecting: 0)
        engines.supervisors[2].stop()
        engines.supervisors[2].wipeData(newName: "n2+1")
        try engines.start(2)
        // Only what `supervise` does makes the others forget the former name, and give their copies to the new one.
        let isWhole = (0..<1200).contains { _ in
            _ = engines.supervise(2)
            usleep(50_000)
            let health = engines.supervisors[2].queryHealth()
            let hasMessage = health.sequences.values.contains { $0 > 0 }
            return health.isHealthy && hasMessage && engines.supervisors[2].hasOneName
        }
        #expect(isWhole, "\(engines.supervisors[2].queryHealth())")
        engines.links[2].setAddresses([engines.supervisors[2].address])
        #expect(
            engines.append(0, "s.1", "b", expecting: 0) == stored.map { Appended.refused(last: $0) }
        )
        engines.supervisors[0].stop()
        // With one of the two others gone, a majority needs it.
        #expect(engines.appendSurely(1, "s.1", "c", expecting: stored ?? 0) != nil)
    }

    @Test func `an engine that a killed node left behind is ended by the next start`() throws {
        let engines = try Engines(2)
        for index in 0..<2 { #expect(engines.waitUntilConnected(index)) }
        let path = "\(engines.folder)/0/engine/engine.pid"
        let id = try #require(Int32(try String(contentsOfFile: path, encoding: .utf8).dropLast()))
        // The keeper of the next start knows nothing of this child.
        let next = try Engines.another(for: engines, 0)
        #expect(next.isRunning)
        #expect(!engines.supervisors[0].isRunning)
        #expect(kill(id, 0) != 0)
        next.stop()
    }
}

/// The tests take turns, because they set a variable of the environment.
@Suite("Engines that are there already", .serialized) struct AddressTests {
    @Test
    func
        `their addresses come from the environment with a password, or from the command line without`()
        throws
    {
        let far = try EngineLink.Address.parse(
            "nats://ann:p:w@192.0.2.1:4333,nats://127.0.0.1", isCommandLine: false)
        #expect(far.map(\.host) == ["192.0.2.1", "127.0.0.1"])
        #expect(far.map(\.port) == [4333, 4222])
        #expect(far.map(\.isSecure) == [true, false], "TLS off loopback")
        #expect(far[0].user == "ann" && far[0].password == "p:w")
        #expect(try EngineLink.Address.parse("tls://[::1]:5", isCommandLine: true)[0].host == "::1")
        for text in ["nats://ann:pw@127.0.0.1", "http://127.0.0.1", "", "nats://:5", "nats://a:b"] {
            #expect(throws: EngineFailure.self, "\(text)") {
                try EngineLink.Address.parse(text, isCommandLine: true)
            }
        }
    }

    /// Runs one server with these lines in its configuration, and connects to it.
    private func connect(
        _ lines: String, user: String, isSecure: Bool, _ body: (EngineLink) throws -> Void
    ) throws {
        let folder = NSTemporaryDirectory() + "/shared-\(UInt64.random(in: 0 ... .max))"
        try FileManager.default.createDirectory(atPath: folder, withIntermediateDirectories: true)
        defer { try? FileManager.default.removeItem(atPath: folder) }
        let keys = ClusterKeys(secret: "an authority for some tests")
        let own = try keys.makeCertificate(names: ["127.0.0.1"])
        try Data(own.certificate).write(to: URL(fileURLWithPath: folder + "/cert"))
        try Data(own.key).write(to: URL(fileURLWithPath: folder + "/key"))
        try Data(keys.authorityPEM).write(to: URL(fileURLWithPath: folder + "/ca"))
        let port = Engines.freePorts(1)[0]
        let text = """
            listen: "127.0.0.1:\(port)"
            jetstream { store_dir: "\(folder)/streams" }
            authorization { user: ann, password: pw }
            \(lines.replacing("FOLDER", with: folder))
            """
        try text.write(toFile: folder + "/conf", atomically: true, encoding: .utf8)
        let server = Process()
        server.executableURL = URL(fileURLWithPath: Engines.binary!.path)
        server.arguments = ["-c", folder + "/conf", "-l", folder + "/log"]
        try server.run()
        defer {
            server.terminate()
            server.waitUntilExit()
        }
        // As an operator names an authority of their own.
        setenv("SSL_CERT_FILE", folder + "/ca", 1)
        defer { unsetenv("SSL_CERT_FILE") }
        var address = EngineLink.Address(host: "127.0.0.1", port: port, user: user, password: "pw")
        address.isSecure = isSecure
        try body(EngineLink([address], clusterID: "mine", isShared: true))
    }

    private func waitForEvent<Result>(_ link: EngineLink, _ wanted: (EngineEvent) -> Result?)
        -> Result?
    {
        let end = Date() + 30
        while Date() < end {
            for event in link.waitForEvents(timeoutMs: 100, alsoReadable: -1) {
                if let result = wanted(event) { return result }
            }
        }
        return nil
    }

    private static let encrypted = "tls { cert_file: \"FOLDER/cert\", key_file: \"FOLDER/key\" }"

    @Test(hasEngine, arguments: ["", AddressTests.encrypted])
    func `one server alone serves, with TLS if it asks for it`(_ lines: String) throws {
        try connect(lines, user: "ann", isSecure: !lines.isEmpty) { link in
            let isConnected = waitForEvent(link) { event -> Bool? in
                if case .connected = event { true } else { nil }
            }
            #expect(isConnected == true, "\(link.lastError ?? "")")
            link.provision(streamsFor: 3, ticket: 1)
            let provided = waitForEvent(link) { event -> String?? in
                if case .done(1, let failure) = event { .some(failure) } else { nil }
            }
            #expect(provided == .some(nil))
            let long = [UInt8](repeating: 7, count: 900_000)
            link.append("s.1", long, expecting: 0, ticket: 2)
            let stored = waitForEvent(link) { event -> Appended? in
                if case .appended(2, let result) = event { result } else { nil }
            }
            #expect(stored == .stored(1))
            link.requestMessages("s.1", after: 0, ticket: 3)
            let messages = waitForEvent(link) { event -> [StoredMessage]? in
                if case .read(3, let messages, true) = event { messages } else { nil }
            }
            #expect(messages == [StoredMessage(sequence: 1, previous: 0, payload: long)])
        }
    }

    @Test(hasEngine)
    func `a server without TLS off loopback, or with another password, gets nothing`()
        throws
    {
        for (user, isSecure, fragment) in [
            ("ann", true, "secure"), ("eve", false, "Authorization"),
        ] {
            try connect("", user: user, isSecure: isSecure) { link in
                repeatWhile(link.lastError?.contains(fragment) != true) {
                    _ = link.waitForEvents(timeoutMs: 50, alsoReadable: -1)
                }
                #expect(link.lastError?.contains(fragment) == true, "\(link.lastError ?? "")")
                #expect(!link.isConnected)
            }
        }
    }
}

@Suite("Care for an engine") struct CareTests {
    private func health(_ isHealthy: Bool, reason: String = "", sequence: Int = 1)
        -> EngineSupervisor.Health
    {
        var health = EngineSupervisor.Health()
        health.isHealthy = isHealthy
        health.hasReplied = true
        health.reason = reason
        health.sequences = ["id_S": 1, "id_E": UInt64(sequence)]
        return health
    }

    /// What is decided, every five seconds.
    private func verdicts(
        _ count: Int, _ health: (Int) -> EngineSupervisor.Health, others: (Int) -> Bool,
        hasDiskSpace: (Int) -> Bool = { _ in true }
    ) -> [Int: EngineRepair.Verdict] {
        var repair = EngineRepair()
        var found: [Int: EngineRepair.Verdict] = [:]
        for second in stride(from: 0, to: count, by: 5) {
            let verdict = repair.chooseAction(
                health(second), areOthersHealthy: others(second),
                hasDiskSpace: hasDiskSpace(second), at: UInt64(second) * 1000)
            if verdict != .doNothing { found[second] = verdict }
        }
        return found
    }

    @Test func `one that stays sick while all others are well is made anew`() {
        #expect(
            verdicts(50, { _ in health(false) }, others: { _ in true }) == [
                30: .stop, 40: .recreate,
            ])
    }

    @Test func `one that is as sick with new files is not made anew again`() {
        let found = verdicts(80, { _ in health(false) }, others: { _ in true })
        #expect(found == [30: .stop, 40: .recreate, 75: .incurable])
    }

    @Test func `one that does not run is made anew once, and troubles no other`() {
        let found = verdicts(600, { _ in EngineSupervisor.Health() }, others: { _ in true })
        #expect(found == [30: .stop, 40: .recreate])
    }

    @Test func `one that nobody could help is left as it is`() {
        #expect(verdicts(7200, { _ in health(false) }, others: { _ in false }).isEmpty)
        #expect(verdicts(7200, { health($0 % 25 == 0) }, others: { _ in true }).isEmpty)
    }

    @Test func `one that was stopped goes on if another gets sick, too`() {
        let found = verdicts(100, { _ in health(false) }, others: { $0 < 35 })
        #expect(found == [30: .stop, 35: .resume])
    }

    @Test func `one that copies streams from the others has half an hour`() {
        let reason = "JetStream stream 'NEEDLETAIL > id_E' is not current: stream catching up"
        let found = verdicts(
            1805, { health(false, reason: reason, sequence: $0) }, others: { _ in true })
        #expect(found == [1800: .stop])
    }

    @Test func `a stream that is stuck is not hidden by the other one`() {
        let reason = "JetStream stream 'NEEDLETAIL > id_S' is not current: stream not found"
        let found = verdicts(
            35, { health(false, reason: reason, sequence: $0) }, others: { _ in true })
        #expect(found == [30: .stop])
    }

    @Test func `one that calls itself healthy and stores nothing is made anew`() {
        var idle = health(true)
        idle.isIdle = true
        #expect(verdicts(35, { _ in idle }, others: { _ in true }) == [30: .stop])
    }

    @Test func `one that gave up on a full disk is restarted when there is room`() {
        let found = verdicts(
            200, { health($0 > 100, reason: $0 > 100 ? "" : "JetStream not enabled") },
            others: { _ in false }, hasDiskSpace: { $0 >= 100 })
        #expect(found == [100: .restart])
    }
}

@Suite("Finding the engine") struct BinaryTests {
    /// Another process writes the program. Otherwise a test that forks meanwhile would keep it open
    /// for writing, and the kernel would refuse to run it.
    private func installEngine(version: String, at path: String) throws {
        try "#!/bin/sh\necho 'nats-server: v\(version)'\n".write(
            toFile: path + ".text", atomically: true, encoding: .utf8)
        let install = try Process.run(
            URL(filePath: "/usr/bin/install"), arguments: [path + ".text", path])
        install.waitUntilExit()
        try #require(install.terminationStatus == 0)
    }

    @Test func `what is too old or no engine is refused with the line that installs it`() throws {
        let folder = NSTemporaryDirectory() + "/binary-\(UInt64.random(in: 0 ... .max))"
        try FileManager.default.createDirectory(atPath: folder, withIntermediateDirectories: true)
        defer { try? FileManager.default.removeItem(atPath: folder) }
        let path = folder + "/nats-server"
        for version in ["2.9.10", "2.15.0", "1.99.99"] {
            try installEngine(version: version, at: path)
            #expect {
                try EngineBinary.find(path, directory: folder)
            } throws: {
                "\($0)".contains("v\(version)") && "\($0)".contains("pip install")
            }
        }
        try installEngine(version: "2.16.0", at: path)
        #expect(try EngineBinary.find(path, directory: folder).version == "2.16.0")
        #expect(throws: EngineFailure.self) {
            try EngineBinary.find(folder + "/none", directory: folder)
        }
    }
}
