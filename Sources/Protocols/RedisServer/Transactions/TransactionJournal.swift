import Journal
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Begins and commits the transactions of Redis clients. `Store` journals them.
enum TransactionJournal {
    static var busyError: StaticString { "TRYAGAIN the server is too busy" }
    static var diskFailedReply: String {
        "-MISCONF The disk failed: this write may or may not have been applied\r\n"
    }

    // MARK: On this shard alone

    /// Whether a command that `writesSeveralKeys` names more than one, and is not part of a
    /// transaction already.
    @inline(never)
    static func needsAtomicWrites(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, on shard: inout Shard
    )
        -> Bool
    {
        guard shard.store.transactions.current == 0 else { return false }
        return !metadata.hasKeys || arguments.count > Int(metadata.firstKey + metadata.keyStep)
    }

    /// Begins a transaction whose only command writes on this shard alone, in several turns. False: a
    /// snapshot has to end first.
    static func beginLongWrite(_ transaction: UInt64, on shard: inout Shard) -> Bool {
        if shard.transactions.blocksLongWriters { return false }
        shard.transactions.longWriters += 1
        // If the journal has no space for the end record, the command's first write fails too.
        _ = shard.store.reserveJournalSpace(TransactionEnd.fixedBytes, for: transaction)
        return true
    }

    /// Ends a transaction begun by `beginLongWrite`. The caller releases its locks.
    static func endLongWrite(_ transaction: UInt64, hasWritten: Bool, on shard: inout Shard) {
        invariant(shard.transactions.longWriters > 0, "a long writer ends that was not counted")
        shard.transactions.longWriters -= 1
        shard.store.releaseJournalSpace(for: transaction)
        guard hasWritten else { return }
        let end = shard.store.appendTransactionEnd(TransactionEnd(id: transaction))
        shard.store.commitPoint.reveal(upTo: end)
        if shard.store.catalog.hasStrongTables { shard.store.holdRepliesUntilSynced() }
    }

    // MARK: Over shards

    /// Refuses a transaction because the journal has no space for its end record.
    static func refuseForFullJournal(
        _ kind: RESPTransaction.Kind, into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard kind == .exec else {
            return out.writeError(
                RedisError.message(for: .unwritable, isInCluster: shard.store.isInCluster))
        }
        out.writeError(
            "EXECABORT Transaction discarded because of: MISCONF The node cannot write to its disk, so it refuses writes; see /ready"
        )
    }

    /// Commits a transaction after all its commands have run: its end record goes into the journal. The
    /// client gets the reply when that record is safe.
    static func writeCommitRecord(
        _ transaction: RESPTransaction, reply: [UInt8]?, on shard: inout Shard
    ) {
        let others = transaction.lastPositions.filter { $0.shard != shard.shardIndex }
        transaction.reply = reply
        transaction.endPosition = shard.store.appendTransactionEnd(
            TransactionEnd(id: transaction.id, others: others))
        if mayReleaseLocksBeforeDurable(transaction, on: shard) {
            if let connection = shard.connection(ofTicket: transaction.ticket) {
                connection.revealedTurn = shard.turn.number
            }
            return Coordinator.releaseAndReply(transaction, reply: reply, on: &shard)
        }
        shard[.redis].coordinator.committing.append(transaction)
        guard shard.store.catalog.hasStrongTables else { return }
        // The parts on other shards are synced, but recovery applies them only if the end record is
        // on disk, too.
        for entry in transaction.queue.entries {
            shard.store.holdRepliesIfStrong(entry.context.table)
        }
    }

    /// A script on this shard alone is safe at the turn's commit point, like a plain write. Holding
    /// its locks until then would limit a busy key to one script per turn.
    private static func mayReleaseLocksBeforeDurable(
        _ transaction: RESPTransaction, on shard: borrowing Shard
    )
        -> Bool
    {
        guard !shard.store.commitPoint.waitsForDisk, !shard.store.catalog.hasStrongTables else {
            return false
        }
        let target = shard.shardIndex
        return transaction.kind == .single && transaction.queue.runsScripts
            && transaction.lockSets.allSatisfy { $0.shard == target }
    }

    /// Whether the reply to a committed transaction can be sent.
    static func hasTransactionReadyToFinish(on shard: inout Shard) -> Bool {
        if shard[.redis].coordinator.committing.isEmpty { return false }
        return shard[.redis].coordinator.committing[0].endPosition <= shard.store.commitPoint.safe
            || shard.store.diskProblem == .failed
    }

    /// Finishes the transactions whose end record is safe. Requests that wait for their keys then
    /// continue, so this must happen before the turn's commit point.
    static func finishCommittedTransactions(on shard: inout Shard) {
        while hasTransactionReadyToFinish(on: &shard) {
            let first = shard[.redis].coordinator.committing.removeFirst()
            if first.endPosition <= shard.store.commitPoint.safe {
                Coordinator.releaseAndReply(first, reply: first.reply, on: &shard)
            } else {
                Coordinator.releaseAndReply(first, reply: Array(diskFailedReply.utf8), on: &shard)
            }
        }
    }
}
