import Glibc
import HTTPAPI
import Identity
import Machine
import Wire

/// The queues between the shards and the thread that talks to PostgreSQL.
final class DatabaseExchange: Sendable {
    enum Work {
        /// Stores a new or changed account. `former` is nil for a new one.
        case store(Account, former: Account?)
        /// `KeyRing` has reserved room for the key.
        case addKey(StoredKey, secret: [UInt8])
        case deleteKey(Identifier)
        case showUsage(UsageHistory.View, owner: UInt32)
    }

    struct Request {
        let work: Work
        let user: Identifier
        let shard: Int
        /// The ticket of the pending reply. For an account, its serial in `AccountDesk`.
        let ticket: UInt64
    }

    enum Answer {
        case reply(ticket: UInt64, HTTPStatus, AnswerExtras, body: [UInt8])
        /// `stored` and `adopt` go to `AccountDesk` on shard 0.
        case stored(serial: UInt64, isStored: Bool)
        case adopt([Account])
    }

    /// The most queued requests. At a few milliseconds per commit, the last one waits some seconds.
    private static let requestsMax = 1024
    /// The limit per user, so that one user can't fill the queue.
    private static let requestsOfUserMax = 32
    /// Answers that a shard takes in one turn. One may be a page of accounts.
    private static let answersPerTurn = 8

    static var away: ErrorText {
        "The database of accounts does not answer: try again. A change may or may not have been made"
    }

    private struct State {
        var requests: [Request] = []
        var answers: [[Answer]]
        var isAway = false
        var isStopping = false
        var hasStopped = false
    }

    /// Wakes the database thread.
    let waker: Waker
    private let shardWakers: [Waker]
    private let state: Guarded<State>

    init(shardWakers: [Waker]) throws(SystemError) {
        waker = try Waker.make()
        self.shardWakers = shardWakers
        state = Guarded(State(answers: shardWakers.map { _ in [] }))
    }

    var isAway: Bool {
        get { state.withLock { $0.isAway } }
        set { state.withLock { $0.isAway = newValue } }
    }

    // MARK: For shards

    /// False: the database is unreachable or the queue is full, and there will be no answer.
    func submit(_ request: Request) -> Bool {
        let isTaken = state.withLock { state in
            guard !state.isAway, state.requests.count < Self.requestsMax,
                state.requests.count(where: { $0.user == request.user }) < Self.requestsOfUserMax
            else { return false }
            state.requests.append(request)
            return true
        }
        if isTaken { waker.wake() }
        return isTaken
    }

    func takeAnswers(for shard: Int) -> [Answer] {
        let taken = state.withLock { state -> [Answer] in
            // An empty result would share its buffer with the queue.
            if state.answers[shard].isEmpty { return [] }
            let taken = Array(state.answers[shard].prefix(Self.answersPerTurn))
            state.answers[shard].removeFirst(taken.count)
            return taken
        }
        if taken.count == Self.answersPerTurn { shardWakers[shard].wake() }
        return taken
    }

    // MARK: For the thread

    func nextRequest() -> Request? {
        state.withLock { $0.requests.isEmpty ? nil : $0.requests.removeFirst() }
    }

    func send(_ answer: Answer, to shard: Int) {
        state.withLock { $0.answers[shard].append(answer) }
        shardWakers[shard].wake()
    }

    // MARK: The end

    var isStopping: Bool { state.withLock { $0.isStopping } }

    func stopped() { state.withLock { $0.hasStopped = true } }

    /// Lets the thread save the last counts. False: it has not finished in time.
    func stop(withinMs: UInt64) -> Bool {
        state.withLock { $0.isStopping = true }
        waker.wake()
        let endMs = Clock.monotonicMs() + withinMs
        while !state.withLock({ $0.hasStopped }) {
            if Clock.monotonicMs() >= endMs { return false }
            usleep(1000)
        }
        return true
    }
}
