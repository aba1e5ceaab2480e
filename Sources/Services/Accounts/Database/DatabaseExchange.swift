import Glibc
public import Identity
public import Keyspace
import Machine
import Safety

/// The queues between the shards and the thread that talks to PostgreSQL.
public final class DatabaseExchange: Sendable {
    public enum Work: Sendable {
        /// Stores a new or changed account. `former` is nil for a new one.
        case store(Account, former: Account?)
        /// `KeyRing` has reserved capacity for the key.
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
        /// Who waits for the reply.
        public let author: Caller

        public init(
            work: Work, user: Identifier, shard: Int, ticket: UInt64, author: Caller = .admin
        ) {
            self.author = author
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
        case unavailable
    }

    public enum ShardMessage: Sendable {
        case reply(Request, Reply)
        /// `stored` and `adopt` go to `AccountService` on shard 0.
        case stored(serial: UInt64, isStored: Bool)
        case adopt([Account])
    }

    /// The most queued requests. At a few milliseconds per commit, the last one waits some seconds.
    private static let requestsMax = 1024
    /// The limit per user, so that one user can't fill the queue.
    private static let requestsOfUserMax = 32
    /// Messages that a shard takes in one turn. One may be a page of accounts.
    private static let messagesPerTurn = 8

    private struct State {
        var requests: [Request] = []
        var messages: [[ShardMessage]]
        var isUnavailable = false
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
        state = Guarded(State(messages: shardWakers.map { _ in [] }))
    }

    public var isUnavailable: Bool {
        get { state.withLock { $0.isUnavailable } }
        set { state.withLock { $0.isUnavailable = newValue } }
    }

    // MARK: For shards

    /// False: the database is unreachable or the queue is full, and there will be no reply.
    public func submit(_ request: Request) -> Bool {
        invariant(shardWakers.indices.contains(request.shard), "a request of an unknown shard")
        let isAccepted = state.withLock { state in
            guard !state.isUnavailable, state.requests.count < Self.requestsMax,
                state.requests.count(where: { $0.user == request.user }) < Self.requestsOfUserMax
            else { return false }
            state.requests.append(request)
            return true
        }
        if isAccepted { waker.wake() }
        return isAccepted
    }

    public func takeMessages(for shard: Int) -> [ShardMessage] {
        let taken = state.withLock { state -> [ShardMessage] in
            // An empty result would share its buffer with the queue.
            if state.messages[shard].isEmpty { return [] }
            let taken = Array(state.messages[shard].prefix(Self.messagesPerTurn))
            state.messages[shard].removeFirst(taken.count)
            return taken
        }
        if taken.count == Self.messagesPerTurn { shardWakers[shard].wake() }
        return taken
    }

    // MARK: For the thread

    func takeNextRequest() -> Request? {
        state.withLock { $0.requests.isEmpty ? nil : $0.requests.removeFirst() }
    }

    func send(_ message: ShardMessage, to shard: Int) {
        state.withLock { $0.messages[shard].append(message) }
        shardWakers[shard].wake()
    }

    // MARK: The end

    var isStopping: Bool { state.withLock { $0.isStopping } }

    func markStopped() { state.withLock { $0.hasStopped = true } }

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
