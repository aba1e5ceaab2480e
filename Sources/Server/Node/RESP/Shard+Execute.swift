import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import Storage
import Synchronization
import Wire

/// Executes commands on the shard that owns all of their keys. The reply goes into `out`.
extension Shard {
    var scratch: CommandScratch {
        unsafeAddress { unsafe UnsafePointer(resp.scratch) }
        nonmutating unsafeMutableAddress { unsafe resp.scratch }
    }

    mutating func execute(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        countCommand(facts)
        if facts.flags.contains(.costly) || words.count > 16 || store.isJournalBehind,
            context.step == .whole, refusesWork(facts, words, context, into: &out)
        {
            return
        }
        let start = out.count
        let ticks = Clock.ticks()
        limitReply(facts, context, &out)
        store.commandClient = context.client
        if context.step == .whole {
            let startNs = isMeasured(facts) ? Clock.monotonicNs() : 0
            let isTogether =
                facts.flags.contains(.writesSeveralKeys) && mayWriteSeveral(facts, words)
            if isTogether { store.beginAtomicWrites() }
            // Commands on data skip `executeWhole`, because a call costs 28 instructions.
            switch facts.command {
            case .set where words.count == 3:
                withCall(facts, words, context, into: &out) { $0.setPlain() }
            case _ where !facts.flags.isDisjoint(with: [.write, .readonly]):
                withCall(facts, words, context, into: &out) { $0.run() }
            default: executeWhole(facts, words, context, into: &out)
            }
            if isTogether { store.endAtomicWrites() }
            if scratch.hasWorkedLong {
                scratch.hasWorkedLong = false
                turn.isClockDue = true
            }
            if startNs != 0 { noteDuration(facts, words, since: startNs) }
        } else {
            turn.isClockDue = true
            executeStep(facts, words, context, into: &out)
        }
        store.commandClient = Store.noCommand
        charge(context.caller, since: ticks, for: facts.command)
        finishCommand(facts, from: start, &out)
    }

    /// GET needs little of `execute`, and is the most frequent command.
    @inline(never)
    mutating func executeGet(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        countCommand(facts)
        let start = out.count
        limitReply(facts, context, &out)
        withCall(facts, words, context, into: &out) { $0.get() }
        finishCommand(facts, from: start, &out)
    }

    @inline(__always)
    private mutating func finishCommand(
        _ facts: CommandFacts, from start: Int, _ out: inout RESPWriter
    ) {
        announceChanges()
        out.countMax = 0
        if out.count &- start > ReplyMemory.copiedBytesMax || out.isFull {
            turn.isClockDue = true
            settleReply(facts, from: start, &out)
        }
    }

    /// Runs a command about the server or its channels here, and any other as a `Call`.
    @inline(never)
    mutating func executeWhole(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) {
        switch facts.command {
        case .publish: publish(words, context, into: &out)
        case .pubsub: pubsubCommand(words, into: &out)
        case .spublish: publishSharded(words, by: context.caller, into: &out)
        case .slowlog: SlowLog.run(words, on: nodeState.redisAdmin.slowLog, into: &out)
        case .latency:
            let admin = nodeState.redisAdmin
            let isOn = admin.latencyMs.load(ordering: .relaxed) > 0
            Latencies.run(words, on: admin.latencies, isOn: isOn, into: &out)
        case .memory: memory(facts, words, context, into: &out)
        case .debug where !settings.isLocalMode:
            out.error(
                "ERR DEBUG command not allowed. It is available only on a node that listens on loopback and has no ADMIN_PASSWORD."
            )
        case .info, .config, .time, .bgsave, .lastsave, .bgrewriteaof, .role, .replicaof, .slaveof,
            .cluster, .wait:
            serverCommand(facts, words, into: &out)
        case .readonly, .readwrite: out.error("ERR Command not allowed inside a transaction")
        case .script: scriptCommand(words, context.caller, into: &out)
        case .function: functionCommand(words, into: &out)
        default: withCall(facts, words, context, into: &out) { $0.run() }
        }
    }

    /// Lends `body` the call of a command whose keys are on this shard.
    @inline(__always)
    func withCall<Result>(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter,
        _ body: (Call) -> Result
    ) -> Result {
        store.keyspace.writer = context.caller
        return unsafe withUnsafeMutablePointer(to: &out) {
            body(unsafe Call(facts, words, context, storePlace, resp.scratch, into: $0))
        }
    }

    /// A call that only answers questions about a command.
    @_lifetime(copy words)
    func inspect(_ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext) -> Call {
        unsafe Call(facts, words, context, storePlace, resp.scratch)
    }

    /// The table that COPY or MOVE writes to; nil: the command fails.
    func targetTable(_ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext)
        -> TableNumber?
    {
        inspect(facts, words, context).copyOptions()?.table
    }

    /// Estimates how many microseconds a command takes.
    func effort(_ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext) -> Int {
        if facts.command == .pubsub,
            !words[1].isOption("numsub") && !words[1].isOption("shardnumsub")
        {
            return resp.channels.nameCount * (1 + words[words.count - 1].count / 8)
        }
        return inspect(facts, words, context).effortUs()
    }

    /// Whether a user's command is refused just before it runs; if so, the error has been written.
    @inline(never)
    mutating func refusesWork(
        _ facts: CommandFacts, _ words: RESPWords, _ context: RESPContext,
        into out: inout RESPWriter
    ) -> Bool {
        turn.isClockDue = true
        guard context.caller.isOrdinaryUser else { return false }
        if !context.ownsLocks, facts.mayJournalMuch, store.isHeldBack(context.caller) {
            out.error(Store.heldBack)
            return true
        }
        guard facts.flags.contains(.costly), !facts.isSliced, !context.isWeighed,
            effort(facts, words, context) > Call.commandEffortUsMax
        else { return false }
        out.error(RedisError.tooMuchWork)
        return true
    }
}
