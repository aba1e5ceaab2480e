import Buffers
import Journal
import RedisCommands
import Safety
import Storage
import Wire

/// Most scripts are short. If their keys are on the connection's shard, nothing can come between
/// their commands, so they run like a local MULTI: without locks and messages. A script that needs
/// more time or another shard takes its locks at that moment, and continues as a transaction.
extension Shard {
    /// The most words in a directly run script command. Each key that the script uses is compared
    /// with each declared key.
    private static var directWordsMax: Int { 64 }

    /// Runs a script without locks. False: nothing has run, and the script needs a transaction from
    /// the start.
    @inline(never)
    mutating func runDirectly(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> Bool {
        guard allowsDirectRun(session, words) else { return false }
        var context = sessions[session].context
        let shards = nodeState.shardCount
        let needsAll = !locksDeclaredKeys(facts, words, isAlone: true)
        if needsAll ? shards > 1 : reach(of: facts, words, context) != .here { return false }
        if hasLocks, needsAll || mustWait(facts, words, context) { return false }
        let reservedBytes = TransactionEnd.bytes(others: shards - 1)
        guard store.reserveJournal(reservedBytes) else { return false }
        context.transaction = store.nextTransaction()
        let isAdmin = mayAdminister(session)
        guard
            case .success(let run) = beginScript(
                facts.command, words, context, mayAdminister: isAdmin)
        else {
            store.releaseJournalRoom(reservedBytes)
            return false
        }
        store.journalRange = JournalRange(transaction: context.transaction)
        let event = runLocalCommands(of: run, facts, words, needsAll: needsAll)
        resp.out.version = context.version
        if event == .ended, unsafe run.machine.replyBytes.count <= ReplyMemory.copiedBytesMax {
            store.releaseJournalRoom(reservedBytes)
            store.endAtomicWrites()
            // A write to a strong table is durable only once the end record is synced.
            if store.commitPoint.waitsForDisk { store.syncBeforeRevealing() }
            unsafe resp.out.add(reply: run.machine.replyBytes.bytes)
            resp.machines.give(run.machine)
            serveWaiting()
        } else {
            run.unhandled = event
            var queue = CommandQueue()
            queue.append(facts, context, words)
            let lockSet = needsAll ? KeyLocks.LockSet(isAll: true) : lockSet(facts, words, context)
            continueWithLocks(run, connection, queue, lockSet, reservedBytes: reservedBytes)
        }
        watchShare(connection)
        return true
    }

    /// Whether a script may run without locks. It must be able to become a transaction at any
    /// moment, and neither MONITOR nor CLIENT TRACKING may be watching it.
    private mutating func allowsDirectRun(_ session: RESPSessionID, _ words: RESPWords) -> Bool {
        guard words.count <= Self.directWordsMax, words.packedBytes <= ReplyMemory.inlineBytesMax,
            replySlots.admits(.request), !store.commitPoint.waitsForDisk, !hasOverdueScript,
            !transactions.blocksLongWriters
        else { return false }
        return sessions[session].tracking == nil && !nodeState.redisAdmin.hooks.contains(.monitors)
    }

    /// Runs a script until it ends, or until the first event that only a transaction can handle.
    private mutating func runLocalCommands(
        of run: ScriptRun, _ facts: CommandFacts, _ words: RESPWords, needsAll: Bool
    ) -> ScriptMachine.Event {
        let machine = run.machine
        let table = run.context.table
        machine.beginSlice(ns: ScriptLimits.directNs)
        var event = unsafe machine.run(run.text.bytes)
        while event == .calls {
            switch verdict(run) {
            case .answer(let reply): event = machine.run(reply: reply)
            case .command(let called):
                let call = unsafe machine.words
                guard isShortAndLocal(called, call, run.context) else { return event }
                if !needsAll {
                    let isDeclared = called.keys(call).allSatisfy { key in
                        facts.keys(words).contains { words[$0].equals(call[key]) }
                    }
                    guard isDeclared, run.context.table == table,
                        !called.command.writesUnnamedRecords
                    else { return event }
                }
                event = executeAndResume(run, called, call)
            }
        }
        return event
    }

    private mutating func isShortAndLocal(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext
    ) -> Bool {
        guard facts.hasKeys, !facts.flags.contains(.pubsub) else { return facts.command == .time }
        if store.isInCluster, strongUse(facts, words, context) != .none { return false }
        if store.agreesOnLogs, strongLogUse(facts, words, context) != .none { return false }
        guard !isDivided(facts, words), reach(of: facts, words, context) == .here else {
            return false
        }
        return !isLong(facts, words, context)
    }

    /// Executes the script's command and resumes the script. The script reads the reply in place,
    /// after the client's replies in the output buffer.
    private mutating func executeAndResume(
        _ run: ScriptRun, _ facts: CommandFacts, _ words: RESPWords
    ) -> ScriptMachine.Event {
        let state = respState
        var context = run.context
        context.version = run.machine.version
        if facts.flags.contains(.write) { run.noteWrite() }
        let start = resp.out.count
        defer { resp.out.rewind(to: start) }
        resp.out.version = context.version
        execute(facts, words, context, into: &state.value.out)
        let reply = unsafe resp.out.written.bytes.extracting(droppingFirst: start)
        let parts = Self.parts(resp.out, from: start)
        if parts.isEmpty { return run.machine.run(replyBytes: reply) }
        let whole = LongText(Array(reply), parts).flattened(
            heldBy: memory(for: run.context.caller), isNeeded: facts.flags.contains(.write))
        if whole == nil { replyMemory.callForRoom() }
        return run.machine.run(reply: whole ?? RESPTransaction.outOfRoom)
    }

    /// Makes a transaction of a direct run. This must not fail, because the script may have
    /// written. Its keys were free when it began, and no other request has run since.
    private mutating func continueWithLocks(
        _ run: ScriptRun, _ connection: Connection, _ queue: CommandQueue,
        _ lockSet: KeyLocks.LockSet, reservedBytes: Int
    ) {
        let range = store.journalRange
        store.journalRange = JournalRange()
        store.noteUncommitted(range)
        if !lockSet.isEmpty { transactions.locks.lock(lockSet, for: range.transaction) }
        flushReplies(connection)
        store.revealedWrite = 0
        var ticket = PendingReplies.noTicket
        if connection.state == .open, let slot = reserveSlot(orDisconnect: connection) {
            ticket = awaitAnswer(connection, [], in: slot, pauses: true)
        }
        let transaction = RESPTransaction(
            id: range.transaction, kind: .single, ticket: ticket, queue: queue, watched: [],
            heldReplies: memory(for: run.context.caller))
        transaction.reservedBytes = reservedBytes
        transaction.isMuted = resp.mutes
        transaction.caller = run.context.caller
        transaction.lockSets = lockSet.isEmpty ? [] : [(number, lockSet)]
        transaction.scanned.command = .max
        transaction.lockedCount = transaction.lockSets.count
        transaction.lockedSinceMs = turn.nowMs
        transaction.script = run
        transaction.hasBegunWriting = run.hasWritten
        if range.last > 0 { transaction.note(range.last, of: number) }
        transaction.isLong = true
        register(transaction)
        beginWriter(transaction)
        pinLease(for: transaction)
        continueTransaction(transaction)
    }
}
