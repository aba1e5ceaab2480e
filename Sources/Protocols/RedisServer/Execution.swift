import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Wire

/// Executes commands on the shard that owns all of their keys. The reply goes into `out`.
enum Execution {
    static func execute(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        shard.metrics.countCommand(metadata)
        if metadata.flags.contains(.costly) || arguments.count > 16 || shard.store.isJournalBehind,
            context.step == .whole,
            refuseIfTooCostly(metadata, arguments, context: context, into: &out, on: &shard)
        {
            return
        }
        let start = out.count
        let ticks = Clock.cycleCount()
        LongReplies.limitReplySize(metadata, context: context, into: &out, in: shard.store)
        shard.store.watchers.beginCommand(of: context.client)
        if context.step == .whole {
            let startNs = shard[.redis].shared.shouldTime(metadata) ? Clock.monotonicNs() : 0
            let isAtomic =
                metadata.flags.contains(.writesSeveralKeys)
                && metadata.needsAtomicWrites(arguments, in: shard.store)
            if isAtomic { shard.store.beginAtomicWrites() }
            // Commands on data skip `executeWholeCommand`, because a call costs 28 instructions.
            switch metadata.command {
            case .set where arguments.count == 3:
                withCall(metadata, arguments, context: context, into: &out, on: &shard) {
                    $0.setStringWithoutOptions()
                }
            case _ where !metadata.flags.isDisjoint(with: [.write, .readonly]):
                withCall(metadata, arguments, context: context, into: &out, on: &shard) {
                    $0.execute()
                }
            default:
                executeWholeCommand(metadata, arguments, context: context, into: &out, on: &shard)
            }
            if isAtomic { shard.store.endAtomicWrites() }
            if shard[.redis].scratch.hasWorkedLong {
                shard[.redis].scratch.hasWorkedLong = false
                shard.turn.isClockDue = true
            }
            if startNs != 0 {
                recordDuration(
                    metadata, arguments, of: context.client, since: startNs,
                    atS: shard.turn.wallMs / 1000, in: shard[.redis], shard.transport)
            }
        } else {
            shard.turn.isClockDue = true
            CommandParts.executeCoordinatorStep(
                metadata, arguments, context: context, into: &out, on: &shard)
        }
        shard.store.watchers.endCommand()
        shard.chargeTime(to: context.caller, since: ticks, for: metadata.command)
        finishCommand(metadata, from: start, for: context.caller, into: &out, on: &shard)
    }

    @inline(never)
    private static func recordDuration(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, of client: UInt64,
        since startNs: UInt64, atS timeS: Int64, in redis: borrowing RESPState,
        _ transport: borrowing Transport
    ) {
        redis.shared.recordDuration(metadata, arguments, since: startNs, atS: timeS) {
            // The client's details are unknown if it is connected to another shard.
            guard redis.roster.isOwn(client),
                let location = redis.shared.location(ofClient: client),
                let session = transport.connection(location.connection).resp
            else { return nil }
            return redis.sessions[session].info
        }
    }

    /// GET needs little of `execute`, and is the most frequent command.
    @inline(never)
    static func executeGet(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        shard.metrics.countCommand(metadata)
        let start = out.count
        LongReplies.limitReplySize(metadata, context: context, into: &out, in: shard.store)
        withCall(metadata, arguments, context: context, mayWrite: false, into: &out, on: &shard) {
            $0.getString()
        }
        finishCommand(metadata, from: start, for: context.caller, into: &out, on: &shard)
    }

    @inline(__always)
    private static func finishCommand(
        _ metadata: CommandMetadata, from start: Int, for caller: Caller,
        into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        shard.announceKeyChangesIfAny()
        out.countMax = 0
        if out.count &- start > ReplyMemory.copiedBytesMax || out.isFull {
            shard.turn.isClockDue = true
            LongReplies.accountForLongReply(
                metadata, from: start, in: &out, for: caller, &shard.store)
        }
    }

    /// Runs a command about the server or its channels here, and any other as a `Call`.
    @inline(never)
    static func executeWholeCommand(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        switch metadata.command {
        case .publish, .spublish:
            PubSub.publish(
                arguments, isSharded: metadata.command == .spublish, context, into: &out, on: &shard
            )
        case .pubsub:
            PubSub.handlePubSubCommand(
                arguments, shard[.redis].channels, isOnlyShard: shard.shardCount == 1, into: &out)
        case .slowlog: shard[.redis].shared.handleSlowLogCommand(arguments, into: &out)
        case .latency: shard[.redis].shared.handleLatencyCommand(arguments, into: &out)
        case .memory:
            MemoryCommand.handleMemoryCommand(
                metadata, arguments, context: context, into: &out, on: &shard)
        case .debug where !shard.settings.isLocalMode:
            out.writeError(
                "ERR DEBUG command not allowed. It is available only on a node that listens on loopback and has no ADMIN_PASSWORD."
            )
        case .info, .config, .time, .bgsave, .lastsave, .bgrewriteaof, .role, .replicaof, .slaveof,
            .cluster, .wait:
            ServerCommands.handleServerCommand(
                metadata, arguments, selected: context.table, into: &out, on: &shard)
        case .readonly, .readwrite: out.writeError("ERR Command not allowed inside a transaction")
        case .script:
            shard[.redis].scripts.handleScriptCommand(arguments, context.caller, into: &out)
        case .function: FunctionCommand.handleFunctionCommand(arguments, into: &out, on: &shard)
        default:
            withCall(metadata, arguments, context: context, into: &out, on: &shard) { $0.execute() }
        }
    }

    /// Lends `body` the call of a command whose keys are on this shard.
    @inline(__always)
    static func withCall<Result>(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        mayWrite: Bool = true, into out: inout RESPWriter, on shard: inout Shard,
        _ body: (Call) -> Result
    ) -> Result {
        if mayWrite { shard.store.beginWrites(by: context.caller) }
        return unsafe withUnsafeMutablePointer(to: &out) {
            body(
                unsafe Call(
                    metadata, arguments, context: context, store: shard.storage.box,
                    scratch: shard[.redis].scratchMemory, into: $0))
        }
    }

    /// A call that only inspects a command. Its reply is discarded.
    @_lifetime(copy arguments)
    static func makeInspectionCall(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: borrowing Shard
    ) -> Call {
        unsafe Call(
            metadata, arguments, context: context, store: shard.storage.box,
            scratch: shard[.redis].scratchMemory)
    }

    /// The table that COPY or MOVE writes to; nil: the command fails.
    static func targetTable(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: borrowing Shard
    ) -> TableNumber? {
        makeInspectionCall(metadata, arguments, context: context, on: shard).parseCopyOptions()?
            .table
    }

    /// Estimates how many microseconds a command takes.
    static func estimateEffortUs(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        on shard: borrowing Shard
    ) -> Int {
        if metadata.command == .pubsub,
            !arguments[1].equalsOption("numsub") && !arguments[1].equalsOption("shardnumsub")
        {
            return shard[.redis].channels.nameCount * (1 + arguments[arguments.count - 1].count / 8)
        }
        return makeInspectionCall(metadata, arguments, context: context, on: shard)
            .estimateEffortUs()
    }

    /// Whether a user's command is refused just before it runs; if so, the error has been written.
    @inline(never)
    static func refuseIfTooCostly(
        _ metadata: CommandMetadata, _ arguments: RESPArguments, context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) -> Bool {
        shard.turn.isClockDue = true
        guard context.caller.isOrdinaryUser else { return false }
        if !context.ownsLocks, metadata.mayJournalMuch, shard.store.isThrottled(context.caller) {
            out.writeError(Store.throttledError)
            return true
        }
        guard metadata.flags.contains(.costly), !metadata.isSliced, !context.isCostEstimated,
            estimateEffortUs(metadata, arguments, context: context, on: shard)
                > Call.commandEffortUsMax
        else { return false }
        out.writeError(RedisError.tooMuchWork)
        return true
    }
}
