import Buffers
import Journal
import Keyspace
import Machine
import RedisCommands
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
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ facts: CommandFacts,
        _ words: RESPWords
    ) -> Bool {
        if facts.command == .mset || facts.command == .msetnx, words.count % 2 == 0 {
            unsafe resp.out.wrongArity(facts.command)
            return true
        }
        if hasOverdueScript {
            unsafe resp.out.error(Self.busyScript)
            return true
        }
        guard let queue = unsafe makeQueue(session, facts, words) else {
            replyMemory.callForRoom()
            unsafe resp.out.error(RedisError.outOfRoom)
            return true
        }
        return begin(line, .single, queue, watched: [])
    }

    /// A queue of one command; nil: client memory is full.
    private mutating func makeQueue(
        _ session: UnsafeMutablePointer<RESPSession>, _ facts: CommandFacts, _ words: RESPWords
    ) -> CommandQueue? {
        let context = unsafe session.pointee.context
        if isDivided(facts, words), let arrived = unsafe session.pointee.arriving {
            replyMemory.dropUnusedTexts(for: CommandQueue.bytes(adopting: arrived))
            var queue = CommandQueue(heldBy: memory(for: context.asker))
            return queue.adopt(facts, context, arrived) ? queue : nil
        }
        // A long command is copied for each shard that takes part, so its memory is counted.
        let isLong = words.packedBytes > ReplyMemory.inlineBytesMax
        var queue = CommandQueue(heldBy: isLong ? memory(for: context.asker) : nil)
        if isLong { replyMemory.dropUnusedTexts(for: 2 * words.packedBytes) }
        return queue.append(facts, context, words) ? queue : nil
    }

    /// Starts a transaction. False: the node is too busy now, and nothing was started.
    mutating func begin(
        _ line: Line, _ kind: RESPTransaction.Kind, _ queue: CommandQueue,
        watched: [WatchedKey]
    ) -> Bool {
        let state = respState
        guard mail.pending.hasFreeForRequest else {
            guard unsafe resp.mustSend else { return false }
            unsafe resp.out.error(Self.busy)
            return true
        }
        var reservedBytes = 0
        if queue.writes {
            reservedBytes = TransactionEnd.bytes(others: nodeState.shardCount - 1)
            guard store.reserveJournal(reservedBytes) else {
                unsafe refuseUnjournaled(kind, into: &state.value.out)
                return true
            }
        }
        flushReplies(line)
        guard line.state == .open else {
            store.releaseJournalRoom(reservedBytes)
            return true
        }
        let ticket = awaitAnswer(line, [], pauses: true)
        let id = store.nextTransaction()
        let transaction = RESPTransaction(
                id: id, kind: kind, ticket: ticket, queue: queue, watched: watched,
                heldReplies: HeldBytes(countedIn: clientMemory, for: payer(of: line)))
register(transaction)
        unsafe transaction.reservedBytes = reservedBytes
        unsafe transaction.isMuted = unsafe resp.mutes
        if let session = unsafe line.resp {
            unsafe transaction.asker = unsafe session.pointee.context.asker
        }
        if kind == .watch {
            unsafe lockNext(transaction)
        } else {
            unsafe beginLocking(transaction)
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

    private mutating func beginLocking(_ transaction: RESPTransaction) {
        unsafe pinLease(for: transaction)
        unsafe transaction.lockSets = (0..<nodeState.shardCount).map {
            ($0, KeyLocks.LockSet())
        }
        unsafe findLockSets(transaction)
    }

    /// Retries a blocked command. False: the journal has no room for the transaction's end record.
    mutating func begin(again parked: ParkedCommand, _ ticket: UInt64) -> Bool {
        let others = nodeState.shardCount - 1
        let reservedBytes = parked.queue.writes ? TransactionEnd.bytes(others: others) : 0
        guard reservedBytes == 0 || store.reserveJournal(reservedBytes) else { return false }
        let transaction = RESPTransaction(
                id: store.nextTransaction(), kind: .single, ticket: ticket, queue: parked.queue,
                watched: [], heldReplies: memory(for: parked.queue.entries[0].context.asker))
register(transaction)
transaction.reservedBytes = reservedBytes
        unsafe transaction.asker = parked.queue.entries[0].context.asker
        unsafe transaction.waitsUntilMs = parked.untilMs
        unsafe transaction.waitsOn = parked.shards
        unsafe beginLocking(transaction)
        return true
    }

    // MARK: Locking

    /// Collects the keys of the transaction's commands by shard. There may be a million, so this
    /// can take several turns.
    private mutating func findLockSets(_ transaction: RESPTransaction) {
        let queue = unsafe transaction.queue
        while unsafe transaction.scanned.command < queue.entries.count {
            let number = unsafe transaction.scanned.command
            let entry = queue.entries[number]
            let isAll = queue.withWords(number) { words in
                unsafe findLockSets(transaction, entry.facts, words, entry.context)
            }
            if isAll { unsafe transaction.scanned = (number + 1, 0) }
            if unsafe transaction.scanned.command < queue.entries.count,
                !isAll || number & 31 == 31, isShareOver()
            {
                return unsafe pause(transaction)
            }
        }
        for one in unsafe transaction.watched {
            unsafe one.key.withUnsafeBytes { unsafe addLock($0, one.table, transaction) }
        }
        unsafe transaction.scanned.command = .max
        unsafe transaction.lockSets.removeAll { $0.lockSet.isEmpty }
        unsafe lockNext(transaction)
    }

    /// Collects some of a command's keys. True: these were the last.
    private mutating func findLockSets(
        _ transaction: RESPTransaction, _ facts: CommandFacts,
        _ words: RESPWords, _ context: RESPContext
    ) -> Bool {
        if facts.command.runsScript,
            unsafe !locksDeclaredKeys(
                facts, words, isAlone: transaction.kind == .single)
        {
            for shard in unsafe transaction.lockSets.indices {
                unsafe transaction.lockSets[shard].lockSet.isAll = true
            }
            return true
        }
        switch facts.command {
        case .flushdb, .flushall:
            for shard in unsafe transaction.lockSets.indices {
                unsafe transaction.lockSets[shard].lockSet.isAll = true
            }
            return true
        case .object where words.count == 3:
            unsafe addLock(words[2], context.table, transaction)
            return true
        default: break
        }
        if unsafe transaction.scanned.word == 0, words.count > Self.keysPerStep {
            let shards = unsafe transaction.lockSets.count
            let keys = words.count / Int(max(1, facts.keyStep)) / shards
            for shard in unsafe transaction.lockSets.indices {
                guard
                    unsafe transaction.lockSets[shard].lockSet.keys.reserve(keys + keys / 8)
                else { return false }
            }
        }
        var left = Self.keysPerStep
        for place in unsafe facts.keys(words).dropped(before: transaction.scanned.word) {
            guard left > 0 else {
                unsafe transaction.scanned.word = place
                return false
            }
            left -= 1
            let isTarget = facts.command == .copy && place == 2
            let table = isTarget ? targetTable(facts, words, context) : nil
            unsafe addLock(words[place], table ?? context.table, transaction)
        }
        if facts.command == .move, let table = targetTable(facts, words, context) {
            unsafe addLock(words[1], table, transaction)
        }
        return true
    }

    private mutating func addLock(
        _ key: UnsafeRawBufferPointer, _ table: TableNumber,
        _ transaction: RESPTransaction
    ) {
        let (user, number) = unsafe (transaction.asker, transaction.scanned.command)
        if user.isOrdinaryUser, unsafe !mayLock(key, table, user) {
            // The command fails. It must not write even if the admin changes the rules meanwhile.
            if unsafe number < transaction.queue.entries.count {
                unsafe transaction.queue.entries[number].context.asker = user.adding(
                    .writesNothing)
            }
            return
        }
        let shard = unsafe store.shard(of: key, in: table)
        let hash = unsafe store.keyspace.hashing.hash(table, key)
        unsafe transaction.lockSets[shard].lockSet.keys.insert(hash)
    }

    mutating func lockNext(_ transaction: RESPTransaction) {
        let lockedCount = unsafe transaction.lockedCount
        guard unsafe lockedCount < transaction.lockSets.count else {
            return unsafe locksGranted(transaction)
        }
        guard mail.pending.hasFree(PendingReplies.keptForLockOwners + 1) else {
            return unsafe stall(transaction)
        }
        guard
            let ticket = unsafe takePlace(transaction, RESPTransaction.grantSlot)
        else { return }
        let (shard, lockSet) = unsafe transaction.lockSets[lockedCount]
        unsafe requestLocks(
            lockSet, for: transaction.id, of: shard, ticket: ticket,
            user: transaction.asker)
    }

    /// Reserves a slot for a pending reply. If none is free, the transaction tries again next turn.
    mutating func takePlace(
        _ transaction: RESPTransaction, _ slot: Int
    ) -> UInt64? {
        guard mail.pending.hasFree else {
            unsafe stall(transaction)
            return nil
        }
        return unsafe mail.pending.ticket(for: .transaction(transaction.slotID, slot: UInt32(slot)))
    }

    /// Pauses a transaction until the next reply arrives, or until the next turn if no reply is
    /// pending.
    mutating func stall(_ transaction: RESPTransaction) {
        guard unsafe transaction.pending == 0, unsafe !transaction.isStalled
        else { return }
        unsafe transaction.isStalled = true
        unsafe resp.stalled.append(transaction)
    }

    /// Pauses a transaction that has used up its time. It continues in the next turn.
    mutating func pause(_ transaction: RESPTransaction) {
        unsafe stall(transaction)
        unsafe resp.continues = true
    }

    /// Whether a transaction ran out of time in the last turn before it was done.
    var hasTransactionWork: Bool { mutating get { unsafe resp.continues } }

    /// Continues the transactions that found no free reply slot or ran out of time. If this turn
    /// has no time for some of them, they go first in the next turn.
    @inline(__always)
    mutating func resumeTransactions() {
        unsafe resp.continues = false
        if hasLocks { continueUnlocked() }
        if unsafe !resp.stalled.isEmpty { resumeStalledTransactions() }
    }

    @inline(never)
    private mutating func resumeStalledTransactions() {
        let stalled = unsafe resp.stalled
        unsafe resp.stalled.removeAll()
        let startNs = Clock.monotonicNs()
        turn.shareStartNs = startNs
        for place in unsafe stalled.indices {
            guard !isTurnOver(since: startNs) else {
                unsafe resp.stalled.insert(contentsOf: stalled[place...], at: 0)
                unsafe resp.continues = true
                break
            }
            let transaction = unsafe stalled[place]
            unsafe transaction.isStalled = false
            if unsafe transaction.scanned.command < transaction.queue.entries.count,
                unsafe transaction.kind != .watch
            {
                unsafe findLockSets(transaction)
            } else if unsafe transaction.lockedCount < transaction.lockSets.count {
                unsafe lockNext(transaction)
            } else {
                unsafe continueTransaction(transaction)
            }
            turn.shareStartNs = Clock.monotonicNs()
        }
    }

    /// Handles a reply: a lock grant, or the reply to a whole command or to a part of one.
    mutating func transactionReplied(
        _ transaction: RESPTransaction, _ slot: Int, _ reply: [UInt8]
    ) {
        if slot == RESPTransaction.grantSlot {
            invariant(transaction.lockedCount < transaction.lockSets.count, "a lock was granted that nobody asked for")
unsafe transaction.lockedCount += 1
            if !reply.isEmpty { unsafe transaction.locksForeignKeys = true }
            return unsafe lockNext(transaction)
        }
        invariant(transaction.pending > 0, "a transaction got a reply that it did not await")
unsafe transaction.pending -= 1
        if unsafe transaction.weighing != nil {
            unsafe transaction.weighing?.add(reply)
        } else if slot >= RESPTransaction.partSlot {
            let part = slot - RESPTransaction.partSlot
            unsafe transaction.parts[part].reply = reply
        } else {
            unsafe transaction.replies[slot] = reply
        }
        if unsafe !transaction.isSending { unsafe continueTransaction(transaction) }
    }

    /// Stores a short reply until the transaction ends. If client memory is full, an error takes
    /// the place of the reply.
    mutating func keep(
        _ bytes: UnsafeRawBufferPointer, of transaction: RESPTransaction,
        isNeeded: Bool
    ) -> [UInt8] {
        if unsafe bytes.isEmpty { return [] }
        // The shortest replies are always stored: there is at most one for each queued command, and
        // the queue is limited.
        let isNeeded = isNeeded || bytes.count <= RESPTransaction.replyHeadBytes
        let isHeld = unsafe transaction.heldReplies.grow(
            by: RESPTransaction.replyHeadBytes + bytes.count, isNeeded: isNeeded)
        guard isHeld else {
            replyMemory.callForRoom()
            return RESPTransaction.outOfRoom
        }
        return unsafe Array(bytes)
    }

    // MARK: Executing

    /// All locks are granted. The commands are weighed first, and then the watched keys are checked.
    private mutating func locksGranted(_ transaction: RESPTransaction) {
        unsafe transaction.lockedSinceMs = turn.nowMs
        switch unsafe transaction.kind {
        case .single, .exec:
            unsafe transaction.weighing = Weighing()
            unsafe continueTransaction(transaction)
        case .watch:
            let queue = unsafe transaction.queue
            let table = queue.entries[0].context.table
            let keys = queue.withWords(0) { words in
                (1..<words.count).filter { unsafe words[$0].count <= Key.bytesMax }.map {
                    unsafe WatchedKey(table: table, key: Array(words[$0]), stamp: 0)
                }
            }
            unsafe transaction.watched = keys
            unsafe transaction.step = -1
            unsafe askStamps(transaction, keys)
        }
    }

    private mutating func askStamps(
        _ transaction: RESPTransaction, _ watched: [WatchedKey]
    ) {
        unsafe transaction.parts = watched.map {
            RESPTransaction.Part(shard: shard(of: $0), words: [])
        }
        guard let facts = unsafe resp.facts(of: .watch) else { return }
        let isWatch = unsafe transaction.kind == .watch
        unsafe transaction.isSending = true
        for number in watched.indices {
            // If no slot is free for the reply, the key counts as changed.
            guard mail.pending.hasFree(isWatch ? PendingReplies.keptForLockOwners + 1 : 1) else {
                continue
            }
            guard
                let ticket = unsafe takePlace(transaction, RESPTransaction.partSlot + number)
            else { continue }
            unsafe transaction.pending += 1
            var context = RESPContext(table: watched[number].table)
            context.asker = unsafe transaction.asker
            context.transaction = unsafe transaction.id
            context.step = .stamp
            PackedCommand([Array("watch".utf8), watched[number].key]).withWords { words in
                unsafe post(
                    facts, words, context, to: transaction.parts[number].shard,
                    ticket: ticket)
            }
        }
        unsafe transaction.isSending = false
        unsafe continueTransaction(transaction)
    }

    

    /// Sends the commands that can be sent now, and ends the transaction once all replies have
    /// arrived.
    mutating func continueTransaction(_ transaction: RESPTransaction) {
        invariant(!transaction.hasEnded, "a transaction continues after its end")
// The transaction may have ended on return.
        let first = unsafe transaction.queue.entries.first
        let command = unsafe transaction.kind == .single ? first?.facts.command : nil
        let (asker, start) = (
            unsafe first?.context.asker ?? transaction.asker, Clock.ticks()
        )
        defer { charge(asker, since: start, for: command ?? .exec) }
        if unsafe transaction.weighing != nil {
            guard unsafe weigh(transaction), unsafe admit(transaction) else { return }
            let watched = unsafe transaction.watched
            if !watched.isEmpty {
                unsafe transaction.step = -1
                return unsafe askStamps(transaction, watched)
            }
        }
        if unsafe transaction.step == -1 {
            guard unsafe transaction.pending == 0 else { return }
            guard unsafe handleStamps(transaction) else { return }
        }
        unsafe transaction.isSending = true
        let count = unsafe transaction.queue.entries.count
        if unsafe transaction.next < count, unsafe isAbandoned(transaction) {
            unsafe transaction.isAbandoned = true
            unsafe transaction.next = count
        }
        sending: while unsafe transaction.next < count {
            let number = unsafe transaction.next
            let entry = unsafe transaction.queue.entries[number]
            let queue = unsafe transaction.queue
            var isDone = true
            if let refusal = unsafe lateRefusal(transaction, entry.facts) {
                unsafe transaction.replies[number] = RESPText.error(refusal)
            } else {
                isDone = queue.withWords(number) { unsafe sendOne(transaction, number, entry, $0) }
            }
            if isDone { unsafe transaction.next += 1 }
            if unsafe transaction.next < count, isShareOver() {
                // If a reply is pending, its arrival continues the transaction.
                if unsafe transaction.pending == 0 { unsafe pause(transaction) }
                break sending
            }
            if isDone { continue }
            if unsafe transaction.pending > 0 || transaction.isStalled {
                break sending
            }
            // Otherwise all parts ran on this shard, and their replies have already arrived.
        }
        unsafe transaction.isSending = false
        if unsafe transaction.next == count, unsafe transaction.pending == 0,
            unsafe !transaction.isStalled
        {
            unsafe finish(transaction)
        }
    }

    /// Whether the client is gone before the transaction has written anything. The remaining
    /// commands are then skipped, so that others get the locks.
    private mutating func isAbandoned(
        _ transaction: RESPTransaction
    ) -> Bool {
        if unsafe transaction.hasBegunWriting { return false }
        guard let line = unsafe line(of: transaction.ticket) else { return true }
        return unsafe line.flags.contains(.peerEnded)
            && turn.nowMs &- transaction.lockedSinceMs > Self.halfOpenMsMax
    }

    /// Why a command of a running MULTI is refused: it does far more than the weighing foresaw. A
    /// write is refused only to protect the disk, as when the disk is full.
    private mutating func lateRefusal(
        _ transaction: RESPTransaction, _ facts: CommandFacts
    ) -> StaticString? {
        guard unsafe transaction.kind == .exec && transaction.step == 0,
            unsafe transaction.batches == nil, unsafe !transaction.lockSets.isEmpty
        else { return nil }
        if facts.mayJournalMuch, unsafe store.isHeldBack(transaction.asker, isMidway: true)
        {
            return Store.heldBack
        }
        guard facts.flags.contains(.readonly),
            unsafe turn.nowMs &- transaction.lockedSinceMs > Self.readingMsMax
        else { return nil }
        return "ERR the transaction has held its locks for too long and may not read more"
    }

    /// Sends one command of the transaction. False: it must wait for pending replies.
    private mutating func sendOne(
        _ transaction: RESPTransaction, _ number: Int,
        _ entry: CommandQueue.Entry, _ words: RESPWords
    ) -> Bool {
        var context = entry.context
        context.transaction = unsafe transaction.id
        context.isWeighed =
            unsafe transaction.kind == .exec && !transaction.queue.runsScripts
        if entry.facts.flags.contains(.write) {
            unsafe transaction.hasBegunWriting = true
        }
        // An earlier FUNCTION may still be on its way to another shard.
        if entry.facts.command == .function, unsafe transaction.pending > 0 { return false }
        if entry.facts.command.runsScript {
            return unsafe sendScript(transaction, number, entry, words)
        }
        if isDivided(entry.facts, words) {
            return unsafe sendDivided(transaction, number, entry, context, words)
        }
        return unsafe sendOne(transaction, number, entry, context, words)
    }

    mutating func sendOne(
        _ transaction: RESPTransaction, _ number: Int,
        _ entry: CommandQueue.Entry, _ context: RESPContext, _ words: RESPWords
    ) -> Bool {
        switch reach(of: entry.facts, words, context) {
        case .here where !entry.facts.hasKeys && !worksOnRecords(entry.facts):
            unsafe answerHere(transaction, number, entry, words)
            return true
        case .here: return unsafe sendWhole(transaction, number, entry, context, words, self.number)
        case .shard(let target):
            return unsafe sendWhole(transaction, number, entry, context, words, target)
        case .many:
            // The parts depend on the effects of earlier commands, and later commands on the
            // effects of the parts.
            guard unsafe transaction.pending == 0 else { return false }
            // The parts of a step are sent together or not at all.
            guard mail.pending.hasFree(nodeState.shardCount) else {
                unsafe stall(transaction)
                return false
            }
            return unsafe sendParts(transaction, number, entry.facts, context, words)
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
        let isCostly = entry.facts.flags.contains(.costly)
        let window =
            mayBeLong ? Self.longWindowMax : isCostly ? Self.costlyWindowMax : Self.windowMax
        guard unsafe transaction.pending < window,
            let ticket = unsafe takePlace(transaction, number)
        else { return false }
        unsafe transaction.pending += 1
        post(entry.facts, words, context, to: target, ticket: ticket)
        return true
    }

    /// Executes a command without keys on the coordinator itself.
    private mutating func answerHere(
        _ transaction: RESPTransaction, _ number: Int,
        _ entry: CommandQueue.Entry, _ words: RESPWords
    ) {
        let state = respState
        let start = unsafe resp.out.count
        unsafe resp.out.version = entry.context.version
        switch entry.facts.command {
        case .unwatch: unsafe resp.out.ok()
        case .select, .client, .hello, .acl:
            if let line = unsafe line(of: transaction.ticket),
                let session = unsafe line.resp
            {
                unsafe sessionCommand(line, session, entry.facts, words)
            } else {
                unsafe resp.out.ok()
            }
        default:
            scratch.isInTransaction = unsafe transaction.kind == .exec
            unsafe execute(entry.facts, words, entry.context, into: &state.value.out)
            scratch.isInTransaction = false
        }
        let reply = unsafe UnsafeRawBufferPointer(rebasing: resp.out.written[start...])
        let parts = unsafe Self.parts(resp.out, from: start)
        if parts.isEmpty {
            unsafe transaction.replies[number] = unsafe keep(
                reply, of: transaction, isNeeded: false)
        } else {
            unsafe transaction.longReplies[number] = LongText(Array(reply), parts)
        }
        unsafe resp.out.rewind(to: start)
    }

    // MARK: Watched keys

    /// Handles the stamps of the watched keys: WATCH stores them, EXEC compares them. False: a key
    /// has changed, and the transaction was aborted.
    private mutating func handleStamps(
        _ transaction: RESPTransaction
    ) -> Bool {
        let watched = unsafe transaction.watched
        let stamps = unsafe transaction.parts.map { part in
            RESPText.bulkNumber(part.reply)
        }
        let refusal = unsafe firstError(transaction)
        unsafe transaction.parts = []
        unsafe transaction.step = 0
        if unsafe transaction.kind == .watch {
            if let refusal {
                unsafe transaction.replies[0] = refusal
                unsafe transaction.next = 1
                return true
            }
            if let session = unsafe line(of: transaction.ticket)?.resp {
                for number in watched.indices {
                    var one = watched[number]
                    one.stamp = stamps[number] ?? UInt64.max
                    unsafe session.pointee.watched.append(one)
                }
            }
            unsafe transaction.replies[0] = RESPText.ok
            unsafe transaction.next = 1
            return true
        }
        for number in watched.indices where stamps[number] != watched[number].stamp {
            unsafe abort(transaction)
            return false
        }
        return true
    }

    /// Ends a transaction without executing it, because a watched key has changed.
    private mutating func abort(_ transaction: RESPTransaction) {
        let version = unsafe transaction.queue.entries.first?.context.version ?? 2
        unsafe end(transaction, RESPText.nullArray(version: version))
    }

    // MARK: Ending

    private mutating func finish(_ transaction: RESPTransaction) {
        if unsafe transaction.isAbandoned {
            let refusal = "ERR the client has stopped sending, and others wait for the keys"
            return unsafe end(transaction, RESPText.error(refusal))
        }
        let isAlone = unsafe transaction.kind != .exec
        let reply = unsafe isAlone ? transaction.replies.first : nil
        guard unsafe !transaction.lasts.isEmpty else {
            return unsafe end(transaction, reply)
        }
        // The locks are held until the end record is as durable as `--fsync` promises. Otherwise
        // others could read writes that a crash still undoes.
        unsafe decide(transaction, reply)
    }

    /// Releases the locks, frees the transaction and replies to the client. Without `reply`, the
    /// replies to the single commands are sent.
    mutating func end(
        _ transaction: RESPTransaction, _ reply: [UInt8]?
    ) {
        invariant(!transaction.hasEnded, "a transaction ends twice")
        invariant(transaction.pending == 0, "a transaction ends before its replies have arrived")
        invariant(!transaction.isStalled, "a transaction ends while it waits for the next turn")
        store.releaseJournalRoom(unsafe transaction.reservedBytes)
        unsafe endWriter(transaction)
        if unsafe transaction.leaseRound != 0 { unsafe unpinLease(for: transaction) }
        let waitsOn = unsafe transaction.waitsOn
        let isParked =
            unsafe transaction.isParked
            && line(of: transaction.ticket) != nil
        if isParked { unsafe park(transaction) }
        for (shard, _) in unsafe transaction.lockSets {
            unsafe askRelease(transaction.id, of: shard)
        }
        let (ticket, isMuted) = unsafe (transaction.ticket, transaction.isMuted)
        if !isParked, let line = line(of: ticket) {
            unsafe countErrors(of: transaction, reply, line)
        }
        resp.coordinated.remove(transaction.slotID)
        var replies = transaction.end()
        defer { replies.held.shrink(by: replies.held.count) }
        if isParked { return }
        leaveLines(ticket, waitsOn)
        deliver(ticket) { shard, line, _ in
            if line.flags.contains(.logsRefusals), let reply {
                unsafe reply.withUnsafeBytes { unsafe shard.logRefusal(line, ticket, reply: $0) }
            }
            if isMuted { return }
            let isSent =
                if let reply {
                    unsafe reply.withUnsafeBytes { unsafe shard.append(line, $0, isNeeded: true) }
                } else {
                    shard.append(line, replies: &replies)
                }
            if !isSent { shard.close(line) }
        }
    }
}
