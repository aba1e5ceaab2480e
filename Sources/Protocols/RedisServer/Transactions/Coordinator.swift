import Buffers
import Journal
import Keyspace
import Machine
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The coordinator's side of transactions over several shards: lock the keys, check the watched
/// ones, execute the commands, release the locks. See docs/reference/transactions.md.
enum Coordinator {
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
    static func beginCoordinatedCommand(
        _ connection: Connection, _ session: RESPSessionID, metadata: CommandMetadata,
        arguments: RESPArguments, hasWaited: Bool = false, on shard: inout Shard
    ) -> Bool {
        if metadata.command == .mset || metadata.command == .msetnx, arguments.count % 2 == 0 {
            shard[.redis].out.writeWrongArityError(metadata.command)
            return true
        }
        if Scripting.hasOverdueScript(on: &shard) {
            shard[.redis].out.writeError(Scripting.busyScript)
            return true
        }
        guard let queue = makeQueue(session, metadata: metadata, arguments: arguments, hasWaited: hasWaited, on: &shard)
        else {
            shard.replyMemory.signalMemoryPressure()
            shard[.redis].out.writeError(RedisError.outOfClientMemory)
            return true
        }
        return beginTransaction(
            for: connection, kind: .single, queue: queue, watched: [], on: &shard)
    }

    /// A queue of one command; nil: client memory is full.
    private static func makeQueue(
        _ session: RESPSessionID, metadata: CommandMetadata, arguments: RESPArguments,
        hasWaited: Bool, on shard: inout Shard
    ) -> CommandQueue? {
        var context = shard[.redis].sessions[session].context
        context.hasWaited = hasWaited
        if KeyBatches.needsBatches(metadata, arguments),
            let arrived = shard[.redis].sessions[session].arriving
        {
            shard.replyMemory.dropUnusedTexts(for: CommandQueue.memoryCost(of: arrived))
            var queue = CommandQueue(heldBy: shard.makeMemoryReservation(for: context.caller))
            return unsafe queue.appendWithoutCopying(metadata, context: context, command: arrived)
                ? queue : nil
        }
        // A long command is copied for each shard that takes part, so its memory is counted.
        let isLong = arguments.packedBytes > ReplyMemory.inlineBytesMax
        var queue = CommandQueue(
            heldBy: isLong ? shard.makeMemoryReservation(for: context.caller) : nil)
        if isLong { shard.replyMemory.dropUnusedTexts(for: 2 * arguments.packedBytes) }
        return queue.append(metadata, context: context, arguments: arguments) ? queue : nil
    }

    /// Starts a transaction. False: the node is too busy now, and nothing was started.
    static func beginTransaction(
        for connection: Connection, kind: RESPTransaction.Kind, queue: CommandQueue,
        watched: [WatchedKey], on shard: inout Shard
    ) -> Bool {
        let state = unsafe shard.stateAddress(of: .redis)
        guard let slot = shard.replySlots.reserve(for: .request) else {
            guard shard[.redis].sessions.mustSend(connection) else { return false }
            shard[.redis].out.writeError(TransactionJournal.busyError)
            return true
        }
        var reservedBytes = 0
        if queue.writes {
            reservedBytes = TransactionEnd.encodedBytes(otherParticipants: shard.shardCount - 1)
            guard shard.store.reserveJournalSpace(reservedBytes) else {
                unsafe TransactionJournal.refuseForFullJournal(
                    kind, into: &state.pointee.out, on: &shard)
                return true
            }
        }
        Sessions.flushReplies(connection, on: &shard)
        guard connection.state == .open else {
            shard.store.releaseJournalSpace(reservedBytes)
            return true
        }
        let hasEarlierMail = connection.pendingCount > 0
        let ticket = shard.enqueuePendingReply(connection, format: [], in: slot, pauses: true)
        let id = shard.store.transactions.nextID()
        let transaction = RESPTransaction(
            id: id, kind: kind, ticket: ticket, queue: queue, watched: watched,
            heldReplies: HeldBytes(countedIn: shard.clientMemory, for: shard.tenant(of: connection))
        )
        register(transaction, on: &shard)
        transaction.reservedBytes = reservedBytes
        transaction.isMuted = shard[.redis].sessions.isMuted(connection)
        if let session = connection.resp {
            transaction.caller = shard[.redis].sessions[session].context.caller
        }
        if kind != .watch { prepareLocking(transaction, on: &shard) }
        // The transaction's messages have a line of their own, so they could overtake.
        let tenant = Tenant(transaction.caller)
        if hasEarlierMail, WaitingMail.Line.letsLocksOvertake(tenant) {
            shard.afterEarlierMail(of: tenant) { beginLocking(transaction, on: &$0) }
        } else {
            beginLocking(transaction, on: &shard)
        }
        return true
    }

    /// Keeps a new transaction until it ends.
    static func register(_ transaction: RESPTransaction, on shard: inout Shard) {
        guard let id = shard[.redis].coordinator.coordinated.insert(transaction) else {
            invariantBroken("more transactions than memory has room for")
        }
        transaction.slotID = id
    }

    private static func prepareLocking(_ transaction: RESPTransaction, on shard: inout Shard) {
        ClusterCommands.pinLease(for: transaction, on: &shard)
        transaction.lockSets = (0..<shard.shardCount).map {
            ($0, KeyLocks.LockSet())
        }
    }

    private static func beginLocking(_ transaction: RESPTransaction, on shard: inout Shard) {
        if transaction.kind == .watch {
            lockNextShard(transaction, on: &shard)
        } else {
            collectLockSets(transaction, on: &shard)
        }
    }

    /// Retries a blocked command. False: the journal has no space for the transaction's end record.
    static func retryTransaction(
        _ parked: ParkedCommand, ticket: UInt64, on shard: inout Shard
    ) -> Bool {
        let others = shard.shardCount - 1
        let reservedBytes =
            parked.queue.writes ? TransactionEnd.encodedBytes(otherParticipants: others) : 0
        guard reservedBytes == 0 || shard.store.reserveJournalSpace(reservedBytes) else {
            return false
        }
        let transaction = RESPTransaction(
            id: shard.store.transactions.nextID(), kind: .single, ticket: ticket,
            queue: parked.queue,
            watched: [],
            heldReplies: shard.makeMemoryReservation(for: parked.queue.entries[0].context.caller))
        register(transaction, on: &shard)
        transaction.reservedBytes = reservedBytes
        transaction.caller = parked.queue.entries[0].context.caller
        transaction.waitsUntilMs = parked.untilMs
        transaction.waitsOn = parked.shards
        prepareLocking(transaction, on: &shard)
        beginLocking(transaction, on: &shard)
        return true
    }

    // MARK: Locking

    /// Collects the keys of the transaction's commands by shard. There may be a million, so this
    /// can take several turns.
    private static func collectLockSets(_ transaction: RESPTransaction, on shard: inout Shard) {
        let queue = transaction.queue
        while transaction.scanned.command < queue.entries.count {
            let commandIndex = transaction.scanned.command
            let entry = queue.entries[commandIndex]
            let isAll = queue.withArguments(at: commandIndex) { arguments in
                collectLockSets(
                    transaction, metadata: entry.metadata, arguments: arguments,
                    context: entry.context, on: &shard)
            }
            if isAll { transaction.scanned = (commandIndex + 1, 0) }
            if transaction.scanned.command < queue.entries.count,
                !isAll || commandIndex & 31 == 31, shard.isTimeShareUsedUp()
            {
                return yieldUntilNextTurn(transaction, on: &shard)
            }
        }
        for one in transaction.watched {
            addLock(key: one.key.bytes, table: one.table, to: transaction, on: &shard)
        }
        transaction.scanned.command = .max
        transaction.lockSets.removeAll { $0.lockSet.isEmpty }
        lockNextShard(transaction, on: &shard)
    }

    /// Collects some of a command's keys. True: these were the last.
    private static func collectLockSets(
        _ transaction: RESPTransaction, metadata: CommandMetadata, arguments: RESPArguments,
        context: RESPContext, on shard: inout Shard
    ) -> Bool {
        if metadata.command.runsScript,
            !Scripting.locksOnlyDeclaredKeys(
                metadata, arguments, isAlone: transaction.kind == .single, on: &shard)
        {
            for index in transaction.lockSets.indices {
                transaction.lockSets[index].lockSet.isAll = true
            }
            return true
        }
        switch metadata.command {
        case .flushdb, .flushall:
            for index in transaction.lockSets.indices {
                transaction.lockSets[index].lockSet.isAll = true
            }
            return true
        case .object where arguments.count == 3:
            addLock(key: arguments[2], table: context.table, to: transaction, on: &shard)
            return true
        default: break
        }
        if transaction.scanned.argument == 0, arguments.count > keysPerStep {
            let shards = transaction.lockSets.count
            let keys = arguments.count / Int(max(1, metadata.keyStep)) / shards
            for index in transaction.lockSets.indices {
                guard
                    transaction.lockSets[index].lockSet.keys.reserveCapacityIncrementally(
                        keys + keys / 8)
                else { return false }
            }
        }
        var left = keysPerStep
        for index in metadata.keyIndices(in: arguments).dropping(
            before: transaction.scanned.argument)
        {
            guard left > 0 else {
                transaction.scanned.argument = index
                return false
            }
            left -= 1
            let isTarget = metadata.command == .copy && index == 2
            let table =
                isTarget
                ? Execution.targetTable(metadata, arguments, context: context, on: shard) : nil
            addLock(
                key: arguments[index], table: table ?? context.table, to: transaction, on: &shard)
        }
        if metadata.command == .move,
            let table = Execution.targetTable(metadata, arguments, context: context, on: shard)
        {
            addLock(key: arguments[1], table: table, to: transaction, on: &shard)
        }
        return true
    }

    private static func addLock(
        key: RawSpan, table: TableNumber, to transaction: RESPTransaction, on shard: inout Shard
    ) {
        let user = transaction.caller
        let commandIndex = transaction.scanned.command
        if user.isOrdinaryUser, !shard.store.mayLock(key, in: table, user: user) {
            // The command fails. It must not write even if the admin changes the rules meanwhile.
            if commandIndex < transaction.queue.entries.count {
                transaction.queue.denyWrites(at: commandIndex, to: user)
            }
            return
        }
        let target = shard.store.shard(of: key, in: table)
        let hash = shard.store.keyspace.hasher.hash(table, key)
        transaction.lockSets[target].lockSet.keys.insert(hash)
    }

    static func lockNextShard(_ transaction: RESPTransaction, on shard: inout Shard) {
        let lockedCount = transaction.lockedCount
        guard lockedCount < transaction.lockSets.count else {
            return didAcquireLocks(transaction, on: &shard)
        }
        // Those that wait for a first lock must leave slots for those that hold some already.
        guard
            let slot = lockedCount == 0
                ? shard.replySlots.reserve(for: .lockRequest)
                : shard.replySlots.reserveOrSpare(for: .lockRequest)
        else { return stallUntilReplyOrNextTurn(transaction, on: &shard) }
        let ticket = reserveReplyTicket(
            RESPTransaction.grantSlot, of: transaction, in: slot, on: &shard)
        let (target, lockSet) = transaction.lockSets[lockedCount]
        // All transactions lock the shards in one order, which rules out a deadlock.
        invariant(
            lockedCount == 0 || transaction.lockSets[lockedCount - 1].shard < target,
            "a transaction locks shards out of order")
        shard.requestLocks(
            lockSet, for: transaction.id, of: target, ticket: ticket, user: transaction.caller)
    }

    /// The ticket for one of a transaction's replies. `handleReply` gets its `index`.
    static func reserveReplyTicket(
        _ index: Int, of transaction: RESPTransaction, in slot: consuming SlotReservation,
        on shard: inout Shard
    ) -> UInt64 {
        unsafe shard.mail.pending.makeTicket(
            in: slot, for: .transaction(transaction.slotID.rawValue, slot: UInt32(index)))
    }

    /// Pauses a transaction until the next reply arrives, or until the next turn if no reply is
    /// pending.
    static func stallUntilReplyOrNextTurn(_ transaction: RESPTransaction, on shard: inout Shard) {
        guard transaction.pending == 0, !transaction.isStalled else { return }
        transaction.isStalled = true
        shard[.redis].coordinator.stalled.append(transaction)
    }

    /// Pauses a transaction that has used up its time. It continues in the next turn.
    static func yieldUntilNextTurn(_ transaction: RESPTransaction, on shard: inout Shard) {
        stallUntilReplyOrNextTurn(transaction, on: &shard)
        shard.transactions.hasUnfinishedWork = true
    }

    /// Continues the transactions that found no free reply slot or ran out of time. If this turn
    /// has no time for some of them, they go first in the next turn.
    @inline(__always)
    static func resumeTransactions(on shard: inout Shard) {
        shard.transactions.hasUnfinishedWork = false
        if shard.hasLocks { shard.resumeLockWaiters() }
        if !shard[.redis].coordinator.stalled.isEmpty { resumeStalledTransactions(on: &shard) }
    }

    @inline(never)
    private static func resumeStalledTransactions(on shard: inout Shard) {
        let stalled = shard[.redis].coordinator.stalled
        shard[.redis].coordinator.stalled.removeAll()
        let startNs = Clock.monotonicNs()
        shard.turn.shareStartNs = startNs
        for index in stalled.indices {
            guard !shard.isResumeBudgetUsedUp(since: startNs) else {
                shard[.redis].coordinator.stalled.insert(contentsOf: stalled[index...], at: 0)
                shard.transactions.hasUnfinishedWork = true
                break
            }
            let transaction = stalled[index]
            transaction.isStalled = false
            if transaction.scanned.command < transaction.queue.entries.count,
                transaction.kind != .watch
            {
                collectLockSets(transaction, on: &shard)
            } else if transaction.lockedCount < transaction.lockSets.count {
                lockNextShard(transaction, on: &shard)
            } else {
                continueTransaction(transaction, on: &shard)
            }
            shard.turn.shareStartNs = Clock.monotonicNs()
        }
    }

    /// Handles a reply: a lock grant, or the reply to a whole command or to a part of one.
    static func handleReply(
        _ transaction: RESPTransaction, slot: Int, reply: [UInt8], on shard: inout Shard
    ) {
        if slot == RESPTransaction.grantSlot {
            invariant(
                transaction.lockedCount < transaction.lockSets.count,
                "a lock was granted that nobody asked for")
            transaction.lockedCount += 1
            if !reply.isEmpty { transaction.locksForeignKeys = true }
            return lockNextShard(transaction, on: &shard)
        }
        invariant(transaction.pending > 0, "a transaction got a reply that it did not await")
        transaction.pending -= 1
        if transaction.costEstimate != nil {
            transaction.costEstimate?.addShardEstimate(reply)
        } else if slot >= RESPTransaction.partSlot {
            let part = slot - RESPTransaction.partSlot
            transaction.parts[part].reply = reply
        } else {
            transaction.replies[slot] = reply
        }
        if !transaction.isSending { continueWithinBudget(transaction, on: &shard) }
    }

    /// Replies never wait, but the work that follows them is the caller's.
    private static func continueWithinBudget(_ transaction: RESPTransaction, on shard: inout Shard)
    {
        let tenant = Tenant(transaction.caller)
        if shard.turn.isBusy, transaction.pending == 0,
            !shard.scheduling.scheduler.hasBudget(tenant)
        {
            return yieldUntilNextTurn(transaction, on: &shard)
        }
        shard.beginTimedStep()
        continueTransaction(transaction, on: &shard)
        shard.endTimedStep(of: tenant)
    }

    /// Stores a short reply until the transaction ends. If client memory is full, an error takes
    /// the place of the reply.
    static func retainReply(
        _ bytes: RawSpan, of transaction: RESPTransaction, isNeeded: Bool, on shard: inout Shard
    ) -> [UInt8] {
        if bytes.isEmpty { return [] }
        // The shortest replies are always stored: there is at most one for each queued command, and
        // the queue is limited.
        let isNeeded = isNeeded || bytes.count <= RESPTransaction.replyHeadBytes
        let isHeld = transaction.heldReplies.tryGrow(
            by: RESPTransaction.replyHeadBytes + bytes.count, isNeeded: isNeeded)
        guard isHeld else {
            shard.replyMemory.signalMemoryPressure()
            return RESPTransaction.outOfClientMemory
        }
        return Array(bytes)
    }

    // MARK: Executing

    /// All locks are granted. The cost of the commands is estimated first, and then the watched
    /// keys are checked.
    private static func didAcquireLocks(_ transaction: RESPTransaction, on shard: inout Shard) {
        transaction.lockedSinceMs = shard.turn.nowMs
        switch transaction.kind {
        case .single, .exec:
            transaction.costEstimate = CostEstimate()
            continueTransaction(transaction, on: &shard)
        case .watch:
            let queue = transaction.queue
            let table = queue.entries[0].context.table
            let keys = queue.withArguments(at: 0) { arguments in
                (1..<arguments.count).filter { arguments[$0].count <= Key.bytesMax }.map {
                    WatchedKey(table: table, key: Array(arguments[$0]), stamp: 0)
                }
            }
            transaction.watched = keys
            transaction.step = -1
            requestWatchStamps(transaction, watched: keys, on: &shard)
        }
    }

    private static func requestWatchStamps(
        _ transaction: RESPTransaction, watched: [WatchedKey], on shard: inout Shard
    ) {
        transaction.parts = watched.map {
            RESPTransaction.Part(shard: Multi.shardNumber(of: $0, on: &shard), argumentIndices: [])
        }
        guard let metadata = shard[.redis].metadata(of: .watch) else { return }
        let isWatch = transaction.kind == .watch
        transaction.isSending = true
        for index in watched.indices {
            // If no slot is free for the reply, the key counts as changed.
            guard let slot = shard.replySlots.reserve(for: isWatch ? .lockRequest : .lockOwner)
            else {
                continue
            }
            let ticket = reserveReplyTicket(
                RESPTransaction.partSlot + index, of: transaction, in: slot, on: &shard)
            transaction.pending += 1
            var context = RESPContext(table: watched[index].table)
            context.caller = transaction.caller
            context.transaction = transaction.id
            context.step = .stamp
            PackedCommand([Array("watch".utf8), watched[index].key]).withArguments { arguments in
                CommandMail.postCommand(
                    metadata, arguments, context: context, to: transaction.parts[index].shard,
                    ticket: ticket, on: &shard)
            }
        }
        transaction.isSending = false
        continueTransaction(transaction, on: &shard)
    }

    /// Sends the commands that can be sent now, and ends the transaction once all replies have
    /// arrived.
    static func continueTransaction(_ transaction: RESPTransaction, on shard: inout Shard) {
        invariant(!transaction.hasEnded, "a transaction continues after its end")
        // The transaction may have ended on return.
        let first = transaction.queue.entries.first
        let command = transaction.kind == .single ? first?.metadata.command : nil
        let caller = first?.context.caller ?? transaction.caller
        let start = Clock.cycleCount()
        defer { shard.chargeTime(to: caller, since: start, for: command ?? .exec) }
        if transaction.costEstimate != nil {
            guard CostEstimate.continueEstimating(transaction, on: &shard),
                CostEstimate.admitTransaction(transaction, on: &shard)
            else { return }
            let watched = transaction.watched
            if !watched.isEmpty {
                transaction.step = -1
                return requestWatchStamps(transaction, watched: watched, on: &shard)
            }
        }
        if transaction.step == -1 {
            guard transaction.pending == 0 else { return }
            guard storeOrCompareWatchStamps(transaction, on: &shard) else { return }
        }
        invariant(
            transaction.lockedCount == transaction.lockSets.count,
            "a transaction runs without all its locks")
        transaction.isSending = true
        let count = transaction.queue.entries.count
        if transaction.next < count, isAbandoned(transaction, on: &shard) {
            transaction.isAbandoned = true
            transaction.next = count
        }
        sending: while transaction.next < count {
            let commandIndex = transaction.next
            let entry = transaction.queue.entries[commandIndex]
            var isDone = true
            if let refusal = midwayRefusal(transaction, entry.metadata, on: &shard) {
                transaction.replies[commandIndex] = RESPText.error(refusal)
            } else {
                let stored = transaction.queue.storedArguments(at: commandIndex)
                isDone = stored.withArguments {
                    sendCommand(
                        transaction, at: commandIndex, entry: entry, arguments: $0, on: &shard)
                }
            }
            if isDone { transaction.next += 1 }
            if transaction.next < count, shard.isTimeShareUsedUp() {
                // If a reply is pending, its arrival continues the transaction.
                if transaction.pending == 0 { yieldUntilNextTurn(transaction, on: &shard) }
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
            commit(transaction, on: &shard)
        }
    }

    /// Whether the client is gone before the transaction has written anything. The remaining
    /// commands are then skipped, so that others get the locks.
    private static func isAbandoned(_ transaction: RESPTransaction, on shard: inout Shard) -> Bool {
        if transaction.hasBegunWriting { return false }
        guard let connection = shard.connection(ofTicket: transaction.ticket) else { return true }
        return connection.flags.contains(.peerEnded)
            && shard.turn.nowMs &- transaction.lockedSinceMs > Shard.halfOpenMsMax
    }

    /// Why a command of a running MULTI is refused: it does far more than was estimated. A
    /// write is refused only to protect the disk, as when the disk is full.
    private static func midwayRefusal(
        _ transaction: RESPTransaction, _ metadata: CommandMetadata, on shard: inout Shard
    ) -> StaticString? {
        guard transaction.kind == .exec && transaction.step == 0,
            transaction.batches == nil, !transaction.lockSets.isEmpty
        else { return nil }
        if metadata.mayJournalMuch, shard.store.isThrottled(transaction.caller, isMidway: true) {
            return Store.throttledError
        }
        guard metadata.flags.contains(.readonly),
            shard.turn.nowMs &- transaction.lockedSinceMs > readingMsMax
        else { return nil }
        return "ERR the transaction has held its locks for too long and may not read more"
    }

    /// Sends one command of the transaction. False: it must wait for pending replies.
    private static func sendCommand(
        _ transaction: RESPTransaction, at commandIndex: Int, entry: CommandQueue.Entry,
        arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        var context = entry.context
        context.transaction = transaction.id
        context.isCostEstimated = transaction.kind == .exec && !transaction.queue.runsScripts
        if entry.metadata.flags.contains(.write) {
            transaction.hasBegunWriting = true
        }
        // An earlier FUNCTION may still be on its way to another shard.
        if entry.metadata.command == .function, transaction.pending > 0 { return false }
        if entry.metadata.command.runsScript {
            return Scripting.continueScript(
                transaction, at: commandIndex, entry: entry, arguments: arguments, on: &shard)
        }
        if KeyBatches.needsBatches(entry.metadata, arguments) {
            return KeyBatches.continueBatches(
                transaction, at: commandIndex, entry: entry, context: context, arguments: arguments,
                on: &shard)
        }
        return routeCommand(
            transaction, at: commandIndex, entry: entry, context: context, arguments: arguments,
            on: &shard)
    }

    static func routeCommand(
        _ transaction: RESPTransaction, at commandIndex: Int, entry: CommandQueue.Entry,
        context: RESPContext, arguments: RESPArguments, on shard: inout Shard
    ) -> Bool {
        switch Dispatch.route(
            of: entry.metadata, arguments: arguments, context: context, on: &shard)
        {
        case .here where !entry.metadata.hasKeys && !isKeylessRecordCommand(entry.metadata):
            executeLocally(
                transaction, at: commandIndex, entry: entry, arguments: arguments, on: &shard)
            return true
        case .here:
            return sendWholeCommand(
                transaction, at: commandIndex, entry: entry, context: context, arguments: arguments,
                target: shard.shardIndex, on: &shard)
        case .shard(let target):
            return sendWholeCommand(
                transaction, at: commandIndex, entry: entry, context: context, arguments: arguments,
                target: target, on: &shard)
        case .many:
            // The parts depend on the effects of earlier commands, and later commands on the
            // effects of the parts.
            guard transaction.pending == 0 else { return false }
            // The parts of a step are sent together or not at all.
            guard shard.replySlots.hasFreeSlots(.lockOwner, count: shard.shardCount) else {
                stallUntilReplyOrNextTurn(transaction, on: &shard)
                return false
            }
            let queued = QueuedCommand(
                index: commandIndex, metadata: entry.metadata, context: context,
                arguments: arguments)
            return CommandParts.continueCommand(queued, in: transaction, on: &shard)
        }
    }

    /// Whether a command without key arguments works on the shard's records, not on the session.
    private static func isKeylessRecordCommand(_ metadata: CommandMetadata) -> Bool {
        switch metadata.command {
        case .scan, .keys, .flushdb, .flushall, .function: true
        default: false
        }
    }

    private static func sendWholeCommand(
        _ transaction: RESPTransaction, at commandIndex: Int, entry: CommandQueue.Entry,
        context: RESPContext, arguments: RESPArguments, target: Int, on shard: inout Shard
    ) -> Bool {
        let mayBeLong =
            entry.metadata.flags.contains(.scansValue) || entry.metadata.command == .keys
        var window = windowMax
        if entry.metadata.flags.contains(.costly) { window = costlyWindowMax }
        if mayBeLong { window = longWindowMax }
        guard transaction.pending < window else { return false }
        guard let slot = shard.replySlots.reserve(for: .lockOwner) else {
            stallUntilReplyOrNextTurn(transaction, on: &shard)
            return false
        }
        let ticket = reserveReplyTicket(commandIndex, of: transaction, in: slot, on: &shard)
        transaction.pending += 1
        CommandMail.postCommand(
            entry.metadata, arguments, context: context, to: target, ticket: ticket, on: &shard)
        return true
    }

    /// Executes a command without keys on the coordinator itself.
    private static func executeLocally(
        _ transaction: RESPTransaction, at commandIndex: Int, entry: CommandQueue.Entry,
        arguments: RESPArguments, on shard: inout Shard
    ) {
        let state = unsafe shard.stateAddress(of: .redis)
        let start = shard[.redis].out.count
        shard[.redis].out.version = entry.context.version
        switch entry.metadata.command {
        case .unwatch: shard[.redis].out.writeOK()
        case .select, .client, .hello, .acl:
            if let connection = shard.connection(ofTicket: transaction.ticket),
                let session = connection.resp
            {
                SessionCommands.handleSessionCommand(
                    connection, session, metadata: entry.metadata, arguments: arguments, on: &shard)
            } else {
                shard[.redis].out.writeOK()
            }
        default:
            shard[.redis].scratch.isInTransaction = transaction.kind == .exec
            unsafe Execution.execute(
                entry.metadata, arguments, context: entry.context, into: &state.pointee.out,
                on: &shard)
            shard[.redis].scratch.isInTransaction = false
        }
        let reply = unsafe shard[.redis].out.written.bytes.extracting(droppingFirst: start)
        let parts = LongReplies.referencedParts(of: shard[.redis].out, from: start)
        if parts.isEmpty {
            transaction.replies[commandIndex] = retainReply(
                reply, of: transaction, isNeeded: false, on: &shard)
        } else {
            transaction.longReplies[commandIndex] = LongText(Array(reply), parts)
        }
        shard[.redis].out.rewind(to: start)
    }

    // MARK: Watched keys

    /// Handles the stamps of the watched keys: WATCH stores them, EXEC compares them. False: a key
    /// has changed, and the transaction was aborted.
    private static func storeOrCompareWatchStamps(
        _ transaction: RESPTransaction, on shard: inout Shard
    ) -> Bool {
        let watched = transaction.watched
        let stamps = transaction.parts.map { part in
            RESPText.parseBulkNumber(part.reply)
        }
        let refusal = CommandParts.firstError(in: transaction)
        transaction.parts = []
        transaction.step = 0
        if transaction.kind == .watch {
            if let refusal {
                transaction.replies[0] = refusal
                transaction.next = 1
                return true
            }
            if let session = shard.connection(ofTicket: transaction.ticket)?.resp {
                for index in watched.indices {
                    let one = watched[index]
                    shard[.redis].sessions[session].multi.watch([
                        WatchedKey(table: one.table, key: one.key, stamp: stamps[index] ?? .max)
                    ])
                }
            }
            transaction.replies[0] = RESPText.ok
            transaction.next = 1
            return true
        }
        for index in watched.indices where stamps[index] != watched[index].stamp {
            abort(transaction, on: &shard)
            return false
        }
        return true
    }

    /// Ends a transaction without executing it, because a watched key has changed.
    private static func abort(_ transaction: RESPTransaction, on shard: inout Shard) {
        let version = transaction.queue.entries.first?.context.version ?? 2
        releaseAndReply(transaction, reply: RESPText.nullArray(version: version), on: &shard)
    }

    // MARK: Ending

    private static func commit(_ transaction: RESPTransaction, on shard: inout Shard) {
        if transaction.isAbandoned {
            let refusal = "ERR the client has stopped sending, and others wait for the keys"
            return releaseAndReply(transaction, reply: RESPText.error(refusal), on: &shard)
        }
        let isAlone = transaction.kind != .exec
        let reply = isAlone ? transaction.replies.first : nil
        guard !transaction.lastPositions.isEmpty else {
            return releaseAndReply(transaction, reply: reply, on: &shard)
        }
        // The locks are held until the end record is as durable as `--fsync` promises. Otherwise
        // others could read writes that a crash still undoes.
        TransactionJournal.writeCommitRecord(transaction, reply: reply, on: &shard)
    }

    /// Releases the locks, frees the transaction and replies to the client. Without `reply`, the
    /// replies to the single commands are sent.
    static func releaseAndReply(
        _ transaction: RESPTransaction, reply: [UInt8]?, on shard: inout Shard
    ) {
        invariant(!transaction.hasEnded, "a transaction ends twice")
        invariant(transaction.pending == 0, "a transaction ends before its replies have arrived")
        invariant(!transaction.isStalled, "a transaction ends while it waits for the next turn")
        shard.store.releaseJournalSpace(transaction.reservedBytes)
        CostEstimate.unregisterWriter(transaction, on: &shard)
        if transaction.leaseRound != 0 { ClusterCommands.unpinLease(for: transaction, on: &shard) }
        let waitsOn = transaction.waitsOn
        let isParked = transaction.isParked && shard.connection(ofTicket: transaction.ticket) != nil
        if isParked { Blocking.parkBlockedCommand(transaction, on: &shard) }
        for (shardIndex, _) in transaction.lockSets {
            shard.requestLockRelease(transaction.id, of: shardIndex)
        }
        let ticket = transaction.ticket
        let isMuted = transaction.isMuted
        if !isParked, let connection = shard.connection(ofTicket: ticket) {
            ErrorCounting.countErrors(of: transaction, reply: reply, for: connection, on: &shard)
        }
        shard[.redis].coordinator.coordinated.remove(transaction.slotID)
        var replies = transaction.takeReplies()
        defer { replies.held.shrink(by: replies.held.count) }
        if isParked { return }
        Blocking.leaveWaitQueues(ticket, shards: waitsOn, on: &shard)
        shard.deliverReplyInOrder(ticket) { shard, connection, _ in
            if connection.flags.contains(.logsRefusals), let reply {
                RefusedCommands.logRefusal(
                    connection, ticket: ticket, reply: reply.bytes, on: &shard)
            }
            if isMuted { return }
            let isSent =
                if let reply {
                    shard.appendOutput(connection, reply.bytes, isNeeded: true)
                } else {
                    LongReplies.appendExecReplies(to: connection, replies: &replies, on: &shard)
                }
            if !isSent { shard.close(connection) }
        }
    }
}
