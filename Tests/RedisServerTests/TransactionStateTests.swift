import Cluster
import Keyspace
import RedisServer
import Testing

private let ann = Principal(rawValue: 10)
private let bob = Principal(rawValue: 11)

@Suite("Long commands") struct LongCommandQueueTests {
    private var queue = LongCommandQueue<String>()

    private mutating func add(_ names: String..., of user: Principal, isInTransaction: Bool = false)
    {
        for name in names { queue.append(name, of: user, isInTransaction: isInTransaction) }
    }

    private mutating func takeTurns(_ count: Int) -> [String] {
        (0..<count).map { _ in
            defer { queue.passTurn() }
            return queue.current
        }
    }

    @Test mutating func `the four oldest take turns, and the fifth waits`() {
        add("a", "b", "c", "d", "e", of: ann)
        queue.admit(isSnapshotWaiting: false)
        #expect(takeTurns(5) == ["a", "b", "c", "d", "a"])
    }

    @Test mutating func `a command that ends passes its turn to the next, and frees its slot`() {
        add("a", "b", "c", "d", "e", of: ann)
        queue.admit(isSnapshotWaiting: false)
        queue.passTurn()
        queue.removeCurrent()
        queue.admitOldest()
        #expect(takeTurns(4) == ["c", "d", "e", "a"])
    }

    @Test mutating func `another user gets one extra slot`() {
        add("a", "b", "c", "d", "e", of: ann)
        add("x", "y", of: bob)
        queue.admit(isSnapshotWaiting: false)
        #expect(Array(queue.running) == ["a", "b", "c", "d", "x"])
    }

    @Test mutating func `at most eight run, however many users wait`() {
        for user in 10..<30 { add("\(user)", of: Principal(rawValue: UInt32(user))) }
        queue.admit(isSnapshotWaiting: false)
        #expect(queue.runningCount == 8)
    }

    @Test mutating func `a transaction's command starts at once if a snapshot waits for it`() {
        add("a", "b", "c", "d", "e", of: ann)
        add("t", of: ann, isInTransaction: true)
        queue.admit(isSnapshotWaiting: false)
        #expect(queue.runningCount == 4)
        queue.admit(isSnapshotWaiting: true)
        #expect(Array(queue.running) == ["a", "b", "c", "d", "t"])
    }
}

@Suite("Commands behind a long command") struct DeferredCommandsTests {
    private var deferred = DeferredCommands<String>()

    private mutating func receive(_ command: String, of transaction: UInt64) -> String {
        deferred.defers(command, of: transaction) ? "waits" : "runs"
    }

    @Test mutating func `only the same transaction's commands wait`() {
        deferred.longCommandDidBegin(in: 1)
        #expect(receive("a", of: 1) == "waits")
        #expect(receive("x", of: 2) == "runs")
        #expect(deferred.popUnblocked() == nil)
    }

    @Test mutating func `a new command does not overtake those that have waited`() {
        deferred.longCommandDidBegin(in: 1)
        _ = receive("a", of: 1)
        deferred.longCommandDidEnd(in: 1)
        #expect(receive("b", of: 1) == "waits")
        #expect(deferred.popUnblocked() == "a")
        #expect(deferred.popUnblocked() == "b")
        #expect(receive("c", of: 1) == "runs")
    }

    @Test mutating func `a second long command holds the rest back again`() {
        deferred.longCommandDidBegin(in: 1)
        _ = receive("long", of: 1)
        _ = receive("a", of: 1)
        deferred.longCommandDidEnd(in: 1)
        #expect(deferred.popUnblocked() == "long")
        deferred.longCommandDidBegin(in: 1)
        #expect(deferred.popUnblocked() == nil)
        deferred.longCommandDidEnd(in: 1)
        #expect(deferred.popUnblocked() == "a")
        #expect(deferred.isEmpty)
    }

    @Test mutating func `transactions take turns`() {
        for transaction: UInt64 in [1, 2] {
            deferred.longCommandDidBegin(in: transaction)
            _ = receive("\(transaction)a", of: transaction)
            _ = receive("\(transaction)b", of: transaction)
            deferred.longCommandDidEnd(in: transaction)
        }
        let order = (0..<4).map { _ in deferred.popUnblocked() }
        #expect(order == ["1a", "2a", "1b", "2b"])
    }
}

@Suite("Writing transactions") struct WriterAdmissionTests {
    private var writers = WriterAdmission<String>()

    private mutating func ask(
        _ name: String, of user: Principal, isLong: Bool, during pause: WriterPause = .nobody
    ) -> String {
        writers.holdsBack(name, of: user, isLong: isLong, during: pause) ? "waits" : "runs"
    }

    @Test mutating func `a user's second long transaction waits for the first`() {
        writers.beginLong(of: ann)
        #expect(ask("second", of: ann, isLong: true) == "waits")
        #expect(ask("short", of: ann, isLong: false) == "runs")
        #expect(ask("other", of: bob, isLong: true) == "runs")
        #expect(writers.endLong(of: ann, wasAdmitted: true) == "second")
        #expect(ask("second", of: ann, isLong: true) == "runs")
    }

    @Test mutating func `one that was refused passes the turn on, but ends nobody's long one`() {
        writers.beginLong(of: ann)
        _ = ask("third", of: ann, isLong: true)
        #expect(writers.endLong(of: ann, wasAdmitted: false) == "third")
        #expect(ask("third", of: ann, isLong: true) == "waits")
    }

    @Test mutating func `a snapshot stops long writers first, and then all`() {
        #expect(ask("long", of: ann, isLong: true, during: .longWriters) == "waits")
        #expect(ask("early", of: bob, isLong: false, during: .longWriters) == "runs")
        #expect(ask("late", of: bob, isLong: false, during: .everybody) == "waits")
        #expect(writers.releaseAll() == ["long", "late"])
        #expect(writers.waitingCount == 0)
    }
}

@Suite("Commits") struct CommitQueueTests {
    private var commits = CommitQueue<String>()

    init() {
        commits.append("first", endingAt: 10)
        commits.append("second", endingAt: 20)
    }

    private mutating func next(safe: UInt64, hasDiskFailed: Bool = false) -> String? {
        commits.popFinished(safeThrough: safe, hasDiskFailed: hasDiskFailed).map {
            "\($0.transaction) is \($0.isDurable ? "durable" : "in doubt")"
        }
    }

    @Test mutating func `a transaction finishes when its end record is safe`() {
        #expect(next(safe: 9) == nil)
        #expect(next(safe: 10) == "first is durable")
        #expect(next(safe: 10) == nil)
    }

    @Test mutating func `a failed disk finishes all, and confirms only the safe ones`() {
        #expect(next(safe: 15, hasDiskFailed: true) == "first is durable")
        #expect(next(safe: 15, hasDiskFailed: true) == "second is in doubt")
        #expect(commits.isEmpty)
    }
}

@Suite("Blocked clients") struct WaitingClientsTests {
    private var waiting = WaitingClients()
    private let jobs = WaitingKey(table: 1, name: Array("jobs".utf8))
    private let mails = WaitingKey(table: 1, name: Array("mails".utf8))

    private mutating func block(_ ticket: UInt64, on keys: WaitingKey..., untilMs: UInt64 = 0) {
        waiting.add(
            WaitingClient(caller: 0, ticket: ticket, keys: keys, kind: .list, untilMs: untilMs))
    }

    private func tickets(waitingFor key: WaitingKey) -> [UInt64] {
        waiting.clientIDs(waitingFor: key).compactMap { waiting[$0]?.ticket }
    }

    private mutating func wakeFirst(of key: WaitingKey) -> String {
        waiting.wake(id: waiting.clientIDs(waitingFor: key)[0]) ? "woken" : "awake already"
    }

    @Test mutating func `a client is woken once, and keeps its position if it finds nothing`() {
        block(1, on: jobs)
        block(2, on: jobs)
        #expect(wakeFirst(of: jobs) == "woken")
        #expect(wakeFirst(of: jobs) == "awake already")
        block(1, on: jobs)
        #expect(tickets(waitingFor: jobs) == [1, 2])
        #expect(wakeFirst(of: jobs) == "woken")
    }

    @Test mutating func `the element of a woken client that leaves goes to the next`() {
        block(1, on: jobs)
        block(2, on: jobs)
        _ = wakeFirst(of: jobs)
        waiting.remove(caller: 0, ticket: 1)
        #expect(waiting.popChangedKey() == jobs)
    }

    @Test mutating func `a half served key goes last in the next turn`() {
        block(1, on: jobs, mails)
        waiting.markChanged(mails)
        waiting.postponeChangedKeys(and: jobs)
        #expect(waiting.popChangedKey() == nil)
        waiting.beginTurn()
        #expect(waiting.popChangedKey() == mails)
        #expect(waiting.popChangedKey() == jobs)
    }

    @Test mutating func `keys that change in turns are served once each`() {
        block(1, on: jobs, mails)
        for key in [jobs, mails, jobs, mails] { waiting.markChanged(key) }
        #expect(waiting.popChangedKey() == jobs)
        #expect(waiting.popChangedKey() == mails)
        #expect(waiting.popChangedKey() == nil)
    }

    @Test mutating func `readers that a turn has served see a later change too`() {
        block(1, on: jobs)
        block(2, on: jobs)
        let ids = waiting.clientIDs(waitingFor: jobs)
        waiting.pauseReaders(of: jobs, after: ids[0])
        waiting.markChanged(jobs)
        #expect(waiting.popChangedKey() == jobs)
        #expect(Array(waiting.remainingReaders(of: jobs)) == [ids[1]])
        waiting.finishReaders(of: jobs)
        #expect(waiting.popChangedKey() == jobs)
        #expect(Array(waiting.remainingReaders(of: jobs)) == ids)
    }

    @Test mutating func `clients time out by their deadlines`() {
        block(1, on: jobs, untilMs: 200)
        block(2, on: jobs, untilMs: 100)
        block(3, on: jobs)
        #expect(waiting.popTimedOutClient(at: 99)?.ticket == nil)
        #expect(waiting.popTimedOutClient(at: 200)?.ticket == 2)
        #expect(waiting.popTimedOutClient(at: 200)?.ticket == 1)
        #expect(tickets(waitingFor: jobs) == [3])
    }
}

@Suite("Redirects") struct SpreadStateTests {
    @Test func `a group counts as moved until a second after the last move`() {
        var spread = SpreadState()
        spread.recordNewPrimaries(of: GroupSet(group: 1), at: 0)
        spread.recordNewPrimaries(of: GroupSet(group: 2), at: 500)
        #expect(spread.hasJustMoved(group: 1, at: 1499))
        #expect(!spread.hasJustMoved(group: 3, at: 1499))
        #expect(!spread.hasJustMoved(group: 1, at: 1500))
        spread.recordNewPrimaries(of: GroupSet(group: 3), at: 1500)
        #expect(!spread.hasJustMoved(group: 1, at: 1501))
    }
}
