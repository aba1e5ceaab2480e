package import Accounts
package import Cluster
import HTTPAPI
package import Keyspace
import Machine
import Safety
package import Storage
package import Wire

/// How many records one shard has counted or deleted, and why it has stopped early.
package struct PrefixResult: GatherResult {
    package internal(set) var count = 0
    package internal(set) var failure: (status: HTTPStatus, message: String)?

    package init(count: Int) { self.count = count }

    private init(failing status: HTTPStatus, _ message: String) { failure = (status, message) }

    @unsafe package init(_ refusal: Outcome) {
        failure = unsafe (
            refusal.status, refusal.error?.string ?? "The node could not finish the request"
        )
    }

    package init(_ gathered: Result<PrefixResult, GatherFailure>) {
        switch gathered {
        case .success(let result): self = result
        case .failure(let reason): failure = (.serviceUnavailable, "\(reason.message)")
        }
    }

    package init(joining parts: [PrefixResult]) {
        count = parts.reduce(0) { $0 + $1.count }
        failure = parts.compactMap(\.failure).first
    }

    package init(from unpacker: inout Unpacker) {
        count = unpacker.read(Int.self)
        guard unpacker.readFlag() else { return }
        failure = (
            HTTPStatus(rawValue: unpacker.read(UInt16.self)) ?? .serviceUnavailable,
            unpacker.readText()
        )
    }

    package func pack(into packer: inout Packer) {
        packer.put(count)
        packer.put(failure != nil)
        guard let failure else { return }
        packer.put(failure.status.rawValue)
        packer.put(failure.message)
    }

    /// The number of an expired token's topic list may soon stand for another list.
    fileprivate static var expired: PrefixResult {
        PrefixResult(failing: .unauthorized, "The token expired during the request")
    }

    package static var revoked: PrefixResult {
        PrefixResult(failing: .serviceUnavailable, "\(Outcome.revokedMessage)")
    }

    package static var loginEnded: PrefixResult {
        PrefixResult(failing: .unauthorized, "The login ended during the request")
    }
}

/// Counts one shard's records that a client may read. Each step asks the rules anew.
package struct PrefixCount: GatherJob {
    package static let kind = FlowKind.count

    package internal(set) var walk: PrefixWalk
    package let credential: Credential
    package var groups: GroupSet?
    var count = 0
    /// Where its reply is awaited, and when it last asked there whether the client has left.
    package internal(set) var client: (shard: Int, ticket: UInt64, checkedMs: UInt64)?
    let isAbandoned = Guarded(false)

    package init(
        walk: PrefixWalk, credential: Credential, groups: GroupSet? = nil, count: Int = 0,
        client: (shard: Int, ticket: UInt64, checkedMs: UInt64)? = nil
    ) {
        self.walk = walk
        self.credential = credential
        self.groups = groups
        self.count = count
        self.client = client
    }

    package func pack(into packer: inout Packer, on shard: inout Shard) {
        shard.packWalk(walk, credential: credential, into: &packer)
    }

    package static func unpack(from unpacker: inout Unpacker, flow: Flow, on shard: inout Shard)
        -> Self?
    {
        shard.unpackWalk(from: &unpacker, flow: flow).map { Self(walk: $0, credential: $1) }
    }

    package mutating func step(on shard: inout Shard) -> JobStep<PrefixResult> {
        guard shard.turn.wallMs < credential.endsAtMs else { return .done(.expired) }
        if let waiting = client, shard.turn.nowMs > waiting.checkedMs + Shard.halfOpenMsMax {
            client?.checkedMs = shard.turn.nowMs
            shard.run(onShard: waiting.shard) { [isAbandoned] home in
                // TCP does not show whether a client has left or has only stopped sending.
                let connection = home.connection(ofTicket: waiting.ticket)
                let hasLeft = connection?.flags.contains(.peerEnded) ?? true
                isAbandoned.withLock { $0 = hasLeft }
            }
        }
        if isAbandoned.withLock({ $0 }) {
            return unsafe .done(
                PrefixResult(.error(.serviceUnavailable, "The client has stopped sending")))
        }
        let isInGroups = unsafe shard.store.recordFilter(for: groups, in: walk.table)
        let access = shard.store.readAccess(
            to: walk.table, for: credential.caller(atMs: shard.turn.wallMs))
        var found = 0
        unsafe walk.advance(in: &shard.store, steps: ShardSettings.walkStepsMax) {
            if unsafe isInGroups($0), unsafe access.permits($0) { found += 1 }
        }
        count += found
        return walk.isAtEnd ? .done(PrefixResult(count: count)) : .more
    }
}

/// Deletes one shard's records that a client may both read and change, each as its own `DELETE`
/// would. It is done when the last deletion is as durable as the node promises.
package struct PrefixDeletion: GatherJob {
    package static let kind = FlowKind.deletion
    package static let writes = true
    /// Records examined in one step.
    private static let stepsMax = 64
    /// Deleting is much faster than delivering. After this many events it waits for the delivery,
    /// or the subscribers would lose them.
    private static let eventsAheadMax = 256
    /// How long a transaction's lock or the disk may hold it up.
    private static let timeoutMs: UInt64 = 30_000

    package static var notInStrongTable: Outcome {
        .error(
            .conflict,
            "A cluster deletes from a strong table only key by key: list the keys, and delete each")
    }

    package var groups: GroupSet?
    private var walk: PrefixWalk
    private let credential: Credential
    /// The job stops when this caller is revoked. FLUSHDB deletes with the admin's `credential`.
    private let author: Caller
    private let needsSync: Bool
    /// Keys that were found and are not deleted yet.
    private var keys: ArraySlice<[UInt8]> = []
    private var count = 0
    private var position: CommitPosition = 0
    private var waitsSinceMs: UInt64?
    private var eventsAhead = 0
    /// Set while it waits for the delivery; true when that is over.
    private var isDelivered: Guarded<Bool>?
    /// The deletions in an ordered table that wait for consensus, and the results of the answered ones.
    private var proposedCount = 0
    private var proposalResults: Guarded<[PrefixResult]>?

    package init(
        _ walk: PrefixWalk, _ credential: Credential, by author: Caller, needsSync: Bool
    ) {
        self.walk = walk
        self.credential = credential
        self.author = author
        self.needsSync = needsSync
    }

    package var doneSoFar: PrefixResult? { PrefixResult(count: count) }

    package func pack(into packer: inout Packer, on shard: inout Shard) {
        shard.packWalk(walk, credential: credential, into: &packer)
        packer.put(shard.peers.guards.stamp)
    }

    /// No strong request deletes by prefix in a cluster, so it needs no sync.
    package static func unpack(from unpacker: inout Unpacker, flow: Flow, on shard: inout Shard)
        -> Self?
    {
        guard let (walk, sent) = shard.unpackWalk(from: &unpacker, flow: flow),
            let author = shard.admitAuthor(sent.caller(atMs: .min), validAt: unpacker.readStamp())
        else { return nil }
        return Self(walk, sent, by: author, needsSync: false)
    }

    package mutating func step(on shard: inout Shard) -> JobStep<PrefixResult> {
        if isDelivered?.withLock({ $0 }) == false { return .waits }
        isDelivered = nil
        if let results = proposalResults?.withLock({ $0 }) {
            guard results.count == proposedCount else { return .waits }
            let result = PrefixResult(joining: results)
            if result.failure != nil { return .done(result) }
            count = count + result.count
            proposedCount = 0
            proposalResults = nil
        }
        let isAtEnd = keys.isEmpty && walk.isAtEnd
        // Events leave only when their writes are safe.
        if isAtEnd || eventsAhead >= Self.eventsAheadMax, !shard.store.ensureDurable(upTo: position)
        {
            if shard.store.diskProblem != nil {
                return unsafe .done(PrefixResult(shard.store.journalRefusal))
            }
            return waitOrFail(
                at: shard.turn.nowMs, reason: "The disk has not confirmed the deletions")
        }
        if isAtEnd { return .done(PrefixResult(count: count)) }
        if eventsAhead >= Self.eventsAheadMax {
            let flag = Guarded(false)
            isDelivered = flag
            eventsAhead = 0
            waitsSinceMs = nil
            shard.runOnAllShards(DeliveryPause()) { _, _ in flag.withLock { $0 = true } }
            return .more
        }
        guard shard.turn.wallMs < credential.endsAtMs else { return .done(.expired) }
        if shard.store.isRevoked(author) { return .done(.revoked) }
        if let refusal = shard.store.isStrong(walk.table)
            ? Self.notInStrongTable : shard.writeRefusal
        {
            return unsafe .done(PrefixResult(refusal))
        }
        if keys.isEmpty {
            let isInGroups = unsafe shard.store.recordFilter(for: groups, in: walk.table)
            let reading = shard.store.readAccess(
                to: walk.table, for: credential.caller(atMs: shard.turn.wallMs))
            let writing = shard.store.writeAccess(
                to: walk.table, for: credential.caller(atMs: shard.turn.wallMs))
            var found: [[UInt8]] = []
            unsafe walk.advance(in: &shard.store, steps: Self.stepsMax) {
                if unsafe isInGroups($0), unsafe reading.permits($0), unsafe writing.permits($0) {
                    found.append(unsafe Array($0.key))
                }
            }
            keys = found[...]
        }
        while let key = keys.first {
            guard let outcome = deleteKey(key, on: &shard) else {
                keys.removeFirst()
                continue
            }
            if outcome.mustWait {
                return waitOrFail(at: shard.turn.nowMs, reason: "A transaction has locked a key")
            }
            switch outcome.status {
            case .ok:
                count = count + 1
                position = outcome.position
                if needsSync { shard.store.holdRepliesUntilSynced() }
            // The record, its owner or the rules have changed since the key was found.
            case .notFound, .unauthorized, .forbidden: break
            default: return unsafe .done(PrefixResult(outcome))
            }
            keys.removeFirst()
            waitsSinceMs = nil
        }
        return .more
    }

    /// nil: the table is ordered, and the result comes in `proposalResults`.
    private mutating func deleteKey(_ key: [UInt8], on shard: inout Shard) -> Outcome? {
        let caller = credential.caller(atMs: shard.turn.wallMs)
        return unsafe shard.withWork(.delete, as: caller, in: walk.table, key: key) {
            shard, work -> Outcome? in
            if shard.hasLocks, shard.mustWaitForLock(work.hash) { return .later }
            if shard.store.events.interest.subscriberCount(
                in: work.table, hash: work.hash, key: key.bytes) > 0
            {
                eventsAhead += 1
            }
            guard unsafe shard.isOrderedWrite(work) else { return unsafe shard.runWork(work) }
            guard let slot = shard.replySlots.reserve(for: .clusterRequest) else { return .later }
            unsafe proposeDeletion(work, in: slot, on: &shard)
            return nil
        }
    }

    private mutating func proposeDeletion(
        _ work: TableWork, in slot: consuming SlotReservation, on shard: inout Shard
    ) {
        let results = proposalResults ?? Guarded([])
        proposalResults = results
        proposedCount += 1
        let ticket = shard.mail.pending.makeTicket(in: slot) { _, reply in
            var result = PrefixResult(count: reply.status == .ok ? 1 : 0)
            if reply.status.rawValue >= 500 {
                result.failure = unsafe (reply.status, reply.error?.string ?? "")
            }
            results.withLock { [result] in $0.append(result) }
        }
        unsafe shard.proposeWork(work, ticket: ticket)
    }

    private mutating func waitOrFail(at nowMs: UInt64, reason: StaticString) -> JobStep<
        PrefixResult
    > {
        let sinceMs = waitsSinceMs ?? nowMs
        waitsSinceMs = sinceMs
        if nowMs - sinceMs < Self.timeoutMs { return .waits }
        return unsafe .done(PrefixResult(.error(.serviceUnavailable, reason)))
    }
}

extension Shard {
    fileprivate mutating func packWalk(
        _ walk: PrefixWalk, credential: Credential, into packer: inout Packer
    ) {
        store.packTable(walk.table, into: &packer)
        packCaller(credential.caller(atMs: turn.wallMs), into: &packer)
        packer.put(walk.prefix)
        packer.put(credential.endsAtMs)
        // Version 2.0.0 reads a login here.
        packer.put(UInt64(0))
    }

    fileprivate mutating func unpackWalk(from unpacker: inout Unpacker, flow: Flow) -> (
        PrefixWalk, Credential
    )? {
        guard let table = store.unpackTable(from: &unpacker, adding: true),
            let caller = unpackCaller(from: &unpacker, for: flow)
        else { return nil }
        let walk = PrefixWalk(table, prefix: unpacker.readBytes())
        let credential = Credential(caller: caller, endsAtMs: unpacker.read(Int64.self))
        _ = unpacker.read(UInt64.self)
        return (walk, credential)
    }
}
