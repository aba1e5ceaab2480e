import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The transactions that one shard coordinates, from their beginning to their end.
struct Coordinator: ~Copyable {
    var writers = WriterAdmission<RESPTransaction>()
    var commits = CommitQueue<RESPTransaction>()
    private var all = Slab<RESPTransaction>(countMax: Int(Int32.max))
    /// Those that found no free slot for a pending reply, or that ran out of time in a turn.
    private var stalled: [RESPTransaction] = []

    var hasStalled: Bool { !stalled.isEmpty }

    subscript(id: SlotID<RESPTransaction>) -> RESPTransaction { all[id] }

    mutating func add(_ transaction: RESPTransaction) -> SlotID<RESPTransaction> {
        guard let id = all.insert(transaction) else {
            invariantBroken("more transactions than memory has room for")
        }
        return id
    }

    mutating func remove(_ id: SlotID<RESPTransaction>) { all.remove(id) }

    mutating func addStalled(_ transaction: RESPTransaction) { stalled.append(transaction) }
}

// MARK: Beginning

extension Coordinator {
    /// Starts a command that involves several shards. False: as for `beginTransaction`.
    static func beginCoordinatedCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, hasWaited: Bool = false, on shard: inout Shard
    ) -> Bool {
        if metadata.command == .mset || metadata.command == .msetnx, arguments.count % 2 == 0 {
            shard[.redis].out.writeWrongArityError(metadata.command)
            return true
        }
        if shard[.redis].scripts.hasOverdueScript {
            shard[.redis].out.writeError(RedisError.busyScript)
            return true
        }
        var context = shard[.redis].sessions[session].context
        context.hasWaited = hasWaited
        let arrived = shard[.redis].sessions[session].arriving
        guard
            let queue = CommandQueue.counting(
                metadata, arguments, context: context, arrived: arrived, in: &shard.replyMemory)
        else {
            shard.replyMemory.signalMemoryPressure()
            shard[.redis].out.writeError(RedisError.outOfClientMemory)
            return true
        }
        return beginTransaction(.single, for: connection, session, queue: queue, on: &shard)
    }

    /// Starts a transaction. False: the node is too busy now, and nothing was started.
    static func beginTransaction(
        _ kind: RESPTransaction.Kind, for connection: Connection, _ session: RESPSessionID,
        queue: CommandQueue, watched: [WatchedKey] = [], on shard: inout Shard
    ) -> Bool {
        guard let slot = shard.replySlots.reserve(for: .request) else {
            guard shard[.redis].sessions.mustSend(connection) else { return false }
            shard[.redis].out.writeError(RedisError.busy)
            return true
        }
        guard let reservedBytes = queue.writes ? shard.store.reserveEndRecord() : 0 else {
            let error: StaticString =
                kind == .exec
                ? "EXECABORT Transaction discarded because of: MISCONF The node cannot write to its disk, so it refuses writes; see /ready"
                : RedisError.message(for: .unwritable, isInCluster: shard.store.isInCluster)
            shard[.redis].out.writeError(error)
            return true
        }
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else {
            shard.store.releaseJournalSpace(reservedBytes)
            return true
        }
        let hasEarlierMail = connection.pendingCount > 0
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        let transaction = RESPTransaction(
            kind, id: shard.store.transactions.nextID(),
            of: shard[.redis].sessions[session].context.caller, queue: queue, watched: watched,
            ticket: ticket, isMuted: shard[.redis].sessions.isMuted(connection),
            reservedBytes: reservedBytes,
            heldReplies: HeldBytes(countedIn: shard.clientMemory, for: shard.tenant(of: connection))
        )
        transaction.start(hasEarlierMail: hasEarlierMail, on: &shard)
        return true
    }
}

// MARK: In each turn

extension Coordinator {
    /// Continues the stalled transactions. If this turn has no time for some of them, they go first
    /// in the next turn.
    @inline(never)
    static func resumeStalledTransactions(on shard: inout Shard) {
        let stalled = exchange(&shard[.redis].coordinator.stalled, with: [])
        let startNs = Clock.monotonicNs()
        shard.turn.shareStartNs = startNs
        for index in stalled.indices {
            guard !shard.isResumeBudgetUsedUp(since: startNs) else {
                shard[.redis].coordinator.stalled.insert(contentsOf: stalled[index...], at: 0)
                shard.transactions.hasUnfinishedWork = true
                break
            }
            stalled[index].resume(on: &shard)
            shard.turn.shareStartNs = Clock.monotonicNs()
        }
    }

    /// Finishes the transactions whose end record is safe. Requests that wait for their keys then
    /// continue, so this must happen before the turn's commit point.
    @inline(never)
    static func finishCommittedTransactions(on shard: inout Shard) {
        while let (transaction, isDurable) = shard.states[.redis].coordinator.commits.popFinished(
            safeThrough: shard.storage.store.commitPoint.safe,
            hasDiskFailed: shard.storage.store.diskProblem == .failed)
        {
            transaction.finishCommit(isDurable: isDurable, on: &shard)
        }
    }

    /// Whether the reply to a committed transaction can be sent.
    func hasFinishedCommit(in store: borrowing Store) -> Bool {
        !commits.isEmpty
            && commits.hasFinished(
                safeThrough: store.commitPoint.safe, hasDiskFailed: store.diskProblem == .failed)
    }

    /// Lets the transactions continue that waited for the end of a snapshot.
    static func resumeWritersAfterSnapshot(on shard: inout Shard) {
        shard.transactions.blocksLongWriters = false
        shard.transactions.blocksAllWriters = false
        for transaction in shard[.redis].coordinator.writers.releaseAll() {
            transaction.yieldUntilNextTurn(on: &shard)
        }
    }
}

extension RedisError {
    static var busy: StaticString { "TRYAGAIN the server is too busy" }
    static var diskFailedReply: String {
        "-MISCONF The disk failed: this write may or may not have been applied\r\n"
    }
}
