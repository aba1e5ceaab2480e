import Buffers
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
    enum Work {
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

    let head: Message.Command
    /// The command's arguments, packed, in memory of its own.
    private let memory: OwnedBytes
    /// Set if the arguments also carry records of other shards.
    let lent: LentRecords?
    let caller: Int
    /// The id under which the command holds its lock. 0: it needs no lock, or its transaction holds
    /// one.
    let lock: UInt64
    var work: Work
    /// The positions of the keys that existed when the command began, each key once.
    var presentKeys: [Int] = []
    /// The last changes of those keys at that time, as one number.
    var keysFingerprint: UInt64 = 0
    /// How often the command has begun, including the first time.
    var startCount = 0
    /// The members that the command has collected so far. During a step they are in
    /// `CommandScratch.members`.
    var gathered = MemberBuffer()
    /// The client memory that `gathered` takes.
    var held: HeldBytes? = nil
    /// The command changes its key in several steps, and has written the first of them to the
    /// journal.
    var isWriting = false
    /// The journal position of the command's last change, which its transaction needs.
    var last: CommitPosition = 0
    var out: RESPWriter
    let sinceMs: UInt64
    /// When the client's shard was last asked whether the client is still there.
    var lastQueryMs: UInt64 = 0

    var tenant: Tenant { Tenant(head.context.caller) }

    /// `memory` must hold packed arguments.
    @unsafe init(
        _ head: Message.Command, memory: OwnedBytes, caller: Int, lock: UInt64,
        work: Work, nowMs: UInt64, countedIn clientMemory: ClientMemory
    ) {
        out = RESPWriter(capacity: 4096, countedIn: clientMemory)
        sinceMs = nowMs
        var whole = head
        whole.context.step = .whole
        self.head = whole
        lent =
            head.context.step == .borrow
            ? unsafe LentRecords(RESPArguments(packed: memory.start)) : nil
        self.memory = memory
        self.caller = caller
        self.lock = lock
        self.work = work
    }

    var arguments: RESPArguments {
        @_lifetime(borrow self) borrowing get {
            let message = unsafe RESPArguments(packed: memory.start)
            return lent == nil ? message : LentRecords.command(in: message)
        }
    }

    /// The command's writes need a transaction of their own, and it has not begun.
    var mustBeginWriting: Bool { head.metadata.changesInSlices && lock != 0 && !isWriting }

    /// Whether the next step may write. A command that stores a result only reads while it gathers.
    var isReadyToWrite: Bool {
        guard case .members(let walk) = work else { return false }
        return !head.metadata.storesResult || walk.isGathered
    }
}

/// Runs long commands in slices.
enum LongCommands {
    /// The same threshold for all commands of a transaction together.
    private static var longQueueEffortUs: Int { 2000 }
    /// The time that each turn has for slices.
    private static var slicesNs: UInt64 { 500_000 }
    /// Collected members are counted as client memory in steps of this size.
    private static var uncountedBytesMax: Int { 256 * 1024 }
    /// How many long commands run concurrently, slice by slice, in the order of their arrival.
    private static var concurrentMax: Int { 4 }
    /// Extra slots, one for each user who has no running command. They keep one user from delaying
    /// all others.
    private static var extraSlotsMax: Int { 4 }
    /// How often a union and its like may begin. Otherwise sources that expire one after
    /// another would keep all its keys locked.
    private static var startsMax: Int { 4 }
    private static var keysKeepChangingError: StaticString {
        "ERR the command's keys keep expiring or being evicted while it runs: try again"
    }

    // MARK: How long

    @inline(__always)
    static func isLong(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: inout Shard
    ) -> Bool {
        metadata.flags.intersection([.costly, .blocking]) == .costly
            && Execution.estimateEffortUs(metadata, arguments, context: context, on: shard)
                > Call.longEffortUs
    }

    /// Whether a transaction's commands together take too long for one turn.
    static func isLong(_ queue: CommandQueue, on shard: inout Shard) -> Bool {
        var effort = 0
        for index in queue.entries.indices {
            let entry = queue.entries[index]
            let one = queue.withArguments(at: index) {
                Execution.estimateEffortUs(entry.metadata, $0, context: entry.context, on: shard)
            }
            effort += one
            let isCostly = entry.metadata.flags.contains(.costly)
            if entry.context.caller.isOrdinaryUser {
                // Only a coordinated transaction gets a cost estimate, and reads the clock between
                // commands.
                if isCostly || !entry.metadata.hasKeys || shard.store.isJournalBehind {
                    return true
                }
                let stored = queue.withArguments(at: index) {
                    Execution.makeInspectionCall(
                        entry.metadata, $0, context: entry.context, on: shard
                    ).storedSourceSize()
                }
                effort += (stored.bytes + queue.bytes) / 4096
            }
            if effort > longQueueEffortUs || (isCostly && one > Call.longEffortUs) {
                return true
            }
        }
        return false
    }

    // MARK: Slices

    /// Starts a command that runs in slices. Takes ownership of the message's memory.
    static func startLongCommand(
        _ head: Message.Command, _ arguments: RESPArguments, from sender: Int, on shard: inout Shard
    ) {
        let memory = unsafe head.memory?.takeRetainedValue() ?? OwnedBytes(packing: arguments)
        var lock: UInt64 = 0
        if head.context.ownsLocks {
            DeferredCommands.blockQueue(of: head.context.transaction, on: &shard)
        } else {
            let lockSet = CommandLocks.lockSet(
                head.metadata, arguments, context: head.context, on: &shard)
            if !lockSet.isEmpty {
                lock = shard.store.transactions.nextID()
                shard.transactions.locks.lock(lockSet, for: lock)
            }
        }
        let long = unsafe LongCommand(
            head, memory: memory, caller: sender, lock: lock, work: head.metadata.longWork,
            nowMs: shard.turn.nowMs, countedIn: shard.clientMemory)
        shard[.redis].longCommands.longCommands.append(long)
    }

    static func hasLongCommands(on shard: inout Shard) -> Bool {
        !shard[.redis].longCommands.longCommands.isEmpty
    }

    /// Whether a long command can take a step in the next turn.
    @inline(never)
    static func hasReadyLongCommand(on shard: inout Shard) -> Bool {
        guard shard.scheduling.isActive else { return true }
        guard !shard.turn.isPaused else { return false }
        admitCommandsOfOtherUsers(on: &shard)
        let scheduler = shard.scheduling.scheduler
        let running = shard[.redis].longCommands.longCommands.prefix(
            shard[.redis].longCommands.runningLongCount)
        return running.contains { !scheduler.isCoolingDown($0.tenant) }
    }

    /// Runs the slices of this turn.
    static func continueLongCommands(on shard: inout Shard) {
        guard hasLongCommands(on: &shard), !shard.turn.isPaused else { return }
        let startNs = Clock.monotonicNs()
        admitCommandsOfOtherUsers(on: &shard)
        var index = shard[.redis].longCommands.nextLongIndex
        var throttledCount = 0
        repeat {
            if index >= shard[.redis].longCommands.runningLongCount { index = 0 }
            let tenant = shard[.redis].longCommands.longCommands[index].tenant
            guard shard.mayRunStep(for: tenant) else {
                throttledCount += 1
                index += 1
                continue
            }
            throttledCount = 0
            shard.beginTimedStep()
            defer { shard.endTimedStep(of: tenant) }
            AbandonedCommands.endIfAbandoned(
                shard[.redis].longCommands.longCommands[index], on: &shard)
            shard.metrics.counters.longSteps &+= 1
            let isDone = continueCommand(shard[.redis].longCommands.longCommands[index], on: &shard)
            if isDone {
                endLongCommand(at: index, on: &shard)
                admitOldestCommands(on: &shard)
            } else {
                index += 1
            }
        } while throttledCount < shard[.redis].longCommands.runningLongCount
            && Clock.monotonicNs() &- startNs < slicesNs
        shard[.redis].longCommands.nextLongIndex = index
    }

    /// Starts the oldest waiting commands, until `concurrentMax` are running.
    private static func admitOldestCommands(on shard: inout Shard) {
        let minimum = min(shard[.redis].longCommands.longCommands.count, concurrentMax)
        shard[.redis].longCommands.runningLongCount = max(
            shard[.redis].longCommands.runningLongCount, minimum)
    }

    /// Also starts the oldest waiting command of each user who has none running.
    private static func admitCommandsOfOtherUsers(on shard: inout Shard) {
        admitOldestCommands(on: &shard)
        func user(_ index: Int) -> Principal {
            shard[.redis].longCommands.longCommands[index].head.context.caller.principal
        }
        for index in shard[.redis].longCommands
            .runningLongCount..<shard[.redis].longCommands.longCommands.count
        {
            let running = shard[.redis].longCommands.runningLongCount
            // A snapshot waits for transactions, while commands that wait for it may fill all slots.
            let isAwaited =
                shard.transactions.blocksLongWriters
                && shard[.redis].longCommands.longCommands[index].head.context.ownsLocks
            if !isAwaited, running >= concurrentMax + extraSlotsMax { continue }
            if !isAwaited, (0..<running).contains(where: { user($0) == user(index) }) { continue }
            let long = shard[.redis].longCommands.longCommands.remove(at: index)
            shard[.redis].longCommands.longCommands.insert(long, at: running)
            shard[.redis].longCommands.runningLongCount += 1
        }
    }

    /// Runs one step of a command. True: the command is done, and its reply has been sent.
    private static func continueCommand(_ long: LongCommand, on shard: inout Shard) -> Bool {
        let head = long.head
        let start = Clock.cycleCount()
        defer {
            shard.chargeTime(to: head.context.caller, since: start, for: head.metadata.command)
        }
        guard prepareStep(long, on: &shard) else { return false }
        let revealedBefore = shard.store.commitPoint.takeRevealed()
        shard.store.watchers.beginCommand(of: head.context.client)
        let range = shard.store.transactions.enter(
            long.isWriting ? long.lock : head.context.transaction)
        long.out.version = head.context.version
        if !head.metadata.returnsRemovedValues { long.out.countMax = .max }
        let step = runStep(long, on: &shard)
        long.out.countMax = 0
        let isDone = step.isDone || long.out.isFull
        long.last = max(long.last, shard.store.transactions.markUncommitted())
        // The reply may resume a transaction, whose next command must not overtake these events.
        shard.announceKeyChangesIfAny()
        if isDone {
            if !step.isCounted { shard.metrics.countCommand(head.metadata) }
            let last = long.last
            if long.isWriting {
                TransactionJournal.endLongWrite(long.lock, hasWritten: last > 0, on: &shard)
            }
            if long.out.count > ReplyMemory.copiedBytesMax || long.out.isFull {
                LongReplies.accountForLongReply(
                    head.metadata, from: 0, in: &long.out, for: head.context.caller, &shard.store)
            }
            if head.ticket != 0 {
                unsafe CommandMail.postReply(
                    long.out.written.bytes, parts: LongReplies.referencedParts(of: long.out),
                    revealing: shard.store.commitPoint.revealed, last: last, to: long.caller,
                    ticket: head.ticket, on: &shard)
            }
        }
        shard.store.transactions.leave(for: range)
        shard.store.watchers.endCommand()
        shard.store.commitPoint.reveal(upTo: revealedBefore)
        return isDone
    }

    /// Does what must come before a step. False: the step has to wait for a later turn.
    private static func prepareStep(_ long: LongCommand, on shard: inout Shard) -> Bool {
        let head = long.head
        let arguments = long.arguments
        // Expired fields of a hash are removed first. None are removed while the command iterates
        // over it.
        if long.keysFingerprint == 0, head.metadata.hasOneKey, head.metadata.waitsForFieldExpiry,
            let record = unsafe Execution.makeInspectionCall(
                head.metadata, arguments, context: head.context, on: shard
            )
            .hashWithExpiredFields(),
            unsafe shard.store.expireFields(of: record) == .more
        {
            return false
        }
        if case .members(let walk) = long.work, !walk.isChanging, detectKeyChanges(long, on: &shard)
        {
            long.startCount += 1
            let hasTooManyRestarts = walk.combination != nil && long.startCount > startsMax
            long.work =
                hasTooManyRestarts ? .refused(keysKeepChangingError) : .members(MembersWalk())
        }
        if long.mustBeginWriting, long.isReadyToWrite {
            if shard.store.isThrottled(head.context.caller) {
                long.work = .refused(Store.throttledError)
            } else {
                // The write may have to wait for a snapshot to end.
                guard TransactionJournal.beginLongWrite(long.lock, on: &shard) else { return false }
                long.isWriting = true
            }
        }
        return true
    }

    /// Does one slice of the command's work. `isCounted`: the caller must not count the command.
    private static func runStep(_ long: LongCommand, on shard: inout Shard) -> (
        isDone: Bool, isCounted: Bool
    ) {
        let head = long.head
        let arguments = long.arguments
        var isDone: Bool
        var isCounted = false
        switch long.work {
        case .list(var walk):
            // Drops the second reference to the walk's arrays, so that changing them does not copy
            // them.
            long.work = .keys(KeysWalk())
            if detectKeyChanges(long, on: &shard) { walk = ListWalk() }
            isDone = Execution.withCall(
                head.metadata, arguments, context: head.context, into: &long.out, on: &shard
            ) {
                $0.runSlice(&walk)
            }
            long.work = .list(walk)
        case .members(var walk):
            let mayStore = !long.mustBeginWriting
            shard[.redis].scratch.lent = long.lent
            swap(&shard[.redis].scratch.members, &long.gathered)
            isDone = Execution.withCall(
                head.metadata, arguments, context: head.context, into: &long.out, on: &shard
            ) {
                $0.runSlice(&walk, mayStore: mayStore)
            }
            swap(&shard[.redis].scratch.members, &long.gathered)
            shard[.redis].scratch.lent = nil
            long.work = .members(walk)
            if !isDone, !walk.isChanging, !chargeGatheredMemory(long, on: &shard) { isDone = true }
        case .keys(var walk):
            long.work = .list(ListWalk())
            isDone = Execution.withCall(
                head.metadata, arguments, context: head.context, into: &long.out, on: &shard
            ) {
                $0.runSlice(&walk)
            }
            long.work = .keys(walk)
        case .whole:
            Execution.execute(
                head.metadata, arguments, context: head.context, into: &long.out, on: &shard)
            isDone = true
            isCounted = true
        case .refused(let reason):
            long.out.writeError(reason)
            isDone = true
        case .abandoned:
            long.out.removeAll()
            long.out.writeError("ERR the client stopped sending during a long command")
            isDone = true
            isCounted = true
        }
        return (isDone, isCounted)
    }

    /// Whether a key of the command has changed since its last step: it has expired or was evicted.
    /// Then the command starts again with the current data.
    private static func detectKeyChanges(_ long: LongCommand, on shard: inout Shard) -> Bool {
        if long.keysFingerprint == keysFingerprint(of: long, on: &shard) { return false }
        let head = long.head
        let arguments = long.arguments
        var hashes = Set<UInt64>()
        long.presentKeys = head.metadata.keyIndices(in: arguments).filter { index in
            let key = unsafe Key(
                head.context.table, arguments[index].unsafeBuffer,
                hasher: shard.store.keyspace.hasher)
            return unsafe shard.store.keyspace.keyState(of: key, at: shard.turn.wallMs)?.exists
                == true
                && hashes.insert(key.hash).inserted
        }
        long.keysFingerprint = keysFingerprint(of: long, on: &shard)
        long.out.removeAll()
        return true
    }

    private static func keysFingerprint(of long: LongCommand, on shard: inout Shard) -> UInt64 {
        let table = long.head.context.table
        let arguments = long.arguments
        var changes: UInt64 = 1
        for index in long.presentKeys {
            let key = unsafe Key(
                table, arguments[index].unsafeBuffer, hasher: shard.store.keyspace.hasher)
            let version =
                unsafe shard.store.keyspace.keyState(of: key, at: shard.turn.wallMs)?.revision ?? 0
            changes = changes &* 0x9E37_79B9_7F4A_7C15 &+ version
        }
        return changes
    }

    /// Counts the members that a command has collected as client memory. False: client memory is full,
    /// and the reply is now an error.
    private static func chargeGatheredMemory(_ long: LongCommand, on shard: inout Shard) -> Bool {
        let more = long.gathered.usedBytes - (long.held?.count ?? 0)
        guard more > uncountedBytesMax else { return true }
        let held = long.held ?? shard.makeMemoryReservation(for: long.head.context.caller)
        long.held = held
        shard.replyMemory.dropUnusedTexts(for: more)
        if held.tryGrow(by: more) { return true }
        shard.replyMemory.signalMemoryPressure()
        long.out.removeAll()
        long.out.writeError(RedisError.outOfClientMemory)
        return false
    }

    /// Frees a command, releases its lock, and runs the requests that waited for it.
    private static func endLongCommand(at index: Int, on shard: inout Shard) {
        invariant(
            index < shard[.redis].longCommands.runningLongCount,
            "a long command ends that has not begun")
        let lock = shard[.redis].longCommands.longCommands[index].lock
        // The arguments of a long command are counted as client memory until here, because many
        // such commands may wait.
        let head = shard[.redis].longCommands.longCommands[index].head
        if unsafe head.memory != nil {
            shard.clientMemory.release(Int(head.packedBytes), from: Tenant(head.context.caller))
        }
        // This is the last reference, so the memory is free before the waiting requests run.
        shard[.redis].longCommands.longCommands.remove(at: index)
        shard[.redis].longCommands.runningLongCount -= 1
        if lock != 0 { shard.releaseLocks(lock) }
        if head.context.ownsLocks {
            DeferredCommands.unblockQueue(of: head.context.transaction, on: &shard)
        }
    }
}

extension CommandMetadata {
    fileprivate var longWork: LongCommand.Work {
        switch slices {
        case .none: .whole
        case .list: .list(ListWalk())
        case .members: .members(MembersWalk())
        case .keys: .keys(KeysWalk())
        }
    }
}
