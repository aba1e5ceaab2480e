import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// One shard's estimate for a command of a transaction.
struct CommandCost: BitwiseCopyable {
    var effortUs: Int
    /// The size of the command's sources, if it stores a result.
    var sources = ValueSize()
}

/// The estimate of a transaction's work, made after it has its locks and before its first command.
///
/// The shards estimate each costly command by the values that they store. The coordinator adds what
/// earlier commands of the transaction may have put into the same keys.
struct CostEstimate {
    /// The effort limit for a transaction that locks a record of another owner, who may have to
    /// wait that long.
    static var foreignEffortUsMax: Int { 100_000 }
    /// From here on a transaction counts as long.
    static var longUs: Int { 10_000 }

    /// The next command to estimate.
    var next = 0
    var effortUs = 0
    /// More work that is possible but unlikely. It does not count towards `effortUsMax`.
    var possibleUs = 0
    /// The most that the transaction adds to each key, by its hash.
    var grown: [UInt64: ValueSize] = [:]
    /// The key that the last command fills. The next command waits until the size is known.
    var target: UInt64? = nil

    mutating func addShardEstimate(_ reply: [UInt8]) {
        let cost = unsafe reply.bytes.unsafeLoadUnaligned(as: CommandCost.self)
        effortUs += cost.effortUs
        if let target { grown[target, default: ValueSize()].add(cost.sources) }
    }
}

/// Decides whether a transaction that has its locks runs, waits, or is refused.
extension CostEstimate {
    /// Continues the estimate. True: it is complete.
    static func continueEstimating(_ transaction: RESPTransaction, on shard: inout Shard) -> Bool {
        guard transaction.writes || transaction.caller.isOrdinaryUser else {
            return true
        }
        let queue = transaction.queue
        transaction.isSending = true
        defer { transaction.isSending = false }
        while let commandIndex = transaction.costEstimate?.next, commandIndex < queue.entries.count,
            transaction.costEstimate?.effortUs ?? 0 <= StoreLimits.effortUsMax
        {
            let window = transaction.costEstimate?.target == nil ? Coordinator.windowMax : 1
            guard transaction.pending < window,
                shard.replySlots.hasFreeSlots(.lockOwner, count: shard.shardCount)
            else {
                Coordinator.stallUntilReplyOrNextTurn(transaction, on: &shard)
                return false
            }
            let entry = queue.entries[commandIndex]
            let needsShardEstimate = queue.withArguments(at: commandIndex) { arguments in
                let needsShardEstimate = addArgumentCost(
                    entry, arguments: arguments, to: &transaction.costEstimate!, of: queue,
                    on: &shard)
                if needsShardEstimate {
                    requestShardEstimates(
                        transaction, entry: entry, arguments: arguments, on: &shard)
                }
                return needsShardEstimate
            }
            // An estimate may take milliseconds. If no reply is pending, this shard has made it.
            let hasEstimated = needsShardEstimate && transaction.pending == 0
            if hasEstimated || commandIndex & 15 == 15, shard.isTimeShareUsedUp() {
                Coordinator.yieldUntilNextTurn(transaction, on: &shard)
                return false
            }
        }
        return transaction.pending == 0
    }

    /// Counts the work that follows from a command's arguments and from the commands before it.
    /// True: the shards of its keys must add the work that follows from their values.
    private static func addArgumentCost(
        _ entry: CommandQueue.Entry, arguments: RESPArguments, to costEstimate: inout CostEstimate,
        of queue: CommandQueue, on shard: inout Shard
    ) -> Bool {
        let metadata = entry.metadata
        let hashing = shard.store.keyspace.hasher
        // Equal keys of two tables share an entry, so that COPY and MOVE between them are covered.
        func hash(_ index: Int) -> UInt64 { hashing.hash(0, arguments[index]) }
        let sent = ValueSize(bytes: arguments.packedBytes, count: arguments.count - 1)
        costEstimate.next += 1
        costEstimate.target = nil
        costEstimate.effortUs += arguments.count / 2 + 1
        costEstimate.possibleUs += sent.bytes / 256
        if !metadata.hasKeys, !metadata.flags.contains(.fast) { costEstimate.possibleUs += 1000 }
        if metadata.command == .publish {
            costEstimate.possibleUs += min(1000, 10 * shard[.redis].channels.patternCount)
        }
        if metadata.command == .keys {
            costEstimate.possibleUs += Execution.estimateEffortUs(
                metadata, arguments, context: entry.context, on: shard)
        }
        guard queue.isCostly,
            !KeyBatches.needsBatches(metadata, arguments) || metadata.flags.contains(.denyoom),
            let first = metadata.keyIndices(in: arguments).first
        else { return false }
        if metadata.command == .del || metadata.command == .unlink {
            if arguments.count == 2 { costEstimate.grown[hash(1)] = nil }
            return false
        }
        if metadata.flags.contains(.write),
            let bytes = Execution.makeInspectionCall(
                metadata, arguments, context: entry.context, on: shard
            ).touchedByteRange()
        {
            // A string is padded only once. Doubling spares most questions for rising offsets.
            if bytes.upperBound <= costEstimate.grown[hash(1)]?.bytes ?? 0 {
                costEstimate.effortUs += bytes.count / 256
                return false
            }
            costEstimate.grown[hash(1)] = ValueSize(bytes: 2 * bytes.upperBound)
            return true
        }
        let target = metadata.targetKeyIndex(arguments)
        guard metadata.flags.contains(.costly) else {
            guard metadata.flags.contains(.denyoom) else { return false }
            for index in metadata.keyIndices(in: arguments) {
                let own = metadata.keyStep == 2 && index + 1 < arguments.count
                let size = own ? ValueSize(bytes: arguments[index + 1].count) : sent
                costEstimate.grown[hash(index), default: ValueSize()].add(size)
            }
            return false
        }
        var added = ValueSize()
        for index in metadata.keyIndices(in: arguments) where index != target {
            added.add(costEstimate.grown[hash(index)] ?? ValueSize())
        }
        let addedUs = added.bytes > 0 ? metadata.effortUs(arguments, on: added) : 0
        let isSearch =
            metadata.command == .lrem || metadata.command == .linsert || metadata.command == .lpos
        if !metadata.isSliced, addedUs > Call.commandEffortUsMax {
            costEstimate.effortUs += addedUs + StoreLimits.effortUsMax
        } else if target != nil || isSearch
            || !metadata.isSliced && !metadata.flags.contains(.write)
        {
            costEstimate.effortUs += addedUs
        } else {
            // Ranges and most writes touch a small part of a value.
            costEstimate.possibleUs += addedUs
        }
        if let target {
            costEstimate.target = hash(target)
            costEstimate.grown[hash(target)] = added
        } else if metadata.command == .move {
            costEstimate.target = hash(first)
        } else if metadata.flags.contains(.denyoom) {
            costEstimate.grown[hash(first), default: ValueSize()].add(sent)
        }
        return true
    }

    private static func requestShardEstimates(
        _ transaction: RESPTransaction, entry: CommandQueue.Entry, arguments: RESPArguments,
        on shard: inout Shard
    ) {
        var context = entry.context
        context.transaction = transaction.id
        context.step = .estimateCost
        var shards = Set<Int>()
        for index in entry.metadata.keyIndices(in: arguments) {
            shards.insert(shard.store.shard(of: arguments[index], in: context.table))
        }
        for shardIndex in shards {
            guard let slot = shard.replySlots.reserveOrSpare(for: .lockOwner) else {
                // A command that can't be estimated counts as too costly.
                transaction.costEstimate?.effortUs += StoreLimits.effortUsMax + 1
                return
            }
            let ticket = Coordinator.reserveReplyTicket(
                RESPTransaction.partSlot, of: transaction, in: slot, on: &shard)
            transaction.pending += 1
            CommandMail.postCommand(
                entry.metadata, arguments, context: context, to: shardIndex, ticket: ticket,
                on: &shard)
        }
    }

    static func replyWithEstimate(
        _ head: Message.Command, _ arguments: RESPArguments, to target: Int, on shard: inout Shard
    ) {
        let metadata = head.metadata
        var cost = CommandCost(
            effortUs: Execution.estimateEffortUs(
                metadata, arguments, context: head.context, on: shard) - 1)
        if metadata.isSliced {
            // These estimates only decide when to slice, and assume that all data is in the cache.
            cost.effortUs *= metadata.flags.contains(.write) ? 16 : 8
        } else if cost.effortUs > Call.commandEffortUsMax {
            cost.effortUs += StoreLimits.effortUsMax
        }
        if metadata.targetKeyIndex(arguments) != nil || metadata.command == .move {
            cost.sources = Execution.makeInspectionCall(
                metadata, arguments, context: head.context, on: shard
            ).storedSourceSize()
        }
        unsafe withUnsafeBytes(of: cost) {
            unsafe CommandMail.postReply(
                $0.bytes, revealing: 0, to: target, ticket: head.ticket, on: &shard)
        }
    }

    /// True: the transaction may run now. Otherwise it has ended, or waits without its locks.
    static func admitTransaction(_ transaction: RESPTransaction, on shard: inout Shard) -> Bool {
        guard let costEstimate = transaction.costEstimate else { return true }
        if let refusal = Self.refusal(for: transaction, estimate: costEstimate, on: &shard) {
            let isExec = transaction.kind == .exec
            let lead = isExec ? "EXECABORT Transaction discarded because of: " : ""
            Coordinator.releaseAndReply(
                transaction, reply: RESPText.error("\(lead)\(refusal)"), on: &shard)
            return false
        }
        // A script's commands are not known yet.
        if costEstimate.effortUs + costEstimate.possibleUs > CostEstimate.longUs
            || transaction.queue.runsScripts
        {
            transaction.isLong = true
        }
        let user = transaction.caller.principal
        let waitsIfLong =
            shard.transactions.blocksLongWriters
            || shard[.redis].coordinator.longUsers.contains(user)
        guard transaction.writes,
            shard.transactions.blocksAllWriters || transaction.isLong && waitsIfLong
        else {
            transaction.costEstimate = nil
            registerWriter(transaction, on: &shard)
            return true
        }
        transaction.lockedCount = 0
        shard[.redis].coordinator.waitingWriters.append(transaction)
        for (shardIndex, _) in transaction.lockSets {
            shard.requestLockRelease(transaction.id, of: shardIndex)
        }
        return false
    }

    private static func refusal(
        for transaction: RESPTransaction, estimate costEstimate: CostEstimate, on shard: inout Shard
    ) -> StaticString? {
        if shard.store.isThrottled(transaction.caller),
            transaction.queue.entries.contains(where: { $0.metadata.mayJournalMuch })
        {
            return Store.throttledError
        }
        guard transaction.caller.isOrdinaryUser else { return nil }
        guard transaction.kind == .exec else {
            let isSliced = transaction.queue.entries[0].metadata.isSliced
            return !isSliced && costEstimate.effortUs > StoreLimits.effortUsMax
                ? RedisError.tooMuchWork : nil
        }
        if costEstimate.effortUs > StoreLimits.effortUsMax {
            return "ERR a transaction may do at most 500 ms of work, and 70 ms in one step"
        }
        let worstCaseUs = costEstimate.effortUs + costEstimate.possibleUs
        return transaction.locksForeignKeys && worstCaseUs > CostEstimate.foreignEffortUsMax
            ? "ERR a transaction on records of other owners may do at most 100 ms of work" : nil
    }

    // MARK: Writers

    static func registerWriter(_ transaction: RESPTransaction, on shard: inout Shard) {
        guard transaction.writes else { return }
        invariant(!transaction.isWriter, "a writer was counted twice")
        transaction.isWriter = true
        shard.transactions.activeWriters += 1
        guard transaction.isLong else { return }
        shard.transactions.longWriters += 1
        let caller = transaction.caller
        if caller.isOrdinaryUser, !transaction.queue.runsScripts {
            shard[.redis].coordinator.longUsers.insert(caller.principal)
        }
    }

    /// Called when any transaction ends or restarts. After a long one, its user's next may begin.
    static func unregisterWriter(_ transaction: RESPTransaction, on shard: inout Shard) {
        let isWriter = transaction.isWriter
        let user = transaction.caller.principal
        transaction.isWriter = false
        if isWriter {
            invariant(shard.transactions.activeWriters > 0, "a writer ends that was not counted")
            shard.transactions.activeWriters -= 1
        }
        guard transaction.isLong else { return }
        if isWriter {
            invariant(shard.transactions.longWriters > 0, "a long writer ends that was not counted")
            shard.transactions.longWriters -= 1
            shard[.redis].coordinator.longUsers.remove(user)
        }
        if let index = shard[.redis].coordinator.waitingWriters.firstIndex(where: {
            $0.caller.principal == user
        }) {
            let next = shard[.redis].coordinator.waitingWriters.remove(at: index)
            Coordinator.yieldUntilNextTurn(next, on: &shard)
        }
    }

    /// Lets the transactions continue that waited for the end of a snapshot.
    static func resumeWritersAfterSnapshot(on shard: inout Shard) {
        shard.transactions.blocksLongWriters = false
        shard.transactions.blocksAllWriters = false
        let waiting = shard[.redis].coordinator.waitingWriters
        shard[.redis].coordinator.waitingWriters.removeAll()
        for transaction in waiting { Coordinator.yieldUntilNextTurn(transaction, on: &shard) }
    }
}
