import Glibc
public import Identity
import Machine
import Safety

/// The queues between the shards and the thread that talks to PostgreSQL.
public final class DatabaseExchange: Sendable {
    public enum Work: Sendable {
        /// Stores a new or changed account. `former` is nil for a new one.
        case store(Account, former: Account?)
        /// `KeyRing` has reserved room for the key.
        case addKey(StoredKey, secret: [UInt8])
        case deleteKey(Identifier)
        case showUsage(UsageHistory.View, owner: UInt32)
    }

    public struct Request: Sendable {
        public let work: Work
        public let user: Identifier
        public let shard: Int
        /// The ticket of the pending reply. For an account, its serial in `AccountService`.
        public let ticket: UInt64

        public init(work: Work, user: Identifier, shard: Int, ticket: UInt64) {
            self.work = work
            self.user = user
            self.shard = shard
            self.ticket = ticket
        }
    }

    /// How a client's request ended.
    public enum Reply: Sendable {
        /// The new key as JSON, with its secret.
        case keyAdded([UInt8])
        /// The database can't store the key's name or topics.
        case keyRefused
        case keyDeleted
        case noSuchKey
        /// The user's history as JSON.
        case usage([UInt8])
        /// The database does not answer. A change may or may not have been made.
        case away
    }

    public enum DatabaseAnswer: Sendable {
        case reply(Request, Reply)
        /// `stored` and `adopt` go to `AccountService` on shard 0.
        case stored(serial: UInt64, isStored: Bool)
        case adopt([Account])
    }

    /// The most queued requests. At a few milliseconds per commit, the last one waits some seconds.
    private static let requestsMax = 1024
    /// The limit per user, so that one user can't fill the queue.
    private static let requestsOfUserMax = 32
    /// Answers that a shard takes in one turn. One may be a page of accounts.
    private static let answersPerTurn = 8

    private struct State {
        var requests: [Request] = []
        var answers: [[DatabaseAnswer]]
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

    public var isAway: Bool {
        get { state.withLock { $0.isAway } }
        set { state.withLock { $0.isAway = newValue } }
    }

    // MARK: For shards

    /// False: the database is unreachable or the queue is full, and there will be no answer.
    public func submit(_ request: Request) -> Bool {
        invariant(shardWakers.indices.contains(request.shard), "a request of an unknown shard")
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

    public func takeAnswers(for shard: Int) -> [DatabaseAnswer] {
        let taken = state.withLock { state -> [DatabaseAnswer] in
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

    func send(_ answer: DatabaseAnswer, to shard: Int) {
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
