import Buffers
import Journal
import Keyspace
import Machine
import Monitoring
import Pools
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// A command that is too slow for one turn: it goes through a long list, a large collection, or all
/// keys of a table.
///
/// The shard that owns the key runs the command in slices, between other requests, and sends one
/// reply at the end. The key is locked meanwhile, as in a transaction, so other requests for the
/// key wait. KEYS locks nothing.
final class LongCommand {
    private enum Work {
        case list(ListWalk)
        case members(MembersWalk)
        case keys(KeysWalk)
        /// Runs in one step, in the part of a turn that is reserved for long commands.
        case whole
        /// The command's client has disconnected.
        case abandoned
        /// The command ends with this error, before it has changed anything.
        case refused(StaticString)
    }

    /// Collected members are counted as client memory in steps of this size.
    private static var uncountedBytesMax: Int { 256 * 1024 }
    /// How often a union and its like may begin. Otherwise sources that expire one after
    /// another would keep all its keys locked.
    private static var startsMax: Int { 4 }
    private static var keysKeepChangingError: StaticString {
        "ERR the command's keys keep expiring or being evicted while it runs: try again"
    }
    /// How often another shard is asked whether the client is still there.
    private static var queryIntervalMs: UInt64 { 100 }

    fileprivate let head: Message.Command
    /// The command's arguments, packed, in memory of its own.
    private let memory: OwnedBytes
    /// Set if the arguments also carry records of other shards.
    private let lent: LentRecords?
    private let caller: Int
    /// The id under which the command holds its lock. 0: it needs no lock, or its transaction holds
    /// one.
    fileprivate let lock: UInt64
    private var work: Work
    /// The positions of the keys that existed when the command began, each key once.
    private var presentKeys: [Int] = []
    /// The last changes of those keys at that time, as one number.
    private var keysFingerprint: UInt64 = 0
    /// How often the command has begun, including the first time.
    private var startCount = 0
    /// The members that the command has collected so far. During a step they are in
    /// `CommandScratch.members`.
    private var gathered = MemberBuffer()
    /// The client memory that `gathered` takes.
    private var held: HeldBytes? = nil
    /// The command changes its key in several steps, and has written the first of them to the
    /// journal.
    private var isWriting = false
    /// The journal position of the command's last change, which its transaction needs.
    private var last: CommitPosition = 0
    private var out: RESPWriter
    private let sinceMs: UInt64
    /// When the client's shard was last asked whether the client is still there.
    private var lastQueryMs: UInt64 = 0

    /// `memory` must hold packed arguments.
    @unsafe fileprivate init(
        _ head: Message.Command, memory: OwnedBytes, caller: Int, lock: UInt64, nowMs: UInt64,
        countedIn clientMemory: ClientMemory
    ) {
        out = RESPWriter(capacity: 4096, countedIn: clientMemory)
        sinceMs = nowMs
        var whole = head
        whole.makeWhole()
        self.head = whole
        lent =
            head.context.step == .borrow
            ? unsafe LentRecords(RESPArguments(packed: memory.start)) : nil
        self.memory = memory
        self.caller = caller
        self.lock = lock
        switch head.metadata.slices {
        case .none: work = .whole
        case .list: work = .list(ListWalk())
        case .members: work = .members(MembersWalk())
        case .keys: work = .keys(KeysWalk())
        }
    }

    fileprivate var tenant: Tenant { Tenant(head.context.caller) }

    private var arguments: RESPArguments {
        @_lifetime(borrow self) borrowing get {
            let message = unsafe RESPArguments(packed: memory.start)
            return lent == nil ? message : LentRecords.command(in: message)
        }
    }

    /// The command's writes need a transaction of their own, and it has not begun.
    private var mustBeginWriting: Bool { head.metadata.changesInSlices && lock != 0 && !isWriting }

    /// Whether the next step may write. A command that stores a result only reads while it gathers.
    private var isReadyToWrite: Bool {
        guard case .members(let walk) = work else { return false }
        return !head.metadata.storesResult || walk.isGathered
    }

    /// Such a write needs this node to stay the write leader.
    func isWrite(since timeMs: UInt64) -> Bool {
        head.metadata.flags.contains(.write) && sinceMs <= timeMs
    }

    // MARK: Clients that leave

    /// Ends the command at its next step, if it is the one with this ticket.
    func abandon(ifAwaitedBy ticket: UInt64, on shard: Int) {
        if caller == shard, head.ticket == ticket { work = .abandoned }
    }

    /// A read is cancelled if its client has left. A write still runs, because a client may send it,
    /// disconnect, and expect it to take effect.
    private func checkClient(on shard: inout Shard) {
        guard head.metadata.flags.contains(.readonly), head.ticket != 0 else { return }
        let isOld = shard.turn.nowMs &- sinceMs > Shard.halfOpenMsMax
        let query = Message.Abandoned(isQuery: true, isOld: isOld, ticket: head.ticket)
        if caller == shard.shardIndex {
            if query.isClientGone(on: &shard) { work = .abandoned }
        } else if shard.turn.nowMs &- lastQueryMs >= Self.queryIntervalMs {
            lastQueryMs = shard.turn.nowMs
            shard.postMessage(query, to: caller)
        }
    }

    // MARK: Steps

    /// Runs one step. True: the command is done, and its reply has been sent.
    fileprivate func step(on shard: inout Shard) -> Bool {
        checkClient(on: &shard)
        shard.metrics.counters.longSteps &+= 1
        let start = Clock.cycleCount()
        defer {
            shard.chargeTime(to: head.context.caller, since: start, for: head.metadata.command)
        }
        guard prepareStep(on: &shard) else { return false }
        let revealedBefore = shard.store.commitPoint.takeRevealed()
        shard.store.watchers.beginCommand(of: head.context.client)
        let range = shard.store.transactions.enter(isWriting ? lock : head.context.transaction)
        out.version = head.context.version
        if !head.metadata.returnsRemovedValues { out.countMax = .max }
        let slice = runSlice(on: &shard)
        out.countMax = 0
        let isDone = slice.isDone || out.isFull
        last = max(last, shard.store.transactions.markUncommitted())
        // The reply may resume a transaction, whose next command must not overtake these events.
        shard.announceKeyChangesIfAny()
        if isDone {
            if !slice.isCounted { shard.metrics.countCommand(head.metadata) }
            if isWriting { endWriting(among: &shard.transactions, in: &shard.storage.store) }
            if out.count > ReplyMemory.copiedBytesMax || out.isFull {
                LongReplies.accountForLongReply(
                    head.metadata, from: 0, in: &out, for: head.context.caller, &shard.store)
            }
        }
        // The reply may end a transaction, and the requests that waited for its locks then run at
        // once. Their writes must not be journaled as this transaction's, which may have no end.
        shard.store.transactions.leave(for: range)
        shard.store.watchers.endCommand()
        if isDone, head.ticket != 0 {
            unsafe CommandMail.postReply(
                out.written.bytes, parts: LongReplies.referencedParts(of: out),
                revealing: shard.store.commitPoint.revealed, last: last, to: caller,
                ticket: head.ticket, on: &shard)
        }
        shard.store.commitPoint.reveal(upTo: revealedBefore)
        return isDone
    }

    /// Does what must come before a step. False: the step has to wait for a later turn.
    private func prepareStep(on shard: inout Shard) -> Bool {
        let arguments = self.arguments
        // Expired fields of a hash are removed first. None are removed while the command iterates
        // over it.
        if keysFingerprint == 0, head.metadata.hasOneKey, head.metadata.waitsForFieldExpiry,
            let record = unsafe Execution.makeInspectionCall(
                head.metadata, arguments, context: head.context, on: shard
            )
            .hashWithExpiredFields(),
            unsafe shard.store.expireFields(of: record) == .more
        {
            return false
        }
        let wallMs = shard.turn.wallMs
        if case .members(let walk) = work, !walk.isChanging,
            detectKeyChanges(in: &shard.store, at: wallMs)
        {
            startCount += 1
            let hasTooManyRestarts = walk.combination != nil && startCount > Self.startsMax
            work =
                hasTooManyRestarts ? .refused(Self.keysKeepChangingError) : .members(MembersWalk())
        }
        guard mustBeginWriting, isReadyToWrite else { return true }
        if shard.store.isThrottled(head.context.caller) {
            work = .refused(Store.throttledError)
            return true
        }
        // The write may have to wait for a snapshot to end.
        if shard.transactions.blocksLongWriters { return false }
        shard.transactions.longWriters += 1
        // If the journal has no space for the end record, the command's first write fails too.
        _ = shard.store.reserveJournalSpace(TransactionEnd.fixedBytes, for: lock)
        isWriting = true
        return true
    }

    /// Ends the transaction that `prepareStep` has begun. Its lock is released later.
    private func endWriting(among open: inout OpenTransactions, in store: inout Store) {
        invariant(open.longWriters > 0, "a long writer ends that was not counted")
        open.longWriters -= 1
        store.releaseJournalSpace(for: lock)
        guard last > 0 else { return }
        let end = store.appendTransactionEnd(TransactionEnd(id: lock))
        store.commitPoint.reveal(upTo: end)
        if store.catalog.hasStrongTables { store.holdRepliesUntilSynced() }
    }

    /// Does one slice of the command's work. `isCounted`: the caller must not count the command.
    private func runSlice(on shard: inout Shard) -> (isDone: Bool, isCounted: Bool) {
        let (metadata, context) = (head.metadata, head.context)
        let arguments = self.arguments
        let wallMs = shard.turn.wallMs
        var isDone = true
        switch work {
        case .list(var walk):
            // Drops the second reference to the walk's arrays, so that changing them does not copy
            // them.
            work = .keys(KeysWalk())
            if detectKeyChanges(in: &shard.store, at: wallMs) { walk = ListWalk() }
            isDone = Execution.withCall(
                metadata, arguments, context: context, into: &out, on: &shard
            ) {
                $0.runSlice(&walk)
            }
            work = .list(walk)
        case .members(var walk):
            let mayStore = !mustBeginWriting
            shard[.redis].scratch.lent = lent
            swap(&shard[.redis].scratch.members, &gathered)
            isDone = Execution.withCall(
                metadata, arguments, context: context, into: &out, on: &shard
            ) {
                $0.runSlice(&walk, mayStore: mayStore)
            }
            swap(&shard[.redis].scratch.members, &gathered)
            shard[.redis].scratch.lent = nil
            work = .members(walk)
            if !isDone, !walk.isChanging, !chargeGathered(to: &shard.replyMemory) { isDone = true }
        case .keys(var walk):
            work = .list(ListWalk())
            isDone = Execution.withCall(
                metadata, arguments, context: context, into: &out, on: &shard
            ) {
                $0.runSlice(&walk)
            }
            work = .keys(walk)
        case .whole:
            Execution.execute(metadata, arguments, context: context, into: &out, on: &shard)
            return (isDone: true, isCounted: true)
        case .refused(let reason): out.writeError(reason)
        case .abandoned:
            out.removeAll()
            out.writeError("ERR the client stopped sending during a long command")
            return (isDone: true, isCounted: true)
        }
        return (isDone, isCounted: false)
    }

    /// Whether a key of the command has changed since its last step: it has expired or was evicted,
    /// or its table has a new read rule. Then the command starts again with the current data, so
    /// that a refusal never follows half of a reply.
    private func detectKeyChanges(in store: inout Store, at wallMs: Int64) -> Bool {
        if keysFingerprint == fingerprintOfKeys(in: &store, at: wallMs) { return false }
        let arguments = self.arguments
        var hashes = Set<UInt64>()
        presentKeys = head.metadata.keyIndices(in: arguments).filter { index in
            let key = unsafe Key(
                head.context.table, arguments[index].unsafeBuffer, hasher: store.keyspace.hasher)
            return unsafe store.keyspace.keyState(of: key, at: wallMs)?.exists == true
                && hashes.insert(key.hash).inserted
        }
        keysFingerprint = fingerprintOfKeys(in: &store, at: wallMs)
        out.removeAll()
        return true
    }

    private func fingerprintOfKeys(in store: inout Store, at wallMs: Int64) -> UInt64 {
        let arguments = self.arguments
        store.ensureTableIsKnown(head.context.table)
        var changes = UInt64(store.tables[head.context.table].readRuleGeneration) + 1
        for index in presentKeys {
            let key = unsafe Key(
                head.context.table, arguments[index].unsafeBuffer, hasher: store.keyspace.hasher)
            let version = unsafe store.keyspace.keyState(of: key, at: wallMs)?.revision ?? 0
            changes = changes &* 0x9E37_79B9_7F4A_7C15 &+ version
        }
        return changes
    }

    /// Counts the collected members as client memory. False: client memory is full, and the reply is
    /// now an error.
    private func chargeGathered(to memory: inout ReplyMemory) -> Bool {
        let more = gathered.usedBytes - (held?.count ?? 0)
        guard more > Self.uncountedBytesMax else { return true }
        let grown = held ?? HeldBytes(countedIn: memory.client, for: tenant)
        held = grown
        if memory.tryGrow(grown, by: more) { return true }
        out.removeAll()
        out.writeError(RedisError.outOfClientMemory)
        return false
    }
}

/// Runs long commands in slices, and the commands that wait behind them.
enum LongCommands {
    /// The time that each turn has for slices, and again for deferred commands.
    private static var turnBudgetNs: UInt64 { 500_000 }

    @inline(__always)
    static func isLong(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        metadata.flags.intersection([.costly, .blocking]) == .costly
            && Execution.estimateEffortUs(metadata, arguments, context: context, on: shard)
                > Call.longEffortUs
    }

    /// The same for a command that arrives together with its lent source records.
    static func isLongWithLentRecords(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        guard metadata.slices == .members else { return false }
        shard[.redis].scratch.lent = LentRecords(arguments)
        defer { shard[.redis].scratch.lent = nil }
        return isLong(metadata, LentRecords.command(in: arguments), context: context, on: &shard)
    }

    /// Starts a command that runs in slices. Takes ownership of the message's memory.
    static func startLongCommand(
        _ head: Message.Command, _ arguments: RESPArguments, from sender: Int, on shard: inout Shard
    ) {
        let memory = unsafe head.memory?.takeRetainedValue() ?? OwnedBytes(packing: arguments)
        let context = head.context
        var lock: UInt64 = 0
        if context.ownsLocks {
            shard[.redis].deferredCommands.longCommandDidBegin(in: context.transaction)
        } else {
            let lockSet = CommandLocks.lockSet(
                head.metadata, arguments, context: context, on: shard)
            if !lockSet.isEmpty {
                lock = shard.store.transactions.nextID()
                shard.transactions.locks.lock(lockSet, for: lock)
            }
        }
        var head = head
        if !shard.store.isRevoked(context.caller) { head.makeIrrevocable() }
        let long = unsafe LongCommand(
            head, memory: memory, caller: sender, lock: lock, nowMs: shard.turn.nowMs,
            countedIn: shard.clientMemory)
        shard[.redis].longCommands.append(
            long, of: context.caller.principal, isInTransaction: context.ownsLocks)
    }

    /// Whether a long command can take a step in the next turn.
    @inline(never)
    static func hasReadyLongCommand(on shard: inout Shard) -> Bool {
        guard shard.scheduling.isActive else { return true }
        guard !shard.turn.isPaused else { return false }
        shard.states[.redis].longCommands.admit(
            isSnapshotWaiting: shard.transactions.blocksLongWriters)
        let scheduler = shard.scheduling.scheduler
        return shard[.redis].longCommands.running.contains { !scheduler.isCoolingDown($0.tenant) }
    }

    /// Runs the slices of this turn.
    static func continueLongCommands(on shard: inout Shard) {
        guard !shard[.redis].longCommands.isEmpty, !shard.turn.isPaused else { return }
        let startNs = Clock.monotonicNs()
        shard.states[.redis].longCommands.admit(
            isSnapshotWaiting: shard.transactions.blocksLongWriters)
        var throttledCount = 0
        repeat {
            let tenant = shard[.redis].longCommands.current.tenant
            guard shard.mayRunStep(for: tenant) else {
                throttledCount += 1
                shard[.redis].longCommands.passTurn()
                continue
            }
            throttledCount = 0
            shard.beginTimedStep()
            runCurrentCommand(on: &shard)
            shard.endTimedStep(of: tenant)
        } while throttledCount < shard[.redis].longCommands.runningCount
            && Clock.monotonicNs() &- startNs < turnBudgetNs
    }

    /// After the last step, frees the command, releases its lock, and runs the requests that waited
    /// for it.
    private static func runCurrentCommand(on shard: inout Shard) {
        let head: Message.Command
        let lock: UInt64
        do {
            let long = shard[.redis].longCommands.current
            guard long.step(on: &shard) else { return shard[.redis].longCommands.passTurn() }
            (head, lock) = (long.head, long.lock)
        }
        // The arguments of a long command are counted as client memory until here, because many
        // such commands may wait.
        if unsafe head.memory != nil {
            shard.clientMemory.release(Int(head.packedBytes), from: Tenant(head.context.caller))
        }
        // This is the last reference, so the memory is free before the waiting requests run.
        shard[.redis].longCommands.removeCurrent()
        if lock != 0 { shard.releaseLocks(lock) }
        if head.context.ownsLocks {
            shard[.redis].deferredCommands.longCommandDidEnd(in: head.context.transaction)
        }
        shard[.redis].longCommands.admitOldest()
    }

    /// Runs the commands whose long command has ended. Each reply may bring a new one, so time
    /// ends the loop.
    @inline(never)
    static func runDeferredCommands(on shard: inout Shard) {
        let startNs = Clock.monotonicNs()
        shard.turn.shareStartNs = startNs
        while Clock.monotonicNs() &- startNs < turnBudgetNs,
            let (message, caller) = shard[.redis].deferredCommands.popUnblocked()
        {
            CommandMail.receiveCommand(message.view, from: caller, wasDeferred: true, on: &shard)
        }
    }
}
