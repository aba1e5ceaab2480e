import Glibc
import Identity
import Machine
import Safety
import Testing

@testable import Accounts

let accountKey = Array("a signing key of thirty-two bytes, at least".utf8)
let noonMs: UInt64 = 1_800_000_000_000
let home = IPAddress("192.0.2.1")!
let abroad = IPAddress("198.51.100.7")!

/// A service, the eventfd that its shard would wait at, and a clock that stands still.
struct Front: ~Copyable {
    var service: AccountService
    let waker: Waker
    var elapsedS: UInt64 = 1000

    /// 2^10 rounds: a millisecond or two. What takes part is the same.
    static let cheap = PasswordHash.Cost(logN: 10, r: 8, p: 1)!

    init(cost: PasswordHash.Cost = cheap, _ change: (inout AccountSettings) -> Void = { _ in }) {
        var settings = AccountSettings(jwtKey: accountKey)
        settings.logins.cost = cost
        change(&settings)
        waker = try! Waker.make()
        service = AccountService(
            settings, waker: waker, log: Logger(level: .error, format: .text))
    }

    mutating func login(
        _ name: String, _ secret: String, from address: IPAddress = home, caller: UInt64 = 1
    ) -> LoginResult? {
        let name = Array(name.utf8)
        let secret = Array(secret.utf8)
        let request = LoginRequest(
            name: name.bytes, secret: secret.bytes, from: address, onlyKnown: false)
        return service.login(
            request, caller: caller, peers: .none, nowMs: noonMs,
            monotonicNs: elapsedS * 1_000_000_000)
    }

    /// The answers to `count` callers, waited for as a shard does: by its eventfd.
    mutating func waitForReplies(_ count: Int) -> [UInt64: LoginResult] {
        var replies: [UInt64: LoginResult] = [:]
        while true {
            while let (caller, reply) = service.nextReply(
                peers: .none, nowMs: noonMs, monotonicNs: elapsedS * 1_000_000_000)
            {
                #expect(replies[caller] == nil, "asker \(caller) was answered twice")
                replies[caller] = reply
            }
            if replies.count >= count { return replies }
            store()
            if service.hasWork { continue }
            var wait = pollfd(fd: waker.descriptor, events: Int16(POLLIN), revents: 0)
            guard poll(&wait, 1, 60_000) == 1 else {
                Issue.record("no wake-up in 60 s; \(replies.count) of \(count) answers")
                return replies
            }
            var wakes: UInt64 = 0
            _ = read(waker.descriptor, &wakes, 8)
        }
    }

    /// Plays the store, which takes every account.
    private mutating func store() {
        while let record = service.nextRecordToStore() {
            service.didFinishStoring(
                record.serial, isStored: true, nowMs: noonMs, monotonicNs: elapsedS * 1_000_000_000)
        }
    }

    /// One login from start to end.
    mutating func requestLogin(
        _ name: String, _ secret: String, from address: IPAddress = home
    ) -> LoginResult? {
        login(name, secret, from: address) ?? waitForReplies(1)[1]
    }
}

private func end(_ front: consuming Front) { _ = consume front }

extension Trait where Self == ConditionTrait {
    /// The same as in TestClient, which this target does not import.
    fileprivate static var measures: Self {
        let isOn = getenv("NEEDLETAIL_MEASURE").map { String(cString: $0) } == "1"
        return .enabled(if: isOn, "runs in ./dev measure")
    }
}

extension LoginResult {
    var token: [UInt8]? {
        switch self {
        case .created(let token), .accepted(let token): token
        default: nil
        }
    }

    var isCreated: Bool { if case .created = self { true } else { false } }
    var isAccepted: Bool { if case .accepted = self { true } else { false } }
}

@Suite("The account service") struct AccountServiceTests {
    @Test func `the first login makes the user, later ones need the same secret`() {
        var front = Front()
        #expect(front.requestLogin("alice", "horse")?.isCreated == true)
        #expect(front.requestLogin("alice", "horse")?.isAccepted == true)
        #expect(front.requestLogin("alice", "Horse") == .wrongSecret)
        #expect(front.requestLogin("alice", "horse")?.isAccepted == true)
        #expect(front.service.accountCount == 1)
        #expect(front.service.loginsInFlight == 0)
    }

    @Test func `of eight who ask for a new name at once exactly one makes it`() {
        for round in 0..<20 {
            var front = Front()
            for caller in 0..<UInt64(8) {
                #expect(front.login("user\(round)", "same", caller: caller) == nil)
            }
            let replies = front.waitForReplies(8).values
            #expect(replies.filter(\.isCreated).count == 1)
            #expect(replies.filter(\.isAccepted).count == 7)
            #expect(front.service.accountCount == 1)
        }
    }

    /// `./dev soak` plays the ten thousand.
    @Test func `of two who race for each of many names exactly one makes it each time`() {
        let rounds = getenv("NEEDLETAIL_SOAK") == nil ? 20 : 10_000
        var front = Front { $0.logins.accountsMax = rounds }
        var wins = [0, 0]
        for round in 0..<rounds {
            // One address may create an account every five seconds.
            front.elapsedS += 5
            let first = UInt64(round % 2)
            for caller in [first, 1 - first] {
                #expect(front.login("user\(round)", "same", caller: caller) == nil)
            }
            let replies = front.waitForReplies(2)
            let made = replies.filter { $0.value.isCreated }
            guard made.count == 1, replies.values.count(where: \.isAccepted) == 1 else {
                Issue.record("user\(round): \(replies.mapValues(\.isCreated))")
                return
            }
            wins[Int(made.first!.key)] += 1
        }
        #expect(wins[0] + wins[1] == rounds)
        #expect(front.service.accountCount == rounds)
    }

    @Test func `whoever leaves while the account is stored has made it all the same`() {
        var front = Front()
        #expect(front.login("alice", "horse") == nil)
        while true {
            _ = front.service.nextReply(peers: .none, nowMs: noonMs, monotonicNs: 1)
            if let record = front.service.nextRecordToStore() {
                #expect(Account(encoded: record.value.span.bytes)?.name.text == "alice")
                #expect(record.onlyNew && record.key == Array("alice".utf8))
                front.service.cancelRequest(caller: 1)
                front.service.didFinishStoring(
                    record.serial, isStored: true, nowMs: noonMs, monotonicNs: 1)
                #expect(front.service.nextReply(peers: .none, nowMs: noonMs, monotonicNs: 1) == nil)
                break
            }
            var wait = pollfd(fd: front.waker.descriptor, events: Int16(POLLIN), revents: 0)
            #expect(poll(&wait, 1, 60_000) == 1)
        }
        #expect(front.service.accountCount == 1)
        #expect(front.requestLogin("alice", "horse")?.isAccepted == true)
    }

    @Test(arguments: [
        "", ".alice", "-a", "al ice", "alice/", "älice", String(repeating: "a", count: 65),
    ])
    func `what is no name is refused`(_ name: String) {
        var front = Front()
        #expect(front.login(name, "horse") == .badName)
    }

    @Test func `a secret has 1 to 1024 bytes`() {
        var front = Front()
        #expect(front.login("alice", "") == .badSecret)
        #expect(front.login("alice", String(repeating: "s", count: 1025)) == .badSecret)
        #expect(front.requestLogin("alice", String(repeating: "s", count: 1024))?.isCreated == true)
        #expect(front.requestLogin("bob", "s")?.isCreated == true)
    }

    @Test func `the admin logs in with the operator's password at once`() {
        var front = Front { $0.adminPassword = Array("correct horse".utf8) }
        #expect(front.login("admin", "correct horse")?.isAccepted == true)
        #expect(front.login("admin", "correct hors") == .wrongSecret)
        #expect(front.service.accountCount == 0)
    }

    @Test func `a forgotten caller is never answered and its number is free`() {
        var front = Front(cost: .standard)
        #expect(front.login("alice", "horse", caller: 1) == nil)
        front.service.cancelRequest(caller: 1)
        #expect(front.service.loginsInFlight == 0)
        #expect(front.login("bob", "battery", caller: 1) == nil)
        let replies = front.waitForReplies(1)
        #expect(replies.count == 1)
        #expect(replies[1]?.isCreated == true)
        // It was bob's answer: alice may be made or not, bob is.
        #expect(front.requestLogin("bob", "battery")?.isAccepted == true)
        #expect(front.requestLogin("bob", "horse") == .wrongSecret)
    }

    @Test func `the thread that hashes is started by the first hash`() {
        var front = Front { $0.adminPassword = Array("correct horse".utf8) }
        #expect(front.login("admin", "correct horse")?.isAccepted == true)
        #expect(front.service.hasWorker == false)
        #expect(front.requestLogin("alice", "horse")?.isCreated == true)
        #expect(front.service.hasWorker == true)
    }

    @Test func `a service ends with hashes queued and waits for one at most`() {
        var front = Front(cost: .standard)
        queueHashes(&front)
        let waker = front.waker
        end(front)
        // The eventfd counts the hashes that were collected. This wake-up keeps the read from blocking.
        waker.wake()
        var wakes: UInt64 = 0
        #expect(read(waker.descriptor, &wakes, 8) == 8)
        #expect(wakes - 1 <= 1)
    }

    @Test(.measures) func `a service ends sooner than half of its queued hashes would`() {
        // The hashing thread has a low priority, so the time of a hash varies widely.
        let isSoon = (0..<5).contains { _ in endsBeforeItsQueueIsDone() }
        #expect(isSoon)
    }

    private func endsBeforeItsQueueIsDone() -> Bool {
        let clock = ContinuousClock()
        var front = Front(cost: .standard)
        // How long one hash takes here and now.
        let one = clock.measure { _ = front.requestLogin("alice", "horse") }
        queueHashes(&front)
        let start = clock.now
        end(front)
        return clock.now - start < one * 7
    }

    private func queueHashes(_ front: inout Front) {
        for caller in 0..<UInt64(14) {
            #expect(front.login("user\(caller)", "battery", caller: caller) == nil)
            #expect(front.login("user\(caller)", "battery", caller: 100 + caller) == nil)
        }
        for caller in [UInt64(0), 3, 100, 105] { front.service.cancelRequest(caller: caller) }
        #expect(front.service.loginsInFlight == 24)
    }
}

@Suite("Failed logins in the log") struct FailedLoginsTests {
    @Test func `each is a line, and a flood of them eleven a minute`() {
        var failures = FailedLogins()
        var lines = 0
        var counted = 0
        // A hundred a second, for an hour.
        for tick in 0..<UInt64(360_000) {
            let nowMs = 5_000_000 + tick * 10
            if let count = failures.takeUnloggedCount(nowMs: nowMs) {
                lines += 1
                counted += count
            }
            if failures.shouldLogFailure(nowMs: nowMs) {
                lines += 1
                counted += 1
            }
        }
        #expect(lines <= 60 * 11)
        let due = failures.dueMs!
        #expect(failures.takeUnloggedCount(nowMs: due - 1) == nil)
        #expect(counted + failures.takeUnloggedCount(nowMs: due)! == 360_000)
        #expect(failures.dueMs == nil)
    }
}
