import Journal
import Keyspace
import RedisCommands
import Safety
import Storage
import Wire

/// Begins and commits the transactions of Redis clients. `Store` journals them.
extension Shard {
    static var busy: StaticString { "TRYAGAIN the server is too busy" }

    // MARK: On this shard alone

    /// Whether a command that `writesSeveralKeys` names more than one, and is not part of a
    /// transaction already.
    @inline(never)
    mutating func mayWriteSeveral(_ facts: CommandFacts, _ words: RESPWords) -> Bool {
        guard store.journalRange.transaction == 0 else { return false }
        return !facts.hasKeys || words.count > Int(facts.firstKey + facts.keyStep)
    }

    /// Begins a transaction whose only command writes on this shard alone, in several turns. False: a
    /// snapshot has to end first.
    mutating func beginWriting(_ transaction: UInt64) -> Bool {
        if transactions.blocksLongWriters { return false }
        transactions.longWriters += 1
        // If the journal has no room for the end record, the command's first write fails too.
        _ = store.keepJournalRoom(TransactionEnd.fixedBytes, for: transaction)
        return true
    }

    /// Ends a transaction begun by `beginWriting`. The caller releases its locks.
    mutating func endWriting(_ transaction: UInt64, hasWritten: Bool) {
        invariant(transactions.longWriters > 0, "a long writer ends that was not counted")
        transactions.longWriters -= 1
        store.releaseJournalRoom(for: transaction)
        guard hasWritten else { return }
        store.revealedWrite = store.journalEnd(TransactionEnd(id: transaction))
        if store.hasStrongTables { store.syncBeforeRevealing() }
    }

    // MARK: Over shards

    /// Refuses a transaction because the journal has no room for its end record.
    mutating func refuseUnjournaled(_ kind: RESPTransaction.Kind, into out: inout RESPWriter) {
        guard kind == .exec else {
            return out.error(RedisError.refusal(.unwritable, isInCluster: store.isInCluster))
        }
        out.error(
            "EXECABORT Transaction discarded because of: MISCONF The node cannot write to its disk, so it refuses writes; see /ready"
        )
    }

    /// Commits a transaction after all its commands have run: its end record goes into the journal. The
    /// client gets the reply when that record is safe.
    mutating func decide(_ transaction: RESPTransaction, _ reply: [UInt8]?) {
        let others = transaction.lasts.filter { $0.shard != number }
        transaction.reply = reply
        transaction.decided = store.journalEnd(TransactionEnd(id: transaction.id, others: others))
        if mayEndAtOnce(transaction) {
            if let connection = connection(of: transaction.ticket) {
                connection.revealedTurn = turn.number
            }
            return end(transaction, reply)
        }
        resp.decided.append(transaction)
        guard store.hasStrongTables else { return }
        // The parts on other shards are synced, but recovery applies them only if the end record is
        // on disk, too.
        for entry in transaction.queue.entries {
            store.syncIfStrong(entry.context.table)
        }
    }

    /// A script on this shard alone is safe at the turn's commit point, like a plain write. Holding
    /// its locks until then would limit a busy key to one script per turn.
    private func mayEndAtOnce(_ transaction: RESPTransaction) -> Bool {
        guard !store.commitPoint.waitsForDisk, !store.hasStrongTables else { return false }
        let shard = number
        return transaction.kind == .single && transaction.queue.runsScripts
            && transaction.lockSets.allSatisfy { $0.shard == shard }
    }

    /// Whether the reply to a committed transaction can be sent.
    mutating func hasDecided() -> Bool {
        if resp.decided.isEmpty { return false }
        return resp.decided[0].decided <= store.commitPoint.safe || hasJournalFailed
    }

    private var hasJournalFailed: Bool {
        mutating get {
            guard let journal = store.journal else { return false }
            return journal.value.journalFailure != nil
        }
    }

    /// Finishes the transactions whose end record is safe. Requests that wait for their keys then
    /// continue, so this must happen before the turn's commit point.
    mutating func endDecided() {
        while hasDecided() {
            let first = resp.decided.removeFirst()
            if first.decided <= store.commitPoint.safe {
                end(first, first.reply)
            } else {
                let refusal =
                    "-MISCONF The disk failed: this write may or may not have been applied\r\n"
                end(first, Array(refusal.utf8))
            }
        }
    }
}
