import Cluster
import Engine
import Foundation
import Machine

/// A few real engines on this machine, each with a keeper and a link, as nodes of a cluster have them.
final class Engines: @unchecked Sendable {
    /// Where `./dev test` puts the engine; `NEEDLETAIL_ENGINE_BINARY` names another.
    static let binary: EngineBinary? = {
        let root = URL(fileURLWithPath: #filePath).deletingLastPathComponent()
            .deletingLastPathComponent().deletingLastPathComponent()
        let given = ProcessInfo.processInfo.environment["NEEDLETAIL_ENGINE_BINARY"]
        let found = try? EngineBinary.find(
            given, directory: root.appendingPathComponent(".build/engine").path)
        if found == nil {
            print("No engine: its tests are skipped. ./dev test fetches it with pip.")
        }
        return found
    }()

    static let clusterID = "test"
    let folder: String
    private var settings: [EngineSupervisor.Settings] = []
    private(set) var supervisors: [EngineSupervisor] = []
    private(set) var links: [EngineLink] = []
    private var received: [[EngineEvent]] = []
    private let host = Host()
    private var ticket: UInt64 = 0

    init(_ count: Int) throws {
        folder = NSTemporaryDirectory() + "/engines-\(UInt64.random(in: 0 ... .max))"
        let ports = Self.freePorts(count)
        let keys = ClusterKeys(secret: "a secret for some tests")
        try FileManager.default.createDirectory(
            atPath: folder, withIntermediateDirectories: true)
        for index in 0..<count {
            let own = "127.0.0.1:\(ports[index])"
            settings.append(
                EngineSupervisor.Settings(
                    binary: Self.binary!, directory: "\(folder)/\(index)", nodeName: "n\(index)",
                    clusterID: Self.clusterID, keys: keys, listen: own, advertise: own,
                    routes: ports.map { "127.0.0.1:\($0)" }.filter { $0 != own }))
            supervisors.append(EngineSupervisor(settings[index]))
        }
        for index in 0..<count {
            try start(index)
            links.append(EngineLink([supervisors[index].address], clusterID: Self.clusterID))
            received.append([])
        }
    }

    deinit {
        for supervisor in supervisors { supervisor.stop() }
        try? FileManager.default.removeItem(atPath: folder)
    }

    func start(_ index: Int) throws {
        var failure: (any Error)?
        host.run { do { try self.supervisors[index].start() } catch { failure = error } }
        if let failure { throw failure }
    }

    func supervise(_ index: Int) -> String? {
        var line: String?
        host.run { line = self.supervisors[index].supervise() }
        if line != nil { links[index].setAddresses([supervisors[index].address]) }
        return line
    }

    /// Another keeper of the same node, as after a start.
    static func another(for engines: Engines, _ index: Int) throws -> EngineSupervisor {
        let supervisor = EngineSupervisor(engines.settings[index])
        var failure: (any Error)?
        engines.host.run { do { try supervisor.start() } catch { failure = error } }
        if let failure { throw failure }
        return supervisor
    }

    /// Ports that no test has had yet. They lie above the blocks that other test programs claim, and
    /// below the ports that the kernel gives to clients. So they are still free when the engines start.
    private static let unusedPorts = Machine.Guarded((UInt16(31_000)..<32_768).shuffled())

    static func freePorts(_ count: Int) -> [UInt16] {
        var ports: [UInt16] = []
        while ports.count < count {
            let port = unusedPorts.withLock { $0.removeLast() }
            let isFree = (try? Listener.listen(on: .resolve(host: "127.0.0.1", port: port))) != nil
            if isFree { ports.append(port) }
        }
        return ports
    }

    func newTicket() -> UInt64 {
        ticket += 1
        return ticket
    }

    /// Waits for an event of a link and removes it. The other links keep receiving meanwhile.
    func waitForEvent<Result>(
        _ index: Int, for seconds: Double = 30, _ wanted: (EngineEvent) -> Result?
    ) -> Result? {
        let end = Date() + seconds
        while true {
            for (position, event) in received[index].enumerated() {
                if let result = wanted(event) {
                    received[index].remove(at: position)
                    return result
                }
            }
            guard Date() < end else { return nil }
            for other in links.indices {
                let waitMs = other == index ? 20 : 0
                received[other] += links[other].waitForEvents(timeoutMs: waitMs, alsoReadable: -1)
            }
        }
    }

    /// Restarts the engine meanwhile, as a node does. Another socket may have taken its client port.
    func waitUntilConnected(_ index: Int) -> Bool {
        for _ in 0..<30 {
            let isConnected = waitForEvent(index, for: 1) { event -> Bool? in
                if case .connected = event { true } else { nil }
            }
            if isConnected == true { return true }
            if !supervisors[index].isRunning, let line = supervise(index) { print(line) }
        }
        return false
    }

    /// Waits until each engine knows the others' subscriptions. NATS drops a live message before
    /// that, and a stream can have a leader while two followers still lack their route.
    func reachEachOther() -> Bool {
        links.indices.allSatisfy { receiver in
            links.indices.allSatisfy { $0 == receiver || probe(from: $0, to: receiver) }
        }
    }

    private func probe(from sender: Int, to receiver: Int) -> Bool {
        let subject = "probe.\(sender).\(receiver)"
        links[receiver].subscribe(subject)
        for _ in 0..<150 {
            links[sender].publish(subject, [1])
            let hasArrived = waitForEvent(receiver, for: 0.2) { event -> Bool? in
                if case .message(subject, _, _) = event { true } else { nil }
            }
            if hasArrived == true { return true }
        }
        return false
    }

    /// The failure, if any, once an errand is done.
    func waitUntilDone(_ index: Int, _ ticket: UInt64) -> String?? {
        waitForEvent(index) { event -> String?? in
            if case .done(ticket, let failure) = event { .some(failure) } else { nil }
        }
    }

    /// Asks again until the engines have a leader that knows all of them.
    func provide(_ index: Int, members: Int) -> String? {
        var failure: String? = "nothing was said"
        for _ in 0..<60 {
            let ticket = newTicket()
            links[index].provision(streamsFor: members, ticket: ticket)
            failure = waitUntilDone(index, ticket) ?? "nothing was said"
            if failure == nil { return nil }
            // A leader that misses an engine refuses at once. Pause, and keep the links served.
            _ = waitForEvent(index, for: 0.5) { _ -> Bool? in nil }
        }
        return failure
    }

    func append(
        _ index: Int, _ subject: String, _ text: String, expecting: UInt64
    ) -> Appended? {
        let ticket = newTicket()
        links[index].append(subject, Array(text.utf8), expecting: expecting, ticket: ticket)
        return waitForEvent(index) { event -> Appended? in
            if case .appended(ticket, let result) = event { result } else { nil }
        }
    }

    /// As nodes do: the same again, until the outcome is certain.
    func appendSurely(
        _ index: Int, _ subject: String, _ text: String, expecting: UInt64
    ) -> UInt64? {
        for _ in 0..<120 {
            switch append(index, subject, text, expecting: expecting) {
            case .stored(let sequence): return sequence
            case .refused:
                // An earlier attempt may have been stored. A server that is behind does not know it yet.
                let end = Date() + 30
                while Date() < end {
                    if let next = read(index, subject, after: expecting).first {
                        return next.payload == Array(text.utf8) ? next.sequence : nil
                    }
                    usleep(10_000)
                }
                return nil
            case .unknown, nil: _ = supervisors.indices.map { supervise($0) }
            }
        }
        return nil
    }

    /// Everything after a sequence, in as many reads as it takes.
    func read(_ index: Int, _ subject: String, after: UInt64) -> [StoredMessage] {
        var all: [StoredMessage] = []
        for _ in 0..<100 {
            let ticket = newTicket()
            links[index].requestMessages(
                subject, after: all.last?.sequence ?? after, ticket: ticket)
            let isWhole = waitForEvent(index) { event -> Bool? in
                switch event {
                case .read(ticket, let messages, let isWhole):
                    all += messages
                    return isWhole
                case .readFailed(ticket, _): return false
                default: return nil
                }
            }
            if isWhole == true { break }
        }
        return all
    }
}

/// A thread that lives as long as it is needed: an engine ends with the thread that started it.
private final class Host: @unchecked Sendable {
    private let shared = Shared()

    init() {
        let shared = shared
        Foundation.Thread.detachNewThread { shared.serve() }
    }

    deinit { shared.end() }

    func run(_ body: () -> Void) { withoutActuallyEscaping(body) { shared.run($0) } }

    private final class Shared: @unchecked Sendable {
        private let lock = NSCondition()
        private var work: (() -> Void)?
        private var isOver = false

        func run(_ body: @escaping () -> Void) {
            lock.withLock {
                work = body
                lock.broadcast()
                while work != nil { lock.wait() }
            }
        }

        func serve() {
            lock.withLock {
                while !isOver {
                    if let body = work {
                        body()
                        work = nil
                        lock.broadcast()
                    } else {
                        lock.wait()
                    }
                }
            }
        }

        func end() {
            lock.withLock {
                isOver = true
                lock.broadcast()
            }
        }
    }
}
