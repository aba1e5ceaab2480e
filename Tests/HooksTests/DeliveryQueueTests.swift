import Identity
import Keyspace
import Pools
import Testing

@testable import Hooks

func bytes(_ text: String) -> [UInt8] { Array(text.utf8) }

func makeHook(isPush: Bool = false, url: String = "https://a.example/", waitMs: Int64 = 0) -> Hook {
    Hook(
        topics: [Subject(bytes("t/*"))], url: bytes(url), secret: [1, 2, 3],
        publicKey: isPush ? [4] : [], waitMs: waitMs,
        creator: Hook.Creator(
            user: .admin, apiKey: nil, rights: 0, grants: nil,
            era: EndedLogins.Era(password: 0, loggedOutS: 0)), createdMs: 1, sinceMs: 2, putMs: 1)
}

func offset(_ number: Int) -> LogOffset { LogOffset(stamp: Stamp(rawValue: UInt64(number))) }

func makeNote(_ key: String, _ event: HookEvent, owner: UInt32 = 1) -> HookTrigger {
    HookTrigger(
        Subject(bytes("t/\(key)")), event, owner: owner, stamp: Stamp(rawValue: event.revision),
        expiry: nil, isFromScan: false)
}

/// A queue with a clock, and a store for its records.
private struct Host {
    var queue = DeliveryQueue()
    var hooks: [UInt64: Hook]
    var nowMs: Int64 = 1_000_000
    var stored: [[UInt8]: [UInt8]] = [:]
    var writeCount = 0

    init(_ hook: Hook = makeHook()) { hooks = [0: hook] }

    mutating func change(
        _ key: String, _ revision: UInt64 = 1, _ kind: Change.Kind = .updated, hook: UInt64 = 0,
        owner: UInt32 = 1
    ) {
        let note = makeNote(
            key, HookEvent(kind, revision: revision, version: revision), owner: owner)
        queue.enqueueChange(note, for: hook, id: bytes("\(hook)"), hook: hooks[hook]!, atMs: nowMs)
    }

    mutating func append(_ number: Int, closes: Bool = false, isRecovered: Bool = false) {
        let entries = HookEvent.Entries(
            after: offset(number - 1), end: offset(number), count: 1, closes: closes)
        let event = HookEvent(.updated, revision: UInt64(number), version: 1, entries: entries)
        queue.enqueueChange(
            makeNote("log", event), for: 0, id: bytes("0"), hook: hooks[0]!,
            isRecovered: isRecovered, atMs: nowMs)
    }

    mutating func due() -> [DeliveryQueue.Attempt] {
        var attempts: [DeliveryQueue.Attempt] = []
        repeat {
            while let attempt = queue.startNextAttempt(atMs: nowMs) { attempts.append(attempt) }
        } while queue.nextDueMs ?? .max <= nowMs
        return attempts
    }

    mutating func one() throws -> DeliveryQueue.Attempt {
        let attempts = due()
        try #require(attempts.count == 1)
        return attempts[0]
    }

    mutating func finish(
        _ attempt: DeliveryQueue.Attempt, _ outcome: DeliveryQueue.Outcome = .delivered(.all),
        random: UInt64 = 0
    ) {
        queue.finishAttempt(attempt, outcome: outcome, atMs: nowMs, random: random)
    }

    mutating func save() {
        for record in queue.takeUnsaved() {
            let queue = queue
            _ = queue.save(record) {
                stored[record.subject?.text ?? []] = $0
                writeCount += 1
                return true
            }
        }
    }

    mutating func crash() {
        queue.removeAll()
        for (key, value) in stored {
            _ = queue.restoreRecord(
                value, isStatus: key.isEmpty, of: 0, id: bytes("0"), hook: hooks[0]!, atMs: nowMs)
        }
    }

    mutating func putAgain() {
        hooks[0]!.putMs += 1
        queue.updateHook(0, to: hooks[0], atMs: nowMs)
    }

    var status: HookStatus { queue.status(ofHook: 0) }
}

@Suite("Pending deliveries") struct DeliveryQueueTests {
    @Test func `a key's changes go one at a time, and those that wait are merged`() throws {
        var host = Host()
        host.change("k", 1)
        let first = try host.one()
        host.change("k", 2)
        host.change("k", 3, .deleted)
        #expect(host.due().isEmpty)
        host.finish(first, .delivered(.value(revision: 1)))
        let second = try host.one()
        #expect(second.event == HookEvent(.deleted, revision: 3, version: 3))
        host.finish(second)
        #expect(host.queue.pendingCount == 0 && host.queue.nextDueMs == nil)
    }

    @Test func `a change that was read before its note came is not sent twice`() throws {
        var host = Host()
        host.change("k", 1)
        let attempt = try host.one()
        host.change("k", 2)
        host.finish(attempt, .delivered(.value(revision: 2)))
        #expect(host.queue.pendingCount == 0)
    }

    @Test func `wait counts from the first change that is not sent`() throws {
        var host = Host(makeHook(waitMs: 10_000))
        let startMs = host.nowMs
        host.change("k", 1)
        host.nowMs += 9999
        host.change("k", 2)
        #expect(host.due().isEmpty)
        #expect(host.queue.nextDueMs == startMs + 10_000)
        host.nowMs += 1
        #expect(try host.one().event.revision == 2)
    }

    @Test func `retries double up to an hour, with jitter, or follow Retry-After`() throws {
        var host = Host()
        host.change("k")
        var pauses: [Int64] = []
        for _ in 0..<14 {
            host.finish(try host.one(), .failed("500"))
            pauses.append((host.queue.nextDueMs! - host.nowMs) / 1000)
            host.nowMs = host.queue.nextDueMs!
        }
        #expect(pauses == [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048, 3600, 3600])
        host.finish(try host.one(), .failed("500"), random: .max)
        #expect((2_880_000..<3_600_000).contains(host.queue.nextDueMs! - host.nowMs))
        host.nowMs = host.queue.nextDueMs!
        host.finish(try host.one(), .failed("429", retryAfterMs: 7000))
        #expect(host.queue.nextDueMs == host.nowMs + 7000)
        #expect(host.status.lastError == "429")
    }

    @Test func `a hook has eight requests under way, and holds back no other`() {
        var host = Host()
        host.hooks[1] = makeHook()
        for key in 0..<100 { host.change("\(key)") }
        #expect(host.due().count == 8)
        host.change("k", hook: 1)
        #expect(host.due().map(\.hook) == [1])
    }

    @Test(arguments: [1, 64])
    func `a webhook has as many requests under way as its admin allows`(_ parallel: Int) {
        var hook = makeHook()
        hook.parallel = parallel
        var host = Host(hook)
        for key in 0..<100 { host.change("\(key)") }
        #expect(host.due().count == parallel)
    }

    @Test(arguments: [false, true])
    func `one owner's burst neither delays nor displaces another's change`(isPush: Bool) {
        var host = Host(makeHook(isPush: isPush))
        for key in 0..<50 { host.change("\(key)") }
        host.change("other", owner: 2)
        for key in 50..<300 { host.change("\(key)") }
        #expect(host.due().prefix(2).map(\.pending.subject.text).contains(bytes("t/other")))
    }

    @Test func `a log waits for the scan that finds its missed entries, also over a crash`() throws
    {
        var host = Host()
        let missed = MissedChanges(of: .user(1), sinceMs: 7)
        host.queue.recordMissed(missed, for: 0, id: bytes("0"), hook: makeHook(), atMs: host.nowMs)
        host.append(2)
        #expect(host.due().isEmpty)
        host.save()
        host.crash()
        #expect(host.due().isEmpty)
        host.nowMs = try #require(host.queue.recoveryDueMs)
        let next = host.queue.nextRecovery(atMs: host.nowMs)
        host.append(1, isRecovered: true)
        host.queue.finishRecovery(try #require(next), atMs: host.nowMs)
        #expect(try host.one().event.entries?.after == offset(0))
        host.save()
        #expect(host.queue.missedSinceMs == 7)
        host.save()
        #expect(host.queue.missedSinceMs == nil)
    }

    @Test func `a delivery without room counts as missed until all that waited is stored`() throws {
        var host = Host()
        host.change("k", 1, .deleted)
        let taken = host.queue.takeUnsaved()
        let first = host.queue.reportLackOfRoom(for: taken[0], atMs: 7)
        let second = host.queue.reportLackOfRoom(for: taken[0], atMs: 8)
        #expect(second == nil)
        var status: HookStatus?
        _ = host.queue.save(try #require(first)) { value in
            status = value.flatMap { HookStatus(encoded: $0, of: makeHook()) }
            return true
        }
        #expect(status?.missedSinceMs == 7)
        #expect(host.queue.recoveryDueMs == nil)
        host.save()
        #expect(host.queue.missedSinceMs == 7)
        host.save()
        #expect(host.queue.missedSinceMs == nil)
    }

    @Test func `a webhook is late 30 s after a change was due, and says so until it is sent`()
        throws
    {
        var host = Host(makeHook(waitMs: 60_000))
        func isLate(afterMs: Int64) -> Bool {
            host.nowMs += afterMs
            return host.queue.checkForLateWebhooks(lateMs: 30_000, atMs: host.nowMs).isAnyLate
        }
        host.change("k")
        #expect([isLate(afterMs: 89_999), isLate(afterMs: 1)] == [false, true])
        #expect(host.status.lastError == DeliveryQueue.lateError)
        host.finish(try host.one())
        #expect(isLate(afterMs: 0) == false)
        #expect(host.status == HookStatus())
    }

    @Test func `a user with many silent endpoints holds back no other user`() {
        var host = Host()
        for hook: UInt64 in 1...2000 {
            host.hooks[hook] = makeHook(isPush: true, url: "https://silent\(hook).example/")
            host.change("k", hook: hook)
        }
        #expect(host.due().count == 256)
        host.hooks[0] = makeHook(isPush: true)
        host.hooks[0]?.creator.user = Identifier(high: 7, low: 7)
        host.change("k")
        #expect(host.due().map(\.hook) == [0])
    }

    @Test func `a silent push service holds back no other`() {
        var host = Host()
        for hook: UInt64 in 1...2000 {
            host.hooks[hook] = makeHook(isPush: true, url: "https://silent.example/\(hook)")
            host.change("k", hook: hook)
        }
        let attempts = host.due()
        #expect(attempts.count == DeliveryQueue.inFlightPerLaneMax)
        host.hooks[0] = makeHook(isPush: true)
        host.change("k")
        #expect(host.due().map(\.hook) == [0])
        host.finish(attempts[0], .failed("timeout"))
        #expect(host.due().count == 1)
    }

    @Test func `a hook stops after three days, also over a crash, until it is put again`() throws {
        var host = Host()
        let startMs = host.nowMs
        host.change("k")
        while let dueMs = host.queue.nextDueMs {
            host.nowMs = dueMs
            host.finish(try host.one(), .failed("500"))
        }
        #expect((72...73).contains((host.nowMs - startMs) / 3_600_000))
        #expect(host.queue.stops.count == 1)
        host.save()
        host.crash()
        host.change("ignored")
        #expect(host.status.isStopped(host.hooks[0]!) && host.queue.stoppedCount == 1)
        #expect(host.due().isEmpty)
        host.putAgain()
        host.finish(try host.one())
        #expect(host.status == HookStatus() && host.queue.stoppedCount == 0)
    }

    @Test func `two failures that are days apart do not stop a hook that was idle between`() throws
    {
        var host = Host(makeHook(isPush: true))
        host.change("a")
        host.finish(try host.one(), .failed("503"))
        host.change("a", 2, .deleted)
        host.nowMs += 4 * 86_400_000
        host.change("b")
        host.finish(try host.one(), .failed("503"))
        #expect(host.queue.stoppedCount == 0)
    }

    @Test func `a push hook owes the newest 100 changes, and sends one a second after ten`() {
        var host = Host(makeHook(isPush: true))
        for key in 0..<150 { host.change("\(key)") }
        #expect(host.queue.pendingCount == 100)
        let startMs = host.nowMs
        var sent: [(key: [UInt8], ms: Int64)] = []
        while let dueMs = host.queue.nextDueMs {
            host.nowMs = max(host.nowMs, dueMs)
            for attempt in host.due() {
                sent.append((attempt.pending.subject.text, host.nowMs - startMs))
                host.finish(attempt)
            }
        }
        #expect(sent.map(\.key) == (50..<150).map { bytes("t/\($0)") })
        #expect(sent.map(\.ms) == (0..<100).map { max(0, $0 - 9) * 1000 })
        #expect(host.queue.pushBytes == 0)
    }

    @Test func `the hooks of an announcement are forgotten in short steps`() throws {
        var host = Host()
        for number in 0..<UInt64(DeliveryQueue.stepsMax * 3) {
            host.hooks[number] = makeHook(isPush: true)
            host.change("k", hook: number)
            host.finish(try host.one())
        }
        host.save()
        host.nowMs += 60_000
        var callCount = 0
        while let dueMs = host.queue.nextDueMs {
            let attempt = host.queue.startNextAttempt(atMs: host.nowMs)
            try #require(dueMs <= host.nowMs && attempt == nil)
            callCount += 1
        }
        #expect(callCount == 3)
    }

    @Test func `a refused push is dropped, and the log's next entry follows at once`() throws {
        var host = Host(makeHook(isPush: true))
        host.append(1)
        host.append(2)
        host.finish(try host.one(), .refused(.entries(upTo: offset(1))))
        #expect(try host.one().event.entries?.after == offset(1))
        #expect(host.status.lastError == nil)
    }

    @Test func `a push that is too long goes again at once, and only it loses its value`() throws {
        var host = Host(makeHook(isPush: true))
        host.append(1)
        host.append(2)
        let part = DeliveryQueue.Part.entries(upTo: offset(1))
        host.finish(try host.one(), .tooLong)
        let again = try host.one()
        #expect(again.event.entries?.after == offset(0) && again.pending.wasTooLong)
        host.finish(again, .delivered(part))
        #expect(try !host.one().pending.wasTooLong)
    }

    @Test func `a deletion and seen take back what a push hook owes`() {
        var host = Host(makeHook(isPush: true, waitMs: 1000))
        host.change("k", 1)
        host.change("k", 2, .deleted)
        for entry in 1...3 { host.append(entry) }
        #expect(host.queue.pendingCount == 3)
        host.queue.markLogSeen(Subject(bytes("t/log")), upTo: offset(3), for: 0, atMs: host.nowMs)
        #expect(host.queue.pendingCount == 0 && host.queue.nextDueMs == nil)
    }

    @Test func `a log's entries go one by one, over a crash, and Closed comes last`() throws {
        var host = Host()
        for entry in 1...3 { host.append(entry, closes: entry == 3) }
        #expect(host.queue.pendingCount == 4)
        for entry in 1...3 {
            let attempt = try host.one()
            #expect(attempt.event.entries?.after == offset(entry - 1))
            host.finish(attempt, .delivered(.entries(upTo: offset(entry))))
            host.save()
            host.crash()
        }
        let last = try host.one()
        #expect(last.event.entries?.closes == true && last.event.entries?.count == 0)
        host.finish(last)
        host.save()
        #expect(host.stored.isEmpty)
    }

    @Test func `an entry that is found while a later one is being sent is not lost`() throws {
        var host = Host()
        host.append(3)
        let later = try host.one()
        host.append(2, isRecovered: true)
        host.finish(later, .delivered(.entries(upTo: offset(3))))
        for entry in 2...3 {
            let attempt = try host.one()
            #expect(attempt.event.entries?.after == offset(entry - 1))
            host.finish(attempt, .delivered(.entries(upTo: offset(entry))))
        }
        #expect(host.due().isEmpty)
    }

    @Test func `a delivery that succeeds at once is never stored`() throws {
        var host = Host()
        host.change("k")
        host.finish(try host.one())
        host.save()
        #expect(host.writeCount == 0)
    }

    @Test func `a new hook of the same name inherits nothing`() throws {
        var host = Host()
        host.change("k")
        host.save()
        let attempt = try host.one()
        let stored = host.stored
        host.hooks[0]!.createdMs += 1
        host.queue.updateHook(0, to: host.hooks[0], atMs: host.nowMs)
        host.finish(attempt, .failed("500"))
        host.save()
        #expect(host.queue.pendingCount == 0 && host.stored.isEmpty)
        host.stored = stored
        host.crash()
        #expect(host.queue.pendingCount == 0)
    }

    @Test(arguments: 1...20 as ClosedRange<UInt64>)
    func `whatever fails, each key's last state is delivered, in order`(_ seed: UInt64) {
        var state = seed
        func random(_ count: Int) -> Int {
            state = state &* 6_364_136_223_846_793_005 &+ 1_442_695_040_888_963_407
            return Int(state >> 33) % count
        }
        var host = Host()
        var (newest, delivered): ([[UInt8]: UInt64], [[UInt8]: UInt64]) = ([:], [:])
        var flying: [DeliveryQueue.Attempt] = []
        for step: UInt64 in 1...3000 {
            host.nowMs += step <= 2000 ? Int64(random(300)) : 100_000
            if step <= 2000, case let key = "\(random(20))", random(2) == 0 {
                host.change(key, step)
                newest[bytes("t/\(key)")] = step
            }
            flying += host.due()
            #expect(Set(flying.map(\.pending.subject)).count == flying.count && flying.count <= 8)
            if !flying.isEmpty, case let attempt = flying.remove(at: random(flying.count)) {
                let (key, isAccepted) = (attempt.pending.subject.text, step > 2000 || random(3) > 0)
                #expect(attempt.event.revision >= delivered[key] ?? 0)
                if isAccepted { delivered[key] = attempt.event.revision }
                host.finish(attempt, isAccepted ? .delivered(.all) : .failed("500"))
            }
            if random(10) == 0 {
                host.save()
                if random(10) == 0 {
                    host.crash()
                    flying = []
                }
            }
        }
        host.save()
        #expect(delivered == newest)
        #expect(host.queue.pendingCount == 0 && host.stored.isEmpty)
    }
}
