import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// One shard's estimate for a command of a transaction.
struct Weight: BitwiseCopyable {
    var effortUs: Int
    /// The size of the command's sources, if it stores a result.
    var sources = ValueSize()
}

/// The estimate of a transaction's work, made after it has its locks and before its first command.
///
/// The shards estimate each costly command by the values that they store. The coordinator adds what
/// earlier commands of the transaction may have put into the same keys.
struct Weighing {
    /// The same if it locks a record of another owner, who may have to wait that long.
    static var foreignEffortUsMax: Int { 100_000 }
    static var commandsMax: Int { 250_000 }
    /// From here on a transaction counts as long.
    static var longUs: Int { 10_000 }

    /// The next command to weigh.
    var next = 0
    var effortUs = 0
    /// More work that is possible but unlikely. It does not count towards `effortUsMax`.
    var doubtUs = 0
    /// The most that the transaction adds to each key, by its hash.
    var grown: [UInt64: ValueSize] = [:]
    /// The key that the last command fills. The next command waits until the size is known.
    var target: UInt64? = nil

    mutating func add(_ reply: [UInt8]) {
        let weight = unsafe reply.bytes.unsafeLoadUnaligned(as: Weight.self)
        effortUs += weight.effortUs
        if let target { grown[target, default: ValueSize()].add(weight.sources) }
    }
}

/// Decides whether a transaction that has its locks runs, waits, or is refused.
extension Weighing {
    /// Continues the weighing. True: it is complete.
    static func weigh(_ transaction: RESPTransaction, on shard: inout Shard) -> Bool {
        guard transaction.writes || transaction.caller.isOrdinaryUser else {
            return true
        }
        let queue = transaction.queue
        transaction.isSending = true
        defer { transaction.isSending = false }
        while let number = transaction.weighing?.next, number < queue.entries.count,
            transaction.weighing?.effortUs ?? 0 <= StoreLimits.effortUsMax
        {
            let window = transaction.weighing?.target == nil ? Coordinator.windowMax : 1
            guard transaction.pending < window,
                shard.replySlots.hasFreeSlots(.lockOwner, count: shard.shardCount)
            else {
                Coordinator.stall(transaction, on: &shard)
                return false
            }
            let entry = queue.entries[number]
            let isAsked = queue.withWords(number) { words in
                let isAsked = countWork(entry, words, &transaction.weighing!, of: queue, on: &shard)
                if isAsked { askWeight(transaction, entry, words, on: &shard) }
                return isAsked
            }
            // An estimate may take milliseconds. If no reply is pending, this shard has made it.
            let hasEstimated = isAsked && transaction.pending == 0
            if hasEstimated || number & 15 == 15, shard.isTimeShareUsedUp() {
                Coordinator.pause(transaction, on: &shard)
                return false
            }
        }
        return transaction.pending == 0
    }

    /// Counts the work that follows from a command's words and from the commands before it. True:
    /// the shards of its keys must add the work that follows from their values.
    private static func countWork(
        _ entry: CommandQueue.Entry, _ words: RESPArguments, _ weighing: inout Weighing,
        of queue: CommandQueue, on shard: inout Shard
    ) -> Bool {
        let facts = entry.facts
        let hashing = shard.store.keyspace.hasher
        // Equal keys of two tables share an entry, so that COPY and MOVE between them are covered.
        func hash(_ place: Int) -> UInt64 { hashing.hash(0, words[place]) }
        let sent = ValueSize(bytes: words.packedBytes, count: words.count - 1)
        weighing.next += 1
        weighing.target = nil
        weighing.effortUs += words.count / 2 + 1
        weighing.doubtUs += sent.bytes / 256
        if !facts.hasKeys, !facts.flags.contains(.fast) { weighing.doubtUs += 1000 }
        if facts.command == .publish {
            weighing.doubtUs += min(1000, 10 * shard[.redis].channels.patternCount)
        }
        if facts.command == .keys {
            weighing.doubtUs += Execution.effort(facts, words, entry.context, on: shard)
        }
        guard queue.isCostly, !KeyBatches.isDivided(facts, words) || facts.flags.contains(.denyoom),
            let first = facts.keyIndices(in: words).first
        else { return false }
        if facts.command == .del || facts.command == .unlink {
            if words.count == 2 { weighing.grown[hash(1)] = nil }
            return false
        }
        if facts.flags.contains(.write),
            let bytes = Execution.inspect(facts, words, entry.context, on: shard).touchedBytes()
        {
            // A string is padded only once. Doubling spares most questions for rising offsets.
            if bytes.upperBound <= weighing.grown[hash(1)]?.bytes ?? 0 {
                weighing.effortUs += bytes.count / 256
                return false
            }
            weighing.grown[hash(1)] = ValueSize(bytes: 2 * bytes.upperBound)
            return true
        }
        let target = facts.targetPlace(words)
        guard facts.flags.contains(.costly) else {
            guard facts.flags.contains(.denyoom) else { return false }
            for place in facts.keyIndices(in: words) {
                let own = facts.keyStep == 2 && place + 1 < words.count
                let size = own ? ValueSize(bytes: words[place + 1].count) : sent
                weighing.grown[hash(place), default: ValueSize()].add(size)
            }
            return false
        }
        var added = ValueSize()
        for place in facts.keyIndices(in: words) where place != target {
            added.add(weighing.grown[hash(place)] ?? ValueSize())
        }
        let addedUs = added.bytes > 0 ? facts.effort(words, on: added) : 0
        let isSearch = facts.command == .lrem || facts.command == .linsert || facts.command == .lpos
        if !facts.isSliced, addedUs > Call.commandEffortUsMax {
            weighing.effortUs += addedUs + StoreLimits.effortUsMax
        } else if target != nil || isSearch || !facts.isSliced && !facts.flags.contains(.write) {
            weighing.effortUs += addedUs
        } else {
            // Ranges and most writes touch a small part of a value.
            weighing.doubtUs += addedUs
        }
        if let target {
            weighing.target = hash(target)
            weighing.grown[hash(target)] = added
        } else if facts.command == .move {
            weighing.target = hash(first)
        } else if facts.flags.contains(.denyoom) {
            weighing.grown[hash(first), default: ValueSize()].add(sent)
        }
        return true
    }

    private static func askWeight(
        _ transaction: RESPTransaction, _ entry: CommandQueue.Entry, _ words: RESPArguments,
        on shard: inout Shard
    ) {
        var context = entry.context
        context.transaction = transaction.id
        context.step = .weigh
        var shards = Set<Int>()
        for place in entry.facts.keyIndices(in: words) {
            shards.insert(shard.store.shard(of: words[place], in: context.table))
        }
        for index in shards {
            guard let slot = shard.replySlots.reserveOrSpare(for: .lockOwner) else {
                // What can't be weighed counts as too heavy.
                transaction.weighing?.effortUs += StoreLimits.effortUsMax + 1
                return
            }
            let ticket = Coordinator.awaitReply(
                RESPTransaction.partSlot, of: transaction, in: slot, on: &shard)
            transaction.pending += 1
            CommandMail.post(entry.facts, words, context, to: index, ticket: ticket, on: &shard)
        }
    }

    static func replyWeight(
        _ head: Message.Command, _ words: RESPArguments, to target: Int, on shard: inout Shard
    ) {
        let facts = head.facts
        var weight = Weight(effortUs: Execution.effort(facts, words, head.context, on: shard) - 1)
        if facts.isSliced {
            // These estimates only decide when to slice, and assume that all data is in the cache.
            weight.effortUs *= facts.flags.contains(.write) ? 16 : 8
        } else if weight.effortUs > Call.commandEffortUsMax {
            weight.effortUs += StoreLimits.effortUsMax
        }
        if facts.targetPlace(words) != nil || facts.command == .move {
            weight.sources = Execution.inspect(facts, words, head.context, on: shard).size()
        }
        unsafe withUnsafeBytes(of: weight) {
            unsafe CommandMail.postReply(
                $0.bytes, telling: 0, to: target, ticket: head.ticket, on: &shard)
        }
    }

    /// True: the transaction may run now. Otherwise it has ended, or waits without its locks.
    static func admit(_ transaction: RESPTransaction, on shard: inout Shard) -> Bool {
        guard let weighing = transaction.weighing else { return true }
        if let refusal = Self.refusal(transaction, weighing, on: &shard) {
            let isExec = transaction.kind == .exec
            let lead = isExec ? "EXECABORT Transaction discarded because of: " : ""
            Coordinator.end(transaction, RESPText.error("\(lead)\(refusal)"), on: &shard)
            return false
        }
        // A script's commands are not known yet.
        if weighing.effortUs + weighing.doubtUs > Weighing.longUs || transaction.queue.runsScripts {
            transaction.isLong = true
        }
        let user = transaction.caller.principal
        let waitsIfLong =
            shard.transactions.blocksLongWriters || shard[.redis].longUsers.contains(user)
        guard transaction.writes,
            shard.transactions.blocksAllWriters || transaction.isLong && waitsIfLong
        else {
            transaction.weighing = nil
            beginWriter(transaction, on: &shard)
            return true
        }
        transaction.lockedCount = 0
        shard[.redis].waitingWriters.append(transaction)
        for (index, _) in transaction.lockSets {
            shard.requestLockRelease(transaction.id, of: index)
        }
        return false
    }

    private static func refusal(
        _ transaction: RESPTransaction, _ weighing: Weighing, on shard: inout Shard
    ) -> StaticString? {
        if shard.store.isThrottled(transaction.caller),
            transaction.queue.entries.contains(where: { $0.facts.mayJournalMuch })
        {
            return Store.throttledError
        }
        guard transaction.caller.isOrdinaryUser else { return nil }
        guard transaction.kind == .exec else {
            let isSliced = transaction.queue.entries[0].facts.isSliced
            return !isSliced && weighing.effortUs > StoreLimits.effortUsMax
                ? RedisError.tooMuchWork : nil
        }
        if weighing.effortUs > StoreLimits.effortUsMax {
            return "ERR a transaction may do at most 500 ms of work, and 70 ms in one step"
        }
        let mostUs = weighing.effortUs + weighing.doubtUs
        return transaction.locksForeignKeys && mostUs > Weighing.foreignEffortUsMax
            ? "ERR a transaction on records of other owners may do at most 100 ms of work" : nil
    }

    // MARK: Writers

    static func beginWriter(_ transaction: RESPTransaction, on shard: inout Shard) {
        guard transaction.writes else { return }
        invariant(!transaction.isWriter, "a writer was counted twice")
        transaction.isWriter = true
        shard.transactions.activeWriters += 1
        guard transaction.isLong else { return }
        shard.transactions.longWriters += 1
        let caller = transaction.caller
        if caller.isOrdinaryUser, !transaction.queue.runsScripts {
            shard[.redis].longUsers.insert(caller.principal)
        }
    }

    /// Called when any transaction ends or restarts. After a long one, its user's next may begin.
    static func endWriter(_ transaction: RESPTransaction, on shard: inout Shard) {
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
            shard[.redis].longUsers.remove(user)
        }
        if let place = shard[.redis].waitingWriters.firstIndex(where: {
            $0.caller.principal == user
        }) {
            let next = shard[.redis].waitingWriters.remove(at: place)
            Coordinator.pause(next, on: &shard)
        }
    }

    /// Lets the transactions continue that waited for the end of a snapshot.
    static func unblockWriters(on shard: inout Shard) {
        shard.transactions.blocksLongWriters = false
        shard.transactions.blocksAllWriters = false
        let waiting = shard[.redis].waitingWriters
        shard[.redis].waitingWriters.removeAll()
        for transaction in waiting { Coordinator.pause(transaction, on: &shard) }
    }
}
