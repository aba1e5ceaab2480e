import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// Executes commands on the shard that owns all of their keys. The reply goes into `out`.
enum Execution {

    static func execute(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        InfoCommand.countCommand(facts, on: &shard)
        if facts.flags.contains(.costly) || words.count > 16 || shard.store.isJournalBehind,
            context.step == .whole, refusesWork(facts, words, context, into: &out, on: &shard)
        {
            return
        }
        let start = out.count
        let ticks = Clock.cycleCount()
        LongReplies.limitReply(facts, context, &out, on: &shard)
        shard.store.commandClient = context.client
        if context.step == .whole {
            let startNs = Durations.isMeasured(facts, on: shard) ? Clock.monotonicNs() : 0
            let isTogether =
                facts.flags.contains(.writesSeveralKeys)
                && TransactionJournal.mayWriteSeveral(facts, words, on: &shard)
            if isTogether { shard.store.beginAtomicWrites() }
            // Commands on data skip `executeWhole`, because a call costs 28 instructions.
            switch facts.command {
            case .set where words.count == 3:
                withCall(facts, words, context, into: &out, on: &shard) { $0.setPlain() }
            case _ where !facts.flags.isDisjoint(with: [.write, .readonly]):
                withCall(facts, words, context, into: &out, on: &shard) { $0.run() }
            default: executeWhole(facts, words, context, into: &out, on: &shard)
            }
            if isTogether { shard.store.endAtomicWrites() }
            if shard[.redis].scratch.hasWorkedLong {
                shard[.redis].scratch.hasWorkedLong = false
                shard.turn.isClockDue = true
            }
            if startNs != 0 { Durations.noteDuration(facts, words, since: startNs, on: &shard) }
        } else {
            shard.turn.isClockDue = true
            CommandParts.executeStep(facts, words, context, into: &out, on: &shard)
        }
        shard.store.commandClient = Store.noCommand
        shard.chargeTime(to: context.caller, since: ticks, for: facts.command)
        finishCommand(facts, from: start, &out, on: &shard)
    }

    /// GET needs little of `execute`, and is the most frequent command.
    @inline(never)
    static func executeGet(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        InfoCommand.countCommand(facts, on: &shard)
        let start = out.count
        LongReplies.limitReply(facts, context, &out, on: &shard)
        withCall(facts, words, context, into: &out, on: &shard) { $0.get() }
        finishCommand(facts, from: start, &out, on: &shard)
    }

    @inline(__always)
    private static func finishCommand(
        _ facts: CommandMetadata, from start: Int, _ out: inout RESPWriter, on shard: inout Shard
    ) {
        shard.announceKeyChangesIfAny()
        out.countMax = 0
        if out.count &- start > ReplyMemory.copiedBytesMax || out.isFull {
            shard.turn.isClockDue = true
            LongReplies.settleReply(facts, from: start, &out, on: &shard)
        }
    }

    /// Runs a command about the server or its channels here, and any other as a `Call`.
    @inline(never)
    static func executeWhole(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) {
        switch facts.command {
        case .publish: PubSub.publish(words, context, into: &out, on: &shard)
        case .pubsub: PubSub.pubsubCommand(words, into: &out, on: &shard)
        case .spublish: PubSub.publishSharded(words, by: context.caller, into: &out, on: &shard)
        case .slowlog: SlowLog.run(words, on: shard[.redis].shared.slowLog, into: &out)
        case .latency:
            let shared = shard[.redis].sharedState
            let isOn = shared.value.latencyMs.load(ordering: .relaxed) > 0
            Latencies.run(words, on: shared.value.latencies, isOn: isOn, into: &out)
        case .memory: MemoryCommand.memory(facts, words, context, into: &out, on: &shard)
        case .debug where !shard.settings.isLocalMode:
            out.writeError(
                "ERR DEBUG command not allowed. It is available only on a node that listens on loopback and has no ADMIN_PASSWORD."
            )
        case .info, .config, .time, .bgsave, .lastsave, .bgrewriteaof, .role, .replicaof, .slaveof,
            .cluster, .wait:
            ServerCommands.serverCommand(facts, words, into: &out, on: &shard)
        case .readonly, .readwrite: out.writeError("ERR Command not allowed inside a transaction")
        case .script: ScriptCommand.scriptCommand(words, context.caller, into: &out, on: &shard)
        case .function: FunctionCommand.functionCommand(words, into: &out, on: &shard)
        default: withCall(facts, words, context, into: &out, on: &shard) { $0.run() }
        }
    }

    /// Lends `body` the call of a command whose keys are on this shard.
    @inline(__always)
    static func withCall<Result>(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard, _ body: (Call) -> Result
    ) -> Result {
        shard.store.keyspace.writer = context.caller
        return unsafe withUnsafeMutablePointer(to: &out) {
            body(
                unsafe Call(
                    facts, words, context, shard.storeBox, shard[.redis].scratchMemory, into: $0))
        }
    }

    /// A call that only answers questions about a command.
    @_lifetime(copy words)
    static func inspect(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: borrowing Shard
    ) -> Call {
        unsafe Call(facts, words, context, shard.storeBox, shard[.redis].scratchMemory)
    }

    /// The table that COPY or MOVE writes to; nil: the command fails.
    static func targetTable(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: borrowing Shard
    ) -> TableNumber? {
        inspect(facts, words, context, on: shard).copyOptions()?.table
    }

    /// Estimates how many microseconds a command takes.
    static func effort(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        on shard: borrowing Shard
    ) -> Int {
        if facts.command == .pubsub,
            !words[1].equalsOption("numsub") && !words[1].equalsOption("shardnumsub")
        {
            return shard[.redis].channels.nameCount * (1 + words[words.count - 1].count / 8)
        }
        return inspect(facts, words, context, on: shard).effortUs()
    }

    /// Whether a user's command is refused just before it runs; if so, the error has been written.
    @inline(never)
    static func refusesWork(
        _ facts: CommandMetadata, _ words: RESPArguments, _ context: RESPContext,
        into out: inout RESPWriter, on shard: inout Shard
    ) -> Bool {
        shard.turn.isClockDue = true
        guard context.caller.isOrdinaryUser else { return false }
        if !context.ownsLocks, facts.mayJournalMuch, shard.store.isThrottled(context.caller) {
            out.writeError(Store.throttledError)
            return true
        }
        guard facts.flags.contains(.costly), !facts.isSliced, !context.isWeighed,
            effort(facts, words, context, on: shard) > Call.commandEffortUsMax
        else { return false }
        out.writeError(RedisError.tooMuchWork)
        return true
    }
}
