import Buffers
import CEmbedded
import Cluster
import Identity
import Keyspace
import Machine
import Safety
@testable import ShardRuntime
import Simulation
import Storage
import TestClient
import Testing

/// Real shards with the real servers, on the test's thread. Nothing runs, and no time passes, unless
/// the test says so.
public struct TestNode {
    let node: EmbeddedNode
    let timeline: Timeline

    /// `options` are those of the command line, without their dashes. A switch has the value "".
    public init(shards: Int = 2, options: [String: String] = [:]) {
        self.init(shards: shards, options: options, timeline: Timeline())
    }

    init(shards: Int, options: [String: String], timeline: Timeline) {
        self.timeline = timeline
        node = try! EmbeddedNode(options: options.merging(["shards": "\(shards)"]) { $1 })
        timeline.nodes.append(node)
        runUntilIdle()
    }

    // MARK: Threads and time

    public var shards: [ShardThread] { node.run.shards }
    /// They run the syncs. Pause them for a disk that hangs.
    public var journalWorkers: WorkerThread { node.run.journalWorkers }
    public var snapshotWorker: WorkerThread { node.run.snapshotWorker }

    /// Runs all threads that are not paused, in turn, until nothing is left to do but to wait. That
    /// takes 20 ms on the test's clock. In a cluster it runs all nodes.
    public func runUntilIdle() { timeline.runUntilIdle() }

    /// The same for longer, so that timeouts end.
    public func run(forMs ms: UInt64) { timeline.run(forMs: ms) }

    /// Takes single turns, and stops right after the one that makes the condition true.
    public func stepUntil(
        sourceLocation: SourceLocation = #_sourceLocation, _ condition: () -> Bool
    ) {
        for _ in 0..<1000 {
            for thread in shards + [journalWorkers] as [TestThread] {
                if condition() { return }
                thread.step()
            }
            advanceClock(ms: 1)
        }
        Issue.record("The condition never came true.", sourceLocation: sourceLocation)
    }

    /// Gives one step to a random thread that has work.
    public func stepAtRandom(using random: inout SeededRandom) {
        timeline.stepAtRandom(using: &random)
    }

    /// Lets time pass while no thread runs.
    public func advanceClock(ms: UInt64) { test_clock_advance(ms * 1_000_000) }

    /// Makes each reading of a clock take so long, and not 0.1 µs. Budgets then end early, and turns
    /// become busy. `stolenUs` passes too, but is not the thread's processor time.
    public func slowDown(usPerClockReading us: Double, stolenUs: UInt64 = 0) {
        test_clock_set_reading_ns(UInt64(us * 1000))
        test_clock_set_stolen_ns(stolenUs * 1000)
    }

    // MARK: Clients

    /// Connects over HTTP, with a token that an application has signed before the test.
    public func connect(as user: User, toShard shard: Int = 0) -> HTTPConnection {
        HTTPConnection(node.connect(toShard: shard), timeline: timeline, token: user.signToken())
    }

    /// Connects with a token or an API key that the node has made, or without a credential.
    public func connect(token: String?, toShard shard: Int = 0) -> HTTPConnection {
        HTTPConnection(node.connect(toShard: shard), timeline: timeline, token: token)
    }

    /// Connects with a token as a login gives it. Only such a user may make API keys.
    public func connectLoggedIn(toShard shard: Int = 0) -> HTTPConnection {
        let id = Identifier(high: 1, low: 1)
        let claims = Claims(
            subject: id, name: UserName("programmer")!, expiresAtS: test_clock_first_date_s + 3600,
            issuedAtS: test_clock_first_date_s - 60, token: Identifier(high: 2, low: 2),
            login: Identifier(high: 3, low: 3), use: .access)
        let key = Array(EmbeddedNode.signingKey.utf8)
        let token = String(decoding: TokenSigner(key: key.bytes)!.sign(claims), as: UTF8.self)
        return connect(token: token, toShard: shard)
    }

    public func connectRedis(toShard shard: Int = 0) -> RedisConnection {
        RedisConnection(node.connect(toShard: shard), timeline: timeline)
    }

    /// Revokes all tokens of a user, and expects the reply to that.
    public func revoke(_ user: String, sourceLocation: SourceLocation = #_sourceLocation) {
        connect(as: .admin).require(
            "POST /token/revoke", revocation(of: user), sourceLocation: sourceLocation)
    }

    // MARK: Keys

    /// A key that lies on this shard, and begins with `prefix`. Redis' table is `default`.
    public func key(onShard shard: Int, in table: String = "default", prefix: String = "k")
        -> String
    {
        (0...).lazy.map { "\(prefix)\($0)" }.first { self.shard(of: $0, in: table) == shard }!
    }

    public func shard(of key: String, in table: String = "default") -> Int {
        let (key, table) = (Array(key.utf8), Array(table.utf8))
        let slot = Slot.forKey(key.bytes, offset: Slot.offset(.shared, table: table.bytes))
        return Slot.shard(ofGroup: Slot.group(of: slot), shards: shards.count)
    }

    /// A record as it travels to other nodes.
    public func replicationEntry(of key: String, in table: String = "default") -> Entry? {
        inTurn(ofKey: key, in: table) { shard, name in shard.store.replicationEntry(of: name) }
    }

    /// Removes a record from this node alone, as a damaged disk would.
    public func dropRecord(_ key: String, in table: String = "default") {
        inTurn(ofKey: key, in: table) { shard, name in shard.corruptRecordForTest(name, drops: true)
        }
    }

    /// Runs `body` in a turn of the key's shard.
    @discardableResult
    public func inTurn<Value>(
        ofKey key: String, in table: String, _ body: @escaping (inout Shard, RecordName) -> Value
    ) -> Value {
        shards[shard(of: key, in: table)].inTurn { shard in
            let table = Array(table.utf8)
            let number = shard.store.table(table.bytes, adding: true)!
            return body(&shard, RecordName(table: number, key: Array(key.utf8)))
        }
    }

    /// Locks a key, as a transaction does that has begun to use it.
    public func lock(_ key: String, in table: String = "default") -> Hold {
        let thread = shards[shard(of: key, in: table)]
        let transaction = UInt64.random(in: 1 << 63 ... .max)
        inTurn(ofKey: key, in: table) { shard, name in
            let lockSet = KeyLocks.LockSet(keys: [shard.store.hash(of: name)])
            if shard.transactions.locks.mustWait(for: lockSet) { Issue.record("It is locked.") }
            shard.transactions.locks.lock(lockSet, for: transaction)
        }
        return Hold(release: node.hold { thread.inTurn { $0.releaseLocks(transaction) } })
    }

    // MARK: Faults

    /// It has the journals and snapshots. Set its `fault` or its `capacity`.
    public var disk: SimulatedDisk { node.disk }

    /// Takes all memory for long replies and long requests, as slow clients would.
    public func fillClientMemory() -> Hold {
        let memory = node.clientMemory
        memory.holdBuffer(memory.bytesMax)
        return Hold(release: node.hold { memory.releaseBuffer(memory.bytesMax) })
    }

    /// Kills the node and starts it again. A power cut also loses some of what was not synced.
    /// `beforeFirstTurn` runs when the files are read, and no shard has taken its records over.
    public func restart(cuttingPower: Bool = false, beforeFirstTurn: () -> Void = {}) {
        try! node.restart(cuttingPower: cuttingPower)
        beforeFirstTurn()
        runUntilIdle()
    }
}

/// The body of `POST /token/revoke` that ends all tokens of a `User`. They end at once, but the reply
/// comes only when the present second is over.
public func revocation(of user: String) -> String { #"{"sub":"\#(user)"}"# }

/// Something that the test keeps from the node's clients, such as a lock.
public struct Hold {
    public let release: () -> Void
}

/// Whom a token names. A string is a user of the application.
public struct User: ExpressibleByStringInterpolation, Sendable {
    private var claims: ApplicationClaims.Unsigned

    public init(stringLiteral name: String) { self.init(name) }

    /// Without topics, the token may do what the tables' rules allow every user.
    public init(
        _ name: String, read: [String]? = nil, write: [String]? = nil, mark: [String]? = nil
    ) {
        claims = ApplicationClaims.Unsigned(
            subject: Array(name.utf8), expiresAtS: 0, read: read?.map { Array($0.utf8) },
            write: write?.map { Array($0.utf8) }, isAdmin: false)
        claims.mark = mark?.map { Array($0.utf8) }
    }

    public static var admin: User {
        var user = User("operator")
        user.claims.isAdmin = true
        return user
    }

    /// The same user with a new token, which no earlier revocation ends.
    public var signedNow: User {
        var user = self
        user.claims.issuedAtS = Clock.wallMs() / 1000
        return user
    }

    public static var backend: User {
        var user = User("backend")
        user.claims.isBackend = true
        return user
    }

    public func signToken() -> String {
        var claims = claims
        claims.issuedAtS = claims.issuedAtS ?? test_clock_first_date_s - 60
        claims.expiresAtS = test_clock_first_date_s + 3600
        let key = Array(EmbeddedNode.signingKey.utf8)
        return String(decoding: TokenSigner(key: key.bytes)!.sign(claims), as: UTF8.self)
    }
}
