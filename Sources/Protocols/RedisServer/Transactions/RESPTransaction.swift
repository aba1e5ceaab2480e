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

/// A transaction over several shards, as its coordinator sees it: MULTI/EXEC, or one command with
/// many keys. It locks the keys, checks the watched ones, executes the commands, and releases the
/// locks. See docs/reference/transactions.md.
///
/// This shard answers a request at once, so each call that sends one may enter the transaction again.
final class RESPTransaction {
    enum Kind {
        /// One command.
        case single
        case exec
        /// WATCH: reads the stamps of the keys and locks nothing.
        case watch
    }

    /// The stages, in their order. A writer that must wait for its turn returns to `locking`, and so
    /// does a script that needs more keys.
    private enum Stage {
        case collectingKeys, locking, estimating, readingStamps, running
        /// The client is gone, and the remaining commands were skipped.
        case abandoned
        /// The end record is not durable yet.
        case committing
        case ended
    }

    /// How many commands may be in flight.
    private static var windowMax: Int { 256 }
    /// The in-flight limit for commands that may be slow. It is lower because a sent command cannot
    /// be cancelled.
    private static var longWindowMax: Int { 4 }
    private static var costlyWindowMax: Int { 16 }
    /// How long a transaction may hold its locks and still start further reads.
    private static var readingMsMax: UInt64 { 10_000 }
    /// The same for a user's, while the changes of other nodes pile up behind locks.
    private static var hurriedReadingMsMax: UInt64 { 100 }
    /// Slots of the pending replies: a whole command has its number, parts count from `partSlot`,
    /// and a lock grant has `grantSlot`.
    private static var partSlot: Int { 1 << 24 }
    private static var grantSlot: Int { 1 << 30 }

    private let id: UInt64
    private let kind: Kind
    /// The slot of the client's pending reply.
    let ticket: UInt64
    private let caller: Caller
    /// CLIENT REPLY: the reply is discarded.
    private let isMuted: Bool
    /// Its slot in `Coordinator`, by which pending replies name it.
    private var slotID = SlotID<RESPTransaction>.null
    private var stage: Stage
    private(set) var queue: CommandQueue
    private var watched: [WatchedKey]
    private var locks = TransactionLocks()
    private var estimate = CostEstimate()
    private(set) var writes: TransactionWrites
    private(set) var replies: TransactionReplies

    /// The next command to send.
    private var next = 0
    /// How many replies are pending.
    private var pending = 0
    /// Commands are being sent. A reply that arrives meanwhile is only stored.
    private var isSending = false
    /// It found no free slot for a pending reply, or ran out of time. It continues next turn.
    private var isStalled = false

    /// The progress of the current command, if it takes several steps.
    private var parts = CommandParts()
    private var batches: KeyBatches?
    private var script: ScriptRun?
    private var wait: CrossShardWait

    /// `reservedBytes` is the space for its end record in this shard's journal.
    init(
        _ kind: Kind, id: UInt64, of caller: Caller, queue: CommandQueue,
        watched: [WatchedKey] = [], wait: CrossShardWait = CrossShardWait(), ticket: UInt64,
        isMuted: Bool, reservedBytes: Int, heldReplies: HeldBytes
    ) {
        self.id = id
        self.kind = kind
        self.ticket = ticket
        self.caller = caller
        self.isMuted = isMuted
        self.queue = queue
        self.watched = watched
        self.wait = wait
        stage = kind == .watch ? .locking : .collectingKeys
        writes = TransactionWrites(areExpected: queue.writes, reservedBytes: reservedBytes)
        replies = TransactionReplies(count: queue.entries.count, heldBy: heldReplies)
    }

    // MARK: Beginning

    /// `hasEarlierMail`: earlier commands of the client are still on their way to other shards.
    func start(hasEarlierMail: Bool = false, on shard: inout Shard) {
        slotID = shard[.redis].coordinator.add(self)
        if kind != .watch {
            writes.pinLease(for: id, on: &shard)
            locks = TransactionLocks(shardCount: shard.shardCount)
        }
        // The transaction's messages have a line of their own, so they could overtake.
        let tenant = Tenant(caller)
        if hasEarlierMail, WaitingMail.Line.letsLocksOvertake(tenant) {
            shard.afterEarlierMail(of: tenant) { self.resume(on: &$0) }
        } else {
            resume(on: &shard)
        }
    }

    /// Continues a script that has begun without a transaction. `lockSet` is locked on this shard
    /// already, and `last` is the position of the script's last record.
    func takeOver(
        _ run: ScriptRun, holding lockSet: KeyLocks.LockSet, last: CommitPosition,
        on shard: inout Shard
    ) {
        stage = .running
        script = run
        run.makeIrrevocable()
        locks = TransactionLocks(holding: lockSet, of: shard.shardIndex, since: shard.turn.nowMs)
        if run.hasWritten { writes.begin() }
        writes.recordLastPosition(last, of: shard.shardIndex)
        writes.markLong()
        slotID = shard[.redis].coordinator.add(self)
        registerWriter(on: &shard)
        writes.pinLease(for: id, on: &shard)
        writes.setWait(sinceMs: nil, in: &shard.peers)
        advance(on: &shard)
    }

    // MARK: Pausing

    func resume(on shard: inout Shard) {
        isStalled = false
        switch stage {
        case .collectingKeys: collectKeys(on: &shard)
        case .locking: lockNextShard(on: &shard)
        default: advance(on: &shard)
        }
    }

    /// Pauses until the next reply arrives, or until the next turn if no reply is pending.
    private func stall(in coordinator: inout Coordinator) {
        guard pending == 0, !isStalled else { return }
        isStalled = true
        coordinator.addStalled(self)
    }

    /// Like `stall`, but the shard does not sleep before its next turn.
    func yieldUntilNextTurn(on shard: inout Shard) {
        stall(in: &shard[.redis].coordinator)
        shard.transactions.hasUnfinishedWork = true
    }

    // MARK: Locking

    private func collectKeys(on shard: inout Shard) {
        guard
            locks.collectKeys(
                of: queue, watched: watched, for: caller, isAlone: kind == .single, on: &shard)
        else { return yieldUntilNextTurn(on: &shard) }
        // These commands fail. They must not write even if the admin changes the rules meanwhile.
        for index in locks.deniedCommands { queue.denyWrites(at: index, to: caller) }
        stage = .locking
        lockNextShard(on: &shard)
    }

    private func lockNextShard(on shard: inout Shard) {
        guard let (target, lockSet) = locks.nextRequest else { return didAcquireLocks(on: &shard) }
        // Those that wait for a first lock must leave slots for those that hold some already.
        guard
            let slot = locks.holdsAny
                ? shard.replySlots.reserveOrSpare(for: .lockRequest)
                : shard.replySlots.reserve(for: .lockRequest)
        else { return stall(in: &shard[.redis].coordinator) }
        let ticket = expectReply(at: Self.grantSlot, in: slot, among: &shard.mail.pending)
        shard.requestLocks(lockSet, for: id, of: target, ticket: ticket, user: caller)
    }

    private func didAcquireLocks(on shard: inout Shard) {
        locks.beginHolding(at: shard.turn.nowMs)
        guard kind == .watch else {
            stage = .estimating
            estimate = CostEstimate()
            return advance(on: &shard)
        }
        let table = queue.entries[0].context.table
        watched = queue.withArguments(at: 0) { arguments in
            (1..<arguments.count).filter { arguments[$0].count <= Key.bytesMax }.map {
                WatchedKey(table: table, key: Array(arguments[$0]), stamp: 0)
            }
        }
        requestWatchStamps(on: &shard)
    }

    private func releaseLocks(on shard: inout Shard) {
        let sets = locks.sets
        for (target, _) in sets { shard.requestLockRelease(id, of: target) }
    }

    // MARK: Replies

    /// The ticket for one reply. `handleReply` gets its `slot`.
    private func expectReply(
        at slot: Int, in reservation: consuming SlotReservation, among all: inout PendingReplies
    ) -> UInt64 {
        if slot != Self.grantSlot { pending += 1 }
        return unsafe all.makeTicket(
            in: reservation, for: .transaction(slotID.rawValue, slot: UInt32(slot)))
    }

    /// Takes a participant's reply. `last` is the position of its last record; 0: none.
    @inline(never)
    func receiveReply(
        _ bytes: RawSpan, parts: [LongText.Part], slot: Int, last: CommitPosition,
        from sender: Int, on shard: inout Shard
    ) {
        writes.recordLastPosition(last, of: sender)
        var reply: [UInt8] = []
        if parts.isEmpty, bytes.count <= ReplyMemory.inlineBytesMax {
            reply = replies.retain(bytes, isNeeded: last > 0, in: shard.replyMemory)
        } else if relaysReplyUnchanged(slot: slot) {
            replies.store(LongText(Array(bytes), parts), at: slot)
        } else {
            let text = LongText(Array(bytes), parts)
            reply = replies.retain(text, isNeeded: last > 0, in: shard.replyMemory)
        }
        handleReply(reply, slot: slot, on: &shard)
    }

    /// Whether a command's reply goes to the client unchanged, so that the coordinator need not
    /// read it.
    private func relaysReplyUnchanged(slot: Int) -> Bool {
        guard kind == .exec, slot < Self.partSlot else { return false }
        let metadata = queue.entries[slot].metadata
        return metadata.hasOneKey || metadata.flags.contains(.costly)
    }

    /// Handles a lock grant, or the reply to a whole command or to a part of one.
    private func handleReply(_ reply: [UInt8], slot: Int, on shard: inout Shard) {
        if slot == Self.grantSlot {
            locks.recordGrant(isForeign: !reply.isEmpty)
            return lockNextShard(on: &shard)
        }
        invariant(pending > 0, "a transaction got a reply that it did not await")
        pending -= 1
        if stage == .estimating {
            estimate.addShardEstimate(reply)
        } else if slot >= Self.partSlot {
            parts.store(reply, at: slot - Self.partSlot)
        } else {
            replies.store(reply, at: slot)
        }
        if isSending { return }
        // Replies never wait, but the work that follows them is the caller's.
        let tenant = Tenant(caller)
        if shard.turn.isBusy, pending == 0, !shard.scheduling.scheduler.hasBudget(tenant) {
            return yieldUntilNextTurn(on: &shard)
        }
        shard.beginTimedStep()
        advance(on: &shard)
        shard.endTimedStep(of: tenant)
    }

    /// Goes as far as the replies allow, once all locks are granted.
    private func advance(on shard: inout Shard) {
        invariant(stage != .ended, "a transaction continues after its end")
        // The transaction may have ended on return.
        let first = queue.entries.first
        let command = kind == .single ? first?.metadata.command : nil
        let payer = first?.context.caller ?? caller
        let start = Clock.cycleCount()
        defer { shard.chargeTime(to: payer, since: start, for: command ?? .exec) }
        if stage == .estimating {
            guard continueEstimating(on: &shard), admit(on: &shard) else { return }
            if !watched.isEmpty { return requestWatchStamps(on: &shard) }
        }
        if stage == .readingStamps {
            guard pending == 0, storeOrCompareWatchStamps(on: &shard) else { return }
        }
        sendCommands(on: &shard)
        if next == queue.entries.count, pending == 0, !isStalled { commit(on: &shard) }
    }

    // MARK: Estimating

    /// True: the estimate is complete.
    private func continueEstimating(on shard: inout Shard) -> Bool {
        guard writes.areExpected || caller.isOrdinaryUser else { return true }
        let queue = self.queue
        isSending = true
        defer { isSending = false }
        while let index = estimate.nextCommand(of: queue) {
            guard pending < (estimate.awaitsSize ? 1 : Self.windowMax),
                shard.replySlots.hasFreeSlots(.lockOwner, count: shard.shardCount)
            else {
                stall(in: &shard[.redis].coordinator)
                return false
            }
            let entry = queue.entries[index]
            let asksShards = queue.withArguments(at: index) { arguments in
                guard estimate.add(entry, arguments, of: queue, on: shard) else { return false }
                requestEstimates(of: entry, arguments, on: &shard)
                return true
            }
            // An estimate may take milliseconds. If no reply is pending, this shard has made it.
            if asksShards && pending == 0 || index & 15 == 15, shard.isTimeShareUsedUp() {
                yieldUntilNextTurn(on: &shard)
                return false
            }
        }
        return pending == 0
    }

    private func requestEstimates(
        of entry: CommandQueue.Entry, _ arguments: RESPArguments, on shard: inout Shard
    ) {
        var context = entry.context
        context.transaction = id
        context.step = .estimateCost
        var targets = Set<Int>()
        for index in entry.metadata.keyIndices(in: arguments) {
            targets.insert(shard.store.shard(of: arguments[index], in: context.table))
        }
        for target in targets {
            guard let slot = shard.replySlots.reserveOrSpare(for: .lockOwner) else {
                return estimate.giveUp()
            }
            let ticket = expectReply(at: Self.partSlot, in: slot, among: &shard.mail.pending)
            CommandMail.postCommand(
                entry.metadata, arguments, context: context, to: target, ticket: ticket, on: &shard)
        }
    }

    /// True: the transaction may run now. Otherwise it has ended, or waits without its locks.
    private func admit(on shard: inout Shard) -> Bool {
        let hasLostLease = writes.hasLostLease(in: &shard.peers)
        if let refusal = hasLostLease ? Shard.lostLeaseInRESP : refusal(on: &shard) {
            let lead = kind == .exec ? "EXECABORT Transaction discarded because of: " : ""
            end(reply: RESPText.error("\(lead)\(refusal)"), on: &shard)
            return false
        }
        // A script's commands are not known yet.
        if estimate.isLong || queue.runsScripts { writes.markLong() }
        let pause = WriterPause(shard.transactions)
        guard writes.areExpected,
            shard[.redis].coordinator.writers.holdsBack(
                self, of: caller.principal, isLong: writes.isLong, during: pause)
        else {
            stage = .running
            writes.setWait(sinceMs: nil, in: &shard.peers)
            queue.makeIrrevocable()
            estimate = CostEstimate()
            registerWriter(on: &shard)
            return true
        }
        if !locks.sets.isEmpty { stage = .locking }
        locks.forgetGrants()
        releaseLocks(on: &shard)
        return false
    }

    private func refusal(on shard: inout Shard) -> StaticString? {
        if shard.store.isRevoked(caller) { return "NOAUTH The login has ended" }
        // The journals of a full disk run out one after another, so only some shards would write.
        if kind == .exec, writes.areExpected, locks.sets.count > 1, shard.hasDiskProblem {
            return RedisError.message(for: .unwritable, isInCluster: shard.store.isInCluster)
        }
        if shard.store.isThrottled(caller),
            queue.entries.contains(where: { $0.metadata.mayJournalMuch })
        {
            return Store.throttledError
        }
        guard caller.isOrdinaryUser else { return nil }
        return kind == .exec
            ? estimate.refusalOfExec(locksForeignKeys: locks.includesForeignKeys)
            : estimate.refusal(of: queue.entries[0].metadata)
    }

    private func registerWriter(on shard: inout Shard) {
        guard writes.areExpected else { return }
        writes.count(in: &shard.transactions)
        if writes.isLong, caller.isOrdinaryUser, !queue.runsScripts {
            shard[.redis].coordinator.writers.beginLong(of: caller.principal)
        }
    }

    /// Called at the end and at a restart. After a long transaction, its user's next may begin.
    private func unregisterWriter(on shard: inout Shard) {
        let wasCounted = writes.stopCounting(in: &shard.transactions)
        guard writes.isLong else { return }
        let successor = shard[.redis].coordinator.writers.endLong(
            of: caller.principal, wasAdmitted: wasCounted)
        successor?.yieldUntilNextTurn(on: &shard)
    }

    // MARK: Watched keys

    private func requestWatchStamps(on shard: inout Shard) {
        stage = .readingStamps
        let metadata = shard[.redis].lookup.metadata(of: .watch)
        let keys = watched
        parts.expectReplies(count: keys.count)
        isSending = true
        for (index, one) in keys.enumerated() {
            // If no slot is free for the reply, the key counts as changed.
            guard
                let slot = shard.replySlots.reserve(for: kind == .watch ? .lockRequest : .lockOwner)
            else { continue }
            let ticket = expectReply(
                at: Self.partSlot + index, in: slot, among: &shard.mail.pending)
            var context = RESPContext(table: one.table, caller: caller)
            context.transaction = id
            context.step = .stamp
            let target = one.shard(in: &shard.store)
            PackedCommand([Array("watch".utf8), one.key]).withArguments {
                CommandMail.postCommand(
                    metadata, $0, context: context, to: target, ticket: ticket, on: &shard)
            }
        }
        isSending = false
        advance(on: &shard)
    }

    /// WATCH stores the stamps, and EXEC compares them. False: a key has changed, and the
    /// transaction has ended.
    private func storeOrCompareWatchStamps(on shard: inout Shard) -> Bool {
        let stamps = parts.replies.map { RESPText.parseBulkNumber($0) }
        let refusal = parts.firstError
        parts = CommandParts()
        stage = .running
        guard kind == .watch else {
            if zip(watched, stamps).allSatisfy({ $0.stamp == $1 }) { return true }
            let version = queue.entries.first?.context.version ?? 2
            end(reply: RESPText.nullArray(version: version), on: &shard)
            return false
        }
        if refusal == nil, let session = shard.connection(ofTicket: ticket)?.resp {
            let keys = zip(watched, stamps).map {
                WatchedKey(table: $0.table, key: $0.key, stamp: $1 ?? .max)
            }
            shard[.redis].sessions[session].multi.watch(keys)
        }
        replies.store(refusal ?? RESPText.ok, at: 0)
        next = 1
        return true
    }

    // MARK: Executing

    /// Sends the commands that can be sent now.
    private func sendCommands(on shard: inout Shard) {
        invariant(locks.areAllGranted, "a transaction runs without all its locks")
        isSending = true
        defer { isSending = false }
        let count = queue.entries.count
        if next < count, isAbandoned(on: &shard) {
            stage = .abandoned
            next = count
        }
        while next < count {
            let isDone = sendNextCommand(on: &shard)
            if isDone { next += 1 }
            if next < count, shard.isTimeShareUsedUp() {
                // If a reply is pending, its arrival continues the transaction.
                if pending == 0 { yieldUntilNextTurn(on: &shard) }
                return
            }
            // With nothing pending, all parts ran on this shard, and their replies have arrived.
            if !isDone, pending > 0 || isStalled { return }
        }
    }

    /// Whether the client is gone before the transaction has written anything. The remaining
    /// commands are then skipped, so that others get the locks.
    private func isAbandoned(on shard: inout Shard) -> Bool {
        if writes.haveBegun { return false }
        guard let connection = shard.connection(ofTicket: ticket) else { return true }
        return connection.flags.contains(.peerEnded)
            && locks.heldMs(at: shard.turn.nowMs) > Shard.halfOpenMsMax
    }

    /// False: the command is not complete, and must be continued.
    private func sendNextCommand(on shard: inout Shard) -> Bool {
        let entry = queue.entries[next]
        let metadata = entry.metadata
        if let refusal = midwayRefusal(of: metadata, on: &shard) {
            return complete(with: RESPText.error(refusal))
        }
        var context = entry.context
        context.transaction = id
        context.isCostEstimated = kind == .exec && !queue.runsScripts
        if metadata.flags.contains(.write) { writes.begin() }
        // An earlier FUNCTION may still be on its way to another shard.
        if metadata.command == .function, pending > 0 { return false }
        let stored = queue.storedArguments(at: next)
        return stored.withArguments { arguments in
            let command = QueuedCommand(
                metadata, arguments, context: context, lookup: shard[.redis].lookup)
            return metadata.command.runsScript
                ? continueScript(command, on: &shard) : send(command, on: &shard)
        }
    }

    /// Why a command of a running MULTI is refused: it does far more than was estimated. A
    /// write is refused only to protect the disk, as when the disk is full.
    private func midwayRefusal(of metadata: CommandMetadata, on shard: inout Shard) -> StaticString?
    {
        guard kind == .exec, parts.step == 0, batches == nil, script == nil, !locks.sets.isEmpty
        else {
            return nil
        }
        if metadata.mayJournalMuch, shard.store.isThrottled(caller, isMidway: true) {
            return Store.throttledError
        }
        guard metadata.flags.contains(.readonly) else { return nil }
        let mustHurry = caller.isOrdinaryUser && shard.areLocksCrowdingOutChanges
        let limitMs = mustHurry ? Self.hurriedReadingMsMax : Self.readingMsMax
        guard locks.heldMs(at: shard.turn.nowMs) > limitMs else { return nil }
        return "ERR the transaction has held its locks for too long and may not read more"
    }

    /// Stores the reply to the current command. Always true: the command is complete.
    private func complete(with reply: [UInt8]) -> Bool {
        replies.store(reply, at: next)
        return true
    }

    /// Sends a command of the client or of its script, or the next batch of its keys.
    private func send(_ command: QueuedCommand, on shard: inout Shard) -> Bool {
        guard KeyBatches.needsBatches(command.metadata, command.arguments) else {
            return route(command, on: &shard)
        }
        // The batches depend on the effects of earlier commands.
        guard pending == 0 else { return false }
        var progress = batches.take() ?? KeyBatches(of: command)
        if !progress.awaitsReply {
            if route(progress.currentBatch(of: command), on: &shard) { progress.didSendBatch() }
        } else if let reply = progress.add(replies.take(at: next), to: command) {
            return complete(with: reply)
        }
        batches = progress
        return false
    }

    private func route(_ command: QueuedCommand, on shard: inout Shard) -> Bool {
        switch Dispatch.route(
            of: command.metadata, arguments: command.arguments, context: command.context, on: &shard
        )
        {
        case .here where !command.usesRecords:
            executeLocally(command, on: &shard)
            return true
        case .here: return sendWhole(command, to: shard.shardIndex, on: &shard)
        case .shard(let target): return sendWhole(command, to: target, on: &shard)
        case .many:
            // The parts depend on the effects of earlier commands, and later commands on the
            // effects of the parts.
            guard pending == 0 else { return false }
            // The parts of a step are sent together or not at all.
            guard shard.replySlots.hasFreeSlots(.lockOwner, count: shard.shardCount) else {
                stall(in: &shard[.redis].coordinator)
                return false
            }
            let mayBlock = kind == .single && !queue.runsScripts
            let step = parts.nextStep(of: command, mayBlock: mayBlock, on: &shard)
            return carryOut(step, of: command, on: &shard)
        }
    }

    private func sendWhole(_ command: QueuedCommand, to target: Int, on shard: inout Shard) -> Bool
    {
        let metadata = command.metadata
        var window = Self.windowMax
        if metadata.flags.contains(.costly) { window = Self.costlyWindowMax }
        if metadata.flags.contains(.scansValue) || metadata.command == .keys {
            window = Self.longWindowMax
        }
        guard pending < window else { return false }
        guard let slot = shard.replySlots.reserve(for: .lockOwner) else {
            stall(in: &shard[.redis].coordinator)
            return false
        }
        let ticket = expectReply(at: next, in: slot, among: &shard.mail.pending)
        CommandMail.postCommand(
            metadata, command.arguments, context: command.context, to: target, ticket: ticket,
            on: &shard)
        return true
    }

    /// Executes a command without keys on the coordinator itself.
    private func executeLocally(_ command: QueuedCommand, on shard: inout Shard) {
        let state = unsafe shard.stateAddress(of: .redis)
        // The client's own command gets the context that it was queued with.
        let context = script == nil ? queue.entries[next].context : command.context
        let start = shard[.redis].out.count
        shard[.redis].out.version = context.version
        switch command.metadata.command {
        case .unwatch: shard[.redis].out.writeOK()
        case .select, .client, .hello, .acl:
            if let connection = shard.connection(ofTicket: ticket), let session = connection.resp {
                SessionCommands.handleSessionCommand(
                    connection, session, metadata: command.metadata, arguments: command.arguments,
                    on: &shard)
            } else {
                shard[.redis].out.writeOK()
            }
        default:
            shard[.redis].scratch.isInTransaction = kind == .exec
            unsafe Execution.execute(
                command.metadata, command.arguments, context: context, into: &state.pointee.out,
                on: &shard)
            shard[.redis].scratch.isInTransaction = false
        }
        let reply = unsafe shard[.redis].out.written.bytes.extracting(droppingFirst: start)
        let referenced = LongReplies.referencedParts(of: shard[.redis].out, from: start)
        if referenced.isEmpty {
            let kept = replies.retain(reply, isNeeded: false, in: shard.replyMemory)
            replies.store(kept, at: next)
        } else {
            replies.store(LongText(Array(reply), referenced), at: next)
        }
        shard[.redis].out.rewind(to: start)
    }

    // MARK: Commands in parts

    /// False: the replies to the step are pending, or have just arrived.
    private func carryOut(
        _ step: CommandParts.Step, of command: QueuedCommand, on shard: inout Shard
    )
        -> Bool
    {
        switch step {
        case .reply(let reply):
            parts = CommandParts()
            return complete(with: reply)
        case .send(let requests, let saved):
            parts.begin(requests, saving: saved)
            for index in requests.indices {
                sendPart(requests[index], at: index, of: command, on: &shard)
            }
        case .block(let keys, let emptyReply, let retried):
            guard kind == .single, command.metadata.flags.contains(.blocking) else {
                return carryOut(.reply(emptyReply), of: command, on: &shard)
            }
            if let retried {
                let context = queue.entries[0].context
                PackedCommand(retried).withArguments {
                    queue = CommandQueue(command.metadata, context: context, arguments: $0)
                }
            }
            let announcement = wait.begin(command, keys: keys, ticket: ticket, on: &shard)
            return carryOut(announcement, of: command, on: &shard)
        case .askForClients(let filter):
            askForClients(filter, version: command.context.version, on: &shard)
        }
        return false
    }

    private func sendPart(
        _ request: PartRequest, at index: Int, of command: QueuedCommand, on shard: inout Shard
    ) {
        guard let slot = shard.replySlots.reserveOrSpare(for: .lockOwner) else {
            // Other parts may have run, so this is no TRYAGAIN.
            return parts.store(RESPText.error("ERR the server is too busy"), at: index)
        }
        let ticket = expectReply(at: Self.partSlot + index, in: slot, among: &shard.mail.pending)
        PackedCommand(request.head + command.copyArguments(request.indices)).withArguments {
            CommandMail.postCommand(
                request.metadata, $0, context: request.context, to: request.shard, ticket: ticket,
                on: &shard)
        }
    }

    /// CLIENT LIST and KILL.
    private func askForClients(_ filter: ClientFilter, version: UInt8, on shard: inout Shard) {
        parts.expectReplies(count: 1)
        pending += 1
        let session = shard.connection(ofTicket: ticket)?.resp
        let client = session.map { shard[.redis].sessions[$0].id } ?? 0
        shard.collectFromAllShards {
            filter.apply(for: client, on: &$0)
        } then: { [self] shard, all in
            let reply = RESPText.written(version: version) {
                filter.writeReply(merging: all, into: &$0)
            }
            let kept = replies.retain(reply.bytes, isNeeded: filter.kills, in: shard.replyMemory)
            handleReply(kept, slot: Self.partSlot, on: &shard)
        }
    }

    // MARK: Scripts

    /// Runs a script up to its next command, or handles the reply to that. True: the script's reply
    /// is complete.
    private func continueScript(_ command: QueuedCommand, on shard: inout Shard) -> Bool {
        guard pending == 0 else { return false }
        guard let run = script ?? beginScript(command, on: &shard) else { return true }
        let reply = run.awaitsReply ? replies.takeForScript(at: next) : nil
        switch run.advance(
            command, reply: reply, holding: locks, mayRestart: kind == .single, ticket: ticket,
            on: &shard)
        {
        case .send(let metadata):
            if metadata.flags.contains(.write) || metadata.command == .publish {
                run.recordWrite()
                writes.begin()
            }
            let arguments = unsafe run.machine.arguments
            let called = QueuedCommand(
                metadata, arguments, context: run.callContext, lookup: command.lookup)
            run.didSend(metadata, isComplete: send(called, on: &shard))
        case .pause: break
        case .restartWithAllLocks:
            script = nil
            // It is admitted anew, and may then have to wait for a snapshot.
            unregisterWriter(on: &shard)
            let nowMs = shard.turn.nowMs
            writes.setWait(sinceMs: nowMs, in: &shard.peers)
            releaseLocks(on: &shard)
            stage = .locking
            locks.coverEverything(shardCount: shard.shardCount)
            yieldUntilNextTurn(on: &shard)
        case .abort(let reason):
            script = nil
            return complete(with: RESPText.error(reason))
        case .end:
            replies.storeNeeded(run.machine.reply, at: next)
            script = nil
            shard[.redis].scripts.release(run.machine)
            return true
        }
        return false
    }

    /// nil: the script cannot start, and its reply is an error.
    private func beginScript(_ command: QueuedCommand, on shard: inout Shard) -> ScriptRun? {
        let session = shard.connection(ofTicket: ticket)?.resp
        let mayAdminister =
            session.map {
                shard[.redis].sessions[$0].mayAdminister(hasAdmin: shard.settings.hasAdmin)
            } ?? false
        switch ScriptRun.begin(
            command.metadata.command, command.arguments, context: command.context,
            mayAdminister: mayAdminister, on: &shard)
        {
        case .success(let run): script = run
        case .failure(let error): replies.store(RESPText.error(error.text), at: next)
        }
        return script
    }

    // MARK: Ending

    /// nil: the client gets the replies to all commands.
    private var singleReply: [UInt8]? { kind == .exec ? nil : replies.short.first }

    /// Writes the end record. The locks are held until it is as durable as `--fsync` promises.
    /// Otherwise others could read writes that a crash still undoes.
    private func commit(on shard: inout Shard) {
        if stage == .abandoned {
            let refusal = "ERR the client has stopped sending, and others wait for the keys"
            return end(reply: RESPText.error(refusal), on: &shard)
        }
        let here = shard.shardIndex
        guard let record = writes.endRecord(of: id, coordinator: here) else {
            return end(reply: singleReply, on: &shard)
        }
        let position = shard.store.appendTransactionEnd(record)
        // A script on this shard alone is safe at the turn's commit point, like a plain write.
        // Holding its locks until then would limit a busy key to one script per turn.
        if !shard.store.commitPoint.waitsForDisk, !shard.store.catalog.hasStrongTables,
            kind == .single,
            queue.runsScripts, locks.sets.allSatisfy({ $0.shard == here })
        {
            if let connection = shard.connection(ofTicket: ticket) {
                connection.revealedCommit = shard.turn.commitNumber
            }
            return end(reply: singleReply, on: &shard)
        }
        stage = .committing
        shard[.redis].coordinator.commits.append(self, endingAt: position)
        guard shard.store.catalog.hasStrongTables else { return }
        // The parts on other shards are synced, but recovery applies them only if the end record is
        // on disk, too.
        for entry in queue.entries { shard.store.holdRepliesIfStrong(entry.context.table) }
    }

    /// Called when the end record is durable, or when the disk has failed.
    func finishCommit(isDurable: Bool, on shard: inout Shard) {
        end(reply: isDurable ? singleReply : Array(RedisError.diskFailedReply.utf8), on: &shard)
    }

    /// Releases the locks, frees the transaction and replies to the client. Without `reply`, the
    /// replies to the single commands are sent.
    private func end(reply: [UInt8]?, on shard: inout Shard) {
        invariant(stage != .ended, "a transaction ends twice")
        invariant(pending == 0, "a transaction ends before its replies have arrived")
        invariant(!isStalled, "a transaction ends while it waits for the next turn")
        shard.store.releaseJournalSpace(writes.reservedBytes)
        unregisterWriter(on: &shard)
        writes.unpinLease(in: &shard.peers)
        let waitsOn = wait.shards
        let isParked = wait.isAnnounced && shard.connection(ofTicket: ticket) != nil
        if isParked { ParkedCommand(ticket: ticket, queue: queue, wait: wait).park(on: &shard) }
        releaseLocks(on: &shard)
        if !isParked, let connection = shard.connection(ofTicket: ticket) {
            for (error, command) in errors(
                in: reply, to: shard[.redis].sessions.lastCommand(of: connection))
            {
                ErrorCounting.countError(error, of: command, for: connection, on: &shard)
            }
        }
        shard[.redis].coordinator.remove(slotID)
        var all = takeRepliesAndFreeMemory()
        defer { all.releaseMemory() }
        if isParked { return }
        WaitNotice.leave(ticket).send(toEach: waitsOn, on: &shard)
        shard.deliverReplyInOrder(ticket) { shard, connection, _ in
            if connection.flags.contains(.logsRefusals), let reply {
                shard.metrics.loggedRequests.command(of: connection, ticket: ticket)?
                    .log(ifRefusedBy: reply.bytes, for: connection, on: &shard)
            }
            if isMuted { return }
            let isSent =
                if let reply {
                    shard.appendOutput(connection, reply.bytes, isNeeded: true)
                } else {
                    all.appendAsArray(to: connection, on: &shard)
                }
            if !isSent { shard.close(connection) }
        }
    }

    /// Without `reply`, the client gets the replies to the single commands.
    private func errors(in reply: [UInt8]?, to command: RESPCommand?) -> [([UInt8], RESPCommand?)] {
        if let reply { return RESPText.kind(of: reply) == .error ? [(reply, command)] : [] }
        return zip(replies.short, queue.entries).compactMap { reply, entry in
            RESPText.kind(of: reply) == .error ? (reply, entry.metadata.command) : nil
        }
    }

    /// Callers may refer to the transaction for a little longer, but the client's reply needs its
    /// memory now.
    private func takeRepliesAndFreeMemory() -> TransactionReplies {
        stage = .ended
        queue = CommandQueue()
        watched = []
        locks = TransactionLocks()
        script = nil
        wait = CrossShardWait()
        return replies.takeAll()
    }
}
