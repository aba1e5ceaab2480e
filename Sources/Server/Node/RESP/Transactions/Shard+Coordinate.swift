import Buffers
import Journal
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import Storage
import Wire

/// The coordinator's side of transactions over several shards: lock the keys, check the watched
/// ones, execute the commands, release the locks. See docs/reference/transactions.md.
extension Shard {
    /// How many keys are collected between two readings of the clock.
    private static var keysPerStep: Int { 4096 }
    /// How many commands of one transaction may be in flight.
    static var windowMax: Int { 256 }
    /// The in-flight limit for commands that may be slow. It is lower because a sent command cannot
    /// be cancelled.
    private static var longWindowMax: Int { 4 }
    private static var costlyWindowMax: Int { 16 }
    /// How long a transaction may hold its locks and still start further reads.
    private static var readingMsMax: UInt64 { 10_000 }

    /// Starts a command that involves several shards.
    mutating func coordinate(
        _ connection: Connection, _ session: RESPSessionID, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> Bool {
        if facts.command == .mset || facts.command == .msetnx, words.count % 2 == 0 {
            resp.out.wrongArity(facts.command)
            return true
        }
        if hasOverdueScript {
            resp.out.error(Self.busyScript)
            return true
        }
        guard let queue = makeQueue(session, facts, words) else {
            replyMemory.callForRoom()
            resp.out.error(RedisError.outOfRoom)
            return true
        }
        return beginTransaction(connection, .single, queue, watched: [])
    }

    /// A queue of one command; nil: client memory is full.
    private mutating func makeQueue(
        _ session: RESPSessionID, _ facts: CommandFacts, _ words: RESPWords
    ) -> CommandQueue? {
        let context = sessions[session].context
        if isDivided(facts, words), let arrived = sessions[session].arriving {
            replyMemory.dropUnusedTexts(for: CommandQueue.bytes(adopting: arrived))
            var queue = CommandQueue(heldBy: memory(for: context.caller))
            return unsafe queue.adopt(facts, context, arrived) ? queue : nil
        }
        // A long command is copied for each shard that takes part, so its memory is counted.
        let isLong = words.packedBytes > ReplyMemory.inlineBytesMax
        var queue = CommandQueue(heldBy: isLong ? memory(for: context.caller) : nil)
        if isLong { replyMemory.dropUnusedTexts(for: 2 * words.packedBytes) }
        return queue.append(facts, context, words) ? queue : nil
    }

    /// Starts a transaction. False: the node is too busy now, and nothing was started.
    mutating func beginTransaction(
        _ connection: Connection, _ kind: RESPTransaction.Kind, _ queue: CommandQueue,
        watched: [WatchedKey]
    ) -> Bool {
        let state = respState
        guard let slot = replySlots.reserve(for: .request) else {
            guard resp.mustSend else { return false }
            resp.out.error(Self.busy)
            return true
        }
        var reservedBytes = 0
        if queue.writes {
            reservedBytes = TransactionEnd.bytes(others: nodeState.shardCount - 1)
            guard store.reserveJournal(reservedBytes) else {
                refuseUnjournaled(kind, into: &state.value.out)
                return true
            }
        }
        flushReplies(connection)
        guard connection.state == .open else {
            store.releaseJournalRoom(reservedBytes)
            return true
        }
        let hasEarlierMail = connection.pendingCount > 0
        let ticket = awaitAnswer(connection, [], in: slot, pauses: true)
        let id = store.nextTransaction()
        let transaction = RESPTransaction(
            id: id, kind: kind, ticket: ticket, queue: queue, watched: watched,
            heldReplies: HeldBytes(countedIn: clientMemory, for: payer(of: connection)))
        register(transaction)
        transaction.reservedBytes = reservedBytes
        transaction.isMuted = resp.mutes
        if let session = connection.resp {
            transaction.caller = sessions[session].context.caller
        }
        if kind != .watch { prepareLocking(transaction) }
        // The transaction's messages have a line of their own, so they could overtake.
        let payer = Payer(transaction.caller)
        if hasEarlierMail, WaitingMail.Line.letsLocksOvertake(payer) {
            awaitEarlierMail(of: payer) { $0.beginLocking(transaction) }
        } else {
            beginLocking(transaction)
        }
        return true
    }

    /// Keeps a new transaction until it ends.
    mutating func register(_ transaction: RESPTransaction) {
        guard let id = resp.coordinated.insert(transaction) else {
            invariantBroken("more transactions than memory has room for")
        }
        transaction.slotID = id
    }

    private mutating func prepareLocking(_ transaction: RESPTransaction) {
        pinLease(for: transaction)
        transaction.lockSets = (0..<nodeState.shardCount).map {
            ($0, KeyLocks.LockSet())
        }
    }

    private mutating func beginLocking(_ transaction: RESPTransaction) {
        if transaction.kind == .watch { lockNext(transaction) } else { findLockSets(transaction) }
    }

    /// Retries a blocked command. False: the journal has no room for the transaction's end record.
    mutating func beginTransaction(again parked: ParkedCommand, _ ticket: UInt64) -> Bool {
        let others = nodeState.shardCount - 1
        let reservedBytes = parked.queue.writes ? TransactionEnd.bytes(others: others) : 0
        guard reservedBytes == 0 || store.reserveJournal(reservedBytes) else { return false }
        let transaction = RESPTransaction(
            id: store.nextTransaction(), kind: .single, ticket: ticket, queue: parked.queue,
            watched: [], heldReplies: memory(for: parked.queue.entries[0].context.caller))
        register(transaction)
        transaction.reservedBytes = reservedBytes
        transaction.caller = parked.queue.entries[0].context.caller
        transaction.waitsUntilMs = parked.untilMs
        transaction.waitsOn = parked.shards
        prepareLocking(transaction)
        beginLocking(transaction)
        return true
    }

    // MARK: Locking

    /// Collects the keys of the transaction's commands by shard. There may be a million, so this
    /// can take several turns.
    private mutating func findLockSets(_ transaction: RESPTransaction) {
        let queue = transaction.queue
        while transaction.scanned.command < queue.entries.count {
            let number = transaction.scanned.command
            let entry = queue.entries[number]
            let isAll = queue.withWords(number) { words in
                findLockSets(transaction, entry.facts, words, entry.context)
            }
            if isAll { transaction.scanned = (number + 1, 0) }
            if transaction.scanned.command < queue.entries.count,
                !isAll || number & 31 == 31, isShareOver()
            {
                return pause(transaction)
            }
        }
        for one in transaction.watched {
            addLock(one.key.bytes, one.table, transaction)
        }
        transaction.scanned.command = .max
        transaction.lockSets.removeAll { $0.lockSet.isEmpty }
        lockNext(transaction)
    }

    /// Collects some of a command's keys. True: these were the last.
    private mutating func findLockSets(
        _ transaction: RESPTransaction, _ facts: CommandFacts,
        _ words: RESPWords, _ context: RESPContext
    ) -> Bool {
        if facts.command.runsScript,
            !locksDeclaredKeys(facts, words, isAlone: transaction.kind == .single)
        {
            for shard in transaction.lockSets.indices {
                transaction.lockSets[shard].lockSet.isAll = true
            }
            return true
        }
        switch facts.command {
        case .flushdb, .flushall:
            for shard in transaction.lockSets.indices {
                transaction.lockSets[shard].lockSet.isAll = true
            }
            return true
        case .object where words.count == 3:
            addLock(words[2], context.table, transaction)
            return true
        default: break
        }
        if transaction.scanned.word == 0, words.count > Self.keysPerStep {
            let shards = transaction.lockSets.count
            let keys = words.count / Int(max(1, facts.keyStep)) / shards
            for shard in transaction.lockSets.indices {
                guard
                    transaction.lockSets[shard].lockSet.keys.reserve(keys + keys / 8)
                else { return false }
            }
        }
        var left = Self.keysPerStep
        for place in facts.keys(words).dropped(before: transaction.scanned.word) {
            guard left > 0 else {
                transaction.scanned.word = place
                return false
            }
            left -= 1
            let isTarget = facts.command == .copy && place == 2
            let table = isTarget ? targetTable(facts, words, context) : nil
            addLock(words[place], table ?? context.table, transaction)
        }
        if facts.command == .move, let table = targetTable(facts, words, context) {
            addLock(words[1], table, transaction)
        }
        return true
    }

    private mutating func addLock(
        _ key: RawSpan, _ table: TableNumber, _ transaction: RESPTransaction
    ) {
        let user = transaction.caller
        let number = transaction.scanned.command
        if user.isOrdinaryUser, !mayLock(key, table, user) {
            // The command fails. It must not write even if the admin changes the rules meanwhile.
            if number < transaction.queue.entries.count {
                transaction.queue.entries[number].context.caller = user.adding(.writesNothing)
            }
            return
        }
        let shard = store.shard(of: key, in: table)
        let hash = store.keyspace.hashing.hash(table, key)
        transaction.lockSets[shard].lockSet.keys.insert(hash)
    }

    mutating func lockNext(_ transaction: RESPTransaction) {
        let lockedCount = transaction.lockedCount
        guard lockedCount < transaction.lockSets.count else {
            return locksGranted(transaction)
        }
        // Those that wait for a first lock must leave slots for those that hold some already.
        guard
            let slot = lockedCount == 0
                ? replySlots.reserve(for: .lockRequest)
                : replySlots.reserveOrSpare(for: .lockRequest)
        else { return stall(transaction) }
        let ticket = awaitReply(RESPTransaction.grantSlot, of: transaction, in: slot)
        let (shard, lockSet) = transaction.lockSets[lockedCount]
        // All transactions lock the shards in one order, which rules out a deadlock.
        invariant(
            lockedCount == 0 || transaction.lockSets[lockedCount - 1].shard < shard,
            "a transaction locks shards out of order")
        requestLocks(
            lockSet, for: transaction.id, of: shard, ticket: ticket, user: transaction.caller)
    }

    /// The ticket for one of a transaction's replies. `transactionReplied` gets its `index`.
    mutating func awaitReply(
        _ index: Int, of transaction: RESPTransaction, in slot: consuming SlotReservation
    ) -> UInt64 {
        unsafe mail.pending.ticket(
            in: slot, for: .transaction(transaction.slotID, slot: UInt32(index)))
    }

    /// Pauses a transaction until the next reply arrives, or until the next turn if no reply is
    /// pending.
    mutating func stall(_ transaction: RESPTransaction) {
        guard transaction.pending == 0, !transaction.isStalled else { return }
        transaction.isStalled = true
        resp.stalled.append(transaction)
    }

    /// Pauses a transaction that has used up its time. It continues in the next turn.
    mutating func pause(_ transaction: RESPTransaction) {
        stall(transaction)
        resp.continues = true
    }

    /// Whether a transaction ran out of time in the last turn before it was done.
    var hasTransactionWork: Bool { mutating get { resp.continues } }

    /// Continues the transactions that found no free reply slot or ran out of time. If this turn
    /// has no time for some of them, they go first in the next turn.
    @inline(__always)
    mutating func resumeTransactions() {
        resp.continues = false
        if hasLocks { continueUnlocked() }
        if !resp.stalled.isEmpty { resumeStalledTransactions() }
    }

    @inline(never)
    private mutating func resumeStalledTransactions() {
        let stalled = resp.stalled
        resp.stalled.removeAll()
        let startNs = Clock.monotonicNs()
        turn.shareStartNs = startNs
        for place in stalled.indices {
            guard !isTurnOver(since: startNs) else {
                resp.stalled.insert(contentsOf: stalled[place...], at: 0)
                resp.continues = true
                break
            }
            let transaction = stalled[place]
            transaction.isStalled = false
            if transaction.scanned.command < transaction.queue.entries.count,
                transaction.kind != .watch
            {
                findLockSets(transaction)
            } else if transaction.lockedCount < transaction.lockSets.count {
                lockNext(transaction)
            } else {
                continueTransaction(transaction)
            }
            turn.shareStartNs = Clock.monotonicNs()
        }
    }

    /// Handles a reply: a lock grant, or the reply to a whole command or to a part of one.
    mutating func transactionReplied(
        _ transaction: RESPTransaction, _ slot: Int, _ reply: [UInt8]
    ) {
        if slot == RESPTransaction.grantSlot {
            invariant(
                transaction.lockedCount < transaction.lockSets.count,
                "a lock was granted that nobody asked for")
            transaction.lockedCount += 1
            if !reply.isEmpty { transaction.locksForeignKeys = true }
            return lockNext(transaction)
        }
        invariant(transaction.pending > 0, "a transaction got a reply that it did not await")
        transaction.pending -= 1
        if transaction.weighing != nil {
            transaction.weighing?.add(reply)
        } else if slot >= RESPTransaction.partSlot {
            let part = slot - RESPTransaction.partSlot
            transaction.parts[part].reply = reply
        } else {
            transaction.replies[slot] = reply
        }
        if !transaction.isSending { continueInTurn(transaction) }
    }

    /// Replies never wait, but the work that follows them is the caller's.
    private mutating func continueInTurn(_ transaction: RESPTransaction) {
        let payer = Payer(transaction.caller)
        if turn.isBusy, transaction.pending == 0, !scheduling.scheduler.hasBudget(payer) {
            return pause(transaction)
        }
        beginStep()
        continueTransaction(transaction)
        endStep(of: payer)
    }

    /// Stores a short reply until the transaction ends. If client memory is full, an error takes
    /// the place of the reply.
    mutating func keep(
        _ bytes: RawSpan, of transaction: RESPTransaction, isNeeded: Bool
    ) -> [UInt8] {
        if bytes.isEmpty { return [] }
        // The shortest replies are always stored: there is at most one for each queued command, and
        // the queue is limited.
        let isNeeded = isNeeded || bytes.count <= RESPTransaction.replyHeadBytes
        let isHeld = transaction.heldReplies.grow(
            by: RESPTransaction.replyHeadBytes + bytes.count, isNeeded: isNeeded)
        guard isHeld else {
            replyMemory.callForRoom()
            return RESPTransaction.outOfRoom
        }
        return Array(bytes)
    }

    // MARK: Executing

    /// All locks are granted. The commands are weighed first, and then the watched keys are checked.
    private mutating func locksGranted(_ transaction: RESPTransaction) {
        transaction.lockedSinceMs = turn.nowMs
        switch transaction.kind {
        case .single, .exec:
            transaction.weighing = Weighing()
            continueTransaction(transaction)
        case .watch:
            let queue = transaction.queue
            let table = queue.entries[0].context.table
            let keys = queue.withWords(0) { words in
                (1..<words.count).filter { words[$0].count <= Key.bytesMax }.map {
                    WatchedKey(table: table, key: Array(words[$0]), stamp: 0)
                }
            }
            transaction.watched = keys
            transaction.step = -1
            askStamps(transaction, keys)
        }
    }

    private mutating func askStamps(_ transaction: RESPTransaction, _ watched: [WatchedKey]) {
        transaction.parts = watched.map {
            RESPTransaction.Part(shard: shard(of: $0), words: [])
        }
        guard let facts = resp.facts(of: .watch) else { return }
        let isWatch = transaction.kind == .watch
        transaction.isSending = true
        for number in watched.indices {
            // If no slot is free for the reply, the key counts as changed.
            guard let slot = replySlots.reserve(for: isWatch ? .lockRequest : .lockOwner) else {
                continue
            }
            let ticket = awaitReply(RESPTransaction.partSlot + number, of: transaction, in: slot)
            transaction.pending += 1
            var context = RESPContext(table: watched[number].table)
            context.caller = transaction.caller
            context.transaction = transaction.id
            context.step = .stamp
            PackedCommand([Array("watch".utf8), watched[number].key]).withWords { words in
                post(facts, words, context, to: transaction.parts[number].shard, ticket: ticket)
            }
        }
        transaction.isSending = false
        continueTransaction(transaction)
    }

    /// Sends the commands that can be sent now, and ends the transaction once all replies have
    /// arrived.
    mutating func continueTransaction(_ transaction: RESPTransaction) {
        invariant(!transaction.hasEnded, "a transaction continues after its end")
        // The transaction may have ended on return.
        let first = transaction.queue.entries.first
        let command = transaction.kind == .single ? first?.facts.command : nil
        let caller = first?.context.caller ?? transaction.caller
        let start = Clock.ticks()
        defer { charge(caller, since: start, for: command ?? .exec) }
        if transaction.weighing != nil {
            guard weigh(transaction), admit(transaction) else { return }
            let watched = transaction.watched
            if !watched.isEmpty {
                transaction.step = -1
                return askStamps(transaction, watched)
            }
        }
        if transaction.step == -1 {
            guard transaction.pending == 0 else { return }
            guard handleStamps(transaction) else { return }
        }
        invariant(
            transaction.lockedCount == transaction.lockSets.count,
            "a transaction runs without all its locks")
        transaction.isSending = true
        let count = transaction.queue.entries.count
        if transaction.next < count, isAbandoned(transaction) {
            transaction.isAbandoned = true
            transaction.next = count
        }
        sending: while transaction.next < count {
            let number = transaction.next
            let entry = transaction.queue.entries[number]
            let queue = transaction.queue
            var isDone = true
            if let refusal = lateRefusal(transaction, entry.facts) {
                transaction.replies[number] = RESPText.error(refusal)
            } else {
                isDone = queue.withWords(number) { sendOne(transaction, number, entry, $0) }
            }
            if isDone { transaction.next += 1 }
            if transaction.next < count, isShareOver() {
                // If a reply is pending, its arrival continues the transaction.
                if transaction.pending == 0 { pause(transaction) }
                break sending
            }
            if isDone { continue }
            if transaction.pending > 0 || transaction.isStalled {
                break sending
            }
            // Otherwise all parts ran on this shard, and their replies have already arrived.
        }
        transaction.isSending = false
        if transaction.next == count, transaction.pending == 0, !transaction.isStalled {
            finish(transaction)
        }
    }

    /// Whether the client is gone before the transaction has written anything. The remaining
    /// commands are then skipped, so that others get the locks.
    private mutating func isAbandoned(_ transaction: RESPTransaction) -> Bool {
        if transaction.hasBegunWriting { return false }
        guard let connection = connection(of: transaction.ticket) else { return true }
        return connection.flags.contains(.peerEnded)
            && turn.nowMs &- transaction.lockedSinceMs > Self.halfOpenMsMax
    }

    /// Why a command of a running MULTI is refused: it does far more than the weighing foresaw. A
    /// write is refused only to protect the disk, as when the disk is full.
    private mutating func lateRefusal(
        _ transaction: RESPTransaction, _ facts: CommandFacts
    ) -> StaticString? {
        guard transaction.kind == .exec && transaction.step == 0,
            transaction.batches == nil, !transaction.lockSets.isEmpty
        else { return nil }
        if facts.mayJournalMuch, store.isHeldBack(transaction.caller, isMidway: true) {
            return Store.heldBack
        }
        guard facts.flags.contains(.readonly),
            turn.nowMs &- transaction.lockedSinceMs > Self.readingMsMax
        else { return nil }
        return "ERR the transaction has held its locks for too long and may not read more"
    }

    /// Sends one command of the transaction. False: it must wait for pending replies.
    private mutating func sendOne(
        _ transaction: RESPTransaction, _ number: Int,
        _ entry: CommandQueue.Entry, _ words: RESPWords
    ) -> Bool {
        var context = entry.context
        context.transaction = transaction.id
        context.isWeighed = transaction.kind == .exec && !transaction.queue.runsScripts
        if entry.facts.flags.contains(.write) {
            transaction.hasBegunWriting = true
        }
        // An earlier FUNCTION may still be on its way to another shard.
        if entry.facts.command == .function, transaction.pending > 0 { return false }
        if entry.facts.command.runsScript {
            return sendScript(transaction, number, entry, words)
        }
        if isDivided(entry.facts, words) {
            return sendDivided(transaction, number, entry, context, words)
        }
        return sendOne(transaction, number, entry, context, words)
    }

    mutating func sendOne(
        _ transaction: RESPTransaction, _ number: Int,
        _ entry: CommandQueue.Entry, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        switch reach(of: entry.facts, words, context) {
        case .here where !entry.facts.hasKeys && !worksOnRecords(entry.facts):
            answerHere(transaction, number, entry, words)
            return true
        case .here: return sendWhole(transaction, number, entry, context, words, self.number)
        case .shard(let target):
            return sendWhole(transaction, number, entry, context, words, target)
        case .many:
            // The parts depend on the effects of earlier commands, and later commands on the
            // effects of the parts.
            guard transaction.pending == 0 else { return false }
            // The parts of a step are sent together or not at all.
            guard replySlots.admits(.lockOwner, count: nodeState.shardCount) else {
                stall(transaction)
                return false
            }
            return sendParts(transaction, number, entry.facts, context, words)
        }
    }

    /// Whether a command without key arguments works on the shard's records, not on the session.
    private func worksOnRecords(_ facts: CommandFacts) -> Bool {
        switch facts.command {
        case .scan, .keys, .flushdb, .flushall, .function: true
        default: false
        }
    }

    private mutating func sendWhole(
        _ transaction: RESPTransaction, _ number: Int,
        _ entry: CommandQueue.Entry, _ context: RESPContext, _ words: RESPWords, _ target: Int
    ) -> Bool {
        let mayBeLong = entry.facts.flags.contains(.walks) || entry.facts.command == .keys
        var window = Self.windowMax
        if entry.facts.flags.contains(.costly) { window = Self.costlyWindowMax }
        if mayBeLong { window = Self.longWindowMax }
        guard transaction.pending < window else { return false }
        guard let slot = replySlots.reserve(for: .lockOwner) else {
            stall(transaction)
            return false
        }
        let ticket = awaitReply(number, of: transaction, in: slot)
        transaction.pending += 1
        post(entry.facts, words, context, to: target, ticket: ticket)
        return true
    }

    /// Executes a command without keys on the coordinator itself.
    private mutating func answerHere(
        _ transaction: RESPTransaction, _ number: Int,
        _ entry: CommandQueue.Entry, _ words: RESPWords
    ) {
        let state = respState
        let start = resp.out.count
        resp.out.version = entry.context.version
        switch entry.facts.command {
        case .unwatch: resp.out.ok()
        case .select, .client, .hello, .acl:
            if let connection = connection(of: transaction.ticket), let session = connection.resp {
                sessionCommand(connection, session, entry.facts, words)
            } else {
                resp.out.ok()
            }
        default:
            scratch.isInTransaction = transaction.kind == .exec
            execute(entry.facts, words, entry.context, into: &state.value.out)
            scratch.isInTransaction = false
        }
        let reply = unsafe resp.out.written.bytes.extracting(droppingFirst: start)
        let parts = Self.parts(resp.out, from: start)
        if parts.isEmpty {
            transaction.replies[number] = keep(reply, of: transaction, isNeeded: false)
        } else {
            transaction.longReplies[number] = LongText(Array(reply), parts)
        }
        resp.out.rewind(to: start)
    }

    // MARK: Watched keys

    /// Handles the stamps of the watched keys: WATCH stores them, EXEC compares them. False: a key
    /// has changed, and the transaction was aborted.
    private mutating func handleStamps(_ transaction: RESPTransaction) -> Bool {
        let watched = transaction.watched
        let stamps = transaction.parts.map { part in
            RESPText.bulkNumber(part.reply)
        }
        let refusal = firstError(transaction)
        transaction.parts = []
        transaction.step = 0
        if transaction.kind == .watch {
            if let refusal {
                transaction.replies[0] = refusal
                transaction.next = 1
                return true
            }
            if let session = connection(of: transaction.ticket)?.resp {
                for number in watched.indices {
                    var one = watched[number]
                    one.stamp = stamps[number] ?? UInt64.max
                    sessions[session].watched.append(one)
                }
            }
            transaction.replies[0] = RESPText.ok
            transaction.next = 1
            return true
        }
        for number in watched.indices where stamps[number] != watched[number].stamp {
            abort(transaction)
            return false
        }
        return true
    }

    /// Ends a transaction without executing it, because a watched key has changed.
    private mutating func abort(_ transaction: RESPTransaction) {
        let version = transaction.queue.entries.first?.context.version ?? 2
        end(transaction, RESPText.nullArray(version: version))
    }

    // MARK: Ending

    private mutating func finish(_ transaction: RESPTransaction) {
        if transaction.isAbandoned {
            let refusal = "ERR the client has stopped sending, and others wait for the keys"
            return end(transaction, RESPText.error(refusal))
        }
        let isAlone = transaction.kind != .exec
        let reply = isAlone ? transaction.replies.first : nil
        guard !transaction.lasts.isEmpty else {
            return end(transaction, reply)
        }
        // The locks are held until the end record is as durable as `--fsync` promises. Otherwise
        // others could read writes that a crash still undoes.
        decide(transaction, reply)
    }

    /// Releases the locks, frees the transaction and replies to the client. Without `reply`, the
    /// replies to the single commands are sent.
    mutating func end(_ transaction: RESPTransaction, _ reply: [UInt8]?) {
        invariant(!transaction.hasEnded, "a transaction ends twice")
        invariant(transaction.pending == 0, "a transaction ends before its replies have arrived")
        invariant(!transaction.isStalled, "a transaction ends while it waits for the next turn")
        store.releaseJournalRoom(transaction.reservedBytes)
        endWriter(transaction)
        if transaction.leaseRound != 0 { unpinLease(for: transaction) }
        let waitsOn = transaction.waitsOn
        let isParked = transaction.isParked && connection(of: transaction.ticket) != nil
        if isParked { park(transaction) }
        for (shard, _) in transaction.lockSets {
            askRelease(transaction.id, of: shard)
        }
        let ticket = transaction.ticket
        let isMuted = transaction.isMuted
        if !isParked, let connection = connection(of: ticket) {
            countErrors(of: transaction, reply, connection)
        }
        resp.coordinated.remove(transaction.slotID)
        var replies = transaction.end()
        defer { replies.held.shrink(by: replies.held.count) }
        if isParked { return }
        leaveQueues(ticket, waitsOn)
        deliverInOrder(ticket) { shard, connection, _ in
            if connection.flags.contains(.logsRefusals), let reply {
                shard.logRefusal(connection, ticket, reply: reply.bytes)
            }
            if isMuted { return }
            let isSent =
                if let reply {
                    shard.append(connection, reply.bytes, isNeeded: true)
                } else {
                    shard.append(connection, replies: &replies)
                }
            if !isSent { shard.close(connection) }
        }
    }
}
