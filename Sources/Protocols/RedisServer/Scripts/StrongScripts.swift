import Buffers
import Keyspace
import RedisCommands
import Safety
import ShardRuntime
import Wire

/// Scripts on the strong and ordered tables of a cluster. A script runs to its end in the draft: a scratch
/// keyspace with copies of its declared keys. It runs again if another node's proposal is stored
/// first.
struct StrongScripts {
    /// The most steps in a request's scripts, which block their shard. Each command or time slice
    /// is one step.
    private static var strongStepsMax: Int { 256 }
    private static var strongMessageBytesMax: Int { 1 << 20 }

    /// A script's PUBLISH. It is sent once the cluster has committed the script's writes.
    struct DraftedMessage {
        let channel: [UInt8]
        let text: [UInt8]
        let isSharded: Bool
    }

    /// What all scripts of one request have published, and the steps that they have taken.
    private(set) var messages: [DraftedMessage] = []
    private var steps = 0

    /// Returns the script's reply.
    mutating func run(
        _ entry: CommandQueue.Entry, _ arguments: RESPArguments, on shard: inout Shard
    )
        -> [UInt8]
    {
        guard steps < Self.strongStepsMax else { return failDraft(.tooSlow, on: &shard) }
        let run: ScriptRun
        switch ScriptRun.begin(
            entry.metadata.command, arguments, context: entry.context, mayAdminister: false,
            on: &shard)
        {
        case .success(let begun): run = begun
        case .failure(let error): return RESPText.error(error.text)
        }
        let keys = Set(entry.metadata.keyIndices(in: arguments).map { Array(arguments[$0]) })
        var event = run.start()
        while steps < Self.strongStepsMax || event == .ended {
            steps += 1
            switch event {
            case .callsCommand:
                let reply =
                    switch run.verdictOnCall(on: &shard) {
                    case .reply(let reply): reply
                    case .command(let metadata):
                        runCall(
                            metadata, of: run, declaredKeys: keys, in: entry.context.table,
                            on: &shard)
                    }
                run.machine.beginSlice()
                event = run.machine.resume(reply: reply)
            case .yielded:
                run.machine.beginSlice()
                event = run.machine.resume()
            case .outOfClientMemory: return failDraft(.outOfMemory, on: &shard)
            case .ended:
                shard[.redis].scripts.release(run.machine)
                return run.machine.reply
            }
        }
        return failDraft(.tooSlow, on: &shard)
    }

    /// Undoes the request's writes. The client gets the failure instead of the returned reply.
    private func failDraft(_ failure: StrongRequest.Failure, on shard: inout Shard)
        -> [UInt8]
    {
        shard.currentDraft?.failRunningRequest(failure)
        return RESPText.error("ERR the request has failed")
    }

    private mutating func runCall(
        _ metadata: CommandMetadata, of run: ScriptRun, declaredKeys keys: Set<[UInt8]>,
        in table: TableNumber, on shard: inout Shard
    ) -> [UInt8] {
        let arguments = unsafe run.machine.arguments
        let context = run.callContext
        switch metadata.command {
        case .publish where TopicChannels.isTopicChannel(arguments[1]):
            return RESPText.error(
                "ERR a request on a strong or ordered table can't publish to __topic__:")
        case .publish, .spublish:
            let bytes = messages.reduce(arguments[2].count) {
                $0 + $1.channel.count + $1.text.count + MemoryLayout<DraftedMessage>.stride
            }
            guard bytes <= Self.strongMessageBytesMax else {
                return RESPText.error(
                    "ERR a request on a strong or ordered table may publish at most 1 MiB")
            }
            messages.append(
                DraftedMessage(
                    channel: Array(arguments[1]), text: Array(arguments[2]),
                    isSharded: metadata.command == .spublish))
            return RESPText.integer(0)
        case .time, .ping, .echo: break
        default:
            guard context.table == table,
                StrongUse.inDraft(metadata, arguments, context: context, on: shard)
                    == .keys,
                metadata.keyIndices(in: arguments).allSatisfy({
                    keys.contains(Array(arguments[$0]))
                })
            else { return RESPText.error(RedisError.undeclaredStrongKey) }
            steps +=
                Execution.estimateEffortUs(metadata, arguments, context: context, on: shard)
                / Int(ScriptLimits.sliceNs / 1000)
        }
        if metadata.flags.contains(.write) { run.recordWrite() }
        if metadata.flags.contains(.denyoom) { shard.currentDraft?.scriptDidAdd() }
        var out = RESPWriter(capacity: 256, countedIn: shard.clientMemory)
        out.version = context.version
        StrongCommands.executeInDraft(metadata, arguments, context: context, into: &out, on: &shard)
        return LongText(unsafe Array(out.written), LongReplies.referencedParts(of: out))
            .flattened(heldBy: shard.makeMemoryReservation(for: context.caller), isNeeded: false)
            ?? failDraft(.outOfMemory, on: &shard)
    }
}

extension RedisError {
    static var undeclaredStrongKey: StaticString {
        "ERR scripts on strong and ordered tables may use only declared keys, in the connection's database"
    }
}
