import Accounts
import Keyspace
import Machine
import Storage
import Wire

/// How many records one shard has counted or deleted, and why it has stopped early.
struct PrefixTally: Sendable {
    var count = 0
    var failure: (status: HTTPStatus, sentence: StaticString)?

    init(count: Int) { self.count = count }

    init(_ refusal: Outcome) {
        guard case .error(let sentence) = refusal.body else {
            failure = (refusal.status, "The node could not finish the request")
            return
        }
        failure = (refusal.status, sentence)
    }

    /// The number of an expired token's topic list may soon stand for another list.
    fileprivate static var expired: PrefixTally {
        PrefixTally(.error(.unauthorized, "The token expired during the request"))
    }
}

/// Counts one shard's records that a client may read. Each step asks the rules anew.
struct PrefixCount: ShardJob {
    var walk: PrefixWalk
    let credential: Credential
    var count = 0

    mutating func step(on shard: inout Shard) -> JobStep<PrefixTally> {
        guard shard.turn.wallMs < credential.endsAtMs else { return .done(.expired) }
        let access = shard.store.reading(walk.table, credential.asker)
        var found = 0
        walk.advance(in: &shard.store, steps: ListingPage.stepsMax) {
            if access.covers($0) { found += 1 }
        }
        count += found
        return walk.isAtEnd ? .done(PrefixTally(count: count)) : .more
    }
}

/// Deletes one shard's records that a client may both read and change, each as its own `DELETE`
/// would. It is done when the last deletion is as durable as the node promises.
struct PrefixDeletion: ShardJob {
    /// Records examined in one step.
    private static let stepsMax = 64
    /// Deleting is much faster than delivering. After this many events it waits for the delivery,
    /// or the subscribers would lose them.
    private static let eventsAheadMax = 256
    /// How long a transaction's lock or the disk may hold it up.
    private static let patienceMs: UInt64 = 30_000

    static var notInStrongTable: Outcome {
        .error(
            .conflict,
            "A cluster deletes from a strong table only key by key: list the keys, and delete each")
    }

    private var walk: PrefixWalk
    private let credential: Credential
    /// How many revocations are known not to concern the credential.
    private var endsSeen: Int
    private let needsSync: Bool
    /// Keys that were found and are not deleted yet.
    private var keys: ArraySlice<[UInt8]> = []
    private var count = 0
    private var position: CommitPosition = 0
    private var waitsSinceMs: UInt64?
    private var eventsAhead = 0
    /// Set while it waits for the delivery; true when that is over.
    private var isDelivered: Guarded<Bool>?

    init(_ walk: PrefixWalk, _ credential: Credential, endsSeen: Int, needsSync: Bool) {
        self.walk = walk
        self.credential = credential
        self.endsSeen = endsSeen
        self.needsSync = needsSync
    }

    mutating func step(on shard: inout Shard) -> JobStep<PrefixTally> {
        if isDelivered?.withLock({ $0 }) == false { return .waits }
        isDelivered = nil
        let isAtEnd = keys.isEmpty && walk.isAtEnd
        // Events leave only when their writes are safe.
        if isAtEnd || eventsAhead >= Self.eventsAheadMax, !shard.store.makeSafe(position) {
            if unsafe shard.store.journal?.pointee.trouble != nil {
                return .done(PrefixTally(shard.store.journalRefusal))
            }
            return wait(at: shard.turn.nowMs, "The disk has not confirmed the deletions")
        }
        if isAtEnd { return .done(PrefixTally(count: count)) }
        if eventsAhead >= Self.eventsAheadMax {
            let flag = Guarded(false)
            (isDelivered, eventsAhead, waitsSinceMs) = (flag, 0, nil)
            shard.runOnAllShards(DeliveryPause()) { _, _ in flag.withLock { $0 = true } }
            return .more
        }
        guard shard.turn.wallMs < credential.endsAtMs else { return .done(.expired) }
        if let ends = shard.accounts.authenticator.ends(since: &endsSeen),
            credential.isEnded(by: ends, shard.store.owners)
        {
            return .done(PrefixTally(.error(.unauthorized, "The login ended during the request")))
        }
        if let refusal = shard.store.isStrong(walk.table)
            ? Self.notInStrongTable : shard.writeRefusal
        {
            return .done(PrefixTally(refusal))
        }
        if keys.isEmpty {
            let reading = shard.store.reading(walk.table, credential.asker)
            let writing = shard.store.writing(walk.table, credential.asker)
            var found: [[UInt8]] = []
            walk.advance(in: &shard.store, steps: Self.stepsMax) {
                if reading.covers($0), writing.covers($0) { found.append(unsafe Array($0.key)) }
            }
            keys = found[...]
        }
        while let key = keys.first {
            let outcome = delete(key, on: &shard)
            if outcome.mustWait { return wait(at: shard.turn.nowMs, "A transaction holds a key") }
            switch outcome.status {
            case .ok:
                (count, position) = (count + 1, outcome.position)
                if needsSync { shard.store.syncBeforeRevealing() }
            // The record, its owner or the rules have changed since the key was found.
            case .notFound, .unauthorized, .forbidden: break
            default: return .done(PrefixTally(outcome))
            }
            keys.removeFirst()
            waitsSinceMs = nil
        }
        return .more
    }

    private mutating func delete(_ key: [UInt8], on shard: inout Shard) -> Outcome {
        unsafe key.withUnsafeBytes { key in
            let hash = unsafe shard.store.keyspace.hashing.hash(walk.table, key)
            if shard.hasLocks, shard.mustWait(hash) { return .later }
            if unsafe shard.store.feed.interest.listeners(of: walk.table, hash, key) > 0 {
                eventsAhead += 1
            }
            return unsafe shard.runWork(
                TableWork(
                    kind: .delete, asker: credential.asker, table: walk.table, hash: hash, key: key)
            )
        }
    }

    private mutating func wait(at nowMs: UInt64, _ reason: StaticString) -> JobStep<PrefixTally> {
        let sinceMs = waitsSinceMs ?? nowMs
        waitsSinceMs = sinceMs
        if nowMs - sinceMs < Self.patienceMs { return .waits }
        return .done(PrefixTally(.error(.serviceUnavailable, reason)))
    }
}
