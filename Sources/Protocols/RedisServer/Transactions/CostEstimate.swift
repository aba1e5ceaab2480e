import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// The estimate of a transaction's work, made after it has its locks and before its first command.
///
/// The shards estimate each costly command by the values that they store. The coordinator adds what
/// earlier commands of the transaction may have put into the same keys.
struct CostEstimate {
    /// The effort limit for a transaction that locks a record of another owner, who may have to
    /// wait that long.
    private static var foreignEffortUsMax: Int { 100_000 }
    /// From here on a transaction counts as long.
    private static var longUs: Int { 10_000 }

    private static var argumentsPerUs: Int { 2 }
    private static var tooMuchWorkError: StaticString {
        "ERR a transaction may do at most 500 ms of work, and 70 ms in one step"
    }

    /// The next command to estimate.
    private var next = 0
    private var effortUs = 0
    /// More work that is possible but unlikely. It does not count towards `effortUsMax`.
    private var possibleUs = 0
    /// The most that the transaction adds to each key, by its hash.
    private var grown: [UInt64: ValueSize] = [:]
    /// The key that the last command fills. The next command waits until the size is known.
    private var target: (hash: UInt64, size: ValueSize)? = nil

    /// One shard's estimate for a command.
    private struct CommandCost: BitwiseCopyable {
        let effortUs: Int
        /// The size of the command's sources, if it stores a result.
        let sources: ValueSize
    }

    var isLong: Bool { effortUs + possibleUs > Self.longUs }
    /// The next command can be estimated only when no reply is pending.
    var awaitsSize: Bool { target != nil }

    /// nil: all commands are estimated, or the transaction is too costly anyway.
    func nextCommand(of queue: CommandQueue) -> Int? {
        next < queue.entries.count && effortUs <= StoreLimits.effortUsMax ? next : nil
    }

    /// A command that can't be estimated counts as too costly.
    mutating func giveUp() { effortUs += StoreLimits.effortUsMax + 1 }

    /// Why an ordinary user may not run this single command.
    func refusal(of metadata: CommandMetadata) -> StaticString? {
        !metadata.isSliced && effortUs > StoreLimits.effortUsMax ? RedisError.tooMuchWork : nil
    }

    /// Why an ordinary user's EXEC would fail by its arguments alone. A shard locks its keys in one
    /// step, so millions of them must not get that far.
    static func refusalBeforeLocking(_ queue: CommandQueue) -> StaticString? {
        queue.argumentCount / argumentsPerUs > StoreLimits.effortUsMax ? tooMuchWorkError : nil
    }

    /// Why an ordinary user may not run this EXEC.
    func refusalOfExec(locksForeignKeys: Bool) -> StaticString? {
        if effortUs > StoreLimits.effortUsMax { return Self.tooMuchWorkError }
        return locksForeignKeys && effortUs + possibleUs > Self.foreignEffortUsMax
            ? "ERR a transaction on records of other owners may do at most 100 ms of work" : nil
    }

    mutating func addShardEstimate(_ reply: [UInt8]) {
        let cost = unsafe reply.bytes.unsafeLoadUnaligned(as: CommandCost.self)
        effortUs += cost.effortUs
        guard var filled = target else { return }
        filled.size.add(cost.sources)
        fill(filled.hash, with: filled.size)
    }

    /// The command may fail or find no source. Then its target keeps the former value.
    private mutating func fill(_ hash: UInt64, with size: ValueSize) {
        let former = grown[hash] ?? ValueSize()
        target = (hash, size)
        grown[hash] = ValueSize(
            bytes: max(former.bytes, size.bytes), count: max(former.count, size.count))
    }

    /// Counts the work that follows from a command's arguments and from the commands before it.
    /// True: the shards of its keys must add the work that follows from their values.
    mutating func add(
        _ entry: CommandQueue.Entry, _ arguments: RESPArguments, of queue: CommandQueue,
        on shard: borrowing Shard
    ) -> Bool {
        let metadata = entry.metadata
        let hashing = shard.store.keyspace.hasher
        // Equal keys of two tables share an entry, so that COPY and MOVE between them are covered.
        func hash(_ index: Int) -> UInt64 { hashing.hash(0, arguments[index]) }
        let sent = ValueSize(bytes: arguments.packedBytes, count: arguments.count - 1)
        next += 1
        target = nil
        effortUs += arguments.count / Self.argumentsPerUs + 1
        possibleUs += sent.bytes / 256
        if !metadata.hasKeys, !metadata.flags.contains(.fast) { possibleUs += 1000 }
        if metadata.command == .publish {
            possibleUs += min(1000, 10 * shard[.redis].channels.patternCount)
        }
        if metadata.command == .keys {
            possibleUs += Execution.estimateEffortUs(
                metadata, arguments, context: entry.context, on: shard)
        }
        guard queue.isCostly,
            !KeyBatches.needsBatches(metadata, arguments) || metadata.flags.contains(.denyoom),
            let first = metadata.keyIndices(in: arguments).first
        else { return false }
        if metadata.command == .del || metadata.command == .unlink {
            if arguments.count == 2 { grown[hash(1)] = nil }
            return false
        }
        if metadata.flags.contains(.write),
            let bytes = Execution.makeInspectionCall(
                metadata, arguments, context: entry.context, on: shard
            ).touchedByteRange()
        {
            // A string is padded only once. Doubling spares most questions for rising offsets.
            if bytes.upperBound <= grown[hash(1)]?.bytes ?? 0 {
                effortUs += bytes.count / 256
                return false
            }
            grown[hash(1)] = ValueSize(bytes: 2 * bytes.upperBound)
            return true
        }
        let written = metadata.targetKeyIndex(arguments)
        guard metadata.flags.contains(.costly) else {
            guard metadata.flags.contains(.denyoom) else { return false }
            for index in metadata.keyIndices(in: arguments) {
                let own = metadata.keyStep == 2 && index + 1 < arguments.count
                let size = own ? ValueSize(bytes: arguments[index + 1].count) : sent
                grown[hash(index), default: ValueSize()].add(size)
            }
            return false
        }
        var added = ValueSize()
        for index in metadata.keyIndices(in: arguments) where index != written {
            added.add(grown[hash(index)] ?? ValueSize())
        }
        let addedUs = added.bytes > 0 ? metadata.effortUs(arguments, on: added) : 0
        // These can go through the same value again and again, although most count as writes.
        let isSearch =
            switch metadata.command {
            case .lrem, .linsert, .lpos, .lset, .sort, .georadius, .georadiusbymember: true
            default: false
            }
        if !metadata.isSliced, addedUs > Call.commandEffortUsMax {
            effortUs += addedUs + StoreLimits.effortUsMax
        } else if written != nil || isSearch
            || !metadata.isSliced && !metadata.flags.contains(.write)
        {
            effortUs += addedUs
        } else {
            // Ranges and most writes touch a small part of a value.
            possibleUs += addedUs
        }
        if let written {
            fill(hash(written), with: added)
        } else if metadata.command == .move {
            fill(hash(first), with: added)
        } else if metadata.flags.contains(.denyoom) {
            grown[hash(first), default: ValueSize()].add(sent)
        }
        return true
    }

    /// Answers a coordinator's question about one command.
    static func replyWithEstimate(
        _ head: Message.Command, _ arguments: RESPArguments, to target: Int, on shard: inout Shard
    ) {
        let (metadata, context) = (head.metadata, head.context)
        var effortUs =
            Execution.estimateEffortUs(metadata, arguments, context: context, on: shard) - 1
        effortUs *= metadata.uncachedEffortFactor
        if !metadata.isSliced, effortUs > Call.commandEffortUsMax {
            effortUs += StoreLimits.effortUsMax
        }
        var sources = ValueSize()
        if metadata.targetKeyIndex(arguments) != nil || metadata.command == .move {
            sources = Execution.makeInspectionCall(metadata, arguments, context: context, on: shard)
                .storedSourceSize()
        }
        unsafe withUnsafeBytes(of: CommandCost(effortUs: effortUs, sources: sources)) {
            unsafe CommandMail.postReply(
                $0.bytes, revealing: 0, to: target, ticket: head.ticket, on: &shard)
        }
    }
}
